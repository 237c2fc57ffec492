//! Remembers which nodes have recently refused writes because of their disks.
//!
//! Invariant: there is at most one entry per node, and it stops counting by itself.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_protocol::{code::Code, id::NodeId};
use tokio::time::Instant;

/// How long a refusal counts. It must expire, because an unhealthy client may get no more writes that could clear it.
const REMEMBERED: Duration = Duration::from_secs(10);

/// When each node last said that it cannot store anything.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<NodeId, Instant>>);

impl Refusals {
    /// Records why a node has not stored a copy.
    pub(crate) fn note(&self, node: NodeId, code: Code) {
        if matches!(code, Code::DiskFull | Code::Poisoned) {
            self.lock().insert(node, Instant::now());
        }
    }

    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.lock().get(&node).is_some_and(|at| at.elapsed() < REMEMBERED)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
