//! JSON and protobuf say the same.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn map_json(text: &str) -> Result<Outcome, HttpRefusal> {
    let body = json::pack(text.as_bytes(), &MemoryBudget::new(1 << 30))?;
    map(&body.bytes).map_err(|error| HttpRefusal::invalid(error.to_string()))
}

/// Everything that is read, in the forms that senders have for it.
#[test]
fn json_is_read_as_the_specification_says() {
    let text = r#"{"resourceMetrics": [{
        "resource": {"attributes": [{"key": "service.name", "value": {"stringValue": "shop"}}], "droppedAttributesCount": 1},
        "scopeMetrics": [{
            "scope": {"name": "lib", "version": "1", "attributes": [{"key": "s", "value": {"boolValue": true}}]},
            "schemaUrl": "https://opentelemetry.io/schemas/1.21.0",
            "metrics": [
                {"name": "g", "unit": "1", "description": "\"é\\u00e9\"", "gauge": {"dataPoints": [
                    {"asInt": "-9007199254740994", "timeUnixNano": "1544712660300000000", "exemplars": [{"traceId": "5B8EFFF798038103D269B633813FC60C"}]},
                    {"asInt": 5.0, "timeUnixNano": 1544712660300000001},
                    {"asDouble": 3, "timeUnixNano": "2", "startTimeUnixNano": null, "attributes": [
                        {"key": "i", "value": {"intValue": "12"}},
                        {"key": "l", "value": {"arrayValue": {"values": [{"doubleValue": 0.5}, {}]}}},
                        {"key": "m", "value": {"kvlistValue": {"values": [{"key": "k", "value": {"bytesValue": "AQI="}}]}}}
                    ]},
                    {"asDouble": "NaN", "timeUnixNano": "3"}
                ]}},
                {"name": "s", "sum": {"aggregationTemporality": 2, "isMonotonic": true, "dataPoints": [{"asInt": 1, "timeUnixNano": "4"}]}},
                {"name": "h", "histogram": {"aggregationTemporality": 1, "dataPoints": [
                    {"count": "3", "sum": 4.5, "min": 1, "max": 2.5, "bucketCounts": ["1", 2], "explicitBounds": [2], "timeUnixNano": "5"}
                ]}},
                {"name": "e", "exponentialHistogram": {"dataPoints": [{"count": 1, "positive": {"bucketCounts": ["1"]}}]}},
                {"name": "q", "summary": {"dataPoints": [
                    {"count": 2, "sum": 3, "quantileValues": [{"quantile": 0.5, "value": 1}], "timeUnixNano": "6"}
                ]}}
            ]
        }]
    }], "unknown": {"deep": [1, {"deeper": null}]}}"#;

    let tags = "otel.library.name=lib,otel.library.version=1,s=true,service.name=shop";
    let outcome = map_json(text).unwrap();
    let expected = [
        format!(r#"g,i=12,l=[0.5\,null],m={{"k":"AQI\="}},{tags} gauge=3 2"#),
        format!("g,{tags} gauge=-9007199254740994 1544712660300000000"),
        format!("g,{tags} gauge=5 1544712660300000001"),
        format!("g,{tags} value_bits=9221120237041090560i 3"),
        format!(r#"h,{tags} +Inf=3,2=1,count=3,max=2.5,min=1,otel_temporality="delta",sum=4.5 5"#),
        format!("q,{tags} 0.5=1,count=2,sum=3 6"),
        format!("s,{tags} counter=1 4"),
    ];
    assert_eq!(outcome.lines, expected);
    assert_eq!((outcome.left_out, outcome.refused), (0, 1));
}

#[test]
fn what_is_no_otlp_is_refused_with_its_place() {
    let deep = format!("{{\"resourceMetrics\":{}", "[".repeat(100_000));
    let cases = [
        ("", "line 1, column 0"),
        ("[]", "line 1"),
        ("{\"resourceMetrics\": 5}", "resourceMetrics"),
        ("{\"resourceMetrics\": [{\"resource\": \"x\"}]}", "resource"),
        ("{} {}", "trailing characters"),
        (deep.as_str(), "recursion limit"),
    ];
    for (text, told) in cases {
        let refusal = map_json(text).unwrap_err();
        assert_eq!(refusal.status.as_u16(), 400);
        assert!(refusal.text.contains(told), "{refusal} for {told}");
    }
    assert_eq!(map_json("{}"), Ok(Outcome::default()));
}

#[test]
fn json_may_have_the_names_of_the_proto_file() {
    let camel = r#"{"resourceMetrics": [{"scopeMetrics": [{"metrics": [{"name": "m", "gauge":
        {"dataPoints": [{"timeUnixNano": "5", "asDouble": 1.5}]}}]}]}]}"#;
    assert_ne!(map_json(camel), Ok(Outcome::default()));
    assert_eq!(map_json(&snake_case(camel)), map_json(camel));
}

