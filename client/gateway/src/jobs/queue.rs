//! The queues of subscriptions, and the memory that they share.
//!
//! Invariants: a waiting batch counts against `buffer_bytes`. All queues together take at most a quarter of that, so a slow
//! destination keeps no write out. They have equal shares of this quarter, so it keeps no other destination out either.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::memory_budget::{MemoryBudget, Share};

/// The most bytes that wait in one queue.
const QUEUE_BYTES: usize = 4 << 20;
/// What a waiting batch takes beside its bytes.
const BATCH_BYTES: usize = 512;

/// The memory of all queues.
pub(super) struct QueueMemory {
    budget: MemoryBudget,
    free: Arc<Semaphore>,
    /// Each queue holds a clone, which counts the queues.
    queues: Arc<()>,
}

/// A batch, with the memory that it holds until it is dropped.
pub(super) type Waiting<T> = (T, ([OwnedSemaphorePermit; 2], Share));

/// The end of a queue at which batches go in.
pub(super) struct Queue<T> {
    sender: mpsc::UnboundedSender<Waiting<T>>,
    free: Arc<Semaphore>,
    budget: MemoryBudget,
    shared: Arc<Semaphore>,
    queues: Arc<()>,
}

impl QueueMemory {
    pub(super) fn new(budget: MemoryBudget) -> Self {
        Self { free: Arc::new(Semaphore::new(budget.total() / 4)), budget, queues: Arc::default() }
    }

    /// The bytes of writes that may wait for a task that follows a policy. Such a task takes them at once.
    pub(super) fn buffer_bytes(&self) -> usize {
        QUEUE_BYTES.min(self.budget.total() / 16)
    }

    pub(super) fn queue<T>(&self) -> (Queue<T>, mpsc::UnboundedReceiver<Waiting<T>>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let (budget, shared, queues) =
            (self.budget.clone(), Arc::clone(&self.free), Arc::clone(&self.queues));
        (
            Queue { sender, free: Arc::new(Semaphore::new(QUEUE_BYTES)), budget, shared, queues },
            receiver,
        )
    }
}

impl<T> Queue<T> {
    /// Adds a batch of so many bytes, unless it does not fit. An empty queue may exceed its share.
    pub(super) fn push(&self, batch: T, bytes: usize) -> Option<()> {
        let (bytes, total) = (bytes + BATCH_BYTES, self.budget.total());
        let used = QUEUE_BYTES - self.free.available_permits();
        if used > 0 && used + bytes > total / 4 / (Arc::strong_count(&self.queues) - 1).max(1) {
            return None;
        }
        let take = |from: &Arc<Semaphore>, bytes: usize| {
            Arc::clone(from).try_acquire_many_owned(bytes.try_into().ok()?).ok()
        };
        let permits = [take(&self.free, bytes.min(QUEUE_BYTES))?, take(&self.shared, bytes)?];
        self.sender.send((batch, (permits, self.budget.take_within(bytes, total)?))).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queues_leave_memory_for_requests_and_for_each_other() {
        let budget = MemoryBudget::new(16 << 20);
        let memory = QueueMemory::new(budget.clone());
        let mut queues = Vec::from_iter((0..64).map(|_| memory.queue()));
        let fill = |queue: &Queue<()>| {
            (0..).take_while(|_| queue.push((), (16 << 10) - BATCH_BYTES).is_some()).count()
        };
        assert!(queues.iter().all(|(queue, _)| fill(queue) == 4));
        assert!(budget.take_within(12 << 20, budget.total()).is_some());
        assert!(budget.take_within((12 << 20) + 1, budget.total()).is_none());
        queues.truncate(1);
        assert_eq!(fill(&queues[0].0), 252, "the memory of ended subscriptions is free again");
    }
}
