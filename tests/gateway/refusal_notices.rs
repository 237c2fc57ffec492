//! What a gateway tells the cluster of the writes over HTTP that it refuses.
//!
//! Invariant: the cluster and the clock are simulated, and only the gateway's sockets are real.

use std::time::Duration;

use quorate_gateway::GatewayConfig;
use quorate_tests::harness::{limit::simulated, observe::wait_until, ql::notices};
use tokio::{io::AsyncWriteExt, net::TcpStream, time::sleep};

use super::{
    distance::{gateway, one_node},
    encoded::{field, sample, snappy},
    http::{Request, ask},
};

const KIND: &str = "write_refused";

fn post(target: &str, body: impl Into<Vec<u8>>) -> Request {
    Request::new(&format!("POST {target}")).body(body)
}

#[test]
#[ignore = "slow"]
fn each_way_to_write_names_the_database_the_sender_and_the_reason() {
    simulated(async {
        let (cluster, client) = one_node(7711).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        let status = async |request: Request| ask(addr, &request).await.unwrap().status;

        assert_eq!(status(post("/write?db=metrics", "boiler pressure=1.5 1")).await, 204);
        assert_eq!(status(post("/query", "")).await, 400);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(notices(&client, KIND).await, "");

        let timeless = r#"{"resourceMetrics":[{"scopeMetrics":[{"metrics":[
            {"name":"checkout","exponentialHistogram":{"dataPoints":[{}]}}]}]}]}"#;
        let name = field(1, [field(1, "__name__"), field(2, "latency")].concat());
        let native = snappy(&field(1, [name, field(4, "")].concat()));
        let conflict = post("/write?db=metrics", "boiler pressure=true 2");
        for (request, answer, words) in [
            (
                conflict.header("X-Forwarded-For", "192.0.2.7"),
                400,
                r#"1 point was refused at the endpoint 'write' (type_conflict). The last was for database "metrics" from 192.0.2.7 via 127."#,
            ),
            (
                post("/api/v2/write?bucket=metrics", "door;hunter2"),
                400,
                "in a line that begins with 'door'",
            ),
            (
                post("/v1/metrics?db=metrics", timeless).header("Content-Type", "application/json"),
                400,
                "metric checkout: a data point has no time",
            ),
            (
                post("/api/v1/write?db=metrics", native),
                400,
                "1 point was refused at the endpoint 'prometheus' (unsupported)",
            ),
            (
                post("/api/v3/write_lp?db=metrics&accept_partial=false", "m v=1 1\nm v=2 2\nm"),
                400,
                "(all_or_nothing)",
            ),
            (
                post("/write?db=typo?p=hunter2", "m v=1"),
                404,
                r#"1 request was refused at the endpoint 'write' (not_found). The last was for database "typo" from 127."#,
            ),
        ] {
            assert_eq!(status(request).await, answer, "{words}");
            wait_until(words, async || notices(&client, KIND).await.contains(words)).await;
            assert!(!notices(&client, KIND).await.contains("hunter2"), "{words}");
        }

        // Five kinds are open. Three more databases get their own, and the others share one.
        for number in 0..30 {
            assert_eq!(status(post(&format!("/write?db=d{number}"), "m v=1")).await, 404);
        }
        let words = r#"27 requests were refused at the endpoint 'write' (not_found). The last was for database "d29""#;
        wait_until(words, async || notices(&client, KIND).await.contains(words)).await;
        assert!(notices(&client, KIND).await.contains("type_conflict"));

        sleep(Duration::from_secs(605)).await;
        assert_eq!(notices(&client, KIND).await, "");

        // The notice outlasts a gateway that stops at once.
        assert_eq!(status(post("/write?db=metrics", "farewell")).await, 400);
        gateway.stop().await;
        assert!(notices(&client, KIND).await.contains("farewell"));
        cluster.finish().await;
    });
}

#[test]
fn a_misconfigured_sender_of_otlp_is_named_with_the_setting_that_helps() {
    simulated(async {
        let (cluster, client) = one_node(7713).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let is_reported = async |words: &[&str]| {
            let notices = notices(&client, KIND).await;
            words.iter().all(|word| notices.contains(word))
        };

        let mut grpc = TcpStream::connect(gateway.addr()).await.unwrap();
        grpc.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let words = ["The last was from 127.", "gRPC", "PROTOCOL=http/protobuf"];
        wait_until("the notice of gRPC", async || is_reported(&words).await).await;
        drop(grpc);

        let request =
            post("/?db=metrics/v1/metrics", "{}").header("Content-Type", "application/json");
        let answer = ask(gateway.addr(), &request).await.unwrap();
        assert_eq!(answer.status, 400);
        assert!(answer.text().contains("X-Quorate-Database"), "{}", answer.text());
        let words = [r#""metrics/v1/metrics" from 127."#, "metrics_endpoint"];
        wait_until("the notice of the path", async || is_reported(&words).await).await;
        cluster.finish().await;
    });
}

#[test]
fn a_sender_that_falls_back_to_another_format_leaves_no_notice() {
    simulated(async {
        let (cluster, client) = one_node(7712).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let body = snappy(&sample(&[("__name__", "up")], 1_f64.to_bits(), 1));
        let send = async |agent: &str, encoding: &str| {
            let request = post("/api/v1/write?db=metrics", body.clone())
                .header("User-Agent", agent)
                .header("Content-Encoding", encoding);
            ask(gateway.addr(), &request).await.unwrap().status
        };
        let has_notice = async || {
            sleep(Duration::from_secs(5)).await;
            notices(&client, KIND).await.contains("snappy")
        };

        assert_eq!(send("vmagent", "zstd").await, 415);
        assert_eq!(send("vmagent", "snappy").await, 204);
        assert!(!has_notice().await);

        // Another program at the same address makes up for nothing.
        assert_eq!(send("vmagent", "zstd").await, 415);
        assert_eq!(send("Prometheus", "snappy").await, 204);
        assert!(has_notice().await);

        assert_eq!(send("vmagent", "snappy").await, 204);
        assert!(!has_notice().await);
        cluster.finish().await;
    });
}
