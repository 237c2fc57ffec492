//! `Serialize` for the results of reads and for errors, in the form that a web service can pass on.
//!
//! Invariants: every row can be serialised, whatever it holds. Every serialised map, such as that
//! of the tags, tells the serialiser its length in advance and has no duplicate keys.

use std::{borrow::Cow, fmt::Write};

use quorate_protocol::{
    aggregate::{FieldWindows, Function, Partial},
    point::{Value, ValueRef},
};
use serde::{
    Serialize, Serializer,
    ser::{Error as _, SerializeStruct},
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use super::{Affected, Row, RowIter, SeriesWindows, Tags};
use crate::{
    error::Error,
    subscribe::{Event, Gap, GapReason, StoredBatch},
};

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
            Some(ValueRef::String(text)) => serializer.serialize_str(&lossless_text(text)),
        }
    }
}

/// A map that is serialised in the order of its entries.
struct SerializeInOrder<'a, V>(Vec<(Cow<'a, str>, V)>);

impl<'a, V> SerializeInOrder<'a, V> {
    /// Sorts the entries by name, and keeps the first of each name.
    fn sorted(mut entries: Vec<(Cow<'a, str>, V)>) -> Self {
        entries.sort_by(|one, other| one.0.cmp(&other.0));
        entries.dedup_by(|later, first| later.0 == first.0);
        Self(entries)
    }
}

impl<V: Serialize> Serialize for SerializeInOrder<'_, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (&**name, value)))
    }
}

/// Converts bytes to text so that different bytes never give the same text. A byte that is not
/// UTF-8 becomes U+FFFD and two hexadecimal digits, and a real U+FFFD is doubled. An escape such as
/// `\xff` would be ambiguous, because those four characters are also a valid name, and valid names
/// must stay unchanged.
fn lossless_text(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes)
        && !text.contains('\u{fffd}')
    {
        return Cow::Borrowed(text);
    }
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text.push_str(&chunk.valid().replace('\u{fffd}', "\u{fffd}\u{fffd}"));
        for byte in chunk.invalid() {
            let _ = write!(text, "\u{fffd}{byte:02x}");
        }
    }
    Cow::Owned(text)
}

fn measurement(tags: &Tags) -> Cow<'_, str> {
    match tags.binary() {
        Some(name) => Cow::Owned(lossless_text(&name.measurement).into_owned()),
        None => lossless_text(tags.measurement().as_bytes()),
    }
}

fn tag_map(tags: &Tags) -> SerializeInOrder<'_, Cow<'_, str>> {
    let owned = |bytes: &[u8]| Cow::Owned(lossless_text(bytes).into_owned());
    SerializeInOrder::sorted(match tags.binary() {
        Some(name) => name.tags.iter().map(|(name, value)| (owned(name), owned(value))).collect(),
        None => tags
            .iter()
            .map(|(name, value)| (lossless_text(name.as_bytes()), lossless_text(value.as_bytes())))
            .collect(),
    })
}

/// A row has four members, and its tags and fields are sorted by name. In JSON:
///
/// ```json
/// {"measurement": "cpu", "time": "2024-05-01T12:00:00.5Z", "tags": {"host": "a"}, "fields": {"cores": 8, "usage": 12.5}}
/// ```
///
/// - The time is text in RFC 3339 and UTC, with as many decimals as it needs. As a number, it would
///   be rounded by JavaScript.
/// - Integers are exact numbers of 64 bits. JavaScript rounds those beyond 2^53 when it parses
///   them.
/// - Quorate neither stores nor computes NaN or infinities. In a row that you have made yourself,
///   they become null.
/// - A tag or field that the row lacks is left out. A null in an answer of InfluxQL stays a null.
/// - In an InfluxQL result, `tags` has the tags of `GROUP BY`, and `fields` has all columns but the
///   time.
/// - A row of an answer without times, such as that of `SHOW DATABASES`, has no `time`.
/// - A byte that is not UTF-8 becomes U+FFFD and two hexadecimal digits, and a real U+FFFD is
///   doubled. So different names and values stay different. InfluxQL, however, cannot read fields
///   and tag keys whose names are not UTF-8, and `SHOW ... CARDINALITY` counts groups together if
///   their tag values differ only in such bytes.
impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields: Vec<_> =
            self.cells().map(|(name, value)| (lossless_text(name), PlainValue(value))).collect();
        // A field with several types has one column for each type, and at most one of them has a
        // value in this row. Sort the values before the nulls, because `SerializeInOrder::sorted`
        // keeps only the first entry of each name.
        fields.sort_by_key(|(_, value)| value.0.is_none());
        let mut row = serializer.serialize_struct("Row", 3 + usize::from(self.has_time()))?;
        row.serialize_field("measurement", &measurement(self.tags()))?;
        if self.has_time() {
            row.serialize_field("time", &SerializeUtcTime(self.time()))?;
        } else {
            row.skip_field("time")?;
        }
        row.serialize_field("tags", &tag_map(self.tags()))?;
        row.serialize_field("fields", &SerializeInOrder::sorted(fields))?;
        row.end()
    }
}

/// Serialises the remaining rows as a list. `Row::split(key, rows)` can therefore be used to
/// serialise a series that came in columns.
impl Serialize for RowIter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.clone())
    }
}

