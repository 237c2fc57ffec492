//! Finds two rows of a `SELECT INTO` that have different values for one series, time and field of
//! the target. The later row would replace the earlier one.
//!
//! Invariants: within one source measurement, the rows of a group come in the order of time, so
//! only neighbours can collide, and that check needs almost no memory. Several measurements that go
//! into one come one after the other, so their values are remembered. Beyond a limit only their
//! time ranges are, and a later value within such a range is refused too.

use std::{
    collections::HashMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash},
};

use bytes::Bytes;
use quorate_protocol::point::Value;

use super::OriginSeries;
use crate::{error::Error, result::Chunk};

/// The memory of a remembered value, and of a time range, with the spare capacity of their tables.
const VALUE_BYTES: usize = 64;
const RANGE_BYTES: usize = 192;

/// The hash of a series and a field of the target.
type Track = u64;

/// The times between which a source measurement has given values of a track.
struct SourceRange {
    source: usize,
    first: i64,
    last: i64,
}

/// Remembers as much of a statement's rows as is needed to find a collision.
#[derive(Default)]
pub(crate) struct CollisionCheck {
    /// The time of the latest row, and the hashes of the values that its group has at that time.
    time: i64,
    at_time: HashMap<Track, u64>,
    /// The number of the present source measurement, from 1.
    source: usize,
    /// The number of source measurements that share the target measurement.
    merged_sources: usize,
    /// The hashes of the values of those measurements, but at most `max_values`.
    values: HashMap<(Track, i64), u64>,
    max_values: usize,
    /// The ranges of the values that did not fit there.
    ranges: HashMap<Track, Vec<SourceRange>>,
    range_count: usize,
}

impl CollisionCheck {
    /// A check that keeps about `value_bytes` of values, if several measurements go into one.
    pub(crate) fn new(merged_sources: usize, value_bytes: usize) -> Self {
        Self { merged_sources, max_values: value_bytes / VALUE_BYTES, ..Self::default() }
    }

    /// The memory that the check holds.
    pub(crate) fn bytes(&self) -> usize {
        (self.values.len() + self.at_time.len()) * VALUE_BYTES + self.range_count * RANGE_BYTES
    }

    /// Must precede the rows of each source measurement.
    pub(crate) const fn begin_source(&mut self) {
        self.source += 1;
    }

    /// Checks the next chunk of the answer. Its `tag_columns` become tags of the target.
    pub(crate) fn check(
        &mut self,
        origin: &OriginSeries,
        chunk: &Chunk,
        tag_columns: &[usize],
    ) -> Result<(), Error> {
        let times = chunk.times.as_deref().unwrap_or_default();
        let is_merged = self.merged_sources > 1;
        let group = hash(&origin.tags);
        if !chunk.continues {
            self.at_time.clear();
        }

        for (row, &time) in times.iter().enumerate() {
            if time != self.time {
                self.time = time;
                self.at_time.clear();
            }
            let is_alone =
                self.at_time.is_empty() && times.get(row + 1).is_some_and(|next| *next != time);
            if is_alone && !is_merged {
                continue;
            }

            // A null and an empty text both leave the tag out.
            let series = tag_columns.iter().fold(group, |series, column| {
                let value = chunk.columns[*column].value(row);
                hash((series, value_hash(&value.unwrap_or(Value::String(Bytes::new())))))
            });

            let fields = chunk.series.columns.iter().skip(1).zip(&chunk.columns).enumerate();
            for (_, (name, column)) in fields.filter(|(at, _)| !tag_columns.contains(at)) {
                let Some(value) = column.value(row) else { continue };
                let track = hash((series, name));
                let value = value_hash(&value);

                if self.at_time.insert(track, value).is_some_and(|other| other != value) {
                    return Err(Error::statement(format!(
                        "INTO would lose values: two rows of one series have different values \
                         of {name:?} at the time {time}. Add GROUP BY * to keep the source's \
                         series apart, or select one value for each time"
                    )));
                }
                if is_merged && let Err(finding) = self.compare_sources(track, value) {
                    return Err(Error::statement(format!(
                        "INTO would lose values: {:?} and another source measurement {finding} \
                         of {name:?} in one series at the time {time}. Keep them apart with \
                         INTO :MEASUREMENT, or copy each into its own measurement",
                        String::from_utf8_lossy(&origin.measurement)
                    )));
                }
            }
        }
        Ok(())
    }

