//! Reads of one shard that the node evaluates: selections, and lists of names.
//!
//! Invariants: both only read, on a stream of their own, and name the epoch behind their body as a scan does. The payloads
//! of an answer's frames, joined, are a sequence of `u32 length | entry`, so an entry may be larger than a frame. A frame
//! without a payload shows that the node is still working.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    id::{Epoch, MetaIndex, ShardId},
    select::{Condition, Listed, Selection},
};

/// Evaluates a selection over one shard. Op `0x003e`, since minor 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Select {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the reader's map.
    pub meta_index: MetaIndex,
    /// What to read, and what to make of it.
    pub selection: Selection,
    /// The seed of the digests that the answers carry, or `None` for no digests.
    pub digest: Option<u64>,
    /// Only series whose key sorts after this one, at which the previous page ended.
    pub after: Option<Bytes>,
    /// Payload bytes after which the page ends with its current entry; 0 for no limit.
    pub limit: u32,
}

impl Select {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 3;
    /// The minor version from which on a reader may say after how many bytes the answer for a series is cut. That number
    /// stands behind the epoch, or behind the fields of a [`Gather`](super::Gather).
    pub const CUT_MINOR: u16 = 4;
    /// Stands before the cut if the reader names no epoch.
    pub const ANY_EPOCH: Epoch = Epoch(u32::MAX);
}

/// A frame of the answer to [`Select`]. Each entry is a [`crate::select::SeriesAnswer`]. Keys ascend, and each comes once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selected {
    /// In the last frame: whether the shard has ended, and not only the page.
    pub complete: bool,
}

/// Lists names from the series keys of one shard, without reading values. Op `0x003f`, since minor 3.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the reader's map.
    pub meta_index: MetaIndex,
    /// The unescaped name of one measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// A series counts unless its tags alone make this condition false.
    pub condition: Condition,
    /// Which names to list.
    pub listed: Listed,
    /// Only names that sort after this one, at which the previous page ended.
    pub after: Option<Bytes>,
    /// Payload bytes after which the page ends with its current entry; 0 for no limit.
    pub limit: u32,
}

impl List {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 3;
}

/// A frame of the answer to [`List`]. Each entry is a name. Names ascend bytewise, and each comes once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Names {
    /// In the last frame: whether the list has ended, and not only the page.
    pub complete: bool,
}
