//! Typed, nullable columns and frames of such columns. Every operator takes and returns data in
//! this columnar form.
//!
//! Invariants: a column has one value slot and one bit in its validity bitmap for each row. The
//! slot of a null has no meaning. Floats are finite, because a computation without a finite result
//! gives null.

use std::{iter::repeat_n, ops::Range};

use bytes::Bytes;
use quorate_protocol::{
    batch::{self, Presence, Values},
    point::{Value, ValueRef},
    schema::FieldType,
};

mod frame;
pub(crate) mod mixed;

pub(crate) use self::frame::RowFrame;

/// The memory overhead of a shared text buffer, in bytes.
pub(crate) const BUFFER_BYTES: usize = 48;

/// Evaluates an expression for the vector inside [`Values`], whatever its type.
macro_rules! typed {
    ($values:expr, $slots:ident => $body:expr) => {
        match $values {
            Values::Float($slots) => $body,
            Values::Integer($slots) => $body,
            Values::Unsigned($slots) => $body,
            Values::Boolean($slots) => $body,
            Values::String($slots) => $body,
        }
    };
}

/// One of the five types that the slots of a column can have.
pub(crate) trait ColumnElement: Clone + Default {
    /// Wraps the slots as the values of a column.
    fn wrap(slots: Vec<Self>) -> Values;
}

macro_rules! slots {
    ($($slot:ty => $variant:ident),*) => {$(
        impl ColumnElement for $slot {
            fn wrap(slots: Vec<Self>) -> Values {
                Values::$variant(slots)
            }
        }
    )*};
}
slots!(f64 => Float, i64 => Integer, u64 => Unsigned, bool => Boolean, Bytes => String);

/// Values of one type, any of which may be null.
#[derive(Clone, Debug)]
pub struct Column {
    /// One slot for each row.
    pub values: Values,
    /// Which rows are not null.
    pub present: Presence,
}

impl Column {
    /// A column without rows.
    #[must_use]
    pub(crate) fn new(kind: FieldType) -> Self {
        Values::with_capacity(kind, 0).into()
    }

    /// A column of `len` nulls.
    #[must_use]
    pub(crate) fn nulls(kind: FieldType, len: usize) -> Self {
        let mut values = Values::with_capacity(kind, len);
        typed!(&mut values, slots => slots.resize(len, Default::default()));
        Self { values, present: Presence::none(len) }
    }

    /// A column that has the same value in each of its `len` rows.
    #[must_use]
    pub(crate) fn constant(value: &Value, len: usize) -> Self {
        Self::from(match value {
            Value::Float(value) => Values::Float(vec![*value; len]),
            Value::Integer(value) => Values::Integer(vec![*value; len]),
            Value::Unsigned(value) => Values::Unsigned(vec![*value; len]),
            Value::Boolean(value) => Values::Boolean(vec![*value; len]),
            Value::String(value) => Values::String(vec![value.clone(); len]),
        })
    }

    /// A column of the given rows, where `None` is null.
    pub(crate) fn collect<T: ColumnElement>(rows: impl Iterator<Item = Option<T>>) -> Self {
        let mut present = Presence::default();
        let slots = rows.inspect(|row| present.push(row.is_some())).map(Option::unwrap_or_default);
        Self { values: T::wrap(slots.collect()), present }
    }

    /// The type of the values.
    #[must_use]
    pub const fn kind(&self) -> FieldType {
        self.values.kind()
    }

