//! Moves: planned changes to the owners of a shard.
//!
//! A move adds an owner, removes an owner, or adds one and then removes another. Invariants: a
//! shard has at most one move, and its owners change by one node at a time, so the quorums of
//! consecutive epochs overlap. A former owner keeps its copy until the present owners have pulled
//! its rows. An owner that was added to a whole shard answers reads at quorum at once, and other
//! reads only when it has everything. Only nodes know the moves.

use serde::{Deserialize, Serialize};

use super::{ClusterMap, Shard, find, may_lack};
use crate::{
    consistency::Level,
    id::{Epoch, NodeId, ShardId},
};

/// The current stage of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MoveStep {
    /// The node `to` is copying the shard. It is not an owner yet, and clients do not know about
    /// it.
    Filling,
    /// The node `to` is now an owner, but counts as possibly missing data until the owners have
    /// compared their copies and agree.
    Counting,
    /// The node `from` is no longer an owner, but keeps its copy until the owners have pulled from
    /// it.
    Releasing,
}

impl MoveStep {
    /// The name of the step in output for operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Filling => "filling",
            Self::Counting => "counting",
            Self::Releasing => "releasing",
        }
    }
}

/// Why a shard moves, the most urgent reason first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MoveReason {
    /// The shard has fewer copies than its group should have.
    LostCopy,
    /// An owner is being drained.
    Drain,
    /// An owner's disk is nearly full.
    Room,
    /// The shard has more copies than its group should have.
    Surplus,
    /// A rebalance evens out zones or bytes.
    Balance,
    /// A move was cancelled after the receiving node had become an owner, so that node is removed
    /// again.
    Cancelled,
}

impl MoveReason {
    /// The name of the reason in output for operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::LostCopy => "missing copy",
            Self::Drain => "drain",
            Self::Room => "room",
            Self::Surplus => "surplus copy",
            Self::Balance => "balance",
            Self::Cancelled => "cancelled",
        }
    }
}

/// A move that the leader wants to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMove {
    /// The shard.
    pub shard: ShardId,
    /// The shard's epoch in the map from which the move was planned.
    pub epoch: Epoch,
    /// The owner that gives its copy up, or `None` to add a copy.
    pub from: Option<NodeId>,
    /// The new owner, or `None` to remove a copy.
    pub to: Option<NodeId>,
    /// Why the shard moves.
    pub reason: MoveReason,
    /// Whether the new node becomes an owner at once, without copying the shard first. Before this
    /// is set, more than [`ClusterMap::may_lack`] owners must have answered a `Fence` request while
    /// the shard was in `epoch`. With that answer, an owner confirms that it has finished all
    /// writes that it began under older maps.
    pub counts_at_once: bool,
}

/// A move that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The shard.
    pub shard: ShardId,
    /// The node that gives its copy up, if any.
    pub from: Option<NodeId>,
    /// The node that gets a copy, if any.
    pub to: Option<NodeId>,
    /// Why the shard moves.
    pub reason: MoveReason,
    /// The current stage of the move.
    pub step: MoveStep,
    /// When this step began, in ns since the Unix epoch by the cluster's clock.
    pub since_ns: u64,
    /// Whether the node that this move has just added or removed counts in quorums. That needs two
    /// things. This move must be the only change since the shard was last fully replicated. And the
    /// node must still have every write that it acknowledged. See [`ClusterMap::answers_quorums`]
    /// and [`ClusterMap::is_enough`].
    pub vouches: bool,
}

impl Move {
    /// The node that this move has just added or removed, if it still counts in quorums (see
    /// `vouches`).
    #[must_use]
    pub fn voucher(&self) -> Option<NodeId> {
        let node = if self.step == MoveStep::Releasing { self.from } else { self.to };
        node.filter(|_| self.vouches)
    }
}

#[doc(hidden)]
impl ClusterMap {
    /// The move of a shard, if it has one.
    #[must_use]
    pub fn move_of(&self, shard: ShardId) -> Option<&Move> {
        find(&self.moves, |known| known.shard, shard).map(AsRef::as_ref)
    }

    /// The move of a shard, if it is at this step.
    #[must_use]
    pub fn move_at(&self, shard: ShardId, step: MoveStep) -> Option<&Move> {
        self.move_of(shard).filter(|known| known.step == step)
    }

    /// The node that copies a shard without owning it yet.
    #[must_use]
    pub fn filling(&self, shard: ShardId) -> Option<NodeId> {
        self.move_at(shard, MoveStep::Filling)?.to
    }

    /// The former owner that keeps its copy of a shard until the owners have pulled from it.
    #[must_use]
    pub fn releasing(&self, shard: ShardId) -> Option<NodeId> {
        self.move_at(shard, MoveStep::Releasing)?.from
    }

    /// Whether a node must keep its copy of a shard. That is true for an owner, and for a node that
    /// is copying the shard to become an owner. It is also true for a former owner, until the
    /// present owners have pulled its rows.
    #[must_use]
    pub fn holds(&self, shard: &Shard, node: NodeId) -> bool {
        shard.owners.contains(&node)
            || [self.filling(shard.id), self.releasing(shard.id)].contains(&Some(node))
    }

    /// Whether an owner's answer counts towards a quorum read. An owner that may be missing data
    /// normally does not count. The exception is a new owner that a move has added to a fully
    /// replicated shard. That owner counts even while its copy is empty, because every quorum still
    /// includes an older owner that has each write acknowledged at quorum.
    #[must_use]
    pub fn answers_quorums(&self, shard: ShardId, node: NodeId) -> bool {
        !self.is_lacking(shard, node) || self.move_of(shard).and_then(Move::voucher) == Some(node)
    }

    /// Whether `nodes` together hold every write to a shard that was acknowledged at quorum. Each
    /// node must already have confirmed, by answering a `Fence`, that its writes under older maps
    /// have ended.
    ///
    /// The result is true if enough of the nodes are owners with complete data. If `Move::vouches`
    /// is set, the node that a move has just added or removed can stand in for one such owner. It
    /// does so only for writes from the epoch in which that node is or was an owner.
    #[must_use]
    pub fn is_enough(&self, shard: &Shard, nodes: &[NodeId]) -> bool {
        let trusted = self.trusted(shard).filter(|owner| nodes.contains(owner)).count();
        let present = shard.owners.iter().filter(|owner| nodes.contains(owner)).count();
        let stands_in = |node: NodeId| {
            let others = shard.owners.iter().filter(|owner| **owner != node).count();
            nodes.contains(&node)
                && self.trusted(shard).all(|owner| owner != node)
                && trusted > may_lack(others, 0)
                && present >= Level::Quorum.required(shard.owners.len())
        };
        let voucher = self.move_of(shard.id).and_then(Move::voucher);
        trusted + usize::from(voucher.is_some_and(stands_in)) > self.may_lack(shard)
    }
}
