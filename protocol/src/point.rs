//! Points: what an application writes, one measurement at one instant.
//!
//! Invariant: every [`Point`] is valid. It has a canonical series key, at least one field, only
//! finite floats, no duplicate name, and a time that the whole system can represent. Its canonical
//! line (see [`text`]) parses back to the same point. So batches accept points without further
//! checks. Applications build them with [`Point::builder`].

use std::{ops::Range, time::SystemTime};

use bytes::Bytes;

use crate::schema::FieldType;

#[doc(hidden)]
pub mod digits;
pub mod key;
pub mod text;
pub mod time;
mod value;

pub use self::value::{Value, ValueRef};

/// The earliest time of a point, nanoseconds since the Unix epoch.
pub const MIN_TIME: i64 = i64::MIN + 2;
/// The latest time of a point, nanoseconds since the Unix epoch.
pub const MAX_TIME: i64 = i64::MAX - 1;
/// The maximum length of a series key, in bytes. The limit also applies to the sum of the key, a
/// field's name and [`FIELD_SEPARATOR_LEN`].
pub const MAX_KEY_LEN: usize = 65_535;
/// The bytes that count towards the key limit for the separator between a series key and a field's
/// name.
pub const FIELD_SEPARATOR_LEN: usize = 4;
/// The longest string value, in bytes.
pub const MAX_STRING_LEN: usize = 1 << 20;

/// Why a point is invalid. Nothing of the point is kept. `{:#}` and `{:?}` add the remedy.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PointError {
    /// A point needs at least one field.
    #[error("the point has no fields, and needs at least one")]
    NoFields,
    /// A measurement, tag key, tag value or field name is empty.
    #[error("empty {0}")]
    Empty(Part),
    /// A name ends with a backslash, which would escape what follows it in a series key.
    #[error("a {0} must not end with a backslash")]
    TrailingBackslash(Part),
    /// A backslash right before a character that needs escaping, which line protocol cannot
    /// express.
    #[error("a {0} must not have a backslash right before a comma, an equals sign or a space")]
    AmbiguousBackslash(Part),
    /// A name contains a newline.
    #[error("a {0} must not contain a newline")]
    Newline(Part),
    /// The first byte of a name would be read as the start of a comment, or as white space.
    #[error("a {0} must not begin with a number sign, a tab or a zero byte")]
    Leading(Part),
    /// The same tag twice.
    #[error("duplicate tag {}", .0.escape_ascii())]
    DuplicateTag(Bytes),
    /// The same field twice.
    #[error("duplicate field {}", .0.escape_ascii())]
    DuplicateField(Bytes),
    /// Series key and field name are longer than [`MAX_KEY_LEN`].
    #[error("series key and field name take {len} bytes, more than {MAX_KEY_LEN}")]
    KeyTooLong {
        /// The length in bytes.
        len: usize,
    },
    /// A string value is longer than [`MAX_STRING_LEN`].
    #[error("a string value takes {len} bytes, more than {MAX_STRING_LEN}")]
    StringTooLong {
        /// The length in bytes.
        len: usize,
    },
    /// NaN and the infinities cannot be stored.
    #[error("the value is not a finite number")]
    NotFinite,
    /// The time lies outside [`MIN_TIME`]..=[`MAX_TIME`].
    #[error("timestamp {0} ns is outside the supported range {MIN_TIME} to {MAX_TIME}")]
    TimeOutOfRange(i64),
    /// A value of another type than its column's.
    #[error("a value of type {} was given for a column of type {}", .given.name(), .column.name())]
    WrongType {
        /// The type of the column.
        column: FieldType,
        /// The type of the value.
        given: FieldType,
    },
    /// The value of the field with this name is NaN or infinite. [`PointBuilder::at`] returns
    /// this instead of [`Self::NotFinite`].
    #[error(fmt = write_not_finite_field)]
    NotFiniteField(Bytes),
    /// The value of the tag with this key is empty. [`PointBuilder::at`] returns this instead
    /// of [`Self::Empty`].
    #[error(fmt = write_empty_tag)]
    EmptyTag(Bytes),
}

