//! Splits the points of one request into batches.
//!
//! Invariant: a batch has at most a few thousand rows and a few MiB, even if a request refers to a
//! long name a million times with a one-byte reference. Under a small memory budget batches are
//! smaller, so that one takes about a quarter of the budget at most.

use std::mem;

use quorate_client::{Batch, write::Version};

use crate::{
    encoding::protobuf::MalformedBody,
    http::memory_budget::MemoryBudget,
    store::{
        BatchWriteOutcome, RejectedPoints,
        known_series::CachedBatch,
        series_index::{CacheLookups, SeriesIndex, SeriesSlot},
        spare_batches::BatchLoan,
    },
};

/// The memory of a point that has a measurement of its own, in bytes.
const LONE_POINT_BYTES: usize = 3 << 10;
/// The cost of a series in addition to its name, in bytes.
pub(crate) const SERIES_COST: usize = 512;

/// The limits of one batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    pub(crate) points: usize,
    /// The most that a batch may cost, in bytes of memory or of work.
    pub(crate) cost: usize,
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self { points: 5_000, cost: 8 << 20 }
    }
}

impl BatchLimits {
    /// The limits for a batch that must fit into this memory budget.
    pub(crate) fn within(memory_budget: &MemoryBudget) -> Self {
        let most = Self::default();
        let bytes = (memory_budget.total() / 4).max(1 << 20);
        Self { points: most.points.min(bytes / LONE_POINT_BYTES), cost: most.cost.min(bytes) }
    }
}

/// The batch that a request is filling, and the outcomes of its points so far.
#[derive(Debug, Default)]
pub(crate) struct BatchIntake {
    /// The batch that is being filled.
    pub(crate) batch: Batch,
    /// The cached series of that batch. It is off if the batch is not from the cache.
    pub(crate) series_index: SeriesIndex,
    /// The cached series of the batch that was taken last.
    taken_index: SeriesIndex,
    pub(crate) lookups: CacheLookups,
    pub(crate) limits: BatchLimits,
    /// Points that were read for this batch, whether they are in it or not.
    points: usize,
    /// The approximate cost of this batch, in bytes of memory or of work.
    cost: usize,
    /// Whether the last batch ended because it was full, so that another one may follow.
    pub(crate) was_full: bool,
    /// The version of the next batch, if the request has been sent before. A new version could undo
    /// a deletion.
    pub(crate) version: Option<Version>,
    /// Points that have reached the level.
    pub(crate) stored: usize,
    /// Data points of OTLP that have no value.
    pub(crate) left_out: usize,
    /// Points that were refused permanently, here or by the cluster.
    pub(crate) rejected: RejectedPoints,
}

impl BatchIntake {
    /// Begins with this batch, which has no rows.
    pub(crate) fn with(CachedBatch { batch, series_index }: CachedBatch) -> Self {
        Self { batch, series_index, ..Self::default() }
    }

    /// Whether the batch has reached its limit on points or on cost.
    pub(crate) const fn is_full(&self) -> bool {
        self.headroom() == 0
    }

    /// How many points may still be read for this batch.
    pub(crate) const fn headroom(&self) -> usize {
        if self.cost < self.limits.cost {
            self.limits.points.saturating_sub(self.points)
        } else {
            0
        }
    }

    /// Notes how many points were read.
    pub(crate) const fn count(&mut self, points: usize) {
        self.points += points;
    }

    /// Adds to the cost of the batch, in bytes.
    pub(crate) const fn spend(&mut self, bytes: usize) {
        self.cost += bytes;
    }

    /// Adds a series of the batch to the cache under `key`, if the cache has capacity.
    pub(crate) fn learn(&mut self, key: &[u8], slot: SeriesSlot) {
        if self.series_index.learn(key, slot) {
            self.lookups.learned += 1;
        } else {
            self.lookups.bypassed += 1;
        }
    }

    /// Takes the current batch, and starts an empty one.
    pub(crate) fn take(&mut self) -> Batch {
        self.was_full = self.is_full();
        self.points = 0;
        self.cost = 0;
        self.taken_index = mem::take(&mut self.series_index);
        mem::take(&mut self.batch)
    }

    /// Takes the last batch, unless it is empty.
    pub(crate) fn rest(&mut self) -> Option<Batch> {
        (!self.batch.is_empty()).then(|| self.take())
    }

    /// Takes back the batch that was taken last, and fills it again if its series are cached.
    pub(crate) fn give_back(&mut self, mut batch: Batch) {
        let mut index = mem::take(&mut self.taken_index);
        // Otherwise a long request would keep all of its series until its end.
        if index.recycle(&mut batch) {
            self.batch = batch;
            self.series_index = index;
        } else {
            self.series_index = index.emptied();
        }
    }

    /// Takes the batch and its index for the cache, without the rows that were not sent.
    pub(crate) fn take_cached(&mut self) -> CachedBatch {
        // Refused points add series too, which must count towards the size of the cache.
        if self.cost > 0 {
            let unsent = self.take();
            self.give_back(unsent);
        }
        CachedBatch { batch: self.take(), series_index: mem::take(&mut self.taken_index) }
    }

    /// The approximate cost of the current batch, in bytes.
    pub(crate) const fn cost(&self) -> usize {
        self.cost
    }

    /// Adds the outcome of a written batch.
    pub(crate) fn add(&mut self, written: BatchWriteOutcome) {
        self.stored += written.stored;
        self.rejected.join(written.rejected);
    }

    /// Adds the dropped points of a finished request to the metrics.
    pub(crate) fn end(&self) {
        if self.left_out > 0 {
            metrics::counter!("quorate_gateway_left_out_total").increment(self.left_out as u64);
        }
        self.rejected.tallies.count();
    }
}

/// A request that is parsed into a sequence of batches.
pub(crate) trait BatchSource {
    /// The next batch, which may be empty. Returns `None` at the end of the request.
    fn next_batch(&mut self) -> Result<Option<Batch>, MalformedBody>;

    fn intake(&mut self) -> &mut BatchIntake;

    /// The memory that the parser keeps from one batch to the next, in addition to the body.
    fn kept_bytes(&self) -> usize {
        0
    }

    /// If the batch that [`Self::next_batch`] has just returned came from the pool of spare
    /// batches, returns the right to give it back.
    fn loan(&mut self) -> Option<BatchLoan> {
        None
    }
}
