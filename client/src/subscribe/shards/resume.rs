//! Passes the floors of a forwarding subscription to its successor, and decides when the successor has a gap.
//!
//! Forwarding subscriptions succeed each other for years, so every owner is unproven at some time: it may have batches
//! that were missed. That is harmless while a proven owner is followed, because each write also reaches that owner, as
//! a batch or in a repair that it reports.
//!
//! Invariant: an owner becomes proven again only when a gap is reported, or after the subscription has caught up with
//! all owners. This module does no I/O.

use quorate_protocol::{
    id::{NodeId, Sequence},
    message::ShardPosition,
};
use tokio::time::Instant;

use super::{Held, Owner, Shard, Shards};
use crate::subscribe::{Gap, GapReason};

impl Shard {
    /// Whether all owners are followed, and one of them is proven.
    fn can_prove(&self) -> bool {
        let mut owners = self.owners.values();
        owners.clone().all(|owner| owner.usable && owner.begun)
            && owners.any(|owner| !owner.unproven)
    }
}

impl Shards {
    /// Makes this a forwarding subscription. With a position, it resumes from there, and shards that the position lacks
    /// count as new.
    pub(in crate::subscribe) fn forward_from(
        &mut self,
        position: Option<&[(NodeId, ShardPosition)]>,
    ) {
        self.held = Some(Held::default());
        self.starting = position.is_none();
        for (node, at) in position.unwrap_or_default() {
            let owner =
                Owner { floor: Some(at.sequence), unproven: !at.is_proven, ..Owner::default() };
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

    /// Records that a source is waiting for the consumer, so that the wait does not count as lag.
    pub(in crate::subscribe) const fn pause(&mut self, now: Instant) {
        self.paused = Some(now);
    }

    /// Returns a gap for each shard that is followed without any proven owner. Its owners then count as proven again.
    pub(in crate::subscribe) fn gaps(&mut self) -> Vec<Gap> {
        let mut gaps = Vec::new();
        for (id, shard) in &mut self.shards {
            let from_start = self.starting || shard.is_new;
            let mut live = shard.owners.values().filter(|owner| owner.usable);
            if live.clone().any(|owner| owner.begun) && live.all(|owner| owner.is_late(from_start))
            {
                shard.owners.values_mut().for_each(|owner| owner.unproven = false);
                gaps.push(Gap { shard: *id, reason: GapReason::Unknown, missed: None });
            }
        }
        gaps
    }

    /// Marks the unproven owners that a catch-up starting now would prove, and returns whether there are any.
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

    /// Marks the owners that [`Self::begin_proof`] selected as proven, after the subscription has caught up.
    pub(in crate::subscribe) fn end_proof(&mut self) {
        for shard in self.shards.values_mut().filter(|shard| shard.can_prove()) {
            shard.owners.values_mut().for_each(|owner| owner.unproven &= !owner.on_trial);
        }
    }
}
