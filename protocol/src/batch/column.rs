//! A column: the values of one field for consecutive rows, some of which may have no value. Decoded
//! batches and [`crate::rows::Rows`] consist of columns.
//!
//! Invariant: `present` and `values` have one entry per row.

use bytes::Bytes;

use super::{Presence, Values};
use crate::{id::FieldId, point::ValueRef, schema::FieldType};

/// The values of one field, with one slot per row.
#[derive(Clone, Debug)]
pub struct Column {
    /// The field's id in the cluster map.
    pub field: FieldId,
    /// The field's name, unescaped.
    pub name: Bytes,
    /// Which rows have a value.
    pub present: Presence,
    /// The values, with one slot per row. A row without a value has a meaningless placeholder.
    pub values: Values,
}

impl Column {
    /// A column without rows.
    #[doc(hidden)]
    #[must_use]
    pub fn new(field: FieldId, name: Bytes, kind: FieldType) -> Self {
        Self { field, name, present: Presence::all(0), values: Values::with_capacity(kind, 0) }
    }

    /// The type of the field.
    #[must_use]
    pub const fn kind(&self) -> FieldType {
        self.values.kind()
    }

    /// The value of a row, if it has one.
    #[must_use]
    #[inline]
    pub fn get(&self, row: usize) -> Option<ValueRef<'_>> {
        if self.present.get(row) { self.values.get(row) } else { None }
    }

    /// Adds a row without a value.
    #[doc(hidden)]
    pub fn push_absent(&mut self) {
        self.present.push(false);
        self.values.push_empty();
    }

    /// Adds rows without a value, until there are `rows`.
    pub(crate) fn pad(&mut self, rows: usize) {
        self.present.extend_with(false, rows - self.present.len());
        self.values.pad(rows);
    }

    /// Adds rows of another column of the same field.
    #[doc(hidden)]
    #[inline]
    pub fn extend(&mut self, other: &Self, range: std::ops::Range<usize>) {
        self.present.extend(&other.present, range.clone());
        self.values.extend(&other.values, range);
    }

    /// The rows of a range as a column of their own.
    #[doc(hidden)]
    #[must_use]
    pub fn slice(&self, range: std::ops::Range<usize>) -> Self {
        Self {
            field: self.field,
            name: self.name.clone(),
            present: self.present.slice(range.clone()),
            values: self.values.slice(range),
        }
    }
}

/// Columns are equal if their rows are. The content of absent slots is ignored.
impl PartialEq for Column {
    fn eq(&self, other: &Self) -> bool {
        self.field == other.field
            && self.name == other.name
            && self.kind() == other.kind()
            && self.present == other.present
            && (0..self.present.len()).all(|row| self.get(row) == other.get(row))
    }
}

impl Eq for Column {}
