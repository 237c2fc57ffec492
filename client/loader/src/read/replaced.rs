//! Finds the lines without a time that would replace another value of the same load.
//!
//! Invariants: no such line is missed, and memory is bounded. So a line without a time is also
//! rejected if its values cannot be remembered.

use std::collections::HashMap;

use quorate_protocol::point::{Point, text::write_value};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The maximum number of values that are remembered. They take 68 MiB.
const MAX_VALUES: usize = 3_500_000;
/// When the time of a stream changes, the earlier values are forgotten if there are more than this
/// many. Until then they protect against a clock that is set back.
const MAX_EARLIER_VALUES: usize = 10_000;

/// The values of the points that have the time of lines without a time.
#[derive(Clone, Debug)]
pub(super) struct DefaultTimeValues {
    /// The hash of each value, by the hash of its policy, series, field and time.
    values: HashMap<u64, u64>,
    /// The time of the last point.
    time: i64,
    max_values: usize,
}

impl Default for DefaultTimeValues {
    fn default() -> Self {
        Self { values: HashMap::new(), time: 0, max_values: MAX_VALUES }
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

/// The entries of [`DefaultTimeValues::values`] for the fields of a point.
fn hashes(policy: Option<&str>, point: &Point) -> Vec<(u64, u64)> {
    let policy = policy.unwrap_or_default().as_bytes();
    let seed = xxh3_64_with_seed(policy, point.time().cast_unsigned());
    let series = xxh3_64_with_seed(point.key(), seed);

    let mut text = Vec::new();
    let entries = point.fields().iter().map(|(name, value)| {
        text.clear();
        write_value(&mut text, value.as_ref());
        (xxh3_64_with_seed(name, series), xxh3_64(&text))
    });
    entries.collect()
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
