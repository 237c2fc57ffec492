//! Collects the rows of a sparse series field by field, and cuts them into blocks. A *sparse*
//! series has many fields but few of them in each row. Its blocks consist of *bundles*, each with
//! some of the fields and only the rows that have them.
//!
//! Invariants: each call adds rows that are later than all earlier ones, and it adds all rows that
//! have these timestamps. A block has all values of each of its times. It stays within [`limit`],
//! unless it has a single time.

use std::ops::Range;

use quorate_protocol::rows::{
    Rows, RowsRef,
    cut::Size,
    sparse::{Fields, time_spans},
};

use super::{
    assemble::{RowGroupLimits, RowGroupSink},
    source::{group_size, string_bytes},
};
use crate::{
    error::ShardError,
    format::{
        block::{MAX_ROWS, RowGroup, SeriesSpan},
        series::SeriesId,
    },
};

/// The limit on the values of a sparse block, as a multiple of the row limit of an ordinary block.
/// It is higher because each field needs its own header.
const VALUES_PER_ROW: usize = 4;

/// The maximum total size of the bundles in one block.
pub(super) fn limit(limits: RowGroupLimits) -> Size {
    let values = (VALUES_PER_ROW * limits.rows).min(MAX_ROWS);
    Size { rows: values, cells: values, bytes: limits.bytes }
}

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

    /// Passes the waiting rows to the sink once they exceed two blocks, and keeps the rows of the
    /// last block waiting, because more may follow. With `are_last`, it passes on all rows.
    pub(super) fn put(
        &mut self,
        series: SeriesId,
        limits: RowGroupLimits,
        are_last: bool,
        sink: &mut impl RowGroupSink,
    ) -> Result<(), ShardError> {
        let limit = limit(limits);
        let values = self.fields.values();
        if !are_last && group_size(values, 1, self.text).fits(limit + limit) {
            return Ok(());
        }

        let bundles = std::mem::take(self).fields.into_bundles();
        for Range { start, end } in time_spans(&bundles, limit) {
            let within = bundles
                .iter()
                .map(|bundle| bundle.slice(start, end))
                .filter(|bundle| !bundle.is_empty());

            // The last of several time spans may not fill a block, so its rows wait again.
            if end == i64::MAX && start > i64::MIN && !are_last {
                within.for_each(|rows| self.add(rows.borrowed(), 0..rows.len()));
            } else if !bundles.is_empty() {
                sink.put_bundles(within.map(|rows| group_of(series, rows)).collect())?;
            }
        }
        Ok(())
    }
}

fn group_of(series: SeriesId, Rows { times, versions, columns }: Rows) -> RowGroup {
    // A block has far fewer rows than fit into u32.
    RowGroup {
        spans: vec![SeriesSpan { series, rows: 0..times.len() as u32 }],
        times,
        versions,
        columns,
    }
}
