//! Keeps in memory the metrics that an application records through the `metrics` crate, with one
//! series for each combination of name and labels. `Recorder` periodically writes the values of all
//! series to the database. One such write is a *report*.
//!
//! Invariants:
//!
//! - The number of series is bounded.
//! - One point never overwrites another. Metrics that end up with the same name and tags share one
//!   series, and no two reports have the same timestamp.
//! - Nothing is logged or written while the index of series is locked. Logging and writing may
//!   record metrics themselves, which takes that lock again.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, RwLock,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
};

use metrics::{Key, Label};
use quorate_memory::ignore_poison;

use super::series::RecordedMetric;
use crate::{Point, error::PushError};

/// One millisecond, in ns. The points of the metrics get timestamps in whole milliseconds, which
/// compress better than nanoseconds.
const MILLISECOND_NS: i64 = 1_000_000;

pub(super) struct MetricRegistry {
    tags: BTreeMap<String, String>,
    max_series: usize,
    index: RwLock<MetricSeriesIndex>,
    /// The recorder's own counters: uses of metrics that were ignored because of `max_series`, and
    /// points that could not be written. They do not count against `max_series`.
    refused: Arc<RecordedMetric>,
    lost: Arc<RecordedMetric>,
    has_warned_of_limit: AtomicBool,
    /// Whether the last write of the metrics lost points. If several writes in a row lose points,
    /// only the first logs a warning.
    is_losing: AtomicBool,
    last_time: AtomicI64,
}

#[derive(Default)]
struct MetricSeriesIndex {
    /// The series by the keys that the application uses.
    by_key: HashMap<Key, Arc<RecordedMetric>>,
    /// The series by the name and tags with which they are written, including the recorder's common
    /// tags.
    by_tags: HashMap<Key, Arc<RecordedMetric>>,
}

impl MetricSeriesIndex {
    /// Returns the series for `key`, and creates it if it is new.
    fn by_tags(&mut self, key: &Key, common: &BTreeMap<String, String>) -> Arc<RecordedMetric> {
        let common = common.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let labels = key.labels().map(|label| (label.key(), label.value()));
        let mut tags = BTreeMap::new();
        tags.extend(common.chain(labels).filter(|(_, value)| !value.is_empty()));
        let tags =
            tags.into_iter().map(|(key, value)| Label::new(key.to_owned(), value.to_owned()));
        let key = Key::from_parts(key.name().to_owned(), tags.collect::<Vec<_>>());
        let entry = self.by_tags.entry(key);
        Arc::clone(entry.or_insert_with_key(|key| Arc::new(RecordedMetric::new(key.clone()))))
    }
}

impl MetricRegistry {
    pub(super) fn new(tags: BTreeMap<String, String>, max_series: usize) -> Self {
        let mut index = MetricSeriesIndex::default();
        Self {
            refused: index.by_tags(&Key::from_name("quorate_recorder_refused_total"), &tags),
            lost: index.by_tags(&Key::from_name("quorate_recorder_lost_points_total"), &tags),
            tags,
            max_series,
            index: RwLock::new(index),
            has_warned_of_limit: AtomicBool::new(false),
            is_losing: AtomicBool::new(false),
            last_time: AtomicI64::new(0),
        }
    }

    /// Returns the series for `key`, or `None` if it is new and the registry is full.
    pub(super) fn series(&self, key: &Key) -> Option<Arc<RecordedMetric>> {
        let index = ignore_poison(self.index.read());
        if let Some(series) = index.by_key.get(key) {
            return Some(Arc::clone(series));
        }
        // A full registry refuses without the write lock, so that a flood of new labels stalls no
        // other thread.
        let has_room = index.by_key.len() < self.max_series;
        drop(index);
        let series = if has_room { self.insert(key) } else { None };
        if series.is_none() {
            self.refuse(key);
        }
        series
    }

    fn insert(&self, key: &Key) -> Option<Arc<RecordedMetric>> {
        let mut index = ignore_poison(self.index.write());
        if index.by_key.len() >= self.max_series {
            // Another thread has taken the last slot, possibly for the same key.
            return index.by_key.get(key).cloned();
        }
        let series = index.by_tags(key, &self.tags);
        index.by_key.insert(key.clone(), Arc::clone(&series));
        Some(series)
    }

    fn refuse(&self, key: &Key) {
        self.refused.counter().increment(1);
        if !self.has_warned_of_limit.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "the metrics recorder has {} series and ignores new series, starting with a series of the metric {:?}; use fewer label values, or raise max_series",
                self.max_series,
                key.name()
            );
        }
    }

    /// Returns the current values of all series as points, and resets the histograms. `now` is the
    /// current time, in ns since the Unix epoch.
    pub(super) fn take_points(&self, now: i64) -> Vec<Result<Point, PushError>> {
        let index = ignore_poison(self.index.read());
        let all: Vec<Arc<RecordedMetric>> = index.by_tags.values().cloned().collect();
        drop(index);
        let time = self.report_time(now);
        all.iter().filter_map(|series| series.take_point(time)).collect()
    }

    /// Chooses the timestamp for the next write of all metrics. It is `now`, rounded down to a
    /// millisecond. If that is not after the previous timestamp, it is 1 ms after the previous one,
    /// so that no point is overwritten. But if the clock was set back by a second or more, the
    /// rounded `now` is used anyway.
    fn report_time(&self, now: i64) -> i64 {
        let now = now - now % MILLISECOND_NS;
        let next = |last: i64| match last.saturating_sub(now) / MILLISECOND_NS {
            0..1_000 => last.saturating_add(MILLISECOND_NS),
            _ => now,
        };
        let order = Ordering::Relaxed;
        let (Ok(last) | Err(last)) = self.last_time.try_update(order, order, |at| Some(next(at)));
        next(last)
    }

    /// Records the result of one write of all metrics. `points` is the number of lost points, and
    /// `error` says why the last of them was lost.
    pub(super) fn note_lost(&self, points: u64, error: Option<&PushError>) {
        let was_losing = self.is_losing.swap(error.is_some(), Ordering::Relaxed);
        let Some(error) = error else { return };
        self.lost.counter().increment(points);
        if !was_losing {
            tracing::warn!(points, "the metrics recorder lost points of a report: {error:#}");
        }
    }
}
