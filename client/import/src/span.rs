//! Ranges of time.
//!
//! Invariant: a range includes both of its ends, so that it can reach the first and the last time
//! that a point may have.

use std::{fmt, iter::successors};

use quorate_protocol::point::{MAX_TIME, MIN_TIME};

/// A range of time in nanoseconds since the Unix epoch. It is displayed as a condition in InfluxQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimeSpan {
    pub(crate) first: i64,
    pub(crate) last: i64,
}

impl TimeSpan {
    /// InfluxDB and Quorate allow the same times.
    pub(crate) const ALL: Self = Self { first: MIN_TIME, last: MAX_TIME };

    /// Returns the intersection of this range with `first..=last`, or `None` if that is empty.
    pub(crate) fn clip(self, first: i64, last: i64) -> Option<Self> {
        let first = self.first.max(first);
        let last = self.last.min(last);
        (first <= last).then_some(Self { first, last })
    }

    /// Divides this range into at most `count` consecutive ones of about the same length.
    pub(crate) fn divide(self, count: u64) -> impl Iterator<Item = Self> {
        let length = self.last.abs_diff(self.first) / count.max(1);
        let from = move |first: i64| self.clip(first, first.saturating_add_unsigned(length));
        successors(from(self.first), move |before| from(before.last.checked_add(1)?))
    }
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "time >= {} AND time <= {}", self.first, self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_span_cover_it_once() {
        for span in [TimeSpan::ALL, TimeSpan { first: -3, last: 7 }, TimeSpan { first: 5, last: 5 }]
        {
            for count in [1, 2, 3, 100] {
                let slices: Vec<_> = span.divide(count).collect();

                assert!((1..=count).contains(&(slices.len() as u64)), "{span:?} {count}");
                assert_eq!(
                    (slices[0].first, slices[slices.len() - 1].last),
                    (span.first, span.last)
                );
                assert!(slices.windows(2).all(|pair| pair[0].last + 1 == pair[1].first));
            }
        }
    }
}
