//! Aggregates and selectors: one call of a function, for one group of series, over windows of time.
//!
//! A *selector* returns some of its input rows, and can return the columns *beside* their value
//! too, as `host` in `SELECT max(v), host`.
//!
//! Invariant: the result does not depend on the order in which rows arrive, apart from the rounding
//! of floats, and from which of several rows with the same time and value is selected. So the
//! series of a group can be read one after another. Only `integral` needs its rows in order.

use std::{
    collections::{BTreeMap, HashMap, btree_map::OccupiedEntry},
    fmt::Debug,
    ops::Range,
    sync::Arc,
};

use quorate_protocol::{
    point::Value,
    schema::FieldType,
    select::{Grid, Selector},
};

pub(crate) use self::cells::PartialCells;
use self::{
    frequency::FrequencyAccumulator,
    integral::IntegralReducer,
    ranked::{PercentileSelector, QuantileAccumulator},
    selector::{BestRowSelector, BestRows, SelectorOrder},
    summary::{SpreadAccumulator, StddevAccumulator, SumAccumulator},
};
use super::{ArithmeticOverflow, is_number};
use crate::column::{Column, RowFrame, capacity_bytes, growth};

mod cells;
mod frequency;
mod integral;
mod ranked;
mod selector;
mod summary;

/// A function that reduces the values of a window.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum AggregateFunction {
    /// The number of values.
    Count,
    /// Their sum.
    Sum,
    /// Their arithmetic mean.
    Mean,
    /// The smallest value; the earliest of several.
    Min,
    /// The largest value; the earliest of several.
    Max,
    /// The earliest value; the largest of several.
    First,
    /// The latest value; the largest of several.
    Last,
    /// The largest value less the smallest.
    Spread,
    /// The standard deviation of a sample, which is null for a single value.
    Stddev,
    /// The middle value, or the mean of the two in the middle.
    Median,
    /// The most frequent value; the earliest of several, or the smallest if no value repeats.
    Mode,
    /// A row for each different value, in the order in which they first appear.
    Distinct,
    /// The number of different values.
    CountDistinct,
    /// The value of rank `floor(n * percent / 100 + 0.5)` among `n`, if there is such a rank.
    Percentile(f64),
    /// The area under the straight lines between the points.
    Integral {
        /// The nanoseconds that count as a width of 1.
        unit: i64,
    },
    /// The largest values.
    Top {
        /// How many rows to select.
        count: usize,
        /// How many of the columns beside the value form a key. Only the best row of each key
        /// counts.
        keys: usize,
    },
    /// The smallest values.
    Bottom {
        /// How many rows to select.
        count: usize,
        /// As for [`Self::Top`].
        keys: usize,
    },
    /// This many rows, drawn at random.
    Sample(usize),
}

impl AggregateFunction {
    /// The type of the result, or `None` if the function does not take values of this type.
    #[must_use]
    pub(crate) fn result(self, input: FieldType) -> Option<FieldType> {
        match self {
            Self::Count | Self::CountDistinct => Some(FieldType::Integer),
            Self::First | Self::Last | Self::Mode | Self::Distinct | Self::Sample(_) => Some(input),
            Self::Min | Self::Max => (input != FieldType::String).then_some(input),
            Self::Mean | Self::Stddev | Self::Median | Self::Integral { .. } => {
                is_number(input).then_some(FieldType::Float)
            }
            Self::Sum
            | Self::Spread
            | Self::Percentile(_)
            | Self::Top { .. }
            | Self::Bottom { .. } => is_number(input).then_some(input),
        }
    }

    /// Whether the function selects rows, which have a time of their own and other columns.
    #[must_use]
    pub(crate) const fn is_selector(self) -> bool {
        use AggregateFunction::*;
        matches!(
            self,
            Min | Max | First | Last | Percentile(_) | Top { .. } | Bottom { .. } | Sample(_)
        )
    }

    /// Whether `fill()` gives the function a row in each empty window.
    #[must_use]
    pub(crate) const fn is_filled(self) -> bool {
        use AggregateFunction::*;
        !matches!(self, Top { .. } | Bottom { .. } | Sample(_) | Distinct | Integral { .. })
    }

