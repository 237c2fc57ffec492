//! Holds stored values in memory, compares them, and converts them to and from line protocol. A
//! rewrite saves and applies its values in chunks, called *pieces*, and [`PointSet`] holds the
//! values of one piece. A *track* is one field of one series.
//!
//! Invariant: all values belong to one measurement. No track is empty, and the times within a track
//! ascend strictly.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    ops::Range,
};

use quorate_client::{Batch, Bytes};
use quorate_protocol::{
    line::{Options, Portion, Precision, parse_some},
    point::{
        Value,
        key::{measurement_of, unescape_measurement},
        text::write_line,
    },
    rows::Rows,
    text::abridged,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Result, overlap, stop};

/// The limit of one batch when saved lines are parsed for writing.
const BATCH_LIMIT: Portion = Portion { bytes: 2 << 20, ..Portion::ALL };

/// One field of one series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeriesField {
    pub(super) series: Bytes,
    pub(super) field: Bytes,
}

impl SeriesField {
    pub(super) fn measurement(&self) -> Bytes {
        unescape_measurement(measurement_of(&self.series)).into()
    }

    /// Formats a value of this track as an abridged line, for messages.
    pub(super) fn show(&self, timed: &TimedValue) -> String {
        let mut line = Vec::new();
        write_line(&mut line, &self.series, [(&self.field[..], timed.value.as_ref())], timed.time);
        abridged(&String::from_utf8_lossy(&line)).replace('\n', "\\n")
    }
}

/// The unescaped measurement of a series, as text.
pub(super) fn measurement_name(series: &[u8]) -> String {
    String::from_utf8_lossy(&unescape_measurement(measurement_of(series))).into_owned()
}

/// A value with its timestamp.
#[derive(Clone, Debug)]
pub(super) struct TimedValue {
    pub(super) time: i64,
    pub(super) value: Value,
}

/// Looks up ascending times in a track.
pub(super) struct TimedValueCursor<'a> {
    rest: &'a [TimedValue],
}

impl<'a> TimedValueCursor<'a> {
    /// Returns the value at `time`, if there is one, and advances past that time.
    pub(super) fn at(&mut self, time: i64) -> Option<&'a Value> {
        if matches!(self.rest, [first, ..] if first.time < time) {
            self.rest = &self.rest[self.rest.partition_point(|timed| timed.time < time)..];
        }
        match self.rest {
            [found, rest @ ..] if found.time == time => {
                self.rest = rest;
                Some(&found.value)
            }
            _ => None,
        }
    }
}

/// A set of values, by series and field.
#[derive(Debug, Default)]
pub(super) struct PointSet {
    pub(super) tracks: BTreeMap<SeriesField, Vec<TimedValue>>,
}

impl PointSet {
    pub(super) fn count(&self) -> u64 {
        self.tracks.values().map(|values| values.len() as u64).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tracks.is_empty()
    }

    pub(super) fn of(&self, track: &SeriesField) -> &[TimedValue] {
        self.tracks.get(track).map_or(&[], Vec::as_slice)
    }

