//! Asks one node the same question about many shards, so that a read of many shards needs few
//! requests.
//!
//! Invariant: this request is only an optimisation. The node skips any shard that it cannot answer
//! for at once. The reader then sends an ordinary request for that shard alone, and learns the
//! reason from its answer.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    id::{Epoch, MetaIndex, ShardId},
    select::{Condition, Listed, Selection},
};

/// Asks one node for the first page of the same read in each of several shards. Op `0x0070`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gather {
    /// The metadata index of the reader's map.
    pub meta_index: MetaIndex,
    /// At most [`Self::MAX_SHARDS`] shards, each with the epoch that it must be in, if any.
    pub shards: Vec<(ShardId, Option<Epoch>)>,
    /// What is asked about each shard.
    pub question: Question,
    /// The page size per shard in bytes, capped at [`Self::MAX_LIMIT`]. A page ends with the entry
    /// that reaches this size.
    pub limit: u32,
}

impl Gather {
    /// The maximum number of shards in a request.
    pub const MAX_SHARDS: usize = 256;
    /// The maximum size of one shard's page, in bytes. For a longer answer, a separate request for
    /// that shard is worth its cost.
    pub const MAX_LIMIT: u32 = 64 << 10;
}

/// What a [`Gather`] asks about each shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// The first page of a [`Select`](super::Select).
    Select {
        /// Which rows to read, and what to compute from them.
        selection: Selection,
        /// The seed of the digests that the answers carry, or `None` for no digests.
        digest: Option<u64>,
    },
    /// The first page of a [`List`](super::List).
    List {
        /// The unescaped name of one measurement, or `None` for all.
        measurement: Option<Bytes>,
        /// The filter on series. A series is included unless its tags alone make this condition
        /// false.
        condition: Condition,
        /// Which names to list.
        listed: Listed,
    },
    /// A summary of the shard that the node can give without reading values. The answer has no
    /// entries if the shard has no matching rows. Otherwise its first entry is a lower bound on the
    /// keys of the matching series. The digest of all the shard's values may follow as a second
    /// entry.
    Outline {
        /// The unescaped name of one measurement, or `None` for all.
        measurement: Option<Bytes>,
        /// The first time, in ns.
        from: i64,
        /// The end of the range, exclusive, in ns.
        to: i64,
        /// Whether the digest is wanted, if the shard has stored it.
        digest: bool,
    },
}

/// A frame of the answer to [`Gather`]. The concatenated payloads have `u32 length | section` for
/// each shard, in the order of the request. A section begins with one of the status bytes below,
/// followed by entries as `u32 length | entry`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gathered {}

impl Gathered {
    /// The node has skipped the shard, so the reader must request it separately.
    pub const SKIPPED: u8 = 0;
    /// More pages may follow the entries.
    pub const PARTIAL: u8 = 1;
    /// The entries are the whole answer for the shard.
    pub const COMPLETE: u8 = 2;
}
