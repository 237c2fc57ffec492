//! Congestion control: CUBIC, with its window kept between two bounds that follow from the
//! bandwidth-delay product.
//!
//! CUBIC treats every lost packet as congestion, so it is very slow on a long link with random
//! loss. It also fills any queue (bufferbloat), which delays small requests. This controller
//! therefore estimates the bandwidth-delay product, the number of bytes that the [path] holds
//! without a queue, and keeps the window near that. quinn's own BBR is no alternative: it overruns
//! a slow link, and loses half of its packets there.
//!
//! Invariants: a path with a very short round trip gets plain CUBIC. On other paths the window is
//! at least CUBIC's, unless that would only lengthen a queue. A path that marks congestion (ECN)
//! gets no more than CUBIC's window. Time comes only from quinn's calls, so a simulation can drive
//! the controller.

mod path;

use std::{
    any::Any,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use self::path::PathEstimator;

/// The lower bound, as a multiple of what the path holds. A path with spare capacity delivers the
/// excess without a longer round trip, so the estimate grows by this factor in each round trip.
const LOWER_GAIN: f64 = 1.5;
/// Each per cent of loss takes this many per cent off the lower bound. A link that drops packets
/// before it queues them gives no other sign of congestion. From about 9 % on, the bound no longer
/// grows, and CUBIC takes over.
const LOSS_PENALTY: f64 = 3.0;
/// There is no lower bound for this long after a mark. That bound is for losses by chance, and a
/// mark never comes by chance.
const MARK_LIFETIME: Duration = Duration::from_secs(10);
/// The upper bound, as a multiple of what the path holds.
const UPPER_GAIN: f64 = 2.0;
/// The upper bound also covers acknowledgements that a busy peer sends this late.
const LATE_ACKS: Duration = Duration::from_millis(20);
/// The window while the round trip time is measured again, as a multiple of what the path holds.
const REMEASURE_GAIN: f64 = 0.5;
/// Below this round trip time there are no bounds. CUBIC recovers from a loss at once there, and
/// the measured times say more about busy processors than about the path.
const MIN_BOUNDED_RTT: Duration = Duration::from_millis(2);
/// The upper bound covers this many packets. A peer acknowledges every second packet at once, and
/// others late.
const MIN_PACKETS: u64 = 6;

const NO_BOUNDS: (u64, u64) = (0, u64::MAX);

/// Builds the controller of each connection.
#[derive(Debug)]
pub(crate) struct BoundedCubicFactory;

impl ControllerFactory for BoundedCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Arc::new(CubicConfig::default()).build(now, mtu);
        Box::new(BoundedCubic {
            cubic,
            path: PathEstimator::new(now),
            window_bounds: NO_BOUNDS,
            last_congestion_mark: None,
            mtu,
        })
    }
}

struct BoundedCubic {
    cubic: Box<dyn Controller>,
    path: PathEstimator,
    /// The smallest and the largest window, in bytes.
    window_bounds: (u64, u64),
    /// When the path last marked a packet as congested.
    last_congestion_mark: Option<Instant>,
    mtu: u16,
}

impl Controller for BoundedCubic {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        // A window that is not used must not grow, or later losses would not bring it down in time.
        let is_unused = app_limited || self.cubic.window() > self.window();
        self.cubic.on_ack(now, sent, bytes, is_unused, rtt);
        self.path.delivered(sent, bytes, rtt.get());
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _: bool, _: Option<u64>) {
        let Some(estimate) = self.path.estimate(now, in_flight >= self.window() / 2) else {
            return;
        };
        let holds = estimate.rate * estimate.min_rtt.as_secs_f64();
        let is_marked = self
            .last_congestion_mark
            .is_some_and(|at| now.saturating_duration_since(at) < MARK_LIFETIME);
        let gain = if is_marked { 0.0 } else { LOWER_GAIN };
        let lower = holds * gain * (1.0 - LOSS_PENALTY * estimate.loss);
        let upper = if estimate.is_remeasuring {
            holds * REMEASURE_GAIN
        } else {
            holds * UPPER_GAIN + estimate.rate * LATE_ACKS.as_secs_f64()
        };
        self.window_bounds = if estimate.min_rtt < MIN_BOUNDED_RTT {
            NO_BOUNDS
        } else {
            (lower as u64, upper as u64)
        };
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost);
        self.path.lost(lost);
        if is_persistent {
            self.path = PathEstimator::new(now);
            self.window_bounds = NO_BOUNDS;
        } else if lost == 0 {
            // quinn reports a mark as congestion without a loss.
            self.last_congestion_mark = Some(now);
            self.window_bounds.0 = 0;
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
        self.mtu = mtu;
    }

    fn window(&self) -> u64 {
        let (lower, upper) = self.window_bounds;
        self.cubic.window().max(lower).min(upper.max(MIN_PACKETS * u64::from(self.mtu)))
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), path: self.path.clone(), ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
