//! Reports to readers and operators how far this node's replicas have been compared with the other
//! owners.
//!
//! Invariants: a replica counts for a read at quorum only under two conditions. Since the node
//! started, the read's time range was compared with every other owner that is up. And no damage is
//! known in that range. A read never waits for an owner that is down, has withdrawn or cannot read.
//! A read never waits for rate-limited hints either: it is refused at once, or it lifts the limit.
//! While a read waits for a comparison, this node's repairs run at normal priority. If the read
//! needs this replica, so do those of the other owners.

use std::{
    collections::{BTreeSet, btree_map::Entry},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{NodeId, ShardId},
    message::{Comparisons, Failure, Notice, Recheck, ShardProof},
};
use quorate_transport::pool::PeerState;
use tokio::time::{Instant, sleep};

use super::{AntiEntropy, backlog::HalfOpenTimes, is_enabled};
use crate::{context::peer_health::PeerCondition, notice::notice};

/// For this long after the node's start, a member counts as possibly up while the first attempt to
/// connect to it is still running. Connecting takes half of this time if the first packet is lost.
const FIRST_DIAL_GRACE: Duration = Duration::from_secs(2);
/// How long a read waits for this replica to be compared with the other owners. A client then asks
/// other owners, and retries here if it needs this replica.
const READ_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay after which a refused reader may retry, in ms.
const RETRY_MS: u32 = 200;
/// How long repairs run at normal priority, instead of low priority, after a read has waited for
/// them. The time starts again while the read keeps waiting.
const HURRIED_FOR: Duration = Duration::from_secs(3);
/// A comparison that keeps failing for this long is reported to operators in a notice.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// Whether it is worth waiting for a comparison of replicas with the member `node`. That is so if
/// the member is connected and its condition is no worse than `worst`. Just after this node's
/// start, the condition is ignored, and a member that is still being dialled counts too.
pub(super) fn is_awaited(anti_entropy: &AntiEntropy, node: NodeId, worst: PeerCondition) -> bool {
    let is_dialling = || {
        anti_entropy
            .cx
            .pool
            .peer(node)
            .is_none_or(|peer| matches!(peer.state(), PeerState::Connecting))
    };
    let has_just_started = anti_entropy.started.elapsed() < FIRST_DIAL_GRACE;
    match anti_entropy.cx.connection(node) {
        Some(_) => anti_entropy.cx.condition_of(node) <= worst || has_just_started,
        None => has_just_started && is_dialling(),
    }
}

impl AntiEntropy {
    /// Waits until this replica may answer a quorum read of the time range `times`, or refuses the
    /// read.
    pub(crate) async fn counts_for_quorum(
        &self,
        shard: ShardId,
        times: HalfOpenTimes,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + READ_WAIT;
        while self.is_uncompared(shard, times) {
            let is_needed = !self.has_quorum_elsewhere(shard);
            if is_needed {
                self.lift_throttle(shard);
            }
            if Instant::now() >= deadline || (!is_needed && self.repairs.hint_limit.covers(shard)) {
                let detail = format!(
                    "shard {shard}: this node has just started, and is still comparing its \
                     replica with the others"
                );
                let failure = self.cx.failure(Code::NotReady, detail);
                return Err(Failure { retry_after_ms: RETRY_MS, ..failure });
            }
            self.shards.hurry_repairs(HURRIED_FOR);
            self.wake.notify_one();
            sleep(POLL_INTERVAL).await;
        }
        self.is_undamaged(shard, times)
    }

    /// Lets the comparisons of a shard run at full speed, because a read cannot do without this
    /// replica.
    pub(crate) fn lift_throttle(&self, shard: ShardId) {
        self.repairs.hint_limit.lift(shard);
        self.shards.hurry_repairs(HURRIED_FOR);
        self.wake.notify_one();
        // The other owners do half of the work of each comparison, so they are asked to raise their
        // priority too.
        let mut told = self.hurried_co_owners.locked();
        told.retain(|_, at| at.elapsed() < HURRIED_FOR / 3);
        let connections =
            self.co_owners(shard).into_iter().filter_map(|owner| self.cx.connection(owner));
        for connection in connections {
            let Entry::Vacant(entry) = told.entry(connection.node()) else { continue };
            let deadline = *entry.insert(Instant::now()) + HURRIED_FOR;
            let meta_index = self.cx.routing.index();
            let request = Recheck { shard, meta_index, from: i64::MIN, to: i64::MAX };
            let tell =
                async move { _ = connection.request(&request, Bytes::new(), deadline).await };
            self.cx.tasks.spawn(self.cx.cancel.clone().run_until_cancelled_owned(tell.boxed()));
        }
    }

