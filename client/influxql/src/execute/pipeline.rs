//! Runs the rows of one call through the operators that need them in order: `integral`, `fill`,
//! transformations and forecasts.
//!
//! Invariant: the result does not depend on where the rows of a group were cut into frames.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use quorate_protocol::{point::Value, schema::FieldType, select::Grid};

use super::{
    empty_windows::{FramePosition, WindowFiller},
    forecast::GroupForecaster,
};
use crate::{
    column::{Column, RowFrame},
    error::Error,
    limits::Budget,
    operator::{
        ArithmeticOverflow, ColumnReduction, GroupAggregator, SeriesTransform, SeriesTransformer,
        ValueTime,
    },
    plan::tree::{LocalMonths, PipelineStep, SeededNode},
};

/// The state of a pipeline's steps for the current group.
#[derive(Default)]
pub(super) struct PipelineState {
    steps: Vec<StepState>,
    /// Whether the last rows of the group have arrived.
    has_all: bool,
    points: PendingPointTimes,
}

/// The rows that have not reached their derivative step yet. Each has the start of its window and
/// the time of its selected point. Calendar months differ in length, so a derivative over them
/// needs the time at which each value lies.
type PendingPointTimes = VecDeque<(i64, Option<i64>)>;

/// The state of one step. A step uses only the fields for its kind.
#[derive(Default)]
struct StepState {
    aggregator: Option<GroupAggregator>,
    transformer: Option<SeriesTransformer>,
    filler: WindowFiller,
    forecaster: GroupForecaster,
    /// The buffered input of a reduction in a descending answer.
    rows: RowFrame,
}

impl PipelineState {
    /// Adds the next rows of the group, and returns the rows that the steps can produce now.
    pub(super) fn push(
        &mut self,
        steps: &[PipelineStep],
        mut frame: RowFrame,
        mut position: FramePosition,
        budget: &Budget,
    ) -> Result<RowFrame, Error> {
        self.has_all |= position.is_last;
        position.is_last = self.has_all;
        self.steps.resize_with(steps.len(), StepState::default);

        for (step, state) in steps.iter().zip(&mut self.steps) {
            frame = match step {
                PipelineStep::Reduce(reduction, grid) => {
                    state.reduce(*reduction, grid, frame, position)?
                }
                PipelineStep::Shift(shift_step) => {
                    let times = frame.times.iter_mut().filter(|time| **time != SeededNode::TIME);
                    times.for_each(|time| *time = shift_step.later(*time));
                    frame
                }
                PipelineStep::Fill(fill_step) => {
                    state.filler.push(fill_step, frame, position, budget)?
                }
                PipelineStep::Transform(transform) => state.transform(*transform, &frame, &[])?,
                PipelineStep::NotePoints { windows, inner } => {
                    note_points(frame, *windows, *inner, &mut self.points)
                }
                PipelineStep::GivePoints => give_points(&mut self.points),
                PipelineStep::CalendarDerivative(transform, months) => {
                    let windows = frame.times.iter().map(|time| months.window(*time));
                    let value_times: Vec<_> =
                        windows.map(|window| value_time(window, &mut self.points)).collect();
                    state.transform(*transform, &frame, &value_times)?
                }
                PipelineStep::Forecast(forecast, grid) => {
                    state.forecaster.push(*forecast, grid, &frame, position, budget)?
                }
            };
            // Later steps have not seen their last rows while this step still holds some back.
            position.is_last &= !state.has_more();
        }
        Ok(frame)
    }

    /// Clears the state, for the next group.
    pub(super) fn reset(&mut self) {
        self.steps.clear();
        self.points.clear();
        self.has_all = false;
    }

    /// Whether the pipeline can produce more rows without further input.
    pub(super) fn has_more(&self) -> bool {
        self.steps.iter().any(StepState::has_more)
    }

    /// Whether the pipeline has produced all rows of the group.
    pub(super) fn has_ended(&self) -> bool {
        self.has_all && !self.has_more()
    }

    pub(super) fn bytes(&self) -> usize {
        let bytes = |state: &StepState| {
            state.rows.bytes()
                + state.filler.bytes()
                + state.forecaster.bytes()
                + state.aggregator.as_ref().map_or(0, GroupAggregator::bytes)
                + state.transformer.as_ref().map_or(0, SeriesTransformer::bytes)
        };
        self.steps.iter().map(bytes).sum::<usize>()
            + self.points.capacity() * size_of::<(i64, Option<i64>)>()
    }
}

