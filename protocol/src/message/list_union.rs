//! A request that lists the names in many shards, such as their measurements or tag values, as one
//! merged list. Shards mostly have the same names, so this is much shorter than one list per shard.
//!
//! Invariant: an answer covers every shard of the request, or fails. The reader learns why a shard
//! cannot be read by asking for that shard alone.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    id::{Epoch, MetaIndex, ShardId},
    select::{Condition, Listed},
};

/// Lists the union of the names that [`List`](super::List) gives for each of some shards.
/// Op `0x0079`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUnion {
    /// The metadata index of the reader's map.
    pub meta_index: MetaIndex,
    /// At most [`Self::MAX_SHARDS`] shards, each with the epoch that it must be in, if any.
    pub shards: Vec<(ShardId, Option<Epoch>)>,
    /// The unescaped name of one measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// The filter on series. A series is included unless its tags alone make this condition false.
    pub condition: Condition,
    /// Which names to list.
    pub listed: Listed,
    /// The last key of the previous page. Only names that sort after it are returned.
    pub after: Option<Bytes>,
    /// The page size in payload bytes, or 0 for no limit. A page ends with the entry that reaches
    /// this size.
    pub limit: u32,
}

impl ListUnion {
    /// The maximum number of shards in a request.
    pub const MAX_SHARDS: usize = 256;
}

/// A frame of the answer to [`ListUnion`]. Its payload is like that of [`Names`](super::Names).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnionNames {
    /// Set in the last frame if there are no more names. Otherwise only this page has ended.
    pub complete: bool,
}
