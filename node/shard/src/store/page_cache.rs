//! Decides whether work that reads a file once, such as a verification or a backup, gives its pages
//! back to the page cache. If it kept them, it would push out the pages that dashboards read.
//!
//! Invariant: nothing is evicted while all shards fit into the page cache, because a later read
//! would then wait for the disk without need.

use std::time::{Duration, Instant};

use quorate_memory::{Machine, MutexExt};

use crate::StoreState;

/// A file may stay cached between two passes over it if it is smaller than the page cache divided
/// by this.
const KEPT_FILE_DIVISOR: u64 = 8;

/// How long an estimate is used. It takes several files of the kernel, and a limit may change.
const ESTIMATE_LIFETIME: Duration = Duration::from_secs(2);

/// An estimate of the page cache.
pub(crate) struct PageCacheEstimate {
    pub(crate) valid_until: Instant,
    /// Its size, if the shards outgrow it.
    pub(crate) outgrown_bytes: Option<u64>,
}

impl StoreState {
    /// The approximate size of the page cache, if the shards outgrow it. This call blocks.
    fn outgrown_cache_bytes(&self) -> Option<u64> {
        let now = Instant::now();
        let mut estimate = self.page_cache.locked();
        estimate.take_if(|estimate| estimate.valid_until <= now);
        let renew = || PageCacheEstimate {
            valid_until: now + ESTIMATE_LIFETIME,
            outgrown_bytes: self.estimate_outgrown_bytes(),
        };
        estimate.get_or_insert_with(renew).outgrown_bytes
    }

    fn estimate_outgrown_bytes(&self) -> Option<u64> {
        let cache_bytes = Machine::read()?.bytes.saturating_sub(quorate_memory::used()?);
        let stored: u64 = self.slots_snapshot().iter().map(|slot| slot.stored().bytes).sum();

        // Tables, free pages and the journal need some of the cache too.
        (stored > cache_bytes / 4 * 3).then_some(cache_bytes)
    }

    /// Whether the last pass over a file evicts what it has read. This call blocks.
    pub(crate) fn evicts_after_last_pass(&self) -> bool {
        self.outgrown_cache_bytes().is_some()
    }

    /// Whether a pass over a file of this size evicts what it has read, although another pass will
    /// follow. This call blocks.
    pub(crate) fn evicts_between_passes(&self, file_bytes: u64) -> bool {
        self.outgrown_cache_bytes().is_some_and(|cache| file_bytes > cache / KEPT_FILE_DIVISOR)
    }
}
