//! The sum of a field's values, for aggregates. The result practically does not depend on the order
//! in which the values are added, because floats use compensated (double-double) summation.
//!
//! Invariants: sums of integers are exact. A sum of floats is two doubles, `high + low`. `low` is
//! the rounding error of `high`, and is smaller than half of the last bit of `high`. A sum that has
//! overflowed has `high` = infinity and `low` = 0, and keeps these values.

use crate::point::ValueRef;

/// The sum of the values of a field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sum {
    /// Booleans and strings have no sum.
    None,
    /// A sum of floats, which is `high + low`.
    Float {
        /// The sum as a double; infinity once it was beyond the range of doubles.
        high: f64,
        /// The rounding error of `high`.
        low: f64,
    },
    /// An exact sum of integers or unsigned integers.
    Integer(i128),
}

/// The TwoSum algorithm: returns the rounded sum `a + b` and its exact rounding error.
#[inline]
pub(crate) fn two_sum(a: f64, b: f64) -> (f64, f64) {
    let sum = a + b;
    let b_virtual = sum - a;
    (sum, (a - (sum - b_virtual)) + (b - b_virtual))
}

impl Sum {
    /// The sum of one value.
    #[must_use]
    pub fn of(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Float(value) => Self::float(value, 0.0),
            ValueRef::Integer(value) => Self::Integer(value.into()),
            ValueRef::Unsigned(value) => Self::Integer(value.into()),
            ValueRef::Boolean(_) | ValueRef::String(_) => Self::None,
        }
    }

    /// Creates the sum `high + low` in normalised form.
    #[must_use]
    pub fn float(high: f64, low: f64) -> Self {
        let (high, low) = two_sum(high, low);
        if high.is_finite() && low.is_finite() {
            Self::Float { high, low }
        } else {
            Self::Float { high: f64::INFINITY, low: 0.0 }
        }
    }

    /// Adds another sum of the same kind of values.
    pub fn merge(&mut self, other: Self) {
        *self = match (*self, other) {
            (Self::Float { high, low }, Self::Float { high: more, low: rest }) => {
                let (high, error) = two_sum(high, more);
                Self::float(high, (low + rest) + error)
            }
            // This cannot saturate with fewer than 2^63 summands.
            (Self::Integer(a), Self::Integer(b)) => Self::Integer(a.saturating_add(b)),
            (known, _) => known,
        };
    }

    /// The sum as a double, if a double can hold it.
    #[must_use]
    pub fn to_f64(self) -> Option<f64> {
        match self {
            Self::None => None,
            Self::Float { high, .. } => high.is_finite().then_some(high),
            Self::Integer(sum) => Some(sum as f64),
        }
    }
}
