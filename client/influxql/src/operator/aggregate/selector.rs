//! The selectors that keep only the best rows (top-k selection): `min`, `max`, `first`, `last`,
//! `top`, `bottom` and `sample`. `sample` gives each row a random score, which is reservoir
//! sampling with random keys.
//!
//! Invariants: each row has a [`RowScore`], and the highest scores win. Among rows with the same
//! score, the first to arrive wins. The other columns of a row are copied only once the row is
//! among the best.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    ops::Range,
};

use quorate_protocol::{
    point::{Value, ValueRef},
    schema::FieldType,
    select::Selector,
};

use super::{
    AggregateOutput, WindowAccumulator, WindowRowRun, table_bytes, table_growth, tree_bytes,
};
use crate::{
    column::{BUFFER_BYTES, mixed},
    operator::key::{ValueSortKey, each_rank},
};

/// Which rows a selector prefers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SelectorOrder {
    Smallest,
    Largest,
    Earliest,
    Latest,
    Random,
}

/// The primary criterion of a [`SelectorOrder`], and its tie-breaker.
type RowScore = (u64, u64);

impl From<Selector> for SelectorOrder {
    fn from(selector: Selector) -> Self {
        match selector {
            Selector::Min => Self::Smallest,
            Selector::Max => Self::Largest,
            Selector::First => Self::Earliest,
            Selector::Last => Self::Latest,
        }
    }
}

impl SelectorOrder {
    /// Returns the score of a row, of which higher is better. `rank` is a `u64` that sorts like the
    /// row's value, and `!` reverses an order.
    pub(super) fn score(self, time: i64, rank: u64) -> RowScore {
        let lateness = time.abs_diff(i64::MIN);
        match self {
            Self::Smallest => (!rank, !lateness),
            Self::Largest => (rank, !lateness),
            Self::Earliest => (!lateness, rank),
            Self::Latest => (lateness, rank),
            // Every `RandomState` has its own random keys, so this hash is a random number.
            Self::Random => (RandomState::new().hash_one(time), 0),
        }
    }

    /// Calls `visit` with the index and the score of each of `rows`. All strings have the same
    /// rank.
    fn each_score(
        self,
        run: &WindowRowRun<'_>,
        rows: Range<usize>,
        mut visit: impl FnMut(usize, RowScore),
    ) {
        let mut ranked = |row: usize, rank| visit(row, self.score(run.times[row], rank));
        if run.column.kind() == FieldType::String {
            rows.for_each(|row| ranked(row, 0));
        } else {
            each_rank(&run.column.values, rows, ranked);
        }
    }

    /// The first of the rows that have the highest score.
    pub(super) fn best(self, run: &WindowRowRun<'_>, rows: Range<usize>) -> (usize, RowScore) {
        let mut best = (rows.start, RowScore::default());
        self.each_score(run, rows, |row, score| {
            if score > best.1 {
                best = (row, score);
            }
        });
        best
    }
}

/// A copy of a selected row.
#[derive(Clone, Debug)]
struct SelectedRow {
    time: i64,
    value: Option<Value>,
    beside: Vec<Option<Value>>,
}

impl SelectedRow {
    fn of(run: &WindowRowRun<'_>, row: usize) -> Self {
        let beside = run.beside.iter().map(|column| column.get(row).map(ValueRef::to_value));
        let value = run.column.get(row).map(ValueRef::to_value);
        Self { time: run.times[row], value, beside: beside.collect() }
    }

    /// Returns the heap memory of the row.
    fn bytes(&self) -> usize {
        let values = self.beside.iter().chain([&self.value]).flatten();
        let text =
            values.map(
                |value| if let Value::String(text) = value { BUFFER_BYTES + text.len() } else { 0 },
            );
        size_of_val(self.beside.as_slice()) + text.sum::<usize>()
    }
}

/// The state of `min`, `max`, `first` or `last`.
#[derive(Clone, Debug)]
pub(super) struct BestRowSelector {
    order: SelectorOrder,
    kept: Option<(RowScore, SelectedRow)>,
}

impl BestRowSelector {
    pub(super) const fn new(order: SelectorOrder) -> Self {
        Self { order, kept: None }
    }

    /// Whether a value beats the one that is kept. Strings have no rank, so they are compared here.
    fn is_beaten_by(&self, score: RowScore, value: Option<&Value>) -> bool {
        self.kept.as_ref().is_none_or(|(best, row)| match (value, &row.value) {
            (Some(Value::String(new)), Some(Value::String(old))) => (score, new) > (*best, old),
            _ => score > *best,
        })
    }
}

impl WindowAccumulator for BestRowSelector {
    fn add(&mut self, run: &WindowRowRun<'_>) {
        let (best, score) = self.order.best(run, run.rows.clone());
        // In merged series, several strings can have the best time.
        let tied = (best..run.rows.end).filter(|row| run.times[*row] == run.times[best]);
        let is_text = run.column.kind() == FieldType::String;
        for row in tied.take(if is_text { usize::MAX } else { 1 }) {
            if self.is_beaten_by(score, run.column.value(row).as_ref()) {
                self.kept = Some((score, SelectedRow::of(run, row)));
            }
        }
    }

    fn bytes(&self) -> usize {
        self.kept.as_ref().map_or(0, |(_, row)| row.bytes())
    }

