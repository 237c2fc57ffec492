//! Keeps the metrics of single shards, nodes and databases apart from the exporter, which can never
//! forget a line.
//!
//! Invariant: such a line, and its memory, go when its subject is gone or its gauge is set to NaN.
//! The code that sets it must therefore not keep its handle.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit,
};
use metrics_exporter_prometheus::{
    PrometheusRecorder,
    formatting::{sanitize_description, sanitize_label_value},
};
use quorate_memory::MutexExt;

/// The labels that name something which can go.
const LABELS: [&str; 3] = ["database", "shard", "target"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransientMetricKind {
    Counter,
    /// The value has the bits of a float.
    Gauge,
}

type TransientMetricMap = BTreeMap<(String, Vec<Label>), (TransientMetricKind, Arc<AtomicU64>)>;

/// The counters and gauges that have one of `LABELS`. Clones share them.
#[derive(Clone, Default)]
pub struct Transient(Arc<Mutex<TransientMetricMap>>);

impl Transient {
    /// The value of a line, if the line belongs here.
    fn value(&self, key: &Key, kind: TransientMetricKind) -> Option<Arc<AtomicU64>> {
        key.labels().find(|label| LABELS.contains(&label.key()))?;
        let key = (key.name().to_owned(), key.labels().cloned().collect());
        Some(Arc::clone(&self.0.locked().entry(key).or_insert_with(|| (kind, Arc::default())).1))
    }

    /// Forgets the lines that have ended. `is_gone` gets the name and the value of a label.
    pub fn forget(&self, is_gone: &dyn Fn(&str, &str) -> bool) {
        self.0.locked().retain(|(_, labels), (kind, value)| {
            let is_nan = *kind == TransientMetricKind::Gauge
                && f64::from_bits(value.load(Ordering::Acquire)).is_nan();
            !is_nan && !labels.iter().any(|label| is_gone(label.key(), label.value()))
        });
    }

    /// The lines, as Prometheus reads them. `meaning` gives the help text for the name of a metric.
    pub fn page(&self, meaning: fn(&str) -> &'static str) -> String {
        let lines = self.0.locked();
        let mut page = String::new();
        let mut last = None;
        for ((name, labels), (kind, value)) in lines.iter() {
            let bits = value.load(Ordering::Acquire);
            let (kind, value) = match kind {
                TransientMetricKind::Counter => ("counter", bits.to_string()),
                TransientMetricKind::Gauge => ("gauge", f64::from_bits(bits).to_string()),
            };
            if last.replace(name) != Some(name) {
                let help = sanitize_description(meaning(name));
                page += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
            }
            let pair = |label: &Label| {
                format!("{}=\"{}\"", label.key(), sanitize_label_value(label.value()))
            };
            page += &format!(
                "{name}{{{}}} {value}\n",
                labels.iter().map(pair).collect::<Vec<_>>().join(",")
            );
        }
        page
    }
}

/// The recorder of the process, which gives all other metrics to the exporter.
pub struct Router {
    pub transient: Transient,
    pub exporter: PrometheusRecorder,
}

impl Recorder for Router {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_histogram(name, unit, help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        match self.transient.value(key, TransientMetricKind::Counter) {
            Some(value) => Counter::from_arc(value),
            None => self.exporter.register_counter(key, metadata),
        }
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        match self.transient.value(key, TransientMetricKind::Gauge) {
            Some(value) => Gauge::from_arc(value),
            None => self.exporter.register_gauge(key, metadata),
        }
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.exporter.register_histogram(key, metadata)
    }
}
