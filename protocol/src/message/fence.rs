//! The fence: a barrier that waits until a node no longer accepts any write that only an older map
//! allowed.
//!
//! The owners of a shard request a fence before they compare their copies to make the shard whole.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks a node to answer once it has stored the map with this index durably, and has finished every
/// live write that it admitted under an older map. Op `0x003a`, since minor 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The index of the map that the node must have reached.
    pub meta_index: MetaIndex,
}

impl Fence {
    /// The first minor version of the protocol that has this op.
    pub const MINOR: u16 = 1;
}

/// The answer to `Fence`. Every write that was admitted under an older map has either been refused,
/// or is stored and shows in the node's answers about its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fenced {}
