//! Tests of the operators, and of the columns under them.
//!
//! Invariant: an expected value is written down, or comes from a naive model that shares no code
//! with the operator.

use proptest::test_runner::{Config, RngSeed};
use quorate_protocol::{batch::Values, point::Value};

use crate::column::{Column, ColumnElement, RowFrame};

mod aggregates;
mod expressions;
mod frames;
mod sequences;

pub(crate) fn seeded() -> Config {
    let cases = if std::env::var_os("QUORATE_SOAK").is_some() { 20_000 } else { 100 };
    Config { cases, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}

fn full<T: ColumnElement>(values: &[T]) -> Column {
    T::wrap(values.to_vec()).into()
}

fn sparse<T: ColumnElement>(values: &[Option<T>]) -> Column {
    Column::collect(values.iter().cloned())
}

fn texts(values: &[&'static str]) -> Column {
    Values::String(values.iter().map(|text| (*text).into()).collect()).into()
}

fn frame(times: &[i64], columns: impl Into<Vec<Column>>) -> RowFrame {
    RowFrame { times: times.to_vec(), columns: columns.into() }
}

/// The times and the numbers of a frame's first column.
fn numbers(frame: &RowFrame) -> Vec<(i64, Option<f64>)> {
    let number = |row| frame.columns[0].value(row).as_ref().and_then(Value::as_f64);
    frame.times.iter().enumerate().map(|(row, time)| (*time, number(row))).collect()
}
