//! What a writer has done so far.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counts since the writer was created. Points that only `pushed` counts are still in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriterStats {
    /// Points that were taken in.
    pub pushed: u64,
    /// Points whose level was reached.
    pub written: u64,
    /// Points that were synced in the writer's folder; they go to the cluster from there.
    pub spooled: u64,
    /// Points beyond retention.
    pub dropped: u64,
    /// Points that failed for good or in time.
    pub failed: u64,
    /// Points without an outcome when the runtime stopped.
    pub given_up: u64,
    /// Batches that were sent.
    pub batches: u64,
    /// Attempts after the first.
    pub retries: u64,
}

impl WriterStats {
    /// Points without an outcome.
    pub(super) const fn in_flight(&self) -> u64 {
        let resolved = self.written + self.spooled + self.dropped + self.failed + self.given_up;
        self.pushed.saturating_sub(resolved)
    }
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) pushed: AtomicU64,
    pub(super) written: AtomicU64,
    pub(super) spooled: AtomicU64,
    pub(super) dropped: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) given_up: AtomicU64,
    pub(super) batches: AtomicU64,
    pub(super) retries: AtomicU64,
}

impl Counters {
    /// Counts more; how many there were before.
    pub(super) fn add(counter: &AtomicU64, name: &'static str, count: u64) -> u64 {
        metrics::counter!(name).increment(count);
        counter.fetch_add(count, Ordering::Relaxed)
    }

    pub(super) fn snapshot(&self) -> WriterStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        // Outcomes first: none is counted before its push.
        let (written, dropped, failed) =
            (read(&self.written), read(&self.dropped), read(&self.failed));
        let (spooled, given_up) = (read(&self.spooled), read(&self.given_up));
        WriterStats {
            pushed: read(&self.pushed),
            written,
            spooled,
            dropped,
            failed,
            given_up,
            batches: read(&self.batches),
            retries: read(&self.retries),
        }
    }
}
