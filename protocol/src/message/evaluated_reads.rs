//! The read requests that a node evaluates on one shard. `Select` applies a query's conditions,
//! windows and limits, and `List` returns names such as measurements or tag values.
//!
//! Invariants: both requests are read-only and use their own stream. As in a `Scan`, the shard's
//! epoch is encoded after the request's fields. The concatenated payloads of an answer's frames are
//! a sequence of `u32 length | entry`, so an entry may be larger than a frame. A frame without a
//! payload shows that the node is still working.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    id::{Epoch, MetaIndex, ShardId},
    select::{Condition, Listed, Selection},
};

/// Asks a node to evaluate a selection (a query's conditions, windows and limits) over one shard.
/// Op `0x003e`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Select {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the reader's map.
    pub meta_index: MetaIndex,
    /// Which rows to read, and what to compute from them.
    pub selection: Selection,
    /// The seed of the digests that the answers carry, or `None` for no digests.
    pub digest: Option<u64>,
    /// The last key of the previous page. Only series whose key sorts after it are returned.
    pub after: Option<Bytes>,
    /// The page size in payload bytes, or 0 for no limit. A page ends with the entry that reaches
    /// this size.
    pub limit: u32,
}

impl Select {
    /// A placeholder that means "any epoch". The optional size limit of an answer is encoded after
    /// the epoch, so a reader that sends a limit must send some epoch too.
    pub const ANY_EPOCH: Epoch = Epoch(u32::MAX);
}

/// A frame of the answer to [`Select`]. Each entry is a [`crate::select::SeriesAnswer`]. Keys
/// ascend, and each comes once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selected {
    /// Set in the last frame if the shard has no more series. Otherwise only this page has ended.
    pub complete: bool,
}

/// Lists names from the series keys of one shard, without reading values. Op `0x003f`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the reader's map.
    pub meta_index: MetaIndex,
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

/// A frame of the answer to [`List`]. Each entry is a name. Names ascend bytewise, and each comes
/// once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Names {
    /// Set in the last frame if there are no more names. Otherwise only this page has ended.
    pub complete: bool,
}
