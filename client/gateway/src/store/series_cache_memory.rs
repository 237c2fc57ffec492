//! Divides memory between the two caches of series, for line protocol and for Prometheus.
//!
//! Invariant: a cache may use the memory that the other cache does not claim. A cache claims the
//! memory that it holds, and capacity to grow to half of the total. So a cache that is alone gets
//! everything, and two caches that both need more get half each.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

/// A cache frees the entries that no request has used for this long.
pub(crate) const UNUSED_FOR: Duration = Duration::from_secs(30);

/// The shared memory as one cache sees it.
#[derive(Debug)]
pub(crate) struct CacheAllowance {
    total: usize,
    /// The bytes that this cache has claimed.
    own: Arc<AtomicUsize>,
    /// The bytes that the other cache has claimed.
    other: Arc<AtomicUsize>,
}

/// The allowance of a cache that is alone.
impl From<usize> for CacheAllowance {
    fn from(total: usize) -> Self {
        Self { total, own: Arc::default(), other: Arc::default() }
    }
}

impl CacheAllowance {
    /// The allowances of two caches that share `total` bytes.
    pub(crate) fn pair(total: usize) -> [Self; 2] {
        let one = Arc::default();
        let two = Arc::default();
        let first = Self { total, own: Arc::clone(&one), other: Arc::clone(&two) };
        [first, Self { total, own: two, other: one }]
    }

    /// The most bytes that the cache may hold now.
    pub(crate) fn max_bytes(&self) -> usize {
        self.total.saturating_sub(self.other.load(Relaxed))
    }

    /// Notes that the cache is in use and holds `bytes`.
    pub(crate) fn claim(&self, bytes: usize) {
        // Claim twice the present size and a little more, so that the cache can grow. The earlier
        // claim stays when a cache is emptied because it has outgrown its limit.
        let wanted = (2 * bytes + self.total / 16).max(self.own.load(Relaxed));
        self.own.store(wanted.min(self.total / 2).max(bytes), Relaxed);
    }

    /// Notes that the cache is empty and not in use.
    pub(crate) fn release(&self) {
        self.own.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_gets_what_the_other_leaves_and_at_least_half() {
        let [first, second] = CacheAllowance::pair(1_600);
        first.claim(first.max_bytes());
        assert_eq!((first.max_bytes(), second.max_bytes()), (1_600, 0));
        for _ in 0..5 {
            second.claim(second.max_bytes());
            first.claim(first.max_bytes());
        }
        assert_eq!((first.max_bytes(), second.max_bytes()), (800, 800));
        second.release();
        second.claim(10);
        assert_eq!(first.max_bytes(), 1_480);
    }
}
