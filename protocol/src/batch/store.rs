//! The values of one field while a batch is being filled.
//!
//! Invariant: `values` holds only the values that were set, in row order. As long as they fill the
//! rows from 0 without a gap, no row numbers are stored. After the first gap, `rows` holds the row
//! of each value.

use bytes::Bytes;

use super::Values;
use crate::{point::Value, schema::FieldType};

#[derive(Clone, Debug)]
pub(super) struct FieldValueStore {
    values: Values,
    /// The row of each value, or `None` if value `i` belongs to row `i`.
    rows: Option<Vec<u32>>,
}

impl FieldValueStore {
    pub(super) fn new(kind: FieldType) -> Self {
        Self { values: Values::with_capacity(kind, 0), rows: None }
    }

    pub(super) fn values(&self) -> &Values {
        &self.values
    }

    /// The number of values that fit without reallocating. [`Self::clear`] keeps this capacity.
    pub(super) fn capacity(&self) -> usize {
        each!(&self.values, slots => slots.capacity())
    }

    /// The row of each value, or `None` if value `i` belongs to row `i`.
    pub(super) fn rows(&self) -> Option<&[u32]> {
        self.rows.as_deref()
    }

    /// The index in `values` of a row's value, if the row has one.
    pub(super) fn position(&self, row: u32) -> Option<usize> {
        match &self.rows {
            None => ((row as usize) < self.values.len()).then_some(row as usize),
            Some(rows) => rows.binary_search(&row).ok(),
        }
    }

    pub(super) fn clear(&mut self) {
        each!(&mut self.values, slots => slots.clear());
        self.rows = None;
    }
}

/// The slow path of the setters: overwrites a row's value, or inserts it in row order. It is a
/// separate function so that the setters are short enough to be inlined.
#[inline(never)]
fn put<T>(slots: &mut Vec<T>, rows: &mut Option<Vec<u32>>, row: u32, value: T) {
    if rows.is_none()
        && let Some(slot) = slots.get_mut(row as usize)
    {
        *slot = value;
        return;
    }
    // The cast is lossless, because a batch numbers its rows with `u32`.
    let rows = rows.get_or_insert_with(|| (0..slots.len() as u32).collect());
    let is_last = rows.last().is_none_or(|last| *last < row);
    match if is_last { Err(rows.len()) } else { rows.binary_search(&row) } {
        Ok(at) => slots[at] = value,
        Err(at) => {
            rows.insert(at, row);
            slots.insert(at, value);
        }
    }
}

macro_rules! extenders {
    ($($name:ident($type:ty) $variant:ident;)*) => {$(
        /// Sets the values of consecutive rows, all after the last row that has a value. If the
        /// column has another type, the error holds the type of the given values.
        pub(super) fn $name(&mut self, row: u32, all: &[$type]) -> Result<(), FieldType> {
            let Values::$variant(slots) = &mut self.values else {
                return Err(FieldType::$variant);
            };
            let filled = slots.len();
            slots.extend_from_slice(all);
            self.number(filled, row);
            Ok(())
        }
    )*};
}

macro_rules! setters {
    ($($name:ident($type:ty) $variant:ident;)*) => {$(
        /// Sets a row's value. If the column has another type, the error holds the type of the
        /// given value.
        #[inline]
        pub(super) fn $name(&mut self, row: u32, value: $type) -> Result<(), FieldType> {
            let Values::$variant(slots) = &mut self.values else {
                return Err(FieldType::$variant);
            };
            if self.rows.is_none() && row as usize == slots.len() {
                slots.push(value);
            } else {
                put(slots, &mut self.rows, row, value);
            }
            Ok(())
        }
    )*};
}

impl FieldValueStore {
    setters! {
        set_float(f64) Float;
        set_integer(i64) Integer;
        set_unsigned(u64) Unsigned;
        set_boolean(bool) Boolean;
        set_string(Bytes) String;
    }

    extenders! {
        extend_float(f64) Float;
        extend_integer(i64) Integer;
        extend_unsigned(u64) Unsigned;
        extend_boolean(bool) Boolean;
    }

    /// Records that the values from index `filled` on belong to consecutive rows, starting at
    /// `row`.
    fn number(&mut self, filled: usize, row: u32) {
        if self.rows.is_none() && filled == row as usize {
            return;
        }
        let count = self.values.len() - filled;
        // The cast is lossless, because a batch numbers its rows with `u32`.
        let rows = self.rows.get_or_insert_with(|| (0..filled as u32).collect());
        rows.extend((row..).take(count));
    }

    pub(super) fn set(&mut self, row: u32, value: Value) -> Result<(), FieldType> {
        match value {
            Value::Float(value) => self.set_float(row, value),
            Value::Integer(value) => self.set_integer(row, value),
            Value::Unsigned(value) => self.set_unsigned(row, value),
            Value::Boolean(value) => self.set_boolean(row, value),
            Value::String(value) => self.set_string(row, value),
        }
    }
}
