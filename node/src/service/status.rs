//! Reports the state of this node, for `quorate status` and for programs.

use std::collections::BTreeMap;

use quorate_protocol::{
    id::NodeId,
    message::{NodeStatus, QueueStatus, ShardState},
};

use super::NodeServices;
use crate::handoff::QueueStats;

impl NodeServices {
    pub(crate) async fn status(&self) -> NodeStatus {
        self.status_with_queues(&self.handoff.stats_soon().await)
    }

    pub(super) fn status_with_queues(&self, stats: &BTreeMap<NodeId, QueueStats>) -> NodeStatus {
        let log = self.cx.meta.log();
        let leader = self.cx.meta.leader().filter(|_| self.cx.meta.leaderless().is_none());
        NodeStatus {
            node: self.cx.node,
            role: self.cx.meta.role(),
            leader: leader.map(|peer| peer.id),
            meta_index: self.cx.routing.index(),
            poisoned: self.replicas.journal.poison().is_set(),
            fresh_bytes: self.shards.stats().fresh_bytes,
            journal_bytes: self.replicas.journal.stats().bytes,
            queues: Self::queues(stats),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            sync_interval_ms: self.cx.config.durability.interval_ms(),
            log_index: log.last,
            applied_index: log.applied,
            certificate_expires_s: self.certificate_expires_s(),
        }
    }

    fn certificate_expires_s(&self) -> u64 {
        u64::try_from(self.cx.pool.dialer().credentials().not_after().0).unwrap_or(0)
    }

    /// The size and state of every shard.
    pub(crate) async fn shard_states(&self) -> Vec<ShardState> {
        let state = |(size, bytes): (crate::shard::ShardSize, u64)| ShardState {
            shard: size.shard,
            series: size.series,
            runs: size.runs,
            bytes,
            fresh_bytes: size.fresh_bytes,
            damaged: size.damaged,
            poisoned: size.poisoned,
        };
        self.shards.sizes_on_disk().await.into_iter().map(state).collect()
    }

    fn queues(stats: &BTreeMap<NodeId, QueueStats>) -> Vec<QueueStatus> {
        stats
            .iter()
            .map(|(target, queue)| QueueStatus {
                target: *target,
                accepted: queue.accepted,
                delivered: queue.delivered,
                pending: queue.pending,
                quarantined: queue.quarantined,
                expired: queue.expired,
                discarded: queue.discarded,
                bytes: queue.disk_bytes,
                oldest_ns: queue.oldest_appended_at.unwrap_or(0),
            })
            .collect()
    }
}
