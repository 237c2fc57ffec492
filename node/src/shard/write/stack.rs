//! Joins batches that have one row for each of the same series, as the scrapes of a monitoring system do.
//!
//! A fold sorts one piece for each series of each source. A stack turns many sources into one, so that each piece has
//! many rows. Invariant: every row is in exactly one result, where the rows of a series are contiguous and ascend
//! strictly in time. Only sources with the same columns are joined, so a result is no larger than its sources.

use std::{ops::Range, sync::Arc};

use quorate_protocol::batch::Column;

use crate::shard::build::{
    source::Source,
    splice::{self, count},
};

/// The maximum number of sources in a stack. More would not stay in the processor's caches until they are joined.
pub(crate) const DEPTH: usize = 64;

/// Series, each with its range of rows in a source.
pub(crate) type Spans = Vec<(u64, Range<u32>)>;

/// The spans of consecutive series with the given numbers of rows.
pub(crate) fn spans(counts: impl Iterator<Item = (u64, usize)>) -> Spans {
    let mut end = 0;
    let span = |(series, count): (u64, usize)| {
        // Rows are counted in u32 throughout.
        let rows = end..end + count as u32;
        end = rows.end;
        (series, rows)
    };
    counts.map(span).collect()
}

/// Sources that wait to be joined. Row `i` of each source belongs to series `i`.
pub(crate) struct Stack {
    series: Arc<[u64]>,
    sources: Vec<Source>,
}

impl Stack {
    pub(crate) const fn new(series: Arc<[u64]>) -> Self {
        Self { series, sources: Vec::new() }
    }

    pub(crate) const fn series(&self) -> &Arc<[u64]> {
        &self.series
    }

    /// Adds a source. Returns the result of [`Self::join`] if the stack is then full, and otherwise nothing.
    pub(crate) fn push(&mut self, source: Source) -> Vec<(Source, Spans)> {
        self.sources.push(source);
        if self.sources.len() < DEPTH { Vec::new() } else { self.join() }
    }

    /// Empties the stack into as few sources as their times and columns allow. The series of each result ascend.
    pub(crate) fn join(&mut self) -> Vec<(Source, Spans)> {
        let mut sources = std::mem::take(&mut self.sources);
        if sources.is_empty() {
            return Vec::new();
        }
        // Batches may arrive out of order.
        sources.sort_by_key(|source| source.times.first().copied());
        let mut order: Vec<(u64, usize)> = self.series.iter().copied().zip(0..).collect();
        order.sort_unstable();
        sources.chunk_by(follows).map(|some| joined(some, &order)).collect()
    }
}

/// Whether the second source has the same columns, and a later row of each series.
fn follows(first: &Source, second: &Source) -> bool {
    let key = |column: &Column| (column.field, column.kind());
    first.columns.iter().map(key).eq(second.columns.iter().map(key))
        && first.times.iter().zip(&second.times).all(|(a, b)| a < b)
}

/// Joins sources into one. `order` has each series with its row number, in ascending order.
fn joined(sources: &[Source], order: &[(u64, usize)]) -> (Source, Spans) {
    let mut heads = Vec::new();
    sources.iter().for_each(|source| count(&mut heads, source));
    let mut parts = Vec::with_capacity(order.len() * sources.len());
    for &(_, row) in order {
        parts.extend((0..sources.len() as u32).map(|source| (source, row..row + 1)));
    }
    let rows = splice::rows(&sources.iter().collect::<Vec<_>>(), parts, &heads);
    (Source::of_rows(rows), spans(order.iter().map(|(series, _)| (*series, sources.len()))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::shard::{Config, tests::support::*};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Lists overlap, scrapes come late or twice, single rows are late, and fields change.
        #[test]
        fn scrapes_are_folded_to_what_was_written(
            scrapes in prop::collection::vec(
                (0..2_u16, prop_oneof![9 => Just(0), 1 => 0..5_i64], 0..200_u16, 0..20_u8),
                1..200,
            ),
        ) {
            let dir = scratch();
            let store = open(Config::default(), dir.path());
            let mut journal = Journal::default();
            for (now, (list, late, odd, field)) in (0..).zip(scrapes) {
                let cell = |series| {
                    let time = now - late - 2 * i64::from(series == odd);
                    cell(series, time, field / 19, now + i64::from(series))
                };
                let cells: Vec<Cell> = (20 * list..20 * list + 80).rev().map(cell).collect();
                journal.append(&store, SHARD, batch(SHARD, now as u64 + 1, &cells));
            }
            fold(&store, SHARD).unwrap();
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        }
    }
}
