//! Keeps the batches of a listener that have failed temporarily, while later batches are written.
//!
//! Invariants: the backlog is bounded in bytes, which also count towards `buffer_bytes`. If it is
//! full while no shard takes points, the listener waits, and loses nothing. If other shards take
//! points, a further batch is turned away, so that the shards that are down do not block them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::queue::capacity;
use crate::http::memory_budget::{MemoryBudget, MemoryBudgetShare};

/// How long a new batch lets the backlog go first. It outlasts the pause between two retries.
const HEAD_START: Duration = Duration::from_secs(2);

/// The capacity for failed batches.
pub(super) struct BacklogCapacity {
    free: Arc<Semaphore>,
    bytes: usize,
    /// Whether points were stored since the backlog was last empty.
    is_outage_partial: AtomicBool,
}

/// The place of one batch in the backlog.
pub(super) struct BacklogPlace {
    _permit: OwnedSemaphorePermit,
    _share: MemoryBudgetShare,
}

impl BacklogCapacity {
    pub(super) fn new(memory_budget: &MemoryBudget) -> Self {
        let bytes = capacity(memory_budget);
        Self { free: Arc::new(Semaphore::new(bytes)), bytes, is_outage_partial: false.into() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.free.available_permits() == self.bytes
    }

    /// Waits a moment for the backlog to drain, so that points appear in their order after an
    /// outage. It does not wait while only some shards are down.
    pub(super) async fn give_head_start(&self) {
        if !self.is_outage_partial.load(Ordering::Relaxed) {
            let _ = timeout(HEAD_START, self.free.acquire_many(self.bytes as u32)).await;
        }
    }

    /// Records that a new batch has stored points.
    pub(super) fn note_stored(&self) {
        self.is_outage_partial.store(true, Ordering::Relaxed);
    }

    /// Finds a place for a batch that takes `bytes`, and keeps that much of its `share`. Returns
    /// `None` if the batch is turned away.
    pub(super) async fn admit(
        &self,
        bytes: usize,
        mut share: MemoryBudgetShare,
    ) -> Option<BacklogPlace> {
        if self.is_empty() {
            self.is_outage_partial.store(false, Ordering::Relaxed);
        }

        let bytes = bytes.min(self.bytes);
        let free = Arc::clone(&self.free);
        let permit = if self.is_outage_partial.load(Ordering::Relaxed) {
            free.try_acquire_many_owned(bytes as u32).ok()?
        } else {
            free.acquire_many_owned(bytes as u32).await.ok()?
        };
        share.shrink_to(bytes);
        Some(BacklogPlace { _permit: permit, _share: share })
    }
}
