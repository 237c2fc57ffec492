//! Collects the rows of a sparse series field by field, and cuts them into blocks of bundles.
//!
//! Invariants: each call adds rows that are later than all before, and all rows of its times. A block has all values of each of
//! its times.

use std::ops::Range;

use quorate_protocol::rows::{Rows, RowsRef, sparse::Fields};

use super::{
    assemble::{Limits, Sink},
    source::string_bytes,
};
use crate::{
    error::ShardError,
    format::{
        block::{MAX_ROWS, RowGroup, Span},
        series::SeriesId,
    },
};

/// A block has this many times the values that an ordinary one has rows, because each field pays for its own head.
const VALUES_PER_ROW: usize = 4;

/// The rows of a sparse series that wait for a block.
#[derive(Default)]
pub(super) struct SparseSeries {
    fields: Fields,
    /// The bytes of their strings.
    text: usize,
}

impl SparseSeries {
    pub(super) fn add(&mut self, rows: RowsRef<'_>, range: Range<usize>) {
        let used = rows.columns.iter().filter(|column| column.present.any_in(&range));
        self.text += used.map(|column| string_bytes(column, range.clone())).sum::<usize>();
        self.fields.add(rows, range);
    }

    /// How many full blocks the rows would make.
    fn blocks(&self, limits: Limits) -> usize {
        // The other half of a block's rows is for the values of its last time.
        let values = (VALUES_PER_ROW * limits.rows).min(MAX_ROWS / 2);
        (self.fields.values() / values).max((8 * self.fields.values() + self.text) / limits.bytes)
    }

    pub(super) fn is_full(&self, limits: Limits) -> bool {
        self.blocks(limits) >= 2
    }

    /// Passes all rows to the sink, in blocks of about equal size.
    pub(super) fn flush(
        &mut self,
        series: SeriesId,
        limits: Limits,
        sink: &mut impl Sink,
    ) -> Result<(), ShardError> {
        let blocks = self.blocks(limits) + 1;
        let bundles = std::mem::take(self).fields.into_bundles();
        let mut times = Vec::from_iter(bundles.iter().flat_map(|it| it.times.iter().copied()));
        times.sort_unstable();
        let mut starts =
            Vec::from_iter(times.iter().copied().step_by(times.len().div_ceil(blocks).max(1)));
        starts.dedup();
        let ends = starts.iter().copied().skip(1).chain([i64::MAX]);
        for (from, to) in starts.iter().copied().zip(ends) {
            let within = bundles.iter().map(|it| it.slice(from, to)).filter(|it| !it.is_empty());
            sink.put_bundles(within.map(|rows| group_of(series, rows)).collect())?;
        }
        Ok(())
    }
}

fn group_of(series: SeriesId, Rows { times, versions, columns }: Rows) -> RowGroup {
    // A block has far fewer rows than fit into u32.
    RowGroup { spans: vec![Span { series, rows: 0..times.len() as u32 }], times, versions, columns }
}
