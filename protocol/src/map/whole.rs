//! Tracks the shards that are not *whole* (fully replicated), because an owner has lost its disk or
//! has left. Such a shard is whole again once its present owners have found their copies equal,
//! even if they are fewer than the replication factor.
//!
//! Invariants: the map has a `NotWhole` entry for a shard exactly while that shard is not whole. An
//! owner counts as a copy only if it is known to have all data, never merely because it is up. Only
//! nodes hold these entries. Clients do not need them, because an owner that may be missing data
//! says so when it is read.

use serde::{Deserialize, Serialize};

use super::{ClusterMap, MoveStep, Shard, ShardPlace};
use crate::{
    consistency::Level,
    id::{NodeId, ShardId},
};

/// Why a shard is not whole (fully replicated).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotWhole {
    /// The shard.
    pub shard: ShardId,
    /// The owners that may be missing any of the data, ascending. They have replaced a lost owner,
    /// or have lost their files.
    pub lacking: Vec<NodeId>,
    /// The number of owners that have left since the shard was last fully replicated.
    pub gone: u32,
}

/// The maximum number of a shard's owners that can be missing a write that a majority has
/// acknowledged, such as 1 of 3 or 2 of 5. `owners` is the present number of owners. `gone` is the
/// number of owners that have left since the shard was last fully replicated. The former owners
/// count too, because they may have been part of the majority.
#[must_use]
pub const fn may_lack(owners: usize, gone: u32) -> usize {
    (owners + gone as usize).saturating_sub(1) / 2
}

#[doc(hidden)]
impl ClusterMap {
    /// Why a shard is not whole (fully replicated). Returns `None` if it is whole.
    #[must_use]
    pub fn not_whole_of(&self, shard: ShardId) -> Option<&NotWhole> {
        let at = self.not_whole.binary_search_by_key(&shard, |known| known.shard).ok()?;
        self.not_whole.get(at).map(AsRef::as_ref)
    }

    /// Whether this owner may be missing data that was written before it became an owner of the
    /// shard.
    #[must_use]
    pub fn is_lacking(&self, shard: ShardId, node: NodeId) -> bool {
        self.not_whole_of(shard).is_some_and(|known| known.lacking.contains(&node))
    }

    /// The owners of a shard that the map does not list as possibly missing data.
    pub fn trusted<'m>(&'m self, shard: &'m Shard) -> impl Iterator<Item = NodeId> + 'm {
        let known = self.not_whole_of(shard.id);
        let lacks = move |node: &NodeId| known.is_some_and(|known| known.lacking.contains(node));
        shard.owners.iter().copied().filter(move |node| !lacks(node))
    }

    /// The maximum number of a shard's owners that can be missing a write that was acknowledged at
    /// quorum, because they were outside the majority. An owner that has lost its data must
    /// therefore match the copies of more than this many intact owners before it counts as complete
    /// again.
    #[must_use]
    pub fn may_lack(&self, shard: &Shard) -> usize {
        may_lack(shard.owners.len(), self.not_whole_of(shard.id).map_or(0, |known| known.gone))
    }

    /// Whether this owner can be removed safely. Every write that was acknowledged at quorum must
    /// remain on an owner that has not lost its data. Every quorum of the remaining owners must
    /// also include that write.
    #[must_use]
    pub fn can_spare(&self, shard: &Shard, node: NodeId) -> bool {
        // A move has just added an owner, and the shard is not fully replicated again yet. Removing
        // another node now would be a second change of owners, after which the oldest and the
        // newest quorums might not overlap.
        let added = self.not_whole_of(shard.id).and(self.move_at(shard.id, MoveStep::Counting));
        if added.is_some_and(|added| added.to != Some(node)) {
            return false;
        }
        let gone = self.not_whole_of(shard.id).map_or(0, |known| known.gone);
        let staying = shard.owners.iter().filter(|owner| **owner != node).count();
        let trusted = self.trusted(shard).filter(|owner| *owner != node).count();
        let may_lack = may_lack(staying, gone.saturating_add(1));
        trusted > may_lack && Level::Quorum.required(staying) > may_lack
    }

    /// The live shards that would be lost with this node, because it is their only owner or their
    /// only complete one.
    pub fn sole_shards(&self, node: NodeId) -> impl Iterator<Item = ShardPlace<'_>> {
        self.shards().filter(move |place| {
            let shard = place.shard;
            shard.owners == [node]
                || (!self.not_whole.is_empty() && self.trusted(shard).eq(std::iter::once(node)))
        })
    }
}
