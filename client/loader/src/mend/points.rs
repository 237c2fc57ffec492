//! The values of one piece in memory: read from the cluster, compared, and turned into lines and back.
//!
//! Invariant: all values belong to one measurement. Each track has values, and their times ascend strictly.

use std::{collections::BTreeMap, ops::Range};

use quorate_client::{Batch, Bytes, Client, Query};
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

use super::{Result, stop};

/// The bytes of the series keys in one request.
pub(super) const KEY_BYTES: usize = 24 << 10;
/// The most memory of the values of a piece, together with their lines.
pub(super) const PIECE_BYTES: usize = 32 << 20;
const READ_BYTES: usize = 32 << 20;
const BATCH: Portion = Portion { bytes: 2 << 20, ..Portion::ALL };

/// One field of one series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Track {
    pub(super) series: Bytes,
    pub(super) field: Bytes,
}

impl Track {
    pub(super) fn measurement(&self) -> Bytes {
        unescape_measurement(measurement_of(&self.series)).into()
    }

    /// A value of this track as a line, for people.
    pub(super) fn show(&self, (time, value): &Timed) -> String {
        let mut line = Vec::new();
        write_line(&mut line, &self.series, [(&self.field[..], value.as_ref())], *time);
        abridged(&String::from_utf8_lossy(&line)).replace('\n', "\\n")
    }
}

pub(super) type Timed = (i64, Value);

/// Looks up ascending times in a track.
pub(super) struct Cursor<'a>(pub(super) &'a [Timed]);

