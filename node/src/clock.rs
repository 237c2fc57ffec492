//! The time of the cluster: the median of its members' clocks.
//!
//! So a single wrong clock, even the leader's, cannot cause writes to be refused or data to be
//! deleted. [`median`] computes the median when some clocks are unknown, and [`ask`] reads the
//! other clocks. [`trusted`] protects old data against a wrong median, and [`floor`] protects the
//! order of writes.
//!
//! Invariants: setting this node's wall clock does not shift its estimate of the other clocks,
//! because their last readings are extrapolated with the monotonic clock. Without a median nothing
//! expires. The clock of a member that is down is extrapolated from its last reading.

mod ask;
mod floor;
mod long_jump;
mod median;
mod trust;
mod trusted;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_memory::MutexExt;
use quorate_protocol::id::NodeId;
use quorate_transport::env::Clock;

pub(crate) use self::{
    ask::{ReadTimesAndJump, TimesAndJump},
    long_jump::LongJump,
    trusted::ExpiryTime,
};
use self::{
    floor::VersionFloor,
    median::{MedianBounds, PeerClockTimes},
    trusted::TrustedClock,
};

/// How long after its start a node may take to find the other members, or to have its clock set,
/// before it reports a problem.
const STARTUP_GRACE_NS: u64 = 15 * 1_000_000_000;

/// The members' clocks as this node knows them.
pub(crate) struct ClusterClock {
    own: Arc<dyn Clock>,
    readings: Mutex<PeerClocks>,
    known: ArcSwap<ClockEstimate>,
    trusted_clock: TrustedClock,
    pub(crate) floor: VersionFloor,
}

/// The last readings of the other members' clocks.
type PeerClocks = BTreeMap<NodeId, ClockReading>;

/// A clock that was read.
#[derive(Clone, Copy, Debug)]
struct ClockReading {
    wall_ns: u64,
    /// The member's trusted time, or 0 if it has not reported one.
    trusted_ns: u64,
    /// The unconfirmed long jump that the member's trusted time has followed.
    long_jump: Option<LongJump>,
    /// How long the member wants to keep expired groups, or 0 if it has not reported that.
    grace_ns: u64,
    /// The time of the reading, by this node's steady clock.
    at_ns: u64,
    /// The largest possible error of the reading.
    error_ns: u64,
    /// The id of the connection over which the clock was read.
    connection: u64,
}

/// A snapshot of the other clocks, which is used until they are read again.
#[derive(Debug)]
struct ClockEstimate {
    others: PeerClockTimes,
    /// The time of the estimate, by the steady clock.
    at_ns: u64,
    error_ns: u64,
    /// Since when there has been no median, by the steady clock.
    unknown_since: Option<u64>,
}

impl ClusterClock {
    pub(crate) fn new(own: Arc<dyn Clock>) -> Self {
        let at_ns = own.steady_ns();
        let trusted_clock = TrustedClock::new(&*own);
        // There may be other members, so one unknown clock is assumed.
        let others = PeerClockTimes::new(Vec::new(), 1);
        let unknown_since = Some(at_ns);
        let known = ClockEstimate { others, at_ns, error_ns: 0, unknown_since };
        Self {
            floor: VersionFloor::new(Arc::clone(&own)),
            own,
            readings: Mutex::default(),
            known: ArcSwap::from_pointee(known),
            trusted_clock,
        }
    }

    /// The best estimate of the time, for timestamps and other uses where an error does no harm.
    pub(crate) fn now(&self) -> u64 {
        let (own, median) = self.median(&self.known.load());
        own.clamp(median.earliest.unwrap_or(0), median.latest.unwrap_or(u64::MAX))
    }

    /// A lower bound of the median. Returns `None` if too few clocks are known.
    pub(crate) fn earliest(&self) -> Option<u64> {
        self.median(&self.known.load()).1.earliest
    }

    /// An upper bound of the cluster's time, for deciding whether to refuse a write.
    pub(crate) fn latest(&self) -> u64 {
        let known = self.known.load();
        let (own, median) = self.median(&known);
        median.latest.unwrap_or_else(|| known.others.highest(own, self.since(&known)))
    }

    /// The longest time for which another member wants to keep expired groups, in ns. A member that
    /// is down counts with its last answer.
    pub(crate) fn longest_grace_ns(&self) -> u64 {
        let readings = self.readings.locked();
        readings.values().map(|reading| reading.grace_ns).max().unwrap_or(0)
    }

    /// The time in ns since the estimate was made.
    fn since(&self, known: &ClockEstimate) -> u64 {
        self.own.steady_ns().saturating_sub(known.at_ns)
    }

