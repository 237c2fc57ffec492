//! A single row of a series, as a view into the columns that a query or a subscription returns.
//!
//! Invariant: the rows of a series share its columns and its parsed tags, so making a row copies no
//! value.

use std::{
    any::type_name, borrow::Cow, fmt, ops::Range, str::FromStr, sync::Arc, time::SystemTime,
};

use bytes::Bytes;
use quorate_protocol::{
    point::{ValueRef, key::SeriesName, time::system_time},
    rows::Rows,
};

use super::{tags::Tags, value::FromValue};
use crate::error::{Explanation, RowError, RowErrorKind};

/// The number of characters of a value that an error message shows.
const MAX_SHOWN_CHARS: usize = 60;

#[derive(Debug)]
struct TaggedSeriesRows {
    key: Bytes,
    tags: Tags,
    rows: Rows,
    /// Whether a lookup by name searches both the tags and the fields. This is set for InfluxQL
    /// results, in which a tag may be a column.
    is_mixed: bool,
    /// False for an InfluxQL result without times, such as that of `SHOW DATABASES`.
    has_times: bool,
}

/// The tags and fields of one series at one time. [`Client::query_as`](crate::Client::query_as)
/// returns such rows.
///
/// A row keeps the other rows of its series and shard group in memory. To keep only a few rows of a
/// large result, copy their values, for example into a [`FromRow`](trait@crate::FromRow) type.
///
/// A row implements [`Serialize`](#impl-Serialize-for-Row), so that a web service can pass it on.
#[derive(Clone)]
pub struct Row {
    series: Arc<TaggedSeriesRows>,
    index: usize,
}

/// The rows of one series, in order of time. [`Row::split`] returns this iterator.
#[derive(Clone, Debug)]
pub struct RowIter {
    series: Arc<TaggedSeriesRows>,
    indexes: Range<usize>,
}

impl Iterator for RowIter {
    type Item = Row;

    fn next(&mut self) -> Option<Row> {
        self.indexes.next().map(|index| Row { series: Arc::clone(&self.series), index })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.indexes.size_hint()
    }
}

impl DoubleEndedIterator for RowIter {
    fn next_back(&mut self) -> Option<Row> {
        self.indexes.next_back().map(|index| Row { series: Arc::clone(&self.series), index })
    }
}

impl ExactSizeIterator for RowIter {}

impl Row {
    /// Splits the columns of a series into rows. [`RowStream`](super::RowStream) and
    /// [`StoredBatch::series`](crate::subscribe::StoredBatch::series) return such keys and columns.
    #[must_use]
    pub fn split(key: Bytes, rows: Rows) -> RowIter {
        Self::rows_of(key, rows, false, true)
    }

    /// Splits the columns of an InfluxQL result into rows. Unlike with [`Self::split`], these rows
    /// look up a name among both their tags and their fields. The reason is that InfluxQL returns a
    /// tag as a column, unless the query groups by that tag.
    #[doc(hidden)]
    #[must_use]
    pub fn split_answer(key: Bytes, rows: Rows) -> RowIter {
        Self::rows_of(key, rows, true, true)
    }

    /// Like [`Self::split_answer`], for an answer without times.
    #[doc(hidden)]
    #[must_use]
    pub fn split_list(key: Bytes, rows: Rows) -> RowIter {
        Self::rows_of(key, rows, true, false)
    }

    fn rows_of(key: Bytes, rows: Rows, is_mixed: bool, has_times: bool) -> RowIter {
        let tags = Tags::parse(&key);
        let indexes = 0..rows.len();
        RowIter {
            series: Arc::new(TaggedSeriesRows { key, tags, rows, is_mixed, has_times }),
            indexes,
        }
    }

    /// The canonical key of the series, such as `cpu,host=a`.
    #[must_use]
    pub fn series_key(&self) -> &Bytes {
        &self.series.key
    }

    /// The name of the measurement.
    #[must_use]
    pub fn measurement(&self) -> &str {
        self.series.tags.measurement()
    }

    /// The time, in ns since the Unix epoch.
    #[must_use]
    pub fn time(&self) -> i64 {
        self.series.rows.times[self.index]
    }

    /// The time, as a `SystemTime`.
    #[must_use]
    pub fn system_time(&self) -> SystemTime {
        system_time(self.time())
    }

    /// The time, in ns since the Unix epoch, as an unsigned number.
    ///
    /// # Errors
    /// If the time is before 1970.
    pub fn unsigned_time(&self) -> Result<u64, RowError> {
        u64::try_from(self.time()).map_err(|_| {
            let detail =
                Explanation::with_remedy("the time is before 1970", "read it as i64 or SystemTime");
            self.error(RowErrorKind::InvalidTime, "time", detail)
        })
    }

    /// All tags of the series.
    #[must_use]
    pub fn tags(&self) -> &Tags {
        &self.series.tags
    }

    /// The value of a tag, if the series has that tag.
    #[must_use]
    pub fn tag(&self, name: &str) -> Option<&str> {
        let in_column = || self.series.is_mixed.then(|| self.column(name)?.as_str())?;
        self.series.tags.get(name).or_else(in_column)
    }

