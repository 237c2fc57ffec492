//! Reports whether the node can do its work, for `/health`, load balancers and alarms.
//!
//! Invariant: the answer comes from memory at once, without asking another node. A node without a
//! leader still accepts writes into existing groups and fields. It counts as unhealthy anyway,
//! because it cannot know how long its map stays valid.

mod certificate;
mod copies;
mod folds;
mod hints;
pub(crate) mod limits;
pub(crate) mod memory;
mod notices;
mod space;
mod versions;

use std::sync::Weak;

use quorate_protocol::{
    id::{MetaIndex, NodeId, ShardId},
    message::Notice,
};
use serde::Serialize;

use super::NodeServices;
use crate::limits::ServerLimits;

/// The health of a node.
#[derive(Clone, Debug, Serialize)]
pub struct Health {
    status: &'static str,
    node: Option<NodeId>,
    role: Option<&'static str>,
    leader: Option<NodeId>,
    meta_index: Option<MetaIndex>,
    version: &'static str,
    /// The problems that keep the node from working.
    reasons: Vec<HealthProblem>,
    /// The problems that need an operator while the node still works.
    warnings: Vec<HealthProblem>,
    /// The notices that ask nothing of an operator.
    information: Vec<HealthProblem>,
}

/// One problem of a node, with a name for programs and a text for people.
#[derive(Clone, Debug, Serialize)]
struct HealthProblem {
    reason: String,
    detail: String,
}

impl HealthProblem {
    fn new(reason: &str, detail: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), detail: detail.into() }
    }
}

impl Health {
    /// Whether the node can do its work.
    pub const fn is_ok(&self) -> bool {
        self.reasons.is_empty()
    }

    /// Whether the node answers queries, although it may refuse writes or lack some shards.
    #[doc(hidden)]
    pub fn can_serve(&self) -> bool {
        let is_full = self.reasons.iter().any(|cause| cause.reason == "disk_full");
        self.reasons.iter().all(|cause| match &*cause.reason {
            "disk_full" | "folds_failing" | "journal_stopped" | "shards_stopped" => true,
            // The metadata store follows no leader while it waits for disk space.
            "no_leader" => is_full,
            _ => false,
        })
    }

    /// Formats the health as one JSON object.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"))
    }

    /// The health of a node that does not serve yet.
    pub fn starting() -> Self {
        let detail = "the node is starting: it is replaying its journal, or waiting to join";
        Self::of(vec![HealthProblem::new("starting", detail)])
    }

    /// The health of a node whose start waits because of another process of that node.
    #[doc(hidden)]
    pub fn held_back(why: String) -> Self {
        Self::of(vec![HealthProblem::new("two_processes", why)])
    }

    /// The health of a container that imports InfluxDB's files before it serves.
    #[doc(hidden)]
    pub fn importing(progress: &str) -> Self {
        let detail = format!("importing InfluxDB's files: {progress}");
        Self::of(vec![HealthProblem::new("importing", detail)])
    }

    /// The health of a node that no longer serves.
    pub(crate) fn stopping() -> Self {
        Self::of(vec![HealthProblem::new("stopping", "the node is stopping")])
    }

    /// A health with these problems and without the details of a node.
    fn of(reasons: Vec<HealthProblem>) -> Self {
        Self {
            status: if reasons.is_empty() { "ok" } else { "unavailable" },
            node: None,
            role: None,
            leader: None,
            meta_index: None,
            version: env!("CARGO_PKG_VERSION"),
            reasons,
            warnings: Vec::new(),
            information: Vec::new(),
        }
    }
}

/// A handle for health checks and metrics, which does not keep the node open.
pub struct View {
    pub(crate) services: Weak<NodeServices>,
    pub(crate) limits: Weak<ServerLimits>,
}

impl View {
    /// Whether the label of a metric names a dropped database, a former member, or a shard that
    /// this node does not own.
    #[doc(hidden)]
    pub fn is_gone(&self, label: &str, value: &str) -> bool {
        let Some(services) = self.services.upgrade() else { return false };
        let snapshot = services.cx.routing.current();
        match (label, value.parse::<u64>()) {
            ("database", _) => snapshot.map.database_named(value).is_none(),
            ("target", Ok(id)) => services.cx.has_left(NodeId(id)),
            ("shard", Ok(id)) => snapshot
                .shard(ShardId(id))
                .is_none_or(|place| !place.owners.contains(&services.cx.node)),
            _ => false,
        }
    }

