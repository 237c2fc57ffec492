//! `integral`: the area under the straight lines between points (the trapezoidal rule).
//!
//! Invariant: points arrive in ascending order of time. A line is cut at the end of the window in
//! which it begins, and the rest counts for the window of the next point. Windows without points
//! therefore have no row, and no area is lost.

use std::ops::Range;

use super::{AggregateOutput, WindowReducer, WindowRowRun};
use crate::{
    column::{capacity_bytes, growth},
    operator::{finite, key::each_float},
};

#[derive(Debug)]
pub(super) struct IntegralReducer {
    /// The nanoseconds that count as a width of 1.
    unit: f64,
    /// The window of the latest point.
    window: Range<i64>,
    /// The area in that window so far.
    area: f64,
    latest: Option<(i64, f64)>,
    /// The start and the area of the windows that have ended.
    ended_windows: Vec<(i64, f64)>,
}

impl IntegralReducer {
    pub(super) const fn new(unit: i64) -> Self {
        Self { unit: unit as f64, window: 0..0, area: 0.0, latest: None, ended_windows: Vec::new() }
    }

    /// Adds the trapezoid between the latest point and this one, which becomes the latest.
    fn draw_to(&mut self, time: i64, value: f64) {
        if let Some((since, from)) = self.latest.replace((time, value)) {
            self.area += 0.5 * (from + value) * (time.abs_diff(since) as f64 / self.unit);
        }
    }

    /// Ends the current window by drawing the line towards a later point, up to the window's end.
    fn cut_before(&mut self, time: i64, value: f64) {
        let Some((since, from)) = self.latest else { return };
        let slope = (value - from) / time.abs_diff(since) as f64;
        self.draw_to(self.window.end, slope * self.window.end.abs_diff(since) as f64 + from);
        self.ended_windows.push((self.window.start, std::mem::take(&mut self.area)));
    }
}

impl WindowReducer for IntegralReducer {
    fn add(&mut self, window: &Range<i64>, run: &WindowRowRun<'_>) {
        each_float(&run.column.values, run.rows.clone(), |row, value| {
            if self.window != *window {
                self.cut_before(run.times[row], value);
                self.window = window.clone();
            }
            self.draw_to(run.times[row], value);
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
            self.area = 0.0;
            self.latest = None;
        }
    }

    fn close(&mut self, before: Option<i64>, output: &mut AggregateOutput) {
        // A last point at the very start of its window encloses no area there, so that window has
        // no row.
        if before.is_none() && self.latest.is_some_and(|(time, _)| time != self.window.start) {
            self.ended_windows.push((self.window.start, self.area));
        }
        for (start, area) in self.ended_windows.drain(..) {
            output.start = start;
            output.computed(finite(area));
        }
    }
}
