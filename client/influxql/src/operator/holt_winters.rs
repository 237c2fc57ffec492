//! Holt-Winters forecasting: exponential smoothing of a level, a damped trend and a season.
//!
//! The model is that of Hyndman and Athanasopoulos, "Forecasting: Principles and Practice". A
//! regression over the first seasons gives the initial state. A compass search then finds the
//! weights that minimise the squared error of the forecasts for one window ahead. It runs once for
//! additive and once for multiplicative seasonality.
//!
//! Invariant: a fit takes a bounded number of passes over its values, and the caller requests each
//! pass separately.

/// The maximum and the minimum number of passes of one search. Within these bounds, a search gets
/// as many passes as visit [`WINDOW_VISITS_PER_SEARCH`] windows.
const PASS_BOUNDS: (usize, usize) = (200, 10);
const WINDOW_VISITS_PER_SEARCH: usize = 20_000_000;

/// The initial state is estimated from the values of this many seasons, but from at least
/// [`FIRST_VALUES`] values.
const FIRST_SEASONS: usize = 4;
const FIRST_VALUES: usize = 10;

/// The smoothing weights for the level, the trend and the season, followed by the damping factor of
/// the trend.
type SmoothingWeights = [f64; 4];
const FIRST_WEIGHTS: SmoothingWeights = [0.25, 0.125, 0.125, 1.0];
/// The lower bounds of the weights. The upper bounds are 1.
const LEAST_WEIGHTS: SmoothingWeights = [0.0, 0.0, 0.0, 0.8];

/// The initial and the smallest step of a search, as fractions of a weight's range.
const STEP_BOUNDS: (f64, f64) = (0.25, 0.002);

/// The number of a window, counted from the first one that has a value, and its value.
pub(crate) type WindowObservation = (usize, f64);

/// The arguments of `holt_winters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ForecastArguments {
    /// How many windows after the last value get a forecast.
    pub(crate) count: usize,
    /// How many windows a season has, or 1 without seasons.
    pub(crate) season: usize,
    /// Whether the windows up to the last value get a row too.
    pub(crate) with_fit: bool,
}

/// The state of the smoothing before some window.
#[derive(Clone, Debug)]
pub(crate) struct HoltWintersModel {
    weights: SmoothingWeights,
    /// Whether the season multiplies the level, instead of being added to it.
    is_multiplicative: bool,
    level: f64,
    trend: f64,
    /// The seasonal effect at each position in the season.
    season: Vec<f64>,
    /// The number of the next window.
    window: usize,
    /// The index of the next observation.
    next_index: usize,
}

impl HoltWintersModel {
    /// Estimates the state before the first window. The trend is the common slope of the values at
    /// each position in the season.
    fn new(values: &[WindowObservation], season: usize, is_multiplicative: bool) -> Self {
        let first = &values[..values.len().min((FIRST_SEASONS * season).max(FIRST_VALUES))];

        // For each position in the season: the number of its values, the mean of their window
        // numbers, and the mean of the values.
        let mut positions = vec![(0.0, 0.0, 0.0); season];
        for (window, value) in first {
            let (count, middle, mean) = &mut positions[window % season];
            *count += 1.0;
            *middle += (*window as f64 - *middle) / *count;
            *mean += (value - *mean) / *count;
        }

        let mut covariance = 0.0;
        let mut variance = 0.0;
        for (window, value) in first {
            let (_, middle, mean) = positions[window % season];
            covariance += (*window as f64 - middle) * (value - mean);
            variance += (*window as f64 - middle) * (*window as f64 - middle);
        }
        let trend: f64 = if variance > 0.0 { covariance / variance } else { 0.0 };

        let known = || positions.iter().filter(|(count, ..)| *count > 0.0);
        let start = known().map(|(_, middle, mean)| mean - trend * middle).sum::<f64>()
            / known().count() as f64;
        let effect = |&(count, middle, mean): &(f64, f64, f64)| {
            let line = start + trend * middle;
            let mean = if count > 0.0 { mean } else { line };
            if is_multiplicative { mean / line } else { mean - line }
        };
        let season = positions.iter().map(effect).collect();
        let level = start - trend;

        Self {
            weights: FIRST_WEIGHTS,
            is_multiplicative,
            level,
            trend,
            season,
            window: 0,
            next_index: 0,
        }
    }

