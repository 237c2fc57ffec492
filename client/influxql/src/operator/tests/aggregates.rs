//! Aggregates and selectors.

use std::collections::BTreeMap;

use proptest::prelude::*;
use quorate_protocol::{aggregate::Partial, point::Value, select::Grid};

use super::{frame, full, numbers, seeded, sparse, texts};
use crate::{
    column::{Column, RowFrame},
    operator::{
        AggregateFunction, ColumnReduction, GroupAggregator, PartialCells, ResultTimestamp,
    },
};

const GRID: Grid = Grid::new(10, 0);

fn whole(
    aggregate: AggregateFunction,
    times: &[i64],
    column: &Column,
    beside: &[&Column],
) -> RowFrame {
    let mut aggregator = GroupAggregator::new(aggregate, column.kind(), None, beside.len());
    aggregator.push(times, column, beside);
    aggregator.finish(ResultTimestamp::Point).unwrap()
}

fn value_of(aggregate: AggregateFunction, column: &Column) -> Option<Value> {
    let times: Vec<i64> = (0..).take(column.len()).collect();
    whole(aggregate, &times, column, &[]).columns[0].value(0)
}

/// The results for the points of one window, by sorting.
fn model(aggregate: AggregateFunction, mut points: Vec<(i64, i64)>) -> Vec<Option<f64>> {
    points.sort_by_key(|(time, value)| (*value, *time));
    let values: Vec<f64> = points.iter().map(|point| point.1 as f64).collect();
    let len = values.len();
    let sum = values.iter().sum::<f64>();
    let mean = sum / len as f64;
    let mut different = values.clone();
    different.dedup();

    vec![Some(match aggregate {
        AggregateFunction::Count => len as f64,
        AggregateFunction::Sum => sum,
        AggregateFunction::Mean => mean,
        AggregateFunction::Min => values[0],
        AggregateFunction::Max => values[len - 1],
        AggregateFunction::Spread => values[len - 1] - values[0],
        AggregateFunction::First => {
            points.iter().min_by_key(|(time, value)| (*time, -value)).unwrap().1 as f64
        }
        AggregateFunction::Last => points.iter().max().unwrap().1 as f64,
        AggregateFunction::Median => (values[(len - 1) / 2] + values[len / 2]) / 2.0,
        AggregateFunction::Percentile(_) => values[(len * 3 + 2) / 4 - 1],
        AggregateFunction::CountDistinct => different.len() as f64,
        AggregateFunction::Stddev if len == 1 => return vec![None],
        AggregateFunction::Stddev => {
            (values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (len - 1) as f64)
                .sqrt()
        }
        _ => {
            points.sort_by_key(|(time, value)| (-value, *time));
            points.truncate(3);
            points.sort_by_key(|(time, _)| *time);
            return points.iter().map(|point| Some(point.1 as f64)).collect();
        }
    })]
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn aggregates_agree_with_a_model_in_any_order_and_from_partials(
        rows in prop::collection::vec((-25..25_i64, prop::option::weighted(0.8, -9..9_i64)), 0..80),
        piece in 1..40_usize,
        as_floats: bool,
    ) {
        use AggregateFunction::*;
        let typed = |value: i64| if as_floats { Value::Float(value as f64) } else { Value::Integer(value) };
        let mut windows = BTreeMap::<i64, Vec<(i64, i64)>>::new();
        for (time, value) in &rows {
            windows.entry(time.div_euclid(10) * 10).or_default().extend(value.map(|value| (*time, value)));
        }
        windows.retain(|_, points| !points.is_empty());
        let kind = typed(0).field_type();
        let top = Top { count: 3, keys: 0 };
        for aggregate in [Count, Sum, Mean, Min, Max, Spread, First, Last, Median, Percentile(75.0), CountDistinct, Stddev, top] {
            let mut aggregator = GroupAggregator::new(aggregate, kind, Some(GRID.into()), 0);
            for rows in rows.chunks(piece) {
                let (times, values): (Vec<_>, Vec<_>) = rows.iter().copied().unzip();
                aggregator.push(&times, &sparse(&values).cast(kind), &[]);
            }
            let mut result = aggregator.take_before(5, ResultTimestamp::Window(0)).unwrap();
            result.append(aggregator.finish(ResultTimestamp::Window(0)).unwrap());
            let expected = windows.iter().flat_map(|(start, points)| {
                model(aggregate, points.clone()).into_iter().map(move |value| (*start, value))
            });
            let expected: Vec<_> = expected.collect();
            prop_assert_eq!(result.len(), expected.len(), "{:?}", aggregate);
            for ((time, got), (start, wanted)) in numbers(&result).into_iter().zip(expected) {
                prop_assert_eq!(if aggregate == top { time.div_euclid(10) * 10 } else { time }, start);
                let is_close = got.zip(wanted).map_or(got == wanted, |(a, b)| (a - b).abs() < 1e-9);
                prop_assert!(is_close, "{aggregate:?} at {start}: {got:?}, not {wanted:?}");
            }
            if aggregate.takes_partials() {
                // One call gets partials and the other one rows, and both in the order of the
                // input.
                let reduction = ColumnReduction { aggregate, column: 0, kind, stamp: ResultTimestamp::Window(0) };
                let mut cells = PartialCells::default();
                let mut frames = [RowFrame::default(), RowFrame::default()];
                for rows in rows.chunks(piece) {
                    let partial = |(time, value): &(i64, Option<i64>)| Some((GRID.bounds(*time).0, Partial::one(*time, typed((*value)?))));
                    cells.add_partials((0, &reduction), &rows.iter().filter_map(partial).collect::<Vec<_>>());
                    let (times, values): (Vec<_>, Vec<_>) = rows.iter().copied().unzip();
                    cells.add_rows((1, &reduction), &GRID, &times, &sparse(&values).cast(kind));
                    if cells.is_merge_due() {
                        cells.merge();
                    }
                }
                cells.finish_onto(&mut frames, &[reduction, reduction], true).unwrap();
                prop_assert_eq!(frames, [result.clone(), result]);
            }
        }
    }
}

