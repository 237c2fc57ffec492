//! Chooses the timestamps of points that have no time of their own.
//!
//! A wall clock advances in steps, such as 1 µs on macOS. Points of one series that got the same
//! reading would overwrite each other, so each further stamp within a step is one nanosecond later.
//!
//! Invariants: the stamps ascend unless the clock is set back. They then follow the clock. Where it
//! passes times that were already stamped, the new stamps begin behind the part of each step that
//! the old ones have used.

use std::{ops::RangeInclusive, sync::Mutex};

use quorate_memory::MutexExt;
use quorate_transport::env::Clock;

/// The source of a client's timestamps.
#[derive(Default)]
pub(crate) struct TimestampSource(Mutex<Option<IssuedTimestamps>>);

/// What the stamps so far have used, in nanoseconds since the Unix epoch.
struct IssuedTimestamps {
    last_reading: u64,
    last_stamp: u64,
    /// From the earliest reading to the latest stamp.
    times: RangeInclusive<u64>,
    /// The farthest that a stamp was ahead of its reading.
    max_lead: u64,
    /// The values of `times` and `max_lead` when the clock was last set back.
    before_set_back: Option<(RangeInclusive<u64>, u64)>,
}

impl TimestampSource {
    /// Returns the present time in nanoseconds since the Unix epoch, as a stamp that differs from
    /// the earlier ones.
    pub(crate) fn next(&self, clock: &dyn Clock) -> i64 {
        // Read the clock under the lock. Otherwise a thread that was overtaken would look like a
        // clock that was set back.
        let mut issued = self.0.locked();
        let reading = clock.wall_ns();

        let stamp = match &mut *issued {
            Some(issued) => issued.next(reading),
            None => issued.insert(IssuedTimestamps::first(reading)).last_stamp,
        };
        i64::try_from(stamp).unwrap_or(i64::MAX)
    }
}

impl IssuedTimestamps {
    const fn first(reading: u64) -> Self {
        Self {
            last_reading: reading,
            last_stamp: reading,
            times: reading..=reading,
            max_lead: 0,
            before_set_back: None,
        }
    }

    fn next(&mut self, reading: u64) -> u64 {
        let is_set_back = reading < self.last_reading;
        if is_set_back {
            self.before_set_back = Some((self.times.clone(), self.max_lead));
        }

        let mut stamp = match &self.before_set_back {
            Some((times, lead)) if times.contains(&reading) => reading.saturating_add(lead + 1),
            _ => reading,
        };
        if !is_set_back {
            stamp = stamp.max(self.last_stamp.saturating_add(1));
        }

        self.last_reading = reading;
        self.last_stamp = stamp;
        self.times = reading.min(*self.times.start())..=stamp.max(*self.times.end());
        self.max_lead = self.max_lead.max(stamp - reading);
        stamp
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    struct Reading(u64);

    impl Clock for Reading {
        fn wall_ns(&self) -> u64 {
            self.0
        }
    }

    fn stamps(readings: &[u64]) -> Vec<i64> {
        let stamps = TimestampSource::default();
        readings.iter().map(|reading| stamps.next(&Reading(*reading))).collect()
    }

    #[test]
    fn stamps_ascend_within_a_step_and_return_to_the_clock() {
        assert_eq!(stamps(&[100, 100, 100, 102, 200]), [100, 101, 102, 103, 200]);
    }

    #[test]
    fn stamps_follow_a_clock_that_is_set_back_and_do_not_repeat() {
        let readings = [5_000, 5_000, 6_000, 1_000, 1_000, 5_000, 5_000, 6_000, 7_000];
        assert_eq!(
            stamps(&readings),
            [5_000, 5_001, 6_000, 1_000, 1_001, 5_002, 5_003, 6_002, 7_000]
        );

        let rounds = [1_000, 1_000, 1_000, 2_000, 3_000, 3_000].repeat(20);
        let different: BTreeSet<i64> = stamps(&rounds).into_iter().collect();
        assert_eq!(different.len(), rounds.len());
    }
}
