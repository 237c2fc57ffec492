//! Merges the results that the nodes have computed for one group: the columns of tables, partial
//! aggregates, and selected rows. This is the final phase of a two-phase aggregation.
//!
//! All function calls of the group share one flat vector, in which each call has a run of cells
//! sorted by window. New cells are appended, and are merged with the others whenever the vector has
//! doubled. Tables mostly arrive in order, and then need no merge.
//!
//! A *cell* is the partial result of one call in one window. Numbers are compared by their *rank*,
//! a `u64` that sorts like the value.
//!
//! Invariants: the result equals that of a [`GroupAggregator`](super::GroupAggregator) over the
//! original rows, apart from the rounding of floats. The cells of a window are merged in the order
//! in which they arrived.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{Partial, Sum},
    batch::Values,
    point::Value,
    schema::FieldType,
    select::{FieldCells, Grid, Selector},
};

use super::{
    AggregateFunction, ColumnReduction, ResultTimestamp, selector::SelectorOrder, summary::total,
};
use crate::{
    column::{BUFFER_BYTES, Column, RowFrame, capacity_bytes},
    operator::{
        ArithmeticOverflow,
        key::{ValueSortKey, difference},
    },
};

/// A reduction that [takes partials](AggregateFunction::takes_partials), and its position among
/// those of the group.
pub(crate) type IndexedReduction<'a> = (usize, &'a ColumnReduction);

/// The partial results of all calls of one group.
#[derive(Debug, Default)]
pub(crate) struct PartialCells {
    cells: Vec<PartialCell>,
    /// The length of the prefix of `cells` that ascends by key.
    merged: usize,
    text_bytes: usize,
}

#[derive(Debug)]
struct PartialCell {
    /// The index of the call, and the start of the window.
    sort_key: (usize, i64),
    summary: CellSummary,
}

/// The partial aggregate that a function needs of some values.
#[derive(Debug)]
enum CellSummary {
    /// The count, and the high and the low half of the compensated sum.
    Floats(u64, f64, f64),
    /// The count, and the bytes of the sum. An `i128` would make every cell larger by its
    /// alignment.
    Integers(u64, [u8; 16]),
    /// The time and the rank of the selected value.
    Selected(SelectorOrder, i64, u64),
    /// The time and the text of the selected string.
    Text(SelectorOrder, i64, Box<Bytes>),
    /// The least and the greatest rank.
    Spread(u64, u64),
}

impl PartialCells {
    pub(crate) const fn bytes(&self) -> usize {
        capacity_bytes(&self.cells) + self.text_bytes
    }

    /// Returns the memory that [`Self::reserve`] would newly allocate. Copies of strings are not
    /// included.
    pub(crate) fn growth(&self, cells: usize) -> usize {
        self.capacity_for(cells).unwrap_or(0) * size_of::<PartialCell>()
    }

    /// Reserves capacity for `cells` further cells.
    pub(crate) fn reserve(&mut self, cells: usize) {
        if let Some(capacity) = self.capacity_for(cells) {
            self.cells.reserve_exact(capacity - self.cells.len());
        }
    }

    fn capacity_for(&self, more: usize) -> Option<usize> {
        let needed = self.cells.len() + more;
        let capacity = self.cells.capacity();
        (needed > capacity).then(|| needed.max(capacity + capacity / 2))
    }

    /// Adds some cells of a table's field. `starts` are those of the whole table.
    pub(crate) fn add_table(
        &mut self,
        call: IndexedReduction<'_>,
        starts: &[i64],
        field: &FieldCells,
        cells: Range<usize>,
    ) {
        for cell in cells {
            let selected = |selector| field.selected(selector, cell);
            self.add(call, starts[cell], field.count(cell), field.sum(cell), selected);
        }
    }

    /// Adds the windows of one series. A partial does not know the times of its smallest and its
    /// largest value.
    pub(crate) fn add_partials(&mut self, call: IndexedReduction<'_>, windows: &[(i64, Partial)]) {
        for (start, partial) in windows {
            self.add(call, *start, partial.count, partial.sum, |selector| {
                Some(match selector {
                    Selector::Min => (partial.first.0, partial.min.clone()),
                    Selector::Max => (partial.first.0, partial.max.clone()),
                    Selector::First => partial.first.clone(),
                    Selector::Last => partial.last.clone(),
                })
            });
        }
    }

