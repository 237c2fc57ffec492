//! A disk that answers every read, but slowly: clients leave it if the other disks are much
//! quicker, and only then. All times are simulated.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_client::{Client, Level, Point, Query, WriteOptions};
use quorate_protocol::{
    id::{MetaIndex, NodeId},
    message::{ReadVitals, Scan, Vitals},
};
use quorate_status::Snapshot;
use quorate_tests::harness::{
    cluster::{Cluster, DiskFault, Plan},
    gauges::Gauges,
    limit::simulated,
    load::{EPOCH, batch_of},
    observe::{create_database, export_query},
    raw::Raw,
};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const WEEK: i64 = 7 * 24 * 3600 * 1_000_000_000;
/// Nodes 1 and 3 share a zone, so both their gateways prefer node 1 to node 2.
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// A disk that takes so many milliseconds for a request, on which a read needs so many requests.
const fn disk(ms: u64, requests: u32) -> DiskFault {
    DiskFault::SlowReads { latency: Duration::from_millis(ms), requests }
}

/// Three nodes with a row in each of so many shards, and the gateways of nodes 1 and 3.
async fn start(seed: u64, shards: i64) -> (Cluster, [Client; 2]) {
    let plan = Plan::of(3).configured(|node, config| {
        config.zone = Some(if node == TWO { "b" } else { "a" }.to_owned());
    });
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", 3).await;
    for week in 0..shards {
        let point = Point::builder("m").field("v", week).at(EPOCH - week * WEEK).unwrap();
        client.write("db", &batch_of(&[point]), &WriteOptions::at(Level::All)).await.unwrap();
    }

    let gateways = [cluster.gateway(ONE), cluster.gateway(THREE)];
    for gateway in &gateways {
        cluster.wait_up(gateway, &cluster.ids()).await;
    }
    sleep(SECOND * 15).await;
    (cluster, gateways)
}

/// Reads all rows once a second for this long, and returns the time of the slowest read.
async fn refresh_for(time: Duration, gateway: &Client, level: Level) -> Duration {
    let end = Instant::now() + time;
    let mut slowest = Duration::ZERO;
    while Instant::now() < end {
        let begun = Instant::now();
        let rows = export_query(gateway, Query { level, ..Query::all("db") }).await.unwrap();
        assert!(!rows.is_empty());
        slowest = slowest.max(begun.elapsed());
        sleep(SECOND).await;
    }
    slowest
}

/// The kind and the text of every notice in the cluster.
async fn notices(client: &Client) -> Vec<(String, String)> {
    let notices = Snapshot::take(client).await.survey.notices;
    notices.into_values().flatten().map(|notice| (notice.kind, notice.detail)).collect()
}

#[test]
fn gateways_leave_a_slow_disk_within_ten_seconds_and_return_when_it_is_well() {
    simulated(async {
        let (cluster, gateways) = start(1, 1).await;
        let refresh_all = async |time| {
            let all = gateways.iter().map(|gateway| refresh_for(time, gateway, Level::Quorum));
            join_all(all).await
        };
        let before = notices(&gateways[0]).await;

        // No page is awaited for as long as 150 ms, which a client would notice by itself.
        cluster.spoil_disk(ONE, disk(40, 8));
        let slowest = refresh_all(SECOND * 9).await;
        assert!(slowest.iter().all(|took| *took > SECOND / 4), "both have read it: {slowest:?}");
        let slowest = refresh_all(SECOND * 90).await;
        assert!(slowest.iter().all(|took| *took < SECOND / 10), "{slowest:?}");

        let finding = format!("finds {} much slower", gateways[0].map().name_of(ONE));
        let mut added = notices(&gateways[0]).await;
        added.retain(|notice| !before.contains(notice));
        assert_eq!(added.len(), 3, "{added:?}");
        assert!(cluster.node(ONE).view().health().to_json().contains("slow_reads"));
        for (kind, detail) in added.iter().filter(|(kind, _)| kind != "slow_reads") {
            assert!(kind == "slow_node" && detail.contains(&finding), "{added:?}");
        }

        // The disk is well and cold, so the time of a read shows whether it is used.
        cluster.spoil_disk(ONE, disk(1, 300));
        refresh_all(SECOND * 75).await;
        let slowest = refresh_all(SECOND).await;
        assert!(slowest.iter().all(|took| *took > SECOND / 4), "{slowest:?}");
        assert_eq!(notices(&gateways[0]).await, before);
        cluster.finish().await;
    });
}

