//! The rule for finished windows, as a model that knows the raw points and every result.
//!
//! The queries sum `cpu` and `mem` by host, `cpu` over all hosts into `total`, and the results for
//! `cpu` into `chained`. For `mem`, `steps` has the difference of each sum from the one before, and
//! `running` the sum of a window that stays open.
//!
//! Invariants: it is pure, and times are in seconds. A result has several permitted values only
//! after an event for which the rule allows several: a loss that has taken no point of a window may
//! or may not count against that window, and nobody can order a correction and a result whose
//! version is ahead.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// The windows of `chained` are twice as long.
pub const WINDOW: u64 = 5;
pub const SOURCES: [Series; 4] = [("cpu", "a"), ("cpu", "b"), ("mem", "a"), ("mem", "b")];

/// A measurement and a host.
pub type Series = (&'static str, &'static str);
/// A series and a time.
pub type Key = (Series, u64);
/// `None` stands for no result.
type Values = BTreeSet<Option<i64>>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Is {
    #[default]
    No,
    Perhaps,
    Yes,
}

#[derive(Clone, Debug)]
struct Cell {
    values: Values,
    /// Whether a result that exists stays as it is, because its source is incomplete, or the query
    /// does not own it.
    frozen: Is,
    deleted: Is,
}

impl Default for Cell {
    fn default() -> Self {
        Self { values: [None].into(), frozen: Is::No, deleted: Is::No }
    }
}

#[derive(Default)]
pub struct Model {
    pub points: BTreeMap<Key, i64>,
    results: BTreeMap<Key, Cell>,
    /// The start of the first window of every query but `steps`.
    first_window: u64,
    /// The start of the first window of `steps`.
    first_steps_window: u64,
    /// The times at which points may be written.
    used: Vec<Range<u64>>,
    /// A restored result of the open window, which stays if it was written during the backup.
    restored_total: Option<i64>,
    /// Whether points of the open window may have expired.
    pub has_expired: bool,
}

fn measurement_of(key: &Key) -> &'static str {
    let ((measurement, _), _) = *key;
    measurement
}

pub fn length(series: Series) -> u64 {
    let (measurement, _) = series;
    if measurement == "chained" { 2 * WINDOW } else { WINDOW }
}

fn window(series: Series, time: u64) -> Key {
    (series, time - time % length(series))
}

/// The results that a raw point belongs to.
fn of_point(point: Key) -> Vec<Key> {
    let (series, time) = point;
    let others = match series.0 {
        "cpu" => vec![(("total", ""), time)],
        _ => vec![(("steps", ""), time), (("steps", ""), time + WINDOW)],
    };
    [(series, time)].into_iter().chain(others).map(|(series, time)| window(series, time)).collect()
}

/// The result that another result belongs to.
fn of_result(result: Key) -> Option<Key> {
    let ((measurement, host), time) = result;
    (measurement == "cpu").then(|| window(("chained", host), time))
}

fn running_total(found: &BTreeMap<Key, i64>) -> Option<i64> {
    found.iter().find(|(key, _)| measurement_of(key) == "running").map(|(_, value)| *value)
}

fn add(a: Option<i64>, b: Option<i64>) -> Option<i64> {
    a.into_iter().chain(b).reduce(|a, b| a + b)
}

impl Model {
    pub fn new(first_window: u64, first_steps_window: u64, used: Vec<Range<u64>>) -> Self {
        Self { first_window, first_steps_window, used, ..Self::default() }
    }

    fn cell(&mut self, key: Key) -> &mut Cell {
        self.results.entry(key).or_default()
    }

    /// What the query would compute from its present source.
    fn computed(&self, key: Key) -> Values {
        if measurement_of(&key) != "chained" {
            let own = self.points.iter().filter(|(point, _)| of_point(**point).contains(&key));
            let signed =
                own.map(|(point, value)| Some(if point.1 < key.1 { -value } else { *value }));
            return [signed.fold(None, add)].into();
        }
        let parts = self.results.iter().filter(|(part, _)| of_result(**part) == Some(key));
        parts.fold([None].into(), |sums, (_, part)| {
            sums.iter().flat_map(|sum| part.values.iter().map(|value| add(*sum, *value))).collect()
        })
    }

