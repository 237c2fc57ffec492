//! The blocks of a run: rows of one or more series, column by column.
//!
//! Invariants: a block is self-contained, except for the version table of its run. Its checksum covers all of its
//! bytes. The data that a [`View`] returns follows all rules of `SPEC.md`, section 17. Decoding takes memory in
//! proportion to the number of rows in the header, which is limited. This module uses no LMDB, clock or file.

mod bits;
mod columns;
mod dense;
mod encode;
mod excerpt;
mod group;
mod integers;
mod statistics;
mod strings;
mod timestamps;
mod versions;
mod view;

use quorate_protocol::batch::DecodeError;

pub(crate) use self::{
    encode::{Scratch, encode},
    excerpt::{End, WantedRows},
    group::{RowGroup, Span},
    statistics::{Statistics, Sum},
    timestamps::LastTimes,
    versions::{MAX_SHARED_VERSIONS, VersionTable},
    view::{ColumnHead, View},
};

/// The version of the format.
const FORMAT: u8 = 1;
/// The maximum number of rows in a block.
pub(crate) const MAX_ROWS: usize = 1 << 17;
/// The maximum number of cells (rows times columns) in a block. It bounds the memory for decoding: 8 bytes for each
/// cell, or 32 for a string. The code that fills a row group must stay below it, unless the rows of one point
/// have more.
pub(crate) const MAX_CELLS: usize = quorate_protocol::batch::MAX_CELLS;

/// How much processor time the encoder spends on a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Density {
    /// Fast encodings that take nanoseconds per value, for blocks that will be merged again.
    Cheap,
    /// The smallest encodings, for the blocks of a dense pass.
    Dense,
}

/// Why some bytes are not a valid block. No part of such a block may be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum BlockError {
    /// The bytes have changed since they were written.
    #[error("the block's checksum does not match")]
    BadChecksum,
    /// The block has a format that this release does not know.
    #[error("block format {0} is not known here; upgrade this node")]
    UnknownFormat(u8),
    /// The bytes end too early.
    #[error("the block ends too early")]
    Truncated,
    /// A rule of the format is broken.
    #[error("the block breaks a rule of its format: {0}")]
    Invalid(&'static str),
    /// A count exceeds its limit.
    #[error("the block is too large: {0}")]
    TooLarge(&'static str),
    /// The block refers to the version table of its run, and the caller passed none.
    #[error("the run's version table is missing")]
    NoVersionTable,
}

impl From<DecodeError> for BlockError {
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