const OMIT_FIELD: &str = "leave the field out";
const OMIT_TAG: &str = "leave the tag out";

fn write_not_finite_field(name: &Bytes, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
    write!(f, "the value of field \"{}\" is not a finite number", name.escape_ascii())?;
    write_remedy(OMIT_FIELD, f)
}

fn write_empty_tag(key: &Bytes, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
    write!(f, "empty tag value of \"{}\"", key.escape_ascii())?;
    write_remedy(OMIT_TAG, f)
}

fn write_remedy(remedy: &str, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
    if f.alternate() { write!(f, "; help: {remedy}") } else { Ok(()) }
}

impl PointError {
    /// What the program can do about it, unless the message makes that plain.
    #[must_use]
    pub const fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::NotFiniteField(_) => Some(OMIT_FIELD),
            Self::EmptyTag(_) => Some(OMIT_TAG),
            _ => None,
        }
    }
}

impl std::fmt::Debug for PointError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self:#}")
    }
}

/// A part of a point, for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// The measurement's name.
    Measurement,
    /// A tag's key.
    TagKey,
    /// A tag's value.
    TagValue,
    /// A field's name.
    Field,
}

impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Measurement => "measurement",
            Self::TagKey => "tag key",
            Self::TagValue => "tag value",
            Self::Field => "field name",
        })
    }
}

/// A valid point: one measurement at one time, with its tags and fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Point {
    key: Bytes,
    fields: Vec<(Bytes, Value)>,
    time: i64,
}

impl Point {
    /// Starts a point of a measurement; give its name without escapes.
    #[must_use]
    pub fn builder(measurement: impl AsRef<[u8]>) -> PointBuilder {
        PointBuilder {
            measurement: measurement.as_ref().to_vec(),
            tag_names: Vec::with_capacity(128),
            tags: Vec::with_capacity(8),
            field_names: Vec::with_capacity(64),
            fields: Vec::with_capacity(4),
        }
    }

    /// Builds a point from a row of a batch, which has already validated the key, fields and time.
    pub(crate) fn from_row(key: Bytes, mut fields: Vec<(Bytes, Value)>, time: i64) -> Self {
        fields.sort_by(|a, b| a.0.cmp(&b.0));
        Self { key, fields, time }
    }

    /// The canonical series key: see [`key`].
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The fields, sorted bytewise by name, without duplicates.
    #[must_use]
    pub fn fields(&self) -> &[(Bytes, Value)] {
        &self.fields
    }

    /// Nanoseconds since the Unix epoch.
    #[must_use]
    pub fn time(&self) -> i64 {
        self.time
    }

    /// The point's time as a [`SystemTime`].
    #[must_use]
    pub fn system_time(&self) -> SystemTime {
        time::system_time(self.time)
    }

    /// The point as a canonical line, without a newline.
    #[must_use]
    pub fn to_line(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.key.len() + 32 * self.fields.len());
        let fields = self.fields.iter().map(|(name, value)| (&name[..], value.as_ref()));
        text::write_line(&mut out, &self.key, fields, self.time);
        out
    }
}

/// A point being put together; all checks happen at its end, in [`PointBuilder::at`] and
/// [`PointBuilder::at_time`].
#[derive(Clone, Debug)]
pub struct PointBuilder {
    measurement: Vec<u8>,
    /// The keys and values of all tags, concatenated to save allocations.
    tag_names: Vec<u8>,
    tags: Vec<(Range<usize>, Range<usize>)>,
    /// The names of all fields, concatenated.
    field_names: Vec<u8>,
    fields: Vec<(Range<usize>, Value)>,
}