    /// Returns this node's wall clock, and the bounds of the median at that moment.
    fn median(&self, known: &ClockEstimate) -> (u64, MedianBounds) {
        let own = self.own.wall_ns();
        (own, known.others.median(own, self.since(known)))
    }

    /// Whether a member's clock has not been read over this connection, or not within `every`.
    fn is_due(&self, node: NodeId, connection: u64, every: Duration) -> bool {
        let every = u64::try_from(every.as_nanos()).unwrap_or(u64::MAX);
        match self.readings.locked().get(&node) {
            Some(reading) => {
                let age = self.own.steady_ns().saturating_sub(reading.at_ns);
                reading.connection != connection || age >= every
            }
            None => true,
        }
    }

    fn record(&self, node: NodeId, reading: ClockReading) {
        self.readings.locked().insert(node, reading);
    }

    /// Computes a new estimate from the readings of these other members.
    fn judge_by(&self, others: &[NodeId]) {
        let wall = self.own.wall_ns();
        let at_ns = self.own.steady_ns();
        let mut peers = self.readings.locked();
        peers.retain(|node, _| others.contains(node));

        // Extrapolate each reading to the present.
        let mut clocks = Vec::new();
        let mut unknown = 0;
        let mut error_ns = 0;
        for node in others {
            match peers.get(node) {
                Some(reading) => {
                    let since = at_ns.saturating_sub(reading.at_ns);
                    clocks.push(reading.wall_ns.saturating_add(since));
                    error_ns = error_ns.max(reading.error_ns);
                }
                None => unknown += 1,
            }
        }

        let others = PeerClockTimes::new(clocks, unknown);
        let is_known = others.median(wall, 0).earliest.is_some();
        let unknown_since = self.known.load().unknown_since.unwrap_or(at_ns);
        let unknown_since = (!is_known).then_some(unknown_since);
        drop(peers);
        self.known.store(Arc::new(ClockEstimate { others, at_ns, error_ns, unknown_since }));

        let ahead = i128::from(wall) - i128::from(self.now());
        metrics::gauge!("quorate_clock_offset_seconds").set(ahead as f64 / 1e9);
    }

    /// Describes the problems of the clocks for operators. `name` is this node's name, and clocks
    /// may be `tolerance` apart.
    pub(crate) fn problems(&self, name: &str, tolerance: Duration) -> Vec<String> {
        const SET_CLOCK_ADVICE: &str = "set it with 'chronyc makestep', and keep chrony running";
        let known = self.known.load();
        let (own, median) = self.median(&known);
        let tolerance = u64::try_from(tolerance.as_nanos()).unwrap_or(u64::MAX);
        let tolerance = tolerance.saturating_add(known.error_ns);
        let mut problems = Vec::new();

        let Some((earliest, latest)) = median.earliest.zip(median.latest) else {
            let since = known.unknown_since.unwrap_or(known.at_ns);
            if self.own.steady_ns().saturating_sub(since) >= STARTUP_GRACE_NS {
                let (unknown, members) = known.others.unknown();
                problems.push(format!(
                    "no data expires, because {name} cannot read the clocks of {unknown} of \
                     {members} members; start those that are down, or see 'quorate node-ctl leave \
                     --help'"
                ));
            }
            return problems;
        };

        if self.is_unset(latest) && self.uptime_ns() >= STARTUP_GRACE_NS {
            problems.push(format!(
                "the cluster's clock shows a date before this program's release, so no data \
                 expires; on each node, {SET_CLOCK_ADVICE}"
            ));
        } else if own.saturating_sub(latest) > tolerance {
            let by = format_span(own - latest);
            problems.push(format!(
                "the clock of {name} is {by} ahead of the cluster's; {SET_CLOCK_ADVICE}"
            ));
        } else if earliest.saturating_sub(own) > tolerance {
            let by = format_span(earliest - own);
            problems.push(format!(
                "the clock of {name} is {by} behind the cluster's; {SET_CLOCK_ADVICE}"
            ));
        } else if latest - earliest > tolerance {
            let by = format_span(latest - earliest);
            problems.push(format!(
                "the clocks of {name} and another member are {by} apart, and no majority confirms \
                 either; compare 'date -u' on each, and where it is wrong, {SET_CLOCK_ADVICE}"
            ));
        }
        problems
    }
}

/// Formats a duration in a suitable unit.
fn format_span(ns: u64) -> String {
    let rounded = |unit: u64| (ns + unit * 500_000_000) / (unit * 1_000_000_000);
    match ns / 1_000_000_000 {
        0..120 => format!("{} s", rounded(1)),
        120..7_200 => format!("{} min", rounded(60)),
        7_200..172_800 => format!("{} h", rounded(3_600)),
        _ => format!("{} days", rounded(86_400)),
    }
}

#[cfg(test)]
mod tests;
