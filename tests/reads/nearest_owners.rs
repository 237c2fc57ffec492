//! A read asks the nearest of the healthy owners: the gateway's own node, then its zone, and then
//! the nodes with the shortest round trip.
//!
//! Invariant: each test has shards whose owners stand in every order in the map, and counts the
//! bytes on the link of the node that no read needs.

use quorate_client::{Client, Level, Query, WriteOptions};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, host},
    history::Ledger,
    limit::simulated,
    load::{large, write},
    net::Uplink,
    observe::{create_database, export_query},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
/// The size of each shard's only point, which is far more than the nodes exchange while idle.
const POINT_BYTES: usize = 60_000;

/// Makes databases until each node is the first owner of one's shard, and returns their names.
async fn fill(cluster: &mut Cluster) -> Vec<String> {
    let client = cluster.client().await;
    let mut first_owners = Vec::new();
    let mut names = Vec::new();
    for number in 0..20 {
        let name = format!("db{number}");
        create_database(&client, &name, 3).await;
        let points = [large(number, POINT_BYTES)];
        let options = WriteOptions::at(Level::All);
        let receipt = write(&client, &name, &points, &options, &Ledger::new()).await.unwrap();

        let first = receipt.parts[0].copies[0].owner;
        if !first_owners.contains(&first) {
            first_owners.push(first);
            names.push(name);
        }
        if names.len() == 3 {
            return names;
        }

        // The log index decides the first owner, so the next database must begin at another one.
        create_database(&client, &format!("other{number}"), 3).await;
    }
    panic!("only {first_owners:?} come first");
}

/// Puts a node behind a link of its own, whose bytes are counted.
fn meter(cluster: &Cluster, node: NodeId, round_trip_ms: u64) {
    cluster.net().set_uplink(host(node), Uplink::new(1_000_000_000, round_trip_ms));
}

/// Reads every database, and returns how many of them the metered node has sent.
async fn sent_by(
    cluster: &Cluster,
    node: NodeId,
    reader: &Client,
    names: &[String],
    level: Level,
) -> usize {
    let mut running = cluster.ids();
    running.retain(|id| cluster.runs(*id));
    cluster.wait_up(reader, &running).await;

    let mut sent = 0;
    for name in names {
        cluster.net().read_meter(host(node));
        let read = export_query(reader, Query { level, ..Query::all(name.as_str()) }).await;
        assert!(read.unwrap().len() > POINT_BYTES);
        if cluster.net().read_meter(host(node)).bytes > POINT_BYTES as u64 / 2 {
            sent += 1;
        }
    }
    sent
}

#[test]
fn a_far_node_is_read_only_while_the_near_ones_are_too_few() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 13_001).await;
        let names = fill(&mut cluster).await;
        meter(&cluster, THREE, 20);

        let reader = cluster.client().await;
        assert_eq!(sent_by(&cluster, THREE, &reader, &names, Level::One).await, 0);
        assert_eq!(sent_by(&cluster, THREE, &reader, &names, Level::Quorum).await, 0);
        assert_eq!(sent_by(&cluster, THREE, &reader, &names, Level::All).await, 3);
        assert_eq!(reader.admin().slow_nodes(), []);

        cluster.stop(TWO).await;
        assert_eq!(sent_by(&cluster, THREE, &reader, &names, Level::Quorum).await, 3);
        cluster.finish().await;
    });
}

#[test]
fn a_gateway_reads_from_its_own_node_and_then_from_its_zone() {
    simulated(async {
        let plan = Plan::of(3).configured(|node, config| {
            config.zone = Some(if node == TWO { "b" } else { "a" }.to_owned());
        });
        let mut cluster = Cluster::simulated_with(plan, 13_002).await;
        let names = fill(&mut cluster).await;
        let gateway = cluster.gateway(ONE);

        meter(&cluster, TWO, 0);
        assert_eq!(sent_by(&cluster, TWO, &gateway, &names, Level::Quorum).await, 0);

        meter(&cluster, THREE, 0);
        assert_eq!(sent_by(&cluster, THREE, &gateway, &names, Level::Quorum).await, 3);
        assert_eq!(sent_by(&cluster, THREE, &gateway, &names, Level::One).await, 0);
        cluster.finish().await;
    });
}
