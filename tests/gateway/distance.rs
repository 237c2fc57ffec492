//! A gateway whose cluster is far away or silent.
//!
//! Invariant: the network to the node and the clock are simulated, so times count round trips and
//! not work.

use std::time::Duration;

use quorate_client::Client;
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    net::Link,
    observe::{create_database, export, wait_until},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    encoded::{field, fixed},
    http::{Answer, Request, ask},
};

/// A simulated node with the database `metrics`, and a client of it.
pub async fn one_node(seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated(1, seed).await;
    let client = cluster.client().await;
    create_database(&client, "metrics", 1).await;
    (cluster, client)
}

/// A gateway in this process.
pub async fn gateway(client: &Client, config: GatewayConfig) -> Gateway {
    let config = GatewayConfig { open: true, ..config };
    Gateway::start(client.clone(), "127.0.0.1:0".parse().unwrap(), config).await.unwrap()
}

/// Writes so many batches of 5,000 lines. Each has a point of its own, and one that all of them
/// write.
async fn write(gateway: &Gateway, batches: u32) -> (Answer, Duration) {
    let batch = |at| format!("own v=1 {at}\n").repeat(4_999) + &format!("same v={at} 0\n");
    let body: String = (0..batches).map(batch).collect();
    let request = Request::new("POST /write?db=metrics").body(body).gzip();
    let begun = Instant::now();
    (ask(gateway.addr(), &request).await.unwrap(), begun.elapsed())
}

#[test]
fn a_large_body_is_stored_in_order_however_far_the_cluster_is() {
    simulated(async {
        let (cluster, client) = one_node(3501).await;
        let set_round_trip = |millis: u64| {
            let latency = Duration::from_millis(millis / 2);
            cluster.net().set_link(Link { latency, ..Link::default() });
        };
        let usual = gateway(&client, GatewayConfig::default()).await;
        assert_eq!(write(&usual, 1).await.0.status, 204);

        set_round_trip(400);
        let (answer, took) = write(&usual, 20).await;
        assert_eq!(answer.status, 204, "{}", answer.text());
        assert!(took < 10 * Duration::from_millis(400), "one batch after the other: {took:?}");
        let stored = export(&client, "metrics", None).await.unwrap();
        assert!(stored.lines().count() == 21 && stored.contains("same v=19 0"), "{stored}");

        // Each batch takes more than a third of `timeout_ms`.
        let config = GatewayConfig { timeout_ms: 1_000, ..GatewayConfig::default() };
        let (answer, took) = write(&gateway(&client, config.clone()).await, 6).await;
        assert!(answer.status == 204 && took > Duration::from_secs(1), "{took:?}: {answer:?}");
        let (answer, _) =
            write(&gateway(&client, GatewayConfig { body_timeout_ms: 1_000, ..config }).await, 12)
                .await;
        assert_eq!(answer.status, 413, "{}", answer.text());
        cluster.finish().await;
    });
}

#[test]
fn the_shell_of_influxdb_waits_for_the_replicas_that_are_up_and_needs_a_quorum() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3504).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let write = async |agent: &str, line: &str| {
            let request = Request::new("POST /write?db=metrics&consistency=all");
            let request = request.header("User-Agent", agent).body(line.to_owned());
            ask(gateway.addr(), &request).await.unwrap().status
        };
        let shell = "InfluxDBShell/1.8.10";
        assert_eq!(write(shell, "m v=1 1").await, 204);

        // The third copy arrives only when its packets are sent again.
        cluster.isolate(NodeId(3));
        let begun = Instant::now();
        let rejoin = async {
            sleep(Duration::from_millis(100)).await;
            cluster.rejoin(NodeId(3));
        };
        let ((status, took), ()) =
            tokio::join!(async { (write(shell, "m v=2 2").await, begun.elapsed()) }, rejoin);
        assert!(status == 204 && took >= Duration::from_millis(100), "{status} after {took:?}");

        cluster.isolate(NodeId(3));
        assert_eq!(write(shell, "m v=3 3").await, 204, "the loss is not noticed yet");
        wait_until("the loss is noticed", async || client.admin().connected_nodes().len() == 2)
            .await;
        assert_eq!(write("influxDB importer/1.8.10", "m v=4 4").await, 204);
        assert_eq!(write("curl/8", "m v=5 5").await, 503);

        cluster.isolate(NodeId(2));
        assert_eq!(write(shell, "m v=6 6").await, 503);
        cluster.finish().await;
    });
}

