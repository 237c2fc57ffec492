//! All series of a recorder.
//!
//! Invariants: the number of series is bounded. Keys that map to the same tags share one series, and no two reports
//! have the same time, so one point never overwrites another. Nothing is logged or pushed under the lock, because both
//! may record metrics.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, RwLock,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
};

use metrics::{Key, Label};
use quorate_memory::ignore_poison;

use super::series::Series;
use crate::{Point, error::PushError};

/// Reports have times in whole milliseconds, which compress better than nanoseconds.
const MILLISECOND: i64 = 1_000_000;

pub(super) struct Registry {
    tags: BTreeMap<String, String>,
    max_series: usize,
    index: RwLock<Index>,
    /// The recorder's own counters. They do not count against `max_series`.
    refused: Arc<Series>,
    lost: Arc<Series>,
    has_warned_of_limit: AtomicBool,
    /// Whether the last report lost points. Only the first of several such reports is logged.
    is_losing: AtomicBool,
    last_time: AtomicI64,
}

#[derive(Default)]
struct Index {
    /// The series by the keys that the application uses.
    by_key: HashMap<Key, Arc<Series>>,
    /// The series by their name and final tags.
    by_tags: HashMap<Key, Arc<Series>>,
}

impl Index {
    /// Returns the series for `key`, and creates it if it is new.
    fn by_tags(&mut self, key: &Key, common: &BTreeMap<String, String>) -> Arc<Series> {
        let common = common.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let labels = key.labels().map(|label| (label.key(), label.value()));
        let mut tags = BTreeMap::new();
        tags.extend(common.chain(labels).filter(|(_, value)| !value.is_empty()));
        let tags =
            tags.into_iter().map(|(key, value)| Label::new(key.to_owned(), value.to_owned()));
        let key = Key::from_parts(key.name().to_owned(), tags.collect::<Vec<_>>());
        let entry = self.by_tags.entry(key);
        Arc::clone(entry.or_insert_with_key(|key| Arc::new(Series::new(key.clone()))))
    }
}

impl Registry {
    pub(super) fn new(tags: BTreeMap<String, String>, max_series: usize) -> Self {
        let mut index = Index::default();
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
    pub(super) fn series(&self, key: &Key) -> Option<Arc<Series>> {
        let index = ignore_poison(self.index.read());
        if let Some(series) = index.by_key.get(key) {
            return Some(Arc::clone(series));
        }
        // A full registry refuses without the write lock, so that a flood of new labels stalls no other thread.
        let has_room = index.by_key.len() < self.max_series;
        drop(index);
        let series = if has_room { self.insert(key) } else { None };
        if series.is_none() {
            self.refuse(key);
        }
        series
    }

    fn insert(&self, key: &Key) -> Option<Arc<Series>> {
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
                "the metrics recorder has {} series and ignores new ones, first of {:?}; use fewer label values, or \
                 raise max_series",
                self.max_series,
                key.name()
            );
        }
    }

    /// Returns the points of a report at `now` (nanoseconds since the Unix epoch), and resets the histograms.
    pub(super) fn take_points(&self, now: i64) -> Vec<Result<Point, PushError>> {
        let index = ignore_poison(self.index.read());
        let all: Vec<Arc<Series>> = index.by_tags.values().cloned().collect();
        drop(index);
        let time = self.report_time(now);
        all.iter().filter_map(|series| series.take_point(time)).collect()
    }

    /// Rounds `now` down to a millisecond, and moves it past the last report if that was at about the same time. A
    /// clock that was set back by more than a second is followed.
    fn report_time(&self, now: i64) -> i64 {
        let now = now - now % MILLISECOND;
        let next = |last: i64| match last.saturating_sub(now) / MILLISECOND {
            0..1_000 => last.saturating_add(MILLISECOND),
            _ => now,
        };
        let order = Ordering::Relaxed;
        let (Ok(last) | Err(last)) = self.last_time.fetch_update(order, order, |at| Some(next(at)));
        next(last)
    }

    /// Records the result of a report: how many points it lost, and why it lost the last of them.
    pub(super) fn note_lost(&self, points: u64, error: Option<&PushError>) {
        let was_losing = self.is_losing.swap(error.is_some(), Ordering::Relaxed);
        let Some(error) = error else { return };
        self.lost.counter().increment(points);
        if !was_losing {
            tracing::warn!(points, "the metrics recorder lost points of a report: {error}");
        }
    }
}
