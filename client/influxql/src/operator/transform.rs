//! Transformations: functions whose value at a row depends on the rows before it.
//!
//! Invariant: the result does not depend on how the rows are cut into frames. Nulls are skipped.
//! "Before" means earlier in the stream, so under `ORDER BY time DESC` a difference changes its
//! sign, as it does in InfluxDB.

use std::collections::VecDeque;

use quorate_protocol::{aggregate::Sum, point::Value, schema::FieldType};

use super::{
    ArithmeticOverflow, ForecastArguments, TechnicalIndicator, finite, fitted,
    indicator::IndicatorState,
    is_number,
    key::{difference, distance},
};
use crate::column::{Column, RowFrame};

/// A function of a row and of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeriesTransform {
    /// The rate of change. Of several rows with one time, only the first counts.
    Derivative {
        /// The unit of time of the rate, in nanoseconds.
        unit: i64,
        /// Whether to leave out the rows at which the value falls.
        non_negative: bool,
    },
    /// The change. Of several rows with one time, only the first counts.
    Difference {
        /// Whether to leave out the rows at which the value falls.
        non_negative: bool,
    },
    /// The sum of all values so far.
    CumulativeSum,
    /// The mean of this many values, once there are that many.
    MovingAverage(usize),
    /// The time since the row before.
    Elapsed {
        /// The unit of the result, in nanoseconds. The fraction is cut off.
        unit: i64,
    },
    /// A function for technical analysis.
    Indicator(TechnicalIndicator),
    /// `holt_winters`. It needs all rows and the windows, so it runs as a separate step, and a
    /// [`SeriesTransformer`] gives no rows for it.
    Forecast(ForecastArguments),
}

impl SeriesTransform {
    /// Returns how many values the function needs to give `rows` rows.
    pub(crate) fn values_for(self, rows: usize) -> usize {
        match self {
            Self::Derivative { .. } | Self::Difference { .. } | Self::Elapsed { .. } => {
                rows.saturating_add(1)
            }
            Self::CumulativeSum => rows,
            Self::MovingAverage(count) => rows.saturating_add(count - 1),
            Self::Indicator(indicator) => rows.saturating_add(indicator.held()),
            Self::Forecast(forecast) => forecast.season.max(2),
        }
    }

    /// Returns how many rows the function adds after the row of its last value.
    pub(crate) const fn added_rows(self) -> usize {
        if let Self::Forecast(forecast) = self { forecast.count } else { 0 }
    }

    /// The type of the result, or `None` if the function does not take values of this type.
    #[must_use]
    pub(crate) const fn result(self, input: FieldType) -> Option<FieldType> {
        match self {
            Self::Elapsed { .. } => Some(FieldType::Integer),
            _ if !is_number(input) => None,
            Self::Derivative { .. }
            | Self::MovingAverage(_)
            | Self::Indicator(_)
            | Self::Forecast(_) => Some(FieldType::Float),
            Self::Difference { .. } | Self::CumulativeSum => Some(input),
        }
    }
}

/// The time at which the value of a row lies. For calendar windows, whose lengths differ, a
/// derivative uses this instead of the window's start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValueTime {
    /// The middle of the times that the row stands for.
    pub(crate) middle: i64,
    /// The time of the point that was selected among them, if there is one.
    pub(crate) point: Option<i64>,
}

impl ValueTime {
    /// Returns the ns between two rows. A filled value is derived from its neighbours' windows and
    /// not from their points, so the points are used only if both rows have one.
    fn distance(self, other: Self) -> u64 {
        let (one, other) = self.point.zip(other.point).unwrap_or((self.middle, other.middle));
        one.abs_diff(other)
    }
}

/// Computes one [`SeriesTransform`] for one group of series.
#[derive(Debug)]
pub(crate) struct SeriesTransformer {
    transform: SeriesTransform,
    previous: Option<(ValueTime, Value)>,
    /// The sum of all values, or of those in `recent_values`.
    sum: Option<Sum>,
    /// The values of a moving average.
    recent_values: VecDeque<Sum>,
    analysis: Option<Box<IndicatorState>>,
}