/// Records in `points` the time at which each row's value lies, and moves the row to the start of
/// its calendar window. `inner` is set if the rows are the calendar windows of a subquery, whose
/// second column then has those times.
fn note_points(
    mut frame: RowFrame,
    windows: LocalMonths,
    inner: Option<LocalMonths>,
    points: &mut PendingPointTimes,
) -> RowFrame {
    for (row, time) in
        frame.times.iter_mut().enumerate().filter(|(_, time)| **time != SeededNode::TIME)
    {
        let window = windows.window(*time);
        let given = frame.columns.get(1).and_then(|column| column.value(row));
        let point = match (inner.map(|months| months.window(*time)), given) {
            (None, _) => Some(*time),
            // Accept the given time only if it lies in the row's own window. A filled row has the
            // fill value or another window's time in that column.
            (Some(own), Some(Value::Integer(point))) if own.contains(&point) => Some(point),
            (Some(own), _) => (own != window).then(|| own.start.midpoint(own.end)),
        };
        points.push_back((window.start, point));
        *time = window.start;
    }
    frame.columns.truncate(1);
    frame
}

/// Returns the recorded times as a column, for an enclosing statement that takes the derivative.
fn give_points(points: &mut PendingPointTimes) -> RowFrame {
    let mut times = Vec::new();
    let mut column = Column::new(FieldType::Integer);
    for (start, point) in points.drain(..) {
        times.push(start);
        column.push(point.map(Value::Integer));
    }
    RowFrame { times, columns: vec![column] }
}

/// Returns the time at which the value of a calendar window lies. It consumes the next selected
/// point, unless the window was filled.
fn value_time(window: Range<i64>, points: &mut PendingPointTimes) -> ValueTime {
    let is_noted = points.front().is_some_and(|(start, _)| *start == window.start);
    let point = if is_noted { points.pop_front().and_then(|(_, point)| point) } else { None };
    ValueTime { middle: window.start.midpoint(window.end), point }
}

impl StepState {
    fn has_more(&self) -> bool {
        self.filler.has_more() || self.forecaster.has_more()
    }

    fn transform(
        &mut self,
        transform: SeriesTransform,
        frame: &RowFrame,
        value_times: &[ValueTime],
    ) -> Result<RowFrame, ArithmeticOverflow> {
        let transformer = self.transformer.get_or_insert_with(|| SeriesTransformer::new(transform));
        match frame.columns.first() {
            Some(column) => transformer.push(&frame.times, column, value_times),
            None => Ok(RowFrame::default()),
        }
    }

    /// Runs a reduction. That needs ascending rows, so a descending group is buffered, and reversed
    /// once it is complete.
    fn reduce(
        &mut self,
        reduction: ColumnReduction,
        grid: &Option<Arc<Grid>>,
        frame: RowFrame,
        position: FramePosition,
    ) -> Result<RowFrame, ArithmeticOverflow> {
        let ColumnReduction { aggregate, kind, stamp, .. } = reduction;
        let mut frame = frame.without_empty_rows(1);
        if !self.rows.is_empty() && !frame.is_empty() {
            // A scan may turn from areas to rows within a group, and rows have fewer columns.
            let width = self.rows.columns.len();
            frame.columns.resize(width, Column::nulls(FieldType::Float, frame.len()));
        }
        self.rows.append(frame);
        if position.descending {
            if !position.is_last {
                return Ok(RowFrame::default());
            }
            self.rows.reverse();
        }
        let rows = std::mem::take(&mut self.rows);

        let mut aggregator = self
            .aggregator
            .take()
            .unwrap_or_else(|| GroupAggregator::new(aggregate, kind, grid.clone(), 0));
        if let Some((column, beside)) = rows.columns.split_first() {
            aggregator.push(&rows.times, column, &beside.iter().collect::<Vec<_>>());
        }

        if !position.is_last {
            let aggregator = self.aggregator.insert(aggregator);
            return match rows.times.last() {
                Some(time) => aggregator.take_before(*time, stamp),
                None => Ok(RowFrame::default()),
            };
        }

        let mut result = aggregator.finish(stamp)?;
        if position.descending {
            result.reverse();
        }
        Ok(result)
    }
}
