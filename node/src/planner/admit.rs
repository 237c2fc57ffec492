//! Chooses the moves of a plan that begin now, and those that are cancelled.
//!
//! Invariants: a node takes part in only a few moves at a time. Less urgent moves never use up the
//! slots of more urgent ones, and neither do moves that wait for a silent node. A move begins only
//! if the nodes that it needs have answered.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::{ClusterMap, Move, MoveReason, MoveStep, NewMove},
    message::MoveProgress,
    restore::Unfinished,
};

use super::{Plan, ShardMove};

/// The moves that a node takes part in at a time.
const MAX_MOVES_PER_NODE: u64 = 2;
/// A shard of this size or more takes a full slot. Smaller shards take a share of a slot, so that
/// more of them move in each round of the leader.
const FULL_SLOT_BYTES: u64 = 64 << 20;
/// The smallest share of a slot, as a size.
const MIN_SLOT_BYTES: u64 = FULL_SLOT_BYTES / 16;

/// The slots in use on each node, as bytes for each reason of a move.
#[derive(Default)]
struct MoveSlots(BTreeMap<(NodeId, MoveReason), u64>);

impl MoveSlots {
    fn take(&mut self, planned: &ShardMove<'_>) {
        for node in planned.from.into_iter().chain(planned.to) {
            *self.0.entry((node, planned.reason)).or_default() +=
                planned.bytes.clamp(MIN_SLOT_BYTES, FULL_SLOT_BYTES);
        }
    }

    /// Whether both nodes of a move have a slot left. Only moves that are at least as urgent count.
    fn is_free(&self, planned: &ShardMove<'_>) -> bool {
        planned.from.into_iter().chain(planned.to).all(|node| {
            let as_urgent = self.0.range((node, MoveReason::LostCopy)..=(node, planned.reason));
            as_urgent.map(|(_, bytes)| bytes).sum::<u64>() < MAX_MOVES_PER_NODE * FULL_SLOT_BYTES
        })
    }
}