impl SeriesTransformer {
    /// A transformer that has seen no rows.
    #[must_use]
    pub(crate) fn new(transform: SeriesTransform) -> Self {
        let analysis = match transform {
            SeriesTransform::Indicator(indicator) => Some(Box::new(IndicatorState::new(indicator))),
            _ => None,
        };
        Self { transform, previous: None, sum: None, recent_values: VecDeque::new(), analysis }
    }

    /// Adds the next rows, and returns a frame of one column with the rows that have a result. If
    /// `value_times` is empty, each value lies at the time of its row.
    pub(crate) fn push(
        &mut self,
        times: &[i64],
        column: &Column,
        value_times: &[ValueTime],
    ) -> Result<RowFrame, ArithmeticOverflow> {
        let mut results =
            Column::new(self.transform.result(column.kind()).unwrap_or(column.kind()));
        let mut kept = Vec::with_capacity(times.len());
        for (row, time) in times.iter().enumerate() {
            let Some(value) = column.value(row) else { continue };
            let value_time =
                value_times.get(row).copied().unwrap_or(ValueTime { middle: *time, point: None });
            // Only an indicator has rows whose result is null.
            let result = match &mut self.analysis {
                Some(analysis) => value.as_f64().and_then(|value| analysis.step(value)).map(finite),
                None => self.step(value_time, value)?.map(Some),
            };
            if let Some(result) = result {
                kept.push(*time);
                results.push(result);
            }
        }
        Ok(RowFrame { times: kept, columns: vec![results] })
    }

    /// Roughly how much memory the transformer holds.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        let analysis = self.analysis.as_deref().map_or(0, IndicatorState::bytes);
        size_of::<Self>() + self.recent_values.capacity() * size_of::<Sum>() + analysis
    }

    fn step(
        &mut self,
        value_time: ValueTime,
        value: Value,
    ) -> Result<Option<Value>, ArithmeticOverflow> {
        Ok(match self.transform {
            SeriesTransform::Derivative { unit, non_negative } => {
                self.advance(value_time, &value, non_negative).and_then(|(since, from)| {
                    finite(
                        distance(&from, &value) / (value_time.distance(since) as f64 / unit as f64),
                    )
                })
            }
            SeriesTransform::Difference { non_negative } => {
                match self.advance(value_time, &value, non_negative) {
                    Some((_, from)) => difference(&from, &value, "difference()")?,
                    None => None,
                }
            }
            SeriesTransform::CumulativeSum => match self.add(Sum::of(value.as_ref())) {
                Sum::Integer(sum) => Some(fitted(sum, value.field_type(), "cumulative_sum()")?),
                sum => sum.to_f64().map(Value::Float),
            },
            SeriesTransform::MovingAverage(count) => self.average(Sum::of(value.as_ref()), count),
            SeriesTransform::Elapsed { unit } => {
                self.previous.replace((value_time, value)).and_then(|(since, _)| {
                    value_time
                        .middle
                        .checked_sub(since.middle)?
                        .checked_div(unit)
                        .map(Value::Integer)
                })
            }
            SeriesTransform::Indicator(_) | SeriesTransform::Forecast(_) => None,
        })
    }

    /// Advances to a row, and returns the previous row if the change between them gives a result.
    fn advance(
        &mut self,
        value_time: ValueTime,
        value: &Value,
        non_negative: bool,
    ) -> Option<(ValueTime, Value)> {
        if self.previous.as_ref().is_some_and(|(since, _)| since.middle == value_time.middle) {
            return None;
        }
        let previous = self.previous.replace((value_time, value.clone()));
        previous.filter(|(_, from)| !non_negative || distance(from, value) >= 0.0)
    }

    fn add(&mut self, more: Sum) -> Sum {
        if let Some(sum) = &mut self.sum {
            sum.merge(more);
        }
        *self.sum.get_or_insert(more)
    }

    fn average(&mut self, newest: Sum, count: usize) -> Option<Value> {
        if self.recent_values.len() == count {
            let negated = match self.recent_values.pop_front()? {
                Sum::Float { high, low } => Sum::float(-high, -low),
                Sum::Integer(oldest) => Sum::Integer(-oldest),
                Sum::None => Sum::None,
            };
            self.add(negated);
        }
        self.recent_values.push_back(newest);
        let sum = self.add(newest).to_f64().filter(|_| self.recent_values.len() == count)?;
        finite(sum / count as f64)
    }
}
