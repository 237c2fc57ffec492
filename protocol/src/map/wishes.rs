//! What operators have asked the cluster to reach by moving shards, and how many copies each group wants.
//!
//! Invariants: only nodes know the wishes. They are empty until the first [`Wish`], so a cluster that was merely upgraded
//! has the same state as its released members would have, and copies nothing.

use serde::{Deserialize, Serialize};

use super::{ClusterMap, Node, Policy};
use crate::id::{GroupId, NodeId, PolicyId};

/// A request that the leader fulfils by moving shards. Repeating it changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wish {
    /// Keeps every group at its number of copies from now on. Every other wish includes this one, and nodes propose it
    /// before a change of the members or of a policy would make that number unknown.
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
    /// Ends all drains and the rebalance, and cancels their moves. Lost copies are still made up for.
    StopAll,
}

/// The wishes that are in force.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wishes {
    /// The nodes that are being drained or stay empty, ascending.
    pub draining: Vec<Draining>,
    /// Whether a rebalance is under way.
    pub rebalance: bool,
    /// The groups that may want another number of copies than their policy, ascending by policy and group. It is `None`
    /// before the first wish.
    pub copies: Option<Vec<GroupCopies>>,
    /// The members that wish for no new groups, because their disks are nearly full; ascending.
    pub nearly_full: Vec<NodeId>,
}

/// A node that is to own no shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draining {
    /// The node.
    pub node: NodeId,
    /// Whether it leaves the cluster once it is empty.
    pub leave: bool,
}

/// The copies that consecutive groups of a policy want: those after the policy's previous entry, up to `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCopies {
    /// The policy.
    pub policy: PolicyId,
    /// The highest id among the groups.
    pub last: GroupId,
    /// The number of copies.
    pub copies: u32,
}

impl ClusterMap {
    /// Whether a node is to own no shards.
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

    /// The number of copies that a group of this policy wants, which may exceed the number of nodes. Returns `None`
    /// before the first wish.
    #[must_use]
    pub fn copies_wanted(&self, policy: &Policy, group: GroupId) -> Option<u32> {
        let entries = self.wishes.copies.as_ref()?;
        let at = entries.partition_point(|entry| (entry.policy, entry.last) < (policy.id, group));
        let entry = entries.get(at).filter(|entry| entry.policy == policy.id);
        Some(entry.map_or(policy.replication, |entry| entry.copies))
    }
}
