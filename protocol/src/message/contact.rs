//! Messages by which members detect that a node runs on an old copy of its data directory. Each
//! tells the others how up to date its directory is, and asks what they remember about it. They
//! also exchange the addresses at which they reach other nodes.
//!
//! Invariant: a node does not simply trust these messages. It treats an address only as a
//! candidate, and the certificate presented there decides which node it is. It also weighs what one
//! member remembers about a directory against what the other members remember.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, NodeId, Sequence, ShardId};

/// How up to date a node's data directory is. Both numbers only grow, and are durable before the
/// node reports them. So if a node finds lower numbers than it once reported, its directory is an
/// old copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The position of the last record in the journal.
    pub journal: Sequence,
    /// The index of the map in the directory.
    pub meta_index: MetaIndex,
}

impl Extent {
    /// Whether a directory with this extent is at least as up to date as one with the extent
    /// `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.journal >= other.journal && self.meta_index >= other.meta_index
    }

    /// The field-wise maximum of two extents.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            journal: self.journal.max(other.journal),
            meta_index: self.meta_index.max(other.meta_index),
        }
    }
}

/// Tells a member how up to date the sender's data directory is, and asks what the member remembers
/// about it. Op `0x0060`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// How up to date the sender's data directory is.
    pub extent: Extent,
}

/// The answer to `Contact`: what the member remembers about the sender and the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contacted {
    /// The most up-to-date state of the sender's data directory that the member remembers, if any.
    pub known: Option<Extent>,
    /// The next unused shard id in the member's map.
    pub next_shard: ShardId,
    /// The addresses at which the member reaches other nodes.
    pub places: Vec<Place>,
}

/// The address at which a node was reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The node.
    pub node: NodeId,
    /// The node's address, as `HOST:PORT`.
    pub addr: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_lacks_anything_does_not_cover() {
        let extent =
            |journal, index| Extent { journal: Sequence(journal), meta_index: MetaIndex(index) };
        assert!(extent(5, 7).covers(&extent(5, 7)));
        assert!(extent(6, 7).covers(&extent(5, 7)));
        assert!(!extent(4, 9).covers(&extent(5, 7)));
        assert!(!extent(9, 6).covers(&extent(5, 7)));
        assert_eq!(extent(4, 9).max(extent(5, 7)), extent(5, 9));
    }
}