    /// Whether the function can be computed from partial aggregates in [`PartialCells`] instead of
    /// rows. A partial has no columns beside its values, and does not know the times of its
    /// smallest and its largest value.
    #[must_use]
    pub(crate) const fn takes_partials(self) -> bool {
        use AggregateFunction::*;
        matches!(self, Count | Sum | Mean | Min | Max | First | Last | Spread)
    }

    /// Whether [`PartialCells`] can merge the function's state from the cells of tables. Without
    /// tables, such a function needs rows unless it [takes partials](Self::takes_partials).
    #[must_use]
    pub(crate) const fn takes_tables(self) -> bool {
        self.takes_partials() || matches!(self, Self::Stddev | Self::Integral { .. })
    }

    /// Returns the selectors whose values are enough to compute the function for a window. The list
    /// is empty if the function needs something else.
    #[must_use]
    pub(crate) const fn selectors(self) -> &'static [Selector] {
        match self {
            Self::Min => &[Selector::Min],
            Self::Max => &[Selector::Max],
            Self::First => &[Selector::First],
            Self::Last => &[Selector::Last],
            Self::Spread => &[Selector::Min, Selector::Max],
            _ => &[],
        }
    }

    /// Whether the rows of all series of the group must arrive merged by ascending time.
    #[must_use]
    pub(crate) const fn needs_order(self) -> bool {
        matches!(self, Self::Integral { .. })
    }
}

/// Which time the rows of a result get. Those of `top`, `bottom` and `sample` always keep their
/// own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResultTimestamp {
    /// The start of the window, or the given time if there is no grid.
    Window(i64),
    /// The time of the selected row.
    Point,
}

/// One aggregate or selector of a statement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ColumnReduction {
    pub(crate) aggregate: AggregateFunction,
    /// The number of the input column.
    pub(crate) column: usize,
    /// The type in which that column is read.
    pub(crate) kind: FieldType,
    pub(crate) stamp: ResultTimestamp,
}

/// Computes one [`AggregateFunction`] for one group of series.
#[derive(Debug)]
pub(crate) struct GroupAggregator {
    grid: Option<Arc<Grid>>,
    input: FieldType,
    result: FieldType,
    /// How many further columns a selector returns with each selected row.
    beside: usize,
    reducer: Box<dyn WindowReducer>,
    /// The index of a later aggregator that stores the values for this one. This aggregator then
    /// takes no input.
    keeper: Option<usize>,
}

impl GroupAggregator {
    /// An aggregator for values of the type `input`. Without a grid, all time is one window. A
    /// selector gives back `beside` further columns of the rows that it selects.
    #[must_use]
    pub(crate) fn new(
        aggregate: AggregateFunction,
        input: FieldType,
        grid: Option<Arc<Grid>>,
        beside: usize,
    ) -> Self {
        let reducer = match aggregate {
            AggregateFunction::Count | AggregateFunction::Sum | AggregateFunction::Mean => {
                windows(SumAccumulator::new(aggregate))
            }
            AggregateFunction::Min => windows(BestRowSelector::new(SelectorOrder::Smallest)),
            AggregateFunction::Max => windows(BestRowSelector::new(SelectorOrder::Largest)),
            AggregateFunction::First => windows(BestRowSelector::new(SelectorOrder::Earliest)),
            AggregateFunction::Last => windows(BestRowSelector::new(SelectorOrder::Latest)),
            AggregateFunction::Spread => windows(SpreadAccumulator::default()),
            AggregateFunction::Stddev => windows(StddevAccumulator::default()),
            AggregateFunction::Median => windows(QuantileAccumulator::new(aggregate)),
            AggregateFunction::Mode
            | AggregateFunction::Distinct
            | AggregateFunction::CountDistinct => windows(FrequencyAccumulator::new(aggregate)),
            AggregateFunction::Percentile(percent) => windows(PercentileSelector::new(percent)),
            AggregateFunction::Integral { unit } => Box::new(IntegralReducer::new(unit)),
            AggregateFunction::Top { count, keys } => {
                windows(BestRows::new(SelectorOrder::Largest, count, keys))
            }
            AggregateFunction::Bottom { count, keys } => {
                windows(BestRows::new(SelectorOrder::Smallest, count, keys))
            }
            AggregateFunction::Sample(count) => {
                windows(BestRows::new(SelectorOrder::Random, count, 0))
            }
        };
        let result = aggregate.result(input).unwrap_or(input);
        Self { grid, input, result, beside, reducer, keeper: None }
    }

