//! The position of a reader in one sorted run: the block that has the next rows of the series being
//! read.
//!
//! Invariant: a position is about one series, and lives no longer than its read transaction.

use std::{ops::Range, sync::Arc};

use crate::{
    format::{
        block::{BlockView, RowGroup},
        run::BlockKey,
        series::SeriesId,
    },
    read::block_cache::{CachedBlock, UnreadableBlock},
};

/// The block that a run has for the current series.
#[expect(clippy::large_enum_variant, reason = "one per run of the shard")]
pub(super) enum RunPosition<'txn> {
    /// The run was not searched yet.
    Unknown,
    /// The run has no wanted rows of the series.
    Nothing,
    /// A block that has only this series.
    Solo(SoloBlock<'txn>),
    /// A decoded block of several series, and the rows of this series in it.
    Packed(Arc<RowGroup>, Range<usize>),
    /// A damaged block, and whether it was reported.
    Damaged(Arc<UnreadableBlock>, bool),
}

/// A block of one series.
pub(super) struct SoloBlock<'txn> {
    pub(super) key: BlockKey,
    /// The first time of the series' next block in the run, if there is one.
    pub(super) end: Option<i64>,
    pub(super) bytes: &'txn [u8],
    pub(super) view: BlockView<'txn>,
    /// The decoded rows, while a later window may need some of them.
    pub(super) rows: Option<RowGroup>,
}

/// Narrows an inclusive range of times to `times`, which must not be empty. Returns `None` if they
/// do not overlap.
pub(super) fn clip(range: (i64, i64), times: &Range<i64>) -> Option<(i64, i64)> {
    let first = range.0.max(times.start);
    let last = range.1.min(times.end - 1);
    (first <= last).then_some((first, last))
}

impl RunPosition<'_> {
    /// The position of a series in a block from the block cache.
    pub(super) fn of(packed: CachedBlock, series: SeriesId) -> Self {
        match packed {
            CachedBlock::Damaged(block) => Self::Damaged(block, false),
            CachedBlock::Group(group) => match group.span_of(series) {
                Some(range) => Self::Packed(group, range),
                None => Self::Nothing,
            },
        }
    }

    /// If the block begins with this series, returns its first time, and the first time of the
    /// series' next block in the run.
    pub(super) fn block(&self, series: SeriesId) -> Option<(i64, Option<i64>)> {
        match self {
            Self::Solo(SoloBlock { key, end, .. }) => Some((key.start, *end)),
            Self::Damaged(block, _) if block.key.series == series => {
                Some((block.key.start, block.end))
            }
            _ => None,
        }
    }

    /// [`Self::range`], narrowed to `times`, which must not be empty.
    pub(super) fn range_in(&self, times: &Range<i64>) -> Option<(i64, i64)> {
        clip(self.range()?, times)
    }

    /// The stored size of a block of one series, or else 0.
    pub(super) const fn solo_bytes(&self) -> usize {
        if let Self::Solo(solo) = self { solo.bytes.len() } else { 0 }
    }

    /// The first and the last time of the series' rows in the block, if it is intact.
    pub(super) fn range(&self) -> Option<(i64, i64)> {
        match self {
            Self::Solo(solo) => Some(solo.view.time_range()),
            Self::Packed(group, range) => {
                let times = group.times.get(range.clone())?;
                Some((*times.first()?, *times.last()?))
            }
            Self::Unknown | Self::Nothing | Self::Damaged(..) => None,
        }
    }
}
