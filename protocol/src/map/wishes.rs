//! Wishes: the desired state that operators have requested and that the cluster reaches by moving
//! shards. This includes the number of copies that each group should have.
//!
//! Invariants: only nodes hold the wishes. They stay empty until the first [`Wish`] is applied. So
//! merely upgrading a node starts no moves.

use serde::{Deserialize, Serialize};

use super::{ClusterMap, Node, Policy};
use crate::id::{GroupId, NodeId, PolicyId};

/// An operator's request that the leader fulfils by moving shards. Repeating it changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wish {
    /// Records how many copies each existing shard group should have, and makes the cluster replace
    /// lost copies from now on. Every other wish has this effect too. Nodes propose `KeepCopies`
    /// before they change the members or a policy, because the intended numbers of copies could not
    /// be derived from the map after that change.
    KeepCopies,
    /// Moves all shards off a node, and gives it no new ones.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether the node leaves the cluster once it is empty.
        leave: bool,
    },
    /// Lets a drained node own shards again, and cancels the moves of its drain.
    StopDrain {
        /// The node.
        node: NodeId,
    },
    /// Spreads the shards over the zones, and their bytes evenly over the nodes.
    Rebalance,
    /// Ends a rebalance, and cancels its moves.
    StopRebalance,
    /// Sets the number of copies of a policy, both for new and for existing groups.
    Copies {
        /// The policy.
        policy: PolicyId,
        /// The number of copies, at least 1.
        copies: u32,
    },
    /// Ends all drains and the rebalance, and cancels their moves. Lost copies are still replaced.
    StopAll,
}

/// The operators' requests that are currently in force, such as drains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wishes {
    /// The nodes that are being drained or stay empty, ascending.
    pub draining: Vec<Draining>,
    /// Whether a rebalance is under way.
    pub rebalance: bool,
    /// The intended numbers of copies for ranges of shard groups, where these numbers may differ
    /// from the policy's replication factor. The list ascends by policy and group. It is `None`
    /// until the first `Wish` is applied.
    pub copies: Option<Vec<GroupCopies>>,
    /// The members that should get no new groups because their disks are nearly full, ascending.
    pub nearly_full: Vec<NodeId>,
}

/// A node that is being drained, or that must stay empty after a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draining {
    /// The node.
    pub node: NodeId,
    /// Whether it leaves the cluster once it is empty.
    pub leave: bool,
}

/// The intended number of copies for a range of a policy's shard groups. The range ends with the
/// group `last`. It begins after the `last` of the same policy's previous entry in
/// `Wishes::copies`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCopies {
    /// The policy.
    pub policy: PolicyId,
    /// The highest id among the groups.
    pub last: GroupId,
    /// The number of copies.
    pub copies: u32,
}

#[doc(hidden)]
impl ClusterMap {
    /// Whether a node is being drained, or must stay empty after a drain.
    #[must_use]
    pub fn is_draining(&self, node: NodeId) -> bool {
        self.wishes.draining.iter().any(|draining| draining.node == node)
    }

    /// Whether a node has reported that its disk is nearly full.
    #[must_use]
    pub fn is_nearly_full(&self, node: NodeId) -> bool {
        self.wishes.nearly_full.contains(&node)
    }

    /// The members that are neither being drained nor nearly full. New groups prefer them.
    pub fn nodes_with_room(&self) -> impl Iterator<Item = &Node> {
        self.active_nodes()
            .filter(|node| !self.is_draining(node.id) && !self.is_nearly_full(node.id))
    }

    /// The number of copies that a group of this policy should have, which may exceed the number of
    /// nodes. Returns `None` until the first `Wish` is applied, because the cluster does not adjust
    /// the number of copies before that.
    #[must_use]
    pub fn copies_wanted(&self, policy: &Policy, group: GroupId) -> Option<u32> {
        let entries = self.wishes.copies.as_ref()?;
        let at = entries.partition_point(|entry| (entry.policy, entry.last) < (policy.id, group));
        let entry = entries.get(at).filter(|entry| entry.policy == policy.id);
        Some(entry.map_or(policy.replication, |entry| entry.copies))
    }
}
