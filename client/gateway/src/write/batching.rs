//! Splits the points of one request into batches.
//!
//! Invariant: a batch has at most a few thousand rows and a few MiB, even if a request refers to a
//! long name a million times with a one-byte reference. Under a small memory budget batches are
//! smaller, so that one takes about a quarter of the budget at most.

use quorate_client::{Batch, Version};

use crate::{
    encoding::protobuf::Malformed,
    http::memory_budget::MemoryBudget,
    store::{Rejected, Written, spare_batches::Loan},
};

/// The memory of a point that has a measurement of its own, in bytes.
const LONE_POINT: usize = 3 << 10;
/// What a series costs beside its name.
pub(crate) const SERIES: usize = 512;

/// The limits of one batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    pub(crate) points: usize,
    /// What it may cost, in bytes.
    pub(crate) cost: usize,
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self { points: 5_000, cost: 8 << 20 }
    }
}

impl BatchLimits {
    /// The limits for a batch that must fit into this room.
    pub(crate) fn within(memory_budget: &MemoryBudget) -> Self {
        let most = Self::default();
        let bytes = (memory_budget.total() / 4).max(1 << 20);
        Self { points: most.points.min(bytes / LONE_POINT), cost: most.cost.min(bytes) }
    }
}

/// What became of the points of a request so far.
#[derive(Debug, Default)]
pub(crate) struct Intake {
    /// The batch that is being filled.
    pub(crate) batch: Batch,
    pub(crate) limits: BatchLimits,
    /// Points that were read for this batch, whether they are in it or not.
    points: usize,
    /// What this batch cost, in bytes of memory or of work, roughly.
    cost: usize,
    /// Whether the last batch ended because it was full, so that another one may follow.
    pub(crate) was_full: bool,
    /// The version of the next batch, if the request has been sent before. A new version could undo a deletion.
    pub(crate) version: Option<Version>,
    /// Points that have reached the level.
    pub(crate) stored: usize,
    /// Data points of OTLP that have no finite value.
    pub(crate) left_out: usize,
    /// Points that were refused for good, here or by the cluster.
    pub(crate) rejected: Rejected,
}

impl Intake {
    /// Begins with this batch, which has no rows.
    pub(crate) fn with(batch: Batch) -> Self {
        Self { batch, ..Self::default() }
    }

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

    /// Notes what something cost, in bytes.
    pub(crate) const fn spend(&mut self, bytes: usize) {
        self.cost += bytes;
    }

    /// The batch as it is; the next one is empty.
    pub(crate) fn take(&mut self) -> Batch {
        self.was_full = self.is_full();
        self.points = 0;
        self.cost = 0;
        std::mem::take(&mut self.batch)
    }

    /// The last batch, if there is something in it.
    pub(crate) fn rest(&mut self) -> Option<Batch> {
        Some(self.take()).filter(|batch| !batch.is_empty())
    }

    /// Adds what became of a batch.
    pub(crate) fn add(&mut self, written: Written) {
        self.stored += written.stored;
        self.rejected.join(written.rejected);
    }

    /// Counts the points of a request that is done.
    pub(crate) fn end(&self) {
        if self.left_out > 0 {
            metrics::counter!("quorate_gateway_left_out_total").increment(self.left_out as u64);
        }
        self.rejected.tallies.count();
    }
}

/// A request as the batches that it becomes.
pub(crate) trait Batches {
    /// The next batch, which may be empty; none at the end.
    fn next_batch(&mut self) -> Result<Option<Batch>, Malformed>;

    fn intake(&mut self) -> &mut Intake;

    /// The memory that reading keeps from one batch to the next, beside the body.
    fn kept_bytes(&self) -> usize {
        0
    }

    /// The loan of the batch that [`Self::next_batch`] has just returned, if it was lent.
    fn loan(&mut self) -> Option<Loan> {
        None
    }

    /// Takes a batch back that has been sent, for a request that can use it again.
    fn give_back(&mut self, _: Batch) {}
}
