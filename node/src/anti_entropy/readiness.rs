//! Reports to readers and operators how far this node's replicas have been compared with the other
//! owners.
//!
//! Invariants: a replica counts for a read at quorum only if, since the node started, the times of
//! the read were compared with every co-owner that is up, and no damage is known in them. A read
//! never waits for an owner that is down, has withdrawn or cannot read. A read never waits for
//! rate-limited hints either: it is refused at once, or it lifts the limit. A comparison that a
//! read waits for runs at normal priority.

use std::{
    collections::{BTreeSet, btree_map::Entry},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    cold::ColdSort,
    consistency::Level,
    id::{NodeId, ShardId},
    message::{Arrivals, Comparisons, Failure, Notice, Recheck, ShardProof},
};
use quorate_transport::pool::PeerState;
use tokio::time::{Instant, sleep};

use super::{AntiEntropy, backlog::Times, is_enabled, rounds::comparable};
use crate::{context::peer_health::Condition, notice::notice, repair::hint_limit};

/// For this long after the start, a member whose first dial is still open may be up. A dial whose first packet is lost
/// takes half of it.
const FIRST_DIAL: Duration = Duration::from_secs(2);
/// How long a read waits here. A client of this version asks other owners then, and comes back if it needs this one. An
/// earlier client does not come back, so it waits for longer.
const READ_WAIT: Duration = Duration::from_secs(1);
const READ_WAIT_OF_OLD_CLIENTS: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(10);
/// When a reader may come back, in ms.
const RETRY_MS: u32 = 200;
/// How long repairs keep normal priority after a read has waited. A reader that goes on waiting renews that.
const HURRIED_FOR: Duration = Duration::from_secs(3);
/// A comparison that fails for this long becomes a notice.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// Whether a member can be compared with, or may be in a moment. One in a worse condition than `worst` counts as dead.
pub(super) fn is_awaited(anti_entropy: &AntiEntropy, node: NodeId, worst: Condition) -> bool {
    let is_dialling = || {
        anti_entropy
            .cx
            .pool
            .peer(node)
            .is_none_or(|peer| matches!(peer.state(), PeerState::Connecting))
    };
    let has_just_started = anti_entropy.started.elapsed() < FIRST_DIAL;
    match comparable(&anti_entropy.cx, node) {
        Some(_) => anti_entropy.cx.condition_of(node) <= worst || has_just_started,
        None => has_just_started && is_dialling(),
    }
}

impl AntiEntropy {
    /// Waits until this replica counts for a read at quorum of these times, or refuses the read.
    pub(crate) async fn counts_for_quorum(
        &self,
        shard: ShardId,
        times: Times,
        reader_minor: u16,
    ) -> Result<(), Failure> {
        let wait =
            if reader_minor >= Arrivals::MINOR { READ_WAIT } else { READ_WAIT_OF_OLD_CLIENTS };
        let deadline = Instant::now() + wait;
        while self.is_uncompared(shard, times) {
            // An earlier client cannot say whether it has another owner to ask.
            let is_needed = reader_minor < hint_limit::MINOR || !self.has_quorum_elsewhere(shard);
            if is_needed {
                self.hurry(shard);
            }
            if Instant::now() >= deadline || !is_needed && self.repairs.hint_limit.covers(shard) {
                let detail = format!(
                    "shard {shard}: this node has started, and is still comparing its copy with the other owners"
                );
                let failure = self.cx.failure(Code::NotReady, detail);
                return Err(Failure { retry_after_ms: RETRY_MS, ..failure });
            }
            self.shards.hurry_repairs(HURRIED_FOR);
            self.wake.notify_one();
            sleep(POLL).await;
        }
        self.is_undamaged(shard, times)
    }

    /// Lets the comparisons of a shard run at full speed, because a read cannot do without this replica.
    pub(crate) fn hurry(&self, shard: ShardId) {
        self.repairs.hint_limit.lift(shard);
        self.shards.hurry_repairs(HURRIED_FOR);
        self.wake.notify_one();
        // The co-owners do the other half of each comparison.
        let mut told = self.hurried_co_owners.locked();
        told.retain(|_, at| at.elapsed() < HURRIED_FOR / 3);
        let connections =
            self.co_owners(shard).into_iter().filter_map(|owner| self.cx.connection(owner));
        for connection in
            connections.filter(|connection| connection.welcome().minor >= hint_limit::MINOR)
        {
            let Entry::Vacant(entry) = told.entry(connection.node()) else { continue };
            let deadline = *entry.insert(Instant::now()) + HURRIED_FOR;
            let meta_index = self.cx.routing.index();
            let request = Recheck { shard, meta_index, from: i64::MIN, to: i64::MAX };
            let tell =
                async move { _ = connection.request(&request, Bytes::new(), deadline).await };
            self.cx.tasks.spawn(self.cx.cancel.clone().run_until_cancelled_owned(tell.boxed()));
        }
    }