impl<'a> Cursor<'a> {
    pub(super) fn at(&mut self, time: i64) -> Option<&'a Value> {
        if matches!(self.0, [first, ..] if first.0 < time) {
            self.0 = &self.0[self.0.partition_point(|it| it.0 < time)..];
        }
        match self.0 {
            [(found, value), rest @ ..] if *found == time => {
                self.0 = rest;
                Some(value)
            }
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Points(pub(super) BTreeMap<Track, Vec<Timed>>);

impl Points {
    pub(super) fn count(&self) -> u64 {
        self.0.values().map(|it| it.len() as u64).sum()
    }

    pub(super) fn of(&self, track: &Track) -> &[Timed] {
        self.0.get(track).map_or(&[], Vec::as_slice)
    }

    /// The first value as a line, if there is any.
    pub(super) fn example(&self) -> Option<String> {
        self.0.first_key_value().map(|(track, values)| track.show(&values[0]))
    }

    pub(super) fn series(&self) -> Vec<Bytes> {
        let mut keys = Vec::from_iter(self.0.keys().map(|it| it.series.clone()));
        keys.dedup();
        keys
    }

    pub(super) fn tracks_of(&self, series: &Bytes) -> impl Iterator<Item = (&Track, &Vec<Timed>)> {
        let first = Track { series: series.clone(), field: Bytes::new() };
        self.0.range(first..).take_while(move |(track, _)| track.series == *series)
    }

    /// From the first time to just behind the last.
    pub(super) fn times(&self) -> Range<i64> {
        let spans = self.0.values().map(|it| span(it));
        spans.reduce(|all, it| all.start.min(it.start)..all.end.max(it.end)).unwrap_or_default()
    }

    /// Adds ascending values, which replace any at the same times.
    pub(super) fn add(&mut self, track: Track, mut values: Vec<Timed>) {
        let Some(&(first, _)) = values.first() else { return };
        let known = self.0.entry(track).or_default();
        match known.last() {
            None => *known = values,
            Some(last) if last.0 < first => known.append(&mut values),
            Some(_) => {
                values.append(known);
                values.sort_by_key(|it| it.0);
                values.dedup_by_key(|it| it.0);
                *known = values;
            }
        }
    }

    pub(super) fn add_rows(&mut self, series: &Bytes, rows: &Rows) {
        for column in &rows.columns {
            let mut values = Vec::with_capacity(column.present.count());
            for (row, time) in rows.times.iter().enumerate() {
                if let Some(value) = column.get(row) {
                    values.push((*time, value.to_value()));
                }
            }
            // A slice would keep the whole page of the answer in memory.
            let [series, field] = [series, &column.name].map(|it| Bytes::copy_from_slice(it));
            self.add(Track { series, field }, values);
        }
    }

    /// The values that pass a test, which also gets what `other` has in the same place.
    pub(super) fn select(
        &self,
        other: &Self,
        test: impl Fn(&Timed, Option<&Value>) -> bool,
    ) -> Self {
        let mut selected = Self::default();
        for (track, values) in &self.0 {
            let mut theirs = Cursor(other.of(track));
            let passing = values.iter().filter(|it| test(it, theirs.at(it.0)));
            selected.add(track.clone(), passing.cloned().collect());
        }
        selected
    }

    /// The values in whose place `other` has another value, or none.
    pub(super) fn missing_in(&self, other: &Self) -> Self {
        self.select(other, |own, theirs| theirs != Some(&own.1))
    }

    /// Removes the values of a track at the times of `gone`.
    pub(super) fn remove(&mut self, track: &Track, gone: &[Timed]) {
        if !gone.is_empty()
            && let Some((track, mut values)) = self.0.remove_entry(track)
        {
            let mut gone = Cursor(gone);
            values.retain(|it| gone.at(it.0).is_none());
            self.add(track, values);
        }
    }

    /// Removes the values in whose place `other` has any.
    pub(super) fn subtract(&mut self, other: &Self) {
        other.0.iter().for_each(|(track, gone)| self.remove(track, gone));
    }

    /// The number of values of `all` that lie in the gaps of these tracks.
    pub(super) fn between(&self, all: &Self) -> u64 {
        let count = |(track, own): (&Track, &Vec<Timed>)| {
            let (times, mut own) = (span(own), Cursor(own));
            all.of(track)
                .iter()
                .filter(|it| own.at(it.0).is_none() && times.contains(&it.0))
                .count() as u64
        };
        self.0.iter().map(count).sum()
    }

    pub(super) fn to_lines(&self) -> Vec<u8> {
        let mut text = Vec::new();
        for series in self.series() {
            let mut cells = Vec::new();
            for (track, values) in self.tracks_of(&series) {
                cells.extend(values.iter().map(|(time, value)| (*time, &track.field[..], value)));
            }
            cells.sort_by_key(|it| it.0);
            for row in cells.chunk_by(|one, other| one.0 == other.0) {
                write_line(
                    &mut text,
                    &series,
                    row.iter().map(|it| (it.1, it.2.as_ref())),
                    row[0].0,
                );
                text.push(b'\n');
            }
        }
        text
    }

    pub(super) fn of_batches(batches: &[Batch]) -> Self {
        let mut points = Self::default();
        for measurement in batches.iter().flat_map(Batch::measurements) {
            let rows = Vec::from_iter(measurement.rows());
            for same in rows.chunk_by(|one, other| one.1 == other.1) {
                let series = Bytes::copy_from_slice(measurement.series_key(same[0].1));
                for column in measurement.columns() {
                    let values =
                        same.iter().filter_map(|it| Some((it.2, column.get(it.0)?.to_value())));
                    points.add(
                        Track { series: series.clone(), field: column.name().clone() },
                        values.collect(),
                    );
                }
            }
        }
        points
    }
}

pub(super) fn span(values: &[Timed]) -> Range<i64> {
    values.first().zip(values.last()).map_or(0..0, |(first, last)| first.0..last.0 + 1)
}

pub(super) fn parse(mut lines: &[u8]) -> Result<Vec<Batch>> {
    let (mut batches, options) =
        (Vec::new(), Options { precision: Precision::default(), default_time: 0 });
    while !lines.is_empty() {
        let mut batch = Batch::new();
        let (outcome, taken) = parse_some(&mut batch, lines, options, BATCH);
        if let Some(error) = outcome.errors.first() {
            stop!("a saved line cannot be read: {}", error.reason);
        }
        batches.extend(Some(batch).filter(|it| !it.is_empty()));
        lines = &lines[taken..];
    }
    Ok(batches)
}

/// Cuts keys into lists that each fit into a request.
pub(super) fn portions(keys: &[Bytes]) -> Vec<&[Bytes]> {
    let mut bytes = 0;
    let is_full = |key: &Bytes| {
        bytes += key.len() + 2;
        bytes > KEY_BYTES && std::mem::take(&mut bytes) > 0
    };
    keys.split_inclusive(is_full).collect()
}

/// Reads a query for these ascending series, or for all if none is given. Returns false once the values exceed `limit` bytes.
pub(super) async fn scan(
    client: &Client,
    query: &Query,
    series: &[Bytes],
    limit: usize,
    each: &mut (dyn FnMut(&Bytes, &Rows) + Send),
) -> Result<bool> {
    let client = client.with_read_bytes(READ_BYTES.max(*client.read_bytes(query).start()));
    let mut bytes = 0;
    for keys in if series.is_empty() { vec![series] } else { portions(series) } {
        let mut stream = client.with_series(keys.to_vec()).query(query.clone()).await?;
        while let Some((key, rows)) = stream.next().await.transpose()? {
            bytes += rows.approximate_bytes() + rows.len() * key.len();
            for column in &rows.columns {
                bytes += column.present.count() * (size_of::<Timed>() + column.name.len());
            }
            if bytes > limit {
                return Ok(false);
            }
            each(&key, &rows);
        }
    }
    Ok(true)
}

/// The source or the target of a piece.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    pub(super) client: &'a Client,
    pub(super) database: &'a str,
    pub(super) policy: &'a str,
    /// `None` stands for whole points.
    pub(super) field: Option<&'a str>,
}

impl Side<'_> {
    /// The query for the measurement of a series.
    pub(super) fn query(self, series: &[u8], times: &Range<i64>) -> Query {
        Query {
            policy: Some(self.policy.to_owned()),
            measurement: Some(unescape_measurement(measurement_of(series)).into()),
            fields: Vec::from_iter(self.field.map(|it| it.to_owned().into())),
            from: times.start,
            to: times.end,
            ..Query::all(self.database)
        }
    }

    /// What the cluster has now in the series and times of these values. The survey has bounded that.
    pub(super) async fn around(self, points: &Points) -> Result<Points> {
        let (mut found, series) = (Points::default(), points.series());
        if let Some(first) = series.first() {
            let query = self.query(first, &points.times());
            scan(self.client, &query, &series, usize::MAX, &mut |key, rows| {
                found.add_rows(key, rows)
            })
            .await?;
        }
        Ok(found)
    }

    /// The first time that the policy will still accept in a minute.
    pub(super) fn horizon(self) -> i64 {
        let (map, now) = (self.client.map(), self.client.env().clock.wall_ns().cast_signed());
        let policy =
            map.database_named(self.database).and_then(|it| it.policy_named(Some(self.policy)));
        let finite = policy.filter(|it| it.duration > 0);
        finite.map_or(i64::MIN, |it| now.saturating_sub_unsigned(it.duration) + super::MINUTE)
    }
}
