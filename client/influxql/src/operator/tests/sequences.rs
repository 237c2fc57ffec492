//! Transformations and `fill()`, which depend on the order of rows.

use quorate_protocol::point::Value;

use super::{frame, full, sparse, texts};
use crate::{
    column::RowFrame,
    operator::{FillStrategy, SeriesTransform, SeriesTransformer, fill},
};

/// Transforms a frame, and checks that the result is the same wherever the frame is cut.
fn transformed(transform: SeriesTransform, input: &RowFrame) -> RowFrame {
    let cut_at = |cut| {
        let mut transformer = SeriesTransformer::new(transform);
        let mut result = RowFrame::default();
        for piece in [input.slice(0..cut), input.slice(cut..input.len())] {
            result.append(transformer.push(&piece.times, &piece.columns[0], &[]).unwrap());
        }
        result
    };
    (1..input.len()).for_each(|cut| assert_eq!(cut_at(cut), cut_at(0), "cut at {cut}"));
    cut_at(0)
}

#[test]
fn transformations_skip_nulls_and_do_not_depend_on_frames() {
    let input = frame(&[0, 2, 4, 6, 8], [sparse(&[Some(1_i64), None, Some(9), Some(3), Some(4)])]);
    let derivative = |non_negative| SeriesTransform::Derivative { unit: 2, non_negative };
    for (transform, times, column) in [
        (derivative(false), &[4, 6, 8][..], full(&[4.0, -6.0, 1.0])),
        (derivative(true), &[4, 8][..], full(&[4.0, 1.0])),
        (
            SeriesTransform::Difference { non_negative: false },
            &[4, 6, 8][..],
            full(&[8_i64, -6, 1]),
        ),
        (SeriesTransform::Difference { non_negative: true }, &[4, 8][..], full(&[8_i64, 1])),
        (SeriesTransform::CumulativeSum, &[0, 4, 6, 8][..], full(&[1_i64, 10, 13, 17])),
        (SeriesTransform::MovingAverage(2), &[4, 6, 8][..], full(&[5.0, 6.0, 3.5])),
        (SeriesTransform::Elapsed { unit: 2 }, &[4, 6, 8][..], full(&[2_i64, 1, 1])),
    ] {
        assert_eq!(transformed(transform, &input), frame(times, [column]), "{transform:?}");
    }
}

#[test]
fn a_derivative_follows_the_stream_and_takes_the_first_row_of_a_time() {
    let input = frame(&[9, 7, 7, 6], [full(&[u64::MAX, u64::MAX - 4, 0, u64::MAX - 3])]);
    let derivative = SeriesTransform::Derivative { unit: 1, non_negative: false };
    assert_eq!(transformed(derivative, &input), frame(&[7, 6], [full(&[-2.0, 1.0])]));
}

#[test]
fn a_moving_average_forgets_a_huge_value() {
    let input = frame(&[1, 2, 3], [full(&[1e20, 1.0, 2.0])]);
    let averages = transformed(SeriesTransform::MovingAverage(2), &input);
    assert_eq!(averages.columns[0].value(1), Some(Value::Float(1.5)));
}

#[test]
fn windows_without_rows_are_filled_in_both_directions() {
    let starts = [0, 1, 2, 3, 4, 5];
    let input = frame(&[1, 4], [full(&[2_i64, 9])]);
    for (how, expected) in [
        (FillStrategy::Null, [None, Some(2_i64), None, None, Some(9), None]),
        (FillStrategy::Previous, [None, Some(2), Some(2), Some(2), Some(9), Some(9)]),
        (FillStrategy::Linear, [None, Some(2), Some(4), Some(6), Some(9), None]),
        (FillStrategy::Value(Value::Float(1.5)), [1, 2, 1, 1, 9, 1].map(Some)),
    ] {
        assert_eq!(fill(input.clone(), &starts, &how), frame(&starts, [sparse(&expected)]));
    }
    let descending =
        fill(frame(&[9, 2], [texts(&["late", "x"])]), &[3, 2, 1], &FillStrategy::Previous);
    assert_eq!(descending.columns, [texts(&["x"]).take(&[1, 0, 0])]);
}

#[test]
fn a_row_that_is_null_is_not_filled() {
    let input = frame(&[0], [sparse::<f64>(&[None])]);
    let filled = fill(input, &[0, 1], &FillStrategy::Value(Value::Integer(7)));
    assert_eq!(filled.columns, [sparse(&[None, Some(7.0)])]);
}
