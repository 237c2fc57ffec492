//! Estimates the rate, the round trip time and the loss of a network path from acknowledgements, as
//! BBR does.
//!
//! A round lasts until a packet that was sent after its start is acknowledged. Invariants: a sender
//! with little to send does not lower the estimate of the rate. Memory is bounded by the
//! acknowledgements of one round trip.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// The highest rate is forgotten after once to twice as many rounds in which the sender tried to
/// reach it.
const RATE_ROUNDS: u32 = 4;
/// A round trip of this many times the lowest shows a queue that the upper bound of the window does
/// not allow.
const LONG_QUEUE: u32 = 4;
/// After this time the sender measures the lowest round trip time again. The route may have
/// changed, or other senders may keep a queue. Counting their queue as part of the path gets this
/// sender its share beside them.
const RTT_LIFETIME: Duration = Duration::from_secs(5);
/// The sender's queue empties in the first round of a remeasurement, and the second round measures.
const REMEASURE_ROUNDS: u32 = 2;
/// The weight of the latest round in the share of lost bytes.
const LOSS_WEIGHT: f64 = 0.25;

/// What is known about a path.
pub(super) struct PathEstimate {
    /// The highest recent rate of delivery, in bytes per second.
    pub(super) rate: f64,
    /// The lowest recent round trip time.
    pub(super) min_rtt: Duration,
    /// The recent share of lost bytes, from 0 to 1.
    pub(super) loss: f64,
    /// Whether the sender must empty its queue now, so that `min_rtt` can be measured.
    pub(super) is_remeasuring: bool,
}

/// The measurements of one path.
#[derive(Clone)]
pub(super) struct PathEstimator {
    /// All acknowledged bytes.
    delivered: u64,
    /// The value of `delivered` at each recent acknowledgement.
    history: VecDeque<(Instant, u64)>,
    /// When the newest packet of the current acknowledgement was sent.
    newest_sent_at: Option<Instant>,
    /// The highest rates in the current and in the previous [`RATE_ROUNDS`].
    peak_rates: [f64; 2],
    full_rounds: u32,
    min_rtt: Duration,
    min_rtt_at: Instant,
    remeasurement: Option<RttRemeasurement>,
    loss: f64,
    round: RoundTripSample,
}

#[derive(Clone, Copy)]
struct RoundTripSample {
    start: Instant,
    delivered: u64,
    lost: u64,
    /// Whether the sender has tried to fill the path.
    is_full: bool,
}

impl RoundTripSample {
    const fn new(start: Instant) -> Self {
        Self { start, delivered: 0, lost: 0, is_full: false }
    }
}

#[derive(Clone)]
struct RttRemeasurement {
    rounds_left: u32,
    min_rtt: Duration,
}

impl PathEstimator {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            delivered: 0,
            history: VecDeque::new(),
            newest_sent_at: None,
            peak_rates: [0.0; 2],
            full_rounds: 0,
            min_rtt: Duration::MAX,
            min_rtt_at: now,
            remeasurement: None,
            loss: 0.0,
            round: RoundTripSample::new(now),
        }
    }

    /// Counts an acknowledged packet.
    pub(super) fn delivered(&mut self, sent: Instant, bytes: u64, smoothed_rtt: Duration) {
        // The few packets of an idle sender are acknowledged late, which only quinn's estimate
        // allows for.
        if let Some(remeasurement) = &mut self.remeasurement {
            remeasurement.min_rtt = remeasurement.min_rtt.min(smoothed_rtt);
        }
        self.delivered += bytes;
        self.round.delivered += bytes;
        self.newest_sent_at = self.newest_sent_at.max(Some(sent));
    }

    /// Counts lost packets.
    pub(super) const fn lost(&mut self, bytes: u64) {
        self.round.lost += bytes;
    }

    /// Ends an acknowledgement. There is a new estimate if it covered any packet.
    pub(super) fn estimate(&mut self, now: Instant, uses_window: bool) -> Option<PathEstimate> {
        let sent = self.newest_sent_at.take()?;
        let rtt = now.saturating_duration_since(sent).max(Duration::from_micros(1));
        if rtt <= self.min_rtt {
            self.min_rtt = rtt;
            self.min_rtt_at = now;
        }
        if let Some(remeasurement) = &mut self.remeasurement {
            remeasurement.min_rtt = remeasurement.min_rtt.min(rtt);
        }

        // The rate is what was delivered while that packet was under way.
        while self.history.get(1).is_some_and(|&(at, _)| at <= sent) {
            self.history.pop_front();
        }
        let before = self.history.front().map_or(0, |&(_, delivered)| delivered);
        self.history.push_back((now, self.delivered));
        self.peak_rates[0] =
            self.peak_rates[0].max((self.delivered - before) as f64 / rtt.as_secs_f64());

        // After the link has become slower, flow control may keep the sender far below its outdated
        // window.
        self.round.is_full |= uses_window || rtt / LONG_QUEUE > self.min_rtt.max(super::LATE_ACKS);
        if sent >= self.round.start {
            self.end_round(now);
        }
        Some(PathEstimate {
            rate: self.peak_rates[0].max(self.peak_rates[1]),
            min_rtt: self.min_rtt,
            loss: self.loss,
            is_remeasuring: self.remeasurement.is_some(),
        })
    }

    fn end_round(&mut self, now: Instant) {
        let round = std::mem::replace(&mut self.round, RoundTripSample::new(now));
        let loss = round.lost as f64 / (round.delivered + round.lost).max(1) as f64;
        self.loss += (loss - self.loss) * LOSS_WEIGHT;
        match &mut self.remeasurement {
            Some(RttRemeasurement { rounds_left: 1, min_rtt }) => {
                self.min_rtt = *min_rtt;
                self.min_rtt_at = now;
                self.remeasurement = None;
            }
            Some(remeasurement) => remeasurement.rounds_left -= 1,
            None if now.saturating_duration_since(self.min_rtt_at) > RTT_LIFETIME => {
                self.remeasurement = Some(RttRemeasurement {
                    rounds_left: REMEASURE_ROUNDS,
                    min_rtt: Duration::MAX,
                });
            }
            None if round.is_full => {
                self.full_rounds = (self.full_rounds + 1) % RATE_ROUNDS;
                if self.full_rounds == 0 {
                    self.peak_rates = [0.0, self.peak_rates[0]];
                }
            }
            None => {}
        }
    }
}
