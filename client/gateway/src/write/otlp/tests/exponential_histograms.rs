//! Exponential histograms, against the values that their sender has recorded.

use proptest::prelude::*;
use serde_json::json;

use super::*;

const DELTA: i32 = 1;
const CUMULATIVE: i32 = 2;

/// The buckets in which an SDK counts these positive values.
fn buckets(scale: i32, values: impl Iterator<Item = f64>) -> Option<Buckets> {
    let index = |value: f64| (value.log2() * 2_f64.powi(scale)).ceil() as i32 - 1;
    let indexes: Vec<_> = values.map(index).collect();
    let offset = *indexes.iter().min()?;
    let mut bucket_counts = vec![0; (indexes.iter().max()? - offset + 1) as usize];
    for index in indexes {
        bucket_counts[(index - offset) as usize] += 1;
    }
    Some(Buckets { offset, bucket_counts })
}

fn recorded(scale: i32, values: &[f64]) -> ExponentialPoint {
    ExponentialPoint {
        time: 5,
        count: values.len() as u64,
        scale,
        zero_count: values.iter().filter(|value| **value == 0.0).count() as u64,
        positive: buckets(scale, values.iter().copied().filter(|value| *value > 0.0)),
        negative: buckets(scale, values.iter().map(|value| -value).filter(|value| *value > 0.0)),
        ..Default::default()
    }
}

fn metric(aggregation_temporality: i32, data_points: Vec<ExponentialPoint>) -> Metric {
    let exponential = Some(Exponential { data_points, aggregation_temporality });
    Metric { name: "m".to_owned(), exponential, ..Default::default() }
}

/// The bounds and the cumulative counts of the only row.
fn stored(temporality: i32, points: Vec<ExponentialPoint>) -> Vec<(f64, usize)> {
    let [line] = outcome(vec![metric(temporality, points)]).lines.try_into().unwrap();
    let fields = line.split(' ').nth(1).unwrap().split(',');
    let parse = |field: &str| {
        let (bound, count) = field.split_once('=')?;
        bound.parse::<f64>().ok().zip(count.parse().ok())
    };
    let mut buckets: Vec<_> = fields.filter_map(parse).collect();
    buckets.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    buckets
}

#[test]
fn the_bounds_depend_on_neither_the_scale_nor_the_values() {
    let bounds = |temporality, scale, values: &[f64]| -> Vec<f64> {
        let buckets = stored(temporality, vec![recorded(scale, values)]);
        buckets.into_iter().map(|(bound, _)| bound).collect()
    };
    let expected = bounds(CUMULATIVE, 20, &[0.3]);
    assert_eq!(expected.len(), 243);
    assert_eq!(
        [expected[0], expected[1], expected[241]],
        [0.0, 1.0 / 1_048_576.0, 1_099_511_627_776.0]
    );
    assert!(expected[1..242].windows(2).all(|pair| (1.189..1.19).contains(&(pair[1] / pair[0]))));

    assert_eq!(bounds(CUMULATIVE, 2, &[1e-30, 5.0, 1e30]), expected);
    assert_eq!(bounds(CUMULATIVE, 0, &[]), expected);
    assert_eq!(bounds(DELTA, -3, &[7.0]), expected);
    assert_eq!(bounds(CUMULATIVE, 3, &[-7.0]).len(), 484);
    // The counts at the three bounds between 4 and 8 are unknown.
    assert_eq!(bounds(CUMULATIVE, 0, &[7.0]).len(), 240);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Exact counts cannot fall when the sender lowers its scale.
    #[test]
    fn every_stored_count_is_exact_also_for_colliding_streams(
        scales in [-10..6, -10..6],
        values in prop::collection::vec((-1..=1, -30.0..50.0_f64), 2..12),
    ) {
        let values: Vec<_> = values.iter().map(|(sign, power)| f64::from(*sign) * power.exp2()).collect();
        let (one, other) = values.split_at(values.len() / 2);
        let attributes = vec![attribute("empty", "")];
        let two = vec![
            recorded(scales[0], one),
            ExponentialPoint { attributes, ..recorded(scales[1], other) },
        ];
        for points in [vec![recorded(scales[0], &values)], two] {
            let buckets = stored(CUMULATIVE, points);
            prop_assert_eq!(buckets.last(), Some(&(f64::INFINITY, values.len())));
            for (bound, count) in buckets {
                let expected = values.iter().filter(|value| **value <= bound).count();
                prop_assert_eq!(count, expected, "at {}", bound);
            }
        }
    }
}

