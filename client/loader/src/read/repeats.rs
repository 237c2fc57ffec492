//! Finds rows of a table that have the series and the time of an earlier row, and another value in
//! one of its fields. Such a row is rejected, because it would replace that value.
//!
//! Invariant: memory is bounded. Each row is compared with its own batch and with the rows just
//! before it. It is also compared with all earlier rows, until there are [`MAX_REMEMBERED_ROWS`]
//! rows or [`MAX_REMEMBERED_VALUES`] values. After that, the module uses adaptive hash-based
//! sampling, and halves the sample whenever it is full. A row and its repeat have the same hash, so
//! a forgotten tag column is still noticed in a file of any length.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasherDefault, Hasher},
    mem,
    ops::Range,
};

use quorate_protocol::{
    batch::{Batch, FieldColumn},
    line::Options,
    point::ValueRef,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::ParsedBatch;
use crate::parse::csv::{mark_replacing_rows, refuse_replacing_first_rows};

/// Maximum number of rows in the sample. Their index takes 17 MiB.
pub(crate) const MAX_REMEMBERED_ROWS: usize = 900_000;
/// Maximum number of values in the sample. They take 32 MiB.
const MAX_REMEMBERED_VALUES: usize = 4_000_000;
/// At least this many of the latest rows are remembered, even if they are not in the sample.
const MIN_RECENT_ROWS: usize = 5_000;

const SAMPLE_WARNING: &str = "warning: the input is too long to compare all of its rows, so more \
                              rows than the rejected ones may have replaced earlier values";

/// The hashes of a field's name and of its value.
#[derive(Clone, Copy, Debug)]
struct HashedValue {
    field: u32,
    value: u32,
}

/// The values of rows, by the hash of their series and time. They lie in one arena, so that a row
/// costs one lookup however many fields it has.
#[derive(Debug, Default)]
struct RememberedRows {
    index: HashMap<u64, Range<u32>, BuildHasherDefault<IdentityHasher>>,
    values: Vec<HashedValue>,
}

impl RememberedRows {
    fn get(&self, key: u64) -> Option<&[HashedValue]> {
        let range = self.index.get(&key)?;
        self.values.get(range.start as usize..range.end as usize)
    }

    fn insert(&mut self, key: u64, values: &[HashedValue]) {
        let start = self.values.len() as u32;
        self.values.extend_from_slice(values);
        self.index.insert(key, start..self.values.len() as u32);
    }
}

/// The hashes of the rows that a load has read.
#[derive(Debug)]
pub(crate) struct RepeatedRowDetector {
    sample: RememberedRows,
    /// How often the sample was halved.
    sample_halvings: u32,
    /// Two generations of the latest rows outside the sample.
    recent: RememberedRows,
    less_recent: RememberedRows,
    most: usize,
}

impl RepeatedRowDetector {
    /// Keeps about `most` rows in the sample.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            sample: RememberedRows::default(),
            sample_halvings: 0,
            recent: RememberedRows::default(),
            less_recent: RememberedRows::default(),
            most,
        }
    }

    /// Rejects the rows of CSV in the next batch that would replace values of an earlier row.
    ///
    /// # Errors
    /// If the first rows of the load have such a row. Then the batch must not be written.
    pub(crate) fn reject_replacing(
        &mut self,
        parsed: &mut ParsedBatch,
        options: Options,
    ) -> Result<(), String> {
        if parsed.is_line_protocol() {
            return Ok(());
        }
        let replacing = self.find_replacing(&parsed.batch);
        if replacing.is_empty() {
            return Ok(());
        }

        // A batch does not know the lines of its rows, so it is built again to find them.
        let mut chunks = mem::take(&mut parsed.chunks);
        let mut batch = Batch::new();
        for chunk in &mut chunks {
            mark_replacing_rows(chunk, options.precision, |point| {
                replacing.contains(&batch.push_row(point))
            });
        }
        refuse_replacing_first_rows(&chunks)?;

        let mut notes = mem::take(&mut parsed.notes);
        if self.sample_halvings > 0 {
            notes.push(SAMPLE_WARNING.to_owned());
        }
        *parsed = ParsedBatch::default();
        for chunk in chunks {
            parsed.add(chunk, options);
        }
        parsed.notes = notes;
        parsed.repeated = replacing.len();
        Ok(())
    }

    /// Remembers the rows of the next batch, apart from those that are known to replace a value.
    /// Returns those rows, each as the index of its measurement and its index there.
    fn find_replacing(&mut self, batch: &Batch) -> HashSet<(usize, u32)> {
        self.make_room(batch);

        let mut replacing = HashSet::new();
        let mut values = Vec::new();
        for (at, measurement) in batch.measurements().iter().enumerate() {
            let mut columns: Vec<(u32, &FieldColumn)> = measurement
                .columns()
                .iter()
                .map(|column| (xxh3_64(column.name()) as u32, column))
                .collect();
            columns.sort_by_key(|(field, _)| *field);

            for (row, series, time) in measurement.rows() {
                values.clear();
                values.extend(columns.iter().filter_map(|(field, column)| {
                    Some(HashedValue { field: *field, value: hash_value(column.get(row)?) })
                }));
                let series = measurement.series_hash(series);
                let key = xxh3_64([series.to_le_bytes(), time.to_le_bytes()].as_flattened());
                if !self.admit(key, &values) {
                    replacing.insert((at, row.index()));
                }
            }
        }
        replacing
    }

    /// Remembers a row, or returns false if it would replace a value. `values` are sorted by field.
    ///
    /// The first row of a series and time is kept under `key`. A field that a later row adds gets a
    /// key of its own.
    fn admit(&mut self, key: u64, values: &[HashedValue]) -> bool {
        let Some(first_row) = self.get(key) else {
            self.insert(key, values);
            return true;
        };

        let mut added = Vec::new();
        for value in values {
            let field_key = xxh3_64_with_seed(&value.field.to_le_bytes(), key);
            let earlier = match first_row.binary_search_by_key(&value.field, |other| other.field) {
                Ok(at) => first_row.get(at),
                Err(_) => self.get(field_key).and_then(|values| values.first()),
            };
            match earlier {
                Some(earlier) if earlier.value != value.value => return false,
                Some(_) => {}
                None => added.push((field_key, *value)),
            }
        }

        for (field_key, value) in added {
            self.insert(field_key, &[value]);
        }
        true
    }

    fn get(&self, key: u64) -> Option<&[HashedValue]> {
        if is_sampled(key, self.sample_halvings) {
            return self.sample.get(key);
        }
        self.recent.get(key).or_else(|| self.less_recent.get(key))
    }

    fn insert(&mut self, key: u64, values: &[HashedValue]) {
        let is_sampled = is_sampled(key, self.sample_halvings);
        let rows = if is_sampled { &mut self.sample } else { &mut self.recent };
        rows.insert(key, values);
    }

    /// Forgets rows before a batch, so that none of its own rows is forgotten within it.
    fn make_room(&mut self, batch: &Batch) {
        if self.recent.index.len() >= MIN_RECENT_ROWS {
            mem::swap(&mut self.recent, &mut self.less_recent);
            self.recent.index.clear();
            self.recent.values.clear();
        }

        let columns = batch.measurements().iter().flat_map(|measurement| measurement.columns());
        let values: usize = columns.map(FieldColumn::len).sum();
        if self.sample.index.len() + (batch.rows() >> self.sample_halvings) > self.most
            || self.sample.values.len() + (values >> self.sample_halvings) > MAX_REMEMBERED_VALUES
        {
            self.halve_sample();
        }
    }

    fn halve_sample(&mut self) {
        self.sample_halvings += 1;
        let RememberedRows { index, values } = &mut self.sample;

        // The rows are visited in the order of the arena, so that their values can move down in
        // place, and so that the latest rows come last.
        let mut rows: Vec<(u64, Range<u32>)> = index.drain().collect();
        rows.sort_unstable_by_key(|(_, range)| range.start);
        let first_recent = rows.len().saturating_sub(MIN_RECENT_ROWS);

        let mut length = 0;
        for (at, (key, range)) in rows.into_iter().enumerate() {
            let range = range.start as usize..range.end as usize;
            if is_sampled(key, self.sample_halvings) {
                let end = length + range.len();
                values.copy_within(range, length);
                index.insert(key, length as u32..end as u32);
                length = end;
            } else if at >= first_recent {
                self.recent.insert(key, &values[range]);
            }
        }
        values.truncate(length);
    }
}

