//! Limits the points that a load sends per second.
//!
//! Invariants: in any period the load sends at most the points that the rate allows, plus [`BURST`] and one batch. So
//! the load does not catch up after a pause. The caller provides the time.

use std::time::Duration;

use tokio::time::Instant;

/// The longest delay that the load may catch up on. Without it, timers that fire late would lower the rate.
const BURST: Duration = Duration::from_millis(100);

/// Computes the earliest time at which each batch may be sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateLimiter {
    per_second: u64,
    next: Option<Instant>,
}

impl RateLimiter {
    pub(crate) const fn new(per_second: u64) -> Self {
        Self { per_second, next: None }
    }

    /// The time until which the next batch must wait; none if it may be sent now.
    pub(crate) fn wait(&self, now: Instant) -> Option<Instant> {
        self.next.filter(|next| *next > now)
    }

    /// Records that a batch with `points` points is sent now.
    pub(crate) fn record(&mut self, points: usize, now: Instant) {
        let nanos = (points as u128) * 1_000_000_000 / u128::from(self.per_second.max(1));
        let took = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let from = self.next.map_or(now, |next| next.max(earliest));
        // A wait that overflows the clock is left out.
        self.next = Some(from.checked_add(took).unwrap_or(from));
    }

    /// Limits a batch to the points of a tenth of a second, so that the load sends evenly.
    pub(crate) fn lines(&self, most: usize) -> usize {
        usize::try_from(self.per_second / 10).unwrap_or(usize::MAX).clamp(1, most.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends each batch as early as allowed, and returns those times in milliseconds.
    fn send(
        limiter: &mut RateLimiter,
        batches: &[usize],
        start: Instant,
        mut now: Instant,
    ) -> Vec<u128> {
        let mut times = Vec::new();
        for points in batches {
            now = limiter.wait(now).unwrap_or(now);
            limiter.record(*points, now);
            times.push((now - start).as_millis());
        }
        times
    }

    #[test]
    fn batches_go_as_fast_as_the_rate_allows() {
        let (mut limiter, start) = (RateLimiter::new(1000), Instant::now());
        let times = send(&mut limiter, &[100, 100, 500, 1, 0, 100], start, start);
        assert_eq!(times, [0, 100, 200, 700, 701, 701]);
        // After a pause of a minute, the load catches up on a tenth of a second only.
        let later = start + Duration::from_secs(60);
        let times = send(&mut limiter, &[100, 100, 100], start, later);
        assert_eq!(times, [60_000, 60_000, 60_100]);
    }

    #[test]
    fn late_timers_do_not_make_it_slower() {
        let (mut limiter, start) = (RateLimiter::new(1000), Instant::now());
        let mut now = start;
        for _ in 0..100 {
            now = limiter.wait(now).unwrap_or(now) + Duration::from_millis(3);
            limiter.record(10, now);
        }
        assert_eq!((now - start).as_millis(), 990 + 3 + 3);
    }

    #[test]
    fn batches_are_small_where_the_rate_is() {
        let lines = |rate| RateLimiter::new(rate).lines(5000);
        assert_eq!([1, 9, 1000, 49_999, 1 << 40].map(lines), [1, 1, 100, 4999, 5000]);
    }
}
