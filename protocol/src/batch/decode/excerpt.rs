//! Finds a few series in one measurement of a part, and decodes only their rows.
//!
//! A part has one list of series for each measurement. The list is dictionary-encoded: each tag has
//! a dictionary of its distinct values, and each series has an index into it. A search by tag reads
//! only that tag's dictionary, and builds the keys of only the matching series.
//!
//! Invariant: for a valid part, every result equals what decoding the whole part gives. Only the
//! returned data is checked, so an invalid part gives either an error or well-formed rows.

use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::{
    EncodedBatch, EncodedColumn, EncodedSeries,
    known::SeriesSection,
    measurement::{self, DecodeBudget, DecodedTimes},
};
use crate::{
    batch::{
        DecodeError, HEADER_LEN, MAX_ROWS,
        codec::{Reader, column, packed, times},
    },
    point::{MAX_TIME, MIN_TIME, key},
};

/// One encoded measurement of a part, with the offsets of its tags and columns.
#[derive(Debug)]
pub struct EncodedMeasurement {
    block: Bytes,
    list: u128,
    series: usize,
    rows: usize,
    /// The byte range of the tags in `block`.
    tags: Range<usize>,
    /// The offset of each column in `block`.
    columns: Box<[u32]>,
}

/// The rows of some series of a measurement.
#[derive(Debug)]
pub struct Excerpt {
    /// For each selected series, the range of its rows in the measurement's columns.
    pub rows: Vec<Range<usize>>,
    /// The times of the selected rows.
    pub times: Vec<i64>,
}

impl EncodedBatch {
    /// The encoded bytes of each measurement, called its *block*. The iterator ends early if the
    /// part is truncated.
    pub fn blocks(&self) -> impl Iterator<Item = &[u8]> {
        let mut reader = Reader::new(self.bytes.get(HEADER_LEN..).unwrap_or_default());
        (0..self.header.measurements).map_while(move |_| {
            let len = reader.u32().ok()?;
            reader.take(len as usize).ok()
        })
    }

    /// The block of the measurement with this escaped name, if the part has it.
    #[must_use]
    pub fn block(&self, name: &[u8]) -> Option<&[u8]> {
        self.blocks()
            .find(|block| Reader::new(block).bytes().is_ok_and(|block_name| block_name == name))
    }
}

impl EncodedMeasurement {
    /// Finds the offsets of the tags and columns in a [block](EncodedBatch::block).
    ///
    /// # Errors
    /// Fails if the block is malformed, or has bytes left over.
    pub fn new(block: Bytes) -> Result<Self, DecodeError> {
        let reader = &mut Reader::new(&block);
        let budget = &mut DecodeBudget::new(MAX_ROWS);
        let place = |reader: &Reader<'_>| block.len() - reader.remaining();
        let (_, series) = measurement::begin(reader, budget)?;
        let start = place(reader);
        measurement::tag_count(&mut reader.clone(), series, budget)?;
        SeriesSection::pass(reader, series)?;
        let tags = start..place(reader);
        let rows = measurement::rows(reader, series, budget)?;
        packed::check(reader, rows)?;
        let mut columns = Vec::new();
        let mut last = None;
        for _ in 0..measurement::column_count(reader, rows, budget)? {
            // The cast is lossless, because the length of a block is a `u32`.
            columns.push(place(reader) as u32);
            let field = Some(column::pass(reader, rows)?);
            if std::mem::replace(&mut last, field) >= field {
                return Err(measurement::UNORDERED);
            }
        }
        reader.finish()?;
        let list = xxh3_128(&block[..tags.end]);
        Ok(Self { block, list, series, rows, tags, columns: columns.into() })
    }

    /// The bytes of the measurement.
    #[must_use]
    pub const fn block(&self) -> &Bytes {
        &self.block
    }

    /// A hash of the encoded list of series. It repeats when a writer sends the same series again.
    #[must_use]
    pub const fn list(&self) -> u128 {
        self.list
    }

    /// The number of series.
    #[doc(hidden)]
    #[must_use]
    pub const fn series_count(&self) -> usize {
        self.series
    }