    /// The number of rows.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.present.len()
    }

    /// Whether there are no rows.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.present.is_empty()
    }

    /// The value of a row, or `None` if it is null or lies beyond the end.
    #[must_use]
    #[inline]
    pub fn get(&self, row: usize) -> Option<ValueRef<'_>> {
        self.values.get(row).filter(|_| self.present.get(row))
    }

    /// Like [`Self::get`], but owned. A string shares its bytes with the column.
    #[must_use]
    pub fn value(&self, row: usize) -> Option<Value> {
        match &self.values {
            Values::String(slots) if self.present.get(row) => {
                slots.get(row).cloned().map(Value::String)
            }
            _ => self.get(row).map(ValueRef::to_value),
        }
    }

    /// Adds a row. A value of another type is treated as in [`Self::extend`].
    pub(crate) fn push(&mut self, value: Option<Value>) {
        match value {
            Some(value) if value.field_type() != self.kind() => {
                self.extend(&Self::constant(&value, 1), 0..1);
            }
            Some(value) => self.present.push(self.values.push(value)),
            None => {
                self.values.push_empty();
                self.present.push(false);
            }
        }
    }

    /// Adds some rows of another column. A column of only nulls takes on the type of the new
    /// values. If one of the columns is [`mixed`], so is the result. Otherwise, different types
    /// become the one that InfluxQL prefers, which is the first in the order of [`FieldType`].
    pub(crate) fn extend(&mut self, other: &Self, rows: Range<usize>) {
        if other.kind() != self.kind() && other.present.any() {
            if self.is_mixed() {
                return self.extend(&other.slice(rows.clone()).mixed(None), 0..rows.len());
            }

            if other.is_mixed() {
                *self = self.mixed(None);
            } else if self.present.any() && self.kind() < other.kind() {
                return self.extend(&other.slice(rows.clone()).cast(self.kind()), 0..rows.len());
            } else {
                *self = self.cast(other.kind());
            }
        }
        self.values.extend(&other.values, rows.clone());
        self.present.extend(&other.present, rows);
    }

    /// The rows of a range that lies within the column.
    #[must_use]
    pub(crate) fn slice(&self, rows: Range<usize>) -> Self {
        Self { values: self.values.slice(rows.clone()), present: self.present.slice(rows) }
    }

    /// The given rows in the given order. A row beyond the end is null.
    #[must_use]
    pub(crate) fn take(&self, rows: &[usize]) -> Self {
        fn take<T: ColumnElement>(slots: &[T], present: &Presence, rows: &[usize]) -> Column {
            let slot = |row: &usize| slots.get(*row).filter(|_| present.get(*row)).cloned();
            Column::collect(rows.iter().map(slot))
        }
        typed!(&self.values, slots => take(slots, &self.present, rows))
    }

    /// The column in another type. Numbers convert as with `as`, and all other values become null.
    #[must_use]
    pub(crate) fn cast(&self, kind: FieldType) -> Self {
        fn map<A: Copy, B: ColumnElement>(slots: &[A], convert: impl Fn(A) -> B) -> Values {
            B::wrap(slots.iter().copied().map(convert).collect())
        }
        let values = match (&self.values, kind) {
            _ if kind == self.kind() => return self.clone(),
            (Values::Integer(slots), FieldType::Float) => map(slots, |value| value as f64),
            (Values::Unsigned(slots), FieldType::Float) => map(slots, |value| value as f64),
            (Values::Float(slots), FieldType::Integer) => map(slots, |value| value as i64),
            (Values::Unsigned(slots), FieldType::Integer) => map(slots, u64::cast_signed),
            (Values::Float(slots), FieldType::Unsigned) => map(slots, |value| value as u64),
            (Values::Integer(slots), FieldType::Unsigned) => map(slots, i64::cast_unsigned),
            _ if self.is_mixed() => return self.unmixed(kind),
            _ => return Self::nulls(kind, self.len()),
        };
        Self { values, present: self.present.clone() }
    }

    /// Copies the strings into a new buffer, so that they do not keep a larger buffer alive.
    pub(crate) fn detach(&mut self) {
        let mut buffer = Vec::with_capacity(self.text_bytes());
        let Values::String(slots) = &mut self.values else { return };
        let repeats = || slots.chunk_by(is_same_text);
        repeats().for_each(|same| buffer.extend_from_slice(&same[0]));
        let mut buffer = Bytes::from(buffer);
        let mut copies = Vec::with_capacity(slots.len());
        repeats()
            .for_each(|same| copies.extend(repeat_n(buffer.split_to(same[0].len()), same.len())));
        *slots = copies;
    }

    /// How much memory the column holds. For strings, this visits every row.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.slot_bytes() + self.text_bytes()
    }

    /// Returns the memory of the slots and their validity bits, including unused capacity.
    pub(crate) fn slot_bytes(&self) -> usize {
        typed!(&self.values, slots => capacity_bytes(slots) + slots.capacity() / 4)
    }

    /// Returns the memory of the strings. Adjacent rows that share a string count it once.
    pub(crate) fn text_bytes(&self) -> usize {
        let Values::String(slots) = &self.values else { return 0 };
        BUFFER_BYTES + slots.chunk_by(is_same_text).map(|same| same[0].len()).sum::<usize>()
    }

    /// Returns the size of the new allocation that adding `rows` rows causes, or 0 if they fit.
    pub(crate) fn growth(&self, rows: usize) -> usize {
        typed!(&self.values, slots => growth(slots, rows))
    }
}

/// Whether two strings are the same bytes in memory. It does not compare their contents.
pub(crate) fn is_same_text(one: &Bytes, other: &Bytes) -> bool {
    std::ptr::eq(&one[..], &other[..])
}

/// The memory of a vector.
pub(crate) const fn capacity_bytes<T>(vector: &Vec<T>) -> usize {
    vector.capacity() * size_of::<T>()
}

/// Returns the size of the buffer that a vector allocates for `more` further elements, or 0 if they
/// fit. The old and the new buffer briefly exist together.
pub(crate) fn growth<T>(vector: &Vec<T>, more: usize) -> usize {
    let needed = vector.len() + more;
    let capacity = vector.capacity();
    if needed <= capacity {
        return 0;
    }
    // Elements that are added one by one make the capacity double several times.
    let doubled = capacity.max(1) * needed.div_ceil(capacity.max(1)).next_power_of_two();
    doubled * size_of::<T>()
}

impl From<Values> for Column {
    fn from(values: Values) -> Self {
        Self { present: Presence::all(values.len()), values }
    }
}

impl From<batch::Column> for Column {
    fn from(column: batch::Column) -> Self {
        Self { values: column.values, present: column.present }
    }
}

/// Columns are equal if their rows are. The type of a column of only nulls does not count.
impl PartialEq for Column {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && (0..self.len()).all(|row| self.get(row) == other.get(row))
    }
}
