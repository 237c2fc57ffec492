//! Publishes the node's notices in the log and the metrics.
//!
//! Invariant: the log has one line when a notice begins, and one when it ends.

use std::{collections::BTreeMap, time::Duration};

use quorate_node_disk::ticks::Ticks;
use quorate_protocol::message::Notice;

/// The log target of notices. Operators filter and alert by this released name, so it must not
/// change.
const LOG_TARGET: &str = "quorate_node::service::health::notices";
/// How often the node checks whether a notice has begun or ended.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Logs the beginning and the end of each notice, and sets its gauge.
pub(crate) async fn watch(ticks: Ticks, present: impl Fn() -> Vec<Notice>) {
    let mut timer = ticks.every(POLL_INTERVAL);
    let mut known: BTreeMap<String, Notice> = BTreeMap::new();
    loop {
        timer.tick().await;
        let now: BTreeMap<String, Notice> =
            present().into_iter().map(|notice| (notice.kind.clone(), notice)).collect();
        for (kind, notice) in now.iter().filter(|(kind, _)| !known.contains_key(*kind)) {
            if notice.stops {
                tracing::error!(target: LOG_TARGET, kind, "{}", notice.detail);
            } else if notice.is_information() {
                tracing::info!(target: LOG_TARGET, kind, "{}", notice.detail);
            } else {
                tracing::warn!(target: LOG_TARGET, kind, "{}", notice.detail);
            }
            gauge(notice).set(1.0);
        }
        for (kind, notice) in known.iter().filter(|(kind, _)| !now.contains_key(*kind)) {
            tracing::info!(target: LOG_TARGET, kind, "this notice is resolved");
            gauge(notice).set(0.0);
        }
        known = now;
    }
}

/// Information has a metric of its own, so that no rule for notices alerts on it.
fn gauge(notice: &Notice) -> metrics::Gauge {
    let name = if notice.is_information() { "quorate_information" } else { "quorate_notice" };
    metrics::gauge!(name, "kind" => notice.kind.clone())
}
