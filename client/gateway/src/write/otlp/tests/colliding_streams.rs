//! Different streams that get the same tags, and replicas that send the same stream.

use serde_json::json;

use super::*;

const DELTA: i32 = 1;
const CUMULATIVE: i32 = 2;

fn at(time: u64, value: i64, attributes: &[KeyValue]) -> NumberPoint {
    NumberPoint { time, as_int: Some(value), attributes: attributes.to_vec(), ..Default::default() }
}

fn sum(aggregation_temporality: i32, data_points: Vec<NumberPoint>) -> Metric {
    let sum = Some(Numbers { data_points, aggregation_temporality, is_monotonic: true });
    Metric { name: "m".to_owned(), sum, ..Default::default() }
}

/// An attribute that gives no tag.
fn empty() -> [KeyValue; 1] {
    [attribute("coupon", "")]
}

#[test]
fn sums_that_differ_in_an_empty_attribute_or_a_type_are_added_up() {
    let list = |value: Any| Any::List(List { values: vec![value.into()] });
    let cases = [
        (vec![], empty().to_vec(), "m"),
        (vec![], vec![attribute("a", AnyValue::default())], "m"),
        (vec![attribute("a", "200")], vec![attribute("a", Any::Integer(200))], "m,a=200"),
        (vec![attribute("a", Any::Double(1.0))], vec![attribute("a", Any::Integer(1))], "m,a=1"),
        (
            vec![attribute("a", list(Any::Double(1.0)))],
            vec![attribute("a", list(Any::Integer(1)))],
            "m,a=[1]",
        ),
    ];
    for (one, other, series) in cases {
        let outcome = outcome(vec![sum(CUMULATIVE, vec![at(5, 100, &one), at(5, 7, &other)])]);
        assert_eq!(outcome.lines, [format!("{series} counter=107 5")]);
        assert_eq!((outcome.refused, outcome.left_out), (0, 0));
    }
}

#[test]
fn json_keeps_bytes_descriptions_and_schemas_apart() {
    let scope = |value: &str, description: &str, url: &str| {
        let attributes = json!([{ "key": "a", "value": { value: "AQI=" } }]);
        let points = json!([{ "timeUnixNano": 5, "asInt": 1, "attributes": attributes }]);
        let metric =
            json!({ "name": "m", "description": description, "sum": { "dataPoints": points } });
        json!({ "schemaUrl": url, "metrics": [metric] })
    };
    let scopes = [
        scope("stringValue", "", ""),
        scope("bytesValue", "", ""),
        scope("stringValue", "orders", ""),
        scope("stringValue", "", "https://example.com/1"),
    ];
    let text = json!({ "resourceMetrics": [{ "scopeMetrics": scopes }] }).to_string();
    let body = json::pack(text.as_bytes(), &MemoryBudget::new(1 << 20)).unwrap();
    assert_eq!(map(&body.bytes).unwrap().lines, [r"m,a=AQI\= gauge=4 5"]);
}

/// A request with a stream for each list of times and values. They differ in an empty attribute.
fn of_streams(temporality: i32, streams: &[&[(u64, i64)]]) -> Outcome {
    let mut all = Request::default();
    for (number, points) in streams.iter().enumerate() {
        let own = [attribute("host", "db"), attribute(&number.to_string(), "")];
        let points = points.iter().map(|(time, value)| at(*time, *value, &own)).collect();
        let one = request(&[], Scope::default(), vec![sum(temporality, points)]);
        all.resource_metrics.extend(one.resource_metrics);
    }
    map_request(&all)
}

#[test]
fn successive_points_stay_apart_and_a_repeated_point_counts_once() {
    let outcome = of_streams(CUMULATIVE, &[&[(5, 100), (6, 110), (5, 100)], &[(5, 7), (6, 8)]]);
    assert_eq!(outcome.lines, ["m,host=db counter=107 5", "m,host=db counter=118 6"]);

    // The order of its attributes does not make another stream.
    let a = attribute("a", "1");
    let b = attribute("b", "2");
    let points = vec![at(5, 7, &[a.clone(), b.clone()]), at(5, 7, &[b, a])];
    let lines = self::outcome(vec![sum(CUMULATIVE, points)]).lines;
    assert_eq!(lines, ["m,a=1,b=2 counter=7 5"]);
}

