//! The functions for technical analysis: exponential averages, oscillators, and Kaufman's ratio and
//! average.
//!
//! Invariant: a result depends only on the values so far, and not on their times. Until a function
//! has seen a whole period, it computes what InfluxDB does, because a short hold period shows those
//! results.

use std::collections::VecDeque;

use quorate_protocol::aggregate::Sum;

/// The weights of a new value in Kaufman's average, which are those of exponential averages over 2
/// and 30 values.
const FASTEST_WEIGHT: f64 = 2.0 / 3.0;
const SLOWEST_WEIGHT: f64 = 2.0 / 31.0;

/// What a [`TechnicalIndicator`] computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndicatorFormula {
    Average,
    DoubleAverage,
    TripleAverage,
    /// The change of a threefold average from one row to the next, in percent.
    TripleDerivative,
    RelativeStrength,
    Momentum,
    Efficiency,
    AdaptiveAverage,
}

impl IndicatorFormula {
    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(match name {
            "exponential_moving_average" => Self::Average,
            "double_exponential_moving_average" => Self::DoubleAverage,
            "triple_exponential_moving_average" => Self::TripleAverage,
            "triple_exponential_derivative" => Self::TripleDerivative,
            "relative_strength_index" => Self::RelativeStrength,
            "chande_momentum_oscillator" => Self::Momentum,
            "kaufmans_efficiency_ratio" => Self::Efficiency,
            "kaufmans_adaptive_moving_average" => Self::AdaptiveAverage,
            _ => return None,
        })
    }
}

/// How an exponential average treats its first period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WarmUp {
    /// The period of the average is the number of values so far.
    Exponential,
    /// The average is the plain mean of the values so far. An average of averages begins only after
    /// the first period.
    Simple,
    /// The function uses the sums over one period, and no exponential average.
    None,
}

/// A function for technical analysis with its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TechnicalIndicator {
    pub(crate) formula: IndicatorFormula,
    /// The period, as a number of values above 0.
    pub(crate) period: usize,
    /// How many of the first values give no row. By default, it is as many as the function needs to
    /// warm up.
    pub(crate) hold: Option<usize>,
    pub(crate) warm_up: WarmUp,
}

impl TechnicalIndicator {
    /// How many of the first values give no row.
    pub(super) fn held(self) -> usize {
        let filling = self.period.saturating_sub(1);
        let nested_warmup =
            |depth| filling.saturating_mul(if self.warm_up == WarmUp::Simple { depth } else { 1 });
        self.hold.unwrap_or_else(|| match self.formula {
            IndicatorFormula::Average => filling,
            IndicatorFormula::DoubleAverage => nested_warmup(2),
            IndicatorFormula::TripleAverage => nested_warmup(3),
            IndicatorFormula::TripleDerivative => nested_warmup(3).saturating_add(1),
            IndicatorFormula::Momentum if self.warm_up == WarmUp::None => filling,
            _ => self.period,
        })
    }
}

/// An exponential average.
#[derive(Clone, Copy, Debug, Default)]
struct ExponentialAverage {
    value: f64,
    count: usize,
}

impl ExponentialAverage {
    /// Adds a value, and returns the new average. The value gets `weight` once `first` values have
    /// warmed the average up.
    fn add(&mut self, value: f64, weight: f64, first: usize, warm_up: WarmUp) -> f64 {
        self.count += 1;
        let weight = match warm_up {
            _ if self.count > first => weight,
            WarmUp::Simple => 1.0 / self.count as f64,
            WarmUp::Exponential | WarmUp::None => 2.0 / (self.count as f64 + 1.0),
        };
        self.value += (value - self.value) * weight;
        self.value
    }
}

/// Computes one [`TechnicalIndicator`] for one group of series.
#[derive(Debug)]
pub(super) struct IndicatorState {
    indicator: TechnicalIndicator,
    count: usize,
    /// The previous value. As in InfluxDB, it is 0 before the first value.
    previous: f64,
    /// The average that the last row had, for the functions that build on it.
    last_average: f64,
    averages: [ExponentialAverage; 3],
    /// The changes within the last period. Each has the value before the change, and its absolute
    /// size.
    changes: VecDeque<(f64, f64)>,
    /// The sum of those sizes.
    path: Sum,
}

