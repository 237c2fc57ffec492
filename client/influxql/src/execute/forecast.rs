//! Runs `holt_winters` for one group: collects its windows, fits a model, and returns the forecast
//! rows.
//!
//! Invariant: each call does a small part of the fit or returns a limited number of rows, so the
//! query can yield or be cancelled between calls.

use quorate_protocol::select::Grid;

use super::empty_windows::FramePosition;
use crate::{
    column::{Column, RowFrame, capacity_bytes},
    error::{Error, Limit},
    limits::Budget,
    operator::{ForecastArguments, HoltWintersModel, ModelFit, WindowObservation},
};

/// One call runs as many passes of a fit as visit about this many windows, and at least one pass.
const WINDOW_VISITS_PER_CALL: usize = 1 << 14;

/// At the start of a fit, the models and their regression need this many floats for each window of
/// a season.
const FLOATS_PER_SEASON_WINDOW: usize = 5;

/// The state of one `holt_winters` call in one group.
#[derive(Default)]
pub(super) struct GroupForecaster {
    values: Vec<WindowObservation>,
    /// The start of the first window that has a value.
    first: i64,
    /// The end of the last window that has a value.
    end: i64,
    /// The memory of the models.
    model_bytes: usize,
    phase: ForecastPhase,
}

#[derive(Default)]
enum ForecastPhase {
    #[default]
    Collecting,
    Fitting(ModelFit),
    /// The forecast is being returned. The fields are the model and the start of its next window.
    Emitting(HoltWintersModel, i64),
    Ended,
}

impl GroupForecaster {
    /// Adds the next rows of the group, and returns the forecast rows that are ready.
    pub(super) fn push(
        &mut self,
        forecast: ForecastArguments,
        grid: &Grid,
        frame: &RowFrame,
        position: FramePosition,
        budget: &Budget,
    ) -> Result<RowFrame, Error> {
        // The number of windows from the first value to the last, including empty ones.
        let windows = self.values.last().map_or(0, |(last, _)| last + 1);

        match &mut self.phase {
            // As in InfluxDB, a descending answer has no forecast.
            ForecastPhase::Collecting if position.descending => self.phase = ForecastPhase::Ended,
            ForecastPhase::Collecting => {
                self.collect(grid, frame, budget)?;
                let season_windows = forecast.season.min(self.values.len());
                self.model_bytes = season_windows * FLOATS_PER_SEASON_WINDOW * size_of::<f64>();

                if position.is_last {
                    let fit = ModelFit::new(&self.values, forecast.season);
                    self.phase = fit.map_or(ForecastPhase::Ended, ForecastPhase::Fitting);
                }
            }
            ForecastPhase::Fitting(fit) => {
                let extra_passes = WINDOW_VISITS_PER_CALL / windows.max(1);
                let is_finished = !(0..=extra_passes).all(|_| fit.improve(&self.values));
                if is_finished {
                    // With `with_fit`, the output begins at the first value. Otherwise the model
                    // first advances past all values, so that only the forecast is returned.
                    self.phase = match fit.best() {
                        Some(model) if forecast.with_fit => {
                            ForecastPhase::Emitting(model, self.first)
                        }
                        Some(mut model) => {
                            model.learn(&self.values);
                            ForecastPhase::Emitting(model, self.end)
                        }
                        None => ForecastPhase::Ended,
                    };
                }
            }
            ForecastPhase::Emitting(model, start) => {
                let mut times = Vec::new();
                let mut values = Vec::new();
                let end = windows.saturating_add(forecast.count);
                // Also stop at the largest timestamp, where the grid ends.
                let has_next_window =
                    |model: &HoltWintersModel, start: i64| model.window() < end && start < i64::MAX;

                while has_next_window(model, *start) && times.len() < position.wanted {
                    times.push(*start);
                    values.push(Some(model.step(&self.values)).filter(|value| value.is_finite()));
                    *start = grid.bounds(*start).1;
                }
                if !has_next_window(model, *start) {
                    self.phase = ForecastPhase::Ended;
                }
                return Ok(RowFrame { times, columns: vec![Column::collect(values.into_iter())] });
            }
            ForecastPhase::Ended => {}
        }

        Ok(RowFrame::default())
    }

    /// Whether more rows will come without further input.
    pub(super) const fn has_more(&self) -> bool {
        matches!(self.phase, ForecastPhase::Fitting(_) | ForecastPhase::Emitting(..))
    }

    pub(super) const fn bytes(&self) -> usize {
        capacity_bytes(&self.values) + self.model_bytes
    }

    /// Records the first value of each window. Empty windows in between count against the window
    /// limit even under `fill(none)`, because each pass visits them.
    fn collect(&mut self, grid: &Grid, frame: &RowFrame, budget: &Budget) -> Result<(), Error> {
        let Some(column) = frame.columns.first() else { return Ok(()) };
        for (row, time) in frame.times.iter().copied().enumerate() {
            let Some(value) = column.value(row).and_then(|value| value.as_f64()) else { continue };
            let Some(&(last, _)) = self.values.last() else {
                (self.first, self.end) = grid.bounds(time);
                self.values.push((0, value));
                continue;
            };
            let mut window = last;
            while self.end <= time {
                window += 1;
                self.end = grid.bounds(self.end).1;
                budget.limits().check(Limit::Windows, window as u64)?;
            }
            if window > last {
                self.values.push((window, value));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Governor, Limits};

    #[tokio::test]
    async fn a_long_fit_returns_between_its_passes_and_gives_only_the_wanted_rows() {
        let grid = Grid::new(10, 0);
        let budget = Governor::new(Limits::default()).budget();
        let forecast = ForecastArguments { count: 5, season: 1, with_fit: false };
        let position = FramePosition { descending: false, is_last: true, wanted: 3 };
        let column = Column::collect([Some(1.0), Some(20_001.0)].into_iter());
        let mut input = RowFrame { times: vec![0, 200_000], columns: vec![column] };
        let mut forecaster = GroupForecaster::default();
        let mut given = Vec::new();
        while given.is_empty() || forecaster.has_more() {
            let frame = std::mem::take(&mut input);
            given.push(forecaster.push(forecast, &grid, &frame, position, &budget).unwrap().times);
        }
        let last = given.split_off(given.len() - 2);
        assert_eq!(last, [vec![200_010, 200_020, 200_030], vec![200_040, 200_050]]);
        assert!(given.len() > 50 && given.iter().all(Vec::is_empty), "{}", given.len());
    }
}
