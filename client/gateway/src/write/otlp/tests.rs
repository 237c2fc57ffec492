//! Requests of both encodings, made by other code than the one that reads them, against what must
//! become of them.

use prost::Message;
use quorate_client::Point;

use super::*;
use crate::{
    encoding::protobuf::MalformedBody, http::memory_budget::MemoryBudget,
    write::batching::BatchSource,
};

mod answers;
mod cached_series;
mod colliding_streams;
mod encodings;
mod exponential_histograms;
mod hidden_attributes;
mod messages;

use messages::*;

/// What a request becomes: sorted lines, rows of each batch, data points that were left out, and
/// those that were refused, with reasons.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    lines: Vec<String>,
    batches: Vec<usize>,
    left_out: usize,
    refused: usize,
    reasons: String,
}

fn line(point: &Point) -> String {
    String::from_utf8_lossy(&point.to_line()).into_owned()
}

fn map(body: &[u8]) -> Result<Outcome, MalformedBody> {
    map_into(CachedBatch::default(), body).map(|(outcome, _)| outcome)
}

fn map_into(cached: CachedBatch, body: &[u8]) -> Result<(Outcome, BatchIntake), MalformedBody> {
    let body = Bytes::copy_from_slice(body);
    let memory_budget = MemoryBudget::new(1 << 30);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut mapping = runtime.block_on(map_rows(&body, None, &memory_budget, cached)).unwrap();
    let mut outcome = Outcome::default();
    while let Some(batch) = mapping.next_batch()? {
        outcome.batches.push(batch.rows());
        let points = batch.rows_iter().map(|(at, row, ..)| line(&batch.point(at, row).unwrap()));
        outcome.lines.extend(points);
        mapping.intake.give_back(batch);
    }
    outcome.lines.sort();
    outcome.left_out = mapping.intake.left_out;
    outcome.refused = mapping.intake.rejected.points;
    outcome.reasons = mapping.intake.rejected.reasons();
    Ok((outcome, mapping.intake))
}

fn outcome(metrics: Vec<Metric>) -> Outcome {
    map(&request(&[], Scope::default(), metrics).encode_to_vec()).unwrap()
}

fn number(value: f64) -> NumberPoint {
    NumberPoint { time: 5, as_double: Some(value), ..Default::default() }
}

fn gauge(name: &str, point: NumberPoint) -> Metric {
    let gauge = Some(Numbers { data_points: vec![point], ..Default::default() });
    Metric { name: name.to_owned(), gauge, ..Default::default() }
}

fn histogram(name: &str, point: HistogramPoint) -> Metric {
    let histogram = Some(Histogram { data_points: vec![point], ..Default::default() });
    Metric { name: name.to_owned(), histogram, ..Default::default() }
}

#[test]
fn numbers_become_a_gauge_or_a_counter() {
    let sum = |name: &str, aggregation_temporality, is_monotonic| {
        let point = NumberPoint { as_double: None, as_int: Some(7), start: 3, ..number(0.0) };
        let sum = Numbers { data_points: vec![point], aggregation_temporality, is_monotonic };
        Metric { name: name.to_owned(), sum: Some(sum), ..Default::default() }
    };
    let mut metrics =
        vec![gauge("a", number(1.5)), sum("b", 2, true), sum("c", 1, true), sum("d", 2, false)];
    metrics.extend([sum("e", 1, false), sum("f", 0, true)]);
    let expected = [
        "a gauge=1.5 5",
        "b counter=7,start_time_unix_nano=3i 5",
        // One that begins again each time does not only rise.
        r#"c gauge=7,otel_temporality="delta",start_time_unix_nano=3i 5"#,
        "d gauge=7,start_time_unix_nano=3i 5",
        "e gauge=7,start_time_unix_nano=3i 5",
        "f gauge=7,start_time_unix_nano=3i 5",
    ];
    assert_eq!(outcome(metrics).lines, expected);
}

