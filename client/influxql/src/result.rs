//! The answer of a statement is a stream of chunks. Each chunk has some rows of one series or, on
//! request, many short series.
//!
//! Invariants: the chunks of a series are consecutive. A stream that ends without an error is
//! complete, and nothing follows an error. Dropping a stream cancels its work, on the nodes too.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;

use crate::{
    column::{Column, capacity_bytes},
    error::Error,
    zone::Tz,
};

/// The most rows in a chunk of a `SELECT`.
pub(crate) const CHUNK_ROWS: usize = 10_000;

/// The column of `SHOW SUBSCRIPTIONS` whose values are lists. A column has only scalars, so it
/// holds their JSON as text.
pub(crate) const DESTINATIONS: &str = "destinations";

/// The answer to one statement. It has no chunks if there are no series.
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream ends
/// the query; a statement that changes something may then have taken effect in whole or in part.
pub type Chunks = BoxStream<'static, Result<Chunk, Error>>;

/// The name, tags and columns that all chunks of a series share. Bytes that are not UTF-8 are
/// replaced by U+FFFD here, as in InfluxDB's JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Series {
    /// The measurement. Some lists, such as that of `SHOW SERIES`, have no name.
    pub name: Option<String>,
    /// The keys and values of the tags of `GROUP BY`, ordered by key. A tag that the series lacks
    /// has an empty value.
    pub tags: Vec<(String, String)>,
    /// The names of the columns. If the chunks have times, the first name is that of the times.
    pub columns: Arc<[String]>,
    /// The zone of `tz()`, in which times are written as text. Without it, they are written in UTC.
    pub zone: Option<Tz>,
}

/// Some rows of one series.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Chunk {
    /// The series.
    pub series: Arc<Series>,
    /// Whether the chunk before this one belongs to the same series.
    pub continues: bool,
    /// The time of each row, in nanoseconds since the Unix epoch. Lists have no times.
    pub times: Option<Vec<i64>>,
    /// The other columns, which all have the same length.
    pub columns: Vec<Column>,
    /// Further series that begin within these rows. There are none without
    /// [`Context::shares_chunks`](crate::Context::shares_chunks).
    pub later: LaterSeries,
}

/// The series that follow the first one in a chunk. Each is complete, and differs from it only in
/// the values of its tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LaterSeries {
    /// The first row of each series.
    starts: Vec<usize>,
    /// The concatenated tag values of all series. Every series has the same number of values.
    values: String,
    /// The end of each value within `values`.
    ends: Vec<usize>,
    /// The measurement and the tag values of the first series, if one of them is not UTF-8. They
    /// are kept here, because a new member of [`Chunk`] or [`Series`] would break the programs that
    /// build those.
    exact: Vec<Bytes>,
}

impl LaterSeries {
    /// Adds a series that begins at this row.
    pub(crate) fn push(&mut self, start: usize, values: impl Iterator<Item: AsRef<[u8]>>) {
        self.starts.push(start);
        for value in values {
            self.values.push_str(&String::from_utf8_lossy(value.as_ref()));
            self.ends.push(self.values.len());
        }
    }

    /// Keeps the exact bytes of the first series' measurement and tag values, if any of them is not
    /// UTF-8.
    pub(crate) fn keep_exact(&mut self, name: &[u8], values: &[Bytes]) {
        let all = std::iter::once(name).chain(values.iter().map(|value| &value[..]));
        if all.clone().any(|bytes| str::from_utf8(bytes).is_err()) {
            self.exact = all.map(Bytes::copy_from_slice).collect();
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.starts.len()
    }

    pub(crate) const fn bytes(&self) -> usize {
        capacity_bytes(&self.starts) + self.values.capacity() + capacity_bytes(&self.ends)
    }

    /// The first row of the series with this number.
    pub(crate) fn start(&self, number: usize) -> Option<usize> {
        self.starts.get(number).copied()
    }

    /// Gives `series` the tags of the series with this number.
    pub(crate) fn describe(&self, number: usize, series: &mut Series) {
        let first = number * self.ends.len() / self.len().max(1);
        let mut start = first.checked_sub(1).map_or(0, |before| self.ends[before]);
        for ((_, value), end) in series.tags.iter_mut().zip(&self.ends[first..]) {
            self.values[start..*end].clone_into(value);
            start = *end;
        }
    }
}

impl Chunk {
    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.times.as_ref().map_or_else(|| self.columns.first().map_or(0, Column::len), Vec::len)
    }

    /// Whether there are no rows. Such a chunk stands for a list that has column names only.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The measurement of the first series, as it is stored.
    pub(crate) fn exact_name(&self) -> Option<&[u8]> {
        self.series.name.as_deref().map(|name| self.exact(0, name))
    }

    /// The tags of the first series, with their values as they are stored.
    pub(crate) fn exact_tags(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let tags = self.series.tags.iter().enumerate();
        tags.map(move |(at, (key, value))| (key.as_bytes(), self.exact(1 + at, value)))
    }

    /// Returns the stored bytes behind a text of the series. If the application has changed that
    /// text, it returns the changed text.
    fn exact<'a>(&'a self, at: usize, text: &'a str) -> &'a [u8] {
        match self.later.exact.get(at) {
            Some(bytes) if String::from_utf8_lossy(bytes) == text => &bytes[..],
            _ => text.as_bytes(),
        }
    }
}
