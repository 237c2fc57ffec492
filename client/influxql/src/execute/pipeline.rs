//! Runs the rows of one call through the operators that need them in order: `integral`, `fill`, transformations and forecasts.
//!
//! Invariant: the result does not depend on where the rows of a group were cut into frames.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use quorate_protocol::select::Grid;

use super::{
    empty_windows::{Filler, Position},
    forecast::Forecaster,
};
use crate::{
    column::Frame,
    error::Error,
    limits::Budget,
    operator::{Aggregator, Overflow, Place, Reduction, Transform, Transformer},
    plan::tree::{Seeded, Step},
};

/// What the steps of a pipeline remember of the current group.
#[derive(Default)]
pub(super) struct Memory {
    steps: Vec<Remembered>,
    /// Whether the last rows of the group have come in.
    has_all: bool,
    /// The times of the selected points whose rows have not reached their derivative yet.
    points: VecDeque<i64>,
}

#[derive(Default)]
struct Remembered {
    aggregator: Option<Aggregator>,
    transformer: Option<Transformer>,
    filler: Filler,
    forecaster: Forecaster,
    /// The rows of a reduction in a descending answer.
    rows: Frame,
}

impl Memory {
    /// Takes in the next rows of the group, and returns those that the steps can give now.
    pub(super) fn push(
        &mut self,
        steps: &[Step],
        mut frame: Frame,
        mut position: Position,
        budget: &Budget,
    ) -> Result<Frame, Error> {
        self.has_all |= position.is_last;
        position.is_last = self.has_all;
        self.steps.resize_with(steps.len(), Remembered::default);
        for (step, memory) in steps.iter().zip(&mut self.steps) {
            frame = match step {
                Step::Reduce(reduction, grid) => {
                    memory.reduce(*reduction, grid, frame, position)?
                }
                Step::Fill(filling) => memory.filler.push(filling, frame, position, budget)?,
                Step::Transform(transform) => memory.transform(*transform, &frame, &[])?,
                Step::NotePoints(months, zone) => {
                    for time in frame.times.iter_mut().filter(|time| **time != Seeded::TIME) {
                        self.points.push_back(*time);
                        *time = months.window(*zone, *time).start;
                    }
                    frame
                }
                Step::CalendarDerivative(transform, months, zone) => {
                    let windows = frame.times.iter().map(|time| months.window(*zone, *time));
                    let places = Vec::from_iter(windows.map(|it| place(it, &mut self.points)));
                    memory.transform(*transform, &frame, &places)?
                }
                Step::Forecast(forecast, grid) => {
                    memory.forecaster.push(*forecast, grid, &frame, position, budget)?
                }
            };
            position.is_last &= !memory.has_more();
        }
        Ok(frame)
    }

    /// Forgets the group.
    pub(super) fn reset(&mut self) {
        self.steps.clear();
        self.points.clear();
        self.has_all = false;
    }

    /// Whether the pipeline has more rows to give without further input.
    pub(super) fn has_more(&self) -> bool {
        self.steps.iter().any(Remembered::has_more)
    }

    /// Whether the pipeline has given all rows of the group.
    pub(super) fn has_ended(&self) -> bool {
        self.has_all && !self.has_more()
    }

    pub(super) fn bytes(&self) -> usize {
        let bytes = |it: &Remembered| {
            it.rows.bytes()
                + it.filler.bytes()
                + it.forecaster.bytes()
                + it.aggregator.as_ref().map_or(0, Aggregator::bytes)
                + it.transformer.as_ref().map_or(0, Transformer::bytes)
        };
        self.steps.iter().map(bytes).sum::<usize>() + self.points.capacity() * size_of::<i64>()
    }
}

/// Where the value of a calendar window lies. It takes the next of the selected points, unless the window was filled.
fn place(window: Range<i64>, points: &mut VecDeque<i64>) -> Place {
    let has_point = points.front().is_some_and(|time| window.contains(time));
    let point = if has_point { points.pop_front() } else { None };
    Place { middle: window.start.midpoint(window.end), point }
}

impl Remembered {
    fn has_more(&self) -> bool {
        self.filler.has_more() || self.forecaster.has_more()
    }

    fn transform(
        &mut self,
        transform: Transform,
        frame: &Frame,
        places: &[Place],
    ) -> Result<Frame, Overflow> {
        let transformer = self.transformer.get_or_insert_with(|| Transformer::new(transform));
        match frame.columns.first() {
            Some(column) => transformer.push(&frame.times, column, places),
            None => Ok(Frame::default()),
        }
    }

    /// A reduction needs ascending rows, so a descending group is turned round when it is complete.
    fn reduce(
        &mut self,
        reduction: Reduction,
        grid: &Option<Arc<Grid>>,
        frame: Frame,
        position: Position,
    ) -> Result<Frame, Overflow> {
        let Reduction { aggregate, kind, stamp, .. } = reduction;
        self.rows.append(frame.without_empty_rows(1));
        if position.descending {
            if !position.is_last {
                return Ok(Frame::default());
            }
            self.rows.reverse();
        }
        let rows = std::mem::take(&mut self.rows);
        let mut aggregator = self
            .aggregator
            .take()
            .unwrap_or_else(|| Aggregator::new(aggregate, kind, grid.clone(), 0));
        rows.columns.iter().for_each(|column| aggregator.push(&rows.times, column, &[]));
        if !position.is_last {
            let aggregator = self.aggregator.insert(aggregator);
            return match rows.times.last() {
                Some(time) => aggregator.take_before(*time, stamp),
                None => Ok(Frame::default()),
            };
        }
        let mut result = aggregator.finish(stamp)?;
        if position.descending {
            result.reverse();
        }
        Ok(result)
    }
}