    /// An aggregator for each reduction. The median and the percentiles of a column share one copy
    /// of its values, unless they need the time or the other columns of a row.
    pub(crate) fn all(
        reductions: &[ColumnReduction],
        grid: Option<&Arc<Grid>>,
        beside: usize,
    ) -> Vec<Self> {
        let mut keepers = BTreeMap::new();
        let mut all = Vec::with_capacity(reductions.len());

        // Go backwards, so that the last of the reductions that share values becomes their keeper.
        // It is finished last, after the others have read its values.
        for (number, reduction) in reductions.iter().enumerate().rev() {
            let ColumnReduction { aggregate, column, kind, stamp } = *reduction;
            let mut aggregator = Self::new(aggregate, kind, grid.cloned(), beside);

            let is_ranked =
                matches!(aggregate, AggregateFunction::Median | AggregateFunction::Percentile(_));
            if is_ranked && beside == 0 && stamp != ResultTimestamp::Point {
                let keeper = *keepers.entry((column, kind)).or_insert(number);
                aggregator.reducer = windows(QuantileAccumulator::new(aggregate));
                aggregator.keeper = (keeper != number).then_some(keeper);
            }
            all.push(aggregator);
        }

        all.reverse();
        all
    }

    /// Returns the index of the aggregator that stores the values for this one, if that is another
    /// aggregator.
    pub(crate) const fn keeper(&self) -> Option<usize> {
        self.keeper
    }

    /// Like [`Self::finish_onto`], for a reduction whose values this aggregator keeps.
    pub(crate) fn finish_for(
        &mut self,
        reduction: &ColumnReduction,
        mut frame: RowFrame,
    ) -> RowFrame {
        if frame.columns.is_empty() {
            let result = reduction.aggregate.result(self.input).unwrap_or(self.input);
            frame.columns = vec![Column::new(result)];
        }

        let mut output = self.output(frame, reduction.stamp);
        self.reducer.emit_for(reduction.aggregate, &mut output);
        output.frame
    }

    /// Takes in rows, and skips those whose value is null. All columns must be as long as `times`.
    pub(crate) fn push(&mut self, times: &[i64], column: &Column, beside: &[&Column]) {
        if column.kind() != self.input && column.present.any() {
            return self.push(times, &column.cast(self.input), beside);
        }

        // Split the rows into runs without nulls that lie in one window.
        let mut window = 0..0;
        for mut rows in column.present.runs() {
            while let Some(rest @ [time, ..]) = times.get(rows.clone()) {
                if !window.contains(time) {
                    window = self.window(*time);
                }
                let more = rest.iter().skip(1).take_while(|time| window.contains(time)).count();
                let run = rows.start..rows.start + 1 + more;
                rows.start = run.end;
                self.reducer.add(&window, &WindowRowRun { times, column, beside, rows: run });
            }
        }
    }

