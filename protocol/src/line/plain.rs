//! Reads the field values for the fast path of the line protocol parser, and adds them to the
//! batch. That path handles *plain* lines, which have no unusual syntax.
//!
//! Invariant: this code reads the same values as [`super::strict`] does from the same bytes, and
//! leaves anything unusual to it. Used by [`super::fast`].

use std::borrow::Cow;

use bytes::Bytes;

use super::{LineField, LineProtocolParser, number, strict};
use crate::{
    batch::{ColumnRef, MeasurementBuilder, SeriesRef},
    find::find,
    point::{MAX_STRING_LEN, Value},
    schema::FieldType,
};

/// A field that the parser's fast path has read. Its type and value are kept as separate scalars
/// until the row is complete. A [`Value`] would be stored in memory piece by piece and then loaded
/// as a whole, which stalls the CPU.
pub(super) struct PlainCell<'t> {
    pub(super) name: &'t [u8],
    /// The field's column in the batch, if its name was the predicted one.
    column: Option<ColumnRef>,
    kind: FieldType,
    /// The value, unless it is a string.
    bits: u64,
    /// The bytes between the quotes of a string.
    text: &'t [u8],
}

impl<'t> PlainCell<'t> {
    /// Reads the value at the beginning of `text`. Returns the field and the length of the value.
    #[inline]
    pub(super) fn read(
        name: &'t [u8],
        column: Option<ColumnRef>,
        text: &'t [u8],
    ) -> Option<(Self, usize)> {
        let cell = |kind, bits, text| Self { name, column, kind, bits, text };
        match text.first()? {
            b'0'..=b'9' | b'-' | b'.' => {
                let number = number::scan(text)?;
                Some((cell(number.kind, number.bits, b""), number.len))
            }
            b'"' => {
                let raw = string(&text[1..])?;
                Some((cell(FieldType::String, 0, raw), raw.len() + 2))
            }
            b't' | b'T' | b'f' | b'F' => {
                let end = text.iter().position(|byte| matches!(byte, b',' | b' ' | b'\n'));
                let len = end.unwrap_or(text.len());
                let value = strict::boolean(&text[..len])?;
                Some((cell(FieldType::Boolean, u64::from(value), b""), len))
            }
            _ => None,
        }
    }

    fn value(&self) -> Value {
        match self.kind {
            FieldType::Float => Value::Float(f64::from_bits(self.bits)),
            FieldType::Integer => Value::Integer(self.bits.cast_signed()),
            FieldType::Unsigned => Value::Unsigned(self.bits),
            FieldType::Boolean => Value::Boolean(self.bits != 0),
            FieldType::String if self.text.contains(&b'\\') => {
                Value::String(strict::unescape_string(self.text).into())
            }
            FieldType::String => Value::String(Bytes::copy_from_slice(self.text)),
        }
    }

    fn cell(&self) -> LineField<'t> {
        LineField { name: Cow::Borrowed(self.name), column: self.column, value: self.value() }
    }
}

impl LineProtocolParser<'_, '_> {
    /// Adds a row with the fields in `self.plain`.
    pub(super) fn commit_plain(&mut self, measurement: usize, series: SeriesRef, time: i64) {
        let builder = self.batch.measurement_mut(measurement);
        let known = builder.columns().len();
        for cell in &mut self.plain {
            let guess = cell.column.and_then(|guess| builder.column_with_type(guess, cell.kind));
            cell.column = Some(
                guess
                    .or_else(|| builder.find_column(cell.name, cell.kind))
                    .unwrap_or_else(|| builder.add_column(cell.name, cell.kind)),
            );
        }
        self.new_fields += builder.columns().len() - known;

        if builder.has_mixed_fields()
            && repeats_a_field(&self.plain, builder, &mut self.field_numbers)
        {
            self.cells.clear();
            self.cells.extend(self.plain.iter().map(PlainCell::cell));
            return self.commit(measurement, series, time);
        }

        let row = builder.add_row(series, time);
        for cell in &self.plain {
            let Some(column) = cell.column else { continue };
            let set = match cell.kind {
                FieldType::String => builder.set(row, column, cell.value()),
                kind => builder.set_bits(row, column, kind, cell.bits),
            };
            // This cannot fail: the column was chosen for the value's type, and the parser has
            // validated the value.
            debug_assert!(set.is_ok());
        }
    }
}

/// Whether two cells of a line have the same name. `numbers` is a scratch buffer.
#[inline(never)]
fn repeats_a_field(
    cells: &[PlainCell<'_>],
    builder: &MeasurementBuilder,
    numbers: &mut Vec<u32>,
) -> bool {
    let columns = cells.iter().filter_map(|cell| cell.column);
    numbers.clear();
    numbers.extend(columns.map(|column| builder.field_number(column)));
    numbers.sort_unstable();
    numbers.windows(2).any(|pair| pair[0] == pair[1])
}

/// The bytes of a string up to its closing quote, with their escapes.
fn string(text: &[u8]) -> Option<&[u8]> {
    let mut at = 0;
    loop {
        at += find(&text[at..], b'"', b'\\')?;
        if text[at] == b'"' {
            return (at <= MAX_STRING_LEN).then(|| &text[..at]);
        }
        at += 2;
        if at > text.len() {
            return None;
        }
    }
}
