//! Tells a cache of series lists when looking for a list is no longer worth its cost.
//!
//! Some senders never repeat a list: Prometheus divides its samples anew for each request. Finding, copying and evicting
//! their lists would be a tenth of the work. Invariant: some lists are always tried, so one that begins to repeat is found.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// After `PATIENCE` misses, one list in this many is tried.
const SAMPLE: u32 = 17;

/// Counts the lists since the cache has last known one.
#[derive(Debug, Default)]
pub(super) struct Misses<const PATIENCE: u32>(AtomicU32);

impl<const PATIENCE: u32> Misses<PATIENCE> {
    /// Counts a list, and returns whether to look for it.
    pub(super) fn is_worth_trying(&self) -> bool {
        let before = self.0.fetch_add(1, Relaxed);
        before < PATIENCE || before.is_multiple_of(SAMPLE)
    }

    /// Notes that the cache has known a list.
    pub(super) fn reset(&self) {
        self.0.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_lists_are_tried_after_many_misses_until_one_is_found() {
        let misses = Misses::<100>::default();
        let tried = |count| (0..count).filter(|_| misses.is_worth_trying()).count();
        assert_eq!((tried(100), tried(170)), (100, 10));
        misses.reset();
        assert_eq!(tried(100), 100);
    }
}