    fn emit(self, output: &mut AggregateOutput) {
        if let Some((_, row)) = self.kept {
            output.selected(row.time, row.value, row.beside);
        }
    }
}

/// The sort key of a kept row: its score, and the number of rows that were kept before it, which
/// makes the key unique.
type KeptRowPriority = (RowScore, Reverse<u64>);

/// The state of `top`, `bottom` or `sample`.
#[derive(Clone, Debug)]
pub(super) struct BestRows {
    order: SelectorOrder,
    count: usize,
    /// How many of the columns beside the value form a key. Only the best row of each key is kept.
    keys: usize,
    /// At most `count` rows, the worst first.
    kept: BTreeMap<KeptRowPriority, SelectedRow>,
    /// The priority of each kept row by its key, if the selector has keys.
    priorities: HashMap<Vec<Option<ValueSortKey>>, KeptRowPriority>,
    arrival_count: u64,
    row_bytes: usize,
}

impl BestRows {
    pub(super) fn new(order: SelectorOrder, count: usize, keys: usize) -> Self {
        Self {
            order,
            count,
            keys,
            kept: BTreeMap::new(),
            priorities: HashMap::new(),
            arrival_count: 0,
            row_bytes: 0,
        }
    }

    fn key(&self, row: &SelectedRow) -> Vec<Option<ValueSortKey>> {
        row.beside
            .iter()
            .take(self.keys)
            .map(|value| value.clone().map(mixed::decode).map(ValueSortKey::from))
            .collect()
    }

    fn would_keep(&self, score: RowScore) -> bool {
        self.kept.len() < self.count
            || self.kept.first_key_value().is_some_and(|(worst, _)| score > worst.0)
    }

    /// Keeps a row if it is among the best, and evicts the row with the same key, or else the
    /// worst.
    fn offer(&mut self, run: &WindowRowRun<'_>, row: usize, score: RowScore) {
        if !self.would_keep(score) {
            return;
        }
        let row = SelectedRow::of(run, row);
        let priority = (score, Reverse(self.arrival_count));
        if self.keys > 0 {
            let key = self.key(&row);
            match self.priorities.get(&key) {
                Some(rival) if *rival > priority => return,
                Some(rival) => self.remove(*rival),
                None => {}
            }
            self.priorities.insert(key, priority);
        }
        self.arrival_count += 1;
        self.row_bytes += row.bytes();
        self.kept.insert(priority, row);
        if self.kept.len() > self.count
            && let Some(worst) = self.kept.keys().next()
        {
            self.remove(*worst);
        }
    }

    fn remove(&mut self, priority: KeptRowPriority) {
        if let Some(row) = self.kept.remove(&priority) {
            self.row_bytes -= row.bytes();
            self.priorities.remove(&self.key(&row));
        }
    }

    /// Offers the best row of each run of consecutive rows with the same key. The rows of a series
    /// form one such run.
    fn add_by_key(&mut self, run: &WindowRowRun<'_>) {
        let keys = run.beside.get(..self.keys).unwrap_or(run.beside);
        let mut start = run.rows.start;
        while start < run.rows.end {
            let differs = |row: &usize| keys.iter().any(|key| key.get(*row) != key.get(start));
            let end = (start..run.rows.end).find(differs).unwrap_or(run.rows.end);
            let (row, score) = self.order.best(run, start..end);
            self.offer(run, row, score);
            start = end;
        }
    }
}

impl WindowAccumulator for BestRows {
    const GROWS: bool = true;

    fn add(&mut self, run: &WindowRowRun<'_>) {
        if self.keys > 0 {
            return self.add_by_key(run);
        }
        // Only the best of the run are offered. Otherwise every row of a rising counter would be
        // copied.
        let mut rows = Vec::new();
        self.order.each_score(run, run.rows.clone(), |row, score| {
            if self.would_keep(score) {
                rows.push((Reverse(score), row));
            }
        });
        if rows.len() > self.count {
            rows.select_nth_unstable(self.count);
            rows.truncate(self.count);
        }
        rows.sort_unstable();
        for (score, row) in rows {
            self.offer(run, row, score.0);
        }
    }

    fn bytes(&self) -> usize {
        let keys = self.priorities.len() * self.keys * size_of::<Option<ValueSortKey>>();
        let priorities =
            table_bytes::<(Vec<Option<ValueSortKey>>, KeptRowPriority)>(self.priorities.capacity());
        tree_bytes::<(KeptRowPriority, SelectedRow)>(self.kept.len())
            + self.row_bytes
            + keys
            + priorities
    }

    fn growth(&self, rows: usize) -> usize {
        let len = self.kept.len();
        let more = rows.min(self.count.saturating_sub(self.kept.len()));
        let priorities = if self.keys > 0 { table_growth(&self.priorities, more + 1) } else { 0 };
        tree_bytes::<(KeptRowPriority, SelectedRow)>(len + more)
            - tree_bytes::<(KeptRowPriority, SelectedRow)>(len)
            + priorities
    }

    fn results(&self) -> (usize, usize) {
        (self.kept.len(), 2 * self.kept.len() * size_of::<SelectedRow>())
    }

    fn emit(self, output: &mut AggregateOutput) {
        let mut rows: Vec<SelectedRow> = self.kept.into_values().rev().collect();
        rows.sort_by_key(|row| row.time);
        for row in rows {
            output.row(row.time, row.value, row.beside);
        }
    }
}