    /// Adds rows, and skips those whose value is null.
    pub(crate) fn add_rows(
        &mut self,
        call: IndexedReduction<'_>,
        grid: &Grid,
        times: &[i64],
        column: &Column,
    ) {
        for (row, time) in times.iter().enumerate() {
            if let Some(value) = column.value(row) {
                let start = grid.bounds(*time).0;
                let sum = Sum::of(value.as_ref());
                self.add(call, start, 1, sum, |_| Some((*time, value.clone())));
            }
        }
    }

    /// Appends a cell with the summary that the call needs. `selected` returns the time and the
    /// value that a selector chooses in the window.
    #[inline]
    fn add(
        &mut self,
        call: IndexedReduction<'_>,
        start: i64,
        count: u64,
        sum: Sum,
        selected: impl Fn(Selector) -> Option<(i64, Value)>,
    ) {
        let (number, reduction) = call;
        let key = |selector: Selector| {
            let (time, value) = selected(selector)?;
            let value = if value.field_type() == reduction.kind {
                value
            } else {
                Column::constant(&value, 1).cast(reduction.kind).value(0)?
            };
            Some((time, ValueSortKey::from(value)))
        };

        let summary = match *reduction.aggregate.selectors() {
            _ if count == 0 => return,
            [] if reduction.aggregate == AggregateFunction::Count => {
                CellSummary::Integers(count, [0; 16])
            }
            [] => match (sum, reduction.kind == FieldType::Float) {
                (Sum::Float { high, low }, true) => CellSummary::Floats(count, high, low),
                (Sum::Integer(sum), true) => CellSummary::Floats(count, sum as f64, 0.0),
                (Sum::Integer(sum), false) => CellSummary::Integers(count, sum.to_le_bytes()),
                (Sum::Float { high, .. }, false) => {
                    CellSummary::Integers(count, (high as i128).to_le_bytes())
                }
                (Sum::None, _) => return,
            },
            [selector] => match key(selector) {
                Some((time, ValueSortKey::Rank(rank))) => {
                    CellSummary::Selected(selector.into(), time, rank)
                }
                // Copy the string, so that it does not keep the read's response buffer alive.
                Some((time, ValueSortKey::Text(text))) => CellSummary::Text(
                    selector.into(),
                    time,
                    Box::new(Bytes::copy_from_slice(&text)),
                ),
                None => return,
            },
            _ => match (key(Selector::Min), key(Selector::Max)) {
                (Some((_, ValueSortKey::Rank(min))), Some((_, ValueSortKey::Rank(max)))) => {
                    CellSummary::Spread(min, max)
                }
                _ => return,
            },
        };

        let sort_key = (number, start);
        if self.merged == self.cells.len()
            && self.cells.last().is_none_or(|last| last.sort_key < sort_key)
        {
            self.merged += 1;
        }
        self.text_bytes += summary.text_bytes();
        self.cells.push(PartialCell { sort_key, summary });
    }

    /// Discards the windows that start outside `starts`.
    pub(crate) fn retain(&mut self, starts: &Range<i64>) {
        let is_kept = |cell: &PartialCell| starts.contains(&cell.sort_key.1);
        self.merged = self.cells[..self.merged].iter().filter(|cell| is_kept(cell)).count();
        self.cells.retain(is_kept);
        self.text_bytes = self.cells.iter().map(|cell| cell.summary.text_bytes()).sum();
    }

    /// Whether enough unmerged cells have accumulated to make [`Self::merge`] worthwhile.
    pub(crate) const fn is_merge_due(&self) -> bool {
        self.cells.len() > self.merged && self.cells.len() >= 2 * self.merged
    }

    /// Returns the memory that [`Self::merge`] needs in addition to [`Self::bytes`].
    pub(crate) fn merging_bytes(&self) -> usize {
        if self.merged < self.cells.len() { size_of_val(&self.cells[..]) } else { 0 }
    }

    /// Merges the cells, so that one remains for each call and window.
    pub(crate) fn merge(&mut self) {
        if self.merged == self.cells.len() {
            return;
        }
        // The cells are a few ascending runs, which this sort only merges.
        self.cells.sort_by_key(|cell| cell.sort_key);
        self.cells.dedup_by(|later, kept| {
            let is_same = later.sort_key == kept.sort_key;
            if is_same {
                kept.summary.merge(&mut later.summary);
                self.text_bytes -= later.summary.text_bytes();
            }
            is_same
        });
        self.merged = self.cells.len();
    }

