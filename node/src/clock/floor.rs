//! The *floor* of versions: a high-water mark that keeps versions increasing after the wall clocks
//! were set back.
//!
//! Invariants: the floor never falls while the node runs, and it advances at half the speed of the
//! monotonic clock, so the median of the clocks eventually overtakes it. Apart from an admin, only
//! a majority can raise it: to a time that their median has shown, or to a version that each of
//! them has reached. So members may adopt the highest floor that any of them has.
//! `tests/writes/floor_model.rs` checks the rules.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{NodeId, Version},
    message::TimesRead,
};
use quorate_transport::env::Clock;

/// A longer step of the steady clock counts as this many ns. Otherwise one broken steady clock
/// would raise every floor.
const LONGEST_STEP_NS: u64 = 10_000_000_000;
/// The upper limit of the floor. It leaves room for another century of versions.
const HIGHEST_NS: u64 = u64::MAX - 50 * 365 * 86_400 * 1_000_000_000;

/// This node's version floor.
pub(crate) struct VersionFloor {
    clock: Arc<dyn Clock>,
    state: Mutex<FloorState>,
}

#[derive(Default)]
struct FloorState {
    /// The floor, or 0 if the node has none yet.
    floor_ns: u64,
    /// The reading of the steady clock at which `floor_ns` was computed.
    at_ns: u64,
    /// The highest version that this node has accepted, capped at the time of the clocks when it
    /// was accepted.
    reached: Version,
    /// The value of `reached` that each other member has reported.
    reached_by_member: BTreeMap<NodeId, Version>,
    /// The other members, once this node knows them.
    others: Option<Vec<NodeId>>,
}

impl FloorState {
    /// Raises an existing floor. A first floor is set only once the members are known.
    fn raise(&mut self, to_ns: u64) {
        if self.others.is_some() || self.floor_ns > 0 {
            self.floor_ns = self.floor_ns.max(to_ns.min(HIGHEST_NS));
        }
    }

    /// The highest version that more than half of the members have reached. Returns `None` if too
    /// few were heard.
    fn reached_by_majority(&self) -> Option<Version> {
        let others = self.others.as_ref()?;
        let reached_by_member =
            others.iter().filter_map(|node| self.reached_by_member.get(node).copied());
        let mut all: Vec<_> = reached_by_member.chain([self.reached]).collect();
        all.sort_unstable();
        all.into_iter().nth_back(others.len().div_ceil(2))
    }

    fn follow_majority(&mut self) {
        self.raise(self.reached_by_majority().unwrap_or_default().0);
    }
}

impl VersionFloor {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, state: Mutex::default() }
    }

    /// The state, advanced to the present.
    fn state(&self) -> MutexGuard<'_, FloorState> {
        let mut state = self.state.locked();
        let now_ns = self.clock.steady_ns();
        if state.floor_ns > 0 {
            // Halving the readings, and not their difference, keeps rounding errors from adding up.
            let step = (now_ns / 2).saturating_sub(state.at_ns / 2).min(LONGEST_STEP_NS / 2);
            state.floor_ns = state.floor_ns.saturating_add(step);
        }
        state.at_ns = now_ns;
        state
    }

    /// Restores the state that was saved in the data directory.
    pub(crate) fn resume(&self, floor_ns: u64, reached: Version) {
        let mut state = self.state();
        state.floor_ns = floor_ns;
        state.reached = reached;
    }

    /// The floor, or 0 if there is none.
    pub(crate) fn now(&self) -> u64 {
        self.state().floor_ns
    }

    pub(crate) fn reached(&self) -> Version {
        self.state().reached
    }

    /// Whether enough members have reported to know the floor.
    pub(crate) fn is_known(&self) -> bool {
        self.state().reached_by_majority().is_some()
    }

    /// Raises the floor, as an admin or the metadata requires.
    pub(crate) fn raise(&self, to_ns: u64) {
        self.state().raise(to_ns);
    }

    /// Records an accepted version, while the median lies between `earliest` and `latest`. The
    /// version counts only as far as the clocks confirm it, so a client cannot push the floor ahead
    /// in many small steps.
    pub(crate) fn accept(&self, version: Version, earliest: Option<u64>, latest: u64) {
        let mut state = self.state();
        state.reached = state.reached.max(version.min(Version(latest)));
        state.raise(version.0.min(earliest.unwrap_or(0)));
    }

    /// Records a member's answer, without adding the time since it was sent. That errs on the low
    /// side, so that members do not push each other ahead.
    pub(crate) fn record_member_floor(&self, node: NodeId, reply: &TimesRead) {
        let mut state = self.state();
        state.floor_ns = state.floor_ns.max(reply.floor_ns);
        state.reached_by_member.insert(node, reply.reached);
        state.follow_majority();
    }

    /// Sets the other members.
    pub(crate) fn judge_by(&self, others: Vec<NodeId>) {
        let mut state = self.state();
        state.reached_by_member.retain(|node, _| others.contains(node));
        state.others = Some(others);
        state.follow_majority();
    }
}
