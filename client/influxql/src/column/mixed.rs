//! Columns that hold both the numbers or booleans of a field, and the values of the tag that has
//! the field's name.
//!
//! A column has one type, so such a *mixed* column holds strings, each of which encodes a value
//! with its type (a tagged union). Operators only move these strings. A cast takes the field's
//! values out again, and the answer is cut into chunks of one type.
//!
//! Invariant: a column becomes mixed only if a series has such a tag, and a row of it lacks the
//! field. No other statement pays for the encoding.

use bytes::Bytes;
use quorate_protocol::{batch::Values, point::Value, schema::FieldType};

use super::Column;

/// The beginning of an encoded value, which is not UTF-8. The type and the value follow it.
const PREFIX: &[u8] = b"\xff\0mixed";

impl Column {
    /// Returns a mixed column with the same values, and with `tag` in place of each null.
    pub(crate) fn mixed(&self, tag: Option<&Value>) -> Self {
        let tag = tag.map(encode);
        let slot = |row| self.value(row).map(|value| encode(&value)).or_else(|| tag.clone());

        let mut mixed = Self::collect((0..self.len()).map(slot));
        mixed.detach();
        mixed
    }

    pub(super) fn is_mixed(&self) -> bool {
        let Values::String(slots) = &self.values else { return false };
        self.present.runs().flatten().any(|row| slots[row].starts_with(PREFIX))
    }

    /// Whether a row has a tag's value. The column is mixed, or has only the field's values.
    pub(crate) fn has_tag_at(&self, row: usize) -> bool {
        matches!(self.value(row).map(decode), Some(Value::String(_)))
    }

    /// Returns the tag's values if `kind` is the type of strings, and otherwise the field's values
    /// in that type. All other rows are null.
    pub(crate) fn unmixed(&self, kind: FieldType) -> Self {
        let convert = |value: Value| {
            if value.field_type() == kind {
                return Some(value);
            }
            Self::constant(&value, 1).cast(kind).value(0)
        };

        let mut column = Self::new(kind);
        for row in 0..self.len() {
            column.push(self.value(row).map(decode).and_then(convert));
        }
        column
    }
}

fn encode(value: &Value) -> Bytes {
    let mut bytes = PREFIX.to_vec();
    bytes.push(value.field_type() as u8);
    match value {
        Value::Float(number) => bytes.extend(number.to_le_bytes()),
        Value::Integer(number) => bytes.extend(number.to_le_bytes()),
        Value::Unsigned(number) => bytes.extend(number.to_le_bytes()),
        Value::Boolean(truth) => bytes.push(u8::from(*truth)),
        Value::String(text) => bytes.extend_from_slice(text),
    }
    bytes.into()
}

/// Returns the value that a row of a mixed column stands for. Any other value stays as it is.
pub(crate) fn decode(value: Value) -> Value {
    let Value::String(text) = &value else { return value };
    let Some([kind, payload @ ..]) = text.strip_prefix(PREFIX) else { return value };

    match (FieldType::from_u8(*kind), <[u8; 8]>::try_from(payload)) {
        (Some(FieldType::Float), Ok(bytes)) => Value::Float(f64::from_le_bytes(bytes)),
        (Some(FieldType::Integer), Ok(bytes)) => Value::Integer(i64::from_le_bytes(bytes)),
        (Some(FieldType::Unsigned), Ok(bytes)) => Value::Unsigned(u64::from_le_bytes(bytes)),
        (Some(FieldType::Boolean), _) => Value::Boolean(payload == [1]),
        _ => Value::String(text.slice_ref(payload)),
    }
}
