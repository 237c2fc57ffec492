//! The statistics of a column in the header of a block. With them, aggregates need not decode the
//! values.
//!
//! Invariant: only blocks of one series without repeated times have statistics, and these cover
//! every present value of their column. A column has none if its sum overflows or one of its
//! strings is long.

use quorate_protocol::{
    aggregate::{self, FloatSummary},
    batch::{
        Column, Presence, Values,
        codec::{Reader, put_bytes, put_varint, zigzag},
    },
    point::Value,
    schema::FieldType,
};

use super::InvalidBlock;

/// A column with a longer string than this, in bytes, has no statistics.
const MAX_STRING: usize = 64;

/// The sum of a column, with enough precision to be added to other sums.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ColumnSum {
    /// Strings and booleans have no sum.
    None,
    /// A compensated sum of floats, whose value is `high + low`.
    Float {
        /// The sum, rounded.
        high: f64,
        /// The rounding error of `high`.
        low: f64,
    },
    /// The exact sum of signed or unsigned integers.
    Integer(i128),
}

/// The statistics of the present values of a column.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ColumnStatistics {
    /// The number of values, at least 1.
    pub(crate) count: u64,
    /// Their sum.
    pub(crate) sum: ColumnSum,
    /// The smallest value. Negative zero is smaller than positive zero.
    pub(crate) min: Value,
    /// The largest value.
    pub(crate) max: Value,
    /// The earliest value, with its time.
    pub(crate) first: (i64, Value),
    /// The latest value, with its time.
    pub(crate) last: (i64, Value),
}

impl ColumnStatistics {
    /// Computes the statistics of a column with at least one value. `times` must ascend strictly.
    pub(crate) fn of(column: &Column, times: &[i64]) -> Option<Self> {
        let present = &column.present;

        let (sum, min, max) = match &column.values {
            Values::Float(values) => {
                let FloatSummary { sum, min, max, .. } =
                    FloatSummary::of(values, present, 0..values.len());
                let aggregate::Sum::Float { high, low } = sum else { return None };
                (
                    high.is_finite().then_some(ColumnSum::Float { high, low })?,
                    Value::Float(min),
                    Value::Float(max),
                )
            }
            Values::Integer(values) => {
                let sum = sum_integers(values, present);
                let (min, max) = extremes(values, present, Ord::cmp)?;
                (sum, Value::Integer(*min), Value::Integer(*max))
            }
            Values::Unsigned(values) => {
                let sum = sum_integers(values, present);
                let (min, max) = extremes(values, present, Ord::cmp)?;
                (sum, Value::Unsigned(*min), Value::Unsigned(*max))
            }
            Values::Boolean(values) => {
                let (min, max) = extremes(values, present, Ord::cmp)?;
                (ColumnSum::None, Value::Boolean(*min), Value::Boolean(*max))
            }
            Values::String(values) => {
                if present.runs().any(|run| values[run].iter().any(|text| text.len() > MAX_STRING))
                {
                    return None;
                }
                let (min, max) = extremes(values, present, Ord::cmp)?;
                (ColumnSum::None, Value::String(min.clone()), Value::String(max.clone()))
            }
        };

        let at = |row: usize| Some((times[row], column.get(row)?.to_value()));
        Some(Self {
            count: present.count() as u64,
            sum,
            min,
            max,
            first: at(present.runs().next()?.start)?,
            last: at(present.runs().last()?.end - 1)?,
        })
    }

    /// Appends the statistics. `range` has the earliest and the latest time of the block.
    pub(super) fn encode(&self, out: &mut Vec<u8>, range: (i64, i64)) {
        put_varint(out, self.count);
        match self.sum {
            ColumnSum::None => {}
            ColumnSum::Float { high, low } => {
                put_value(out, &Value::Float(high));
                put_value(out, &Value::Float(low));
            }
            ColumnSum::Integer(sum) => out.extend_from_slice(&sum.to_le_bytes()),
        }
        put_value(out, &self.min);
        put_value(out, &self.max);
        put_varint(out, self.first.0.wrapping_sub(range.0).cast_unsigned());
        put_value(out, &self.first.1);
        put_varint(out, range.1.wrapping_sub(self.last.0).cast_unsigned());
        put_value(out, &self.last.1);
    }

