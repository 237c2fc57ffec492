//! Holds the value of one counter, gauge or histogram that an application records through the
//! `metrics` crate. Each time the metrics are written to the database, the value is turned into one
//! point.
//!
//! Invariants: a series takes bounded memory, however many samples it gets. Each sample of a
//! histogram goes into exactly one point. Each kind of metric has its own field names, so a name
//! that is used for two kinds causes no type conflict.

use std::sync::{Arc, Mutex, OnceLock, atomic::Ordering};

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, atomics::AtomicU64};
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    point::{Point, Value},
};
use sketches_ddsketch::DDSketch;

use crate::error::PushError;

const PERCENTILES: [(&str, f64); 4] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p999", 0.999)];

pub(super) struct RecordedMetric {
    /// The measurement and all tags.
    key: Key,
    counter: OnceLock<Arc<AtomicU64>>,
    /// The gauge's value, as the bits of an `f64`.
    gauge: OnceLock<Arc<AtomicU64>>,
    histogram: OnceLock<Arc<HistogramSketch>>,
}

impl RecordedMetric {
    pub(super) const fn new(key: Key) -> Self {
        Self { key, counter: OnceLock::new(), gauge: OnceLock::new(), histogram: OnceLock::new() }
    }

    pub(super) fn counter(&self) -> Counter {
        let total = Arc::clone(self.counter.get_or_init(Arc::default));
        Counter::from_arc(total)
    }

    pub(super) fn gauge(&self) -> Gauge {
        let value = Arc::clone(self.gauge.get_or_init(Arc::default));
        Gauge::from_arc(value)
    }

    pub(super) fn histogram(&self) -> Histogram {
        let samples = Arc::clone(self.histogram.get_or_init(Arc::default));
        Histogram::from_arc(samples)
    }

    /// Returns the point of this series and resets its histogram. Returns `None` if the series has
    /// no value.
    pub(super) fn take_point(&self, time: i64) -> Option<Result<Point, PushError>> {
        let read = |cell: &OnceLock<Arc<AtomicU64>>| Some(cell.get()?.load(Ordering::Relaxed));
        let mut fields = self.histogram.get().map(|samples| samples.take()).unwrap_or_default();
        fields.extend(read(&self.counter).map(|total| ("counter", total.into())));
        fields.extend(read(&self.gauge).and_then(|bits| float("gauge", f64::from_bits(bits))));
        if fields.is_empty() {
            return None;
        }
        let name = self.key.name();
        let tags = self.key.labels();
        let point = tags.fold(Point::builder(name), |point, tag| point.tag(tag.key(), tag.value()));
        let point = fields.into_iter().fold(point, |point, (name, value)| point.field(name, value));
        let invalid = |why| PushError::definite(Code::Invalid, format!("metric {name:?}: {why}"));
        Some(point.at(time).map_err(invalid))
    }
}

/// A float field, or `None` if a point cannot store the value.
fn float(name: &'static str, value: f64) -> Option<(&'static str, Value)> {
    value.is_finite().then(|| (name, value.into()))
}

/// The samples that a histogram has received since the metrics were last written, summarised in a
/// `DDSketch`. With the default settings, its quantiles have an error of 1 %, and it has at most
/// 2,048 bins each for positive and negative values.
#[derive(Default)]
struct HistogramSketch(Mutex<DDSketch>);

impl HistogramSketch {
    /// Returns the summary of the samples as fields, and starts a new interval.
    fn take(&self) -> Vec<(&'static str, Value)> {
        let sketch = std::mem::take(&mut *self.0.locked());
        let Some(min) = sketch.min() else { return Vec::new() };
        let Some(max) = sketch.max() else { return Vec::new() };
        let Some(sum) = sketch.sum() else { return Vec::new() };

        // An estimate may lie slightly outside the exact range of the samples.
        let percentiles = PERCENTILES
            .into_iter()
            .filter_map(|(name, rank)| Some((name, sketch.quantile(rank).ok()??.clamp(min, max))));
        let floats = [("min", min), ("max", max), ("sum", sum)].into_iter().chain(percentiles);
        let floats = floats.filter_map(|(name, value)| float(name, value));
        floats.chain([("count", (sketch.count() as u64).into())]).collect()
    }
}

impl HistogramFn for HistogramSketch {
    fn record(&self, value: f64) {
        if value.is_finite() {
            self.0.locked().add(value);
        }
    }
}