#[test]
fn integers_stay_exact_beyond_the_range_of_floats() {
    let big = (1_i64 << 53) + 1;
    assert_eq!(value_of(AggregateFunction::Sum, &full(&[big, 2])), Some(Value::Integer(big + 2)));
    assert_eq!(
        value_of(AggregateFunction::Spread, &full(&[big, big + 2])),
        Some(Value::Integer(2))
    );
    assert_eq!(
        value_of(AggregateFunction::Max, &full(&[1, u64::MAX])),
        Some(Value::Unsigned(u64::MAX))
    );
    assert_eq!(
        value_of(AggregateFunction::Sum, &full(&[i64::MAX, 9, -10])),
        Some(Value::Integer(i64::MAX - 1))
    );
    assert_eq!(
        value_of(AggregateFunction::Median, &full(&[i64::MIN, i64::MAX])),
        Some(Value::Float(0.0))
    );
    assert_eq!(
        value_of(AggregateFunction::Sum, &full(&[1e100, 1.0, -1e100])),
        Some(Value::Float(1.0))
    );
    assert_eq!(value_of(AggregateFunction::Sum, &full(&[f64::MAX, f64::MAX])), None);
}

#[test]
fn a_selector_keeps_the_time_and_the_columns_of_its_row() {
    let times = [4, 1, 2, 3];
    let values = full(&[7.0, 2.0, 7.0, 5.0]);
    let hosts = texts(&["a", "b", "c", "d"]);
    for (aggregate, time, value, host) in [
        (AggregateFunction::Max, 2, 7.0, "c"),
        (AggregateFunction::Min, 1, 2.0, "b"),
        (AggregateFunction::Last, 4, 7.0, "a"),
        (AggregateFunction::Percentile(50.0), 3, 5.0, "d"),
    ] {
        let expected = frame(&[time], [full(&[value]), texts(&[host])]);
        assert_eq!(whole(aggregate, &times, &values, &[&hosts]), expected, "{aggregate:?}");
    }
    assert!(whole(AggregateFunction::Percentile(1.0), &times, &values, &[]).is_empty());
    let last = whole(AggregateFunction::Last, &[1, 2, 2, 2], &texts(&["z", "a", "c", "b"]), &[]);
    assert_eq!(last, frame(&[2], [texts(&["c"])]));
}