#[test]
fn a_refusal_says_whether_its_points_may_be_stored() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3503).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let write = async |line: &str| {
            let request = Request::new("POST /write?db=metrics&consistency=all");
            ask(gateway.addr(), &request.body(line.to_owned())).await.unwrap()
        };
        assert_eq!(write("m v=1 1").await.status, 204);

        // The client does not know yet that the node is gone, so the other owners store the point.
        cluster.isolate(NodeId(3));
        let stored = write("m v=2 2").await;
        assert!(stored.status == 503 && stored.text().contains("may be stored"), "{stored:?}");
        wait_until("the loss is noticed", async || client.admin().connected_nodes().len() == 2)
            .await;
        let unsent = write("m v=3 3").await;
        assert!(unsent.status == 503 && !unsent.text().contains("may be stored"), "{unsent:?}");
        cluster.rejoin(NodeId(3));
        cluster.wait_up(&client, &cluster.ids()).await;
        let lines = export(&client, "metrics", Some(NodeId(1))).await.unwrap();
        assert_eq!(lines, "m v=1 1\nm v=2 2\n");
        cluster.finish().await;
    });
}

#[test]
fn concurrent_writes_of_new_fields_learn_that_the_majority_is_missing() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3504).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        let write = move |field: u64| async move {
            sleep(Duration::from_millis(30 * field)).await;
            let request = Request::new("POST /write?db=metrics").body(format!("m v{field}=1 1"));
            ask(addr, &request).await.unwrap()
        };
        assert_eq!(write(0).await.status, 204);

        for node in [NodeId(2), NodeId(3)] {
            cluster.stop(node).await;
        }
        sleep(Duration::from_secs(10)).await;
        let writes: JoinSet<Answer> = (1..=24).map(write).collect();
        for answer in writes.join_all().await {
            let text = answer.text();
            assert!(answer.status == 503 && text.contains("more than half of the nodes"), "{text}");
        }
        cluster.finish().await;
    });
}

/// Each point of OTLP repeats its resource, so 12 KB become a batch of 500 KB.
#[test]
fn batches_that_wait_for_the_cluster_count_against_the_buffer() {
    simulated(async {
        let (cluster, client) = one_node(3502).await;
        let config = GatewayConfig { buffer_bytes: 2 << 20, ..GatewayConfig::default() };
        let gateway = gateway(&client, config).await;
        let attribute = |key, value: String| [field(1, key), field(2, field(1, value))].concat();
        let point = |at: u32| {
            field(1, [field(7, attribute("at", at.to_string())), fixed(3, 1), fixed(4, 0)].concat())
        };
        let metric =
            [field(1, "m"), field(5, (0..50).flat_map(point).collect::<Vec<_>>())].concat();
        let resource = field(1, field(1, attribute("long", "x".repeat(10_000))));
        let body = field(1, [resource, field(2, field(2, metric))].concat());
        let request = Request::new("POST /v1/metrics?db=metrics")
            .header("Content-Type", "application/x-protobuf")
            .body(body);

        cluster.isolate(NodeId(1));
        let mut senders = JoinSet::new();
        for _ in 0..10 {
            let addr = gateway.addr();
            let request = request.clone();
            senders.spawn(async move { ask(addr, &request).await.unwrap() });
        }
        let answers = senders.join_all().await;
        assert!(answers.iter().all(|answer| answer.status == 503), "{answers:?}");
        let busy = answers.iter().filter(|answer| answer.text().contains("buffer_bytes")).count();
        assert!((6..10).contains(&busy), "{busy} found the buffer full");
        cluster.rejoin(NodeId(1));
        cluster.wait_up(&client, &[NodeId(1)]).await;
        assert_eq!(ask(gateway.addr(), &request).await.unwrap().status, 200);
        cluster.finish().await;
    });
}
