//! Messages by which a client makes sure that its cluster map is current, which means that the map
//! has every change that was committed before the request began.
//!
//! A client asks any node ([`MetaSync`]). That node asks the Raft voters how far their logs reach
//! ([`MetaLog`]), so the answer needs a majority, but no leader.

use serde::{Deserialize, Serialize};

use crate::id::MetaIndex;

/// Asks for the current map. Op `0x0026`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaSync {
    /// The index of the requester's map; 0 for none.
    pub after: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
}

/// The answer to `MetaSync`. The payload holds map updates, as in [`super::MetaState`], which bring
/// the requester's map up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaSynced {
    /// The index of the map after the updates.
    pub index: MetaIndex,
}

/// Asks a member how far its metadata log reaches. Op `0x0027`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaLog {}

/// The answer to [`MetaLog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaLogEnd {
    /// The index of the last entry on the member's disk, committed or not.
    pub last: u64,
    /// The index of the last entry that the member has applied.
    pub applied: u64,
}
