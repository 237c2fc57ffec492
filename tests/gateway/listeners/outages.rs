//! A listener keeps its points while nodes are down.
//!
//! Invariant: the cluster and the clock are simulated, so an outage of minutes takes no time.

use std::time::Duration;

use quorate_client::{Client, Query};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{create_database, export_query, wait_until},
};
use tokio::time::sleep;

use super::{free, send};
use crate::gateway::distance::gateway;

const OUTAGE: Duration = Duration::from_secs(120);
/// The number of points in a full batch of a listener.
const BATCH: usize = 5_000;

/// Starts a gateway that listens on `host`, and returns a function that sends it a datagram.
async fn listener(client: &Client, host: &str) -> (Gateway, impl Fn(String)) {
    let address = free(host);
    let settings = format!("udp = '{address}'\nudp_database = 'metrics'");
    let config: GatewayConfig = toml::from_str(&settings).unwrap();
    (gateway(client, config).await, move |lines| send(address, lines))
}

/// The number of points that a node has, or the cluster.
async fn points(client: &Client, node: Option<NodeId>) -> usize {
    let lines = export_query(client, Query { node, ..Query::all("metrics") }).await;
    lines.map_or(0, |lines| lines.lines().count())
}

#[test]
fn points_wait_for_as_long_as_the_node_is_down() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3601).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let (_gateway, send) = listener(&client, "127.0.0.71").await;

        cluster.stop(NodeId(1)).await;
        for reading in 1..=3 {
            send(format!("boiler v={reading} {reading}\nsame v={} 0\n", 10 - reading));
            sleep(OUTAGE / 3).await;
        }
        cluster.restart(NodeId(1)).await;

        wait_until("all readings", async || points(&client, None).await == 4).await;
        let lines = export_query(&client, Query::all("metrics")).await.unwrap();
        assert!(lines.contains("same v=7 0"), "the latest value wins: {lines}");
        cluster.finish().await;
    });
}

#[test]
fn points_for_a_shard_that_is_down_do_not_hold_back_the_others() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 3602).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let (_gateway, send) = listener(&client, "127.0.0.72").await;
        let readings = |time: u32| (0..30).map(|id| format!("m,id={id} v=1 {time}\n")).collect();
        send(readings(0));
        wait_until("the first readings", async || points(&client, None).await == 30).await;
        let share = points(&client, Some(NodeId(1))).await;
        assert!(share > 0 && points(&client, Some(NodeId(3))).await > 0);

        let on_third = Query { node: Some(NodeId(3)), ..Query::all("metrics") };
        let lines = export_query(&client, on_third).await.unwrap();
        let (series, _) = lines.split_once(' ').unwrap();

        // A whole batch is for the shard that is down.
        cluster.stop(NodeId(3)).await;
        for first in (1..=BATCH).step_by(1_000) {
            send((first..first + 1_000).map(|time| format!("{series} v=1 {time}0\n")).collect());
        }
        sleep(OUTAGE / 4).await;
        for time in 1..=2 {
            send(readings(time));
            sleep(OUTAGE / 4).await;
        }
        assert_eq!(points(&client, Some(NodeId(1))).await, 3 * share);

        cluster.restart(NodeId(3)).await;
        wait_until("all readings", async || points(&client, None).await == 90 + BATCH).await;
        cluster.finish().await;
    });
}
