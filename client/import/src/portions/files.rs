//! Counts the values that a *table*, which is a measurement as the import has planned it, has in
//! an *extent*, which is that measurement in one set of InfluxDB's shards. A *column* is one field
//! of one series.
//!
//! Invariant: the counts of the survey are used wherever they suffice. A piece is decoded again
//! only if a time range covers just some of its values.

use std::sync::{Arc, atomic::AtomicBool};

use quorate_influx_files::{Block, Column};

use super::{ColumnPartition, ColumnTally, PortionSource, TablePortion};
use crate::{
    columns::{FieldCount, count_column, series_id},
    error::Error,
    extent::{KeyRangePiece, PIECE_VALUES, ShardSetExtent},
    files::check_stop,
    ids,
    names::fix_measurement_bytes,
    plan::PlannedTable,
    span::TimeSpan,
};

/// A slice of an extent that is copied as one unit. An interruption loses at most one step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CopyStep {
    /// The position of its piece.
    pub(crate) piece: usize,
    pub(crate) span: TimeSpan,
    /// A hash that changes if any value of its piece changes.
    pub(crate) fingerprint: u64,
}

impl ShardSetExtent {
    /// The portion that a table has in this extent within a span, if it has values there.
    pub(crate) async fn portion(
        self: &Arc<Self>,
        table: &Arc<PlannedTable>,
        span: Option<TimeSpan>,
    ) -> Result<Option<TablePortion>, Error> {
        let Some(span) = span else { return Ok(None) };
        let mut portion = TablePortion {
            table: Arc::clone(table),
            selection: PortionSource::Files(Arc::clone(self)),
            span: TimeSpan { first: i64::MAX, last: i64::MIN },
            values: 0,
            fingerprint: 0,
            census: 0,
        };

        // The survey has computed the series ids from the measurement's default name in Quorate. If
        // the plan chose another name, the series are counted again.
        let is_census_valid = table.measurement == fix_measurement_bytes(&self.measurement);
        for (position, piece) in self.pieces.iter().enumerate() {
            let mut counts: Vec<_> = piece.counts_of(table, span).cloned().collect();
            let is_cut = |count: &FieldCount| count.first < span.first || count.last > span.last;
            if counts.iter().any(is_cut) || !is_census_valid {
                counts = self.recount(table, position, span).await?;
            }

            for count in counts {
                portion.span.first = portion.span.first.min(count.first);
                portion.span.last = portion.span.last.max(count.last);
                portion.values += count.values;
                portion.fingerprint = portion.fingerprint.wrapping_add(count.fingerprint);
                portion.census = portion.census.wrapping_add(count.census);
            }
        }
        Ok((portion.values > 0).then_some(portion))
    }

    /// The time of the latest value that a table has within a span.
    pub(crate) async fn last_time(
        self: &Arc<Self>,
        table: &Arc<PlannedTable>,
        span: TimeSpan,
    ) -> Result<Option<i64>, Error> {
        let mut last = None;
        for (position, piece) in self.pieces.iter().enumerate() {
            let mut latest = piece.counts_of(table, span).map(|count| count.last).max();
            if latest > Some(span.last) {
                let counts = self.recount(table, position, span).await?;
                latest = counts.iter().map(|count| count.last).max();
            }
            last = last.max(latest);
        }
        Ok(last)
    }

    /// Returns an upper bound of the number of a table's columns, which is close to the true
    /// number.
    pub(crate) fn columns(&self, table: &PlannedTable) -> u64 {
        let counts = self.pieces.iter().flat_map(|piece| piece.counts_of(table, TimeSpan::ALL));
        counts.map(|count| u64::from(count.columns)).sum()
    }

    /// Counts the values of each column of a table that belongs to a share.
    pub(crate) async fn tally(
        self: &Arc<Self>,
        table: &Arc<PlannedTable>,
        span: TimeSpan,
        partition: ColumnPartition,
    ) -> Result<ColumnTally, Error> {
        let extent = Arc::clone(self);
        let table = Arc::clone(table);
        let work = move |stop: &AtomicBool| {
            let mut tally = ColumnTally::new();
            let mut block = Block::default();
            let mut add = |column: &mut Column, series| {
                let id = ids::column(series, column.field());
                while partition.has(id) && column.next_block(&mut block)? {
                    *tally.entry(id).or_default() += block.times.len() as u64;
                }
                Ok(())
            };
            for piece in &extent.pieces {
                extent.each_column(&table, piece, span, stop, &mut add)?;
            }
            Ok(tally)
        };
        self.files.read(work).await
    }

