//! The requests that read one shard: for its rows, for aggregates, for digests, or to verify its
//! checksums.
//!
//! Invariant: each request is read-only and uses its own stream. An answer that ends without a
//! failure is complete.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, ShardId, Version};

/// The maximum length of a regular expression, in bytes.
pub const MAX_PATTERN_BYTES: usize = 4096;

/// A condition on one tag; all conditions of a request must hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagMatch {
    /// Unescaped tag key.
    pub key: Bytes,
    /// The unescaped values of which the tag must have one. The list is empty if `pattern` is
    /// given.
    pub values: Vec<Bytes>,
    /// A regular expression that the tag's value must match.
    pub pattern: Option<String>,
}

/// Reads rows of one shard, merged, in order of (series key, time). Op `0x0030`, on its own stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the reader's map.
    pub meta_index: MetaIndex,
    /// The unescaped name of one measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// Conditions on tags.
    pub tags: Vec<TagMatch>,
    /// Unescaped names of fields; empty for all.
    pub fields: Vec<Bytes>,
    /// The start of the time range, in ns.
    pub from: i64,
    /// The end of the time range (exclusive), in ns; `i64::MAX` for no end.
    pub to: i64,
    /// The last key of the previous page. Only series whose key sorts after it are returned.
    pub after: Option<Bytes>,
    /// The page size in payload bytes, or 0 for no limit. A page ends with the series that reaches
    /// this size. With pages, a reader that merges many shards can take each answer in full,
    /// instead of leaving its stream blocked while it waits for another shard.
    pub limit: u32,
    /// The maximum number of rows that the reader wants, or 0 for no limit. The answer may then end
    /// in the middle of a series. Rows with the same series and time count once.
    pub rows: u32,
}

/// A frame of the answer to [`Scan`]. Each entry of the payload is
/// `u32 key length | key | u32 block length | row block`. The last frame has no MORE flag. A series
/// may continue in the next frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rows {
    /// The number of entries in the payload.
    pub entries: u32,
    /// Set in the last frame if the scan has no more rows. Otherwise only this page has ended.
    pub complete: bool,
}

/// Asks for the digests of what a shard holds, per bucket of time. Op `0x0032`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// The start of the time range, in ns.
    pub from: i64,
    /// The end of the time range (exclusive), in ns; `i64::MAX` for no end.
    pub to: i64,
    /// The length of each time bucket in ns, or 0 for a single bucket over all times. Buckets are
    /// aligned like shard groups.
    pub bucket: u64,
    /// The highest version to include. A value whose newest write has a higher version is left out.
    pub up_to: Version,
}

/// The answer to `Digest`. The payload lists the non-empty buckets in ascending order, each as
/// `i64 start | u64 values | u128 digest`. It may span several frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digested {
    /// The number of buckets.
    pub buckets: u32,
}

/// Asks a node to read its whole copy of a shard, to check every checksum and invariant, and to
/// report the problems. Changes nothing. Op `0x0033`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verify {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

/// One thing that is wrong with a stored shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardProblem {
    /// The kind of problem, as one word. Later versions may add kinds.
    pub kind: String,
    /// A human-readable description of the problem and its location.
    pub detail: String,
}

/// The result of verifying a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    /// The number of live sorted runs.
    pub runs: u64,
    /// The number of blocks in the live runs.
    pub blocks: u64,
    /// The total size of the live blocks, in bytes.
    pub bytes: u64,
    /// The number of rows in the live blocks. Each version of a row counts separately.
    pub rows: u64,
    /// The number of values in the live blocks.
    pub values: u64,
    /// The number of series that have been given an id in the shard.
    pub series: u64,
    /// Blocks that are left over and will be deleted.
    pub garbage_blocks: u64,
    /// The total size of the garbage blocks, in bytes.
    pub garbage_bytes: u64,
    /// How many problems there are.
    pub found: u64,
    /// The first problems that were found, at most 100.
    pub problems: Vec<ShardProblem>,
}

/// Asks a node for the size and state of each of its shards. Op `0x0034`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shards {}

/// The answer to `Shards`. The payload is a postcard-encoded list of [`ShardState`], ascending by
/// shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardList {}

/// The size and state of a node's copy of one shard, as far as the node knows them without reading
/// the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardState {
    /// The shard.
    pub shard: ShardId,
    /// The number of series in the shard's sorted runs.
    pub series: u64,
    /// The number of live sorted runs.
    pub runs: u64,
    /// Bytes of its files on disk.
    pub bytes: u64,
    /// The bytes of the batches that have not been folded (flushed) into the shard's file yet.
    pub fresh_bytes: u64,
    /// Whether a stored block was found damaged.
    pub damaged: bool,
    /// Whether the shard has stopped writing to its file because a sync failed.
    pub poisoned: bool,
}