fn snake_case(camel: &str) -> String {
    let lower = |character: char| {
        if character.is_ascii_uppercase() {
            format!("_{}", character.to_ascii_lowercase())
        } else {
            character.to_string()
        }
    };
    camel.chars().map(lower).collect()
}

/// A sum, a histogram, a gauge and a summary with one data point each.
fn every_kind(aggregation_temporality: i32, flags: u32) -> Vec<Metric> {
    let named = |name: &str| Metric { name: name.to_owned(), ..Default::default() };
    let point = NumberPoint { flags, ..number(1.0) };
    let sum =
        Numbers { data_points: vec![point.clone()], aggregation_temporality, is_monotonic: true };
    let data_points = vec![HistogramPoint { time: 5, count: 1, flags, ..Default::default() }];
    let buckets = Histogram { data_points, aggregation_temporality };
    let data_points = vec![SummaryPoint { time: 5, count: 1, flags, ..Default::default() }];
    vec![
        Metric { sum: Some(sum), ..named("s") },
        Metric { histogram: Some(buckets), ..named("h") },
        gauge("g", point),
        Metric { summary: Some(Summary { data_points }), ..named("q") },
    ]
}

#[test]
fn both_encodings_give_the_same_annotations() {
    for (temporality, name) in [(0, "UNSPECIFIED"), (1, "DELTA"), (2, "CUMULATIVE")] {
        for flags in [0, 1] {
            let expected = outcome(every_kind(temporality, flags));
            let annotated = |annotation: &str| {
                expected.lines.iter().filter(|line| line.contains(annotation)).count()
            };
            assert_eq!(annotated("otel_flags"), if flags == 1 { 4 } else { 0 });
            let deltas = if (temporality, flags) == (1, 0) { 2 } else { 0 };
            assert_eq!(annotated("otel_temporality"), deltas);

            let points = json!([{ "timeUnixNano": 5, "asDouble": 1, "count": 1, "flags": flags }]);
            let data =
                json!({ "aggregationTemporality": "?", "isMonotonic": true, "dataPoints": points });
            let metrics = json!([
                { "name": "s", "sum": data },
                { "name": "h", "histogram": data },
                { "name": "g", "gauge": data },
                { "name": "q", "summary": data },
            ]);
            let all = json!({ "resourceMetrics": [{ "scopeMetrics": [{ "metrics": metrics }] }] });
            for keys in [all.to_string(), snake_case(&all.to_string())] {
                for value in
                    [temporality.to_string(), format!("\"AGGREGATION_TEMPORALITY_{name}\"")]
                {
                    let text = keys.replace("\"?\"", &value);
                    assert_eq!(map_json(&text).unwrap(), expected, "{text}");
                }
            }
        }
    }
}