/// The row and the number of refused points for replicas that send these starts and values.
fn of_replicas(temporality: i32, points: &[(u64, i64)]) -> (String, usize) {
    let replica = |&(start, value): &(u64, i64)| {
        let metric = sum(temporality, vec![NumberPoint { start, ..at(5, value, &[]) }]);
        request(&[attribute("service", "shop")], Scope::default(), vec![metric]).encode_to_vec()
    };
    let outcome = map(&points.iter().flat_map(replica).collect::<Vec<_>>()).unwrap();
    let [line] = outcome.lines.try_into().unwrap();
    (line.split([' ', ',']).nth(2).unwrap().to_owned(), outcome.refused)
}

#[test]
fn a_point_with_another_value_or_start_is_no_repetition() {
    for (temporality, points, field, refused) in [
        (DELTA, &[(1, 3), (1, 5)][..], "gauge=8", 0),
        (DELTA, &[(1, 3), (1, 5), (1, 3), (1, 5)], "gauge=8", 0),
        (DELTA, &[(1, 3), (1, 3)], "gauge=3", 0),
        (DELTA, &[(1, 3), (2, 3)], "gauge=6", 0),
        (CUMULATIVE, &[(1, 100), (2, 7), (1, 100)], "counter=107", 0),
        (CUMULATIVE, &[(1, 99), (1, 100)], "counter=100", 1),
    ] {
        assert_eq!(of_replicas(temporality, points), (field.to_owned(), refused), "{points:?}");
    }
}

