//! `fill()`: rows for the windows that have no values.
//!
//! Invariant: only a window without a row is filled. A row whose value is null, such as the
//! deviation of a single value, stays null, and `fill(previous)` repeats that null.

use bytes::Bytes;
use quorate_protocol::{point::Value, schema::FieldType};

use super::{finite, key::distance};
use crate::column::{Column, RowFrame};

/// The value that a window without values gets.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum FillStrategy {
    /// Null.
    Null,
    /// The value of the nearest row that comes before it in the answer.
    Previous,
    /// The value on the straight line between the nearest rows on both sides. Only numbers have
    /// one, and the columns beside a selector stay null.
    Linear,
    /// A number, converted to the type of the column. As in InfluxDB, strings get `""` and booleans
    /// `false`.
    Value(Value),
}

/// A frame with one row for each of `starts`. The frame has at most one row for each window, in the
/// same order as `starts`, which may ascend or descend. Rows at other times are dropped.
#[must_use]
pub(crate) fn fill(frame: RowFrame, starts: &[i64], fill: &FillStrategy) -> RowFrame {
    if frame.times == starts {
        return frame;
    }
    let rows = rows_at(&frame.times, starts);
    let columns = frame.columns.into_iter().enumerate().map(|(number, column)| match fill {
        FillStrategy::Previous => previous(&column, &rows),
        FillStrategy::Linear if number == 0 => linear(&column, &rows),
        FillStrategy::Null | FillStrategy::Linear => column.take(&rows),
        FillStrategy::Value(value) => constant(column, &rows, value),
    });
    RowFrame { times: starts.to_vec(), columns: columns.collect() }
}

/// Marks a window that has no row. [`Column::take`] turns this index into null.
const NO_ROW: usize = usize::MAX;

/// Returns the index of each window's row.
fn rows_at(times: &[i64], starts: &[i64]) -> Vec<usize> {
    let descends = |times: &[i64]| times.first() > times.last();
    let descending = descends(starts) || descends(times);
    let mut rows = times.iter().enumerate().peekable();
    let row_at = |start: &i64| {
        let is_passed = |time: &i64| if descending { time > start } else { time < start };
        while rows.next_if(|(_, time)| is_passed(time)).is_some() {}
        rows.next_if(|(_, time)| *time == start).map_or(NO_ROW, |(row, _)| row)
    };
    starts.iter().map(row_at).collect()
}

fn previous(column: &Column, rows: &[usize]) -> Column {
    let latest = rows.iter().scan(NO_ROW, |latest, row| {
        *latest = if *row == NO_ROW { *latest } else { *row };
        Some(*latest)
    });
    column.take(&latest.collect::<Vec<_>>())
}

fn constant(mut column: Column, rows: &[usize], value: &Value) -> Column {
    let kind = column.kind();
    // Append the fill value as an extra row. `NO_ROW` exceeds every index, so `min` maps it to that
    // row.
    let filler = column.len();
    column.push(match kind {
        FieldType::Boolean => Some(Value::Boolean(false)),
        FieldType::String => Some(Value::String(Bytes::new())),
        _ => Column::constant(value, 1).cast(kind).value(0),
    });
    column.take(&rows.iter().map(|row| filler.min(*row)).collect::<Vec<_>>())
}

fn linear(column: &Column, rows: &[usize]) -> Column {
    let mut filled = Column::new(column.kind());
    let mut before = None;
    for (window, row) in rows.iter().enumerate().filter(|(_, row)| **row != NO_ROW) {
        let after = column.value(*row);
        let steps = window - filled.len() + 1;
        for step in 1..steps {
            let ends = before.as_ref().zip(after.as_ref());
            filled.push(ends.and_then(|(from, to)| interpolate(from, to, step, steps)));
        }
        filled.push(after.clone());
        before = after;
    }
    (filled.len()..rows.len()).for_each(|_| filled.push(None));
    filled
}

/// The value after `step` of `steps` equal steps. For integers, the fraction is cut off.
fn interpolate(from: &Value, to: &Value, step: usize, steps: usize) -> Option<Value> {
    let value = distance(from, to) / steps as f64 * step as f64 + from.as_f64()?;
    match from {
        Value::Integer(_) => Some(Value::Integer(value as i64)),
        Value::Unsigned(_) => Some(Value::Unsigned(value as u64)),
        _ => finite(value),
    }
}