#[test]
fn room_is_taken_for_what_json_becomes() {
    let text = "{\"resourceMetrics\":[{}]}";
    // The status in a room of which another request holds some.
    let refused = |text: &str, total, held| {
        let memory_budget = MemoryBudget::new(total);
        let mut other = memory_budget.for_request().share();
        other.grow(held).unwrap();
        json::pack(text.as_bytes(), &memory_budget).unwrap_err().status.as_u16()
    };
    assert_eq!(refused(text, 1_000, 999), 503);
    // Two bytes of a list become nine.
    let digits = "0,".repeat(100_000);
    let point = format!("{{\"explicitBounds\":[{digits}0]}}");
    let text = format!(
        "{{\"resourceMetrics\":[{{\"scopeMetrics\":[{{\"metrics\":[{{\"histogram\":{{\"dataPoints\":[{point}]}}}}]}}]}}]}}"
    );
    assert_eq!(refused(&text, 950_000, 500_000), 503);
    // What can never fit is too large, whether the gateway is busy or not.
    assert_eq!([refused(&text, 800_000, 0), refused(&text, 800_000, 500_000)], [413, 413]);
    let packed = json::pack(text.as_bytes(), &MemoryBudget::new(1_000_000)).unwrap().bytes.len();
    assert!(packed < 5 * text.len(), "{packed} of {}", text.len());
}

/// A gauge, as a message, as JSON and as the line that it becomes.
fn three_ways(at: u64, value: f64, tags: &[(&str, i64)]) -> (Metric, Value, String) {
    let attributes = tags.iter().map(|(key, tag)| attribute(key, Any::Integer(*tag))).collect();
    let metric = gauge("m", NumberPoint { time: at, attributes, ..number(value) });
    let attributes = tags
        .iter()
        .map(|(key, tag)| json!({ "key": key, "value": { "intValue": tag.to_string() } }));
    let point = json!({
        "timeUnixNano": at.to_string(), "asDouble": value, "attributes": attributes.collect::<Vec<_>>(),
    });
    let json = json!({ "name": "m", "gauge": { "dataPoints": [point] } });
    // Of several with one name the last one counts.
    let mut last: Vec<&(&str, i64)> = Vec::new();
    for tag in tags {
        last.retain(|other| other.0 != tag.0);
        last.push(tag);
    }
    let point =
        last.iter().fold(Point::builder("m"), |point, (key, tag)| point.tag(key, tag.to_string()));
    (metric, json, line(&point.field("gauge", value).at(at as i64).unwrap()))
}

proptest! {
    #[test]
    fn both_encodings_become_the_same_points(
        points in prop::collection::vec(
            (
                1_u64..1 << 62,
                prop_oneof![any::<f64>(), 0.0..100.0],
                prop::collection::vec((prop::sample::select(vec!["a", "b", "c d", "é"]), any::<i64>()), 0..4),
            ),
            0..10,
        ),
    ) {
        let mut metrics = Vec::new();
        let mut values = Vec::new();
        let mut lines = Vec::new();
        for (at, value, tags) in &points {
            let (metric, json, line) = three_ways(*at, *value, tags);
            metrics.push(metric);
            values.push(json);
            lines.push(line);
        }
        lines.sort();
        let json = json!({ "resourceMetrics": [{ "scopeMetrics": [{ "metrics": values }] }] });
        let from_json = map_json(&json.to_string()).unwrap();
        prop_assert_eq!(&from_json.lines, &lines);
        prop_assert_eq!(outcome(metrics), from_json);
    }

    /// A damaged body is an error or another request, and nothing else.
    #[test]
    fn a_damaged_body_does_no_harm(at in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let point = HistogramPoint { time: 5, count: 1, bucket_counts: vec![1, 2], explicit_bounds: vec![1.0], ..Default::default() };
        let attributes = vec![attribute("l", Any::List(List { values: vec!["x".into()] }))];
        let metrics = vec![histogram("m", HistogramPoint { attributes, ..point }), gauge("n", number(1.0))];
        let mut body = request(&[attribute("a", "b")], Scope::default(), metrics).encode_to_vec();
        let at = at.index(body.len());
        body[at] = byte;
        if let Ok(outcome) = map(&body) {
            prop_assert!(outcome.lines.len() + outcome.refused + outcome.left_out <= body.len());
        }
        let _either = map(&body[..at]);
    }
}