/// Serialises the measurement and the tags in the same form as a [`Row`] does. In JSON:
///
/// ```json
/// {"measurement": "cpu", "tags": {"host": "a"}}
/// ```
impl Serialize for Tags {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut series = serializer.serialize_struct("Tags", 2)?;
        series.serialize_field("measurement", &measurement(self))?;
        series.serialize_field("tags", &tag_map(self))?;
        series.end()
    }
}

/// Each window has its start and all aggregates. Times and values have the form that they have in a
/// [`Row`]. In JSON:
///
/// ```json
/// {"measurement": "cpu", "tags": {"host": "a"}, "fields": [{"name": "cores", "windows": [
///   {"time": "2024-05-01T12:00:00Z", "count": 2, "sum": 12, "min": 4, "max": 8, "mean": 6.0, "first": 8, "last": 4}
/// ]}]}
/// ```
///
/// An aggregate is null if it is not defined for the field's type, like the sum of strings, or if
/// it overflows that type. The fields form a list, because a name occurs once for each type that it
/// has.
impl Serialize for SeriesWindows {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tags = Tags::parse(&self.key);
        let mut series = serializer.serialize_struct("SeriesWindows", 3)?;
        series.serialize_field("measurement", &measurement(&tags))?;
        series.serialize_field("tags", &tag_map(&tags))?;
        series.serialize_field(
            "fields",
            &self.fields.iter().map(SerializeField).collect::<Vec<_>>(),
        )?;
        series.end()
    }
}

struct SerializeField<'a>(&'a FieldWindows);

impl Serialize for SerializeField<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut field = serializer.serialize_struct("Field", 2)?;
        field.serialize_field("name", &lossless_text(&self.0.name))?;
        field.serialize_field(
            "windows",
            &self.0.windows.iter().map(SerializeWindow).collect::<Vec<_>>(),
        )?;
        field.end()
    }
}

struct SerializeWindow<'a>(&'a (i64, Partial));

impl Serialize for SerializeWindow<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        const FUNCTIONS: [(&str, Function); 7] = [
            ("count", Function::Count),
            ("sum", Function::Sum),
            ("min", Function::Min),
            ("max", Function::Max),
            ("mean", Function::Mean),
            ("first", Function::First),
            ("last", Function::Last),
        ];
        let (start, partial) = self.0;
        let mut window = serializer.serialize_struct("Window", 1 + FUNCTIONS.len())?;
        window.serialize_field("time", &SerializeUtcTime(*start))?;
        for (name, function) in FUNCTIONS {
            let value = partial.result(function).ok().flatten();
            window.serialize_field(name, &PlainValue(value.as_ref().map(Value::as_ref)))?;
        }
        window.end()
    }
}

/// Serialises the four fields by name. In JSON:
///
/// ```json
/// {"policy": "default", "measurement": "cpu", "series": 1, "values": 6}
/// ```
impl Serialize for Affected {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut affected = serializer.serialize_struct("Affected", 4)?;
        affected.serialize_field("policy", &self.policy)?;
        affected.serialize_field("measurement", &lossless_text(&self.measurement))?;
        affected.serialize_field("series", &self.series)?;
        affected.serialize_field("values", &self.values)?;
        affected.end()
    }
}

/// An event has one member, which names its kind: `{"batch": ...}` with a [`StoredBatch`], or
/// `{"gap": ...}` with a [`Gap`].
impl Serialize for Event {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Batch(batch) => serializer.serialize_newtype_variant("Event", 0, "batch", batch),
            Self::Gap(gap) => serializer.serialize_newtype_variant("Event", 1, "gap", gap),
        }
    }
}

/// A batch is serialised as a list with one [`Row`] for each row that passes the subscription's
/// filter. A malformed batch cannot be serialised.
impl Serialize for StoredBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let series = self.series().map_err(S::Error::custom)?;
        series
            .flat_map(|(key, rows)| Row::split(key, rows))
            .collect::<Vec<_>>()
            .serialize(serializer)
    }
}

/// The reason is `slow` or `unknown`, and `missed` is null if the number is not known. In JSON:
///
/// ```json
/// {"shard": 7, "reason": "slow", "missed": 3}
/// ```
impl Serialize for Gap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let reason = match self.reason {
            GapReason::Slow => "slow",
            GapReason::Unknown => "unknown",
        };
        let mut gap = serializer.serialize_struct("Gap", 3)?;
        gap.serialize_field("shard", &self.shard.0)?;
        gap.serialize_field("reason", reason)?;
        gap.serialize_field("missed", &self.missed)?;
        gap.end()
    }
}

/// An error has the name of its [code](Error::code), its text, and whether it is
/// [retryable](Error::retryable). The text may name nodes and their addresses. In JSON:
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

/// A time in ns, which is serialised as text in UTC.
struct SerializeUtcTime(i64);

impl Serialize for SerializeUtcTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let time =
            OffsetDateTime::from_unix_timestamp_nanos(self.0.into()).map_err(S::Error::custom)?;
        serializer.serialize_str(&time.format(&Rfc3339).map_err(S::Error::custom)?)
    }
}