    /// Returns the maximum memory that [`Self::finish_onto`] needs in addition to [`Self::bytes`],
    /// if its frames are empty.
    pub(crate) fn result_bytes(&self) -> usize {
        let slot = if self.text_bytes > 0 { size_of::<Bytes>() } else { 8 };
        // Take the maximum, because the merge ends before the columns are allocated, and those get
        // their final size at once. One byte for each row covers the validity bitmap.
        self.merging_bytes().max(self.cells.len() * (8 + slot + 1))
    }

    /// Appends the result of each reduction to its frame, by ascending time.
    pub(crate) fn finish_onto(
        mut self,
        frames: &mut [RowFrame],
        reductions: &[ColumnReduction],
        has_grid: bool,
    ) -> Result<(), ArithmeticOverflow> {
        self.merge();
        let mut rest = &self.cells[..];

        for (number, (frame, reduction)) in frames.iter_mut().zip(reductions).enumerate() {
            let cells;
            (cells, rest) = rest.split_at(rest.partition_point(|cell| cell.sort_key.0 == number));
            if frame.columns.is_empty() {
                let kind = reduction.aggregate.result(reduction.kind).unwrap_or(reduction.kind);
                frame.columns = vec![Values::with_capacity(kind, cells.len()).into()];
            }

            frame.times.extend(cells.iter().map(|cell| match (reduction.stamp, &cell.summary) {
                (
                    ResultTimestamp::Point,
                    CellSummary::Selected(_, time, _) | CellSummary::Text(_, time, _),
                ) => *time,
                (ResultTimestamp::Window(time), _) if !has_grid => time,
                _ => cell.sort_key.1,
            }));

            let column = &mut frame.columns[0];
            for cell in cells {
                match (cell.summary.value(reduction)?, &mut column.values) {
                    (Some(Value::Float(value)), Values::Float(slots)) => {
                        slots.push(value);
                        column.present.push(true);
                    }
                    (value, _) => column.push(value),
                }
            }
        }
        Ok(())
    }
}

impl CellSummary {
    fn text_bytes(&self) -> usize {
        if let Self::Text(.., text) = self { 2 * BUFFER_BYTES + text.len() } else { 0 }
    }

    /// Merges a later summary of the same call and window into this one. Data that is no longer
    /// needed is left in `later`.
    fn merge(&mut self, later: &mut Self) {
        let is_beaten = match (&mut *self, &*later) {
            (Self::Floats(count, high, low), Self::Floats(more, other, rest)) => {
                let mut sum = Sum::Float { high: *high, low: *low };
                sum.merge(Sum::Float { high: *other, low: *rest });
                if let Sum::Float { high, low } = sum {
                    *self = Self::Floats(count.saturating_add(*more), high, low);
                }
                false
            }
            (Self::Integers(count, sum), Self::Integers(more, other)) => {
                let all = i128::from_le_bytes(*sum).saturating_add(i128::from_le_bytes(*other));
                *count = count.saturating_add(*more);
                *sum = all.to_le_bytes();
                false
            }
            (Self::Spread(min, max), Self::Spread(least, greatest)) => {
                *min = (*min).min(*least);
                *max = (*max).max(*greatest);
                false
            }
            (Self::Selected(order, time, rank), Self::Selected(_, at, other)) => {
                order.score(*at, *other) > order.score(*time, *rank)
            }
            (Self::Text(order, time, text), Self::Text(_, at, other)) => {
                (order.score(*at, 0), other) > (order.score(*time, 0), &*text)
            }
            _ => false,
        };

        if is_beaten {
            std::mem::swap(self, later);
        }
    }

    #[inline]
    fn value(&self, reduction: &ColumnReduction) -> Result<Option<Value>, ArithmeticOverflow> {
        let ranked = |rank: u64| ValueSortKey::Rank(rank).value(reduction.kind);
        match *self {
            Self::Floats(count, high, low) => {
                total(reduction.aggregate, reduction.kind, count, Sum::Float { high, low })
            }
            Self::Integers(count, sum) => total(
                reduction.aggregate,
                reduction.kind,
                count,
                Sum::Integer(i128::from_le_bytes(sum)),
            ),
            Self::Selected(.., rank) => Ok(Some(ranked(rank))),
            Self::Text(.., ref text) => Ok(Some(Value::String(Bytes::clone(text)))),
            Self::Spread(min, max) => difference(&ranked(min), &ranked(max), "spread()"),
        }
    }
}
