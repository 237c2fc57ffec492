//! The aggregates that keep a few numbers for each window: `count`, `sum`, `mean`, `spread` and
//! `stddev`.
//!
//! Invariant: sums of integers are exact until they are returned, and sums of floats use
//! compensated summation, as on the nodes. A result is therefore almost always the same whether it
//! is computed from rows or from partial aggregates.

use std::ops::Range;

use quorate_protocol::{
    aggregate::{Deviations, Sum},
    batch::Values,
    point::Value,
    schema::FieldType,
};

use super::{AggregateFunction, AggregateOutput, WindowAccumulator, WindowRowRun};
use crate::operator::{
    ArithmeticOverflow, finite, fitted,
    key::{ValueSortKey, difference, each_rank},
};

/// The state of `count`, `sum` or `mean`.
#[derive(Clone, Debug)]
pub(super) struct SumAccumulator {
    function: AggregateFunction,
    count: u64,
    sum: Sum,
}

impl SumAccumulator {
    pub(super) const fn new(function: AggregateFunction) -> Self {
        Self { function, count: 0, sum: Sum::None }
    }
}

impl WindowAccumulator for SumAccumulator {
    fn add(&mut self, run: &WindowRowRun<'_>) {
        let sum = sum_for(self.function, &run.column.values, run.rows.clone());
        if self.count == 0 {
            self.sum = sum;
        } else {
            self.sum.merge(sum);
        }
        self.count += run.rows.len() as u64;
    }

    fn emit(self, output: &mut AggregateOutput) {
        output.checked(total(self.function, output.input, self.count, self.sum));
    }
}

/// The sum of the slots in `rows`, if the function needs it.
pub(super) fn sum_for(function: AggregateFunction, values: &Values, rows: Range<usize>) -> Sum {
    match values {
        _ if !matches!(function, AggregateFunction::Sum | AggregateFunction::Mean) => Sum::None,
        Values::Float(slots) => compensated_sum(&slots[rows]),
        Values::Integer(slots) => exact_sum(&slots[rows]),
        Values::Unsigned(slots) => exact_sum(&slots[rows]),
        Values::Boolean(_) | Values::String(_) => Sum::None,
    }
}

/// The result of `count`, `sum` or `mean` for values of this type.
#[inline]
pub(super) fn total(
    function: AggregateFunction,
    input: FieldType,
    count: u64,
    sum: Sum,
) -> Result<Option<Value>, ArithmeticOverflow> {
    match (function, sum) {
        (AggregateFunction::Count, _) => Ok(Some(Value::Integer(count.cast_signed()))),
        (AggregateFunction::Sum, Sum::Integer(sum)) => fitted(sum, input, "sum()").map(Some),
        (AggregateFunction::Sum, sum) => Ok(sum.to_f64().map(Value::Float)),
        (_, sum) => Ok(sum.to_f64().map(|sum| Value::Float(sum / count as f64))),
    }
}

fn exact_sum<T: Copy + Into<i128>>(values: &[T]) -> Sum {
    Sum::Integer(values.iter().map(|value| (*value).into()).sum())
}

/// Sums floats with Knuth's two-sum: `low` collects the rounding error of each addition to `high`.
fn compensated_sum(values: &[f64]) -> Sum {
    let (high, low) = values.iter().fold((0.0, 0.0), |(high, low): (f64, f64), value| {
        let sum = high + value;
        let added = sum - high;
        (sum, low + ((high - (sum - added)) + (value - added)))
    });
    Sum::float(high, low)
}

/// The ranks of the smallest and the largest value.
#[derive(Clone, Debug)]
pub(super) struct SpreadAccumulator {
    min: u64,
    max: u64,
}

impl Default for SpreadAccumulator {
    fn default() -> Self {
        Self { min: u64::MAX, max: u64::MIN }
    }
}

impl WindowAccumulator for SpreadAccumulator {
    fn add(&mut self, run: &WindowRowRun<'_>) {
        each_rank(&run.column.values, run.rows.clone(), |_, rank| {
            self.min = self.min.min(rank);
            self.max = self.max.max(rank);
        });
    }

    fn emit(self, output: &mut AggregateOutput) {
        let [min, max] =
            [self.min, self.max].map(|rank| ValueSortKey::Rank(rank).value(output.input));
        output.checked(difference(&min, &max, "spread()"));
    }
}

/// The state of `stddev`.
#[derive(Clone, Debug, Default)]
pub(super) struct StddevAccumulator(Deviations);

impl WindowAccumulator for StddevAccumulator {
    fn add(&mut self, run: &WindowRowRun<'_>) {
        self.0.merge(&Deviations::of(&run.column.values, run.rows.clone()));
    }

    fn emit(self, output: &mut AggregateOutput) {
        output.computed(finite(self.0.of_sample()));
    }
}
