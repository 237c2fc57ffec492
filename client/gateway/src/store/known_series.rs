//! The cache of the series in earlier requests of remote write and OTLP: a few batches, each with
//! the [index](super::series_index) of its series.
//!
//! Invariants:
//!
//! - The batches share a bounded amount of memory. Each is a copy of the same series, so fewer
//!   batches are kept when the series do not fit into all of them.
//! - A request holds a batch only until its rows are encoded, so few batches serve many requests.
//! - A large request waits briefly for a free batch, because without one it would parse all labels
//!   and then discard the result.

use std::{sync::Mutex, thread::available_parallelism, time::Duration};

use quorate_client::Batch;
use quorate_memory::MutexExt;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, timeout},
};

use super::{
    series_cache_memory::{CacheAllowance, UNUSED_FOR},
    series_index::SeriesIndex,
};

/// Minimum size in bytes of a request that uses the cache. Smaller requests have so few samples
/// that they gain more from sharing batches. Without the cache, a request builds the tables of a
/// measurement for almost every sample.
const MIN_REQUEST_BYTES: usize = 1 << 10;
/// A request of fewer bytes uses the cache only if a batch is free, because a wait would take
/// longer than its own work.
const MIN_BYTES_TO_WAIT: usize = 16 << 10;

/// A batch without rows, and the index of its series.
#[derive(Debug, Default)]
pub(crate) struct CachedBatch {
    pub(crate) batch: Batch,
    pub(crate) series_index: SeriesIndex,
}

#[derive(Debug)]
struct CachedBatchPool {
    /// Each batch with the time of its last use.
    batches: Vec<(CachedBatch, Instant)>,
    /// The number of batches that may exist. They get equal shares of the allowance.
    batch_limit: u16,
    /// The number of columns in the batch that was kept last.
    column_count: usize,
    /// The time at which a request last asked for a batch.
    last_requested_at: Option<Instant>,
}

/// The batches that are cached between requests.
#[derive(Debug)]
pub(crate) struct KnownSeries {
    /// The memory that this cache may use, which depends on the cache for line protocol.
    allowance: CacheAllowance,
    /// The bounds of the number of batches.
    min_batches: u16,
    max_batches: u16,
    pool: Mutex<CachedBatchPool>,
    /// `max_batches` permits, which are divided among the batches that may exist.
    permits: Semaphore,
}

