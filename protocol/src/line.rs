//! Parses InfluxDB's line protocol, which has `key fields [time]` on each line, into a [`Batch`].
//!
//! Invariant: a text means the same as it does for InfluxDB, and the same lines are refused (see
//! `SPEC.md`). A refused line leaves nothing in the batch and does not affect its neighbours.
//!
//! The module `strict` is the complete parser. The module `fast` reads the lines without unusual
//! syntax, which are nearly all, and leaves every other line to `strict`. Only clients parse line
//! protocol. Nodes receive encoded parts.

use std::{collections::BTreeMap, ops::Range};

use crate::{
    batch::{Batch, ColumnRef, MeasurementBuilder, SeriesRef},
    point::{MAX_TIME, MIN_TIME, Value},
    schema::FieldType,
    text::wrong_byte,
};

mod fast;
mod number;
mod plain;
mod strict;

pub(crate) use strict::line_end;

/// The maximum number of fields in a line, counting duplicates.
const MOST_FIELDS: usize = crate::schema::MAX_FIELDS;

/// The unit of the times in a text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Precision {
    /// `n` or `ns`.
    #[default]
    Nanoseconds,
    /// `u` or `us`.
    Microseconds,
    /// `ms`.
    Milliseconds,
    /// `s`.
    Seconds,
    /// `m`.
    Minutes,
    /// `h`.
    Hours,
}

impl Precision {
    /// Nanoseconds per unit.
    #[must_use]
    pub const fn nanoseconds(self) -> i64 {
        match self {
            Self::Nanoseconds => 1,
            Self::Microseconds => 1_000,
            Self::Milliseconds => 1_000_000,
            Self::Seconds => 1_000_000_000,
            Self::Minutes => 60_000_000_000,
            Self::Hours => 3_600_000_000_000,
        }
    }
}

/// The text is not the name of a precision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown precision {0:?}; use ns, n, us, u, ms, s, m or h")]
pub struct UnknownPrecision(String);

impl std::str::FromStr for Precision {
    type Err = UnknownPrecision;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Ok(match name {
            "n" | "ns" => Self::Nanoseconds,
            "u" | "us" => Self::Microseconds,
            "ms" => Self::Milliseconds,
            "s" => Self::Seconds,
            "m" => Self::Minutes,
            "h" => Self::Hours,
            _ => return Err(UnknownPrecision(name.to_owned())),
        })
    }
}

/// How to parse a text.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The unit of times in the text.
    pub precision: Precision,
    /// The time for lines without a timestamp, in nanoseconds since the Unix epoch. It is truncated
    /// to `precision`.
    pub default_time: i64,
}

/// The result of parsing a text.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Lines that were neither blank nor comments.
    pub lines: usize,
    /// Points added to the batch.
    pub points: usize,
    /// The invalid lines.
    pub errors: Vec<LineError>,
}

/// An invalid line; nothing of it is in the batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} column {column}: {reason}")]
pub struct LineError {
    /// The line number, from 1. Newlines inside strings are counted too.
    pub line: usize,
    /// The column, from 1, counted in bytes.
    pub column: usize,
    /// The byte range of the line in the text, without its newline.
    pub range: Range<usize>,
    /// The reason.
    pub reason: Reason,
}

