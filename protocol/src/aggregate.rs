//! Aggregates over windows of time, as partial results that can be merged.
//!
//! A [`Partial`] summarises some values of one field. It has enough to compute their count, sum,
//! minimum, maximum, mean, first and last value. Nodes compute partials from stored blocks and
//! rows. Clients merge the partials of several shards, and those of a window that is split across
//! two answers.
//!
//! Invariants: a partial has at least one value, and all its values have one type. Merging is
//! commutative. It is also associative, except for the last bits of a sum of floats. A sum of
//! floats has about 106 bits of precision, so results hardly ever differ.

use std::{cmp::Ordering, ops::Range};

use crate::{
    batch::{Column, Presence, Values},
    point::{Value, ValueRef},
    schema::FieldType,
};

mod area;
mod codec;
mod deviations;
mod floats;
mod function;
mod sum;
mod windows;

pub(crate) use self::sum::two_sum;
pub use self::{
    area::Area,
    codec::FieldWindows,
    deviations::Deviations,
    floats::FloatSummary,
    function::{Function, SumOverflow},
    sum::Sum,
    windows::Windows,
};

/// The partial aggregate of one field in one window. Partials can be merged in any order.
#[derive(Clone, Debug, PartialEq)]
pub struct Partial {
    /// The number of values, at least 1.
    pub count: u64,
    /// The sum of the values, if they are numbers.
    pub sum: Sum,
    /// The smallest value, by [`value_cmp`]. For a string field, this is always the empty string.
    pub min: Value,
    /// The largest value, by [`value_cmp`]. For a string field, this is always the empty string.
    pub max: Value,
    /// The earliest time and its value.
    pub first: (i64, Value),
    /// The latest time and its value.
    pub last: (i64, Value),
}

/// The order that `min` and `max` use: numeric, with `-0.0` below `0.0`; `false` below `true`;
/// strings bytewise. Values of different types, which one field never has, order by type.
#[must_use]
pub fn value_cmp(a: ValueRef<'_>, b: ValueRef<'_>) -> Ordering {
    match (a, b) {
        (ValueRef::Float(a), ValueRef::Float(b)) => a.total_cmp(&b),
        (ValueRef::Integer(a), ValueRef::Integer(b)) => a.cmp(&b),
        (a, b) => a.canonical_cmp(b),
    }
}

impl Partial {
    /// The aggregate of a single value.
    #[doc(hidden)]
    #[must_use]
    pub fn one(time: i64, value: Value) -> Self {
        let end = match &value {
            Value::String(_) => Value::String(bytes::Bytes::new()),
            number => number.clone(),
        };
        Self {
            count: 1,
            sum: Sum::of(value.as_ref()),
            min: end.clone(),
            max: end,
            first: (time, value.clone()),
            last: (time, value),
        }
    }

    /// Aggregates the present values of a column in a range of its rows. `times` holds the time of
    /// each row, strictly ascending. Returns `None` if no value is present.
    #[doc(hidden)]
    #[must_use]
    pub fn of(times: &[i64], column: &Column, rows: Range<usize>) -> Option<Self> {
        let present = &column.present;
        let first = rows.clone().find(|row| present.get(*row))?;
        let last = rows.clone().rev().find(|row| present.get(*row))?;
        let at = |row: usize| Some((*times.get(row)?, column.values.get(row)?.to_value()));
        let first_row = first;
        let last_row = last;
        let first = at(first)?;
        let last = at(last)?;
        let rows = first_row..last_row + 1;
        let (count, sum, min, max) = numbers(&column.values, present, rows);
        Some(Self { count, sum, min, max, first, last })
    }

    /// The type of the values.
    #[must_use]
    pub fn kind(&self) -> FieldType {
        self.first.1.field_type()
    }

    /// Merges in the aggregate of other values of the same field. If both have a first or last
    /// value at the same time, the larger one by [`ValueRef::canonical_cmp`] wins. That happens
    /// only if a value was aggregated twice.
    #[doc(hidden)]
    pub fn merge(&mut self, other: &Self) {
        self.count = self.count.saturating_add(other.count);
        self.sum.merge(other.sum);
        if value_cmp(other.min.as_ref(), self.min.as_ref()).is_lt() {
            self.min = other.min.clone();
        }
        if value_cmp(other.max.as_ref(), self.max.as_ref()).is_gt() {
            self.max = other.max.clone();
        }
        let larger = |new: &Value, old: &Value| new.canonical_cmp(old).is_gt();
        let first = other.first.0.cmp(&self.first.0);
        if first.is_lt() || (first.is_eq() && larger(&other.first.1, &self.first.1)) {
            self.first = other.first.clone();
        }
        let last = other.last.0.cmp(&self.last.0);
        if last.is_gt() || (last.is_eq() && larger(&other.last.1, &self.last.1)) {
            self.last = other.last.clone();
        }
    }
}

type NumericAggregates = (u64, Sum, Value, Value);

/// The count, sum, minimum and maximum of the present values in `rows`. The first of these rows
/// must be present.
fn numbers(values: &Values, present: &Presence, rows: Range<usize>) -> NumericAggregates {
    fn each<T: Copy>(
        slots: &[T],
        rows: Range<usize>,
        present: &Presence,
        mut take: impl FnMut(T),
    ) -> u64 {
        let mut count = 0;
        let is_all = present.is_all();
        for (row, slot) in rows.clone().zip(slots.get(rows).unwrap_or_default()) {
            if is_all || present.get(row) {
                take(*slot);
                count += 1;
            }
        }
        count
    }

    match values {
        Values::Float(slots) => {
            let FloatSummary { count, sum, min, max } = FloatSummary::of(slots, present, rows);
            (count, sum, Value::Float(min), Value::Float(max))
        }
        Values::Integer(slots) => {
            let mut sum = 0_i128;
            let mut min = i64::MAX;
            let mut max = i64::MIN;
            let count = each(slots, rows, present, |value: i64| {
                sum += i128::from(value);
                min = min.min(value);
                max = max.max(value);
            });
            (count, Sum::Integer(sum), Value::Integer(min), Value::Integer(max))
        }
        Values::Unsigned(slots) => {
            let mut sum = 0_i128;
            let mut min = u64::MAX;
            let mut max = u64::MIN;
            let count = each(slots, rows, present, |value: u64| {
                sum += i128::from(value);
                min = min.min(value);
                max = max.max(value);
            });
            (count, Sum::Integer(sum), Value::Unsigned(min), Value::Unsigned(max))
        }
        Values::Boolean(slots) => {
            let mut min = true;
            let mut max = false;
            let count = each(slots, rows, present, |value: bool| {
                min = min && value;
                max = max || value;
            });
            (count, Sum::None, Value::Boolean(min), Value::Boolean(max))
        }
        Values::String(_) => {
            let none = Value::String(bytes::Bytes::new());
            (rows.filter(|row| present.get(*row)).count() as u64, Sum::None, none.clone(), none)
        }
    }
}

#[cfg(test)]
mod tests;