#[test]
fn histograms_have_a_field_for_each_bucket() {
    let point = HistogramPoint {
        start: 3,
        time: 5,
        count: 10,
        sum: Some(12.5),
        bucket_counts: vec![1, 2, 3, 4],
        explicit_bounds: vec![0.05, 1.0, 1e21],
        min: Some(0.0),
        max: Some(9.0),
        ..Default::default()
    };
    let without_last =
        HistogramPoint { start: 0, bucket_counts: vec![1, 2, 3], sum: None, ..point.clone() };
    let without_any = HistogramPoint { time: 5, sum: Some(0.0), ..Default::default() };
    let one = HistogramPoint { bucket_counts: vec![4], ..without_any.clone() };
    let metrics = vec![
        histogram("a", point),
        histogram("b", without_last),
        histogram("c", without_any),
        histogram("d", one),
    ];

    let expected = [
        "a +Inf=10,0.05=1,1=3,1000000000000000000000=6,count=10,max=9,min=0,start_time_unix_nano=3i,sum=12.5 5",
        "b 0.05=1,1=3,1000000000000000000000=6,count=10,max=9,min=0 5",
        "c count=0,sum=0 5",
        "d +Inf=4,count=0,sum=0 5",
    ];
    assert_eq!(outcome(metrics).lines, expected);
}

#[test]
fn summaries_have_a_field_for_each_quantile() {
    let quantile = |quantile, value| Quantile { quantile, value };
    let quantile_values = vec![quantile(0.5, 3.0), quantile(0.99, 8.5), quantile(1.0, f64::NAN)];
    let point =
        SummaryPoint { time: 5, count: 2, sum: 11.5, quantile_values, ..Default::default() };
    let summary = Some(Summary { data_points: vec![point] });
    let metric = Metric { name: "rpc".to_owned(), summary, ..Default::default() };
    assert_eq!(outcome(vec![metric]).lines, ["rpc 0.5=3,0.99=8.5,count=2,sum=11.5 5"]);
}

#[test]
fn attributes_become_tags_and_the_nearest_counts() {
    let list = Any::List(List {
        values: vec!["a\"<".into(), Any::Integer(-1).into(), AnyValue::default()],
    });
    let map = Any::Map(Map {
        values: vec![
            attribute("z", Any::Double(1e21)),
            attribute("b", list.clone()),
            attribute("z", Any::Bool(false)),
        ],
    });

    let resource = [
        attribute("from", "resource"),
        attribute("otel.library.name", "resource"),
        attribute("host", "a"),
        attribute("gone", "x"),
        attribute("", "no key"),
    ];
    let scope = Scope {
        name: "lib".to_owned(),
        version: "1.2".to_owned(),
        attributes: vec![attribute("from", "scope"), attribute("also", "scope")],
    };
    let attributes = vec![
        attribute("from", "first"),
        attribute("from", "point"),
        attribute("gone", ""),
        attribute("b", Any::Bool(true)),
        attribute("d", Any::Double(0.5)),
        attribute("i", Any::Integer(200)),
        attribute("l", list),
        attribute("m", map),
        attribute("y", Any::Bytes(vec![1, 2])),
    ];

    let point = NumberPoint { attributes, ..number(1.0) };
    let metrics = vec![gauge("a", point), gauge("b", number(1.0))];
    let outcome = map_request(&request(&resource, scope, metrics));

    let expected = [
        r#"a,also=scope,b=true,d=0.5,exported_exported_from=scope,exported_from=resource,exported_gone=x,exported_otel.library.name=resource,from=point,host=a,i=200,l=["a\"\u003c"\,-1\,null],m={"b":["a\"\u003c"\,-1\,null]\,"z":false},otel.library.name=lib,otel.library.version=1.2,y=AQI\= gauge=1 5"#,
        "b,also=scope,exported_from=resource,exported_otel.library.name=resource,from=scope,gone=x,host=a,otel.library.name=lib,otel.library.version=1.2 gauge=1 5",
    ];
    assert_eq!(outcome.lines, expected);
}

fn map_request(request: &Request) -> Outcome {
    map(&request.encode_to_vec()).unwrap()
}

