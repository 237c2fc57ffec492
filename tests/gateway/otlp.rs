//! OTLP against a node: deltas and ended series as Prometheus reads them, and cached series.
//!
//! Invariant: the expected answer of a read is that of a twin, which has the cumulative samples by
//! remote write.

use quorate_gateway::GatewayConfig;
use quorate_tests::harness::{limit::simulated, ql::try_ql_in};
use serde_json::{Value, json};

use super::{
    distance::{gateway, one_node},
    encoded::{STALE, field, sample, snappy, varint},
    http::{Request, ask},
};

/// Exports are this far apart, in ms, so that they lie in different shards.
const STEP: u64 = 100 * 86_400_000;

/// An export of one data point of a monotonic sum with delta temporality.
fn export(target: &str, step: u64, mut point: Value) -> Request {
    point["timeUnixNano"] = json!((step * STEP * 1_000_000).to_string());
    let sum = json!({ "aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [point] });
    let all = json!([{ "scopeMetrics": [{ "metrics": [{ "name": "orders", "sum": sum }] }] }]);
    Request::new(&format!("POST {target}"))
        .header("Content-Type", "application/json")
        .body(json!({ "resourceMetrics": all }).to_string())
}

/// A read of everything from the second step on, with this type of response.
fn read(database: &str, form: u8) -> Request {
    let times = [vec![1 << 3], varint(2 * STEP), vec![2 << 3], varint(9 * STEP)].concat();
    let body = [field(1, times), field(2, [form])].concat();
    Request::new(&format!("POST /api/v1/read?db={database}")).body(snappy(&body))
}

#[test]
fn late_and_repeated_deltas_in_several_shards_read_like_their_cumulative_twin() {
    simulated(async {
        let (cluster, client) = one_node(3511).await;
        client.admin().create_database("twin").await.unwrap();
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let send = async |request: Request, status: u16| {
            let answer = ask(gateway.addr(), &request).await.unwrap();
            assert_eq!(answer.status, status, "{}", answer.text());
            answer.body
        };
        let target = "/v1/metrics?db=metrics";
        for (step, delta) in [(1, 50), (2, 3), (4, 5), (3, 4), (4, 5)] {
            send(export(target, step, json!({ "asInt": delta })), 200).await;
        }
        send(export(target, 5, json!({ "flags": 1 })), 200).await;

        let [three, seven, twelve] = [3.0, 7.0, 12.0].map(f64::to_bits);
        let totals = [(2, three), (3, seven), (4, twelve), (5, STALE)]
            .map(|(step, bits)| sample(&[("__name__", "orders")], bits, step * STEP));
        send(Request::new("POST /api/v1/write?db=twin").body(snappy(&totals.concat())), 204).await;
        for form in [0, 1] {
            let twin = send(read("twin", form), 200).await;
            assert!(twin.len() > 30, "the twin has no samples");
            assert_eq!(send(read("metrics", form), 200).await, twin);
        }
        cluster.finish().await;
    });
}

/// An export that is large enough for the cache of series, with a point for each of 100 queues.
fn queues(database: &str, second: u64, value: &Value) -> Request {
    let point = |queue: usize| {
        let mut point = value.clone();
        point["timeUnixNano"] = json!((second * 1_000_000_000).to_string());
        point["attributes"] = json!([{ "key": "queue", "value": { "intValue": queue } }]);
        point
    };
    let points: Vec<Value> = (0..100).map(point).collect();
    let metrics = json!([
        { "name": "depth", "gauge": { "dataPoints": points } },
        { "name": "up", "gauge": { "dataPoints": [point(0)] } },
    ]);

    Request::new(&format!("POST /v1/metrics?db={database}"))
        .header("Content-Type", "application/json")
        .body(
            json!({ "resourceMetrics": [{ "scopeMetrics": [{ "metrics": metrics }] }] })
                .to_string(),
        )
}

#[test]
fn cached_series_serve_databases_whose_fields_have_different_types() {
    simulated(async {
        let (cluster, client) = one_node(3512).await;
        for database in ["integers", "texts"] {
            client.admin().create_database(database).await.unwrap();
        }
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let send = async |request: Request| ask(gateway.addr(), &request).await.unwrap();
        send(Request::new("POST /write?db=integers").body("depth gauge=0i 0")).await;
        send(Request::new("POST /write?db=texts").body("depth gauge=\"none\" 0")).await;

        for second in 1..=3 {
            for (database, value) in
                [("metrics", json!({ "asDouble": 0.5 })), ("integers", json!({ "asInt": 2 }))]
            {
                let answer = send(queues(database, second, &value)).await;
                assert_eq!((answer.status, answer.text().trim()), (200, "{}"));
            }

            let answer = send(queues("texts", second, &json!({ "asDouble": 1.0 }))).await;
            let body: Value = serde_json::from_slice(&answer.body).unwrap();
            assert_eq!(body["partialSuccess"]["rejectedDataPoints"], "100", "{body}");
        }

        for (database, measurement, sum) in [
            ("metrics", "depth", "0 150.0"),
            ("integers", "depth", "0 600"),
            ("texts", "up", "0 3.0"),
        ] {
            let text = format!("SELECT sum(gauge) FROM {measurement}");
            assert_eq!(try_ql_in(&client, database, &text).await.unwrap(), sum);
        }
        cluster.finish().await;
    });
}
