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
//! The cells of `integral` are areas, and a later cell may belong between two earlier ones. So they
//! are only sorted as they arrive, and joined at the end. They give the points from which the
//! statement's pipeline computes the integral, because its lines cross from window to window.
//!
//! Invariants: the result equals that of a [`GroupAggregator`](super::GroupAggregator) over the
//! original rows, apart from the rounding of floats. The cells of a window are merged in the order
//! in which they arrived.

use std::ops::Range;

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{Area, Deviations, Partial, Sum},
    batch::Values,
    point::Value,
    schema::FieldType,
    select::{FieldCells, Grid, Selector},
};

use super::{
    AggregateFunction, ColumnReduction, ResultTimestamp, WindowRowRun,
    integral::{POINT_COLUMNS, push_points},
    selector::SelectorOrder,
    summary::{sum_for, total},
};
use crate::{
    column::{BUFFER_BYTES, Column, RowFrame, capacity_bytes},
    operator::{
        ArithmeticOverflow, finite,
        key::{ValueSortKey, difference},
    },
};

/// A reduction that [takes tables](AggregateFunction::takes_tables), and its position among
/// those of the group.
pub(crate) type IndexedReduction<'a> = (usize, &'a ColumnReduction);

/// The partial results of all calls of one group.
#[derive(Debug, Default)]
pub(crate) struct PartialCells {
    cells: Vec<PartialCell>,
    /// The length of the prefix of `cells` that ascends by key.
    merged: usize,
    /// The memory of the strings and the boxed states.
    heap_bytes: usize,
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
    /// This state and the next are boxed, because they would make every cell twice as large.
    Deviations(Box<Deviations>),
    Area(Box<Area>),
}

impl PartialCells {
    pub(crate) const fn bytes(&self) -> usize {
        capacity_bytes(&self.cells) + self.heap_bytes
    }

    /// Returns the memory that [`Self::reserve`] would newly allocate. Copies of strings are not
    /// included.
    pub(crate) fn growth(&self, cells: usize) -> usize {
        self.capacity_for(cells).unwrap_or(0) * size_of::<PartialCell>()
    }

    /// The memory that each cell of this function takes outside the vector, apart from strings.
    pub(crate) const fn boxed_bytes(function: AggregateFunction) -> usize {
        match function {
            AggregateFunction::Stddev => size_of::<Deviations>(),
            AggregateFunction::Integral { .. } => size_of::<Area>(),
            _ => 0,
        }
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
        let (number, reduction) = call;
        for cell in cells {
            let start = starts[cell];
            match reduction.aggregate {
                AggregateFunction::Stddev => {
                    self.add_deviations((number, start), field.deviations(cell));
                }
                AggregateFunction::Integral { .. } => {
                    self.add_area((number, start), field.area(cell))
                }
                _ => {
                    let selected = |selector| field.selected(selector, cell);
                    self.add(call, start, field.count(cell), field.sum(cell), selected);
                }
            }
        }
    }

    /// Adds the windows of one series, for a function that takes partials. A partial does not know
    /// the times of its smallest and its largest value.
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

    /// The number of cells that [`Self::add_rows`] adds at most.
    pub(crate) fn cells_of_rows(grid: &Grid, times: &[i64], column: &Column) -> usize {
        runs(grid, times, column).count()
    }

