//! `Serialize` for rows and errors, in the form that a web service can pass on.
//!
//! Invariants: every row can be serialised, whatever it holds. Maps state their length, and have no key twice.

use std::borrow::Cow;

use quorate_protocol::point::ValueRef;
use serde::{Serialize, Serializer, ser::SerializeStruct};

use super::row::Row;
use crate::error::Error;

/// Serialises a value without its type, and `None` as a null.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct PlainValue<'a>(pub Option<ValueRef<'a>>);

impl Serialize for PlainValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Some(ValueRef::Float(value)) if value.is_finite() => serializer.serialize_f64(value),
            Some(ValueRef::Float(_)) | None => serializer.serialize_none(),
            Some(ValueRef::Integer(value)) => serializer.serialize_i64(value),
            Some(ValueRef::Unsigned(value)) => serializer.serialize_u64(value),
            Some(ValueRef::Boolean(value)) => serializer.serialize_bool(value),
            Some(ValueRef::String(text)) => {
                serializer.serialize_str(&String::from_utf8_lossy(text))
            }
        }
    }
}

/// A map in the order of its entries.
struct Map<'a, V>(Vec<(Cow<'a, str>, V)>);

impl<'a, V> Map<'a, V> {
    /// Sorts the entries by name, and keeps the first of each name.
    fn sorted(mut entries: Vec<(Cow<'a, str>, V)>) -> Self {
        entries.sort_by(|one, other| one.0.cmp(&other.0));
        entries.dedup_by(|later, first| later.0 == first.0);
        Self(entries)
    }
}

impl<V: Serialize> Serialize for Map<'_, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (&**name, value)))
    }
}

/// A row has four members, and its tags and fields are sorted by name. In JSON:
///
/// ```json
/// {"measurement": "cpu", "time": "2024-05-01T12:00:00.5Z", "tags": {"host": "a"}, "fields": {"cores": 8, "usage": 12.5}}
/// ```
///
/// - The time is text in RFC 3339 and UTC, with as many decimals as it needs. As a number, it would be rounded by JavaScript.
/// - Integers are exact numbers of 64 bits. JavaScript rounds those beyond 2^53 when it parses them.
/// - Quorate neither stores nor computes NaN or infinities. In a row that you have made yourself, they become null.
/// - A tag or field that the row lacks is left out. A null in an answer of InfluxQL stays a null.
/// - In an answer of InfluxQL, `tags` has those of `GROUP BY`, and `fields` has all columns but the time.
/// - Bytes that are not UTF-8 become U+FFFD.
impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tags = self.tags().iter().map(|(name, value)| (Cow::Borrowed(name), value));
        let values = self.fields().map(|(name, value)| (name, PlainValue(Some(value))));
        let fields = values.chain(self.nulls().map(|name| (name, PlainValue(None))));
        let mut row = serializer.serialize_struct("Row", 4)?;
        row.serialize_field("measurement", self.measurement())?;
        row.serialize_field("time", &rfc3339(self.time()))?;
        row.serialize_field("tags", &Map::sorted(tags.collect()))?;
        row.serialize_field("fields", &Map::sorted(fields.collect()))?;
        row.end()
    }
}

/// An error has the name of its [code](Error::code), its text, and whether it is [retryable](Error::retryable). The text
/// may name nodes and their addresses. In JSON:
///
/// ```json
/// {"code": "ShuttingDown", "message": "...", "retryable": false}
/// ```
impl Serialize for Error {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut error = serializer.serialize_struct("Error", 3)?;
        error.serialize_field("code", self.code().name())?;
        error.serialize_field("message", &self.to_string())?;
        error.serialize_field("retryable", &self.retryable())?;
        error.end()
    }
}

/// A time in UTC. The date follows Howard Hinnant's `civil_from_days`, whose years begin in March.
fn rfc3339(ns: i64) -> String {
    let (seconds, fraction) = (ns.div_euclid(1_000_000_000), ns.rem_euclid(1_000_000_000));
    // These are the days since the year 0, so they are positive for every time.
    let (days, clock) = (seconds.div_euclid(86_400) + 719_468, seconds.rem_euclid(86_400));
    let (era, of_era) = (days / 146_097, days % 146_097);
    let year = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let month = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month + 2) / 5 + 1;
    let (year, month) = (400 * era + year + i64::from(month >= 10), (month + 2) % 12 + 1);
    let (hour, minute, second) = (clock / 3_600, clock / 60 % 60, clock % 60);
    let text =
        format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{fraction:09}");
    format!("{}Z", text.trim_end_matches('0').trim_end_matches('.'))
}
