//! Lets a node that is unhealthy or slow give up leadership. The node's `tasks/withdrawal.rs`
//! decides when.
//!
//! Invariants: a node that has resigned sends no heartbeats, appends no proposal and does not
//! campaign. None of that needs its disk. It still follows and votes as far as its disk lets it, so
//! resigning takes nothing from a majority.

use std::{collections::BTreeSet, time::Duration};

use quorate_protocol::{boxed, id::NodeId};

use super::{
    Meta,
    handover::HandoverOutcome,
    metrics::{Observe, since_majority_answered},
};
use crate::disk_watch::{DiskWatch, SUSPECT, Times};

/// A slow leader gets this many times `handover_ms`, because its pending proposals and its messages
/// are slow too.
const SLOW_HANDOVER_FACTOR: u32 = 5;
/// A node that has resigned but still serves its shards counts as stuck once a commit of the
/// metadata has taken this long.
const HUNG_COMMIT_TIME: Duration = Duration::from_secs(30);

impl Meta {
    /// Lets the disk watchdog time the commits. It must be called before Raft starts.
    pub fn watched_by(self, disk: DiskWatch) -> Self {
        if let Some(store) = &mut *self.lock_store() {
            store.disk = disk;
        }
        self
    }

    /// Sets whether this node leaves leadership to the others, and whether it is also *withdrawn*,
    /// which means that it leaves the work on its shards to the other owners.
    pub fn set_resigned(&self, has_resigned: bool, is_withdrawn: bool) {
        self.election_timer.resign(has_resigned);
        self.stall.set_resigned(has_resigned, is_withdrawn);
    }

    /// Whether the node refrains from leading.
    pub fn has_resigned(&self) -> bool {
        self.stall.has_resigned()
    }

    /// Whether the node also leaves the work on its shards to the other owners.
    pub fn is_withdrawn(&self) -> bool {
        self.stall.is_withdrawn()
    }

    /// Waits until this node has resigned.
    #[boxed]
    pub async fn resigned(&self) {
        self.stall.resigned().await;
    }

    /// Whether the disk keeps this node from storing newer maps, so that requests would wait for
    /// them in vain.
    pub fn is_stuck(&self) -> bool {
        let hangs = |times: Times| {
            if self.stall.is_withdrawn() {
                times.sync >= SUSPECT
            } else {
                times.metadata >= HUNG_COMMIT_TIME
            }
        };
        self.stall.is_on()
            || (self.has_resigned() && self.store().is_ok_and(|store| hangs(store.disk.times())))
    }

    /// Whether to refuse Raft's messages, because they would only queue up behind the disk. Between
    /// two slow commits a node still takes them, because the others may need it with a current map
    /// at any moment.
    pub(super) fn refuses_messages(&self) -> bool {
        let commits = || self.store().is_ok_and(|store| store.disk.times().metadata >= SUSPECT);
        self.stall.is_on() || (self.is_stuck() && commits())
    }

    /// The time since a majority last answered this leader. Without such an answer, it is the time
    /// since the last election or message from a leader.
    pub fn unconfirmed_for(&self) -> Duration {
        let since = self.observe(since_majority_answered).flatten();
        since.unwrap_or_else(|| self.election_timer.silence())
    }

    /// Hands the lead to one of these voters, if this node has it. Returns whether it has seen
    /// another node lead.
    #[boxed]
    pub async fn hand_over_to(&self, successors: &BTreeSet<NodeId>) -> bool {
        let Some((id, raft)) = self.raft.get() else { return false };
        let control = self.control(id.0, raft.clone());
        let limit = Duration::from_millis(self.config.handover_ms) * SLOW_HANDOVER_FACTOR;
        let up = successors.iter().map(|node| node.0).collect();
        control.hand_over_within(&self.map(), &up, limit).await == HandoverOutcome::Done
    }

    /// Waits until this node knows that a node other than `old` leads.
    #[boxed]
    pub async fn succeeded(&self, old: NodeId) {
        if let Some((_, raft)) = self.raft.get()
            && raft.reaches(|now| now.current_leader.is_some_and(|leader| leader != old.0)).await
        {
            return;
        }
        std::future::pending().await
    }
}