impl KnownSeries {
    /// A cache of `batch_limit` batches. If `batch_limit` is 0, the number of CPU cores decides,
    /// and falls if the series do not fit.
    pub(crate) fn new(allowance: impl Into<CacheAllowance>, batch_limit: u16) -> Self {
        if batch_limit > 0 {
            return Self::with_copies(allowance, batch_limit, batch_limit);
        }
        let for_cores = available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, 4);
        Self::with_copies(allowance, 1, for_cores as u16)
    }

    pub(crate) fn with_copies(
        allowance: impl Into<CacheAllowance>,
        min_batches: u16,
        max_batches: u16,
    ) -> Self {
        let pool = CachedBatchPool {
            batches: Vec::new(),
            batch_limit: max_batches,
            column_count: 0,
            last_requested_at: None,
        };
        Self {
            allowance: allowance.into(),
            min_batches,
            max_batches,
            pool: Mutex::new(pool),
            permits: Semaphore::new(max_batches.into()),
        }
    }

    /// Maximum bytes of each of so many batches.
    fn bytes_per_batch(&self, batch_limit: u16) -> usize {
        self.allowance.max_bytes() / usize::from(batch_limit)
    }

    /// Waits for the right to [`Self::take`] a batch. Returns `None` if the request, which has
    /// `bytes` bytes, must do without the cache.
    pub(crate) async fn permit(&self, bytes: usize, wait: Duration) -> Option<SemaphorePermit<'_>> {
        if bytes < MIN_REQUEST_BYTES {
            return None;
        }

        let batch_limit = self.pool.locked().batch_limit;
        if self.bytes_per_batch(batch_limit) == 0 {
            // The other cache shrinks when it learns that this one is in use.
            self.pool.locked().last_requested_at = Some(Instant::now());
            self.allowance.claim(0);
            return None;
        }

        // Each column of a cached batch costs a request about as much time as parsing one byte
        // without the cache. So a batch with very many columns would slow a small request down.
        if bytes < self.pool.locked().column_count {
            return None;
        }

        let permits = u32::from(self.max_batches / batch_limit);
        if bytes < MIN_BYTES_TO_WAIT {
            return self.permits.try_acquire_many(permits).ok();
        }
        timeout(wait, self.permits.acquire_many(permits)).await.ok()?.ok()
    }

    /// A cached batch, or an empty batch if there is none.
    pub(crate) fn take(&self) -> CachedBatch {
        let mut pool = self.pool.locked();
        pool.last_requested_at = Some(Instant::now());
        let bytes_per_batch = self.bytes_per_batch(pool.batch_limit);

        let Some((mut cached, _)) = pool.batches.pop() else {
            return CachedBatch {
                batch: Batch::new(),
                series_index: SeriesIndex::new(bytes_per_batch),
            };
        };
        cached.series_index.set_max_bytes(bytes_per_batch);
        cached
    }

    /// Returns a batch to the cache. If it is full, other batches give way to it.
    pub(crate) fn keep(&self, mut cached: CachedBatch) {
        // Large batches are freed after the lock is released.
        let mut dropped = Vec::new();
        let measurements = cached.batch.measurements().iter();
        let column_count = measurements.map(|measurement| measurement.columns().len()).sum();
        let mut pool = self.pool.locked();

        // Another batch may have freed capacity for this one meanwhile.
        cached.series_index.set_max_bytes(self.bytes_per_batch(pool.batch_limit));
        if cached.series_index.is_full() {
            pool.batch_limit = (pool.batch_limit / 2).max(self.min_batches);
        } else if cached.series_index.is_empty() && pool.batches.is_empty() {
            // The cache has dropped its ended series, and the others may fit into more copies.
            pool.batch_limit = self.max_batches;
        }

        // An index that one large request has filled at once has kept nothing, and must learn
        // again.
        let is_useless = cached.series_index.is_full() && cached.series_index.is_empty();
        if cached.series_index.is_on()
            && !is_useless
            && cached.series_index.bytes() <= self.bytes_per_batch(pool.batch_limit)
        {
            pool.batches.push((cached, Instant::now()));
            pool.column_count = column_count;
        } else {
            pool.column_count = 0;
        }
        while pool.batches.len() > usize::from(pool.batch_limit) {
            let sizes = pool.batches.iter().map(|(cached, _)| cached.series_index.bytes());
            let smallest = sizes.enumerate().min_by_key(|(_, bytes)| *bytes);
            dropped.extend(smallest.map(|(at, _)| pool.batches.remove(at)));
        }

        // Batches that are in use are about as large as the others.
        let largest = pool.batches.iter().map(|(cached, _)| cached.series_index.bytes()).max();
        self.allowance.claim(largest.unwrap_or(0) * usize::from(pool.batch_limit));
        drop(pool);
    }

    /// Drops the batches that no request has used for a while.
    pub(crate) fn free_unused(&self) {
        let mut pool = self.pool.locked();
        let old = pool.batches.partition_point(|(_, used)| used.elapsed() >= UNUSED_FOR);
        let _dropped: Vec<_> = pool.batches.drain(..old).collect();
        if pool.batches.is_empty() {
            pool.column_count = 0;
        }
        if pool.batches.is_empty()
            && pool.last_requested_at.is_none_or(|at| at.elapsed() >= UNUSED_FOR)
        {
            pool.batch_limit = self.max_batches;
            self.allowance.release();
        }
        // Large batches are freed after the lock is released.
        drop(pool);
    }
}
