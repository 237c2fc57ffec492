//! Order-preserving keys: values in a form that can be sorted and hashed regardless of their type.
//!
//! Invariant: among values of one type, keys sort as [`quorate_protocol::aggregate::value_cmp`]
//! sorts the values. A key converts back to exactly the value that it was made from.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::{batch::Values, point::Value, schema::FieldType};

use super::{ArithmeticOverflow, finite, fitted};

const SIGN_BIT: u64 = 1 << 63;

/// A value without its type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ValueSortKey {
    /// The *rank* of a number or a boolean: a `u64` that sorts like the value among all values of
    /// its type.
    Rank(u64),
    Text(Bytes),
}

impl ValueSortKey {
    pub(super) fn value(self, kind: FieldType) -> Value {
        match (self, kind) {
            (Self::Text(text), _) => Value::String(text),
            (Self::Rank(rank), FieldType::Float) => {
                Value::Float(f64::from_bits(if rank & SIGN_BIT == 0 {
                    !rank
                } else {
                    rank ^ SIGN_BIT
                }))
            }
            (Self::Rank(rank), FieldType::Integer) => {
                Value::Integer((rank ^ SIGN_BIT).cast_signed())
            }
            (Self::Rank(rank), FieldType::Boolean) => Value::Boolean(rank != 0),
            (Self::Rank(rank), _) => Value::Unsigned(rank),
        }
    }
}

impl From<Value> for ValueSortKey {
    fn from(value: Value) -> Self {
        Self::Rank(match value {
            Value::Float(value) => float_rank(value),
            Value::Integer(value) => value.cast_unsigned() ^ SIGN_BIT,
            Value::Unsigned(value) => value,
            Value::Boolean(value) => value.into(),
            Value::String(text) => return Self::Text(text),
        })
    }
}

/// Maps a float to a `u64` with the same order: a negative float has all bits inverted, and any
/// other has its sign bit set.
fn float_rank(value: f64) -> u64 {
    if value.is_sign_negative() { !value.to_bits() } else { value.to_bits() ^ SIGN_BIT }
}

/// Calls `visit` with the number and the rank of each row, in a loop for the column's type. Strings
/// have no rank.
pub(super) fn each_rank(values: &Values, rows: Range<usize>, mut visit: impl FnMut(usize, u64)) {
    match values {
        Values::Float(slots) => rows.for_each(|row| visit(row, float_rank(slots[row]))),
        Values::Integer(slots) => {
            rows.for_each(|row| visit(row, slots[row].cast_unsigned() ^ SIGN_BIT))
        }
        Values::Unsigned(slots) => rows.for_each(|row| visit(row, slots[row])),
        Values::Boolean(slots) => rows.for_each(|row| visit(row, slots[row].into())),
        Values::String(_) => {}
    }
}

/// Calls `visit` with the number and the nearest float of each row. Only numbers have one.
pub(super) fn each_float(values: &Values, rows: Range<usize>, mut visit: impl FnMut(usize, f64)) {
    match values {
        Values::Float(slots) => rows.for_each(|row| visit(row, slots[row])),
        Values::Integer(slots) => rows.for_each(|row| visit(row, slots[row] as f64)),
        Values::Unsigned(slots) => rows.for_each(|row| visit(row, slots[row] as f64)),
        Values::Boolean(_) | Values::String(_) => {}
    }
}

/// `later - earlier` as a float. Integers are subtracted exactly, so that large counters keep small
/// differences.
pub(super) fn distance(earlier: &Value, later: &Value) -> f64 {
    match (earlier, later) {
        (Value::Float(a), Value::Float(b)) => b - a,
        _ => (integer_value(later) - integer_value(earlier)) as f64,
    }
}

/// `later - earlier` in the type of the two numbers. An error names `function`.
pub(super) fn difference(
    earlier: &Value,
    later: &Value,
    function: &'static str,
) -> Result<Option<Value>, ArithmeticOverflow> {
    match (earlier, later) {
        (Value::Float(a), Value::Float(b)) => Ok(finite(b - a)),
        _ => fitted(integer_value(later) - integer_value(earlier), later.field_type(), function)
            .map(Some),
    }
}

/// The value of an integer of either type, and 0 for all other values.
fn integer_value(value: &Value) -> i128 {
    match value {
        Value::Integer(value) => (*value).into(),
        Value::Unsigned(value) => (*value).into(),
        _ => 0,
    }
}