    /// Adds rows, and skips those whose value is null. For an area, they must be consecutive rows
    /// of one series.
    pub(crate) fn add_rows(
        &mut self,
        call: IndexedReduction<'_>,
        grid: &Grid,
        times: &[i64],
        column: &Column,
    ) {
        let (number, reduction) = call;
        let values = &column.values;
        let mut runs = runs(grid, times, column).peekable();
        while let Some((start, rows)) = runs.next() {
            match reduction.aggregate {
                AggregateFunction::Stddev => {
                    self.add_deviations((number, start), Some(Deviations::of(values, rows)));
                }
                AggregateFunction::Integral { .. } => {
                    // Areas are kept until the end, so nulls must not make many of one window.
                    let later = std::iter::from_fn(|| runs.next_if(|(next, _)| *next == start));
                    let all = std::iter::once(rows).chain(later.map(|(_, rows)| rows));
                    let areas = all.filter_map(|rows| Area::of(times, values, rows));
                    self.add_area((number, start), areas.reduce(Area::joined));
                }
                function => {
                    let run = WindowRowRun { times, column, beside: &[], rows: rows.clone() };
                    let selected = |selector: Selector| {
                        let (row, _) = SelectorOrder::from(selector).best(&run, rows.clone());
                        Some((times[row], column.value(row)?))
                    };
                    let sum = sum_for(function, values, rows.clone());
                    self.add(call, start, rows.len() as u64, sum, selected);
                }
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

        self.push((number, start), summary);
    }

    fn add_deviations(&mut self, sort_key: (usize, i64), deviations: Option<Deviations>) {
        if let Some(deviations) = deviations {
            self.push(sort_key, CellSummary::Deviations(Box::new(deviations)));
        }
    }

    fn add_area(&mut self, sort_key: (usize, i64), area: Option<Area>) {
        if let Some(area) = area {
            self.push(sort_key, CellSummary::Area(Box::new(area)));
            if area.is_interleaved() {
                self.mark_interleaved();
            }
        }
    }

    #[inline]
    fn push(&mut self, sort_key: (usize, i64), summary: CellSummary) {
        if self.merged == self.cells.len()
            && self.cells.last().is_none_or(|last| last.sort_key < sort_key)
        {
            self.merged += 1;
        }
        self.heap_bytes += summary.heap_bytes();
        self.cells.push(PartialCell { sort_key, summary });
    }

    /// Discards the windows that start outside `starts`.
    pub(crate) fn retain(&mut self, starts: &Range<i64>) {
        let is_kept = |cell: &PartialCell| starts.contains(&cell.sort_key.1);
        self.merged = self.cells[..self.merged].iter().filter(|cell| is_kept(cell)).count();
        self.cells.retain(is_kept);
        self.heap_bytes = self.cells.iter().map(|cell| cell.summary.heap_bytes()).sum();
    }

    /// Whether enough unmerged cells have accumulated to make [`Self::merge`] worthwhile.
    pub(crate) const fn is_merge_due(&self) -> bool {
        self.cells.len() > self.merged && self.cells.len() >= 2 * self.merged
    }

    /// Returns the memory that [`Self::merge`] needs in addition to [`Self::bytes`].
    pub(crate) fn merging_bytes(&self) -> usize {
        if self.merged < self.cells.len() { size_of_val(&self.cells[..]) } else { 0 }
    }

    /// Whether the points of a window's areas interleave, so that only rows can give its integral.
    /// A false result is final only after [`Self::merge`].
    pub(crate) fn is_interleaved(&self) -> bool {
        self.cells.first().and_then(|cell| cell.summary.area()).is_some_and(Area::is_interleaved)
    }

    /// Marks the areas as useless, in the first of them. A flag would make every group larger.
    fn mark_interleaved(&mut self) {
        if let Some(PartialCell { summary: CellSummary::Area(area), .. }) = self.cells.first_mut() {
            **area = Area::INTERLEAVED;
        }
    }

    /// Whether the cells are areas. A group has either only those, or none.
    fn has_areas(&self) -> bool {
        self.cells.first().is_some_and(|cell| cell.summary.area().is_some())
    }

    /// Sorts the areas by time, and finds those that overlap.
    fn sort_areas(&mut self) {
        let was_interleaved = self.is_interleaved();
        let times =
            |cell: &PartialCell| cell.summary.area().map(|area| (area.first.0, area.last.0));
        self.cells.sort_unstable_by_key(|cell| (cell.sort_key, times(cell)));
        self.merged = self.cells.len();

        let overlaps = self.cells.array_windows().any(|[earlier, later]| {
            let both = times(earlier).zip(times(later));
            earlier.sort_key == later.sort_key
                && both.is_some_and(|((_, end), (start, _))| end >= start)
        });
        if was_interleaved || overlaps {
            self.mark_interleaved();
        }
    }

    /// Merges the cells, so that one remains for each call and window. Areas are only sorted.
    pub(crate) fn merge(&mut self) {
        if self.merged == self.cells.len() {
            return;
        }
        if self.has_areas() {
            return self.sort_areas();
        }

        // The cells are a few ascending runs, which this sort only merges.
        self.cells.sort_by_key(|cell| cell.sort_key);
        self.cells.dedup_by(|later, kept| {
            let is_same = later.sort_key == kept.sort_key;
            if is_same {
                kept.summary.merge(&mut later.summary);
                self.heap_bytes -= later.summary.heap_bytes();
            }
            is_same
        });
        self.merged = self.cells.len();
    }

    /// Returns the maximum memory that [`Self::finish_onto`] needs in addition to [`Self::bytes`],
    /// if its frames are empty.
    pub(crate) fn result_bytes(&self) -> usize {
        if self.has_areas() {
            // Each area gives two points, in columns that double as they grow.
            return 3 * 2 * self.cells.len() * 8 * (1 + POINT_COLUMNS);
        }

        let slot = if self.heap_bytes > 0 { size_of::<Bytes>() } else { 8 };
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
            if reduction.aggregate.needs_order() {
                for window in cells.chunk_by(|one, next| one.sort_key == next.sort_key) {
                    let areas = window.iter().filter_map(|cell| cell.summary.area().copied());
                    if let Some(area) = areas.reduce(Area::joined) {
                        push_points(frame, &area);
                    }
                }
                continue;
            }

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

/// Splits the rows that have values into runs that lie in one window, and returns each with the
/// start of that window. Strings have no rank, so each is a run of its own.
fn runs<'a>(
    grid: &'a Grid,
    times: &'a [i64],
    column: &'a Column,
) -> impl Iterator<Item = (i64, Range<usize>)> + 'a {
    let most_rows = if column.kind() == FieldType::String { 1 } else { usize::MAX };
    column.present.runs().flat_map(move |mut left| {
        std::iter::from_fn(move || {
            let (first, later) = times.get(left.clone())?.split_first()?;
            let (start, end) = grid.bounds(*first);
            let later = later.iter().take(most_rows - 1);
            let more = later.take_while(|time| (start..end).contains(time)).count();

            let run = left.start..left.start + 1 + more;
            left.start = run.end;
            Some((start, run))
        })
    })
}

impl CellSummary {
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Text(.., text) => 2 * BUFFER_BYTES + text.len(),
            Self::Deviations(_) => size_of::<Deviations>(),
            Self::Area(_) => size_of::<Area>(),
            _ => 0,
        }
    }

    fn area(&self) -> Option<&Area> {
        if let Self::Area(area) = self { Some(area) } else { None }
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
            (Self::Deviations(deviations), Self::Deviations(more)) => {
                deviations.merge(more);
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
            Self::Deviations(ref deviations) => Ok(finite(deviations.of_sample())),
            Self::Area(_) => Ok(None),
        }
    }
}
