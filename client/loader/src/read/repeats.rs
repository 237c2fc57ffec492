//! Finds rows of a table that have the series and the time of an earlier row, and so replace its
//! values.
//!
//! Invariant: memory is bounded. Every repeat within a batch is found. So is every repeat among the
//! first [`MAX_REMEMBERED_ROWS`] rows, or values if rows are compared by field. After that, the
//! module uses adaptive hash-based sampling, and halves the sample whenever it is full. A row and
//! its repeat have the same hash, so a forgotten tag column is still noticed in a file of any
//! length.

use std::{
    collections::HashSet,
    hash::{BuildHasherDefault, Hasher},
};

use quorate_protocol::batch::Batch;
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of rows that are remembered. Their hashes take 9 MiB.
pub(crate) const MAX_REMEMBERED_ROWS: usize = 900_000;

type RowHashSet = HashSet<u64, BuildHasherDefault<IdentityHasher>>;

/// The hashes of the rows that a load has read.
#[derive(Debug)]
pub(crate) struct RepeatedRowDetector {
    sample: RowHashSet,
    /// How often the sample was halved.
    sample_halvings: u32,
    most: usize,
}

impl RepeatedRowDetector {
    /// Remembers at most `most` rows.
    pub(crate) fn new(most: usize) -> Self {
        Self { sample: RowHashSet::default(), sample_halvings: 0, most }
    }

    /// Counts the rows of the next batch that are known to repeat another row.
    pub(crate) fn count(&mut self, batch: &Batch) -> usize {
        let mut others = RowHashSet::default();
        let rows = batch.rows_iter();
        rows.filter(|(_, _, series, time)| self.is_repeat(*series, *time, &mut others)).count()
    }

    /// Like [`Self::count`], but a row repeats another one only if they also have a field in
    /// common.
    pub(crate) fn count_by_field(&mut self, batch: &Batch) -> usize {
        let mut others = RowHashSet::default();
        let mut repeats = HashSet::new();
        for (at, measurement) in batch.measurements().iter().enumerate() {
            let rows: Vec<_> = measurement.rows().collect();
            for column in measurement.columns() {
                let field = xxh3_64(column.name());
                for (row, series, time) in column.rows().map(|row| rows[row]) {
                    let key = measurement.series_hash(series) ^ field.rotate_left(1);
                    if self.is_repeat(key, time, &mut others) {
                        repeats.insert((at, row.index()));
                    }
                }
            }
        }
        repeats.len()
    }

    /// Remembers a key at a time, and returns whether it is known. `others` has the batch's hashes
    /// outside the sample.
    fn is_repeat(&mut self, key: u64, time: i64, others: &mut RowHashSet) -> bool {
        if self.sample.len() >= self.most {
            self.sample_halvings += 1;
            let (kept, left): (RowHashSet, RowHashSet) =
                self.sample.iter().partition(|hash| is_sampled(**hash, self.sample_halvings));
            self.sample = kept;
            others.extend(left);
        }
        let hash = xxh3_64([key.to_le_bytes(), time.to_le_bytes()].as_flattened());
        let seen = if is_sampled(hash, self.sample_halvings) { &mut self.sample } else { others };
        !seen.insert(hash)
    }
}

/// Whether a hash belongs to the sample. This uses the middle bits, because the hash set uses the
/// bits at both ends.
const fn is_sampled(hash: u64, halved: u32) -> bool {
    (hash >> 24).trailing_zeros() >= halved
}

/// The hasher for keys that are hashes already.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64(bytes);
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use quorate_protocol::line::{Options, parse_into};

    use super::*;

    fn batch(key: &str, times: Range<usize>) -> Batch {
        let text: String = times.map(|time| format!("{key} v=1 {time}\n")).collect();
        let mut batch = Batch::new();
        parse_into(&mut batch, text.as_bytes(), Options::default());
        batch
    }

    #[test]
    fn a_repeat_is_found_in_a_later_batch() {
        let mut repeats = RepeatedRowDetector::new(1000);
        for (key, times, expected) in
            [("m", 0..100, 0), ("n", 0..100, 0), ("m,site=b", 0..100, 0), ("m", 99..200, 1)]
        {
            assert_eq!(repeats.count(&batch(key, times)), expected, "{key}");
        }
    }

    #[test]
    fn a_long_input_is_sampled_in_bounded_memory() {
        let mut repeats = RepeatedRowDetector::new(100);
        let mut pass = || -> usize {
            (0..20).map(|at| repeats.count(&batch("m", at * 500..(at + 1) * 500))).sum()
        };
        assert_eq!(pass(), 0);
        assert!((25..=100).contains(&pass()));
        assert!(repeats.sample.len() <= 100);
    }
}