    /// How much memory the open windows hold.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.reducer.bytes()
    }

    /// Returns the memory that buffers may newly allocate if rows with these times are pushed.
    /// Copies of strings, and of the columns beside a selector, are not included.
    pub(crate) fn growth(&self, times: &[i64]) -> usize {
        let windows = self.grid.as_ref().and_then(|grid| {
            let span = times.iter().max()?.abs_diff(*times.iter().min()?);
            span.checked_div(grid.every()).map(|whole| whole.saturating_add(2))
        });
        let mut rest = times;
        let mut runs = std::iter::from_fn(|| {
            let window = self.window(*rest.first()?);
            let rows = 1 + rest[1..].iter().take_while(|time| window.contains(time)).count();
            rest = &rest[rows..];
            Some((window.start, rows))
        });
        self.reducer.growth(windows.unwrap_or(1).min(times.len() as u64) as usize, &mut runs)
    }

    /// Returns the maximum memory that [`Self::finish`] needs in addition to [`Self::bytes`].
    pub(crate) fn result_bytes(&self) -> usize {
        let slot = if self.result == FieldType::String { size_of::<Value>() } else { 8 };
        let (rows, scratch) = self.reducer.results();
        // The columns of the result double as they grow.
        scratch + 3 * rows * (8 + slot + self.beside * size_of::<Value>())
    }

    /// Discards the windows that start outside `starts`.
    pub(crate) fn retain(&mut self, starts: &Range<i64>) {
        self.reducer.retain(starts);
    }

    /// Closes the windows before that of `time`, and gives their results as [`Self::finish`] does.
    /// No later row may belong to them.
    pub(crate) fn take_before(
        &mut self,
        time: i64,
        stamp: ResultTimestamp,
    ) -> Result<RowFrame, ArithmeticOverflow> {
        self.close(RowFrame::default(), Some(self.window(time).start), stamp)
    }

    /// The results of all windows that have values, by ascending time. The first column has the
    /// values, and the columns beside them follow.
    pub(crate) fn finish(self, stamp: ResultTimestamp) -> Result<RowFrame, ArithmeticOverflow> {
        self.finish_onto(RowFrame::default(), stamp)
    }

    /// Like [`Self::finish`], but appends to the results of other groups.
    pub(crate) fn finish_onto(
        mut self,
        frame: RowFrame,
        stamp: ResultTimestamp,
    ) -> Result<RowFrame, ArithmeticOverflow> {
        self.close(frame, None, stamp)
    }

    fn window(&self, time: i64) -> Range<i64> {
        let (start, end) =
            self.grid.as_ref().map_or((i64::MIN, i64::MAX), |grid| grid.bounds(time));
        start..end
    }

    fn close(
        &mut self,
        mut frame: RowFrame,
        before: Option<i64>,
        stamp: ResultTimestamp,
    ) -> Result<RowFrame, ArithmeticOverflow> {
        if frame.columns.is_empty() {
            frame.columns = vec![Column::new(FieldType::Float); 1 + self.beside];
            frame.columns[0] = Column::new(self.result);
        }
        let mut output = self.output(frame, stamp);
        self.reducer.close(before, &mut output);
        output.overflow.map_or(Ok(output.frame), Err)
    }

    const fn output(&self, frame: RowFrame, stamp: ResultTimestamp) -> AggregateOutput {
        let has_grid = self.grid.is_some();
        AggregateOutput { frame, input: self.input, stamp, has_grid, start: 0, overflow: None }
    }
}

/// Consecutive rows that lie in one window. There is at least one, and none has a null in `column`.
struct WindowRowRun<'a> {
    times: &'a [i64],
    column: &'a Column,
    beside: &'a [&'a Column],
    rows: Range<usize>,
}

/// Collects the rows of a result.
struct AggregateOutput {
    frame: RowFrame,
    input: FieldType,
    stamp: ResultTimestamp,
    has_grid: bool,
    /// The start of the window whose rows are being added.
    start: i64,
    /// The overflow that kept a window from getting its row. The whole result is then an error.
    overflow: Option<ArithmeticOverflow>,
}

impl AggregateOutput {
    /// Like [`Self::computed`], for a value that may not have fitted its type.
    fn checked(&mut self, value: Result<Option<Value>, ArithmeticOverflow>) {
        match value {
            Ok(value) => self.computed(value),
            Err(overflow) => self.overflow = Some(overflow),
        }
    }

    /// Adds a row for a value that was computed from the whole window.
    fn computed(&mut self, value: Option<Value>) {
        self.selected(if self.has_grid { self.start } else { 0 }, value, []);
    }

    /// Adds a row that was selected at `time`, which it keeps only under
    /// [`ResultTimestamp::Point`].
    fn selected(&mut self, time: i64, value: Option<Value>, beside: impl CompanionValues) {
        let time = match self.stamp {
            ResultTimestamp::Window(_) if self.has_grid => self.start,
            ResultTimestamp::Window(start) => start,
            ResultTimestamp::Point => time,
        };
        self.row(time, value, beside);
    }

    fn row(&mut self, time: i64, value: Option<Value>, beside: impl CompanionValues) {
        self.frame.times.push(time);
        let mut values = std::iter::once(value).chain(beside);
        for column in &mut self.frame.columns {
            column.push(values.next().flatten());
        }
    }
}