    /// The number of the next window.
    pub(crate) const fn window(&self) -> usize {
        self.window
    }

    /// Returns the forecast for the next window, and then learns from its value, if it is among
    /// `values`.
    pub(crate) fn step(&mut self, values: &[WindowObservation]) -> f64 {
        let [for_level, for_trend, for_season, damping] = self.weights;
        let position = self.window % self.season.len();
        let effect = &mut self.season[position];
        self.trend *= damping;
        self.level += self.trend;
        let forecast =
            if self.is_multiplicative { self.level * *effect } else { self.level + *effect };
        if let Some((_, value)) =
            values.get(self.next_index).filter(|(window, _)| *window == self.window)
        {
            let error = value - forecast;
            let (of_level, of_season) = if self.is_multiplicative {
                (error / *effect, error / self.level)
            } else {
                (error, error)
            };
            self.level += for_level * of_level;
            self.trend += for_level * for_trend * of_level;
            *effect += (1.0 - for_level) * for_season * of_season;
            self.next_index += 1;
        }
        self.window += 1;
        forecast
    }

    /// Advances to the window after the last value, and returns the sum of the squared errors along
    /// the way.
    pub(crate) fn learn(&mut self, values: &[WindowObservation]) -> f64 {
        let mut sum = 0.0;
        while let Some(&(window, value)) = values.get(self.next_index) {
            let error = value - self.step(values);
            // Only a step that has reached the value's window counts. The others cross empty
            // windows.
            if self.window > window {
                sum += error * error;
            }
        }
        sum
    }
}

/// The search for the weights of one model.
#[derive(Debug)]
struct WeightSearch {
    /// The initial state with the best weights so far.
    best: HoltWintersModel,
    /// The sum of the squared errors with those weights.
    error: f64,
    step: f64,
    passes: usize,
    /// How many passes in a row have found nothing better with this step.
    failed_passes: usize,
}

impl WeightSearch {
    /// Tries one weight a step higher or lower. The step is halved when all such moves have failed.
    fn pass(&mut self, values: &[WindowObservation]) {
        const MOVES_PER_ROUND: usize = 2 * FIRST_WEIGHTS.len();
        let mut trial = self.best.clone();
        // The first pass changes nothing, and measures the initial weights.
        if let Some(number) = self.passes.checked_sub(1).map(|pass| pass % MOVES_PER_ROUND) {
            let weight = &mut trial.weights[number / 2];
            let least = LEAST_WEIGHTS[number / 2];
            let step = if number.is_multiple_of(2) { self.step } else { -self.step };
            *weight = (*weight + step * (1.0 - least)).clamp(least, 1.0);
        }
        // Without seasons, the seasonal effect must not learn.
        if trial.season.len() == 1 {
            trial.weights[2] = 0.0;
        }
        let error = trial.learn(values);
        self.passes += 1;
        self.failed_passes += 1;
        if error < self.error {
            self.best.weights = trial.weights;
            self.error = error;
            self.failed_passes = 0;
        } else if self.failed_passes == MOVES_PER_ROUND {
            self.step /= 2.0;
            self.failed_passes = 0;
        }
    }
}

/// The search for the model that fits some values best.
#[derive(Debug)]
pub(crate) struct ModelFit {
    searches: Vec<WeightSearch>,
    most_passes: usize,
}

