//! Formats the results of the write benchmark, as JSON for scripts and as text for people.
//!
//! Invariants: the keys of the JSON object never change their meaning. A figure that was not
//! measured is `null`.

use quorate_protocol::consistency::Level;
use serde_json::{Value, json};

use super::{
    ValueRounding,
    cluster::MeasuredCluster,
    drive::{BenchPlan, Driven, STEP},
    fault::{BenchFault, HintDrainResult},
    limit::BaselineThroughput,
    verify::Checked,
    watch::{ResourceTimeline, ResourceUsage},
};
use crate::{
    fail::Fail,
    fleet::FIELDS,
    table::{bytes, count, first_few, grouped, round},
};

/// Tells the user where to find the CPU time and memory of the nodes. It is shown when the
/// benchmark ran against an existing cluster, whose nodes it cannot measure itself.
const NODE_METRICS: &str = "read process_cpu_seconds_total and quorate_memory_used_bytes from /metrics of each node, \
                            before and during a run";

/// The settings and the measurements of one run of the write benchmark.
pub(super) struct WriteBenchReport {
    pub(super) plan: BenchPlan,
    pub(super) measured_cluster: MeasuredCluster,
    pub(super) hosts: u64,
    /// The time range of one shard, in ns. `None` if all rows go into one shard.
    pub(super) shard_duration: Option<u64>,
    pub(super) fault: BenchFault,
    pub(super) values: ValueRounding,
    pub(super) nodes: usize,
    pub(super) copies: usize,
    pub(super) driven: Driven,
    pub(super) usage: ResourceUsage,
    pub(super) timeline: ResourceTimeline,
    pub(super) hint_drain: HintDrainResult,
    pub(super) checked: Checked,
    pub(super) disk_bytes: Option<u64>,
    pub(super) baseline: Option<BaselineThroughput>,
}

impl WriteBenchReport {
    fn rows_per_s(&self) -> f64 {
        self.driven.rows as f64 / self.driven.took.as_secs_f64().max(1e-9)
    }

    /// Returns the number of field values in `rows` rows, multiplied by the number of replicas. The
    /// result is at least 1, because callers divide by it.
    fn values(&self, rows: u64) -> f64 {
        (rows * FIELDS.len() as u64 * self.copies as u64).max(1) as f64
    }

    fn wire_bytes_per_value(&self) -> f64 {
        self.usage.sent_bytes as f64 / self.values(self.driven.rows)
    }

    fn disk_bytes_per_value(&self) -> Option<f64> {
        Some(self.disk_bytes? as f64 / self.values(self.driven.distinct(&self.plan)))
    }

    fn latency_ms(&self, quantile: f64) -> f64 {
        self.driven.latencies.value_at_quantile(quantile) as f64 / 1e3
    }

    /// Returns the measured throughput as a fraction of the machine's limit. That limit is the
    /// lower of two rates in bytes per second: appending to a synced file, and sending over QUIC.
    fn limit_share(&self) -> Option<f64> {
        let BaselineThroughput { append, quic } = self.baseline?;
        let bytes_per_row = self.usage.sent_bytes as f64 / self.driven.rows.max(1) as f64;
        Some(self.rows_per_s() * bytes_per_row / append.min(quic))
    }

    pub(super) fn describe(&self) -> Value {
        let list = |values: &[f64], digits| -> Value {
            values.iter().map(|value| round(*value, digits)).collect()
        };
        let rate = self.rows_per_s();
        let mut figures = json!({
            "rows": self.driven.rows,
            "seconds": round(self.driven.took.as_secs_f64(), 6),
            "rows_per_s": rate.round(),
            "values_per_s": (rate * FIELDS.len() as f64).round(),
            "ack_p50_ms": self.latency_ms(0.5),
            "ack_p99_ms": self.latency_ms(0.99),
            "ack_p999_ms": self.latency_ms(0.999),
            "wire_bytes_per_value": round(self.wire_bytes_per_value(), 3),
            "disk_bytes_per_value": self.disk_bytes_per_value().map(|bytes| round(bytes, 3)),
            "client_cpu_s": round(self.usage.client_cpu_s, 2),
            "node_cpu_s": list(&self.usage.node_cpu_s, 2),
            "client_rss_anon_mb": round(self.usage.client_rss_anon_mb, 1),
            "node_rss_anon_mb": list(&self.usage.node_rss_anon_mb, 1),
            "errors": self.driven.failed,
            "hints_accepted": self.hint_drain.hints.accepted,
            "hints_delivered": self.hint_drain.hints.delivered,
            "drain_rows_per_s": self.hint_drain.rows_per_s.map(f64::round),
            "verified_rows": self.checked.verified,
            "missing_rows": self.checked.missing,
            "limit_share": self.limit_share().map(|share| round(share, 4)),
            "read_rows_per_s": self.checked.rates.first().map(|(_, rate)| rate.round()),
            "read_rows_per_s_at": self.read_rates(),
            "client_rss_anon_before_mb": round(self.usage.client_rss_anon_before_mb, 1),
            "hosts": self.hosts,
            "distinct": self.plan.distinct,
            "batch": self.plan.batch,
            "tasks": self.plan.tasks,
            "consistency": self.plan.options.consistency.to_string(),
            "input": self.plan.input.name(),
            "values": self.values.values().name(),
            "rate": self.plan.rate,
            "fault": self.fault.name(),
            "nodes": self.nodes,
            "replication": self.copies,
            "shard_duration_s": self.shard_duration.map(|ns| ns as f64 / 1e9),
            "limit_append_bytes_per_s": self.baseline.map(|baseline| baseline.append.round()),
            "limit_quic_bytes_per_s": self.baseline.map(|baseline| baseline.quic.round()),
        });

        let cluster = match &self.measured_cluster {
            MeasuredCluster::OwnNodes => None,
            MeasuredCluster::Cluster { name, .. } => Some(name),
        };
        let mut timeline = json!({
            "cluster": cluster,
            "disk_bytes": self.disk_bytes,
            "timeline_step_s": STEP.as_secs_f64(),
            "timeline_rows": self.driven.line.iter().map(|(rows, _)| *rows).collect::<Value>(),
            "timeline_worst_ms":
                self.driven.line.iter().map(|(_, worst)| *worst).collect::<Value>(),
            "timeline_client_rss_anon_mb": list(&self.timeline.client_rss_anon_mb, 1),
            "timeline_nodes_rss_anon_mb": list(&self.timeline.nodes_rss_anon_mb, 1),
            "timeline_disk_mb": list(&self.timeline.disk_mb, 1),
        });

        if let (Some(figures), Some(timeline)) = (figures.as_object_mut(), timeline.as_object_mut())
        {
            figures.append(timeline);
        }
        figures
    }

