//! `median` and `percentile`, which keep every value of a window.
//!
//! Invariant: the result is exact. It is found in linear time by selection (`select_nth_unstable`),
//! without sorting the window.

use super::{AggregateFunction, AggregateOutput, WindowAccumulator, WindowRowRun};
use crate::{
    column::{Column, capacity_bytes, growth},
    operator::{
        finite,
        key::{ValueSortKey, distance, each_rank},
    },
};

/// The ranks (order-preserving `u64` encodings) of a window's values. They yield its median, and
/// any percentile whose row is not needed.
#[derive(Clone, Debug)]
pub(super) struct QuantileAccumulator {
    function: AggregateFunction,
    ranks: Vec<u64>,
}

impl QuantileAccumulator {
    pub(super) const fn new(function: AggregateFunction) -> Self {
        Self { function, ranks: Vec::new() }
    }

    fn emit_median(&mut self, output: &mut AggregateOutput) {
        let len = self.ranks.len();
        if len == 0 {
            return;
        }

        let (below, &mut upper, _) = self.ranks.select_nth_unstable(len / 2);
        let lower = if len.is_multiple_of(2) { below.iter().copied().max() } else { None };
        let [lower, upper] = [lower.unwrap_or(upper), upper]
            .map(|rank| ValueSortKey::Rank(rank).value(output.input));
        let middle = lower.as_f64().map(|low| low + distance(&lower, &upper) / 2.0);
        output.computed(middle.and_then(finite));
    }
}

impl WindowAccumulator for QuantileAccumulator {
    const GROWS: bool = true;

    fn add(&mut self, run: &WindowRowRun<'_>) {
        self.ranks.reserve(run.rows.len());
        each_rank(&run.column.values, run.rows.clone(), |_, rank| self.ranks.push(rank));
    }

    fn bytes(&self) -> usize {
        capacity_bytes(&self.ranks)
    }

    fn growth(&self, rows: usize) -> usize {
        growth(&self.ranks, rows)
    }

    fn emit_for(&mut self, function: AggregateFunction, output: &mut AggregateOutput) {
        let AggregateFunction::Percentile(percent) = function else {
            return self.emit_median(output);
        };

        if let Some(position) = position(self.ranks.len(), percent) {
            let (_, &mut rank, _) = self.ranks.select_nth_unstable(position);
            output.computed(Some(ValueSortKey::Rank(rank).value(output.input)));
        }
    }

    fn emit(mut self, output: &mut AggregateOutput) {
        self.emit_for(self.function, output);
    }
}

/// Returns the index of a percentile among `len` ascending values, or `None` if it lies outside
/// them.
fn position(len: usize, percent: f64) -> Option<usize> {
    let place = (len as f64 * percent / 100.0 + 0.5).floor() as usize;
    (1..=len).contains(&place).then(|| place - 1)
}

/// The state of a `percentile` that selects a row. Rows with equal values are ordered by time.
#[derive(Clone, Debug)]
pub(super) struct PercentileSelector {
    percent: f64,
    /// For each row: the rank of its value, its time, and its index in `beside`.
    rows: Vec<(u64, i64, usize)>,
    beside: Vec<Column>,
    text_bytes: usize,
}

impl PercentileSelector {
    pub(super) const fn new(percent: f64) -> Self {
        Self { percent, rows: Vec::new(), beside: Vec::new(), text_bytes: 0 }
    }
}

impl WindowAccumulator for PercentileSelector {
    const GROWS: bool = true;

    fn add(&mut self, run: &WindowRowRun<'_>) {
        self.rows.reserve(run.rows.len());
        each_rank(&run.column.values, run.rows.clone(), |row, rank| {
            self.rows.push((rank, run.times[row], self.rows.len()));
        });
        self.beside.resize_with(run.beside.len(), || Column::new(run.column.kind()));
        for (kept, column) in self.beside.iter_mut().zip(run.beside) {
            let mut more = column.slice(run.rows.clone());
            more.detach();
            self.text_bytes += more.text_bytes();
            kept.extend(&more, 0..more.len());
        }
    }

    fn bytes(&self) -> usize {
        let slots: usize = self.beside.iter().map(Column::slot_bytes).sum();
        capacity_bytes(&self.rows) + capacity_bytes(&self.beside) + slots + self.text_bytes
    }

    fn growth(&self, rows: usize) -> usize {
        growth(&self.rows, rows)
            + self.beside.iter().map(|column| column.growth(rows)).sum::<usize>()
    }

    fn emit(mut self, output: &mut AggregateOutput) {
        if let Some(position) = position(self.rows.len(), self.percent) {
            let (_, &mut (rank, time, row), _) = self.rows.select_nth_unstable(position);
            let beside = self.beside.iter().map(|column| column.value(row));
            output.selected(time, Some(ValueSortKey::Rank(rank).value(output.input)), beside);
        }
    }
}