#[test]
fn a_data_point_that_cannot_be_stored_is_named_and_costs_no_other() {
    let tagged = |key: &str, value: &str| NumberPoint {
        attributes: vec![attribute(key, value)],
        ..number(1.0)
    };
    let bounds = HistogramPoint {
        time: 5,
        bucket_counts: vec![1, 2, 3],
        explicit_bounds: vec![1.0],
        ..Default::default()
    };
    let buckets = HistogramPoint {
        time: 5,
        bucket_counts: vec![1; 1_001],
        explicit_bounds: vec![1.0; 1_000],
        ..Default::default()
    };

    let cases = [
        (
            gauge("bad", NumberPoint { time: 0, ..number(1.0) }),
            "metric bad: a data point has no time",
        ),
        (
            gauge("bad", NumberPoint { time: u64::MAX, ..number(1.0) }),
            "metric bad: timestamp 9223372036854775807 ns is outside",
        ),
        (
            gauge("bad", NumberPoint { as_double: None, as_int: Some(i64::MAX), ..number(0.0) }),
            "metric bad: a float cannot hold the integer 9223372036854775807 exactly",
        ),
        (
            gauge("bad", tagged("a", &"x".repeat(70_000))),
            "metric bad: the attributes take more than 65535 bytes",
        ),
        (gauge("", number(1.0)), "metric : empty measurement"),
        (histogram("bad", bounds), "metric bad: a histogram must have as many buckets as bounds"),
        (histogram("bad", buckets), "metric bad: a data point has more than 1000 buckets"),
    ];

    for (bad, reason) in cases {
        let outcome =
            outcome(vec![gauge("before", number(1.0)), bad, gauge("behind", number(1.0))]);
        assert_eq!(outcome.lines, ["before gauge=1 5", "behind gauge=1 5"], "{reason}");
        assert_eq!((outcome.refused, outcome.left_out), (1, 0), "{reason}");
        assert!(outcome.reasons.contains(reason), "{} for {reason}", outcome.reasons);
    }
}

#[test]
fn a_data_point_without_a_value_is_left_out() {
    let nothing = NumberPoint { as_double: None, ..number(0.0) };
    let timeless = NumberPoint { flags: 1, time: 0, ..number(0.0) };
    let metrics = vec![
        gauge("a", nothing),
        gauge("a", timeless),
        Metric { name: "a".to_owned(), ..Default::default() },
    ];
    let outcome = outcome(metrics);
    assert_eq!((outcome.left_out, outcome.refused, outcome.lines.len()), (2, 0, 0));
}

#[test]
fn values_that_are_not_finite_are_stored_as_bits() {
    let infinite = Some(f64::INFINITY);
    let took =
        HistogramPoint { time: 5, count: 1, sum: infinite, max: infinite, ..Default::default() };
    let outcome = outcome(vec![
        gauge("a", NumberPoint { start: 3, ..number(f64::INFINITY) }),
        gauge("b", number(f64::NEG_INFINITY)),
        gauge("c", number(f64::NAN)),
        histogram("d", took),
    ]);

    let expected = [
        "a value_bits=9218868437227405312i 5",
        "b value_bits=-4503599627370496i 5",
        "c value_bits=9221120237041090560i 5",
        "d count=1,max_value_bits=9218868437227405312i,sum_value_bits=9218868437227405312i 5",
    ];
    assert_eq!(outcome.lines, expected);
    assert_eq!((outcome.left_out, outcome.refused), (0, 0));
}

