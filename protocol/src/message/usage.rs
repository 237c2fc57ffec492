//! Asks a node which measurements and series take up the space in some of its shards.
//!
//! Invariant: the node answers from series keys and the headers of blocks, and decodes no stored
//! value. Each shard of the request is either counted completely, or listed as failed.

use serde::{Deserialize, Serialize};

use crate::{
    id::{MetaIndex, ShardId},
    usage::Footprint,
};

/// Asks for the disk usage and series counts of some shards. Op `0x0057`, on its own stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measure {
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// At most [`Self::MAX_SHARDS`] shards.
    pub shards: Vec<ShardId>,
}

impl Measure {
    /// The maximum number of shards in a request.
    pub const MAX_SHARDS: usize = 64;
}

/// A frame of the answer to [`Measure`]. The payloads, joined, are the postcard encoding of
/// [`Measures`]. A frame without a payload shows that the node is still working.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measured {}

/// What a node has found in the shards of a [`Measure`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measures {
    /// The combined usage of the shards that could be read.
    pub footprint: Footprint,
    /// The other shards, each with the reason as one human-readable line.
    pub failed: Vec<(ShardId, String)>,
}
