//! Applies the rate limit of hints to the repairs that would pull the same rows.
//!
//! In every round of [`crate::anti_entropy`], the other nodes report which hints they hold for this
//! node. Such a node is called a *holder*.
//!
//! Invariants: while rate-limited hints arrive, the repairs of their shards wait, so that the rows
//! are transferred only once. While no hints arrive, these repairs together run at one holder's
//! limit, so that a dead or sick holder neither stops them nor lifts the limit. Only a read that
//! needs this replica lifts the limit, for one shard and for as long as the read keeps asking.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::{NodeId, ShardId};
use quorate_transport::{connection::Connection, rate_limit::RateLimiter};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::reconcile::ReconcileError;
use crate::{
    context::NodeContext, handoff::DrainConfig, hint_delivery::HintDeliveries,
    replica::hint_admission::HintAdmission,
};

/// A delivery counts as stopped when its next message is this much later than the rate limit
/// explains.
const DELIVERY_GRACE: Duration = Duration::from_secs(5);
/// A queue stays limited for this long after it has become short, so that repair does not overtake
/// its last hints.
const DRAIN_GRACE: Duration = Duration::from_secs(4);
/// How long the limit stays lifted after a read has needed the replica. A waiting reader asks more
/// often than that.
const LIFT_DURATION: Duration = Duration::from_secs(3);
/// How often a repair that waits for the limit checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A limited repair asks for this many pages a second.
const PAGES_PER_SECOND: u64 = 4;

/// The hints that a holder has queued for a target. This is part of the answer to `Arrivals`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HintBacklog {
    /// In bytes per second; 0 for no limit.
    pub(crate) rate_limit: u64,
    pub(crate) bytes: u64,
    /// `None` if the hints may be of any shard.
    pub(crate) shards: Option<BTreeSet<ShardId>>,
}

/// How the limit applies to one repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairPacing {
    /// The limit does not apply, because the repair has limits of its own: it refills, moves or
    /// fixes a copy, or an operator has asked for it.
    Exempt,
    /// The repair runs at full speed, and ends early if a limit begins to apply.
    Full,
    /// The repair runs at the limit. It may take hours, so it must not use the permit of a faster
    /// repair.
    Limited,
}

/// The restriction that hints put on the repairs of a shard. The strictest one sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RepairRestriction {
    Wait,
    /// At most this many bytes per second.
    Rate(u64),
}

/// The last answer of a member.
struct HolderReport {
    connection: u64,
    /// The member's queue, if the rate limit is slowing its delivery.
    limited: Option<HintBacklog>,
    /// Since when the queue has held less than the limit allows in one second.
    short_since: Option<Instant>,
    /// This node's own limit at that time.
    own_limit: u64,
}

#[derive(Default)]
struct HintLimitState {
    reports: BTreeMap<NodeId, HolderReport>,
    /// Until when a read needs each shard.
    needed_until: BTreeMap<ShardId, Instant>,
    /// The shards that a limited repair is working on.
    claimed: BTreeSet<ShardId>,
    /// The limiter that all repairs share, and the rate at which it was last used.
    limiter: Option<(RateLimiter, u64)>,
}

/// The state that decides how the rate limit of hints applies to repairs.
pub(crate) struct HintLimit {
    cx: Arc<NodeContext>,
    hint_admission: Arc<HintAdmission>,
    deliveries: Arc<HintDeliveries>,
    state: Mutex<HintLimitState>,
}

/// Keeps other limited repairs off a shard until it is dropped.
pub(super) struct LimitedRepairClaim<'a>(&'a HintLimit, ShardId);

impl Drop for LimitedRepairClaim<'_> {
    fn drop(&mut self) {
        self.0.state.locked().claimed.remove(&self.1);
    }
}

