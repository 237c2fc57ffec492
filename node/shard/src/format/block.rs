//! The columnar blocks of a run: rows of one or more series, column by column.
//!
//! A *bundle* has some of the columns of a sparse series, and only the rows in which they have
//! values. A *dense pass* is the final compaction of a shard.
//!
//! Invariants: a block is self-contained, except for what it shares with others of its run
//! ([`SharedRunParts`]). Its checksum covers all of its bytes. The data that a [`BlockView`]
//! returns follows all rules of `docs/spec/shards.md`, section 17. Decoding takes memory in
//! proportion to the number of rows in the header, which is limited. This module uses no LMDB,
//! clock or file.

mod bits;
mod columns;
mod dense;
mod encode;
mod excerpt;
mod group;
mod integers;
mod limits;
mod shared;
mod statistics;
mod strings;
mod timestamps;
pub(crate) mod version_page;
mod versions;
mod view;

use quorate_protocol::batch::{DecodeError, codec::Reader};

pub(crate) use self::{
    encode::{BlockScratch, EncodeOptions, encode, range},
    excerpt::{SeriesEnd, WantedRows},
    group::{RowGroup, SeriesSpan},
    limits::{MAX_CELLS, MAX_ROWS},
    shared::{SharedEntries, SharedLists, SharedRunParts},
    statistics::{ColumnStatistics, ColumnSum},
    timestamps::LastTimes,
    versions::{MAX_SHARED_VERSIONS, VersionIndex, VersionTable},
    view::{BlockView, ColumnHead},
};

/// The bits of a block's flags. The lowest two say where its versions are: in its own table, in the
/// run's table, or in the run's version pages. The other bits exist only in format 2.
const OWN_VERSIONS: u8 = 0;
const TABLE_VERSIONS: u8 = 1;
const PAGED_VERSIONS: u8 = 2;
const VERSIONS_MASK: u8 = 3;
/// The section holds only the slot of a list that the blocks of the run share.
const TIMES_IN_LIST: u8 = 4;
const VERSIONS_IN_LIST: u8 = 8;
/// The block consists of bundles, each with flags of its own.
const BUNDLES_FLAG: u8 = 16;

/// How much CPU time the encoder spends on a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EncodingDensity {
    /// Fast encodings that take nanoseconds per value, while compaction is behind.
    Cheap,
    /// The fast encodings, or the smallest ones for numbers that the fast ones compress badly.
    Balanced,
    /// The smallest encodings, for the blocks of a dense pass.
    Dense,
}

/// Why some bytes are not a valid block. No part of such a block may be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum InvalidBlock {
    /// The bytes have changed since they were written.
    #[error("the block's checksum does not match")]
    BadChecksum,
    /// The block has a format that this release does not know.
    #[error("block format {0} is unknown to this version; help: upgrade this node")]
    UnknownFormat(u8),
    /// The bytes end too early.
    #[error("the block ends too early")]
    Truncated,
    /// A rule of the format is broken.
    #[error("the block is malformed: {0}")]
    Invalid(&'static str),
    /// A count exceeds its limit.
    #[error("the block is too large: {0}")]
    TooLarge(&'static str),
    /// The block refers to the version table of its run, and the caller passed none.
    #[error("the run's version table is missing")]
    NoVersionTable,
    /// The block refers to a list or a page of versions of its run that is missing or damaged.
    #[error(
        "a shared list of timestamps or versions that the block refers to is missing or \
        damaged"
    )]
    NoSharedEntry,
}

/// Appends a CRC-32, the format number, and the bytes that `content` writes. The checksum covers
/// everything after it.
fn seal(out: &mut Vec<u8>, format: u8, content: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0, 0, 0, 0, format]);
    content(out);
    let checksum = crc32fast::hash(&out[start + 4..]);
    out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
}

/// Checks the checksum of a value that [`seal`] has written, and returns its format and its
/// content.
fn unseal(bytes: &[u8]) -> Result<(u8, Reader<'_>), InvalidBlock> {
    let mut reader = Reader::new(bytes);
    if reader.u32()? != crc32fast::hash(reader.rest()) {
        return Err(InvalidBlock::BadChecksum);
    }
    match reader.u8()? {
        format @ (1 | 2) => Ok((format, reader)),
        other => Err(InvalidBlock::UnknownFormat(other)),
    }
}

impl From<DecodeError> for InvalidBlock {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Truncated => Self::Truncated,
            DecodeError::BadChecksum => Self::BadChecksum,
            DecodeError::Invalid(what) => Self::Invalid(what),
            DecodeError::TooLarge(what) => Self::TooLarge(what),
            _ => Self::Invalid("a part of it cannot be read"),
        }
    }
}

#[cfg(test)]
mod tests;
