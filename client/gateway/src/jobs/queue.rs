//! The bounded queues in which batches wait to be forwarded to the destinations of subscriptions,
//! and the memory that these queues share.
//!
//! Invariants: a batch counts against `buffer_bytes` until it is delivered or dropped. All queues
//! together take at most a quarter of that budget, so a slow destination cannot starve writes. Half
//! of this quarter is reserved in equal shares, so it cannot starve other destinations either. The
//! other half is first come, first served.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use quorate_memory::{Counter, MutexExt};
use tokio::{sync::Notify, time::Instant};

use crate::http::memory_budget::{MemoryBudget, MemoryBudgetShare};

/// The most bytes that wait in one queue.
const QUEUE_BYTES: usize = 4 << 20;
/// A queue with this many bytes keeps its sender busy.
const BUSY_QUEUE_BYTES: usize = 512 << 10;
/// The memory of a queued batch in addition to its bytes.
const BATCH_OVERHEAD_BYTES: usize = 512;

/// A fraction of `buffer_bytes`. Clones share the same pool.
#[derive(Clone)]
pub(super) struct MemorySubpool {
    budget: MemoryBudget,
    used: Counter,
}

/// A reservation in a pool. Dropping it releases the bytes.
pub(super) struct SubpoolReservation {
    of_pool: quorate_memory::Share,
    _of_budget: MemoryBudgetShare,
}

impl MemorySubpool {
    /// Creates a pool that may use `1 / divisor` of the budget.
    pub(super) fn new(budget: &MemoryBudget, divisor: usize) -> Self {
        Self { budget: budget.clone(), used: Counter::new(budget.total() / divisor) }
    }

    pub(super) fn take(&self, bytes: usize) -> Option<SubpoolReservation> {
        self.take_within(bytes, self.used.limit())
    }

    /// Reserves `bytes` in both the gateway's budget and the pool, unless the pool would then use
    /// more than `ceiling`.
    fn take_within(&self, bytes: usize, ceiling: usize) -> Option<SubpoolReservation> {
        let share = self.budget.take_within(bytes, self.budget.total())?;
        Some(SubpoolReservation {
            of_pool: self.used.take_if(bytes, |used| used <= ceiling)?,
            _of_budget: share,
        })
    }
}

/// The memory of all queues. Each queue holds a clone of the `Arc`, which counts the queues.
pub(super) struct QueueMemory(Arc<MemorySubpool>);

impl QueueMemory {
    pub(super) fn new(budget: &MemoryBudget) -> Self {
        Self(Arc::new(MemorySubpool::new(budget, 4)))
    }

    pub(super) fn queue<T>(&self) -> BoundedBatchQueue<T> {
        let state = BatchQueueState {
            batches: VecDeque::new(),
            bytes: 0,
            removed_batches: 0,
            advanced_at: Instant::now(),
        };
        BoundedBatchQueue {
            pool: Arc::clone(&self.0),
            state: Mutex::new(state),
            filled: Notify::new(),
        }
    }
}

/// Why a batch does not fit into a queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum QueueFullCause {
    /// The queue has reached its maximum size.
    Queue,
    /// The memory of all queues is in use.
    Memory,
}

/// Batches in the order of their arrival, for one sender.
pub(super) struct BoundedBatchQueue<T> {
    pool: Arc<MemorySubpool>,
    state: Mutex<BatchQueueState<T>>,
    filled: Notify,
}

struct BatchQueueState<T> {
    batches: VecDeque<(T, SubpoolReservation)>,
    bytes: usize,
    /// The number of batches that have ever left.
    removed_batches: u64,
    /// When the oldest batch became the oldest.
    advanced_at: Instant,
}

