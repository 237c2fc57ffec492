//! What members tell each other besides their work: how far their data directories reach, and where other nodes
//! are.
//!
//! Invariant: nothing of it is believed without proof. An address is only a place to look, and the certificate
//! there decides. What one member remembers of a data directory counts together with what the others remember.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, NodeId, Sequence, ShardId};

/// How far the data directory of a node reaches. Both numbers only grow, and are on the disk before the node reports
/// them. So a directory that falls short of a reported extent is an old copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The last record of the journal.
    pub journal: Sequence,
    /// The index of its map.
    pub meta_index: MetaIndex,
}

impl Extent {
    /// Whether a directory of this extent has everything that one of the other extent had.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.journal >= other.journal && self.meta_index >= other.meta_index
    }

    /// The furthest of both.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            journal: self.journal.max(other.journal),
            meta_index: self.meta_index.max(other.meta_index),
        }
    }
}

/// Reports the extent of the sender's data directory to a member, and asks what the member remembers. Op `0x0060`, from
/// minor version 1 on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// How far it reaches.
    pub extent: Extent,
}

/// What the member knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contacted {
    /// The largest extent of the sender's directory that the member remembers, if any.
    pub known: Option<Extent>,
    /// The next id of a shard in the member's map.
    pub next_shard: ShardId,
    /// Where the member reaches others.
    pub places: Vec<Place>,
}

/// Where a node was reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Which.
    pub node: NodeId,
    /// `HOST:PORT`.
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
