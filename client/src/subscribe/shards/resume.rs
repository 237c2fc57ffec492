//! Lets a gateway's forwarding subscription resume where an earlier one stopped. This module
//! exports and imports the position that was reached in each owner's journal, and decides when the
//! new subscription must report a gap.
//!
//! An owner is *unproven* if it may have batches that the subscription has missed, and *proven*
//! otherwise. Forwarding goes on for years, so every owner is unproven at some time. That is
//! harmless while the subscription follows a proven owner of the same shard. Each write also
//! reaches that owner, either as a batch or in a repair, and the owner reports both.
//!
//! Invariant: an owner becomes proven again only when a gap is reported, or after the subscription
//! has caught up with all owners. This module does no I/O.

use quorate_protocol::{
    id::{NodeId, Sequence},
    message::ShardPosition,
};
use tokio::time::Instant;

use super::{FollowedReplica, ReorderBuffer, SubscribedShard, SubscribedShards};
use crate::subscribe::{Gap, GapReason};

impl SubscribedShard {
    /// Whether catching up with the owners would prove that no batch of this shard was missed. That
    /// requires that all owners are answering, and that the subscription has certainly missed
    /// nothing from at least one of them.
    fn can_prove(&self) -> bool {
        let mut owners = self.owners.values();
        owners.clone().all(|owner| owner.usable && owner.begun)
            && owners.any(|owner| !owner.unproven)
    }
}

impl SubscribedShards {
    /// Makes this a forwarding subscription. If `position` is given, the subscription resumes from
    /// there in each owner's journal. Shards that `position` does not list count as new, and are
    /// followed from their first batch.
    pub(in crate::subscribe) fn forward_from(
        &mut self,
        position: Option<&[(NodeId, ShardPosition)]>,
    ) {
        self.reorder_buffer = Some(ReorderBuffer::default());
        self.starting = position.is_none();
        for (node, at) in position.unwrap_or_default() {
            let owner = FollowedReplica {
                floor: Some(at.sequence),
                unproven: !at.is_proven,
                ..FollowedReplica::default()
            };
            self.shards.entry(at.shard).or_default().owners.insert(*node, owner);
        }
    }

    pub(in crate::subscribe) fn position(&self) -> Vec<(NodeId, ShardPosition)> {
        let all = self.shards.iter().flat_map(|(id, shard)| {
            shard.owners.iter().filter_map(|(node, owner)| {
                let sequence = owner.floor.or(shard.is_new.then_some(Sequence(0)))?;
                Some((*node, ShardPosition { shard: *id, sequence, is_proven: !owner.unproven }))
            })
        });
        all.collect()
    }

    /// Records that the subscription has stopped taking batches from an owner because the consumer
    /// is too slow. That delay then does not count as lag of the owner.
    pub(in crate::subscribe) const fn pause(&mut self, now: Instant) {
        self.paused_at = Some(now);
    }

    /// Finds the shards in which the subscription may have missed batches of every live owner, and
    /// returns a `Gap` for each. Once the consumer is warned in this way, the suspicion is settled,
    /// so the owners' `unproven` flags are cleared.
    pub(in crate::subscribe) fn gaps(&mut self) -> Vec<Gap> {
        let mut gaps = Vec::new();
        for (id, shard) in &mut self.shards {
            let from_start = self.starting || shard.is_new;
            let mut live = shard.owners.values().filter(|owner| owner.usable);
            if live.clone().any(|owner| owner.begun) && live.all(|owner| owner.is_late(from_start))
            {
                for owner in shard.owners.values_mut() {
                    owner.unproven = false;
                }
                gaps.push(Gap { shard: *id, reason: GapReason::Unknown, missed: None });
            }
        }
        gaps
    }

    /// Prepares a catch-up with all owners, whose purpose is to prove that no batch was missed. An
    /// owner is `unproven` if some of its batches may have been missed. This sets `on_trial` for
    /// each such owner whose flag a successful catch-up can clear, and returns whether there is
    /// any.
    pub(in crate::subscribe) fn begin_proof(&mut self) -> bool {
        let mut has_any = false;
        for shard in self.shards.values_mut() {
            let can_prove = shard.can_prove();
            for owner in shard.owners.values_mut() {
                owner.on_trial = can_prove && owner.unproven;
                has_any |= owner.on_trial;
            }
        }
        has_any
    }

    /// Clears the `unproven` flag of the owners that [`Self::begin_proof`] has marked. Call it
    /// after the subscription has caught up, which shows that none of their batches is missing.
    pub(in crate::subscribe) fn end_proof(&mut self) {
        for shard in self.shards.values_mut().filter(|shard| shard.can_prove()) {
            for owner in shard.owners.values_mut() {
                owner.unproven &= !owner.on_trial;
            }
        }
    }
}
