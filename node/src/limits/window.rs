//! Chooses the size of a connection's QUIC flow-control windows, so that the sum of all windows is
//! bounded.
//!
//! Invariant: the windows of all clients together take at most the pool, plus one [`MIN_WINDOW`]
//! for each connection. QUIC itself buffers data that arrives out of order or that nobody reads,
//! and only these windows limit it. The size is chosen once the peer's certificate is known.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// The smallest window, which is enough for a lane at 100 MB/s and 2 ms. It is not a setting:
/// SPEC.md promises it to diallers, and `max_connections` bounds the number of windows.
pub(crate) const MIN_WINDOW: u64 = 256 << 10;
/// A connection gets this fraction of the remaining pool. It is no setting, because `window_bytes`
/// bounds the sum in any case.
const POOL_DIVISOR: u64 = 16;

/// A pool of windows, in bytes.
#[derive(Debug)]
pub(crate) struct FlowWindowPool(AtomicU64);

/// A window from the pool, which is returned when this is dropped.
#[derive(Debug)]
pub(crate) struct FlowWindowLease {
    pool: Arc<FlowWindowPool>,
    taken: u64,
}

impl FlowWindowPool {
    pub(crate) const fn new(bytes: u64) -> Self {
        Self(AtomicU64::new(bytes))
    }

    /// A window of `want` bytes at most.
    pub(crate) fn open(self: &Arc<Self>, want: u64) -> FlowWindowLease {
        let mut left = self.0.load(Ordering::Relaxed);
        loop {
            let taken = (left / POOL_DIVISOR).min(want);
            // Every connection gets the smallest window, without charge to the pool.
            let taken = if taken < MIN_WINDOW { 0 } else { taken };
            let swap = self.0.compare_exchange_weak(
                left,
                left - taken,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            match swap {
                Ok(_) => return FlowWindowLease { pool: Arc::clone(self), taken },
                Err(now) => left = now,
            }
        }
    }
}

impl FlowWindowLease {
    pub(crate) fn bytes(&self) -> u64 {
        self.taken.max(MIN_WINDOW)
    }
}

impl Drop for FlowWindowLease {
    fn drop(&mut self) {
        self.pool.0.fetch_add(self.taken, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_is_never_exceeded_and_comes_back() {
        let total = 512 << 20;
        let pool = Arc::new(FlowWindowPool::new(total));
        let windows: Vec<FlowWindowLease> = (0..4096).map(|_| pool.open(64 << 20)).collect();
        assert_eq!(windows[0].bytes(), 32 << 20);
        assert_eq!(windows[4095].bytes(), MIN_WINDOW);
        let beyond = windows.iter().filter(|window| window.taken == 0).count() as u64;
        let sum: u64 = windows.iter().map(FlowWindowLease::bytes).sum();
        assert!(sum <= total + beyond * MIN_WINDOW, "{sum}");
        drop(windows);
        assert_eq!(pool.0.load(Ordering::Relaxed), total);
        assert_eq!(pool.open(1 << 20).bytes(), 1 << 20);
    }
}