impl HintLimit {
    pub(crate) fn new(
        cx: Arc<NodeContext>,
        hint_admission: Arc<HintAdmission>,
        deliveries: Arc<HintDeliveries>,
    ) -> Self {
        Self { cx, hint_admission, deliveries, state: Mutex::default() }
    }

    /// The limit of this node's own deliveries.
    pub(crate) fn own_limit(&self) -> u64 {
        self.deliveries.rate_limit()
    }

    /// The limit to assume for a member that has not reported one: this node's own, if an operator
    /// has lowered it.
    fn assumed_limit(&self) -> Option<u64> {
        Some(self.own_limit())
            .filter(|limit| (1..DrainConfig::default().rate_limit).contains(limit))
    }

    /// Records a member's answer.
    pub(crate) fn heard(&self, connection: &Connection, hints: u64, backlog: HintBacklog) {
        let backlog = Some(backlog).filter(|backlog| hints > 0 && backlog.rate_limit > 0);
        let is_long = backlog.as_ref().is_some_and(|backlog| backlog.bytes > backlog.rate_limit);

        let node = connection.node();
        let own_limit = self.own_limit();
        let mut state = self.state.locked();
        // A queue counts as limited while it is long, and for `DRAIN_GRACE` after it has become
        // short.
        let before = state.reports.get(&node).filter(|report| report.limited.is_some() && !is_long);
        let short_since = before.map(|before| before.short_since.unwrap_or_else(Instant::now));
        let is_ending = short_since.is_some_and(|since| since.elapsed() < DRAIN_GRACE);
        let connection = connection.stable_id();
        let limited = backlog.filter(|_| is_long || is_ending);
        state.reports.insert(node, HolderReport { connection, limited, short_since, own_limit });
    }

    /// How long a holder's delivery will take at its limit, as of its last answer.
    pub(crate) fn time_left(&self, holder: NodeId) -> Duration {
        let state = self.state.locked();
        let backlog = state.reports.get(&holder).and_then(|report| report.limited.as_ref());
        backlog.map_or(Duration::ZERO, |backlog| time_for(backlog.bytes, backlog.rate_limit))
    }

    /// Lifts the limit of a shard for a moment, because a read cannot do without this replica.
    pub(crate) fn lift(&self, shard: ShardId) {
        let mut state = self.state.locked();
        let now = Instant::now();
        state.needed_until.retain(|_, until| *until > now);
        state.needed_until.insert(shard, now + LIFT_DURATION);
    }

    /// Whether a limit applies to this replica, or would apply if no read needed it.
    pub(crate) fn covers(&self, shard: ShardId) -> bool {
        self.strictest_restriction(shard).is_some()
    }

    /// How a repair of the shard may run; `None` while it has to wait for hints.
    pub(crate) fn pacing(&self, shard: ShardId) -> Option<RepairPacing> {
        match self.demand_on_repairs(shard) {
            None => Some(RepairPacing::Full),
            Some(RepairRestriction::Rate(_)) => Some(RepairPacing::Limited),
            Some(RepairRestriction::Wait) => None,
        }
    }

    /// Like `strictest_restriction`, but `None` while a read has lifted the limit of the shard.
    fn demand_on_repairs(&self, shard: ShardId) -> Option<RepairRestriction> {
        let is_needed = self
            .state
            .locked()
            .needed_until
            .get(&shard)
            .is_some_and(|until| *until > Instant::now());
        self.strictest_restriction(shard).filter(|_| !is_needed)
    }

    /// The strictest restriction that any other member's hints put on the shard.
    fn strictest_restriction(&self, shard: ShardId) -> Option<RepairRestriction> {
        let snapshot = self.cx.routing.current();
        let state = self.state.locked();
        let others = snapshot.map.active_nodes().filter(|node| node.id != self.cx.node);
        others.filter_map(|node| self.demand_of(node.id, state.reports.get(&node.id), shard)).min()
    }