/// The values of a selected row in the columns beside the aggregated one.
trait CompanionValues: IntoIterator<Item = Option<Value>> {}

impl<T: IntoIterator<Item = Option<Value>>> CompanionValues for T {}

/// A function's state for all its windows.
trait WindowReducer: Debug + Send + Sync {
    fn add(&mut self, window: &Range<i64>, run: &WindowRowRun<'_>);

    fn bytes(&self) -> usize;

    /// Returns the memory that buffers may newly allocate for rows in at most `windows` windows.
    /// `runs` yields the start of each window and the number of its rows.
    fn growth(&self, windows: usize, runs: &mut dyn Iterator<Item = (i64, usize)>) -> usize;

    /// Returns the maximum number of rows that closing all windows produces, and the memory needed
    /// to sort them.
    fn results(&self) -> (usize, usize);

    fn retain(&mut self, starts: &Range<i64>);

    /// Emits and discards the windows that start before `before`, or all windows if that is `None`.
    fn close(&mut self, before: Option<i64>, output: &mut AggregateOutput);

    /// Emits the results of another function for all windows, and keeps the windows. Only
    /// [`QuantileAccumulator`] supports this.
    fn emit_for(&mut self, _function: AggregateFunction, _output: &mut AggregateOutput) {}
}

/// A function's state for one window, if its windows do not depend on each other.
trait WindowAccumulator: Clone + Debug + Send + Sync + 'static {
    /// Whether the memory of the state grows with its rows.
    const GROWS: bool = false;

    fn add(&mut self, run: &WindowRowRun<'_>);

    /// Returns the heap memory of the state. This is called often, so it must not visit the values.
    fn bytes(&self) -> usize {
        0
    }

    /// Returns the memory that a state that [grows](Self::GROWS) may newly allocate for `rows`
    /// further rows.
    fn growth(&self, _rows: usize) -> usize {
        0
    }

    /// Returns the maximum number of rows that the state emits, and the memory needed to sort them.
    fn results(&self) -> (usize, usize) {
        (1, 0)
    }

    /// As [`WindowReducer::emit_for`].
    fn emit_for(&mut self, _function: AggregateFunction, _output: &mut AggregateOutput) {}

    fn emit(self, output: &mut AggregateOutput);
}

/// A [`WindowAccumulator`] for each window that has values, with the window's start.
#[derive(Debug)]
struct AccumulatorsByWindow<S> {
    /// The initial state, which is cloned for each new window.
    empty: S,
    /// The windows that began in ascending order, as nearly all do.
    states: Vec<(i64, S)>,
    /// The index in `states` after the one that was used last. It is tried first, because series
    /// mostly have the same windows.
    next: usize,
    /// The windows that arrived out of order, and start before the last one in `states`. Inserting
    /// them there would take quadratic time.
    late: BTreeMap<i64, S>,
    /// The sum of the states' [`WindowAccumulator::bytes`].
    held: usize,
}

/// Estimates the memory of a `BTreeMap` with `len` entries. A node holds up to eleven entries, and
/// may be half empty.
const fn tree_bytes<T>(len: usize) -> usize {
    if len == 0 { 0 } else { (2 * len + 11) * size_of::<T>() }
}

/// Estimates the memory of a hash table with this capacity.
const fn table_bytes<T>(capacity: usize) -> usize {
    if capacity == 0 {
        0
    } else {
        (capacity * 8).div_ceil(7).next_power_of_two() * (size_of::<T>() + 1)
    }
}

/// Returns the size of the table that a hash map allocates for `more` further entries, or 0 if they
/// fit.
fn table_growth<K, V, S>(map: &HashMap<K, V, S>, more: usize) -> usize {
    let needed = map.len() + more;
    if needed <= map.capacity() { 0 } else { table_bytes::<(K, V)>(needed) }
}

fn windows(empty: impl WindowAccumulator) -> Box<dyn WindowReducer> {
    Box::new(AccumulatorsByWindow {
        empty,
        states: Vec::new(),
        next: 0,
        late: BTreeMap::new(),
        held: 0,
    })
}

impl<S: WindowAccumulator> AccumulatorsByWindow<S> {
    /// Moves the late windows to their places among the others.
    fn merge_late(&mut self) {
        if !self.late.is_empty() {
            self.states.extend(std::mem::take(&mut self.late));
            self.states.sort_by_key(|(start, _)| *start);
        }
    }

