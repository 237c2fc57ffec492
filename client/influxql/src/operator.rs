//! The operators of a query: pure, vectorised functions over [columns](crate::column).
//!
//! Invariants: an operator never panics on its data. Types are checked beforehand, with the
//! `result` and `kind` methods. An operator fails only if an integer result does not fit its type,
//! and a float that is not finite becomes null. An operator that buffers data reports the size
//! through `bytes`, so that its caller can limit it.

mod aggregate;
mod date_part;
mod expression;
mod fill;
mod holt_winters;
mod indicator;
mod key;
mod math;
mod transform;

pub(crate) use self::{
    aggregate::{
        AggregateFunction, ColumnReduction, GroupAggregator, PartialCells, ResultTimestamp,
    },
    date_part::DatePart,
    expression::{CaseArm, CaseExpression, ColumnExpression, EmptyInput},
    fill::{FillStrategy, fill},
    holt_winters::{ForecastArguments, HoltWintersModel, ModelFit, WindowObservation},
    indicator::{IndicatorFormula, TechnicalIndicator, WarmUp},
    math::MathFunction,
    transform::{SeriesTransform, SeriesTransformer, ValueTime},
};
use quorate_protocol::{point::Value, schema::FieldType};

use crate::error::Error;

/// An integer result does not fit its type. InfluxDB lets it wrap around, which silently gives a
/// wrong number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "integer overflow: the result of {operation} exceeds the type {}; compute with floats, as in field::float",
    .kind.name()
)]
pub(crate) struct ArithmeticOverflow {
    operation: &'static str,
    kind: FieldType,
}

impl From<ArithmeticOverflow> for Error {
    fn from(overflow: ArithmeticOverflow) -> Self {
        Self::statement(overflow.to_string())
    }
}

pub(crate) const fn is_number(kind: FieldType) -> bool {
    matches!(kind, FieldType::Float | FieldType::Integer | FieldType::Unsigned)
}

/// The value of a computed float, which is null unless the float is finite.
fn finite(value: f64) -> Option<Value> {
    value.is_finite().then_some(Value::Float(value))
}

/// Converts the exact result of an operation to an integer type, and fails if it does not fit.
fn fitted(
    value: i128,
    kind: FieldType,
    operation: &'static str,
) -> Result<Value, ArithmeticOverflow> {
    let value = match kind {
        FieldType::Unsigned => value.try_into().map(Value::Unsigned),
        _ => value.try_into().map(Value::Integer),
    };
    value.map_err(|_| ArithmeticOverflow { operation, kind })
}

#[cfg(test)]
pub(crate) mod tests;