    /// The restriction from one member: wait while its limited hints for the shard arrive, and keep
    /// to its limit while they do not.
    fn demand_of(
        &self,
        member: NodeId,
        report: Option<&HolderReport>,
        shard: ShardId,
    ) -> Option<RepairRestriction> {
        let connection = self.cx.connection(member).map(|connection| connection.stable_id());
        let Some(current) = report.filter(|report| Some(report.connection) == connection) else {
            // A member that has not answered may hold any hints. The settings of a dead member
            // cannot be changed, so a change of this node's limit overrides that member's last
            // report.
            let last = report.filter(|report| report.own_limit == self.own_limit());
            let limit =
                last.and_then(|last| last.limited.as_ref()).map(|backlog| backlog.rate_limit);
            return limit.or_else(|| self.assumed_limit()).map(RepairRestriction::Rate);
        };

        let has_shard =
            |backlog: &&HintBacklog| backlog.shards.as_ref().is_none_or(|all| all.contains(&shard));
        let limit = current.limited.as_ref().filter(has_shard)?.rate_limit;
        let is_recent = |(at, bytes): (Instant, u32)| {
            at.elapsed() < time_for(bytes.into(), limit) + DELIVERY_GRACE
        };
        let arrives = self.hint_admission.last_delivery(member).is_some_and(is_recent);
        Some(if arrives { RepairRestriction::Wait } else { RepairRestriction::Rate(limit) })
    }

    /// Makes the limited repairs of a shard take turns. Otherwise a mark and a comparison would
    /// pull the same rows in parallel.
    pub(super) async fn claim(
        &self,
        shard: ShardId,
        pacing: RepairPacing,
    ) -> Option<LimitedRepairClaim<'_>> {
        if pacing != RepairPacing::Limited {
            return None;
        }
        // A repair that a read needs does not wait, because the other one may be pulling from a
        // sick owner.
        while self.demand_on_repairs(shard).is_some() {
            if self.state.locked().claimed.insert(shard) {
                return Some(LimitedRepairClaim(self, shard));
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Waits until a repair may send its next request. Returns the most bytes that it should ask
    /// for.
    pub(super) async fn admit(
        &self,
        shard: ShardId,
        pacing: RepairPacing,
    ) -> Result<u32, ReconcileError> {
        if pacing == RepairPacing::Exempt {
            return Ok(u32::MAX);
        }
        loop {
            let rate = match self.demand_on_repairs(shard) {
                None => return Ok(u32::MAX),
                Some(RepairRestriction::Rate(rate)) if pacing == RepairPacing::Limited => rate,
                Some(_) => return Err(ReconcileError::Postponed),
            };
            let wait = self.state.locked().limiter.map_or(Duration::ZERO, |(limiter, used_at)| {
                // A limit that has risen counts at once.
                let now = Instant::now();
                let left = limiter.due(now).saturating_duration_since(now);
                if rate > used_at { Duration::ZERO } else { left }
            });
            if wait.is_zero() {
                return Ok(u32::try_from(rate.div_ceil(PAGES_PER_SECOND)).unwrap_or(u32::MAX));
            }
            sleep(wait.min(POLL_INTERVAL)).await;
        }
    }

    /// Counts the bytes that a repair has received against the limit.
    pub(super) fn charge(&self, shard: ShardId, pacing: RepairPacing, bytes: usize) {
        if pacing == RepairPacing::Limited
            && let Some(RepairRestriction::Rate(rate)) = self.demand_on_repairs(shard)
        {
            let mut state = self.state.locked();
            let now = Instant::now();
            let (limiter, used_at) =
                state.limiter.get_or_insert((RateLimiter::new(POLL_INTERVAL), rate));
            if rate > *used_at {
                limiter.shorten(*used_at as f64 / rate as f64, now);
            }
            *used_at = rate;
            limiter.reserve(bytes, rate as f64, now);
        }
    }
}

/// How long these bytes take at a limit that is not 0.
const fn time_for(bytes: u64, limit: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1_000) / limit)
}