impl IndicatorState {
    pub(super) fn new(indicator: TechnicalIndicator) -> Self {
        Self {
            indicator,
            count: 0,
            previous: 0.0,
            last_average: 0.0,
            averages: [ExponentialAverage::default(); 3],
            changes: VecDeque::new(),
            path: Sum::float(0.0, 0.0),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.changes.capacity() * size_of::<(f64, f64)>()
    }

    /// Adds the next value, and returns the result of its row if it has one. The result is NaN
    /// where 0 is divided by 0.
    pub(super) fn step(&mut self, value: f64) -> Option<f64> {
        let TechnicalIndicator { formula, period, warm_up, .. } = self.indicator;
        let result = match formula {
            IndicatorFormula::Average => self.nested_averages(value)[0],
            IndicatorFormula::DoubleAverage => {
                let [once, twice, _] = self.nested_averages(value);
                2.0 * once - twice
            }
            IndicatorFormula::TripleAverage => {
                let [once, twice, thrice] = self.nested_averages(value);
                3.0 * once - 3.0 * twice + thrice
            }
            IndicatorFormula::TripleDerivative => {
                let [.., thrice] = self.nested_averages(value);
                (thrice / std::mem::replace(&mut self.last_average, thrice) - 1.0) * 100.0
            }
            IndicatorFormula::RelativeStrength => {
                let (gain, loss) = self.gain_and_loss(value);
                100.0 - 100.0 / (1.0 + gain / loss)
            }
            IndicatorFormula::Momentum if warm_up != WarmUp::None => {
                let (gain, loss) = self.gain_and_loss(value);
                100.0 * ((gain - loss) / (gain + loss))
            }
            // This is the only function that does not count the change from 0 to the first value.
            IndicatorFormula::Momentum if self.count == 0 => 0.0,
            IndicatorFormula::Momentum => 100.0 * self.efficiency_ratio(value),
            IndicatorFormula::Efficiency => self.efficiency_ratio(value).abs(),
            IndicatorFormula::AdaptiveAverage => {
                let weight = (self.efficiency_ratio(value).abs()
                    * (FASTEST_WEIGHT - SLOWEST_WEIGHT)
                    + SLOWEST_WEIGHT)
                    .powi(2);
                let from = if self.count > period { self.last_average } else { self.previous };
                self.last_average = from + weight * (value - from);
                self.last_average
            }
        };

        self.previous = value;
        self.count += 1;
        (self.count > self.indicator.held() && !result.is_infinite()).then_some(result)
    }

    /// The average of the values, the average of that, and the average of that in turn.
    fn nested_averages(&mut self, mut value: f64) -> [f64; 3] {
        let TechnicalIndicator { period, warm_up, .. } = self.indicator;
        let weight = 2.0 / (period as f64 + 1.0);
        let mut is_fed = true;
        self.averages.each_mut().map(|average| {
            if is_fed {
                value = average.add(value, weight, period, warm_up);
                is_fed = warm_up != WarmUp::Simple || average.count >= period;
            }
            value
        })
    }

    /// Wilder's averages of the rises and of the falls.
    fn gain_and_loss(&mut self, value: f64) -> (f64, f64) {
        let TechnicalIndicator { period, warm_up, .. } = self.indicator;
        let change = value - self.previous;
        let weight = 1.0 / period as f64;
        let [gain, loss, _] = &mut self.averages;
        let first = period.saturating_add(1);
        (
            gain.add(change.max(0.0), weight, first, warm_up),
            loss.add((-change).max(0.0), weight, first, warm_up),
        )
    }

    /// Returns the net change over the last period, divided by the sum of the absolute changes
    /// within it.
    fn efficiency_ratio(&mut self, value: f64) -> f64 {
        if self.changes.len() == self.indicator.period
            && let Some((_, size)) = self.changes.pop_front()
        {
            self.path.merge(Sum::float(-size, 0.0));
        }
        let size = (value - self.previous).abs();
        self.changes.push_back((self.previous, size));
        self.path.merge(Sum::float(size, 0.0));
        let change = self.changes.front().map_or(0.0, |(from, _)| value - from);
        if change == 0.0 { 0.0 } else { change / self.path.to_f64().unwrap_or(f64::NAN) }
    }
}