/// Why a line is invalid.
///
/// Clients of InfluxDB compare some of these texts. So each text begins with InfluxDB's words, and
/// the advice follows after a semicolon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Reason {
    /// The line begins with a comma.
    #[error("missing measurement")]
    MissingMeasurement,
    /// The line ends before its fields.
    #[error("missing fields")]
    MissingFields,
    /// A tag has no key before its equals sign, or nothing follows a comma.
    #[error("missing tag key")]
    MissingTagKey,
    /// A tag has no value, or no equals sign.
    #[error("missing tag value")]
    MissingTagValue,
    /// An equals sign in a tag value needs a backslash.
    #[error("invalid tag format; escape an equals sign in a tag value")]
    InvalidTagFormat,
    /// A tag value has an unescaped equals sign, after a comma or space that a backslash escapes.
    /// Most likely the value was meant to end in that backslash, as in `path=C:\,host=a`.
    #[error(
        "invalid tag format; a backslash before a comma, a space or an equals sign escapes it, so a \
         tag value cannot end in one"
    )]
    BackslashInTag,
    /// The same tag twice.
    #[error("duplicate tags")]
    DuplicateTags,
    /// A newline in the measurement or in a tag.
    #[error("newline in the series key")]
    NewlineInKey,
    /// Series key and field name are too long.
    #[error("series key and field name are longer than 65535 bytes")]
    KeyTooLong,
    /// A field has no key before its equals sign.
    #[error("missing field key")]
    MissingFieldKey,
    /// A newline in the name of a field.
    #[error("newline in a field key")]
    NewlineInFieldKey,
    /// The line has more fields than a measurement may have. This limit bounds memory, because a
    /// parsed field is far larger than its text.
    #[error("more than {MOST_FIELDS} fields")]
    TooManyFields,
    /// A field has no value after its equals sign.
    #[error("missing field value")]
    MissingFieldValue,
    /// The fields do not have the form `name=value,name=value`.
    #[error("invalid field format")]
    InvalidFieldFormat,
    /// A field turns out to have no value, because of unusual quotes or backslashes.
    #[error("invalid field value")]
    InvalidFieldValue,
    /// The value is not a valid number.
    #[error("invalid number")]
    InvalidNumber,
    /// An integer that does not fit 64 bits.
    #[error("integer out of range")]
    IntegerOutOfRange,
    /// A float that is malformed or not finite.
    #[error("invalid float")]
    InvalidFloat,
    /// The value is no number, no quoted string, and none of t, T, true, True, TRUE, f, F, false,
    /// False, FALSE.
    #[error("invalid boolean; text needs double quotes")]
    InvalidBoolean,
    /// A string has no closing quote.
    #[error("unbalanced quotes")]
    UnbalancedQuotes,
    /// A string value beyond [`crate::point::MAX_STRING_LEN`].
    #[error("string longer than 1 MiB")]
    StringTooLong,
    /// The timestamp is not an integer.
    #[error("bad timestamp")]
    BadTimestamp,
    /// A time outside [`MIN_TIME`]..=[`MAX_TIME`].
    #[error("time out of range")]
    TimeOutOfRange,
    /// The line has further characters after its timestamp.
    #[error("characters after the timestamp")]
    TrailingCharacters,
    /// The line is not valid UTF-8, and the caller accepts only UTF-8.
    #[error("not UTF-8")]
    NotUtf8,
}

/// A field of a line.
struct LineField<'t> {
    /// The field's name, unescaped.
    name: std::borrow::Cow<'t, [u8]>,
    /// The field's column in the batch, if it is already known.
    column: Option<ColumnRef>,
    value: Value,
}

/// Adds the points of a text to a batch.
pub fn parse_into(batch: &mut Batch, text: &[u8], options: Options) -> Outcome {
    LineProtocolParser::new(batch, text, options).run(true, Portion::ALL).0
}

/// Limits on how much of a text is parsed into one batch.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Portion {
    /// The maximum number of lines, not counting blank lines and comments.
    pub lines: usize,
    /// Lines that begin after this many bytes are not parsed.
    pub bytes: usize,
    /// Parsing stops once the text has added more than this many new fields to the batch.
    pub fields: usize,
    /// Whether lines that are not UTF-8 are invalid. This makes reading slower, so ask for it only
    /// if the text is not UTF-8 as a whole.
    pub only_utf8: bool,
}

impl Portion {
    /// No limits, so that the whole text is parsed.
    pub const ALL: Self =
        Self { lines: usize::MAX, bytes: usize::MAX, fields: usize::MAX, only_utf8: false };
}

/// Adds the points of the first lines of a text to a batch, and returns how many bytes it consumed.
/// Call it repeatedly to split one text into batches of bounded size. Line numbers count from the
/// beginning of `text`.
#[doc(hidden)]
pub fn parse_some(
    batch: &mut Batch,
    text: &[u8],
    options: Options,
    portion: Portion,
) -> (Outcome, usize) {
    LineProtocolParser::new(batch, text, options).run(!portion.only_utf8, portion)
}

struct LineProtocolParser<'b, 't> {
    batch: &'b mut Batch,
    text: &'t [u8],
    options: Options,
    /// The time for lines without a timestamp, in ns.
    default_time: i64,
    /// The index of the previous line's measurement.
    measurement: Option<usize>,
    /// The fields of the line that is being read.
    cells: Vec<LineField<'t>>,
    plain: Vec<plain::PlainCell<'t>>,
    /// A scratch buffer for finding a field that the line repeats.
    field_numbers: Vec<u32>,
    /// The number of columns that this text has added to the batch.
    new_fields: usize,
}