    /// Parses the value of a tag.
    ///
    /// # Errors
    /// If the series lacks the tag, or its value cannot be parsed.
    pub fn parse_tag<T: FromStr>(&self, name: &str) -> Result<T, RowError> {
        self.parse_optional_tag(name)?.ok_or_else(|| {
            let advice = match self.field(name) {
                Some(_) => "it is a field, so read it as one",
                None => "read it as an Option if some series lack it",
            };
            self.error(
                RowErrorKind::MissingTag,
                name,
                Explanation::with_remedy(format!("there is no tag {name:?}"), advice),
            )
        })
    }

    /// Parses the value of a tag, if the series has that tag.
    ///
    /// # Errors
    /// If the value is not UTF-8, or cannot be parsed.
    pub fn parse_optional_tag<T: FromStr>(&self, name: &str) -> Result<Option<T>, RowError> {
        let Some(text) = self.tag(name) else { return Ok(None) };
        // `Tags` has replaced invalid UTF-8 with U+FFFD. Reject such a value, because two different
        // series could look alike.
        let is_replaced = text.contains(char::REPLACEMENT_CHARACTER)
            && !self.series.is_mixed
            && SeriesName::parse(&self.series.key).tag(name.as_bytes()) != Some(text.as_bytes());
        let reason = match text.parse() {
            _ if is_replaced => "is not UTF-8".to_owned(),
            Ok(value) => return Ok(Some(value)),
            Err(_) => format!("cannot be parsed as {}", type_name::<T>()),
        };
        let detail = format!(
            "tag {name:?} is {}, which {reason}",
            display_value(ValueRef::String(text.as_bytes()))
        );
        Err(self.error(RowErrorKind::InvalidTag, name, detail))
    }

    /// The names and values of all fields that this row has.
    pub fn fields(&self) -> impl Iterator<Item = (Cow<'_, str>, ValueRef<'_>)> {
        let columns = self.series.rows.columns.iter();
        columns.filter_map(|column| {
            Some((String::from_utf8_lossy(&column.name), column.get(self.index)?))
        })
    }

    /// The raw names of the fields, with their values. Only a row of an InfluxQL result has null
    /// values.
    pub(super) fn cells(&self) -> impl Iterator<Item = (&[u8], Option<ValueRef<'_>>)> {
        let columns = self.series.rows.columns.iter();
        let cells = columns.map(|column| (&column.name[..], column.get(self.index)));
        cells.filter(|(_, value)| self.series.is_mixed || value.is_some())
    }

    pub(super) fn has_time(&self) -> bool {
        self.series.has_times
    }

    /// The value of a field, if this row has that field.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<ValueRef<'_>> {
        let in_tags = || self.series.is_mixed.then(|| self.series.tags.get(name))?;
        self.column(name).or_else(|| Some(ValueRef::String(in_tags()?.as_bytes())))
    }

    fn column(&self, name: &str) -> Option<ValueRef<'_>> {
        let columns = self.series.rows.columns.iter();
        columns.filter(|column| column.name == name).find_map(|column| column.get(self.index))
    }

    /// Converts the value of a field.
    ///
    /// # Errors
    /// If the row lacks the field, or its value does not fit the type.
    pub fn get<T: FromValue>(&self, name: &str) -> Result<T, RowError> {
        self.get_optional(name)?.ok_or_else(|| {
            let names: Vec<_> = self.fields().map(|(name, _)| name).collect();
            let facts = format!("there is no field {name:?}, and the row has {names:?}");
            let advice = match self.tag(name) {
                Some(_) => "it is a tag, so read it as one",
                None => "read it as an Option if some rows lack it",
            };
            self.error(RowErrorKind::MissingField, name, Explanation::with_remedy(facts, advice))
        })
    }

    /// Converts the value of a field, if this row has that field.
    ///
    /// # Errors
    /// If the value does not fit the type.
    pub fn get_optional<T: FromValue>(&self, name: &str) -> Result<Option<T>, RowError> {
        let Some(value) = self.field(name) else { return Ok(None) };
        T::from_value(value).map(Some).ok_or_else(|| {
            let kind = value.field_type().name();
            let value = display_value(value);
            let detail = format!(
                "field {name:?} has the {kind} value {value}, but the type expects {}",
                T::EXPECTED
            );
            self.error(RowErrorKind::InvalidField, name, detail)
        })
    }

    fn error(&self, kind: RowErrorKind, name: &str, why: impl Into<Explanation>) -> RowError {
        let Explanation { facts: detail, advice, .. } = why.into();
        let series = String::from_utf8_lossy(&self.series.key).into_owned();
        RowError { kind, name: name.to_owned(), series, time: self.time(), detail, advice }
    }
}

/// Formats a value for an error message. A string is quoted and shortened.
fn display_value(value: ValueRef<'_>) -> String {
    let ValueRef::String(bytes) = value else { return value.to_string() };
    let text = String::from_utf8_lossy(bytes);
    match text.char_indices().nth(MAX_SHOWN_CHARS) {
        Some((end, _)) => format!("{:?}...", &text[..end]),
        None => format!("{text:?}"),
    }
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Row")
            .field("series", self.series_key())
            .field("time", &self.time())
            .field("fields", &self.fields().collect::<Vec<_>>())
            .finish()
    }
}
