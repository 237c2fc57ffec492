//! The statistics of a writer.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counts of points and batches since the writer was created. A point that is counted in `pushed`
/// but has no result yet is still in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriterStats {
    /// Points that the writer has accepted.
    pub pushed: u64,
    /// Points that reached their consistency level.
    pub written: u64,
    /// Points that were synced in the writer's spool, which sends them to the cluster later.
    pub spooled: u64,
    /// Points that were dropped because they were older than the retention.
    pub dropped: u64,
    /// Points that were refused permanently, or ran out of retries.
    pub failed: u64,
    /// Points without an outcome when the runtime stopped.
    pub given_up: u64,
    /// Values that were not accepted because they are not valid points. `pushed` does not count
    /// them.
    pub invalid: u64,
    /// Batches that were sent.
    pub batches: u64,
    /// Retries of points. A point counts once for each attempt after its first.
    pub retries: u64,
}

impl WriterStats {
    /// The number of points that have no result yet.
    pub(super) const fn in_flight(&self) -> u64 {
        let resolved = self.written + self.spooled + self.dropped + self.failed + self.given_up;
        self.pushed.saturating_sub(resolved)
    }
}

#[derive(Debug, Default)]
pub(super) struct WriterCounters {
    pub(super) pushed: AtomicU64,
    pub(super) written: AtomicU64,
    pub(super) spooled: AtomicU64,
    pub(super) dropped: AtomicU64,
    pub(super) failed: AtomicU64,
    pub(super) given_up: AtomicU64,
    pub(super) invalid: AtomicU64,
    pub(super) batches: AtomicU64,
    pub(super) retries: AtomicU64,
}

impl WriterCounters {
    /// Adds to a counter and to the metric `name`, and returns the counter's previous value.
    pub(super) fn add(counter: &AtomicU64, name: &'static str, count: u64) -> u64 {
        metrics::counter!(name).increment(count);
        counter.fetch_add(count, Ordering::Relaxed)
    }

    pub(super) fn snapshot(&self) -> WriterStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        // Read the results before `pushed`, so that they do not include points that `pushed` lacks.
        let written = read(&self.written);
        let dropped = read(&self.dropped);
        let failed = read(&self.failed);
        let spooled = read(&self.spooled);
        let given_up = read(&self.given_up);
        WriterStats {
            pushed: read(&self.pushed),
            written,
            spooled,
            dropped,
            failed,
            given_up,
            invalid: read(&self.invalid),
            batches: read(&self.batches),
            retries: read(&self.retries),
        }
    }
}
