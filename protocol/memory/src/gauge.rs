//! Compares what the process really uses with its limit.
//!
//! Invariant: the thread that wants memory measures, so no load can delay a measurement. Between
//! two measurements, at most [`MAX_UNMEASURED_BYTES`] bytes are granted.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::{Limit, MutexExt, Purpose};

/// Bytes that may be granted without a new measurement.
const MAX_UNMEASURED_BYTES: u64 = 1 << 20;
/// How long a measurement counts, and the shortest time between two releases.
const MEASURE_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct ProcessMemoryGauge {
    pub(crate) limit: Limit,
    last: Mutex<MemoryReading>,
}

#[derive(Debug, Default)]
struct MemoryReading {
    used: u64,
    /// Bytes that were asked for since the measurement.
    requested_bytes: u64,
    measured_at: Option<Instant>,
    released_at: Option<Instant>,
}

impl ProcessMemoryGauge {
    pub(crate) fn new(limit: Limit) -> Self {
        Self { limit, last: Mutex::default() }
    }

    pub(crate) fn can_allocate(
        &self,
        purpose: Purpose,
        bytes: u64,
        measure: impl Fn() -> Option<u64>,
    ) -> bool {
        let fits = |used: u64| used.saturating_add(bytes) <= purpose.threshold(self.limit.bytes);
        let now = Instant::now();
        let is_old = |then: Option<Instant>| then.is_none_or(|then| now - then >= MEASURE_INTERVAL);
        let mut last = self.last.locked();
        last.requested_bytes = last.requested_bytes.saturating_add(bytes);
        if last.requested_bytes >= MAX_UNMEASURED_BYTES || is_old(last.measured_at) {
            last.used = measure().unwrap_or(0);
            last.requested_bytes = 0;
            last.measured_at = Some(now);
        }
        if !fits(last.used) && is_old(last.released_at) {
            (self.limit.release)();
            last.used = measure().unwrap_or(0);
            last.released_at = Some(Instant::now());
        }
        if !fits(last.used) {
            metrics::counter!("quorate_memory_short_total", "purpose" => purpose.name())
                .increment(1);
        }
        fits(last.used)
    }

    pub(crate) fn is_tight(&self, measure: impl Fn() -> Option<u64>) -> bool {
        let mut last = self.last.locked();
        // Whatever takes much memory measures by itself, so an older measurement will do.
        if last.measured_at.is_none_or(|then| then.elapsed() >= 100 * MEASURE_INTERVAL) {
            last.used = measure().unwrap_or(0);
            last.requested_bytes = 0;
            last.measured_at = Some(Instant::now());
        }
        last.used + self.limit.bytes / 16 > Purpose::Query.threshold(self.limit.bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        /// The MiB that are in use, and those that the allocator keeps although they are free.
        static MEMORY: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    }

    #[test]
    fn memory_is_tight_before_queries_are_refused() {
        let gauge =
            ProcessMemoryGauge::new(Limit { bytes: 80 << 20, machine: None, release: || () });
        for (used, is_tight) in [(54, false), (56, true), (54, false)] {
            assert!(gauge.can_allocate(Purpose::Query, MAX_UNMEASURED_BYTES, || Some(used << 20)));
            assert_eq!(gauge.is_tight(|| Some(used << 20)), is_tight);
        }
    }

    #[test]
    fn queries_are_refused_before_writes_and_only_after_free_memory_is_released() {
        let release = || MEMORY.set((MEMORY.get().0, 0));
        let gauge = ProcessMemoryGauge::new(Limit { bytes: 80 << 20, machine: None, release });
        let measure = || Some((MEMORY.get().0 + MEMORY.get().1) << 20);
        let headroom = |mib: u64| {
            [Purpose::Query, Purpose::Write]
                .map(|purpose| gauge.can_allocate(purpose, mib << 20, measure))
        };
        MEMORY.set((10, 40));
        assert_eq!((headroom(1), MEMORY.get()), ([true, true], (10, 40)));
        MEMORY.set((10, 65));
        assert_eq!((headroom(1), MEMORY.get()), ([true, true], (10, 0)));
        assert_eq!(headroom(55), [false, true]);
        MEMORY.set((70, 0));
        assert_eq!(headroom(1), [false, false]);
        MEMORY.set((59, 0));
        assert_eq!(headroom(1), [true, true]);
    }
}
