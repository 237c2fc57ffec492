//! Reads the state that openraft publishes about this node.
//!
//! Invariant: openraft publishes only when something happens, and an idle node may see nothing
//! happen for ever. So an age is computed from a published instant, and is never read as published.

use std::{collections::BTreeSet, time::Duration};

use futures_util::FutureExt;
use openraft::{Instant, RaftMetrics, async_runtime::WatchReceiver};

use super::{
    command::{MetaRaft, Types},
    quorum::decides,
};

pub(super) type MetaRaftMetrics = RaftMetrics<Types>;

/// Access to the published state of a Raft instance.
pub(super) trait Observe {
    /// Reads the current state. Raft cannot publish meanwhile.
    fn observe<T>(&self, read: impl FnOnce(&MetaRaftMetrics) -> T) -> T;

    /// Waits until the state meets `condition`. Returns `false` if Raft's task ends first.
    async fn reaches(&self, condition: impl Fn(&MetaRaftMetrics) -> bool) -> bool;

    /// Whether Raft's task has ended, so that the state will not change again.
    fn has_ended(&self) -> bool;
}

impl Observe for MetaRaft {
    fn observe<T>(&self, read: impl FnOnce(&MetaRaftMetrics) -> T) -> T {
        read(&self.metrics().borrow_watched())
    }

    async fn reaches(&self, condition: impl Fn(&MetaRaftMetrics) -> bool) -> bool {
        let mut metrics = self.metrics();
        while !condition(&metrics.borrow_and_update()) {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    fn has_ended(&self) -> bool {
        self.reaches(|_| false).now_or_never().is_some()
    }
}

/// The time since this leader sent the newest message that a majority has answered. It is `None`
/// before the first such answer, and on a node that does not lead.
pub(super) fn since_majority_answered(now: &MetaRaftMetrics) -> Option<Duration> {
    let configs = now.membership_config.membership().get_joint_config();
    if now.state.is_leader() && decides(configs, &BTreeSet::from([now.id])) {
        return Some(Duration::ZERO);
    }
    now.last_quorum_acked.map(|sent| sent.elapsed())
}