    /// The list of series.
    #[must_use]
    pub fn series(&self) -> EncodedSeries<'_> {
        EncodedSeries(&self.block[..self.tags.end])
    }

    /// The number of rows of each series, and the times of all rows.
    ///
    /// # Errors
    /// The times break a rule of the format.
    pub fn times(&self) -> Result<(Vec<usize>, Vec<i64>), DecodeError> {
        let reader = &mut Reader::new(&self.block[self.tags.end..]);
        let DecodedTimes { counts, times, .. } =
            DecodedTimes::decode(reader, self.series, &mut DecodeBudget::new(self.rows))?;
        Ok((counts, times))
    }

    /// The columns whose names pass `is_wanted`, ascending by field id, each with its position
    /// among all columns.
    pub fn columns(
        &self,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> impl Iterator<Item = (usize, EncodedColumn)> {
        self.columns.iter().enumerate().filter_map(move |(at, start)| {
            let end = self.columns.get(at + 1).map_or(self.block.len(), |end| *end as usize);
            let bytes = &self.block[*start as usize..end];
            let (field, name, kind) = column::head(&mut Reader::new(bytes)).ok()?;
            is_wanted(name).then(|| {
                let name = self.block.slice_ref(name);
                let bytes = self.block.slice_ref(bytes);
                (at, EncodedColumn { field, kind, name, rows: self.rows, bytes })
            })
        })
    }

    /// The number of columns.
    #[must_use]
    pub fn width(&self) -> usize {
        self.columns.len()
    }

    /// Finds the series in which `tag` has one of `values`, and returns their ascending indices in
    /// the measurement's list of series. `tag` and `values` must be escaped, and `values` must be
    /// sorted.
    ///
    /// # Errors
    /// The series break a rule of the format.
    pub fn having(&self, tag: &[u8], values: &[Vec<u8>]) -> Result<Vec<usize>, DecodeError> {
        let reader = &mut Reader::new(&self.block[self.tags.clone()]);
        for _ in 0..reader.varint()? {
            let is_tag = reader.bytes()? == tag;
            let mut found = Vec::new();
            for index in 1..=reader.count(2)? as i64 {
                let value = reader.bytes()?;
                let is_wanted = || match values {
                    [only] => only == value,
                    _ => values.binary_search_by(|listed| listed[..].cmp(value)).is_ok(),
                };
                if is_tag && is_wanted() {
                    found.push(index);
                }
            }
            if is_tag {
                let count = if found.is_empty() { 0 } else { self.series };
                let indices = packed::decode(reader, count)?;
                let has_value = |at: &usize| found.binary_search(&indices[*at]).is_ok();
                return Ok((0..count).filter(has_value).collect());
            }
            packed::check(reader, self.series)?;
        }
        Ok(Vec::new())
    }

    /// Calls `each` with the key and the value of every tag that a series has, if `is_wanted`
    /// accepts its key. Both are escaped. This builds no series keys.
    ///
    /// # Errors
    /// The series break a rule of the format.
    #[doc(hidden)]
    pub fn for_each_tag(
        &self,
        is_wanted: impl Fn(&[u8]) -> bool,
        mut each: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), DecodeError> {
        let reader = &mut Reader::new(&self.block[self.tags.clone()]);
        for _ in 0..reader.varint()? {
            let key = reader.bytes()?;
            let count = reader.count(2)?;
            let mut values = reader.clone();
            for _ in 0..count {
                reader.bytes()?;
            }
            if !is_wanted(key) {
                packed::check(reader, self.series)?;
                continue;
            }

            // The format allows a value that no series has.
            let mut used = packed::decode(reader, self.series)?;
            used.sort_unstable();
            for index in 1..=count as i64 {
                let value = values.bytes()?;
                if used.binary_search(&index).is_ok() {
                    each(key, value);
                }
            }
        }
        Ok(())
    }

    /// The canonical keys of some series. `positions` are their ascending indices in the
    /// measurement's list of series.
    ///
    /// # Errors
    /// The series break a rule of the format, or there is no such position.
    pub fn keys(&self, positions: &[usize]) -> Result<Vec<Vec<u8>>, DecodeError> {
        const NO_KEY: DecodeError = DecodeError::Invalid("a series has no valid key");
        let mut keys = vec![Reader::new(&self.block).bytes()?.to_vec(); positions.len()];
        let reader = &mut Reader::new(&self.block[self.tags.clone()]);
        let mut values = Vec::new();
        let end = positions.last().map_or(0, |last| last + 1);
        for _ in 0..reader.varint()? {
            let tag = reader.bytes()?;
            values.clear();
            for _ in 0..reader.count(2)? {
                values.push(reader.bytes()?);
            }
            let indices = packed::decode_start(&mut reader.clone(), self.series, end)?;
            packed::check(reader, self.series)?;
            for (key, at) in keys.iter_mut().zip(positions) {
                // The index 0 stands for a series without the tag.
                if let Some(index) = (*indices.get(*at).ok_or(NO_KEY)? as usize).checked_sub(1) {
                    let parts = [&b","[..], tag, b"=", values.get(index).ok_or(NO_KEY)?];
                    for part in parts.iter() {
                        key.extend_from_slice(part);
                    }
                }
            }
        }
        if keys.iter().all(|key| key::is_series_key(key)) { Ok(keys) } else { Err(NO_KEY) }
    }

    /// Finds the rows of some series that lie in the time range `within`. `positions` are the
    /// indices of these series in the measurement's list, in ascending order. Use
    /// [`EncodedColumn::decode_rows`] to get the values of the rows.
    ///
    /// # Errors
    /// The times break a rule of the format, or there is no such position.
    pub fn excerpt(
        &self,
        positions: &[usize],
        within: &Range<i64>,
    ) -> Result<Excerpt, DecodeError> {
        let reader = &mut Reader::new(&self.block[self.tags.end..]);
        let end = positions.last().map_or(0, |last| last + 1);
        // The counts need no validation here, because `new` has checked them.
        let counts = packed::decode_start(&mut reader.clone(), self.series, end)?;
        let counts =
            counts.get(..end).ok_or(DecodeError::Truncated)?.iter().map(|count| *count as usize);
        packed::check(reader, self.series)?;

        let mut rows = Vec::with_capacity(positions.len());
        let mut end = 0;
        for (at, count) in counts.clone().enumerate() {
            if positions.get(rows.len()) == Some(&at) {
                rows.push(end..end + count);
            }
            end += count;
        }

        let mut all = packed::decode_start(reader, self.rows, end)?;
        times::restore(&mut all, counts);
        let mut times = Vec::new();
        let is_time = |time| (MIN_TIME..=MAX_TIME).contains(time);
        for rows in &mut rows {
            let of = &all[rows.clone()];
            if !of.is_sorted_by(|a, b| a < b) || !of.iter().all(is_time) {
                return Err(DecodeError::Invalid("times do not ascend within a series"));
            }
            let before = |time: i64| rows.start + of.partition_point(|row_time| *row_time < time);
            *rows = before(within.start)..before(within.end.max(within.start));
            times.extend_from_slice(&all[rows.clone()]);
        }
        Ok(Excerpt { rows, times })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        batch::{Batch, Column, PartHeader, Selection, encode_part},
        id::FieldId,
        point::{Point, key::tags_of},
    };

    /// A part whose second measurement has these rows, each as its host and its value.
    fn part(rows: &[(u8, i64)], has_gaps: bool) -> EncodedBatch {
        let mut batch = Batch::new();
        batch.push(&Point::builder("a").field("n", 1_i64).at(0).unwrap());
        for (time, &(host, value)) in (0..).zip(rows) {
            let point = Point::builder("m").tag("host", format!("h {host}")).field("n", value);
            let point = if host % 3 == 0 { point } else { point.tag("a", format!("{}", host % 2)) };
            let point =
                point.field("f", (value % 999) as f64 / 10.0).field("r", value as f64 / 7e9);
            let point = point.field("b", value % 2 == 0).field("s", format!("{value}"));
            let is_left_out = has_gaps && value % 3 == 0;
            let point = if is_left_out { point } else { point.field("u", u64::from(host)) };
            batch.push(&point.at(time * time).unwrap());
        }
        let id = |_: &[u8], field: &[u8], _| Some(FieldId(field[0].into()));
        let bytes = encode_part(&batch, &PartHeader::default(), Selection::All, &id);
        EncodedBatch::parse(bytes.unwrap()).unwrap()
    }

    proptest! {
        #[test]
        fn an_excerpt_has_what_decoding_gives(
            rows in vec((0_u8..150, any::<i64>()), 1..400),
            hosts in vec(0_u8..150, 1..9),
            has_gaps: bool,
            from in -9_i64..900,
        ) {
            let part = part(&rows, has_gaps);
            let whole = part.decode().unwrap().measurements.remove(1);
            let counts: Vec<_> = whole.series.iter().map(|series| series.rows.len()).collect();
            let measurement = EncodedMeasurement::new(Bytes::copy_from_slice(part.block(b"m").unwrap())).unwrap();
            prop_assert_eq!(measurement.times().unwrap(), (counts.clone(), whole.times.clone()));
            let mut values: Vec<_> = hosts.iter().map(|host| format!(r"h\ {host}").into_bytes()).collect();
            values.sort();
            let is_wanted = |at: &usize| values.iter().any(|value| whole.series[*at].key.ends_with(value));
            let positions: Vec<_> = (0..counts.len()).filter(is_wanted).collect();
            prop_assert_eq!(&measurement.having(b"host", &values).unwrap(), &positions);
            prop_assert!(measurement.having(b"zone", &values).unwrap().is_empty());
            let keys: Vec<_> = positions.iter().map(|at| whole.series[*at].key.to_vec()).collect();
            prop_assert_eq!(measurement.keys(&positions).unwrap(), keys);
            let end = |count: usize| counts[..count].iter().sum::<usize>();
            let before = |at: usize, time| end(at) + (end(at)..end(at + 1)).filter(|row| whole.times[*row] < time).count();
            let rows: Vec<_> = positions.iter().map(|at| before(*at, from)..before(*at, 100_000)).collect();
            let excerpt = measurement.excerpt(&positions, &(from..100_000)).unwrap();
            let times: Vec<_> = rows.iter().cloned().flatten().map(|row| whole.times[row]).collect();
            prop_assert_eq!((&excerpt.rows, excerpt.times), (&rows, times));
            prop_assert_eq!(measurement.columns(|_| true).count(), whole.columns.len());
            for (at, column) in measurement.columns(|_| true) {
                let all = &whole.columns[at];
                let mut expected = Column::new(all.field, all.name.clone(), all.kind());
                for rows in &rows {
                    expected.extend(all, rows.clone());
                }
                prop_assert_eq!(column.decode_rows(&rows).unwrap(), expected);
            }
        }

        #[test]
        fn the_listed_tags_are_those_of_the_series(
            rows in vec((0_u8..150, any::<i64>()), 1..400),
            only_host: bool,
        ) {
            let part = part(&rows, false);
            let is_wanted = |key: &[u8]| !only_host || key == b"host";
            let whole = part.decode().unwrap().measurements.remove(1);
            let tags = whole.series.iter().flat_map(|series| tags_of(&series.key));
            let expected: BTreeSet<_> =
                tags.filter(|(key, _)| is_wanted(key)).map(|(key, value)| (key.to_vec(), value.to_vec())).collect();

            let block = Bytes::copy_from_slice(part.block(b"m").unwrap());
            let mut found = BTreeSet::new();
            let note = |key: &[u8], value: &[u8]| _ = found.insert((key.to_vec(), value.to_vec()));
            EncodedMeasurement::new(block).unwrap().for_each_tag(is_wanted, note).unwrap();
            prop_assert_eq!(found, expected);
        }

        #[test]
        fn a_damaged_measurement_is_refused_or_can_be_read(
            rows in vec((0_u8..9, any::<i64>()), 1..20),
            (at, byte) in any::<(prop::sample::Index, u8)>(),
        ) {
            let mut block = part(&rows, true).block(b"m").unwrap().to_vec();
            *at.get_mut(&mut block) = byte;
            let Ok(measurement) = EncodedMeasurement::new(block.into()) else { return Ok(()) };
            let _ = (measurement.having(b"a", &[b"1".to_vec()]), measurement.times());
            let _ = measurement.keys(&[0, 5]);
            let _ = measurement.for_each_tag(|_| true, |_, _| {});
            let Ok(Excerpt { rows, times }) = measurement.excerpt(&[0, 2], &(1..99)) else { return Ok(()) };
            for column in measurement.columns(|_| true).filter_map(|(_, column)| column.decode_rows(&rows).ok()) {
                prop_assert_eq!(column.values.len(), times.len());
            }
        }
    }
}
