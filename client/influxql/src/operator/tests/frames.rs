//! Columns and frames.

use quorate_protocol::{point::Value, schema::FieldType};

use super::{frame, full, sparse, texts};
use crate::column::{Column, RowFrame};

#[test]
fn a_column_takes_on_the_type_that_holds_its_values() {
    let mut column = Column::nulls(FieldType::Float, 1);
    column.push(Some(Value::Integer(1)));
    assert_eq!(column, sparse(&[None, Some(1_i64)]));
    column.push(Some(Value::Float(0.5)));
    column.push(Some(Value::Unsigned(2)));
    column.extend(&texts(&["no number"]), 0..1);
    assert_eq!(column, sparse(&[None, Some(1.0), Some(0.5), Some(2.0), None]));
}

#[test]
fn a_join_pairs_the_rows_of_a_time_in_both_directions() {
    let a = frame(&[1, 2, 2], [full(&[1.0, 2.0, 2.0])]);
    let b = frame(&[2, 3], [full(&[4.0, 5.0])]);
    let left = sparse(&[Some(1.0), Some(2.0), Some(2.0), None]);
    let expected = frame(&[1, 2, 2, 3], [left, sparse(&[None, Some(4.0), None, Some(5.0)])]);
    assert_eq!(RowFrame::join(vec![a.clone(), b.clone()], false), expected);
    let mut reversed = vec![a, b];
    reversed.iter_mut().for_each(RowFrame::reverse);
    let joined = RowFrame::join(reversed, true);
    assert_eq!(joined.times, [3, 2, 2, 1]);
    assert_eq!(joined.columns[1], sparse(&[Some(5.0), Some(4.0), None, None]));
}

#[test]
fn sorting_is_stable_and_filters_drop_nulls() {
    let mut rows =
        frame(&[i64::MIN, 5, 0, 5], [sparse(&[Some(true), None, Some(false), Some(true)])]);
    assert_eq!(rows.filter(&rows.columns[0]).times, [i64::MIN, 5]);
    assert_eq!(rows.clone().without_empty_rows(1).times, [i64::MIN, 0, 5]);
    rows.keep_first(usize::MAX, true);
    assert_eq!(
        rows,
        frame(&[5, 5, 0, i64::MIN], [sparse(&[None, Some(true), Some(false), Some(true)])])
    );
}
