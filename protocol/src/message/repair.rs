//! Anti-entropy requests between the owners of a shard: finding where their copies differ, and
//! fetching the rows there.
//!
//! Invariants: `Compare` and `Pull` only read, and the requester does all the repairing. Both can
//! be limited to a range of series hashes, which is called a slice. So the cost of a repair depends
//! on the size of the difference, and not on the size of the shard.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    hash::Slice,
    id::{MetaIndex, NodeId, ShardId, Version},
};

/// Asks for digests of a shard's content, by time and by series. The times are divided into
/// buckets, and a range of series hashes into equal subranges. There is one digest for each
/// combination. Op `0x0037`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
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
    /// The range of series hashes to compare.
    pub slice: Slice,
    /// The number of equal subranges into which `slice` is divided, at least 1. See
    /// [`Slice::part`].
    pub parts: u32,
}

/// The answer to `Compare`. The payload has one entry for each combination of a time bucket and a
/// subrange of series hashes that has values. An entry is
/// `u32 part | i64 start | u64 values | u128 digest`, where `part` is the index of the subrange and
/// `start` is the start of the bucket. The entries ascend by (part, start), and may span several
/// frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    /// The number of digests in the payload.
    pub cells: u32,
}

/// Asks an owner for the time range of its rows in a shard. Op `0x003c`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

/// The answer to [`Span`]: a time range that contains all of the owner's rows in the shard. The
/// range may be wider than necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spanned {
    /// The start of the time range, in ns.
    pub from: i64,
    /// The end of the time range (exclusive), in ns. It is at most `from` if there are no rows.
    pub to: i64,
    /// About how many rows there are; 0 if the owner cannot tell.
    pub rows: u64,
}

impl Spanned {
    /// The span of a shard without rows.
    pub const EMPTY: Self = Self { from: i64::MAX, to: i64::MIN, rows: 0 };
    /// The span of all times, which is a correct answer for any shard.
    pub const UNKNOWN: Self = Self { from: i64::MIN, to: i64::MAX, rows: 0 };

    /// The smallest span that covers both spans, with the sum of their rows.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let rows = self.rows.saturating_add(other.rows);
        Self { from: self.from.min(other.from), to: self.to.max(other.to), rows }
    }
}

/// Reads all rows of those series of a shard whose hashes lie in one range. The rows are merged,
/// and ordered by (series key, time). Op `0x0038`, on its own stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// The start of the time range, in ns.
    pub from: i64,
    /// The end of the time range (exclusive), in ns; `i64::MAX` for no end.
    pub to: i64,
    /// The range of series hashes to read.
    pub slice: Slice,
    /// The last key of the previous page. Only series whose key sorts after it are returned.
    pub after: Option<Bytes>,
    /// The page size in payload bytes, or 0 for no limit. A page ends with the series that reaches
    /// this size.
    pub limit: u32,
}

/// A frame of the answer to [`Pull`]. The payload has the same format as that of [`super::Rows`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulled {
    /// The number of entries in the payload.
    pub entries: u32,
    /// Set in the last frame if there are no more rows. Otherwise only this page has ended.
    pub complete: bool,
}

/// Asks an owner of a shard to pull its missing rows from the other owners. Op `0x0039`, on its own
/// stream. The work continues if the requester disconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// The start of the time range, in ns.
    pub from: i64,
    /// The end of the time range (exclusive), in ns; `i64::MAX` for no end.
    pub to: i64,
    /// The highest version to compare. Newer values are skipped, because they may still be on their
    /// way to some owners.
    pub up_to: Version,
    /// The owner to compare with, or 0 for all other owners.
    pub with: NodeId,
    /// Whether to repair now, later or not at all.
    pub mode: RepairMode,
}

/// A reader's request that an owner repair its copy of a shard in a time range. Op `0x003b`.
///
/// It means that a read is waiting for this owner, whose repair is then exempt from rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recheck {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// The start of the time range, in ns.
    pub from: i64,
    /// The end of the time range (inclusive), in ns.
    pub to: i64,
}

/// The owner's acknowledgement of a [`Recheck`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rechecked {}

/// How an owner carries out the repair of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairMode {
    /// The owner repairs its copy, and reports its progress.
    Now,
    /// The owner finds out what it lacks, and changes nothing.
    Look,
    /// The owner records a durable repair mark, answers at once, and repairs its copy in the
    /// background.
    Later,
    /// The operator accepts the loss of any data that existed only in lost copies. The owner
    /// fetches the rows of the running owners, and the shard then counts as fully replicated.
    Accept,
}

/// The progress or the result of the repair of a shard.
///
/// On the wire, this answers the op `Repair`. Frames with the MORE flag report progress, and the
/// last frame has the result. The last frame's payload is a postcard list of `(node, reason)` for
/// the owners whose copies could not be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repaired {
    /// The number of values of other owners that were compared.
    pub compared: u64,
    /// The approximate number of values that this owner was missing, or had in another version.
    pub lacking: u64,
    /// The number of rows fetched from other owners. This owner may have had some of them already.
    pub rows: u64,
    /// The bytes received from other owners, including digests.
    pub bytes: u64,
    /// The number of other owners' rows whose versions are too far ahead of this owner's clock.
    /// This owner can fetch them only once its clock has caught up.
    pub early: u64,
}
