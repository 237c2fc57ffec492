//! The fence: a barrier that waits until a node no longer accepts any write that only an older map
//! allowed.
//!
//! After an owner was lost or replaced, a shard's owners compare their copies before it counts as
//! fully replicated again. They request fences first, so that no older write can arrive after the
//! comparison.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks a node to answer once it has durably stored the map with this index, and has finished every
/// client write that it began under an older map. Op `0x003a`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The index of the map that the node must have reached.
    pub meta_index: MetaIndex,
}

/// The answer to `Fence`. Every write that was admitted under an older map has either been refused,
/// or is stored and shows in the node's answers about its shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fenced {}
