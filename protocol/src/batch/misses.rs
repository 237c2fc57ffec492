//! Decides when to bypass a cache because it misses too often. It serves the caches that avoid
//! encoding or checking the same list of series for each part again.
//!
//! Some writers never repeat a list. For example, Prometheus distributes its samples differently
//! for each request. Looking up, copying and evicting such lists would be a tenth of the work.
//!
//! Invariant: even while the cache is bypassed, some lists are still looked up. So the cache
//! notices when lists begin to repeat.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// After `MAX_MISSES` consecutive misses, only one list in this many is looked up.
const SAMPLE_INTERVAL: u32 = 17;

/// Counts the lists of series that were seen since the last cache hit.
#[derive(Debug, Default)]
pub(super) struct CacheMissStreak<const MAX_MISSES: u32>(AtomicU32);

impl<const MAX_MISSES: u32> CacheMissStreak<MAX_MISSES> {
    /// Counts a list, and returns whether to look it up in the cache.
    pub(super) fn is_worth_trying(&self) -> bool {
        let before = self.0.fetch_add(1, Relaxed);
        before < MAX_MISSES || before.is_multiple_of(SAMPLE_INTERVAL)
    }

    /// Records a cache hit.
    pub(super) fn reset(&self) {
        self.0.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_lists_are_tried_after_many_misses_until_one_is_found() {
        let misses = CacheMissStreak::<100>::default();
        let tried = |count| (0..count).filter(|_| misses.is_worth_trying()).count();
        assert_eq!((tried(100), tried(170)), (100, 10));
        misses.reset();
        assert_eq!(tried(100), 100);
    }
}
