//! Waits until a node no longer accepts anything that only an older map allowed.
//!
//! The owners of a shard ask for this before they compare their copies to make the shard whole.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for an answer as soon as the node has the map of this index on its disk, and every live write has ended that
/// it began to judge by an older one. Op `0x003a`, of minor 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The index of that map, or of a later one.
    pub meta_index: MetaIndex,
}

impl Fence {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 1;
}

/// Each of those writes was refused, or is stored and counts in the node's answers about its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fenced {}