    /// Compares a value at the present time with those of earlier measurements, and remembers it
    /// for later ones. The error is a clause for a message.
    fn compare_sources(&mut self, track: Track, value: u64) -> Result<(), &'static str> {
        let Self { time, source, .. } = *self;
        match self.values.get(&(track, time)) {
            Some(other) if *other == value => return Ok(()),
            Some(_) => return Err("have different values"),
            None => {}
        }

        let covers = |range: &SourceRange| {
            range.source != source && (range.first..=range.last).contains(&time)
        };
        if self.ranges.get(&track).is_some_and(|ranges| ranges.iter().any(covers)) {
            return Err("are too large to compare, and may have different values");
        }

        if source == self.merged_sources {
            return Ok(());
        }
        if self.values.len() < self.max_values {
            self.values.insert((track, time), value);
            return Ok(());
        }

        let ranges = self.ranges.entry(track).or_default();
        if let Some(own) = ranges.last_mut().filter(|range| range.source == source) {
            own.first = own.first.min(time);
            own.last = own.last.max(time);
        } else {
            ranges.push(SourceRange { source, first: time, last: time });
            self.range_count += 1;
        }
        Ok(())
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// The values of one field have one type, so the hash leaves it out.
fn value_hash(value: &Value) -> u64 {
    match value {
        Value::Float(number) => number.to_bits(),
        Value::Integer(number) => number.cast_unsigned(),
        Value::Unsigned(number) => *number,
        Value::Boolean(truth) => u64::from(*truth),
        Value::String(text) => hash(text),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{column::Column, result::Series};

    /// Checks a chunk of one field, whose rows are pairs of a time and a value.
    fn push(check: &mut CollisionCheck, continues: bool, rows: &[(i64, i64)]) -> String {
        let series =
            Series { columns: ["time", "v"].map(str::to_owned).into(), ..Series::default() };
        let chunk = Chunk {
            series: Arc::new(series),
            continues,
            times: Some(rows.iter().map(|(time, _)| *time).collect()),
            columns: vec![Column::collect(rows.iter().map(|(_, value)| Some(*value)))],
            ..Chunk::default()
        };
        let checked = check.check(&OriginSeries::default(), &chunk, &[]);
        checked.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn neighbours_collide_wherever_the_chunks_are_cut() {
        for (last, collides) in [(5, false), (6, true)] {
            let rows = [(1, 1), (2, 5), (2, 5), (2, last), (3, 1)];
            for cut in 1..rows.len() {
                let mut check = CollisionCheck::new(1, 0);
                check.begin_source();
                let errors =
                    push(&mut check, false, &rows[..cut]) + &push(&mut check, true, &rows[cut..]);
                assert_eq!(errors.contains("at the time 2"), collides, "{cut}: {errors}");
            }
        }
    }

    #[test]
    fn beyond_the_memory_only_values_outside_the_earlier_ranges_pass() {
        for (row, words) in [
            ((10, 1), None),
            ((15, 2), None),
            ((41, 2), None),
            ((20, 2), Some("have different values")),
            ((35, 2), Some("too large to compare")),
        ] {
            let mut check = CollisionCheck::new(2, 2 * VALUE_BYTES);
            check.begin_source();
            assert_eq!(push(&mut check, false, &[(10, 1), (20, 1), (30, 1), (40, 1)]), "");

            check.begin_source();
            let error = push(&mut check, false, &[row]);
            assert!(words.map_or(error.is_empty(), |words| error.contains(words)), "{error}");
            assert!(!error.contains("GROUP BY"), "{error}");
        }
    }
}
