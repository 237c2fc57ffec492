//! Walks the series in a range of keys of InfluxDB's files, and counts the values of their fields.
//! The *survey* is the first pass over the files, before anything is copied.
//!
//! Invariant: the survey and every later count use [`count_column`], so the same values always
//! give the same counts and fingerprints, however InfluxDB has divided them into blocks.

use std::sync::{Arc, atomic::AtomicBool};

use quorate_influx_files::{Block, Column, Error as FileError, Keys, OpenSet, SeriesName, Values};
use quorate_protocol::{point::key::series_key, schema::FieldType};
use serde::{Deserialize, Serialize};

use crate::{files::check_stop, ids, names::fix_tag};

/// The columns in a range of keys. A *column* is one field of one series.
pub(crate) struct KeyRangeColumns {
    keys: Keys,
    /// The last key of the range, if it has an end.
    last: Option<Box<[u8]>>,
    /// The key of the series of the latest column.
    series: Vec<u8>,
    /// A column that was read ahead, and is returned by the next call.
    read_ahead: Option<Column>,
}

impl KeyRangeColumns {
    pub(crate) fn new(
        open: &Arc<OpenSet>,
        first: &[u8],
        last: Option<&[u8]>,
    ) -> Result<Self, FileError> {
        let keys = open.keys(first)?;
        Ok(Self { keys, last: last.map(Box::from), series: Vec::new(), read_ahead: None })
    }

    /// The next column, with the name of its series if that differs from the one before.
    pub(crate) fn next(&mut self) -> Result<Option<(Column, Option<SeriesName>)>, FileError> {
        let Some(column) = self.take()? else { return Ok(None) };
        if column.series() == self.series {
            return Ok(Some((column, None)));
        }

        column.series().clone_into(&mut self.series);
        let name = SeriesName::parse(&self.series);
        Ok(Some((column, Some(name))))
    }

    /// The next column, unless it belongs to another series.
    pub(crate) fn next_of_series(&mut self) -> Result<Option<Column>, FileError> {
        self.read_ahead = self.take()?;
        Ok(self.read_ahead.take_if(|column| column.series() == self.series))
    }

    fn take(&mut self) -> Result<Option<Column>, FileError> {
        if let Some(column) = self.read_ahead.take() {
            return Ok(Some(column));
        }
        let column = self.keys.next_column()?;
        Ok(column.filter(|column| self.last.as_deref().is_none_or(|last| column.key() <= last)))
    }
}

/// Statistics of the values of one type that a field has in some series.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FieldCount {
    /// The field's name in InfluxDB.
    pub(crate) field: Arc<[u8]>,
    pub(crate) kind: FieldType,
    /// The number of series that have such values.
    pub(crate) columns: u32,
    pub(crate) values: u64,
    pub(crate) first: i64,
    pub(crate) last: i64,
    /// A checksum of the counts: the wrapping sum of the id of each value's column.
    pub(crate) census: u64,
    /// The sum of a hash of each value, with its series, field and time.
    pub(crate) fingerprint: u64,
}

impl FieldCount {
    fn add(&mut self, other: &Self) {
        self.columns = self.columns.saturating_add(other.columns);
        self.values += other.values;
        self.first = self.first.min(other.first);
        self.last = self.last.max(other.last);
        self.census = self.census.wrapping_add(other.census);
        self.fingerprint = self.fingerprint.wrapping_add(other.fingerprint);
    }

    /// Adds this count to the entry for the same field and type in a sorted list, or inserts it
    /// there.
    pub(crate) fn merge_into(self, counts: &mut Vec<Self>) {
        let key = (&self.field, self.kind);
        match counts.binary_search_by(|count| (&count.field, count.kind).cmp(&key)) {
            Ok(position) => counts[position].add(&self),
            Err(position) => counts.insert(position, self),
        }
    }
}

/// Identifies the series that these tags get in a measurement of Quorate.
pub(crate) fn series_id(measurement: &[u8], tags: &[(Vec<u8>, Vec<u8>)]) -> u64 {
    let key = series_key(measurement, tags).or_else(|_| {
        let fixed: Vec<_> =
            tags.iter().map(|(key, value)| (fix_tag(key), fix_tag(value))).collect();
        series_key(measurement, &fixed)
    });
    // The cluster cannot store a series with an invalid key, so all such series count as one
    // missing series.
    ids::series(&key.unwrap_or_default())
}

/// Reads a column to its end, and returns a count for each type that it has.
pub(crate) fn count_column(
    column: &mut Column,
    series: u64,
    block: &mut Block,
    stop: &AtomicBool,
) -> Result<Vec<FieldCount>, FileError> {
    let field: Arc<[u8]> = column.field().into();
    let id = ids::column(series, &field);
    let mut counts = Vec::new();

    while column.next_block(block)? {
        check_stop(stop)?;
        let Some(&first) = block.times.first() else { continue };
        let Some(&last) = block.times.last() else { continue };
        let values = block.times.len() as u64;
        let count = FieldCount {
            field: Arc::clone(&field),
            kind: kind_of(&block.values),
            columns: u32::from(counts.is_empty()),
            values,
            first,
            last,
            census: id.wrapping_mul(values),
            fingerprint: block.fingerprint(id),
        };
        count.merge_into(&mut counts);
    }
    Ok(counts)
}

const fn kind_of(values: &Values) -> FieldType {
    match values {
        Values::Float(_) => FieldType::Float,
        Values::Integer(_) => FieldType::Integer,
        Values::Unsigned(_) => FieldType::Unsigned,
        Values::Boolean(_) => FieldType::Boolean,
        Values::String(_) => FieldType::String,
    }
}
