//! What the owners of a shard ask each other to make their copies equal: where they differ, and the rows there.
//!
//! Invariants: both ops only read, and the requester does all the work. Both are for a slice of the series, so that
//! the cost follows the difference, not the size of the shard. Since minor 1; nodes of an earlier version are
//! not asked.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    hash::Slice,
    id::{MetaIndex, NodeId, ShardId, Version},
};

/// Asks for the digests of what a shard holds, per bucket of time and part of a slice of its series. Op
/// `0x0037`, on its own stream, of minor 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// First time, in ns.
    pub from: i64,
    /// The time behind the last, in ns; `i64::MAX` for no end.
    pub to: i64,
    /// Length of the buckets, in ns; 0 for one over all times. They are aligned as groups are.
    pub bucket: u64,
    /// Values that win with a later version are left out.
    pub up_to: Version,
    /// Only these series.
    pub slice: Slice,
    /// Into how many equal parts the slice is cut, at least 1; see [`Slice::part`].
    pub parts: u32,
}

impl Compare {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 1;
}

/// The cells that have content, ascending by (part, start), as the payload: `u32 part | i64 start | u64 values
/// | u128 digest` each, perhaps over several frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    /// How many cells.
    pub cells: u32,
}

/// Asks an owner between which times its rows of a shard lie. Op `0x003c`, of minor 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

impl Span {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 2;
}

/// The answer to [`Span`]: no row lies outside these times. They may be wider than the rows need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spanned {
    /// First time, in ns.
    pub from: i64,
    /// The time behind the last, in ns; not after `from` if there are no rows.
    pub to: i64,
    /// About how many rows there are; 0 if the owner cannot tell.
    pub rows: u64,
}

impl Spanned {
    /// The span of no rows.
    pub const EMPTY: Self = Self { from: i64::MAX, to: i64::MIN, rows: 0 };
    /// True of any shard.
    pub const UNKNOWN: Self = Self { from: i64::MIN, to: i64::MAX, rows: 0 };

    /// The span of the rows of both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let rows = self.rows.saturating_add(other.rows);
        Self { from: self.from.min(other.from), to: self.to.max(other.to), rows }
    }
}

/// Reads all rows of a slice of a shard's series, merged, in order of (series key, time). Op `0x0038`, on its
/// own stream, of minor 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// First time, in ns.
    pub from: i64,
    /// The time behind the last, in ns; `i64::MAX` for no end.
    pub to: i64,
    /// Only these series.
    pub slice: Slice,
    /// Only series whose key sorts after this one, at which the previous page ended.
    pub after: Option<Bytes>,
    /// Payload bytes after which the answer ends with the series it is in; 0 for no limit.
    pub limit: u32,
}

impl Pull {
    /// The minor version that the op came with.
    pub const MINOR: u16 = 1;
}

/// Some series of a [`Pull`]; the payload is that of [`super::Rows`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulled {
    /// Entries in the payload.
    pub entries: u32,
    /// In the last frame: whether nothing is left, rather than the page over.
    pub complete: bool,
}

/// Asks an owner of a shard to pull its missing rows from the other owners. Op `0x0039`, on its own stream, from minor
/// version 1 on. The work continues if the requester disconnects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// First time, in ns.
    pub from: i64,
    /// The time behind the last, in ns; `i64::MAX` for no end.
    pub to: i64,
    /// Values that win with a later version are not compared: they may still be on their way.
    pub up_to: Version,
    /// The owner that it is to be compared with; 0 for all others.
    pub with: NodeId,
    /// When, and whether at all.
    pub mode: RepairMode,
}

/// Tells an owner of a shard that it may lack rows of these times, since a read has found them on others. Op `0x003b`, of
/// minor 1. Clients of protocol 1.1 and 1.2 send it. Nodes of minor 3 only answer it, because they compare their copies anyway.
/// Since minor 6, it says that a read cannot do without this owner, so that no rate limit holds its repair back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recheck {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
    /// First time, in ns.
    pub from: i64,
    /// Last time, in ns, included.
    pub to: i64,
}

impl Recheck {
    /// The first minor version of the protocol that has it.
    pub const MINOR: u16 = 1;
}

/// The answer to [`Recheck`]: the owner has heard it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rechecked {}

/// What an owner does that is asked for a [`Repair`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairMode {
    /// The owner repairs its copy, and reports its progress.
    Now,
    /// The owner finds out what it lacks, and changes nothing.
    Look,
    /// The owner adds a durable mark, answers, and repairs its copy in the background.
    Later,
    /// For a shard that has lost copies: the owner gathers the rows of the running owners, and the shard then counts as
    /// whole.
    Accept,
}

impl Repair {
    /// The first minor version of the protocol that has it.
    pub const MINOR: u16 = 1;
}

/// How far a [`Repair`] is, now and then, in frames with the MORE flag; at last what it came to. The payload of the last
/// frame is a postcard list of `(node, reason)`: the owners whose copies could not be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repaired {
    /// The number of values of other owners that were compared.
    pub compared: u64,
    /// Values that it did not have as others do, roughly.
    pub lacking: u64,
    /// Rows that came from others; some may have been here already.
    pub rows: u64,
    /// Bytes that came from others, digests included.
    pub bytes: u64,
    /// Rows of others that are ahead of this owner's clock, and can only come once it is that late.
    pub early: u64,
}
