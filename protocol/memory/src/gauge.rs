//! Compares what the process really uses with its limit.
//!
//! Invariant: the thread that wants memory measures, so no load can delay a measurement. Between two measurements, at
//! most [`STEP`] bytes are granted.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::{Limit, Purpose};

/// Bytes that may be granted without a new measurement.
const STEP: u64 = 1 << 20;
/// How long a measurement counts, and the shortest time between two releases.
const PERIOD: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Gauge {
    pub(crate) limit: Limit,
    last: Mutex<Reading>,
}

#[derive(Debug, Default)]
struct Reading {
    used: u64,
    /// Bytes that were asked for since the measurement.
    asked: u64,
    measured: Option<Instant>,
    released: Option<Instant>,
}

impl Gauge {
    pub(crate) fn new(limit: Limit) -> Self {
        Self { limit, last: Mutex::default() }
    }

    pub(crate) fn has_room(
        &self,
        purpose: Purpose,
        bytes: u64,
        measure: impl Fn() -> Option<u64>,
    ) -> bool {
        // The rest is for work that cannot be refused, such as a fold.
        let (percent, name) = match purpose {
            Purpose::Query => (75, "query"),
            Purpose::Write => (88, "write"),
        };
        let fits = |used: u64| used.saturating_add(bytes) <= self.limit.bytes / 100 * percent;
        let now = Instant::now();
        let is_old = |then: Option<Instant>| then.is_none_or(|then| now - then >= PERIOD);
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.asked = last.asked.saturating_add(bytes);
        if last.asked >= STEP || is_old(last.measured) {
            (last.used, last.asked, last.measured) = (measure().unwrap_or(0), 0, Some(now));
        }
        if !fits(last.used) && is_old(last.released) {
            (self.limit.release)();
            (last.used, last.released) = (measure().unwrap_or(0), Some(Instant::now()));
        }
        if !fits(last.used) {
            metrics::counter!("quorate_memory_short_total", "purpose" => name).increment(1);
        }
        fits(last.used)
    }
}