impl Plan<'_> {
    /// The moves that may begin now. The caller must fence the owners of those that count at once.
    pub(crate) fn next_moves(&self) -> Vec<NewMove> {
        let mut slots = MoveSlots::default();
        let advancing =
            self.running.iter().filter(|running| self.silent_participant(running).is_none());
        for running in advancing {
            slots.take(running);
        }

        // A shard has one move at a time, so only its first planned move is considered.
        let mut moving: BTreeSet<ShardId> =
            self.map.moves.iter().map(|running| running.shard).collect();
        let mut next = Vec::new();
        for planned in &self.planned {
            let ShardMove { place, from, to, reason, .. } = *planned;
            let counts_at_once = self.counts_at_once(planned);
            if moving.insert(place.shard.id)
                && (counts_at_once || slots.is_free(planned))
                && self.delay(planned).is_none()
            {
                slots.take(planned);
                let shard = place.shard.id;
                let epoch = place.shard.epoch;
                next.push(NewMove { shard, epoch, from, to, reason, counts_at_once });
            }
        }
        next
    }

    /// Whether the new owner counts for quorums from the start of the move. That is so for a shard
    /// that has just lost an owner, so that new writes get all their copies. It is also so for a
    /// shard that is being restored, which has no readers yet.
    fn counts_at_once(&self, planned: &ShardMove<'_>) -> bool {
        let place = planned.place;
        let has_lost = self.map.not_whole_of(place.shard.id).is_some_and(|known| known.gone > 0);
        planned.reason == MoveReason::LostCopy
            && (has_lost || Unfinished::of(place.database).is_some())
    }

    /// The reason why a move cannot begin, apart from a lack of slots.
    pub(super) fn delay(&self, planned: &ShardMove<'_>) -> Option<String> {
        let known = self.map.not_whole_of(planned.place.shard.id);
        let is_lost = planned.reason == MoveReason::LostCopy;
        // A shard that is not whole may only replace a lost copy, and only while no owner lacks
        // data.
        let must_heal = known.is_some_and(|known| !is_lost || !known.lacking.is_empty());
        let healing =
            must_heal.then(|| "the replicas of the shard are still being compared".to_owned());
        self.silent_node_message(planned).or(healing)
    }

    /// The reason why a running move cannot advance.
    pub(super) fn hold_up(
        &self,
        running: &ShardMove<'_>,
        progress: &ProgressByShard<'_>,
    ) -> Option<String> {
        let reported = || progress.get(&running.place.shard.id)?.waits_for.clone();
        self.silent_node_message(running).or_else(reported)
    }

    /// The message that names a silent node which the move needs, if there is one.
    fn silent_node_message(&self, planned: &ShardMove<'_>) -> Option<String> {
        Some(format!(
            "node {} does not answer",
            self.map.name_of(self.silent_participant(planned)?)
        ))
    }

    /// A node that a move needs and that does not answer. While an owner is silent, only a lost
    /// copy may be replaced, because an additional owner raises the quorum, and the shard could
    /// then accept no writes.
    pub(super) fn silent_participant(&self, planned: &ShardMove<'_>) -> Option<NodeId> {
        let shard = planned.place.shard;
        let is_silent = |node: &NodeId| !self.loads.contains_key(node);
        let heard: Vec<NodeId> =
            shard.owners.iter().copied().filter(|owner| !is_silent(owner)).collect();
        let are_enough =
            planned.reason == MoveReason::LostCopy && self.map.is_enough(shard, &heard);
        let owners = shard.owners.iter().copied().filter(|_| !are_enough);
        planned.to.into_iter().chain(planned.from).chain(owners).find(is_silent)
    }

    pub(super) fn progress(&self) -> ProgressByShard<'_> {
        self.loads
            .values()
            .flat_map(|load| &load.moves)
            .map(|progress| (progress.shard, progress))
            .collect()
    }

    /// The moves that should be cancelled if they stay blocked. Another node may do better than a
    /// new owner that is silent or full. Also, while a new owner counts for quorums, writes need
    /// one more owner than usual.
    pub(crate) fn stuck_moves(&self) -> Vec<ShardId> {
        let progress = self.progress();
        let is_stuck = |running: &&ShardMove<'_>| {
            let load = running.to.and_then(|to| self.loads.get(&to));
            match self.map.move_of(running.place.shard.id).map(|known| known.step) {
                Some(MoveStep::Filling) => load.is_none_or(|load| {
                    load.free_bytes.is_some_and(|free| free < load.reserved_bytes)
                }),
                Some(MoveStep::Counting) if running.reason == MoveReason::LostCopy => {
                    load.is_none()
                }
                Some(MoveStep::Counting) => self.hold_up(running, &progress).is_some(),
                Some(MoveStep::Releasing) | None => false,
            }
        };
        self.running.iter().filter(is_stuck).map(|running| running.place.shard.id).collect()
    }
}

/// The progress of each move that a member has reported.
pub(super) type ProgressByShard<'l> = BTreeMap<ShardId, &'l MoveProgress>;

/// The moves that no wish asks for any more. A move whose new owner already counts for quorums has
/// finished copying, so it continues.
pub(crate) fn unwanted_moves(map: &ClusterMap) -> Vec<ShardId> {
    let is_unwanted = |running: &Move| {
        let is_withdrawn = match running.reason {
            MoveReason::Drain => running.from.is_none_or(|from| !map.is_draining(from)),
            MoveReason::Balance | MoveReason::Room => !map.wishes.rebalance,
            MoveReason::LostCopy | MoveReason::Surplus | MoveReason::Cancelled => false,
        };
        is_withdrawn || running.to.is_some_and(|to| map.is_draining(to))
    };
    let filling = map.moves.iter().filter(|running| running.step == MoveStep::Filling);
    filling.filter(|running| is_unwanted(running)).map(|running| running.shard).collect()
}

/// The drained nodes that are to leave, and that no shard needs any more.
pub(crate) fn emptied_nodes(map: &ClusterMap) -> impl Iterator<Item = NodeId> {
    let leaving = map.wishes.draining.iter().filter(|drain| drain.leave).map(|drain| drain.node);
    leaving.filter(|node| !map.shards().any(|place| map.holds(place.shard, *node)))
}