    /// The source of a result has got a value, or perhaps has.
    fn compute(&mut self, key: Key, got: Is) {
        let first = if measurement_of(&key) == "steps" {
            self.first_steps_window
        } else {
            self.first_window
        };
        let new = self.computed(key);
        let is_early = key.1 < first;
        let cell = self.cell(key).clone();
        if is_early || cell.deleted == Is::Yes {
            return;
        }
        let mut values = Values::new();
        for old in cell.values {
            let held = if old.is_some() { cell.frozen } else { cell.deleted };
            if held != Is::Yes {
                // A window that has become empty keeps its result.
                values.extend(new.iter().map(|new| new.or(old)));
            }
            if held != Is::No || got != Is::Yes {
                values.insert(old);
            }
        }
        self.set(key, values);
    }

    fn set(&mut self, key: Key, values: Values) {
        let old = std::mem::replace(&mut self.cell(key).values, values.clone());
        if let Some(next) = of_result(key).filter(|_| old != values) {
            self.compute(next, if old.is_disjoint(&values) { Is::Yes } else { Is::Perhaps });
        }
    }

    /// A point arrives.
    pub fn write(&mut self, point: Key, value: i64) {
        self.points.insert(point, value);
        for key in of_point(point) {
            self.compute(key, Is::Yes);
        }
    }

    /// The queries are created again. They own no result, and know of no loss but the deletions.
    pub fn create_again(&mut self) {
        for cell in self.results.values_mut() {
            cell.frozen = match (cell.values.contains(&None), cell.values.len()) {
                (false, _) => Is::Yes,
                (true, 1) => cell.frozen.min(Is::Perhaps),
                (true, _) => Is::Perhaps,
            };
        }
    }

    /// Source and target are restored with these values. The windows from `begun` on have ended
    /// during the backup.
    pub fn restore_both(
        &mut self,
        points: BTreeMap<Key, i64>,
        found: &BTreeMap<Key, i64>,
        begun: u64,
    ) {
        self.points = points;
        self.restored_total = running_total(found);
        let mut keys: Vec<_> = self.results.keys().copied().filter(|key| key.1 >= begun).collect();
        keys.sort_by_key(|key| measurement_of(key) == "chained");
        for key in keys {
            let (values, frozen) = match found.get(&key) {
                Some(value) => ([Some(*value)].into(), Is::Yes),
                None => (self.computed(key), Is::No),
            };
            *self.cell(key) = Cell { values, frozen, deleted: Is::No };
        }
    }

    /// The results that surely exist, and whose source is known.
    pub fn sure_results(&self) -> Vec<Key> {
        let sure = self
            .results
            .iter()
            .filter(|(key, cell)| !cell.values.contains(&None) && self.computed(**key).len() == 1);
        sure.map(|(key, _)| *key).collect()
    }

    /// A user writes over a result. Without `is_ordered`, the result may have the higher version.
    pub fn correct(&mut self, key: Key, value: i64, is_ordered: bool) {
        let mut values = Values::from([Some(value)]);
        if !is_ordered {
            values.extend(self.cell(key).values.clone());
        }
        self.freeze(key, if is_ordered { Is::Yes } else { Is::Perhaps });
        self.set(key, values);
    }

    fn freeze(&mut self, key: Key, is: Is) {
        let cell = self.cell(key);
        cell.frozen = cell.frozen.max(is);
    }

    /// The starts of the short windows that overlap these times, and that begin before `end`.
    fn starts(&self, times: &Range<u64>, end: u64) -> Vec<u64> {
        let used = self
            .used
            .iter()
            .flat_map(|range| (range.start..range.end.min(end)).step_by(WINDOW as usize));
        used.filter(|start| *start < times.end && start + WINDOW > times.start).collect()
    }