impl<T: Clone> BoundedBatchQueue<T> {
    /// Adds a batch that has `bytes` bytes, unless it does not fit. An empty queue may exceed its
    /// share.
    pub(super) fn push(&self, batch: T, bytes: usize) -> Result<(), QueueFullCause> {
        let bytes = bytes + BATCH_OVERHEAD_BYTES;
        let limit = self.pool.used.limit();
        let mut state = self.state.locked();
        if state.bytes > 0 && state.bytes + bytes > QUEUE_BYTES {
            return Err(QueueFullCause::Queue);
        }
        // A queue within its reserved share may fill the whole pool. Beyond its share, it gets
        // memory only while the pool is at most half full.
        let is_own = state.bytes == 0 || state.bytes + bytes <= self.bytes_per_queue();
        let taken = self.pool.take_within(bytes, if is_own { limit } else { limit / 2 });
        state.batches.push_back((batch, taken.ok_or(QueueFullCause::Memory)?));
        if state.bytes == 0 {
            state.advanced_at = Instant::now();
        }
        state.bytes += bytes;
        self.filled.notify_one();
        Ok(())
    }

    /// The bytes that are reserved for each queue.
    fn bytes_per_queue(&self) -> usize {
        self.pool.used.limit() / 2 / (Arc::strong_count(&self.pool) - 1).max(1)
    }

    /// If the queue is long enough to keep its sender busy, returns when the queue last advanced.
    /// Otherwise returns `None`.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        let state = self.state.locked();
        (state.bytes > BUSY_QUEUE_BYTES.min(self.bytes_per_queue() / 2))
            .then_some(state.advanced_at)
    }

    /// The batch at this distance from the oldest one.
    pub(super) fn get(&self, at: usize) -> Option<T> {
        self.state.locked().batches.get(at).map(|(batch, _)| batch.clone())
    }

    /// Applies `of` to each queued batch.
    pub(super) fn map<U>(&self, of: impl Fn(&T) -> U) -> Vec<U> {
        self.state.locked().batches.iter().map(|(batch, _)| of(batch)).collect()
    }

    /// Removes up to `count` of the oldest batches, and returns their number.
    pub(super) fn remove(&self, count: usize) -> u64 {
        let mut state = self.state.locked();
        let count = count.min(state.batches.len());
        let bytes: usize =
            state.batches.drain(..count).map(|(_, taken)| taken.of_pool.bytes()).sum();
        state.bytes -= bytes;
        state.removed_batches += count as u64;
        state.advanced_at = Instant::now();
        // An idle queue keeps no allocation.
        if state.batches.is_empty() {
            state.batches = VecDeque::new();
        }
        count as u64
    }

    /// The numbers of batches that have ever left the queue, and that have ever entered it.
    pub(super) fn counts(&self) -> (u64, u64) {
        let state = self.state.locked();
        (state.removed_batches, state.removed_batches + state.batches.len() as u64)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.locked().batches.is_empty()
    }

    /// Waits until the queue has a batch.
    pub(super) async fn filled(&self) {
        while self.is_empty() {
            self.filled.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queues_leave_memory_for_requests_and_for_each_other() {
        let budget = MemoryBudget::new(16 << 20);
        let memory = QueueMemory::new(&budget);
        let mut queues: Vec<_> = (0..64).map(|_| memory.queue()).collect();
        let fill = |queue: &BoundedBatchQueue<()>| {
            (0..).take_while(|_| queue.push((), (16 << 10) - BATCH_OVERHEAD_BYTES).is_ok()).count()
        };
        assert_eq!(fill(&queues[0]), 128, "a busy queue may use what the others do not need");
        assert!(queues[1..].iter().all(|queue| fill(queue) == 2));
        assert!(budget.take_within(12 << 20, budget.total()).is_some());
        queues.drain(..63);
        assert_eq!(fill(&queues[0]), 126, "the memory of ended subscriptions is free again");
        assert_eq!((queues[0].remove(usize::MAX), queues[0].counts()), (128, (128, 128)));
        assert!(budget.take_within(16 << 20, budget.total()).is_some());
    }
}
