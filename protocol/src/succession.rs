//! Tells from two cluster ids whether one cluster was recovered from the other.
//!
//! A cluster that has permanently lost the majority of its Raft voters is recovered as a new
//! cluster, its *successor*, with a new id. Nodes with the new id accept nothing from nodes that
//! have only the old one. A node with the old id switches to the new one, once.
//!
//! Invariant: the relation between two clusters depends only on their ids, so every node and client
//! reaches the same answer without communicating. An id has this layout, where "drawn" means chosen
//! at random:
//!
//! ```text
//! bits 127..64   root        drawn at bootstrap, the same in all that come from it
//! bits  63..48   generation  drawn at bootstrap; one more with each recovery, wrapping
//! bits  47..16   since       when it was recovered, seconds since the Unix epoch; drawn at bootstrap
//! bits  15..0    tail        drawn
//! ```

use crate::{
    id::{ClusterId, NodeId},
    map::{ClusterMap, Node},
};

/// How another cluster is related to this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kin {
    /// Both ids name the same cluster.
    Same,
    /// The other cluster was recovered from this one, so nodes switch to it.
    Successor,
    /// This cluster was recovered from the other one, which is obsolete.
    Predecessor,
    /// The other cluster was bootstrapped separately.
    Stranger,
}

impl ClusterId {
    /// The id of the cluster that results from recovering this one at the time `since`, in seconds
    /// since the Unix epoch. `tail` becomes the last 16 bits of the id.
    #[must_use]
    pub fn successor(self, since: u32, tail: u16) -> Self {
        let root = self.0 >> 64 << 64;
        let generation = u128::from(self.generation().wrapping_add(1));
        Self(root | generation << 48 | u128::from(since) << 16 | u128::from(tail))
    }

    /// Whether `other` was recovered from this cluster, the reverse, or neither. If two clusters
    /// were recovered separately from the same one, the later counts as the successor of the
    /// earlier.
    #[must_use]
    pub fn kin(self, other: Self) -> Kin {
        let root = |id: Self| id.0 >> 64;
        if self == other {
            return Kin::Same;
        }
        // `root` is the upper half of an id, which a cluster keeps through recoveries. If it is 0,
        // the id was not chosen at random, so equal roots say nothing about a common origin.
        if root(self) != root(other) || root(self) == 0 {
            return Kin::Stranger;
        }
        let ahead = other.generation().wrapping_sub(self.generation());
        let later = match ahead {
            0 => other.0 > self.0,
            _ => ahead < 1 << 15,
        };
        if later { Kin::Successor } else { Kin::Predecessor }
    }

    /// A 16-bit checksum of the node `founder` and of this id without its last 16 bits. A node that
    /// recovers a cluster ends the new id with this checksum, so that other nodes can tell who did
    /// the recovery.
    #[must_use]
    pub fn founder_tail(self, founder: NodeId) -> u16 {
        let bytes = [&(self.0 >> 16).to_le_bytes()[..], &founder.0.to_le_bytes()].concat();
        crc32fast::hash(&bytes) as u16
    }

    fn generation(self) -> u16 {
        (self.0 >> 48 & 0xffff) as u16
    }
}

impl ClusterMap {
    /// Checks whether the cluster `successor` was recovered from this one by a node that is no
    /// longer a member, and returns that node if so. Such a node can only have used an outdated
    /// data directory, so neither nodes nor clients switch to that cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn former_founder(&self, successor: ClusterId) -> Option<&Node> {
        if self.cluster.kin(successor) != Kin::Successor {
            return None;
        }
        let named =
            self.nodes.iter().filter(|node| successor.founder_tail(node.id) == successor.0 as u16);
        // The last 16 bits of the id are only a checksum of the recovering node, so several nodes
        // may match. If a current member is among them, the recovery counts as legitimate.
        named.max_by_key(|node| node.is_member()).filter(|founder| !founder.is_member())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWN: ClusterId = ClusterId(0x0123_4567_89ab_cdef_ffff_3210_fedc_ba98);

    #[test]
    fn everybody_knows_who_follows_whom() {
        let second = DRAWN.successor(1_800_000_000, 7);
        let third = second.successor(1_700_000_000, 7);
        assert_eq!(second, ClusterId(0x0123_4567_89ab_cdef_0000_6b49_d200_0007));
        for (older, newer) in [(DRAWN, second), (second, third), (DRAWN, third)] {
            assert_eq!(older.kin(newer), Kin::Successor);
            assert_eq!(newer.kin(older), Kin::Predecessor);
        }
        assert_eq!(second.kin(second), Kin::Same);
    }

    #[test]
    fn of_two_recoveries_of_one_cluster_the_later_one_counts() {
        let early = DRAWN.successor(100, 9);
        let late = DRAWN.successor(101, 3);
        assert_eq!(early.kin(late), Kin::Successor);
        assert_eq!(late.kin(early), Kin::Predecessor);
        // A cluster that was recovered twice succeeds one that was recovered once, whatever the
        // clocks said.
        assert_eq!(early.successor(5, 0).kin(late), Kin::Predecessor);
    }

    #[test]
    fn clusters_that_were_bootstrapped_separately_are_strangers() {
        let other = ClusterId(DRAWN.0 ^ 1 << 64);
        assert_eq!(DRAWN.kin(other), Kin::Stranger);
        assert_eq!(DRAWN.kin(other.successor(1, 1)), Kin::Stranger);
        assert_eq!(ClusterId(77).kin(ClusterId(78)), Kin::Stranger);
    }
}