/// Appends a name to the buffer, and returns its range there.
fn append(names: &mut Vec<u8>, name: &[u8]) -> Range<usize> {
    let start = names.len();
    names.extend_from_slice(name);
    start..names.len()
}

impl PointBuilder {
    /// Adds a tag; give key and value without escapes.
    #[must_use]
    pub fn tag(mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        let key = append(&mut self.tag_names, key.as_ref());
        self.tags.push((key, append(&mut self.tag_names, value.as_ref())));
        self
    }

    /// Adds a field; give its name without escapes.
    #[must_use]
    pub fn field(mut self, name: impl AsRef<[u8]>, value: impl Into<Value>) -> Self {
        self.fields.push((append(&mut self.field_names, name.as_ref()), value.into()));
        self
    }

    /// Finishes the point at a time such as `SystemTime::now()`, or at any time type that converts
    /// into `SystemTime`.
    ///
    /// # Errors
    /// As [`Self::at`].
    pub fn at_time(self, time: impl Into<SystemTime>) -> Result<Point, PointError> {
        self.at(time::unix_ns(time))
    }

    /// Finishes the point at a time in nanoseconds since the Unix epoch.
    ///
    /// # Errors
    /// Returns the first rule that the point breaks. The error names a field whose value is NaN or
    /// infinite, and a tag whose value is empty.
    pub fn at(self, time: i64) -> Result<Point, PointError> {
        check_time(time)?;
        let name = |range: &Range<usize>| &self.tag_names[range.clone()];
        if let Some((key, _)) = self.tags.iter().find(|(_, value)| value.is_empty()) {
            return Err(PointError::EmptyTag(Bytes::copy_from_slice(name(key))));
        }
        let tags = self.tags.iter().map(|(key, value)| (name(key), name(value)));
        let key = key::series_key(&self.measurement, &tags.collect::<Vec<_>>())?;
        if self.fields.is_empty() {
            return Err(PointError::NoFields);
        }
        let names = Bytes::from(self.field_names);
        let fields = self.fields.into_iter().map(|(name, value)| (names.slice(name), value));
        let mut fields: Vec<(Bytes, Value)> = fields.collect();
        fields.sort_by(|a, b| a.0.cmp(&b.0));
        for pair in fields.windows(2) {
            if pair[0].0 == pair[1].0 {
                return Err(PointError::DuplicateField(pair[0].0.clone()));
            }
        }
        for (name, value) in &fields {
            key::check_field_name(name)?;
            check_key_len(key.len(), name.len())?;
            check_value(value.as_ref()).map_err(|error| match error {
                PointError::NotFinite => PointError::NotFiniteField(name.clone()),
                other => other,
            })?;
        }
        Ok(Point { key: key.into(), fields, time })
    }
}

/// Refuses times outside [`MIN_TIME`]..=[`MAX_TIME`].
///
/// # Errors
/// [`PointError::TimeOutOfRange`].
pub fn check_time(time: i64) -> Result<(), PointError> {
    if (MIN_TIME..=MAX_TIME).contains(&time) {
        Ok(())
    } else {
        Err(PointError::TimeOutOfRange(time))
    }
}

/// Refuses values that no field can have.
///
/// # Errors
/// [`PointError::NotFinite`] or [`PointError::StringTooLong`].
pub fn check_value(value: ValueRef<'_>) -> Result<(), PointError> {
    match value {
        ValueRef::Float(value) if !value.is_finite() => Err(PointError::NotFinite),
        ValueRef::String(value) if value.len() > MAX_STRING_LEN => {
            Err(PointError::StringTooLong { len: value.len() })
        }
        _ => Ok(()),
    }
}

/// Refuses a series key and a field name that are too long together.
///
/// # Errors
/// [`PointError::KeyTooLong`].
pub fn check_key_len(key: usize, field: usize) -> Result<(), PointError> {
    let len = key + FIELD_SEPARATOR_LEN + field;
    if len > MAX_KEY_LEN { Err(PointError::KeyTooLong { len }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