    /// The node's present health.
    pub fn health(&self) -> Health {
        self.services.upgrade().map_or_else(Health::stopping, |services| services.health())
    }

    /// The cause for which the node has withdrawn, if it has. It contains no path, so it may be
    /// shown to any client.
    pub fn withdrawn_for(&self) -> Option<&'static str> {
        self.services.upgrade()?.disk_health.withdrawn_for()
    }

    /// Sets the gauges whose values change without an event.
    pub fn publish(&self) {
        if let Some(limits) = self.limits.upgrade() {
            limits.publish();
        }
        let Some(services) = self.services.upgrade() else { return };

        let set = |name: &'static str, value: f64| metrics::gauge!(name).set(value);
        let log = services.cx.meta.log();
        set("quorate_node_healthy", f64::from(u8::from(services.health().is_ok())));
        set(
            "quorate_meta_has_leader",
            f64::from(u8::from(services.cx.meta.leaderless().is_none())),
        );
        set("quorate_meta_term", services.cx.meta.term() as f64);
        set("quorate_meta_log_index", log.last as f64);
        set("quorate_meta_applied_index", log.applied as f64);

        let expires = services.cx.pool.dialer().credentials().not_after();
        set("quorate_tls_certificate_expiry_timestamp_seconds", expires.0 as f64);
        set("quorate_clock_median_seconds", services.cx.clocks.now() as f64 / 1e9);

        let times = services.cx.disk.times();
        set("quorate_disk_sync_seconds", times.sync.as_secs_f64());
        set("quorate_disk_oldest_sync_seconds", times.small.max(times.bulk).as_secs_f64());
        set("quorate_disk_blocked_read_seconds", times.blocked_read.as_secs_f64());
        set("quorate_node_withdrawn", f64::from(u8::from(services.disk_health.is_on())));

        services.feeds.publish();
        services.anti_entropy.publish_comparisons();
        set("quorate_shard_fresh_bytes", services.shards.stats().fresh_bytes as f64);
        let run_bytes: u64 = services.shards.sizes().iter().map(|size| size.bytes).sum();
        set("quorate_shard_run_bytes", run_bytes as f64);
        set("quorate_shard_copies_missing", services.under_replicated_shards() as f64);
        set("quorate_marks_open", services.marks.list().len() as f64);
        for (target, count) in services.handoff.in_quarantine() {
            let gauge =
                metrics::gauge!("quorate_hints_in_quarantine", "target" => target.to_string());
            gauge.set(count.hints as f64);
        }
        if let Some(free) = services.free_bytes() {
            set("quorate_disk_free_bytes", free as f64);
        }
    }
}

impl NodeServices {
    /// This node's present health.
    pub(crate) fn health(&self) -> Health {
        if self.cx.cancel.is_cancelled() {
            return Health::stopping();
        }

        let (stops, others): (Vec<Notice>, Vec<Notice>) =
            self.notices().into_iter().partition(|notice| notice.stops);
        let (informs, warns): (Vec<Notice>, Vec<Notice>) =
            others.into_iter().partition(Notice::is_information);
        let to_problems = |notices: Vec<Notice>| {
            let problem =
                |notice: Notice| HealthProblem { reason: notice.kind, detail: notice.detail };
            notices.into_iter().map(problem).collect::<Vec<_>>()
        };

        let mut reasons = to_problems(stops);
        let leaderless = self.cx.meta.leaderless();
        let leader = self.cx.meta.leader().filter(|_| leaderless.is_none());
        if let Some(why) =
            leaderless.filter(|_| self.cx.meta.failure().is_none() && !self.disk_health.is_on())
        {
            reasons.insert(0, HealthProblem::new("no_leader", why));
        }
        Health {
            node: Some(self.cx.node),
            role: Some(self.cx.meta.role().name()),
            leader: leader.map(|peer| peer.id),
            meta_index: Some(self.cx.routing.index()),
            warnings: to_problems(warns),
            information: to_problems(informs),
            ..Health::of(reasons)
        }
    }
}
