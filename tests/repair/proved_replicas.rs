//! A replica counts only as far as it is proved: after owners have changed, after hints were lost,
//! and in what operators see.

use std::time::Duration;

use quorate_client::{Client, Env, WriteOptions};
use quorate_protocol::{
    change::Change,
    consistency::Level,
    id::{NodeId, ShardId, Version},
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Image, client_host, host},
    disk::Keep,
    history::Ledger,
    limit::{real, simulated},
    load::{sample, write},
    loaded::{DATABASE, Loaded, plan},
    observe::{TIME_LIMIT, create_database, export, leader, queues, total, wait_for, wait_until},
    process::Processes,
    raw::{self, Raw},
};
use tokio::time::{Instant, sleep};

use crate::{
    command::metrics_and_health::get,
    gateway::{
        http::{Request, ask},
        process::{BINARY, GatewayProcess},
    },
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const FOUR: NodeId = NodeId(4);
/// The number of points in each of the two batches of a test.
const BATCH: usize = 20;

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The points of a batch. All batches belong to one series, and therefore to one shard.
fn batch(number: usize) -> Vec<Point> {
    (number * BATCH..(number + 1) * BATCH).map(|n| sample(0, 8 * n as u64)).collect()
}

/// Starts a cluster with three replicas of the first batch, and returns it with the shard of that
/// batch.
async fn begin(nodes: u64, seed: u64) -> (Loaded, ShardId) {
    let world = Loaded::start(Cluster::simulated_with(plan(nodes), seed).await, 3).await;
    let all = WriteOptions::at(Level::All);
    write(&world.client, DATABASE, &batch(0), &all, &world.ledger).await.unwrap();
    sleep(seconds(40)).await;
    let (request, _) = raw::encode(&world.client.map(), DATABASE, &batch(0), Version(1));
    (world, request.shard)
}

fn owners(client: &Client, shard: ShardId) -> Vec<NodeId> {
    let map = client.map();
    let place = map.shards().find(|place| place.shard.id == shard).unwrap();
    place.shard.owners.clone()
}

/// Asks the owner itself, because the map of a client does not say which owners are lacking.
async fn is_being_refilled(client: &Client, shard: ShardId, owner: NodeId) -> bool {
    let report = client.admin().cluster_status(seconds(2)).await.unwrap();
    let (_, said) = report.members.into_iter().find(|(node, _)| *node == owner).unwrap();
    said.unwrap().lacking.iter().any(|lacking| lacking.owner == owner && lacking.shard == shard)
}

/// Stores the second batch on these owners only, without a hint for the others.
async fn store_on(client: &Client, raw: &Raw, owners: &[NodeId], version: Version) {
    let map = client.map();
    let (request, bytes) = raw::encode(&map, DATABASE, &batch(1), version);
    for owner in owners {
        let written = raw::send(&raw.connect(&map, *owner).await, &request, &bytes).await;
        assert_eq!(written.copy.unwrap().error, None);
    }
}

async fn points(client: &Client, node: Option<NodeId>) -> Result<usize, String> {
    let export = export(client, DATABASE, node).await;
    export.map(|text| text.lines().count()).map_err(|error| error.to_string())
}

/// Lets only `restored` and `witness` acknowledge the second batch, cuts the power of all three
/// nodes, and puts the image back. A reader that cannot reach `witness`, the only node with that
/// batch, must get all points or an error.
async fn restore_and_read(mut world: Loaded, nodes: [NodeId; 3], image: &Image) {
    let [restored, witness, third] = nodes;
    world.cluster.crash(third, Keep::Synced);
    let env = world.cluster.client_env();
    let version = Version(env.clock.wall_ns());
    let raw = Raw::new(env, world.cluster.client_credentials("dying"));
    store_on(&world.client, &raw, &[restored, witness], version).await;

    world.cluster.crash(restored, Keep::Synced);
    world.cluster.crash(witness, Keep::Synced);
    world.cluster.put_back(restored, image).await;
    for node in nodes {
        world.cluster.bury(node).await;
    }

    // While this partition lasts, no refill can finish, and the third node cannot fetch the batch
    // from the witness.
    world.cluster.net().partition(host(witness), host(third));
    for node in [witness, restored, third] {
        world.cluster.restart(node).await;
    }

    let begun = Instant::now();
    for client in 1..=32 {
        world.cluster.net().partition(host(witness), client_host(client));
    }
    let reader = world.cluster.client().await;
    wait_for("a read at quorum", seconds(30), async || {
        if begun.elapsed() > seconds(5) {
            world.cluster.net().heal(host(witness), host(third));
        }
        world.cluster.renew().await;
        points(&reader, None).await.map(|count| assert_eq!(count, 2 * BATCH))
    })
    .await;

    world.cluster.net().heal_all();
    world.cluster.finish().await;
}

#[test]
fn a_directory_from_before_its_node_became_an_owner_counts_only_after_its_comparison() {
    simulated(async {
        let (mut world, shard) = begin(4, 21).await;
        let before = owners(&world.client, shard);
        let added = world.cluster.ids().into_iter().find(|node| !before.contains(node)).unwrap();
        let [witness, third, leaving] = before[..] else { panic!("the owners are {before:?}") };
        let image = world.cluster.image(added);
        world.client.admin().change_metadata(Change::LeaveNode { node: leaving }).await.unwrap();
        wait_until("a new owner", async || owners(&world.client, shard).contains(&added)).await;
        sleep(seconds(1)).await;
        assert!(!is_being_refilled(&world.client, shard, added).await);
        world.cluster.stop(leaving).await;
        world.cluster.forget(leaving);
        restore_and_read(world, [added, witness, third], &image).await;
    });
}

#[test]
fn a_restored_directory_is_compared_with_an_owner_that_is_still_being_refilled() {
    simulated(async {
        let (mut world, shard) = begin(3, 22).await;
        let mut others = world.cluster.ids();
        let restored = leader(&world.client, &others).await;
        others.retain(|node| *node != restored);
        let third = others[0];
        let lost = others[1];
        world.cluster.crash(lost, Keep::Synced);
        // The refill needs both of the other owners, so it cannot finish.
        world.cluster.net().partition(host(FOUR), host(third));
        assert_eq!(world.cluster.replace(lost).await, FOUR);
        sleep(seconds(10)).await;
        assert!(is_being_refilled(&world.client, shard, FOUR).await);
        let image = world.cluster.image(restored);
        restore_and_read(world, [restored, FOUR, third], &image).await;
    });
}

#[test]
fn the_points_of_a_hint_segment_that_was_cut_come_without_a_command() {
    simulated(async {
        let (mut world, _) = begin(3, 23).await;

        world.cluster.stop(THREE).await;
        world.cluster.wait_up(&world.client, &[ONE, TWO]).await;
        let quorum = WriteOptions::default();
        write(&world.client, DATABASE, &batch(1), &quorum, &world.ledger).await.unwrap();
        assert!(world.client.settle(TIME_LIMIT).await);
        assert!(total(&queues(&world.client, &[ONE, TWO]).await.unwrap()).pending > 0);

        let mut cut = 0;
        for holder in [ONE, TWO] {
            world.cluster.stop(holder).await;
            let disk = world.cluster.memory(holder);
            let data = world.cluster.data(holder);
            for path in disk.paths().iter().filter(|path| path.starts_with(data.join("handoff"))) {
                let mut bytes = disk.content(path).unwrap_or_default();
                // The segment ends inside its first record, as if that write had been torn.
                if let Some(at) = bytes.windows(4).position(|magic| magic == b"QBAT") {
                    bytes.truncate(at);
                    disk.replace(path, bytes);
                    cut += 1;
                }
            }
        }
        assert!(cut > 0, "no hint segment was found");

        for node in [ONE, TWO, THREE] {
            world.cluster.restart(node).await;
        }
        wait_for("all points on the target", seconds(30), async || {
            let count = points(&world.client, Some(THREE)).await?;
            if count == 2 * BATCH { Ok(()) } else { Err(format!("it has {count}")) }
        })
        .await;
        world.cluster.finish().await;
    });
}

/// Waits until the standard output of a command contains this text.
async fn wait_for_output(cluster: &Processes, args: &[&str], text: &str) {
    wait_for(text, TIME_LIMIT, async || {
        let ended = cluster.quorate(args).await;
        if ended.stdout.contains(text) { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
}

async fn wait_for_health(gateway: &GatewayProcess, status: u16) {
    wait_until(&format!("the gateway answers {status}"), async || {
        ask(gateway.addr(), &Request::new("GET /health")).await.unwrap().status == status
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn operators_see_what_is_proved_and_a_gateway_without_a_quorum_is_not_healthy() {
    real(async {
        let mut cluster = Processes::start_with(BINARY, 2, "http = \"127.0.0.1:0\"\n").await;
        let mut gateway = GatewayProcess::in_a_node(&cluster, "n3").await;
        let wait = ["status", "--wait", "healthy", "--members", "3", "--timeout", "30s"];
        let ended = cluster.quorate(&wait).await;
        assert_eq!(ended.code, Some(0), "{ended:?}");
        let client = cluster.client().await;
        create_database(&client, DATABASE, 3).await;
        let all = WriteOptions::at(Level::All);
        write(&client, DATABASE, &batch(0), &all, &Ledger::new()).await.unwrap();
        let shard = client.map().shards().next().unwrap().shard.id;
        client.close().await;

        // Only the column `proved` holds an age.
        wait_for_output(&cluster, &["shard", "ls"], "s ago").await;
        let gauge = format!("quorate_compare_proved_timestamp_seconds{{shard=\"{shard}\"}} ");
        wait_for("a time in the gauge", TIME_LIMIT, async || {
            let (_, page) = get(cluster.http(ONE), "/metrics").await;
            let time = page.lines().find_map(|line| line.strip_prefix(gauge.as_str()));
            let is_set = time.is_some_and(|time| time.parse::<f64>().unwrap() > 1e9);
            if is_set { Ok(()) } else { Err(page) }
        })
        .await;

        wait_for_health(&gateway, 200).await;
        cluster.kill_all(&[ONE, TWO]).await;
        wait_for_health(&gateway, 503).await;

        // A node that starts alone has no other owner to compare with.
        gateway.kill().await;
        cluster.restart(ONE).await;
        wait_for_output(&cluster, &["status"], "not compared yet").await;
    });
}

#[test]
fn a_digest_advises_a_repair_when_no_hints_are_pending() {
    real(async {
        // Without comparisons, the copies stay different.
        let cluster = Processes::start_with(BINARY, 2, "compare_s = 0\n").await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 2).await;
        let all = WriteOptions::at(Level::All);
        write(&client, DATABASE, &batch(0), &all, &Ledger::new()).await.unwrap();
        let env = Env::system();
        let version = Version(env.clock.wall_ns());
        store_on(&client, &Raw::new(env, cluster.client_credentials()), &[ONE], version).await;
        client.close().await;
        let ended = cluster.quorate(&["shard", "digest", DATABASE]).await;
        assert_eq!(ended.code, Some(1), "{ended:?}");
        assert!(ended.stderr.contains("'quorate repair db' makes the replicas equal"), "{ended:?}");
        assert!(!ended.stderr.contains("hints"), "{ended:?}");
    });
}