    /// Counts the values of a table within a span. Returns `None` if the time of any value fails
    /// `test`.
    pub(crate) async fn count_if_all(
        self: &Arc<Self>,
        table: &Arc<PlannedTable>,
        span: TimeSpan,
        test: Arc<dyn Fn(i64) -> bool + Send + Sync>,
    ) -> Result<Option<u64>, Error> {
        let extent = Arc::clone(self);
        let table = Arc::clone(table);
        let work = move |stop: &AtomicBool| {
            let mut values = 0;
            let mut have_passed = true;
            let mut block = Block::default();
            let mut add = |column: &mut Column, _| {
                while have_passed && column.next_block(&mut block)? {
                    have_passed = block.times.iter().all(|time| test(*time));
                    values += block.times.len() as u64;
                }
                Ok(())
            };
            for piece in &extent.pieces {
                extent.each_column(&table, piece, span, stop, &mut add)?;
            }
            Ok(have_passed.then_some(values))
        };
        self.files.read(work).await
    }

    /// Returns the steps that cover the values of a table within a span. Their bounds do not depend
    /// on the span, because the span shrinks from run to run as values expire.
    pub(crate) fn steps(&self, table: &PlannedTable, span: TimeSpan) -> Vec<CopyStep> {
        let mut steps = Vec::new();
        for (position, piece) in self.pieces.iter().enumerate() {
            let counts: Vec<_> = piece.counts_of(table, TimeSpan::ALL).collect();
            let Some(first) = counts.iter().map(|count| count.first).min() else { continue };
            let Some(last) = counts.iter().map(|count| count.last).max() else { continue };
            let values: u64 = counts.iter().map(|count| count.values).sum();
            let hashes = counts.iter().map(|count| count.fingerprint);
            let fingerprint = hashes.fold(0, u64::wrapping_add);

            // A piece ends after the series that fills it. So it is large, and must be divided by
            // time, only if a single series is dense.
            let slices = TimeSpan { first, last }.divide(values.div_ceil(2 * PIECE_VALUES));
            let wanted = slices.filter(|slice| slice.clip(span.first, span.last).is_some());
            steps.extend(wanted.map(|span| CopyStep { piece: position, span, fingerprint }));
        }
        steps
    }

    /// Decodes a piece again, to count only the values of a table within a span.
    async fn recount(
        self: &Arc<Self>,
        table: &Arc<PlannedTable>,
        piece: usize,
        span: TimeSpan,
    ) -> Result<Vec<FieldCount>, Error> {
        let extent = Arc::clone(self);
        let table = Arc::clone(table);
        let work = move |stop: &AtomicBool| {
            let mut counts = Vec::new();
            let mut block = Block::default();
            let mut add = |column: &mut Column, series| {
                for count in count_column(column, series, &mut block, stop)? {
                    count.merge_into(&mut counts);
                }
                Ok(())
            };
            extent.each_column(&table, &extent.pieces[piece], span, stop, &mut add)?;
            Ok(counts)
        };
        self.files.read(work).await
    }

    /// Passes each column of a table in a piece to `each`, with the id of its series. This blocks.
    fn each_column(
        &self,
        table: &PlannedTable,
        piece: &KeyRangePiece,
        span: TimeSpan,
        stop: &AtomicBool,
        each: &mut dyn FnMut(&mut Column, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if piece.counts_of(table, span).next().is_none() {
            return Ok(());
        }

        let mut columns = self.open(piece, stop)?;
        let mut series = 0;
        while let Some((mut column, name)) = columns.next()? {
            check_stop(stop)?;
            if let Some(name) = name {
                series = series_id(&table.measurement, &name.tags);
            }
            if table.position_of(column.field()).is_some() {
                column.restrict(span.first..=span.last);
                each(&mut column, series)?;
            }
        }
        Ok(())
    }
}

impl KeyRangePiece {
    /// The counts of a table's fields that may have values within a span.
    fn counts_of<'a>(
        &'a self,
        table: &'a PlannedTable,
        span: TimeSpan,
    ) -> impl Iterator<Item = &'a FieldCount> {
        self.counts.iter().filter(move |count| {
            span.clip(count.first, count.last).is_some()
                && table.position_of(&count.field).is_some()
        })
    }
}
