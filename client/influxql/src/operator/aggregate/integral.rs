//! `integral`: the area under the straight lines between points (the trapezoidal rule).
//!
//! Where the nodes have computed the area within a window, only its first and its last point
//! arrive. Two columns beside the last one then have the area between them, and its rounding error.
//!
//! Invariant: points arrive in ascending order of time. A line is cut at the end of the window in
//! which it begins, and the rest counts for the window of the next point. Windows without points
//! therefore have no row, and no area is lost.

use std::ops::Range;

use quorate_protocol::{
    aggregate::Area,
    point::{Value, ValueRef},
    schema::FieldType,
};

use super::{AggregateOutput, WindowReducer, WindowRowRun};
use crate::{
    column::{Column, RowFrame, capacity_bytes, growth},
    operator::{finite, key::each_float},
};

/// The columns of the points that stand for an area: the value, the area and its rounding error.
pub(super) const POINT_COLUMNS: usize = 3;

/// Appends the one or two points that stand for an area.
pub(super) fn push_points(frame: &mut RowFrame, area: &Area) {
    frame.columns.resize(POINT_COLUMNS, Column::new(FieldType::Float));
    let mut push = |time: i64, values: [Option<f64>; POINT_COLUMNS]| {
        frame.times.push(time);
        for (column, value) in frame.columns.iter_mut().zip(values) {
            column.push(value.and_then(finite));
        }
    };

    push(area.first.0, [Some(area.first.1), None, None]);
    if area.first.0 < area.last.0 {
        // Columns hold only finite floats, so an area that has overflowed has no rounding error.
        let (sum, error) = area.sum;
        let error = sum.is_finite().then_some(error);
        push(
            area.last.0,
            [Some(area.last.1), Some(if sum.is_finite() { sum } else { 0.0 }), error],
        );
    }
}

/// The area between the previous point and this one, if the nodes have computed it.
fn computed_area(run: &WindowRowRun<'_>, row: usize) -> Option<(f64, f64)> {
    let [sums, errors] = run.beside else { return None };
    let ValueRef::Float(sum) = sums.get(row)? else { return None };
    let error = errors.value(row).as_ref().and_then(Value::as_f64);
    Some((sum, error.unwrap_or(f64::NAN)))
}

#[derive(Debug)]
pub(super) struct IntegralReducer {
    /// The nanoseconds that count as a width of 1.
    unit: i64,
    /// The window of the latest point.
    window: Range<i64>,
    /// The line in that window so far.
    line: Option<Area>,
    /// The start and the area of the windows that have ended.
    ended_windows: Vec<(i64, f64)>,
}

impl IntegralReducer {
    pub(super) const fn new(unit: i64) -> Self {
        Self { unit, window: 0..0, line: None, ended_windows: Vec::new() }
    }

    /// Ends the current window by drawing the line towards a later point, up to the window's end.
    fn cut_before(&mut self, time: i64, value: f64) {
        let Some(line) = &mut self.line else { return };
        let (since, from) = line.last;
        let slope = (value - from) / time.abs_diff(since) as f64;
        let at_end = slope * self.window.end.abs_diff(since) as f64 + from;

        line.draw_to(self.window.end, at_end);
        self.ended_windows.push((self.window.start, line.in_unit(self.unit)));
        *line = Area::at(self.window.end, at_end);
    }
}

impl WindowReducer for IntegralReducer {
    fn add(&mut self, window: &Range<i64>, run: &WindowRowRun<'_>) {
        each_float(&run.column.values, run.rows.clone(), |row, value| {
            let time = run.times[row];
            if self.window != *window {
                self.cut_before(time, value);
                self.window = window.clone();
            }

            match (&mut self.line, computed_area(run, row)) {
                (None, _) => self.line = Some(Area::at(time, value)),
                (Some(line), None) => line.draw_to(time, value),
                (Some(line), Some(sum)) => line.skip_to(time, value, sum),
            }
        });
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + capacity_bytes(&self.ended_windows)
    }

    fn growth(&self, windows: usize, _: &mut dyn Iterator<Item = (i64, usize)>) -> usize {
        growth(&self.ended_windows, windows)
    }

    fn results(&self) -> (usize, usize) {
        (self.ended_windows.len() + 1, 0)
    }

    fn retain(&mut self, starts: &Range<i64>) {
        self.ended_windows.retain(|(start, _)| starts.contains(start));
        if !starts.contains(&self.window.start) {
            self.line = None;
        }
    }

    fn close(&mut self, before: Option<i64>, output: &mut AggregateOutput) {
        // A last point at the very start of its window encloses no area there, so that window has
        // no row.
        if before.is_none()
            && let Some(line) = self.line.filter(|line| line.last.0 != self.window.start)
        {
            self.ended_windows.push((self.window.start, line.in_unit(self.unit)));
        }
        for (start, area) in self.ended_windows.drain(..) {
            output.start = start;
            output.computed(finite(area));
        }
    }
}