impl<'b, 't> LineProtocolParser<'b, 't> {
    fn new(batch: &'b mut Batch, text: &'t [u8], options: Options) -> Self {
        let unit = options.precision.nanoseconds();
        let default_time = options.default_time.div_euclid(unit).saturating_mul(unit);
        Self {
            batch,
            text,
            options,
            default_time,
            measurement: None,
            cells: Vec::new(),
            plain: Vec::new(),
            field_numbers: Vec::new(),
            new_fields: 0,
        }
    }

    fn run(mut self, fast: bool, portion: Portion) -> (Outcome, usize) {
        let mut outcome = Outcome::default();
        let mut at = 0;
        // Newlines are counted lazily, when an error needs a line number. `counted` is the offset
        // up to which they have been counted.
        let mut counted = 0;
        let mut line = 1;
        while at < self.text.len().min(portion.bytes)
            && outcome.lines < portion.lines
            && self.new_fields <= portion.fields
        {
            if fast && let Some(end) = self.fast(at) {
                outcome.lines += 1;
                outcome.points += 1;
                at = end + 1;
                continue;
            }

            let end = line_end(self.text, at);
            let wrong = portion.only_utf8.then(|| wrong_byte(&self.text[at..end])).flatten();
            let read = match wrong {
                Some(wrong) => {
                    Err(strict::SyntaxErrorAt { reason: Reason::NotUtf8, at: at + wrong })
                }
                None => self.strict(at..end),
            };
            match read {
                Ok(None) => {}
                Ok(Some(())) => {
                    outcome.lines += 1;
                    outcome.points += 1;
                }
                Err(strict::SyntaxErrorAt { reason, at: position }) => {
                    outcome.lines += 1;
                    line += count_newlines(&self.text[counted..at]);
                    counted = at;
                    let column = position.saturating_sub(at) + 1;
                    outcome.errors.push(LineError { line, column, range: at..end, reason });
                }
            }
            at = end + 1;
        }

        self.batch.complete_hashes();
        (outcome, at.min(self.text.len()))
    }

    /// Adds a row with the fields in `self.cells`. If a name is repeated, its last value wins.
    fn commit(&mut self, measurement: usize, series: SeriesRef, time: i64) {
        let measurement = self.batch.measurement_mut(measurement);
        let known = measurement.columns().len();
        for cell in &mut self.cells {
            cell.column = Some(column_of(measurement, cell));
        }
        self.new_fields += measurement.columns().len() - known;
        if measurement.has_mixed_fields() {
            // If the line repeats a field, keep only its last value. Overwriting is not enough
            // here, because values of different types go to different columns.
            let mut last = BTreeMap::new();
            for (at, cell) in self.cells.iter().enumerate() {
                last.insert(cell.name.clone(), at);
            }
            let mut at = 0;
            self.cells.retain(|cell| {
                at += 1;
                last.get(&cell.name) == Some(&(at - 1))
            });
        }
        let row = measurement.add_row(series, time);
        for cell in self.cells.drain(..) {
            let set = cell.column.map(|column| measurement.set(row, column, cell.value));
            // This cannot fail: the column was chosen for the value's type, and the parser has
            // validated the value.
            debug_assert!(matches!(set, Some(Ok(()))));
        }
    }

    fn time(&self, units: i64) -> Option<i64> {
        let time = units.checked_mul(self.options.precision.nanoseconds())?;
        (MIN_TIME..=MAX_TIME).contains(&time).then_some(time)
    }
}

fn column_of(measurement: &mut MeasurementBuilder, cell: &LineField<'_>) -> ColumnRef {
    let kind: FieldType = cell.value.field_type();
    let guess = cell.column.filter(|guess| measurement.columns()[guess.0 as usize].kind() == kind);
    guess
        .or_else(|| measurement.find_column(&cell.name, kind))
        .unwrap_or_else(|| measurement.add_column(&cell.name, kind))
}

fn count_newlines(text: &[u8]) -> usize {
    text.iter().filter(|byte| **byte == b'\n').count()
}

#[cfg(test)]
mod tests;