async fn vitals(raw: &Raw, gateway: &Client, node: NodeId) -> Vitals {
    let connection = raw.connect(&gateway.map(), node).await;
    let deadline = Instant::now() + SECOND;
    connection.request(&ReadVitals {}, Bytes::new(), deadline).await.unwrap().0
}

/// Keeps a read waiting on the node for a map that never comes.
async fn wait_for_map(raw: &Raw, gateway: &Client, node: NodeId) {
    let map = gateway.map();
    let connection = raw.connect(&map, node).await;
    let request = Scan {
        shard: map.shards().next().unwrap().shard.id,
        meta_index: MetaIndex(map.index.0 + 1_000),
        measurement: None,
        tags: Vec::new(),
        fields: Vec::new(),
        from: i64::MIN,
        to: i64::MAX,
        after: None,
        limit: 0,
        rows: 0,
    };
    loop {
        let deadline = Instant::now() + SECOND * 30;
        connection.exchange(&request, Bytes::new(), deadline, 1 << 20).await.unwrap_err();
    }
}

#[test]
fn a_slow_disk_is_found_although_reads_on_the_other_nodes_wait_for_the_map() {
    simulated(async {
        let gauges = Gauges::install();
        let (mut cluster, [gateway, _]) = start(3, 1).await;
        let raw = Raw::new(cluster.client_env(), cluster.client_credentials("raw"));
        let informations = gauges.sum("quorate_information");
        cluster.spoil_disk(ONE, disk(40, 8));

        let waits = join_all([TWO, THREE].map(|node| wait_for_map(&raw, &gateway, node)));
        let reads = async {
            let end = Instant::now() + SECOND * 10;
            while Instant::now() < end {
                let query = Query { node: Some(ONE), ..Query::all("db") };
                export_query(&gateway, query).await.unwrap();
            }
            sleep(SECOND).await;
            assert!(vitals(&raw, &gateway, TWO).await.blocked_read_ms > 0);
            vitals(&raw, &gateway, ONE).await
        };
        let found = tokio::select! {
            biased;
            found = reads => found,
            _ = waits => unreachable!(),
        };
        assert!(found.has_slow_reads && found.request_ms >= Some(40), "{found:?}");
        assert_eq!((found.usual_request_ms, found.blocked_read_ms), (Some(1), 0));
        assert!(gauges.sum("quorate_information") > informations);
        assert!(cluster.node(ONE).view().health().to_json().contains("slow_reads"));
        cluster.finish().await;
    });
}

/// Checks that no client leaves node 1 or repeats a read, although its answers are late.
fn stays_with_node_one(own: DiskFault, others: DiskFault, level: Level) {
    simulated(async move {
        let gauges = Gauges::install();
        let (cluster, [gateway, _]) = start(2, 6).await;
        let before = notices(&gateway).await;
        for node in cluster.ids() {
            cluster.spoil_disk(node, if node == ONE { own } else { others });
        }

        // The syncs of these writes wait behind the reads.
        let writes = async {
            let batch = batch_of(&[Point::builder("m").field("v", 1_i64).at(EPOCH).unwrap()]);
            for _ in 0..30 {
                gateway.write("db", &batch, gateway.options()).await.unwrap();
                sleep(SECOND).await;
            }
        };
        let (slowest, ()) = tokio::join!(biased; refresh_for(SECOND * 60, &gateway, level), writes);
        assert!(slowest > SECOND / 4, "the answers were not late: {slowest:?}");
        assert_eq!(gauges.count("quorate_client_sick_nodes_total"), 0);
        assert_eq!(gauges.count("quorate_client_hedges_total"), 0);
        assert_eq!(notices(&gateway).await, before);
        cluster.finish().await;
    });
}

#[test]
fn equally_slow_disks_cause_no_notice_and_no_further_reads() {
    stays_with_node_one(disk(80, 6), disk(80, 6), Level::Quorum);
}

#[test]
fn a_node_with_cold_data_is_not_slow_beside_equal_disks_whose_data_is_cached() {
    stays_with_node_one(disk(80, 6), disk(80, 0), Level::One);
}

#[test]
fn a_long_read_of_a_healthy_cold_disk_is_not_slow() {
    stays_with_node_one(disk(1, 500), disk(0, 0), Level::One);
}
