//! The messages of anti-entropy by which the owners of a shard tell each other what data they have
//! recently received. From these, an owner can check that it has everything that the other owners
//! have.
//!
//! Invariants: each node logs everything that enters its shards. An entry of that log is called an
//! arrival, and has a position that only grows. For each shard and other owner, the requester keeps
//! a cursor, which is the position up to which it has everything. The answering node keeps no state
//! about the requester.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, NodeId, ShardId, Version};

/// Asks a node what data has recently entered its shards. Op `0x003d`, on its own stream.
///
/// The payload is a postcard-encoded list of `(shard, cursor)`. A cursor is the position in the
/// node's log of incoming data up to which the requester already has everything. A shard that is
/// not listed has cursor 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrivals {
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

/// The answer to [`Arrivals`]. The payload is a postcard-encoded list of
/// `(shard, list of Arrival)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrivalList {
    /// The latest position in the node's log of the data that has entered its shards.
    pub position: u64,
    /// The number of hints that the node keeps for the requester.
    pub hints: u64,
}

/// A summary of some batches or repaired rows that a node has added to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// The log position of the first batch or repair that this summary covers.
    pub first: u64,
    /// The log position of the last batch or repair that this summary covers.
    pub last: u64,
    /// The earliest time of the rows that arrived, in ns.
    pub from: i64,
    /// The end of the rows' time range (exclusive), in ns.
    pub to: i64,
    /// The highest version of the rows that arrived.
    pub highest: Version,
    /// The sum of the hashes of the batches' headers. If another owner finds the same sum in its
    /// own log, both owners have the same batches. A sum of 0 means that the hashes cannot be used
    /// for this check, and the owners must compare the values instead.
    pub sum: u64,
    /// How long ago the last of these rows arrived, in ms. It saturates at `u32::MAX`.
    pub age_ms: u32,
}

/// How far a member has got in comparing its shards with their other owners (anti-entropy). The
/// answer to [`super::Survey`] includes this.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparisons {
    /// The other members from which the reporting node has no answer to [`Arrivals`]. An answer
    /// counts only while the connection that carried it is still open.
    pub unheard: Vec<NodeId>,
    /// The member's shards that have other owners, in ascending order.
    pub shards: Vec<ShardProof>,
}

/// The state of the comparison between one replica and the other owners of its shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardProof {
    /// The shard.
    pub shard: ShardId,
    /// Whether a comparison is still due, either after a start of the node or after a failed
    /// attempt.
    pub pending: bool,
    /// When the replica was last proved to have everything that all other owners have, in ms since
    /// the Unix epoch. It is 0 if that has not happened since the node started.
    pub proved_ms: u64,
}
