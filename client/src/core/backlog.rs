//! Keeps slow owners from filling the client's write budget, which is its memory limit for writes
//! in flight. This module tracks the copies that wait for their owners, and decides which parts to
//! *release*. A released part stops waiting and leaves a repair mark instead, which frees its share
//! of the budget for new writes.
//!
//! Invariants:
//!
//! - A part is released only if it has reached its level, and every owner that it still waits for
//!   is slow. An owner is slow if it has not answered within `slow_after`, which is twice
//!   `mute_after`, for this copy or for an older copy of the same shard. So an owner that answers
//!   in time is always awaited, however full the budget is. A slow owner first causes back-pressure
//!   for `slow_after`, which is long enough to distinguish it from an unresponsive owner.
//! - No more parts are released than needed, oldest first. The oldest copy of each slow owner and
//!   shard stays until it has waited `slow_after` itself, because its answer shows whether the
//!   owner has recovered.
//! - A client that is closing also releases the parts that wait only for owners which a probe has
//!   found slow or stalled.
//! - A released part keeps its share of the budget until its repair mark is durable, so the budget
//!   bounds the marks too.
//!
//! Memory: one entry for each part in progress, which the budget bounds, and one for each owner and
//! shard of these parts. `write/part.rs` registers parts and their waiting copies, and
//! `write/backpressure.rs` asks for free budget.

mod state;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::{NodeId, ShardId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::state::BacklogState;
use super::{ClientCore, HealthRank};
use crate::config::ClientConfig;

/// Tracks the parts that hold a share of the client's write budget while they wait for slow owners.
#[derive(Debug)]
pub(crate) struct SlowReplicaBacklog {
    slow_after: Duration,
    state: Mutex<BacklogState>,
}

impl SlowReplicaBacklog {
    pub(crate) fn new(config: &ClientConfig) -> Self {
        // A node that sends nothing for `mute_after` counts as down, and its copies become hints.
        // Wait twice as long before calling an owner slow, so that a dead owner gets a hint and not
        // a repair mark.
        let slow_after = config.transport.mute_after * 2;
        let node_budget = config.node_budget_bytes.unwrap_or(config.budget_bytes / 2);
        let state = BacklogState::new(config.budget_bytes, node_budget, slow_after);
        Self { slow_after, state: Mutex::new(state) }
    }

    fn with<T>(&self, act: impl FnOnce(&mut BacklogState) -> T) -> T {
        // Only a failed allocation can have poisoned the lock, so the state is still valid.
        act(&mut self.state.locked())
    }

    /// Registers a new part with its share of the budget.
    pub(crate) fn enter(self: &Arc<Self>, shard: ShardId, bytes: usize) -> BacklogEntry {
        let (id, let_go) = self.with(|state| state.enter(shard, bytes, Instant::now()));
        BacklogEntry { backlog: Arc::clone(self), id, let_go }
    }

    /// The interval at which a write that waits for free budget calls [`Self::make_room`].
    pub(crate) fn pause(&self) -> Duration {
        (self.slow_after / 8).max(Duration::from_millis(1))
    }

    /// Registers that a write needs `bytes` of the budget, until the guard is dropped. To free that
    /// many bytes, tells parts to stop waiting for slow owners.
    pub(crate) fn want(&self, bytes: usize) -> BudgetDemandGuard<'_> {
        self.with(|state| state.wanted += bytes);
        self.make_room();
        BudgetDemandGuard { backlog: self, bytes }
    }

    /// Frees budget by telling parts to stop waiting for slow owners, as far as that is needed and
    /// allowed.
    pub(crate) fn make_room(&self) {
        // Cancelling a token wakes the task of the part, so it is done outside the lock.
        for token in self.with(|state| state.let_go(Instant::now())) {
            token.cancel();
        }
    }
}

impl ClientCore {
    /// Turns the copies that wait for slow or stalled owners into repair marks, so that they do not
    /// delay closing the client. Never returns.
    pub(crate) async fn release_slow_copies(&self) {
        loop {
            let patience = self.patience();
            let mut late = self.backlog.with(|state| state.late_owners(patience, Instant::now()));
            for node in &late {
                self.suspect(*node);
            }
            late.retain(|node| matches!(self.rank(*node), HealthRank::Slow | HealthRank::Stalled));
            for token in self.backlog.with(|state| state.leave_behind(&late)) {
                token.cancel();
            }
            tokio::time::sleep(patience / 8).await;
        }
    }
}

/// A part's registration with the `SlowReplicaBacklog`, which tracks the parts that wait for
/// owners. It lives as long as the part has its share of the write budget.
#[derive(Debug)]
pub(crate) struct BacklogEntry {
    backlog: Arc<SlowReplicaBacklog>,
    id: u64,
    let_go: CancellationToken,
}

impl BacklogEntry {
    /// Registers that the part waits for an owner, unless it does so already.
    pub(crate) fn wait(&self, owner: NodeId) {
        self.backlog.with(|state| state.wait(self.id, owner));
    }

    /// Records that an owner has answered for its copy.
    pub(crate) fn answered(&self, owner: NodeId) {
        self.backlog.with(|state| state.answered(self.id, owner, Instant::now()));
    }

    /// Records that the part no longer waits for an owner that has not answered.
    pub(crate) fn stop_waiting(&self, owner: NodeId) {
        self.backlog.with(|state| state.end(self.id, owner, Instant::now()));
    }

    /// Returns when the part must stop waiting for its owners, because the client gives their
    /// copies up to free memory or to close.
    pub(crate) fn released(&self) -> impl Future<Output = ()> + use<> {
        self.let_go.clone().cancelled_owned()
    }

    /// Records that the part has reached its consistency level, so the client may give up its
    /// remaining copies to free the budget.
    pub(crate) fn reached(&self) {
        self.backlog.with(|state| state.reach(self.id));
        self.backlog.make_room();
    }
}

impl Drop for BacklogEntry {
    fn drop(&mut self) {
        self.backlog.with(|state| state.leave(self.id, Instant::now()));
    }
}

/// A guard that registers how many bytes of the budget a write is waiting for.
#[derive(Debug)]
pub(crate) struct BudgetDemandGuard<'a> {
    backlog: &'a SlowReplicaBacklog,
    bytes: usize,
}

impl Drop for BudgetDemandGuard<'_> {
    fn drop(&mut self) {
        self.backlog.with(|state| state.wanted -= self.bytes);
    }
}
