//! Interleaves the rows of one series from several runs in the order of time, for merges and dense
//! passes.
//!
//! Invariant: a block that overlaps no other is passed on unchanged, and without decoding if
//! possible. Rows are merged only where runs have the same time, and exactly the winning values
//! remain.

use super::cursor::{CompactionCursor, CursorError};
use crate::{
    build::{
        assemble::{RowGroupAssembler, RowGroupSink},
        source::RowSourceTable,
    },
    format::series::SeriesId,
};

/// Passes all rows of a series to the assembler. Each cursor whose run has the series must be at
/// its first row.
pub(crate) fn interleave<S: RowGroupSink>(
    series: SeriesId,
    cursors: &mut [CompactionCursor<'_>],
    sources: &mut RowSourceTable,
    assembler: &mut RowGroupAssembler<S>,
) -> Result<(), CursorError> {
    loop {
        // Find the cursor with the earliest row, and the earliest time of all other cursors.
        // `first` has the first and the last time of that cursor's current block, and the cursor's
        // index.
        let mut first: Option<(i64, i64, usize)> = None;
        let mut others_start = i64::MAX;
        // Up to this time, every run has all of its rows in its current block.
        let mut complete_until = i64::MAX;
        for (at, cursor) in cursors.iter_mut().enumerate() {
            let Some((start, end)) = cursor.times(sources, series)? else {
                continue;
            };
            complete_until = complete_until.min(end);
            match first {
                Some((time, ..)) if time <= start => others_start = others_start.min(start),
                _ => {
                    others_start = first.map_or(others_start, |(time, ..)| others_start.min(time));
                    first = Some((start, end, at));
                }
            }
        }

        let Some((start, end, at)) = first else {
            return Ok(());
        };
        let cursor = &mut cursors[at];

        // Rows that no other run overlaps are passed on as they are.
        if start < others_start && !cursor.is_sparse() {
            if end < others_start
                && assembler.takes_encoded()
                && let Some(block) = cursor.take_encoded()
            {
                assembler.add_encoded(sources, block)?;
                continue;
            }
            let (source, rows) = cursor.rows(sources)?;
            let count = sources.get(source).before(rows.clone(), others_start);
            assembler.add(sources, source, rows.start..rows.start + count)?;
            cursor.consume(sources, count);
            continue;
        }

        // The runs overlap or the block is sparse, so the rows must be merged.
        let mut row_sets = Vec::new();
        for cursor in cursors.iter_mut() {
            if cursor.times(sources, series)?.is_some_and(|(start, _)| start <= complete_until) {
                row_sets.append(&mut cursor.take_row_sets(sources, complete_until)?);
            }
        }
        assembler.add_merged(sources, row_sets)?;
    }
}
