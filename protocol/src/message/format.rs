//! Requests about the format of shard files. One checks whether a cluster supports a format. The
//! other converts a finished shard, which has had its final compaction, to the newest format.
//!
//! Invariant: a node begins to use a format only while every member speaks a minor version that
//! knows it.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, ShardId};

/// Asks an owner to rewrite its copy of a shard in the newest file format. The shard must have had
/// its dense pass (final compaction). Op `0x0077`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConvertShard {
    /// The shard.
    pub shard: ShardId,
    /// The metadata index of the requester's map.
    pub meta_index: MetaIndex,
}

/// The answer to [`ConvertShard`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardConverted {
    /// The result of the conversion.
    pub outcome: Conversion,
}

/// The outcome of a [`ConvertShard`]. The copy has the same values after each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Conversion {
    /// The new file has replaced the old one.
    Done {
        /// The bytes of the old file.
        before: u64,
        /// The bytes of the new file.
        after: u64,
    },
    /// The copy has the newest format already, or has no file.
    NotNeeded,
    /// The copy has not had its dense pass (final compaction) yet. That pass will convert it.
    Unfinished,
    /// Rows have arrived meanwhile, or the copy is busy or damaged. The request can be repeated.
    Postponed,
}

/// Asks whether a node accepts shard files in this format. The request fails if it does not. Op
/// `0x0078`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFormat {
    /// The format of a shard's file.
    pub format: u32,
}

/// The answer to `CheckFormat`: as far as the node knows, every member can read the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormatChecked {}
