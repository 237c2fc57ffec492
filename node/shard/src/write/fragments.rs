//! Cuts a batch that is too large for one fold into fragments of rows.
//!
//! Invariants: every row is in exactly one fragment, and every fragment has a row. Besides one
//! fragment, the memory holds the times and tags of the batch, and one of its columns at a time.

use quorate_protocol::{
    batch::{DecodeError, EncodedSeries, LazyMeasurement, SeriesTags},
    id::Version,
};

use super::{
    identify::SeriesIdResolver,
    join::{BatchMeasurement, SERIES_BYTES, bytes_before_rows},
};

/// The rows of a batch that are in no fragment yet.
pub(super) struct BatchFragments<'a> {
    version: Version,
    /// The measurements that remain, with the current one last. Each has the running totals of the
    /// memory of its rows.
    measurements: Vec<(LazyMeasurement<SeriesTags<'a>>, Vec<usize>)>,
    /// The next series and the next row of the current measurement.
    series: usize,
    row: usize,
}

impl<'a> BatchFragments<'a> {
    /// Checks all series, so that no fragment of an invalid batch is stored.
    pub(super) fn new(
        measurements: Vec<LazyMeasurement<EncodedSeries<'a>>>,
        version: Version,
    ) -> Result<Self, DecodeError> {
        let check = |LazyMeasurement { series, counts, times, columns }: LazyMeasurement<
            EncodedSeries<'a>,
        >| {
            let checked = LazyMeasurement { series: series.decode()?, counts, times, columns };
            bytes_before_rows(&checked).map(|before| (checked, before))
        };
        let measurements =
            measurements.into_iter().map(check).collect::<Result<_, DecodeError>>()?;
        Ok(Self { version, measurements, series: 0, row: 0 })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.measurements.is_empty()
    }

    /// Takes the next fragment: as many rows as fit into the run's remaining memory, which
    /// `resolver` counts.
    pub(super) fn take(&mut self, resolver: &SeriesIdResolver<'_>) -> Vec<BatchMeasurement> {
        let mut taken_measurements = Vec::new();
        let mut key = Vec::new();

        while resolver.left() > 0
            && let Some((measurement, before)) = self.measurements.last_mut()
        {
            let first = self.row;
            let mut names = Vec::new();
            let mut counts = Vec::new();

            // `rest` is the number of rows of the current series that are in no fragment yet.
            while let Some(rest) = measurement.counts.get_mut(self.series) {
                key.clear();
                measurement.series.append_key(self.series, &mut key);
                names.push(resolver.key(&key));

                // Find in the running totals how many of these rows fit. At least one is taken, so
                // that the fold advances.
                let taken = before[self.row];
                let left = resolver.left();
                let ends = &before[self.row + 1..=self.row + *rest];
                let rows = ends.partition_point(|end| end - taken <= left).max(1).min(*rest);
                counts.push(rows);
                *rest -= rows;
                self.row += rows;
                self.series += usize::from(*rest == 0);
                resolver.spend(SERIES_BYTES + before[self.row] - taken);
                if resolver.left() == 0 {
                    break;
                }
            }

            let times = measurement.times[first..self.row].to_vec();
            let columns = measurement.columns.clone();
            if self.series == measurement.counts.len() {
                self.measurements.pop();
                self.series = 0;
                self.row = 0;
            }

            let fragment = LazyMeasurement { series: names.into(), counts, times, columns };
            taken_measurements.push(BatchMeasurement::new(fragment, self.version, first));
        }

        taken_measurements
    }
}
