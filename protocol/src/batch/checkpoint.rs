//! Lets a reused batch forget the series that it has gained since a checkpoint, so that a cache of
//! series can stay at its size while other series pass through the same batch.
//!
//! Invariant: after a rollback, the references to the series and columns of the checkpoint are
//! valid, and the batch encodes the same bytes as a new batch with the same rows.

use super::{Batch, series::SeriesTableSize};

/// The measurements and series that a batch had at some time.
#[derive(Clone, Debug, Default)]
pub struct SeriesCheckpoint {
    tables: Vec<SeriesTableSize>,
}

impl SeriesCheckpoint {
    /// The number of series that the measurement with this index had.
    #[must_use]
    pub fn series_count(&self, measurement: usize) -> usize {
        self.tables.get(measurement).map_or(0, |table| table.series)
    }
}

#[doc(hidden)]
impl Batch {
    /// Notes the present series for [`Self::roll_back`].
    #[must_use]
    pub fn series_checkpoint(&self) -> SeriesCheckpoint {
        let tables = self.measurements().iter().map(|measurement| measurement.table.size());
        SeriesCheckpoint { tables: tables.collect() }
    }

    /// Removes all rows, and the measurements and series that were added after the checkpoint,
    /// which must come from this batch.
    pub fn roll_back(&mut self, checkpoint: &SeriesCheckpoint) {
        self.truncate_measurements(checkpoint.tables.len());

        for (at, size) in checkpoint.tables.iter().enumerate().take(self.measurements().len()) {
            let measurement = self.measurement_mut(at);
            if measurement.table.truncate(size) {
                // Both refer to series by their numbers, which other series will get.
                measurement.encoded = None;
                measurement.bound.clear();
            }
            measurement.clear_rows();
        }
    }

    /// Removes all rows, and frees the memory that the batch keeps only to be filled faster.
    pub fn free_buffers(&mut self) {
        for at in 0..self.measurements().len() {
            self.measurement_mut(at).free_buffers();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::{
        batch::{Batch, PartHeader, Selection, encode_part},
        id::FieldId,
    };

    /// Adds a row for each host. Later hosts bring new measurements and new tags.
    fn fill(batch: &mut Batch, hosts: &[usize]) {
        for &host in hosts {
            let measurement = batch.measurement(format!("m{}", host / 60)).unwrap();
            let tags = [
                ("host".to_owned(), format!("h{host}")),
                (format!("t{}", host / 25), format!("v{}", host % 7)),
            ];
            let series = measurement.series(&tags).unwrap();
            let column = measurement.column(b"v", crate::schema::FieldType::Integer).unwrap();
            let row = measurement.row(series, 1).unwrap();
            measurement.set_integer(row, column, host as i64).unwrap();
        }
    }

    fn encode(batch: &Batch) -> bytes::Bytes {
        let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
        encode_part(batch, &PartHeader::default(), Selection::All, &id).unwrap()
    }

    proptest! {
        #[test]
        fn a_batch_that_was_rolled_back_keeps_its_series_and_encodes_as_a_new_one(
            kept in 0..70_usize,
            requests in prop::collection::vec(prop::collection::btree_set(0..150_usize, 1..90), 1..6),
        ) {
            let kept: Vec<usize> = (0..kept).collect();
            let mut used = Batch::new();
            fill(&mut used, &kept);
            let checkpoint = used.series_checkpoint();
            let series = |batch: &Batch| -> Vec<usize> {
                batch.measurements().iter().map(|measurement| measurement.series_count()).collect()
            };
            let kept_series = series(&used);

            for hosts in requests {
                used.roll_back(&checkpoint);
                prop_assert_eq!(&series(&used), &kept_series);
                fill(&mut used, &kept);
                prop_assert_eq!(&series(&used), &kept_series, "a kept series was not found");
                used.clear_rows();

                let hosts: Vec<usize> = hosts.into_iter().collect();
                let mut new = Batch::new();
                fill(&mut new, &hosts);
                fill(&mut used, &hosts);
                prop_assert_eq!(encode(&used), encode(&new));
            }
        }
    }
}