#[test]
fn the_flag_for_no_recorded_value_is_stored_without_any_value() {
    let flagged = NumberPoint { flags: 1, start: 3, ..number(7.0) };
    let ended =
        HistogramPoint { time: 5, flags: 1, bucket_counts: vec![0; 3], ..Default::default() };
    let outcome = outcome(vec![gauge("a", flagged), histogram("b", ended)]);
    let expected = ["a", "b"].map(|name| format!(r#"{name} otel_flags="no_recorded_value" 5"#));
    assert_eq!(outcome.lines, expected);
    assert_eq!((outcome.left_out, outcome.refused), (0, 0));
}

#[test]
fn attributes_are_nested_so_deep_and_no_deeper() {
    let nested = |depth| {
        let value = (0..depth)
            .fold(AnyValue::from("x"), |value, _| Any::List(List { values: vec![value] }).into());
        let point = NumberPoint { attributes: vec![attribute("a", value)], ..number(1.0) };
        map(&request(&[], Scope::default(), vec![gauge("m", point)]).encode_to_vec())
    };
    let text = format!("m,a={}\"x\"{} gauge=1 5", "[".repeat(31), "]".repeat(31));
    assert_eq!(nested(31).unwrap().lines, [text]);
    assert!(nested(32).unwrap_err().to_string().contains("nested too deeply"));
}

/// In a list `<` is written in six bytes. What is made is no part of the body that was counted.
#[test]
fn text_that_is_made_for_attributes_is_bounded() {
    let long = "<".repeat(60_000);
    let list = || Any::List(List { values: vec![long.as_str().into()] });
    let lists = |count| (0..count).map(|n| attribute(&format!("a{n}"), list())).collect::<Vec<_>>();
    let on_point = |count| {
        let point = NumberPoint { attributes: lists(count), ..number(1.0) };
        map(&request(&[], Scope::default(), vec![gauge("m", point)]).encode_to_vec())
    };
    let on_resource = |count| {
        let metrics = vec![gauge("m", number(1.0))];
        map(&request(&lists(count), Scope::default(), metrics).encode_to_vec())
    };
    for outcome in [on_point(2), on_resource(2)] {
        assert_eq!(outcome.unwrap().refused, 1, "no series key is as long");
    }
    for outcome in [on_point(4), on_resource(4)] {
        let told = outcome.unwrap_err().to_string();
        assert!(told.contains("more than 1 MiB"), "{told}");
    }
    // Of one attribute no more is made than shows that it is too long.
    let values = (0..9).map(|n| attribute(&format!("{n}{long}"), "x")).collect();
    let attributes = vec![attribute("m", Any::Map(Map { values }))];
    let encoded = Resource { attributes }.encode_to_vec();
    let mut made = 0;
    attributes::read(&mut Vec::new(), &mut made, &encoded, 1).unwrap();
    assert!(made < 400_000, "{made} bytes");
}

/// Two bytes for each resource: they take neither memory nor a thread for long.
#[test]
fn empty_messages_are_read_a_batch_at_a_time() {
    let outcome = map(&b"\x0a\x00".repeat(400_000)).unwrap();
    assert_eq!((outcome.lines.len(), outcome.refused, outcome.left_out), (0, 0, 0));
    assert!(outcome.batches.len() > 2, "{:?}", outcome.batches);
}

/// A few bytes of a request can stand for much memory: tags that all points have, and fields that
/// no other point has.
#[test]
fn batches_are_cut_by_memory_too() {
    let resource = [attribute("long", &*"x".repeat(60_000))];
    let point = |at: i64| NumberPoint {
        attributes: vec![attribute("at", Any::Integer(at))],
        ..number(1.0)
    };
    let metrics = vec![Metric {
        name: "m".to_owned(),
        gauge: Some(Numbers { data_points: (0..300).map(point).collect(), ..Default::default() }),
        ..Default::default()
    }];
    let outcome = map_request(&request(&resource, Scope::default(), metrics));
    assert_eq!(outcome.lines.len(), 300);
    assert!(outcome.batches.iter().all(|rows| *rows < 150), "{:?}", outcome.batches);

    let other_bounds = |at: u32| HistogramPoint {
        time: 1 + u64::from(at),
        bucket_counts: vec![1; 900],
        explicit_bounds: (0..900).map(|bound| f64::from(at * 900 + bound)).collect(),
        ..Default::default()
    };
    let metrics = (0..60).map(|at| histogram("m", other_bounds(at))).collect();
    let outcome = self::outcome(metrics);
    assert_eq!(outcome.lines.len(), 60);
    assert!(outcome.batches.iter().all(|rows| *rows < 40), "{:?}", outcome.batches);
}