    pub(super) fn cursor(&self, track: &SeriesField) -> TimedValueCursor<'_> {
        TimedValueCursor { rest: self.of(track) }
    }

    /// The first value as a line, if there is any.
    pub(super) fn example(&self) -> Option<String> {
        self.tracks.first_key_value().map(|(track, values)| track.show(&values[0]))
    }

    pub(super) fn series(&self) -> Vec<Bytes> {
        let mut keys: Vec<Bytes> = self.tracks.keys().map(|track| track.series.clone()).collect();
        keys.dedup();
        keys
    }

    pub(super) fn fields(&self) -> BTreeSet<Bytes> {
        self.tracks.keys().map(|track| track.field.clone()).collect()
    }

    pub(super) fn tracks_of(
        &self,
        series: &Bytes,
    ) -> impl Iterator<Item = (&SeriesField, &Vec<TimedValue>)> {
        let first = SeriesField { series: series.clone(), field: Bytes::new() };
        self.tracks.range(first..).take_while(move |(track, _)| track.series == *series)
    }

    /// Returns the smallest half-open range that includes the times of all values.
    pub(super) fn times(&self) -> Range<i64> {
        self.tracks.values().map(|values| span(values)).reduce(covering_range).unwrap_or_default()
    }

    /// Adds values in ascending order of time, which replace any values at the same times. To merge
    /// many lists into one track, use a [`PointSetBuilder`].
    pub(super) fn add(&mut self, track: SeriesField, mut values: Vec<TimedValue>) {
        let Some(first) = values.first().map(|timed| timed.time) else { return };
        let known = self.tracks.entry(track).or_default();
        let Some(last) = known.last().map(|timed| timed.time) else {
            *known = values;
            return;
        };
        known.append(&mut values);
        if first <= last {
            keep_latest(known);
        }
    }

    pub(super) fn absorb(&mut self, other: Self) {
        for (track, values) in other.tracks {
            self.add(track, values);
        }
    }

    pub(super) fn add_rows(&mut self, series: &Bytes, rows: &Rows) {
        for column in &rows.columns {
            let mut values = Vec::with_capacity(column.present.count());
            for (row, &time) in rows.times.iter().enumerate() {
                if let Some(value) = column.get(row) {
                    values.push(TimedValue { time, value: value.to_value() });
                }
            }
            // A slice would keep the whole page of the answer in memory.
            let series = Bytes::copy_from_slice(series);
            let field = Bytes::copy_from_slice(&column.name);
            self.add(SeriesField { series, field }, values);
        }
    }

    /// Returns the values that pass a test. The test also receives the value that `other` has in
    /// the same track at the same time.
    pub(super) fn select(
        &self,
        other: &Self,
        test: impl Fn(&TimedValue, Option<&Value>) -> bool,
    ) -> Self {
        let mut selected = Self::default();
        for (track, values) in &self.tracks {
            let mut theirs = other.cursor(track);
            let passing = values.iter().filter(|timed| test(timed, theirs.at(timed.time)));
            selected.add(track.clone(), passing.cloned().collect());
        }
        selected
    }

    /// The values whose track and time pass a test.
    pub(super) fn filter(&self, test: &dyn Fn(&SeriesField, i64) -> bool) -> Self {
        let mut selected = Self::default();
        for (track, values) in &self.tracks {
            let passing = values.iter().filter(|timed| test(track, timed.time));
            selected.add(track.clone(), passing.cloned().collect());
        }
        selected
    }

    /// Returns the values for which `other` has a different value, or none, in the same track at
    /// the same time.
    pub(super) fn missing_in(&self, other: &Self) -> Self {
        self.select(other, |own, theirs| theirs != Some(&own.value))
    }

    /// Removes the values of a track at the times of `gone`.
    pub(super) fn remove(&mut self, track: &SeriesField, gone: &[TimedValue]) {
        if !gone.is_empty()
            && let Some((track, mut values)) = self.tracks.remove_entry(track)
        {
            let mut gone = TimedValueCursor { rest: gone };
            values.retain(|timed| gone.at(timed.time).is_none());
            self.add(track, values);
        }
    }

    /// Removes the values for which `other` has any value in the same track at the same time.
    pub(super) fn subtract(&mut self, other: &Self) {
        for (track, gone) in &other.tracks {
            self.remove(track, gone);
        }
    }

    /// Counts the values of `all` that fall into the gaps of this set: their time lies within the
    /// span of the same track here, but that track has no value at it.
    pub(super) fn count_in_gaps(&self, all: &Self) -> u64 {
        let mut count = 0;
        for (track, values) in &self.tracks {
            let times = span(values);
            let mut own = TimedValueCursor { rest: values };
            let is_between =
                |timed: &&TimedValue| own.at(timed.time).is_none() && times.contains(&timed.time);
            count += all.of(track).iter().filter(is_between).count() as u64;
        }
        count
    }

    /// Formats the values as line protocol, with one line for each series and time.
    pub(super) fn to_lines(&self) -> Vec<u8> {
        let mut text = Vec::new();
        for series in self.series() {
            let mut cells = Vec::new();
            for (track, values) in self.tracks_of(&series) {
                cells.extend(values.iter().map(|timed| LineCell { field: &track.field, timed }));
            }
            cells.sort_by_key(|cell| cell.timed.time);
            for row in cells.chunk_by(|one, other| one.timed.time == other.timed.time) {
                let fields = row.iter().map(|cell| (cell.field, cell.timed.value.as_ref()));
                write_line(&mut text, &series, fields, row[0].timed.time);
                text.push(b'\n');
            }
        }
        text
    }

    pub(super) fn of_batches(batches: &[Batch]) -> Self {
        let mut points = Self::default();
        for measurement in batches.iter().flat_map(Batch::measurements) {
            let rows: Vec<_> = measurement.rows().collect();
            for same in rows.chunk_by(|(_, one, _), (_, other, _)| one == other) {
                let (_, series, _) = same[0];
                let series = Bytes::copy_from_slice(measurement.series_key(series));
                for column in measurement.columns() {
                    let values = same.iter().filter_map(|&(row, _, time)| {
                        Some(TimedValue { time, value: column.get(row)?.to_value() })
                    });
                    let track =
                        SeriesField { series: series.clone(), field: column.name().clone() };
                    points.add(track, values.collect());
                }
            }
        }
        points
    }
}