    /// Raises this node's repair work to normal priority for a while, because a read waits for
    /// another owner's comparison with this node.
    pub(crate) fn hurry_for_co_owner(&self) {
        metrics::counter!("quorate_compare_hurried_total").increment(1);
        self.shards.hurry_repairs(HURRIED_FOR);
    }

    /// Whether the other owners can answer a read at quorum without this node, as far as this node
    /// sees. A reader that needs this replica all the same sends `Recheck`.
    fn has_quorum_elsewhere(&self, shard: ShardId) -> bool {
        let others = self.co_owners(shard);
        let well = others.iter().filter(|owner| is_awaited(self, **owner, PeerCondition::Well));
        well.count() >= Level::Quorum.required(others.len() + 1)
    }

    fn co_owners(&self, shard: ShardId) -> Vec<NodeId> {
        let snapshot = self.cx.routing.current();
        let owners = snapshot.shard(shard).into_iter().flat_map(|place| &place.owners);
        owners.copied().filter(|owner| *owner != self.cx.node).collect()
    }

    /// Whether a read of `times` must still wait for the comparison that follows this node's start.
    fn is_uncompared(&self, shard: ShardId, times: HalfOpenTimes) -> bool {
        // An owner that is still fetching the shard is not compared yet. No quorum relies on its
        // older rows until it has them all, so the read need not wait.
        if !is_enabled(&self.cx) || self.cx.routing.current().map.is_lacking(shard, self.cx.node) {
            return false;
        }
        let mut owners = self.co_owners(shard);
        let mut backlogs = self.backlogs.locked();
        // `holds_up` also moves the shard to the front of that owner's pending comparisons. It must
        // run for every owner, so `any`, which stops at the first match, would not do.
        owners.retain(|owner| backlogs.entry(*owner).or_default().holds_up(shard, times));
        // The read also waits for an owner that is fetching lost data again, because that owner
        // acknowledges writes. And it waits for a slow owner, which may have the only other copy of
        // a write that this node's data directory has lost.
        owners.iter().any(|owner| is_awaited(self, *owner, PeerCondition::Slow))
    }

    /// Fails if this replica has known damage in the time range.
    fn is_undamaged(&self, shard: ShardId, times: HalfOpenTimes) -> Result<(), Failure> {
        let (from, to) = times;
        if !self.repairs.has_damage(shard, from, to) {
            return Ok(());
        }
        let owners = self.co_owners(shard);
        if owners.is_empty() {
            return self.repairs.check_only_copy(shard);
        }
        let is_up = |owner: &NodeId| {
            self.cx.is_up(*owner) && self.cx.condition_of(*owner) < PeerCondition::Withdrawn
        };
        let (next, retry_after_ms) = if owners.iter().all(is_up) {
            ("it is being repaired", RETRY_MS)
        } else {
            ("it is repaired once all replicas are up", 0)
        };
        let detail =
            format!("shard {shard}: data in this time range was damaged on this node; {next}");
        Err(Failure { retry_after_ms, ..self.cx.failure(Code::Io, detail) })
    }

