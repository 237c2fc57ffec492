//! The meaning of every metric of a node or a gateway, for the `HELP` lines of `/metrics`.
//!
//! Invariant: the tables have exactly the metrics that this project counts. A test compares them
//! with the sources.

use quorate_client::metric_help::{self as client, ExportedMetricKind, MetricDescription};

mod gateway;
mod node;
mod shard;

const TABLES: [&[MetricDescription]; 4] =
    [client::METRICS, gateway::METRICS, node::METRICS, shard::METRICS];

/// The meaning of a metric.
pub(super) fn meaning(name: &str) -> &'static str {
    TABLES.into_iter().flatten().find(|metric| metric.0 == name).map_or("", |metric| metric.2)
}

/// Describes all metrics to the current recorder.
pub(crate) fn describe() {
    TABLES.into_iter().for_each(client::describe);
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::{ExportedMetricKind::*, *};

    /// Every name of a metric in the sources below a directory, tests and the tables aside.
    fn names(directory: &Path, into: &mut BTreeSet<String>) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() {
                if name != "tests" && !path.ends_with("http/help") {
                    names(&path, into);
                }
                continue;
            }
            let is_table = name == "metric_help.rs" || path.ends_with("http/help.rs");
            if !name.ends_with(".rs") || name == "tests.rs" || is_table {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let quoted = text.split('"').skip(1).step_by(2);
            let ours = quoted.filter(|word| {
                let sign = |c: char| c.is_ascii_lowercase() || c == '_';
                // The bare prefix is not a metric: the secrets of tokens begin with it.
                word.len() > "quorate_".len()
                    && word.starts_with("quorate_")
                    && word.chars().all(sign)
            });
            // Crates and log targets have the same prefix as metrics.
            let ours = ours.filter(|word| {
                !word.starts_with("quorate_node") || word.starts_with("quorate_node_")
            });
            into.extend(ours.map(str::to_owned));
        }
    }

    #[test]
    fn whatever_is_counted_is_in_the_table() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut counted = BTreeSet::new();
        let client = "../../client/src";
        let gateway = "../../client/gateway/src";
        let memory = "../../protocol/memory/src";
        let transport = "../../protocol/transport/src";
        // The directory above this crate has all crates of the node and of the command.
        for sources in ["..", client, gateway, memory, transport] {
            names(&root.join(sources), &mut counted);
        }
        let table: BTreeSet<String> =
            TABLES.into_iter().flatten().map(|(name, ..)| (*name).to_owned()).collect();
        assert_eq!(table, counted);
        assert!(TABLES.iter().all(|table| table.is_sorted_by_key(|(name, ..)| *name)));
    }

    #[test]
    fn every_metric_is_exported_with_its_type_and_meaning() {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            describe();
            for &(name, kind, _) in TABLES.into_iter().flatten() {
                match kind {
                    Counter => metrics::counter!(name).increment(1),
                    Gauge => metrics::gauge!(name).set(1.0),
                    Histogram => metrics::histogram!(name).record(1.0),
                }
                let total = matches!(kind, Counter) == name.ends_with("_total");
                assert!(total, "{name}: counters end in _total, and nothing else does");
            }
        });
        let page = recorder.handle().render();
        for &(name, kind, help) in TABLES.into_iter().flatten() {
            let kind = match kind {
                Counter => "counter",
                Gauge => "gauge",
                Histogram => "summary",
            };
            for line in [format!("# HELP {name} {help}\n"), format!("# TYPE {name} {kind}\n")] {
                assert!(page.contains(&line), "{line} not in\n{page}");
            }
        }
    }
}