#[test]
fn the_zero_bucket_counts_at_the_first_bound_that_reaches_its_threshold() {
    let first = |temporality, zero_threshold, values: &[f64]| {
        let point = ExponentialPoint { zero_threshold, ..recorded(2, values) };
        let buckets = stored(temporality, vec![point]);
        let filled = buckets.iter().find(|(_, count)| *count > 0).unwrap();
        (buckets[0].0, filled.0)
    };
    for (threshold, bound) in
        [(1.0, 1.0), (0.9, 1.0), (1e-9, 0.5_f64.powi(20)), (1e20, f64::INFINITY)]
    {
        assert_eq!(first(CUMULATIVE, threshold, &[0.0]), (bound, bound));
        assert_eq!(first(DELTA, threshold, &[0.0]), (0.0, bound));
    }
    for threshold in [0.0, -1.0, f64::NAN, 0.5_f64.powi(128)] {
        assert_eq!(first(CUMULATIVE, threshold, &[0.0]), (0.0, 0.0));
    }
    // An empty zero bucket hides no bound.
    assert_eq!(first(CUMULATIVE, 1.0, &[4.0]), (0.0, 4.0));

    // The bucket reaches as far below zero as above it.
    let point = ExponentialPoint { zero_threshold: 0.9, ..recorded(2, &[-4.0, 0.0]) };
    let buckets = stored(CUMULATIVE, vec![point]);
    assert!(buckets.windows(2).any(|pair| pair == [(-1.0, 1), (1.0, 2)]), "{buckets:?}");
}

#[test]
fn the_markers_are_fields_of_a_stored_point() {
    let [line] = outcome(vec![metric(DELTA, vec![recorded(0, &[])])]).lines.try_into().unwrap();
    for marker in exponential::MARKER_FIELDS {
        assert!(line.contains(&format!(",{marker}=0,")), "{marker}");
    }
}

#[test]
fn json_gives_the_same_row_as_protobuf() {
    let point = ExponentialPoint {
        attributes: vec![attribute("a", "b")],
        sum: Some(-2.5),
        min: Some(-3.0),
        max: Some(0.5),
        zero_threshold: 0.001,
        ..recorded(-1, &[0.0, 0.01, 0.5, -3.0])
    };
    let expected = outcome(vec![metric(DELTA, vec![point])]);
    let totals = r#"count=4,max=0.5,min=-3,otel_temporality="delta",sum=-2.5 5"#;
    assert!(expected.lines[0].starts_with("m,a=b +Inf=4,") && expected.lines[0].ends_with(totals));

    let point = json!({
        "attributes": [{ "key": "a", "value": { "stringValue": "b" } }],
        "timeUnixNano": "5", "count": "4", "sum": -2.5, "min": -3, "max": 0.5, "scale": -1,
        "zeroCount": "1", "zeroThreshold": 0.001,
        "positive": { "bucketCounts": ["1", 0, 0, "1"], "offset": -4 },
        "negative": { "bucketCounts": ["1"] },
    });
    let data = json!({ "aggregationTemporality": DELTA, "dataPoints": [point] });
    let metrics = json!([{ "name": "m", "exponentialHistogram": data }]);
    let text = json!({ "resourceMetrics": [{ "scopeMetrics": [{ "metrics": metrics }] }] });
    let body = json::pack(text.to_string().as_bytes(), &MemoryBudget::new(1 << 20)).unwrap();
    assert_eq!(map(&body.bytes).unwrap(), expected);
}

#[test]
fn extreme_scales_and_offsets_keep_their_count() {
    for scale in [i32::MIN, -10, 20, i32::MAX] {
        for offset in [i32::MIN, -1, i32::MAX] {
            let buckets = Some(Buckets { offset, bucket_counts: vec![1, 1] });
            let empty = recorded(scale, &[]);
            let point = ExponentialPoint { positive: buckets.clone(), negative: buckets, ..empty };
            assert_eq!(stored(CUMULATIVE, vec![point]).last(), Some(&(f64::INFINITY, 4)));
        }
    }
}

/// A point of a few bytes has hundreds of fields, which are new in each measurement.
#[test]
fn batches_are_cut_by_the_fields_of_their_histograms() {
    let named = |at| Metric { name: format!("m{at}"), ..metric(DELTA, vec![recorded(0, &[])]) };
    let outcome = outcome((0..120).map(named).collect());
    assert!(outcome.batches.len() > 1, "{:?}", outcome.batches);
}