    /// Returns the state of the window that begins at `start`, and creates it if it is new.
    fn state(&mut self, start: i64) -> &mut S {
        let found = match self.states.last() {
            _ if self
                .states
                .get(self.next)
                .is_some_and(|(window_start, _)| *window_start == start) =>
            {
                Some(self.next)
            }
            Some((last, _)) if start <= *last => {
                self.states.binary_search_by_key(&start, |(start, _)| *start).ok()
            }
            last => {
                // Allocate exactly one slot at first, because many groups have only one window.
                if last.is_none() {
                    self.states.reserve_exact(1);
                }
                self.states.push((start, self.empty.clone()));
                Some(self.states.len() - 1)
            }
        };
        self.next = found.map_or(self.next, |at| at + 1);
        match found {
            Some(at) => &mut self.states[at].1,
            None => self.late.entry(start).or_insert_with(|| self.empty.clone()),
        }
    }
}

impl<S: WindowAccumulator> WindowReducer for AccumulatorsByWindow<S> {
    fn add(&mut self, window: &Range<i64>, run: &WindowRowRun<'_>) {
        let state = self.state(window.start);
        let before = state.bytes();
        state.add(run);
        let after = state.bytes();
        self.held = (self.held + after).saturating_sub(before);
    }

    fn bytes(&self) -> usize {
        let late = tree_bytes::<(i64, S)>(self.late.len());
        self.held + size_of::<Self>() + capacity_bytes(&self.states) + late
    }

    fn growth(&self, windows: usize, runs: &mut dyn Iterator<Item = (i64, usize)>) -> usize {
        let of_run = |(start, rows): (i64, usize)| {
            let early = self.states.binary_search_by_key(&start, |(start, _)| *start).ok();
            let known = early.map(|at| &self.states[at].1).or_else(|| self.late.get(&start));
            known.unwrap_or(&self.empty).growth(rows)
        };
        growth(&self.states, windows) + if S::GROWS { runs.map(of_run).sum() } else { 0 }
    }

    fn results(&self) -> (usize, usize) {
        let windows = self.states.len() + self.late.len();
        let merging = if self.late.is_empty() { 0 } else { 3 * windows * size_of::<(i64, S)>() };
        if !S::GROWS {
            return (windows, merging);
        }
        let states = self.states.iter().map(|(_, state)| state).chain(self.late.values());
        let (rows, scratch) = states
            .map(S::results)
            .fold((0, 0), |(rows, most), (more, scratch)| (rows + more, scratch.max(most)));
        (rows, merging + scratch)
    }

    fn retain(&mut self, starts: &Range<i64>) {
        self.states.retain(|(start, _)| starts.contains(start));
        self.late.retain(|start, _| starts.contains(start));
        // Late windows must start before the last window of the vector. If the last late one does
        // not, move it there. The vector has then lost a window, so it does not reallocate.
        let last = self.states.last().map(|(start, _)| *start);
        let behind = self.late.last_entry().filter(|entry| Some(*entry.key()) > last);
        self.states.extend(behind.map(OccupiedEntry::remove_entry));
        let states = self.states.iter().map(|(_, state)| state).chain(self.late.values());
        self.held = states.map(S::bytes).sum();
    }

    fn emit_for(&mut self, function: AggregateFunction, output: &mut AggregateOutput) {
        self.merge_late();
        for (start, state) in &mut self.states {
            output.start = *start;
            state.emit_for(function, output);
        }
    }

    fn close(&mut self, before: Option<i64>, output: &mut AggregateOutput) {
        self.merge_late();
        let is_closed = |(start, _): &(i64, S)| before.is_none_or(|open| *start < open);
        let closed = self.states.partition_point(is_closed);
        for (start, state) in self.states.drain(..closed) {
            self.held = self.held.saturating_sub(state.bytes());
            output.start = start;
            state.emit(output);
        }
    }
}
