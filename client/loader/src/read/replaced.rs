//! Finds the lines without a time that would replace another value of the same load.
//!
//! Invariants: no such line is missed, and memory is bounded. So a line without a time is also
//! rejected if its values cannot be remembered.

use std::{
    collections::{HashMap, hash_map::Entry},
    hash::BuildHasherDefault,
};

use quorate_protocol::{
    batch::Batch,
    point::{Point, ValueRef},
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::repeats::IdentityHasher;

/// The maximum number of values that are remembered. They take 68 MiB.
const MAX_VALUES: usize = 3_500_000;
/// When the time of a stream changes, the earlier values are forgotten if there are more than this
/// many. Until then they protect against a clock that is set back.
const MAX_EARLIER_VALUES: usize = 10_000;

/// The values of the points that have the time of lines without a time.
#[derive(Clone, Debug)]
pub(super) struct DefaultTimeValues {
    /// The hash of each value, by the hash of its policy, series, field and time.
    values: HashMap<u64, u64, BuildHasherDefault<IdentityHasher>>,
    /// The time of the last point.
    time: i64,
    max_values: usize,
}

impl Default for DefaultTimeValues {
    fn default() -> Self {
        Self { values: HashMap::default(), time: 0, max_values: MAX_VALUES }
    }
}

impl DefaultTimeValues {
    pub(super) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Remembers the point of a line without a time, or returns why that line is rejected.
    pub(super) fn insert(&mut self, policy: Option<&str>, point: &Point) -> Result<(), String> {
        self.advance_to(point.time());
        let hashes = hashes(policy, point);

        let mut new_values = 0;
        for (place, value) in &hashes {
            match self.values.get(place) {
                None => new_values += 1,
                Some(earlier) if earlier == value => {}
                Some(_) => {
                    return Err("the line has no time, and would replace the value of an earlier \
                                line; give each line its own time, or a tag that tells them apart"
                        .to_owned());
                }
            }
        }
        if self.values.len() + new_values > self.max_values {
            return Err(format!(
                "the line has no time, and a load compares at most {} such values; give each line \
                 its own time, or load the input in parts",
                self.max_values
            ));
        }

        self.values.extend(hashes);
        Ok(())
    }

    /// Remembers the rows of a batch whose times are `is_default`, unless one of their lines may
    /// have to be rejected. In that case it remembers none, and returns false. `first_time` and
    /// `last_time` are the default times of the first and the last line.
    ///
    /// As long as no value changes, it does not matter whether a line states its time, or in which
    /// order the lines come. So this needs no single lines.
    pub(super) fn insert_batch(
        &mut self,
        policy: Option<&str>,
        batch: &Batch,
        is_default: impl Fn(i64) -> bool,
        first_time: i64,
        last_time: i64,
    ) -> bool {
        self.advance_to(first_time);
        let hashes = batch_hashes(policy, batch, is_default);

        let mut added = Vec::with_capacity(hashes.len());
        let is_accepted = hashes.iter().all(|&HashedValue { place, value, .. }| {
            let has_room = self.values.len() < self.max_values;
            match self.values.entry(place) {
                Entry::Occupied(earlier) => *earlier.get() == value,
                Entry::Vacant(entry) if has_room => {
                    entry.insert(value);
                    added.push(place);
                    true
                }
                Entry::Vacant(_) => false,
            }
        });
        if !is_accepted {
            for place in added {
                self.values.remove(&place);
            }
            return false;
        }

        // The next batch may go on with the last time, so its values must outlast the change.
        if last_time != first_time {
            self.advance_to(last_time);
            let latest = hashes.iter().filter(|hashed| hashed.time == last_time);
            self.values.extend(latest.map(|hashed| (hashed.place, hashed.value)));
        }
        true
    }

    /// Remembers the point of a line that states its time, and so may replace values.
    pub(super) fn overwrite(&mut self, policy: Option<&str>, point: &Point) {
        self.advance_to(point.time());
        for (place, value) in hashes(policy, point) {
            if self.values.len() < self.max_values || self.values.contains_key(&place) {
                self.values.insert(place, value);
            }
        }
    }

    fn advance_to(&mut self, time: i64) {
        if time != self.time && self.values.len() > MAX_EARLIER_VALUES {
            self.values.clear();
        }
        self.time = time;
    }
}

/// An entry of [`DefaultTimeValues::values`], with the time of its row.
struct HashedValue {
    place: u64,
    value: u64,
    time: i64,
}

/// The entries of [`DefaultTimeValues::values`] for the fields of a point.
fn hashes(policy: Option<&str>, point: &Point) -> Vec<(u64, u64)> {
    let row = hash_row(policy, point.key(), point.time());
    let fields = point.fields().iter();
    fields.map(|(name, value)| (xxh3_64_with_seed(name, row), hash_value(value.as_ref()))).collect()
}

/// Like [`hashes`], for all rows of a batch whose times are `is_wanted`.
fn batch_hashes(
    policy: Option<&str>,
    batch: &Batch,
    is_wanted: impl Fn(i64) -> bool,
) -> Vec<HashedValue> {
    let mut hashes = Vec::new();
    for measurement in batch.measurements() {
        let rows = measurement.rows().map(|(_, series, time)| {
            is_wanted(time).then(|| (hash_row(policy, measurement.series_key(series), time), time))
        });
        let rows: Vec<Option<(u64, i64)>> = rows.collect();

        for column in measurement.columns() {
            for (index, value) in column.values() {
                if let Some(&Some((row, time))) = rows.get(index) {
                    let place = xxh3_64_with_seed(column.name(), row);
                    hashes.push(HashedValue { place, value: hash_value(value), time });
                }
            }
        }
    }
    hashes
}

fn hash_row(policy: Option<&str>, series_key: &[u8], time: i64) -> u64 {
    let policy = policy.unwrap_or_default().as_bytes();
    xxh3_64_with_seed(series_key, xxh3_64_with_seed(policy, time.cast_unsigned()))
}

fn hash_value(value: ValueRef<'_>) -> u64 {
    let (kind, bits): (u64, u64) = match value {
        ValueRef::Float(value) => (0, value.to_bits()),
        ValueRef::Integer(value) => (1, value.cast_unsigned()),
        ValueRef::Unsigned(value) => (2, value),
        ValueRef::Boolean(value) => (3, value.into()),
        ValueRef::String(text) => (4, xxh3_64(text)),
    };
    xxh3_64([kind.to_le_bytes(), bits.to_le_bytes()].as_flattened())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(field: usize, value: f64, time: i64) -> Point {
        Point::builder("m").field(format!("f{field}"), value).at(time).unwrap()
    }

    #[test]
    fn a_value_beyond_the_limit_is_rejected_and_not_left_unchecked() {
        let mut values = DefaultTimeValues { max_values: 2, ..DefaultTimeValues::default() };
        for field in [0, 1, 0] {
            values.insert(None, &point(field, 1.0, 7)).unwrap();
        }
        assert!(values.insert(None, &point(2, 1.0, 7)).unwrap_err().contains("at most 2"));
        assert!(values.insert(None, &point(1, 2.0, 7)).unwrap_err().contains("would replace"));
    }

    fn batch(fields: std::ops::Range<usize>, time_of: impl Fn(usize) -> i64) -> Batch {
        let mut batch = Batch::new();
        for field in fields {
            batch.push(&point(field, 1.0, time_of(field)));
        }
        batch
    }

    #[test]
    fn a_batch_is_remembered_as_its_lines_are_or_not_at_all() {
        let mut values = DefaultTimeValues { max_values: 4, ..DefaultTimeValues::default() };
        values.insert(None, &point(2, 2.0, 7)).unwrap();
        assert!(!values.insert_batch(None, &batch(0..3, |_| 7), |_| true, 7, 7), "a new value");
        assert!(!values.insert_batch(None, &batch(3..7, |_| 7), |_| true, 7, 7), "too many");
        assert_eq!(values.values.len(), 1);

        assert!(values.insert_batch(None, &batch(0..2, |_| 7), |_| true, 7, 7));
        values.insert(None, &point(1, 1.0, 7)).unwrap();
        values.insert(None, &point(1, 2.0, 7)).unwrap_err();
    }

    #[test]
    fn the_values_of_the_last_time_of_a_batch_stay() {
        let mut values = DefaultTimeValues::default();
        let last = MAX_EARLIER_VALUES;
        let batch = batch(0..last + 1, |field| if field < last { 7 } else { 8 });
        assert!(values.insert_batch(None, &batch, |_| true, 7, 8));
        assert_eq!(values.values.len(), 1);
        values.insert(None, &point(last, 2.0, 8)).unwrap_err();
    }

    #[test]
    fn an_endless_stream_takes_bounded_memory() {
        let mut values = DefaultTimeValues::default();
        for time in 0..MAX_EARLIER_VALUES as i64 + 100 {
            values.insert(None, &point(0, 1.0, time)).unwrap();
        }
        assert!(values.values.len() < 100);
    }

    #[test]
    fn policies_have_their_own_values() {
        let mut values = DefaultTimeValues::default();
        values.insert(Some("raw"), &point(0, 1.0, 7)).unwrap();
        values.insert(Some("year"), &point(0, 2.0, 7)).unwrap();
    }
}