/// One value of a line.
struct LineCell<'a> {
    field: &'a [u8],
    timed: &'a TimedValue,
}

/// Gathers the values of many sources, and sorts each track only once. If a track gets two values
/// for one time, the value that was added later wins.
#[derive(Default)]
pub(super) struct PointSetBuilder {
    tracks: BTreeMap<SeriesField, Vec<TimedValue>>,
}

impl PointSetBuilder {
    pub(super) fn add(&mut self, track: SeriesField, mut values: Vec<TimedValue>) {
        if !values.is_empty() {
            self.tracks.entry(track).or_default().append(&mut values);
        }
    }

    pub(super) fn finish(mut self) -> PointSet {
        for values in self.tracks.values_mut() {
            keep_latest(values);
        }
        PointSet { tracks: self.tracks }
    }
}

/// Sorts values by time, and keeps only the last value for each time.
fn keep_latest(values: &mut Vec<TimedValue>) {
    if !values.is_sorted_by(|one, next| one.time < next.time) {
        // The sort is stable and `dedup` keeps the first of equal times, so reverse beforehand.
        values.reverse();
        values.sort_by_key(|timed| timed.time);
        values.dedup_by_key(|timed| timed.time);
    }
}

/// A summary of the series and the time range of some values. Comparing summaries rules out most
/// overlaps between the pieces of two rewrites, without loading their values.
#[derive(Default)]
pub(super) struct PointSetSummary {
    times: Option<Range<i64>>,
    /// Hashes of the policies and series.
    series: HashSet<u64>,
}

impl PointSetSummary {
    pub(super) fn add(&mut self, policy: &str, points: &PointSet) {
        let seed = xxh3_64(policy.as_bytes());
        for (track, values) in &points.tracks {
            self.series.insert(xxh3_64_with_seed(&track.series, seed));
            self.times = self.times.take().into_iter().chain([span(values)]).reduce(covering_range);
        }
    }

    /// Whether the values may overlap: the time ranges intersect, and a series hash is in both.
    pub(super) fn meets(&self, other: &Self) -> bool {
        let Some(own) = &self.times else { return false };
        let Some(theirs) = &other.times else { return false };
        !overlap(own, theirs).is_empty() && !self.series.is_disjoint(&other.series)
    }
}

/// The half-open range that covers the times of these sorted values.
pub(super) fn span(values: &[TimedValue]) -> Range<i64> {
    values.first().zip(values.last()).map_or(0..0, |(first, last)| first.time..last.time + 1)
}

/// The shortest range that includes both.
pub(super) fn covering_range(one: Range<i64>, other: Range<i64>) -> Range<i64> {
    one.start.min(other.start)..one.end.max(other.end)
}

/// Parses saved line protocol into batches. Any invalid line is an error.
pub(super) fn parse(mut lines: &[u8]) -> Result<Vec<Batch>> {
    let options = Options { precision: Precision::default(), default_time: 0 };
    let mut batches = Vec::new();
    while !lines.is_empty() {
        let mut batch = Batch::new();
        let (outcome, taken) = parse_some(&mut batch, lines, options, BATCH_LIMIT);
        if let Some(error) = outcome.errors.first() {
            stop!("a saved line cannot be read: {}", error.reason);
        }
        if !batch.is_empty() {
            batches.push(batch);
        }
        lines = &lines[taken..];
    }
    Ok(batches)
}
