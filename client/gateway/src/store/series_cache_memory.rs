//! Divides memory between the two caches of series: that of line protocol, and that of remote
//! write and OTLP.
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
    total_bytes: usize,
    /// The bytes that this cache has claimed.
    own_bytes: Arc<AtomicUsize>,
    /// The bytes that the other cache has claimed.
    other_cache_bytes: Arc<AtomicUsize>,
}

/// The allowance of a cache that is alone.
impl From<usize> for CacheAllowance {
    fn from(total_bytes: usize) -> Self {
        Self { total_bytes, own_bytes: Arc::default(), other_cache_bytes: Arc::default() }
    }
}

impl CacheAllowance {
    /// The allowances of two caches that share `total_bytes` bytes.
    pub(crate) fn pair(total_bytes: usize) -> [Self; 2] {
        let one = Arc::default();
        let two = Arc::default();
        let first =
            Self { total_bytes, own_bytes: Arc::clone(&one), other_cache_bytes: Arc::clone(&two) };
        [first, Self { total_bytes, own_bytes: two, other_cache_bytes: one }]
    }

    /// The most bytes that the cache may hold now.
    pub(crate) fn max_bytes(&self) -> usize {
        self.total_bytes.saturating_sub(self.other_cache_bytes.load(Relaxed))
    }

    /// Notes that the cache is in use and holds `bytes`.
    pub(crate) fn claim(&self, bytes: usize) {
        // Claim twice the present size and a little more, so that the cache can grow. The earlier
        // claim stays when a cache is emptied because it has outgrown its limit.
        let wanted = (2 * bytes + self.total_bytes / 16).max(self.own_bytes.load(Relaxed));
        self.own_bytes.store(wanted.min(self.total_bytes / 2).max(bytes), Relaxed);
    }

    /// Notes that the cache is empty and not in use.
    pub(crate) fn release(&self) {
        self.own_bytes.store(0, Relaxed);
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