    pub(super) fn text(&self) -> String {
        let number = |value: f64| grouped(value.round() as u64);
        let rate = self.rows_per_s();
        let list = |values: &[f64], unit: &str| {
            let values: Vec<String> = values.iter().map(|value| format!("{value:.1}")).collect();
            if values.is_empty() { "see below".to_owned() } else { values.join(", ") + unit }
        };

        let mut lines = vec![
            ("measured", self.subject_text()),
            (
                "rows",
                format!(
                    "{} in {:.2} s, {} failed",
                    grouped(self.driven.rows),
                    self.driven.took.as_secs_f64(),
                    grouped(self.driven.failed)
                ),
            ),
            (
                "rate",
                format!("{} rows/s, {} values/s", number(rate), number(rate * FIELDS.len() as f64)),
            ),
            (
                "acknowledged",
                format!(
                    "p50 {:.2} ms, p99 {:.2} ms, p99.9 {:.2} ms per batch of {}",
                    self.latency_ms(0.5),
                    self.latency_ms(0.99),
                    self.latency_ms(0.999),
                    grouped(self.plan.batch)
                ),
            ),
            (
                "bytes per value",
                format!(
                    "{:.2} sent, {} on disk",
                    self.wire_bytes_per_value(),
                    self.disk_bytes_per_value()
                        .map_or_else(|| "?".to_owned(), |bytes| format!("{bytes:.2}"))
                ),
            ),
            (
                "processor",
                format!(
                    "client {:.1} s, nodes {}",
                    self.usage.client_cpu_s,
                    list(&self.usage.node_cpu_s, " s")
                ),
            ),
            (
                "memory",
                format!(
                    "client {:.0} MB, {:.0} of them the points to be written; nodes {}",
                    self.usage.client_rss_anon_mb,
                    self.usage.client_rss_anon_before_mb,
                    list(&self.usage.node_rss_anon_mb, " MB")
                ),
            ),
        ];

        if matches!(self.measured_cluster, MeasuredCluster::Cluster { .. }) {
            lines.push(("nodes", NODE_METRICS.to_owned()));
        }
        if let Some(total) = self.disk_bytes {
            lines.push(("disk", format!("{} on all nodes together", bytes(total))));
        }

        let hints = self.hint_drain.hints;
        if hints.accepted > 0 {
            let rate = self.hint_drain.rows_per_s.map_or_else(String::new, |rate| {
                format!(", {} rows/s from the node's return on", number(rate))
            });
            let accepted = grouped(hints.accepted);
            let delivered = grouped(hints.delivered);
            lines.push(("hints", format!("{accepted} accepted, {delivered} delivered{rate}")));
        }
        if let Some(share) = self.limit_share() {
            lines.push(("of the machine", format!("{:.1} %", share * 100.0)));
        }

        let Checked { verified, missing, ref rates } = self.checked;
        let rate =
            |(level, rate): &(Level, f64)| format!("{} rows/s at {level}", grouped(*rate as u64));
        let rates: Vec<String> = rates.iter().map(rate).collect();
        lines.push((
            "read back",
            format!(
                "{} rows as written, {} missing, {}",
                grouped(verified),
                grouped(missing),
                rates.join(", ")
            ),
        ));

        lines.iter().map(|(name, text)| format!("{name:<16} {text}\n")).collect()
    }

    fn subject_text(&self) -> String {
        let nodes = count(self.nodes, "node", "nodes");
        let copies = count(self.copies, "copy", "copies");
        match &self.measured_cluster {
            MeasuredCluster::OwnNodes => {
                format!("{nodes} that this command has started on this machine, with {copies}")
            }
            MeasuredCluster::Cluster { name, addresses } => {
                format!(
                    "the cluster {name:?} of {nodes} at {}, with {copies}",
                    first_few(addresses, 3)
                )
            }
        }
    }

    /// The rates at which the rows were read back, in rows per second, by consistency level.
    fn read_rates(&self) -> serde_json::Map<String, Value> {
        let rates = self.checked.rates.iter();
        rates.map(|(level, rate)| (level.to_string(), rate.round().into())).collect()
    }

    /// Fails if a write has failed, or if an acknowledged row was missing when the rows were read
    /// back.
    pub(super) fn verdict(&self) -> Result<(), Fail> {
        if self.checked.missing > 0 {
            return Err(Fail::failed(format!(
                "{} acknowledged rows are missing",
                grouped(self.checked.missing)
            )));
        }
        if self.driven.failed > 0 {
            return Err(Fail::failed(format!("{} rows failed", grouped(self.driven.failed))));
        }
        Ok(())
    }
}
