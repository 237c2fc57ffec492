//! Selects the rows of a block that a query needs, so that the query converts and keeps no other
//! rows.
//!
//! Invariant: the ranges of a [`ListExcerpt`] ascend, do not overlap, and lie within the block.
//! Numbers are decoded up to the last range, because each depends on the one before.

use std::{ops::Range, sync::Arc};

use quorate_protocol::batch::Presence;

use super::SeriesSpan;
use crate::format::series::SeriesId;

/// Every encoding of numbers can stop decoding after a multiple of this many values.
const DECODE_STEP: usize = 256;

/// Which rows of which series a query needs.
#[derive(Clone, Debug)]
pub(crate) struct WantedRows {
    /// Ascending ids. `None` stands for all.
    pub(crate) series: Option<Arc<[SeriesId]>>,
    pub(crate) times: Range<i64>,
    /// Set if the row at this end of each series is enough, provided that it has a value in every
    /// wanted column.
    pub(crate) only: Option<SeriesEnd>,
}

impl WantedRows {
    pub(super) fn has_series(&self, id: SeriesId) -> bool {
        self.series.as_ref().is_none_or(|ids| ids.binary_search(&id).is_ok())
    }
}

/// One end of a series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeriesEnd {
    Oldest,
    Newest,
}

/// The positions to keep from a list of `count` rows or values, as ranges.
pub(super) struct ListExcerpt {
    pub(super) count: usize,
    /// `None` stands for all.
    ranges: Option<Vec<Range<usize>>>,
}

impl ListExcerpt {
    pub(super) const fn whole(count: usize) -> Self {
        Self { count, ranges: None }
    }

    /// The positions before `end`.
    pub(super) fn before(end: usize, count: usize) -> Self {
        Self { count, ranges: (end < count).then(|| Vec::from_iter(Some(0..end))) }
    }

    /// Selects the wanted rows of a block of `count` rows. `spans` and `times` describe its first
    /// series, up to the last wanted one. Also returns the series that have wanted rows, with the
    /// positions of those rows in the excerpt.
    pub(super) fn of(
        spans: &[SeriesSpan],
        times: &[i64],
        count: usize,
        wanted: &WantedRows,
    ) -> (Self, Vec<SeriesSpan>) {
        let mut ranges = Vec::<Range<usize>>::new();
        let mut kept = Vec::new();
        let mut end = 0;
        for span in spans.iter().filter(|span| wanted.has_series(span.series)) {
            let start = span.range().start;
            let own = &times[span.range()];
            let before = |time: i64| start + own.partition_point(|row| *row < time);
            let rows = match (before(wanted.times.start)..before(wanted.times.end), wanted.only) {
                (rows, _) if rows.is_empty() => continue,
                (rows, Some(SeriesEnd::Oldest)) => rows.start..rows.start + 1,
                (rows, Some(SeriesEnd::Newest)) => rows.end - 1..rows.end,
                (rows, None) => rows,
            };
            // A block has far fewer rows than fit into u32.
            kept.push(SeriesSpan { series: span.series, rows: end..end + rows.len() as u32 });
            end += rows.len() as u32;
            match ranges.last_mut() {
                Some(last) if last.end == rows.start => last.end = rows.end,
                _ => ranges.push(rows),
            }
        }
        (Self { count, ranges: (end as usize != count).then_some(ranges) }, kept)
    }

    /// Translates this excerpt of rows for a column with gaps. Returns the positions of the rows
    /// among the column's values, and which of the rows have a value.
    pub(super) fn of_values(&self, present: Presence) -> (Self, Presence) {
        let count = present.count();
        let Some(rows) = self.ranges() else { return (Self::whole(count), present) };
        // The selected rows and the runs of present values both ascend, so one pass finds where
        // they overlap. `passed` counts the values before the current run, and `row` counts the
        // selected rows before the current range.
        let mut runs = present.runs().peekable();
        let mut passed = 0;
        let mut ranges = Vec::new();
        let mut kept = Presence::all(0);
        let mut row = 0;
        for rows in rows {
            while let Some(run) = runs.peek().filter(|run| run.start < rows.end).cloned() {
                let both = run.start.max(rows.start)..run.end.min(rows.end);
                if !both.is_empty() {
                    kept.extend_with(false, row + both.start - rows.start - kept.len());
                    kept.extend_with(true, both.len());
                    ranges.push(passed + both.start - run.start..passed + both.end - run.start);
                }
                if run.end > rows.end {
                    break;
                }
                passed += run.len();
                runs.next();
            }
            row += rows.len();
        }
        kept.extend_with(false, row - kept.len());
        (Self { count, ranges: Some(ranges) }, kept)
    }

    /// The selected positions, or `None` if all are selected.
    pub(super) fn ranges(&self) -> Option<&[Range<usize>]> {
        self.ranges.as_deref()
    }

    /// How many of the first values must be decoded.
    pub(super) fn needed(&self) -> usize {
        let end = self.ranges().and_then(<[_]>::last).map_or(self.count, |last| last.end);
        end.next_multiple_of(DECODE_STEP).min(self.count)
    }

    /// Copies the excerpt out of the needed values.
    pub(super) fn copy<T: Clone>(&self, values: &[T]) -> Vec<T> {
        let Some(ranges) = self.ranges() else { return values.to_vec() };
        let mut out = Vec::with_capacity(ranges.iter().map(ExactSizeIterator::len).sum());
        for range in ranges {
            out.extend_from_slice(&values[range.clone()]);
        }
        out
    }

    /// Like [`Self::copy`], but does not copy a whole list.
    pub(super) fn take<T: Clone>(&self, values: Vec<T>) -> Vec<T> {
        if self.ranges.is_some() { self.copy(&values) } else { values }
    }
}
