//! Shards that are not whole: some owner lost its disk, or some owner has left.
//!
//! Invariants: a shard has an entry exactly while it is not whole. Only owners that are known to have everything
//! count as copies, never those that are merely up. Only nodes know these entries: readers need not, because an
//! owner that lacks something says so itself.

use serde::{Deserialize, Serialize};

use super::{ClusterMap, MoveStep, Shard, ShardPlace};
use crate::{
    consistency::Level,
    id::{NodeId, ShardId},
};

/// A shard that is not whole, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotWhole {
    /// The shard.
    pub shard: ShardId,
    /// Owners that have taken the place of a lost one, or have lost their files, and may lack anything, ascending.
    pub lacking: Vec<NodeId>,
    /// Owners that have left since the shard was whole.
    pub gone: u32,
}

/// The number of complete owners that may be without a write that was acknowledged at quorum: as many as a majority
/// leaves out. The shard has `owners` owners, and `gone` have left since it was whole.
#[must_use]
pub const fn may_lack(owners: usize, gone: u32) -> usize {
    (owners + gone as usize).saturating_sub(1) / 2
}

impl ClusterMap {
    /// Why a shard is not whole. Returns `None` if it is whole.
    #[must_use]
    pub fn not_whole_of(&self, shard: ShardId) -> Option<&NotWhole> {
        let at = self.not_whole.binary_search_by_key(&shard, |known| known.shard).ok()?;
        self.not_whole.get(at).map(AsRef::as_ref)
    }

    /// Whether this owner of a shard may lack what was written before it became one.
    #[must_use]
    pub fn is_lacking(&self, shard: ShardId, node: NodeId) -> bool {
        self.not_whole_of(shard).is_some_and(|known| known.lacking.contains(&node))
    }

    /// The owners of a shard that lack nothing, as far as the map can know.
    pub fn trusted<'m>(&'m self, shard: &'m Shard) -> impl Iterator<Item = NodeId> + 'm {
        let known = self.not_whole_of(shard.id);
        let lacks = move |node: &NodeId| known.is_some_and(|known| known.lacking.contains(node));
        shard.owners.iter().copied().filter(move |node| !lacks(node))
    }

    /// How many trusted owners of a shard may be without a write that was acknowledged at quorum. One more of
    /// them must agree with a lacking owner before that counts as whole.
    #[must_use]
    pub fn may_lack(&self, shard: &Shard) -> usize {
        may_lack(shard.owners.len(), self.not_whole_of(shard.id).map_or(0, |known| known.gone))
    }

    /// Whether a shard can do without this owner: whatever was acknowledged at quorum stays on an owner that is
    /// trusted, and in every quorum of those that stay.
    #[must_use]
    pub fn can_spare(&self, shard: &Shard, node: NodeId) -> bool {
        // A second change before the shard is whole could let the quorums before and after both miss each other.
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

    /// The live shards that would be lost with this node: it is their only owner, or all others lack them yet.
    pub fn sole_shards(&self, node: NodeId) -> impl Iterator<Item = ShardPlace<'_>> {
        self.shards().filter(move |place| {
            let shard = place.shard;
            shard.owners == [node]
                || (!self.not_whole.is_empty() && self.trusted(shard).eq(std::iter::once(node)))
        })
    }
}