    pub(super) fn decode(
        reader: &mut Reader<'_>,
        kind: FieldType,
        rows: usize,
        range: (i64, i64),
    ) -> Result<Self, InvalidBlock> {
        let count = reader.varint()?;
        if count == 0 || count > rows as u64 {
            return Err(InvalidBlock::Invalid("statistics count impossible values"));
        }

        let sum = match kind {
            FieldType::Float => {
                ColumnSum::Float { high: take_float(reader)?, low: take_float(reader)? }
            }
            FieldType::Integer | FieldType::Unsigned => {
                ColumnSum::Integer(i128::from_le_bytes(reader.array()?))
            }
            FieldType::Boolean | FieldType::String => ColumnSum::None,
        };

        let min = take_value(reader, kind)?;
        let max = take_value(reader, kind)?;
        let first = range.0.checked_add_unsigned(reader.varint()?);
        let first_value = take_value(reader, kind)?;
        let last = range.1.checked_sub_unsigned(reader.varint()?);
        let last_value = take_value(reader, kind)?;

        match (first, last) {
            (Some(first), Some(last)) if first <= last => Ok(Self {
                count,
                sum,
                min,
                max,
                first: (first, first_value),
                last: (last, last_value),
            }),
            _ => Err(InvalidBlock::Invalid("statistics have impossible times")),
        }
    }
}

fn extremes<'a, T>(
    values: &'a [T],
    present: &Presence,
    order: impl Fn(&T, &T) -> std::cmp::Ordering,
) -> Option<(&'a T, &'a T)> {
    let first = values.get(present.runs().next()?.start)?;
    let mut min = first;
    let mut max = first;
    for run in present.runs() {
        for value in &values[run] {
            min = if order(value, min).is_lt() { value } else { min };
            max = if order(value, max).is_gt() { value } else { max };
        }
    }
    Some((min, max))
}

fn sum_integers<T: Copy + Into<i128>>(values: &[T], present: &Presence) -> ColumnSum {
    let values = present.runs().flat_map(|run| &values[run]);
    ColumnSum::Integer(values.map(|value| (*value).into()).sum())
}

fn put_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        // Round numbers have zeros in their low bytes, so swapping the bytes makes the varint
        // short.
        Value::Float(value) => put_varint(out, value.to_bits().swap_bytes()),
        Value::Integer(value) => put_varint(out, zigzag(*value)),
        Value::Unsigned(value) => put_varint(out, *value),
        Value::Boolean(value) => out.push(u8::from(*value)),
        Value::String(value) => put_bytes(out, value),
    }
}

fn take_float(reader: &mut Reader<'_>) -> Result<f64, InvalidBlock> {
    let value = f64::from_bits(reader.varint()?.swap_bytes());
    if value.is_finite() { Ok(value) } else { Err(InvalidBlock::Invalid("a float is not finite")) }
}

fn take_value(reader: &mut Reader<'_>, kind: FieldType) -> Result<Value, InvalidBlock> {
    Ok(match kind {
        FieldType::Float => Value::Float(take_float(reader)?),
        FieldType::Integer => Value::Integer(reader.zigzag()?),
        FieldType::Unsigned => Value::Unsigned(reader.varint()?),
        FieldType::Boolean => match reader.u8()? {
            0 => Value::Boolean(false),
            1 => Value::Boolean(true),
            _ => return Err(InvalidBlock::Invalid("a boolean is neither true nor false")),
        },
        FieldType::String => {
            let value = reader.bytes()?;
            if value.len() > MAX_STRING {
                return Err(InvalidBlock::Invalid("statistics have a long string"));
            }
            Value::String(bytes::Bytes::copy_from_slice(value))
        }
    })
}