fn hash_value(value: ValueRef<'_>) -> u32 {
    let bytes = match value {
        // The addition turns a negative zero into zero.
        ValueRef::Float(value) => (value + 0.0).to_le_bytes(),
        ValueRef::Integer(value) => value.to_le_bytes(),
        ValueRef::Unsigned(value) => value.to_le_bytes(),
        ValueRef::Boolean(value) => u64::from(value).to_le_bytes(),
        ValueRef::String(text) => return xxh3_64(text) as u32,
    };
    xxh3_64(&bytes) as u32
}

/// Whether a hash belongs to the sample. This uses the middle bits, because the hash map uses the
/// bits at both ends.
const fn is_sampled(hash: u64, halved: u32) -> bool {
    (hash >> 24).trailing_zeros() >= halved
}

/// The hasher for keys that are hashes already.
#[derive(Default)]
pub(super) struct IdentityHasher(u64);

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
    use quorate_protocol::line::parse_into;

    use super::*;

    /// Passes a batch with one line for each time, and counts its rows that replace a value.
    fn replacing(repeats: &mut RepeatedRowDetector, line: &str, times: Range<usize>) -> usize {
        let text: String = times.map(|time| format!("{line} {time}\n")).collect();
        let mut batch = Batch::new();
        parse_into(&mut batch, text.as_bytes(), Options::default());
        repeats.find_replacing(&batch).len()
    }

    #[test]
    fn only_another_value_of_the_same_field_replaces_one() {
        let mut repeats = RepeatedRowDetector::new(1000);
        for (line, times, expected) in [
            ("m a=1,b=0", 0..100, 0),
            ("n a=2", 0..100, 0),
            ("m,site=b a=2", 0..100, 0),
            ("m b=-0,a=1", 0..100, 0),
            ("m a=1,c=\"x\"", 0..100, 0),
            ("m c=\"x\"", 0..100, 0),
            ("m c=\"y\",d=1", 0..3, 3),
            ("m d=2", 0..3, 0),
            ("m a=1,b=3", 99..200, 1),
        ] {
            assert_eq!(replacing(&mut repeats, line, times), expected, "{line}");
        }
    }

    #[test]
    fn a_long_input_is_sampled_in_bounded_memory_and_its_latest_rows_are_all_compared() {
        let mut repeats = RepeatedRowDetector::new(1000);
        for start in (0..30_000).step_by(500) {
            assert_eq!(replacing(&mut repeats, "m v=1,w=1", start..start + 500), 0);
            assert_eq!(replacing(&mut repeats, "m v=2", start..start + 20), 20, "{start}");
            assert!(repeats.sample.index.len() <= 1100 && repeats.sample.values.len() <= 2200);
            assert!(repeats.recent.index.len() <= 2 * MIN_RECENT_ROWS);
        }

        assert_eq!(replacing(&mut repeats, "m v=1,w=1", 5000..10_000), 0);
        assert!((25..=500).contains(&replacing(&mut repeats, "m v=2", 0..5000)));
    }
}