#[test]
fn top_with_a_key_selects_each_key_at_most_once() {
    let times = [1, 2, 3, 4, 5, 6];
    let values = full(&[5_i64, 6, 1, 2, 9, 7]);
    let hosts = texts(&["a", "b", "c", "c", "a", "a"]);
    let top = whole(AggregateFunction::Top { count: 2, keys: 1 }, &times, &values, &[&hosts]);
    assert_eq!(top, frame(&[2, 5], [full(&[6_i64, 9]), texts(&["b", "a"])]));
    let bottom = whole(AggregateFunction::Bottom { count: 2, keys: 1 }, &times, &values, &[&hosts]);
    assert_eq!(bottom, frame(&[1, 3], [full(&[5_i64, 1]), texts(&["a", "c"])]));
}

#[test]
fn a_sample_is_some_of_the_rows_in_order() {
    let times: Vec<i64> = (0..1000).collect();
    let draw = || whole(AggregateFunction::Sample(20), &times, &full(&times), &[]);
    let sample = draw();
    assert_eq!(sample.len(), 20);
    assert!(sample.times.is_sorted_by(|one, next| one < next));
    assert_eq!(sample.columns, [full(&sample.times)]);
    assert_ne!(sample, draw());
}

#[test]
fn distinct_and_mode_count_values() {
    let words = texts(&["b", "a", "a", "b", "c"]);
    let distinct = whole(AggregateFunction::Distinct, &[1, 2, 3, 4, 5], &words, &[]);
    assert_eq!(distinct.columns, [texts(&["b", "a", "c"])]);
    assert_eq!(value_of(AggregateFunction::Mode, &words), Some(Value::String("b".into())));
    assert_eq!(
        value_of(AggregateFunction::Mode, &full(&[3.0, -1.0, 2.0])),
        Some(Value::Float(-1.0))
    );
}

#[test]
fn an_integral_is_cut_at_the_ends_of_windows_and_loses_no_area() {
    let times = [0, 5, 15, 35, 40];
    let values = full(&[0.0, 2.0, 4.0, 4.0, 0.0]);
    let integral = AggregateFunction::Integral { unit: 1 };
    let mut aggregator = GroupAggregator::new(integral, values.kind(), Some(GRID.into()), 0);
    aggregator.push(&times, &values, &[]);
    let expected = frame(&[0, 10, 30], [full(&[17.5, 37.5, 70.0])]);
    assert_eq!(aggregator.finish(ResultTimestamp::Window(0)).unwrap(), expected);
    assert_eq!(whole(integral, &times, &values, &[]).columns, [full(&[125.0])]);
    assert_eq!(value_of(integral, &full(&[3.0])), Some(Value::Float(0.0)));
}

#[test]
fn memory_is_reported_while_values_are_kept() {
    let times: Vec<i64> = (0..10_000).collect();
    let held = |aggregate| {
        let column = full(&times);
        let mut aggregator =
            GroupAggregator::new(aggregate, column.kind(), Some(Grid::new(1 << 20, 0).into()), 0);
        aggregator.push(&times, &column, &[]);
        let open = aggregator.bytes();
        aggregator.take_before(1 << 20, ResultTimestamp::Point).unwrap();
        assert!(aggregator.bytes() < 2000, "{aggregate:?}");
        open
    };
    for aggregate in [
        AggregateFunction::Median,
        AggregateFunction::Percentile(9.0),
        AggregateFunction::CountDistinct,
    ] {
        assert!(held(aggregate) >= 80_000, "{aggregate:?}");
    }
    for aggregate in [
        AggregateFunction::Mean,
        AggregateFunction::Max,
        AggregateFunction::Top { count: 3, keys: 0 },
    ] {
        assert!(held(aggregate) < 2000, "{aggregate:?}");
    }
}
