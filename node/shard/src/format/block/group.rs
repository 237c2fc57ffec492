//! A *row group* holds the decoded rows of consecutive series, column by column. It is the form of
//! a block in memory. A *span* is the range of one series' rows in it.
//!
//! Invariant: spans ascend by series, are never empty, and cover all rows without gaps. Within a
//! span, rows ascend by (time, version). Columns ascend by (field, type) and have one entry per
//! row.

use std::ops::Range;

use quorate_protocol::{
    batch::Column,
    id::Version,
    rows::{Rows, RowsRef},
};

use crate::format::series::SeriesId;

/// The rows of one series within a row group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SeriesSpan {
    /// The series.
    pub(crate) series: SeriesId,
    /// Its rows.
    pub(crate) rows: Range<u32>,
}

impl SeriesSpan {
    /// The rows as positions in the group's vectors.
    pub(crate) const fn range(&self) -> Range<usize> {
        self.rows.start as usize..self.rows.end as usize
    }
}

/// Rows of consecutive series, in order of (series, time, version).
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RowGroup {
    /// The series, in ascending order.
    pub(crate) spans: Vec<SeriesSpan>,
    /// Nanoseconds since the Unix epoch, per row.
    pub(crate) times: Vec<i64>,
    /// The version of each row. A reader that needs no versions may leave this empty.
    pub(crate) versions: Vec<Version>,
    /// The fields.
    pub(crate) columns: Vec<Column>,
}

impl RowGroup {
    /// The range of a series' rows, if the group has any.
    pub(crate) fn span_of(&self, series: SeriesId) -> Option<Range<usize>> {
        let at = self.spans.binary_search_by_key(&series, |span| span.series).ok()?;
        self.spans.get(at).map(SeriesSpan::range)
    }

    /// Copies a range of rows of one series. Columns without a value in that range are left out. If
    /// the group has no versions, every row gets version 0.
    pub(crate) fn rows_of(&self, range: Range<usize>) -> Rows {
        self.borrowed().copy(range)
    }

    /// The rows of a group that has one series.
    pub(crate) fn into_rows(mut self) -> Rows {
        self.versions.resize(self.times.len(), Version(0));
        Rows { times: self.times, versions: self.versions, columns: self.columns }
    }

    /// The rows of all series.
    pub(crate) fn borrowed(&self) -> RowsRef<'_> {
        RowsRef { times: &self.times, versions: &self.versions, columns: &self.columns }
    }
}