#[test]
fn delta_histograms_of_replicas_are_added_up() {
    let replica = |bucket_counts| {
        let explicit_bounds = vec![1.0];
        HistogramPoint { time: 5, count: 3, bucket_counts, explicit_bounds, ..Default::default() }
    };
    let data_points = vec![replica(vec![1, 2]), replica(vec![3, 0]), replica(vec![1, 2])];
    let histogram = Some(Histogram { data_points, aggregation_temporality: DELTA });
    let outcome = outcome(vec![Metric { name: "m".to_owned(), histogram, ..Default::default() }]);
    assert_eq!(outcome.lines, [r#"m +Inf=6,1=4,count=6,otel_temporality="delta" 5"#]);
}

#[test]
fn a_gauge_that_a_later_value_replaces_is_named() {
    let stored = |values: [f64; 2]| {
        let outcome = outcome(values.map(|value| gauge("m", number(value))).into());
        (outcome.lines, outcome.refused)
    };
    assert_eq!(stored([5.0, 3.0]), (vec!["m gauge=3 5".to_owned()], 1));
    assert_eq!(stored([f64::NAN; 2]), (vec!["m value_bits=9221120237041090560i 5".to_owned()], 0));
}

#[test]
fn totals_of_different_times_never_fall_and_deltas_count_once() {
    let streams: [&[(u64, i64)]; 3] = [&[(1, 100), (4, 110)], &[(2, 7), (5, 8)], &[(4, 1_000)]];
    let totals = [(1107, 1), (1107, 2), (1117, 4), (1118, 5)];
    let expected = totals.map(|(total, time)| format!("m,host=db counter={total} {time}"));
    assert_eq!(of_streams(CUMULATIVE, &streams).lines, expected);

    let deltas = [(100, 1), (1110, 4), (7, 2), (8, 5)];
    let expected = deltas
        .map(|(delta, time)| format!(r#"m,host=db gauge={delta},otel_temporality="delta" {time}"#));
    assert_eq!(of_streams(DELTA, &streams).lines, expected);
}

#[test]
fn a_stream_counts_only_between_its_start_and_its_end() {
    let points = vec![
        at(1, 100, &[]),
        NumberPoint { start: 2, ..at(3, 7, &empty()) },
        NumberPoint { flags: 1, ..at(4, 0, &[]) },
        NumberPoint { flags: 1, ..at(5, 0, &empty()) },
    ];
    let expected = [
        "m counter=100 1",
        "m counter=107,start_time_unix_nano=2i 3",
        "m counter=7,start_time_unix_nano=2i 4",
        r#"m otel_flags="no_recorded_value" 5"#,
    ];
    assert_eq!(outcome(vec![sum(CUMULATIVE, points)]).lines, expected);
}

#[test]
fn streams_meet_across_batches() {
    let mut points = vec![at(5, 100, &[])];
    points.extend((0..5_100).map(|id| at(5, 1, &[attribute("id", Any::Integer(id))])));
    points.push(at(5, 7, &empty()));
    let outcome = outcome(vec![sum(CUMULATIVE, points)]);
    assert!(outcome.batches.len() > 1, "{:?}", outcome.batches);
    assert_eq!((outcome.lines.len(), &outcome.lines[0][..]), (5_101, "m counter=107 5"));
}

#[test]
fn histograms_are_added_up_at_the_bounds_that_both_know() {
    let one = HistogramPoint {
        time: 5,
        count: 6,
        sum: Some(20.0),
        bucket_counts: vec![1, 2, 0, 3],
        explicit_bounds: vec![1.0, 2.0, 3.0],
        min: Some(0.5),
        max: Some(8.0),
        ..Default::default()
    };
    let twin = HistogramPoint { attributes: empty().to_vec(), max: Some(9.0), ..one.clone() };
    let coarse =
        HistogramPoint { bucket_counts: vec![3, 3], explicit_bounds: vec![2.0], ..twin.clone() };
    for (other, buckets) in [(twin, "1=2,2=6,3=6"), (coarse, "2=6")] {
        let outcome = outcome(vec![histogram("m", one.clone()), histogram("m", other)]);
        assert_eq!(outcome.lines, [format!("m +Inf=12,{buckets},count=12,max=9,min=0.5,sum=40 5")]);
    }
}

#[test]
fn of_colliding_gauges_the_same_one_is_stored_in_any_order_and_the_other_is_named() {
    let mut metrics = vec![
        gauge("m", at(5, 100, &[])),
        gauge("m", at(5, 7, &empty())),
        gauge("m", at(6, 8, &empty())),
        gauge("equal", at(5, 1, &[])),
        gauge("equal", at(5, 1, &empty())),
    ];
    let forward = outcome(metrics.clone());
    metrics.reverse();
    assert_eq!(outcome(metrics), forward);

    assert_eq!((forward.lines.len(), forward.refused), (3, 1), "{forward:?}");
    assert!(forward.reasons.starts_with("metric m: data points whose"), "{}", forward.reasons);
    for line in ["equal gauge=1 5", "m gauge=8 6"] {
        assert!(forward.lines.iter().any(|stored| stored == line), "{forward:?}");
    }
}

#[test]
fn sums_of_different_units_are_not_added_up() {
    let in_unit =
        |unit: &str| Metric { unit: unit.to_owned(), ..sum(CUMULATIVE, vec![at(5, 7, &[])]) };
    let outcome = outcome(vec![in_unit("s"), in_unit("ms")]);
    assert_eq!((outcome.lines, outcome.refused), (vec!["m counter=7 5".to_owned()], 1));
}

#[test]
fn the_search_reserves_its_memory() {
    let points = (1..=1_000).flat_map(|time| [at(time, 1, &[]), at(time, 1, &empty())]).collect();
    let body = request(&[], Scope::default(), vec![sum(DELTA, points)]).encode_to_vec();
    let refusal = streams::search(&body, &MemoryBudget::new(256 << 10)).unwrap_err();
    assert_eq!(refusal.status.as_u16(), 413);

    let memory_budget = MemoryBudget::new(4 << 20);
    let verdicts = streams::search(&body, &memory_budget).unwrap();
    assert!(memory_budget.max_additional_bytes() < (4 << 20) - 100_000);
    drop(verdicts);
    assert_eq!(memory_budget.max_additional_bytes(), 4 << 20);
}