    /// Answers comparisons at normal priority, because a read waits for a co-owner's.
    pub(crate) fn hurry_for_co_owner(&self) {
        metrics::counter!("quorate_compare_hurried_total").increment(1);
        self.shards.hurry_repairs(HURRIED_FOR);
    }

    /// Whether the other owners can answer a read at quorum, as far as this node sees. A reader that knows better says so.
    fn has_quorum_elsewhere(&self, shard: ShardId) -> bool {
        let others = self.co_owners(shard);
        let well = others.iter().filter(|owner| is_awaited(self, **owner, Condition::Well));
        well.count() >= Level::Quorum.required(others.len() + 1)
    }

    fn co_owners(&self, shard: ShardId) -> Vec<NodeId> {
        let snapshot = self.cx.routing.current();
        let owners = snapshot.shard(shard).into_iter().flat_map(|place| &place.owners);
        owners.copied().filter(|owner| *owner != self.cx.node).collect()
    }

    fn is_uncompared(&self, shard: ShardId, times: Times) -> bool {
        // A new owner is not compared before it is whole, and no quorum relies on its older rows until then.
        if !is_enabled(&self.cx) || self.cx.routing.current().map.is_lacking(shard, self.cx.node) {
            return false;
        }
        let mut owners = self.co_owners(shard);
        let mut backlogs = self.backlogs.locked();
        // Every backlog hears of the read, so `any` would end too early.
        owners.retain(|owner| backlogs.entry(*owner).or_default().holds_up(shard, times));
        // An owner that is being refilled counts too, because it acknowledges writes. So does a slow one, which may have
        // the only other copy of a write that this directory has forgotten.
        owners.iter().any(|owner| is_awaited(self, *owner, Condition::Slow))
    }

    /// An only owner answers with what it has.
    fn is_undamaged(&self, shard: ShardId, times: Times) -> Result<(), Failure> {
        if !self.repairs.has_damage(shard, times) {
            return Ok(());
        }
        let owners = self.co_owners(shard);
        if owners.is_empty() {
            return Ok(());
        }
        let is_up = |owner: &NodeId| {
            self.cx.is_up(*owner) && self.cx.condition_of(*owner) < Condition::Withdrawn
        };
        let (next, retry_after_ms) = match owners.iter().all(is_up) {
            true => ("it is being repaired", RETRY_MS),
            false => ("it is repaired once all owners are up", 0),
        };
        let detail = format!("shard {shard}: data of these times was damaged on this node; {next}");
        Err(Failure { retry_after_ms, ..self.cx.failure(Code::Io, detail) })
    }

    /// How far each replica of this node is compared; none if the node does not compare.
    pub(crate) fn comparisons(&self) -> Option<Comparisons> {
        if !is_enabled(&self.cx) {
            return None;
        }
        let map = &self.cx.routing.current().map;
        let backlogs = self.backlogs.locked();
        let is_heard = |node: &NodeId| {
            let connection = self.cx.connection(*node);
            let answered = backlogs.get(node).filter(|backlog| backlog.process.is_some());
            connection.is_some_and(|connection| {
                comparable(&self.cx, *node).is_none()
                    || answered.is_some_and(|process| process.connection == connection.stable_id())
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
            let is_alone = owners().all(|owner| proved(owner) == 0 && !is_up(&owner));
            let pending = is_alone || owners().filter(is_up).any(waits);
            let proved_ms = owners().map(proved).min().unwrap_or(0);
            ShardProof { shard: shard.id, pending, proved_ms }
        };
        let mut shards: Vec<ShardProof> = own.map(proof).collect();
        // After a start, the map may not have caught up with shards that other owners have told of.
        for backlog in backlogs.values() {
            let unknown =
                backlog.pending().keys().copied().filter(|shard| shard.0 >= map.next.shard);
            let pending = unknown.filter(|shard| backlog.is_pending(*shard));
            shards.extend(pending.map(|shard| ShardProof { shard, pending: true, proved_ms: 0 }));
        }
        shards.cold_sort_by_key(|proof| proof.shard);
        shards.dedup_by_key(|proof| proof.shard);
        Some(Comparisons { unheard, shards })
    }

    /// Sets the gauges of comparisons.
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
        // The last time of a shard that is no longer compared would raise alerts. NaN ends its line in `/metrics`.
        published_shards.difference(&live).for_each(|shard| set(*shard, f64::NAN));
        shards.iter().for_each(|proof| set(proof.shard, (proof.proved_ms / 1_000) as f64));
        *published_shards = live;
    }

    /// Reports a comparison that keeps failing on this node's side.
    pub(crate) fn comparison_notice(&self) -> Option<Notice> {
        let backlogs = self.backlogs.locked();
        let up = backlogs.iter().filter(|(node, _)| comparable(&self.cx, **node).is_some());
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
