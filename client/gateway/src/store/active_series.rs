//! Detects when a reused batch is full of series that are no longer written.
//!
//! Invariant: a batch is checked only after it has carried several rows for each of its series, so
//! learning the active series again adds a bounded share to the work. When series churn, the memory
//! of a batch stays proportional to the active series.

use quorate_client::Batch;
use quorate_protocol::batch::SeriesCheckpoint;

/// A batch is checked once it has carried this many rows per series, on average.
const ROWS_PER_SERIES: usize = 8;

/// Tracks which series of one batch have had rows recently.
#[derive(Debug, Default)]
pub(crate) struct ActiveSeries {
    /// Whether each series has had a row, by measurement and series.
    has_had_row: Vec<Vec<bool>>,
    rows: usize,
}

impl ActiveSeries {
    /// Notes the rows of a batch. Returns false if more than a quarter of its series seem to have
    /// ended.
    pub(crate) fn is_current(&mut self, batch: &Batch) -> bool {
        self.note_rows(batch, |at| batch.measurements()[at].series_count())
    }

    /// Like [`Self::is_current`], for a batch that keeps only the series of a checkpoint. The rows
    /// of other series bring the check nearer too, so that a batch of dead series is replaced.
    pub(crate) fn is_current_with(&mut self, batch: &Batch, kept: &SeriesCheckpoint) -> bool {
        self.note_rows(batch, |at| kept.series_count(at))
    }

    /// `kept_series` gives the number of series that stay in the measurement with an index.
    fn note_rows(&mut self, batch: &Batch, kept_series: impl Fn(usize) -> usize) -> bool {
        self.has_had_row.resize_with(batch.measurements().len(), Vec::new);
        let mut series = 0;
        for (at, (has_had_row, measurement)) in
            self.has_had_row.iter_mut().zip(batch.measurements()).enumerate()
        {
            has_had_row.resize(kept_series(at), false);
            for (_, series, _) in measurement.rows() {
                if let Some(was_seen) = has_had_row.get_mut(series.index() as usize) {
                    *was_seen = true;
                }
            }
            series += has_had_row.len();
            self.rows += measurement.len();
        }
        if self.rows < ROWS_PER_SERIES * series {
            return true;
        }

        // The check also resets the counts for the next period.
        let alive = std::mem::take(self)
            .has_had_row
            .iter()
            .flatten()
            .filter(|has_had_row| **has_had_row)
            .count();
        4 * alive >= 3 * series
    }
}
