//! The gauges and counters of everything that runs in this thread, as a scraper would see them.
//!
//! Invariant: only what is counted while the value lives, in this thread, is seen: so a simulated
//! test sees its own nodes and clients and no others. Used by tests that look at metrics.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use metrics::{
    Counter, Gauge, GaugeFn, Histogram, Key, KeyName, LocalRecorderGuard, Metadata, Recorder,
    SharedString, Unit,
};
use quorate_memory::MutexExt;

/// The values by name and labels.
#[derive(Debug, Default)]
struct Values {
    gauges: Mutex<BTreeMap<String, Arc<Value>>>,
    /// Counters of one name add up, whatever their labels.
    counters: Mutex<BTreeMap<String, Arc<AtomicU64>>>,
}

#[derive(Debug, Default)]
struct Value(Mutex<f64>);

impl Value {
    fn change(&self, change: impl FnOnce(f64) -> f64) {
        let mut value = self.0.locked();
        *value = change(*value);
    }
}

impl GaugeFn for Value {
    fn increment(&self, value: f64) {
        self.change(|old| old + value);
    }

    fn decrement(&self, value: f64) {
        self.change(|old| old - value);
    }

    fn set(&self, value: f64) {
        self.change(|_| value);
    }
}

impl Recorder for Values {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let mut all = self.counters.locked();
        let total = Arc::clone(all.entry(key.name().to_owned()).or_default());
        Counter::from_arc(total)
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let mut all = self.gauges.locked();
        let value = Arc::clone(all.entry(key.to_string()).or_default());
        Gauge::from_arc(value)
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Sees gauges until it is dropped.
pub struct Gauges {
    values: &'static Values,
    _guard: LocalRecorderGuard<'static>,
}

impl Gauges {
    /// Begins to look.
    #[must_use]
    pub fn install() -> Self {
        // The guard borrows it; a few hundred bytes per test process.
        let values: &'static Values = Box::leak(Box::default());
        Self { values, _guard: metrics::set_default_local_recorder(values) }
    }

    /// The total of the counters of this name.
    #[must_use]
    pub fn count(&self, name: &str) -> u64 {
        let all = self.values.counters.locked();
        all.get(name).map_or(0, |count| count.load(Ordering::Relaxed))
    }

    /// Of all gauges of this name, whatever their labels, the sum of the absolute values, so that
    /// two errors do not hide each other.
    #[must_use]
    pub fn sum(&self, name: &str) -> f64 {
        let all = self.values.gauges.locked();
        let named = all.iter().filter(|(key, _)| key.contains(name));
        named.map(|(_, value)| value.0.locked().abs()).sum()
    }
}
