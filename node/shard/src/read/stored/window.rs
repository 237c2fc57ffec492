//! The stored rows of one series in one time window, as a reader hands them to the scanner.
//!
//! Invariant: the chunks of a window share no time, so each can be consumed on its own.

use std::{ops::Range, sync::Arc};

use quorate_protocol::{rows::Rows, select::Recording};

use crate::{
    format::block::RowGroup,
    read::{
        block_cache::{UnreadableBlock, bytes_of},
        field_summary::FieldSummary,
        window_cache::VacantWindowEntry,
    },
};

/// The stored rows of a series within some times.
pub(in crate::read) struct StoredWindow {
    pub(in crate::read) times: Range<i64>,
    /// The chunks, in the order of the scope. There is at most one if the scope needs versions.
    pub(in crate::read) chunks: Vec<WindowChunk>,
    /// The blocks that could not be read, and may have rows within these times.
    pub(in crate::read) damaged: Vec<Arc<UnreadableBlock>>,
}

/// The rows of one time range within a window, or aggregates that replace them.
pub(in crate::read) enum WindowChunk {
    /// Rows that may have to be merged with each other, and whether the window's fresh rows belong
    /// to them.
    Rows(Vec<Rows>, bool),
    /// Rows of a block that overlap no others, and have not been copied out of it.
    InPlace(Arc<RowGroup>, Range<usize>),
    /// The summary of each field of a block that lies within one window of an aggregation.
    Summary(Vec<FieldSummary>),
    /// The cached aggregates that an earlier read has computed from a block.
    Recorded(Arc<Recording>),
    /// All rows of a block, and the cache entry that will take the aggregates computed from them.
    ToRecord(Box<(Self, VacantWindowEntry)>),
}

impl WindowChunk {
    /// The memory of its rows, unless the cache of packed blocks has them.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Rows(rows, _) => rows.iter().map(Rows::approximate_bytes).sum(),
            Self::InPlace(group, _) if Arc::strong_count(group) == 1 => bytes_of(group),
            Self::ToRecord(inner) => inner.0.bytes(),
            _ => 0,
        }
    }
}
