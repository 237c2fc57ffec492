//! The area under the straight lines between points (the trapezoidal rule), with the two points at
//! which those lines end. Two areas can be joined if one ends before the other begins.
//!
//! Invariant: each trapezoid is rounded by itself, and their sum is compensated. So the result
//! hardly ever depends on where the points were divided.

use std::ops::Range;

use super::two_sum;
use crate::batch::Values;

/// The nanoseconds that count as a width of 1. A power of two causes no rounding, and one near a
/// second lets only absurd values overflow.
const WIDTH_NANOS: f64 = (1 << 30) as f64;

/// The area under the line through some points, which ascend by time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Area {
    /// The time and the value of the earliest point.
    pub first: (i64, f64),
    /// The time and the value of the latest point.
    pub last: (i64, f64),
    /// The area in a unit of its own, and its rounding error. [`Self::in_unit`] converts it.
    pub sum: (f64, f64),
}

impl Area {
    /// Stands for points whose times interleave. Only the points themselves give their area.
    pub const INTERLEAVED: Self =
        Self { first: (i64::MAX, 0.0), last: (i64::MIN, 0.0), sum: (0.0, 0.0) };

    /// A line that has only this point.
    #[must_use]
    pub const fn at(time: i64, value: f64) -> Self {
        Self { first: (time, value), last: (time, value), sum: (0.0, 0.0) }
    }

    /// The line through the points in `rows`, which must all be present. Integers count as their
    /// nearest floats. Returns `None` if there is no number.
    #[must_use]
    pub fn of(times: &[i64], values: &Values, rows: Range<usize>) -> Option<Self> {
        let times = &times[rows.clone()];
        match values {
            Values::Float(slots) => Self::of_slots(times, &slots[rows], |value| value),
            Values::Integer(slots) => Self::of_slots(times, &slots[rows], |value| value as f64),
            Values::Unsigned(slots) => Self::of_slots(times, &slots[rows], |value| value as f64),
            Values::Boolean(_) | Values::String(_) => None,
        }
    }

    fn of_slots<T: Copy>(times: &[i64], slots: &[T], float: impl Fn(T) -> f64) -> Option<Self> {
        let mut area = Self::at(*times.first()?, float(*slots.first()?));
        for (time, value) in times.iter().zip(slots).skip(1) {
            area.draw_to(*time, float(*value));
        }
        Some(area)
    }

    /// Whether this is [`Self::INTERLEAVED`].
    #[must_use]
    pub const fn is_interleaved(&self) -> bool {
        self.first.0 > self.last.0
    }

    /// Continues the line straight to a later point.
    #[inline]
    pub fn draw_to(&mut self, time: i64, value: f64) {
        let (since, from) = self.last;
        let half_width = time.abs_diff(since) as f64 * (0.5 / WIDTH_NANOS);
        self.skip_to(time, value, ((from + value) * half_width, 0.0));
    }

    /// Continues the line to a later point, along points that enclose the area `sum`.
    #[inline]
    pub fn skip_to(&mut self, time: i64, value: f64, sum: (f64, f64)) {
        let (high, error) = two_sum(self.sum.0, sum.0);
        self.sum = (high, self.sum.1 + (sum.1 + error));
        self.last = (time, value);
    }

    /// Joins two lines, in either order. The result is [`Self::INTERLEAVED`] unless one ends before
    /// the other begins.
    #[must_use]
    pub fn joined(self, other: Self) -> Self {
        let (mut earlier, later) =
            if self.first.0 <= other.first.0 { (self, other) } else { (other, self) };
        if self.is_interleaved() || other.is_interleaved() || earlier.last.0 >= later.first.0 {
            return Self::INTERLEAVED;
        }

        earlier.draw_to(later.first.0, later.first.1);
        earlier.skip_to(later.last.0, later.last.1, later.sum);
        earlier
    }

    /// The area, where `unit` nanoseconds count as a width of 1. It is not finite after an
    /// overflow.
    #[must_use]
    pub fn in_unit(&self, unit: i64) -> f64 {
        (self.sum.0 + self.sum.1) / (unit as f64 / WIDTH_NANOS)
    }

    /// The area as a table has it.
    pub(crate) const fn to_words(self) -> [u64; 6] {
        let Self { first, last, sum } = self;
        [
            first.0.cast_unsigned(),
            first.1.to_bits(),
            last.0.cast_unsigned(),
            last.1.to_bits(),
            sum.0.to_bits(),
            sum.1.to_bits(),
        ]
    }

    pub(crate) const fn from_words(words: [u64; 6]) -> Self {
        let [first_time, first_value, last_time, last_value, sum, error] = words;
        Self {
            first: (first_time.cast_signed(), f64::from_bits(first_value)),
            last: (last_time.cast_signed(), f64::from_bits(last_value)),
            sum: (f64::from_bits(sum), f64::from_bits(error)),
        }
    }
}
