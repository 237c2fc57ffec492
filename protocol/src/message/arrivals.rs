//! What the owners of a shard tell each other about the data that they have taken, so that each can prove that it has
//! everything that the others have.
//!
//! Invariants: a node numbers everything that enters its shards, and these positions only grow. The requester keeps a cursor for
//! each shard and co-owner, and the answering node keeps nothing about the requester. Since minor 3.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, NodeId, ShardId, Version};

/// Asks a node what has entered its shards behind the requester's cursors. Op `0x003d`, on its own stream, of minor 3. The
/// payload is the postcard of a list of `(shard, cursor)`; a shard that is not listed has cursor 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrivals {
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

impl Arrivals {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 3;
}

/// The answer to [`Arrivals`]. The payload is the postcard of a list of `(shard, list of Arrival)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrivalList {
    /// The node's latest position.
    pub position: u64,
    /// The number of hints that the node keeps for the requester.
    pub hints: u64,
}

/// Describes some batches or repaired rows that have entered a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// The position of the first of them.
    pub first: u64,
    /// The position of the last of them.
    pub last: u64,
    /// The earliest time of their rows, in ns.
    pub from: i64,
    /// The time behind the latest, in ns.
    pub to: i64,
    /// Their highest version.
    pub highest: Version,
    /// The sum of the hashes of the batches' headers. It is 0 if only a comparison of values can show that a copy has them.
    pub sum: u64,
    /// How long ago the last of them arrived, in ms; at most `u32::MAX`.
    pub age_ms: u32,
}

/// How far a member has compared its replicas with their co-owners. It is a part of the answer to [`super::Survey`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparisons {
    /// The members that have not answered [`Arrivals`] on a connection that is still open.
    pub unheard: Vec<NodeId>,
    /// The member's shards that have other owners, in ascending order.
    pub shards: Vec<ShardProof>,
}

/// How far one replica has been compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardProof {
    /// The shard.
    pub shard: ShardId,
    /// Whether a comparison is outstanding that follows a start, or that has failed.
    pub pending: bool,
    /// When the replica was last proved to have everything that all other owners have, in ms since the Unix epoch. It is 0
    /// if that has not happened since the node started.
    pub proved_ms: u64,
}