    /// The source loses the points of these series and times. That concerns the windows that have
    /// ended by `ended`.
    pub fn lose(&mut self, series: &[Series], times: &Range<u64>, ended: u64) {
        for start in self.starts(times, ended + 1 - WINDOW) {
            for key in series.iter().flat_map(|series| of_point((*series, start))) {
                self.freeze(key, Is::Perhaps);
            }
        }
        let is_lost = |(own, time): &Key| series.contains(own) && times.contains(time);
        for point in self.points.keys().copied().filter(is_lost).collect::<Vec<_>>() {
            self.points.remove(&point);
            for key in of_point(point).into_iter().filter(|key| key.1 + WINDOW <= ended) {
                self.freeze(key, Is::Yes);
            }
        }
        self.reconsider();
    }

    /// A restore, which has begun at `begun`, brings these points back.
    pub fn restore(&mut self, points: BTreeMap<Key, i64>, begun: u64) {
        for start in self.starts(&(0..u64::MAX), begun) {
            for key in SOURCES.into_iter().flat_map(|series| of_point((series, start))) {
                self.freeze(key, if key.1 < begun { Is::Yes } else { Is::Perhaps });
            }
        }
        self.points = points;
        self.reconsider();
    }

    /// A user deletes results, at the time `now`. The times are whole windows.
    pub fn delete_results(&mut self, series: Series, times: &Range<u64>, now: u64) {
        let has_ended = |key: &Key| key.1 + length(key.0) <= now;
        let keys = self.starts(times, now).into_iter().map(|start| window(series, start));
        for key in keys.filter(has_ended).collect::<BTreeSet<_>>() {
            let cell = self.cell(key);
            let existed = if cell.values.contains(&None) { Is::Perhaps } else { Is::Yes };
            cell.deleted = cell.deleted.max(existed);
            cell.values = [None].into();
            if let Some(next) = of_result(key).filter(has_ended) {
                self.freeze(next, existed);
            }
        }
        self.reconsider();
    }

    /// A result that may be missing may still be written, and then from the source as it is now.
    fn reconsider(&mut self) {
        let open = self
            .results
            .iter()
            .filter(|(_, cell)| cell.values.len() > 1 && cell.values.contains(&None));
        for key in open.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.compute(key, Is::Perhaps);
        }
    }

    /// One line for each result that the rule does not permit.
    pub fn differences(&self, found: &BTreeMap<Key, i64>, origin: u64) -> Vec<String> {
        let keys: BTreeSet<_> = found.keys().chain(self.results.keys()).collect();
        let lines = keys.into_iter().filter(|key| measurement_of(key) != "running").filter_map(|key| {
            let cell = self.results.get(key).cloned().unwrap_or_default();
            let found = found.get(key);
            (!cell.values.contains(&found.copied())).then(|| {
                let time = key.1.cast_signed() - origin.cast_signed();
                let source = self.computed(*key);
                format!("{:?} at {time} is {found:?}; the model has {cell:?}, and the source gives {source:?}", key.0)
            })
        });
        // The open window follows its source, whatever that has lost. It may keep its result if it
        // is empty, or if points have expired.
        let points = self.points.iter().filter(|(point, _)| measurement_of(point) == "mem");
        let sum = points.map(|(_, value)| Some(*value)).fold(None, add);
        let total = running_total(found);
        let may_stay = self.has_expired || total == self.restored_total;
        let is_right = sum.is_none() || total == sum || (total.is_some() && may_stay);
        let open = (!is_right).then(|| format!("the running total is {total:?}, and not {sum:?}"));
        lines.chain(open).collect()
    }

    /// How many results there may be, and how many of them have more than one permitted value.
    pub fn counts(&self) -> (usize, usize) {
        let cells = || self.results.values().filter(|cell| cell.values.iter().any(Option::is_some));
        (cells().count(), cells().filter(|cell| cell.values.len() > 1).count())
    }
}
