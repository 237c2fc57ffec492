//! Ranges of time.
//!
//! Invariant: a range includes both of its ends, so that it can reach the first and the last time that a point may have.

use std::fmt;

use quorate_protocol::point::{MAX_TIME, MIN_TIME};

/// A range of time in nanoseconds since the Unix epoch. It is displayed as a condition in InfluxQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub(crate) first: i64,
    pub(crate) last: i64,
}

impl Span {
    /// InfluxDB and Quorate allow the same times.
    pub(crate) const ALL: Self = Self { first: MIN_TIME, last: MAX_TIME };

    /// The part of this range from `first` to `last`; none if that is empty.
    pub(crate) fn clip(self, first: i64, last: i64) -> Option<Self> {
        let first = self.first.max(first);
        let last = self.last.min(last);
        (first <= last).then_some(Self { first, last })
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "time >= {} AND time <= {}", self.first, self.last)
    }
}
