//! Remembers which nodes have recently refused writes because of their disks.
//!
//! Invariant: there is at most one entry per node, and it expires after a fixed time.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::{code::Code, id::NodeId};
use tokio::time::Instant;

/// How long a refusal is remembered. A refusal can make this client fail its health check, and a
/// load balancer then sends it no more writes. The client could not learn that the node has
/// recovered, so the refusal must expire by itself.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(10);

/// When each node last reported that it cannot store anything.
#[derive(Default)]
pub(crate) struct RecentDiskRefusals(Mutex<BTreeMap<NodeId, Instant>>);

impl RecentDiskRefusals {
    /// Records a node's refusal of a copy, if the code points to a disk problem.
    pub(crate) fn note(&self, node: NodeId, code: Code) {
        if matches!(code, Code::DiskFull | Code::Poisoned) {
            self.0.locked().insert(node, Instant::now());
        }
    }

    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.0.locked().get(&node).is_some_and(|at| at.elapsed() < REFUSAL_LIFETIME)
    }
}
