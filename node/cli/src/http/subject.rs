//! The subject of `/health`: a node, or a gateway that runs without a node.
//!
//! Invariant: the answer comes from memory at once. It has the same form for both, so that a
//! monitor can read either.

use std::sync::{Arc, Mutex};

use quorate_client::{Client, Level};
use quorate_memory::MutexExt;
use quorate_node::tools::{Health, Obstacle, View};
use serde_json::{Value, json};

use crate::fail::Diagnostic;

/// The node or gateway whose health is reported.
pub(crate) enum HealthSubject {
    /// A node that does not serve yet.
    Starting(Obstacle),
    /// A container whose first start imports InfluxDB's files, with the text of its progress.
    Importing(Arc<Mutex<String>>),
    Node(View),
    /// A gateway is healthy while its client can write at the gateway's level.
    Gateway(Client, Level),
}

impl HealthSubject {
    /// Whether the subject can do its work, and the details as JSON.
    pub(super) fn health(&self) -> (bool, String) {
        match self {
            Self::Starting(obstacle) => {
                status_and_json(&obstacle.reason().map_or_else(Health::starting, Health::held_back))
            }
            Self::Importing(progress) => status_and_json(&Health::importing(&progress.locked())),
            Self::Node(node) => status_and_json(&node.health()),
            Self::Gateway(client, level) => {
                let health = of_client(client, *level);
                (health["status"] == "ok", health.to_string())
            }
        }
    }

    /// Whether the subject is worth sending requests to, and its health as JSON. A node with a full
    /// disk still answers queries.
    pub(super) fn readiness(&self) -> (bool, String) {
        match self {
            Self::Starting(_) | Self::Importing(_) => self.health(),
            Self::Node(node) => {
                let health = node.health();
                (health.can_serve(), health.to_json())
            }
            Self::Gateway(client, _) => {
                (!client.admin().connected_nodes().is_empty(), self.health().1)
            }
        }
    }

    /// Whether the label of a metric names something that is gone. A gateway ends its own lines.
    pub(super) fn is_gone(&self, label: &str, value: &str) -> bool {
        matches!(self, Self::Node(node) if node.is_gone(label, value))
    }

    /// Updates the gauges whose values change without any event.
    pub(super) fn publish(&self) {
        if let Self::Node(node) = self {
            node.publish();
        }
    }
}

/// The health of a process whose node or gateway does not serve yet.
pub(super) fn starting() -> (bool, String) {
    status_and_json(&Health::starting())
}

fn status_and_json(health: &Health) -> (bool, String) {
    (health.is_ok(), health.to_json())
}

fn of_client(client: &Client, level: Level) -> Value {
    let up = client.admin().connected_nodes();
    let map = client.map();
    let trouble = |reason: &str, detail: String| json!([{ "reason": reason, "detail": detail }]);
    let down: Vec<&str> =
        map.active_nodes().filter(|node| !up.contains(&node.id)).map(|node| &*node.name).collect();
    let (status, reasons, warnings) = if up.is_empty() {
        let detail = "no node of the cluster answers; senders are told to retry later";
        ("unavailable", trouble("no_node", detail.to_owned()), json!([]))
    } else if let Some(why) = client.write_obstacle(level) {
        ("unavailable", trouble("cannot_write", Diagnostic::from(why).in_one_line()), json!([]))
    } else if down.is_empty() {
        ("ok", json!([]), json!([]))
    } else {
        let detail = format!("no connection to {}; other nodes keep its writes", down.join(", "));
        ("ok", json!([]), trouble("nodes_down", detail))
    };
    json!({
        "status": status,
        "nodes_up": up.len(),
        "meta_index": map.index.0,
        "version": env!("CARGO_PKG_VERSION"),
        "reasons": reasons,
        "warnings": warnings,
    })
}
