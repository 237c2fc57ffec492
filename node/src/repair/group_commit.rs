//! Collects the steps of many shards, so that one Raft command takes them all.
//!
//! A command costs every member a sync and a new map, which is more than copying a small shard.
//!
//! Invariant: a step carries the epoch in which it was prepared, so a delay can only make its
//! command do nothing.

use std::time::Duration;

use tokio::time::Instant;

/// How long a step waits for the steps of other shards, while those are being prepared.
const LINGER: Duration = Duration::from_millis(500);

/// The steps that are ready, and have not been proposed yet.
pub(super) struct PendingSteps<T> {
    steps: Vec<T>,
    due: Option<Instant>,
}

impl<T> PendingSteps<T> {
    pub(super) const fn new() -> Self {
        Self { steps: Vec::new(), due: None }
    }

    pub(super) fn push(&mut self, step: T) {
        self.due.get_or_insert_with(|| Instant::now() + LINGER);
        self.steps.push(step);
    }

    /// When the steps must be proposed, or `None` if there are none.
    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn take(&mut self) -> Vec<T> {
        self.due = None;
        std::mem::take(&mut self.steps)
    }
}