impl ModelFit {
    /// Begins a fit, unless there are fewer than two values, or fewer than one season. The windows
    /// of the values must ascend.
    pub(crate) fn new(values: &[WindowObservation], season: usize) -> Option<Self> {
        let (last, _) = values.last().filter(|_| values.len() >= season.max(2))?;
        let may_multiply = season > 1 && values.iter().all(|(_, value)| *value > 0.0);
        let search = |is_multiplicative| WeightSearch {
            best: HoltWintersModel::new(values, season, is_multiplicative),
            error: f64::INFINITY,
            step: STEP_BOUNDS.0,
            passes: 0,
            failed_passes: 0,
        };
        let kinds = [false].into_iter().chain(may_multiply.then_some(true));
        let most_passes =
            (WINDOW_VISITS_PER_SEARCH / (last + 1)).clamp(PASS_BOUNDS.1, PASS_BOUNDS.0);
        Some(Self { searches: kinds.map(search).collect(), most_passes })
    }

    /// Makes one more pass over the values. Returns false instead if the fit is finished.
    pub(crate) fn improve(&mut self, values: &[WindowObservation]) -> bool {
        let most = self.most_passes;
        let open = self
            .searches
            .iter_mut()
            .find(|search| search.passes < most && search.step >= STEP_BOUNDS.1);
        let Some(search) = open else { return false };
        search.pass(values);
        true
    }

    /// The best model so far, before the first window.
    pub(crate) fn best(&self) -> Option<HoltWintersModel> {
        let best = self.searches.iter().min_by(|one, other| one.error.total_cmp(&other.error));
        best.map(|search| search.best.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::f64::consts::TAU;

    use super::*;

    /// Fits the values of a curve in these windows. Returns the worst error of the next twelve, and
    /// the passes it took.
    fn miss(
        curve: impl Fn(f64) -> f64,
        windows: impl Iterator<Item = usize>,
        season: usize,
    ) -> (f64, usize) {
        let values: Vec<_> = windows.map(|window| (window, curve(window as f64))).collect();
        let mut fit = ModelFit::new(&values, season).unwrap();
        let passes = (0..).take_while(|_| fit.improve(&values)).count();
        let mut model = fit.best().unwrap();
        model.learn(&values);
        let errors = (0..12).map(|_| (curve(model.window() as f64) - model.step(&values)).abs());
        (errors.max_by(f64::total_cmp).unwrap(), passes)
    }

    #[test]
    fn seasons_and_trends_are_continued_within_a_hundredth_of_their_range() {
        for season in [2, 4, 7, 24] {
            let wave = |at: f64| (TAU * at / season as f64 + 1.0).sin();
            let ripple = |at: f64| (at * at).sin() / 20.0;
            let curves: [&dyn Fn(f64) -> f64; 4] = [
                &|at| 100.0 + 20.0 * wave(at) + ripple(at),
                &|at| 20.0 * wave(at) - at / 4.0,
                &|at| (100.0 + at / 4.0) * (1.0 + wave(at) / 5.0),
                // The level jumps after the seasons from which the first state comes.
                &|at| 20.0 * wave(at) + if at > 5.0 * season as f64 { 9.0 } else { 0.0 },
            ];
            for (number, curve) in curves.into_iter().enumerate() {
                let with_gaps = (0..12 * season).filter(|window| window % 11 != 5);
                let (error, passes) = miss(curve, with_gaps, season);
                assert!(error < 0.4 && passes <= 2 * PASS_BOUNDS.0, "{season}, {number}: {error}");
            }
        }
        assert!(miss(|at| 3.0 - 2.0 * at, 0..2, 1).0 < 1e-9);
    }

    #[test]
    fn a_long_series_gets_fewer_passes_and_a_short_one_no_fit() {
        let passes = |last, season| {
            ModelFit::new(&[(0, 1.0), (last, 2.0)], season).map(|fit| fit.most_passes)
        };
        assert_eq!([passes(9, 2), passes(999_999, 1), passes(9, 3)], [Some(200), Some(20), None]);
        assert!(ModelFit::new(&[(0, 1.0)], 1).is_none());
    }
}