    /// Reports how far each replica of this node has been compared with the other owners. Returns
    /// `None` if anti-entropy is disabled.
    pub(crate) fn comparisons(&self) -> Option<Comparisons> {
        if !is_enabled(&self.cx) {
            return None;
        }

        let map = &self.cx.routing.current().map;
        let backlogs = self.backlogs.locked();
        // A member is heard if it has answered over its present connection.
        let is_heard = |node: &NodeId| {
            let connection = self.cx.connection(*node);
            let answered = backlogs.get(node).filter(|backlog| backlog.process.is_some());
            connection.is_some_and(|connection| {
                answered.is_some_and(|process| process.connection == connection.stable_id())
            })
        };
        let others = map.active_nodes().map(|node| node.id).filter(|node| *node != self.cx.node);
        let unheard: Vec<NodeId> = others.filter(|node| !is_heard(node)).collect();

        let own = map.shards().map(|place| place.shard);
        let own =
            own.filter(|shard| shard.owners.len() > 1 && shard.owners.contains(&self.cx.node));
        let proof = |shard: &quorate_protocol::map::Shard| {
            let owners = || shard.owners.iter().filter(|owner| **owner != self.cx.node);
            let proved =
                |owner| backlogs.get(owner).map_or(0, |backlog| backlog.proved_ms(shard.id));
            let is_up = |owner: &&NodeId| !unheard.contains(owner);
            let waits =
                |owner| backlogs.get(owner).is_some_and(|backlog| backlog.is_pending(shard.id));
            // A replica is also pending if no other owner has answered since the start.
            let is_alone = owners().all(|owner| proved(owner) == 0 && !is_up(&owner));
            let pending = is_alone || owners().filter(is_up).any(waits);
            let proved_ms = owners().map(proved).min().unwrap_or(0);
            ShardProof { shard: shard.id, pending, proved_ms }
        };
        let mut shards: Vec<ShardProof> = own.map(proof).collect();

        // After a start, other owners may report shards that this node's map does not have yet.
        // Those shards count as pending too.
        for backlog in backlogs.values() {
            let unknown =
                backlog.pending().keys().copied().filter(|shard| shard.0 >= map.next.shard);
            let pending = unknown.filter(|shard| backlog.is_pending(*shard));
            shards.extend(pending.map(|shard| ShardProof { shard, pending: true, proved_ms: 0 }));
        }

        shards.sort_by_key(|proof| proof.shard);
        shards.dedup_by_key(|proof| proof.shard);
        Some(Comparisons { unheard, shards })
    }

    /// Updates the metrics that show how many shards wait for a comparison, and up to when each
    /// shard is compared.
    pub(crate) fn publish_comparisons(&self) {
        let Some(Comparisons { shards, .. }) = self.comparisons() else { return };
        let pending = shards.iter().filter(|proof| proof.pending).count();
        metrics::gauge!("quorate_compare_pending_shards").set(pending as f64);
        let set = |shard: ShardId, seconds: f64| {
            metrics::gauge!("quorate_compare_proved_timestamp_seconds", "shard" => shard.to_string())
                .set(seconds);
        };
        let live: BTreeSet<ShardId> = shards.iter().map(|proof| proof.shard).collect();
        let mut published_shards = self.published_shards.locked();
        // If a shard is no longer compared, its gauge would keep an ever older timestamp and raise
        // alerts. Setting the gauge to NaN removes it from `/metrics`.
        for shard in published_shards.difference(&live) {
            set(*shard, f64::NAN);
        }
        for proof in &shards {
            set(proof.shard, (proof.proved_ms / 1_000) as f64);
        }
        *published_shards = live;
    }

    /// Reports a comparison that keeps failing on this node's side.
    pub(crate) fn comparison_notice(&self) -> Option<Notice> {
        let backlogs = self.backlogs.locked();
        let up = backlogs.iter().filter(|(node, _)| self.cx.connection(**node).is_some());
        let pending = up.flat_map(|(node, backlog)| {
            backlog.pending().iter().map(move |comparison| (node, comparison))
        });
        let mut stuck = pending.filter_map(|(node, (shard, comparison))| {
            let last_failure =
                comparison.last_failure.as_ref().filter(|last_failure| !last_failure.is_excused)?;
            (comparison.since.elapsed() >= STUCK_AFTER).then_some((
                node,
                shard,
                &last_failure.reason,
            ))
        });
        let (node, shard, reason) = stuck.next()?;
        let name = self.cx.routing.current().map.node(*node)?.name.clone();
        let detail = format!(
            "shard {shard} cannot be compared with the copy on {name} ({reason}); the node keeps trying, and \
             'quorate repair {shard}' tries now"
        );
        Some(notice("not_compared", false, detail))
    }
}
