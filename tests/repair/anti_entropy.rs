//! Replicas compare themselves: whatever one lacks comes without a command, and a read at quorum
//! waits for that after a start.

use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use quorate_client::{Client, Query, WriteOptions, admin::DeleteQuery, read::RowStream};
use quorate_protocol::{
    consistency::Level,
    id::{NodeId, Version},
    message::ShardProof,
};
use quorate_tests::harness::{
    cluster::{Cluster, client_host, host},
    disk::Keep,
    limit::simulated,
    load::{sample, write},
    loaded::{DATABASE, Loaded, plan},
    observe::{export, wait_for},
    raw::{self, Raw},
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const ALL: [NodeId; 3] = [ONE, TWO, THREE];
/// The number of points that every node has at the beginning, and that a client adds before it
/// dies.
const FIRST: usize = 100;
const MORE: usize = 20;

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Three nodes that have the same points, folded and compared.
async fn begin(seed: u64) -> Loaded {
    let world = Loaded::start(Cluster::simulated_with(plan(3), seed).await, 3).await;
    world.fill(0..10, 0..10).await;
    sleep(seconds(40)).await;
    world
}

/// Stores more points on some owners only, as a client does that dies after its quorum. Nobody
/// keeps a hint.
async fn write_and_die(world: &mut Loaded, owners: &[NodeId]) {
    let env = world.cluster.client_env();
    let version = Version(env.clock.wall_ns());
    let raw = Raw::new(env, world.cluster.client_credentials("dying"));
    let points: Vec<_> = (0..MORE as u64).map(|n| sample(0, 50 + n)).collect();
    let map = world.client.map();
    let (request, batch) = raw::encode(&map, DATABASE, &points, version);
    for owner in owners {
        let written = raw::send(&raw.connect(&map, *owner).await, &request, &batch).await;
        assert_eq!(written.copy.unwrap().error, None);
    }
    world.ledger.stored(&points, version);
}

async fn points(client: &Client, node: Option<NodeId>) -> Result<usize, String> {
    let export = export(client, DATABASE, node).await;
    export.map(|text| text.lines().count()).map_err(|error| error.to_string())
}

async fn wait_for_all_points(client: &Client, node: NodeId, limit: Duration) {
    let end = Instant::now() + limit;
    loop {
        let count = points(client, Some(node)).await;
        if count == Ok(FIRST + MORE) {
            return;
        }
        assert!(Instant::now() < end, "node {node} has {count:?} after {limit:?}");
        sleep(limit / 30).await;
    }
}

async fn proof(client: &Client, node: NodeId) -> ShardProof {
    let report = wait_for("a report", seconds(30), async || {
        let survey =
            client.admin().cluster_status(seconds(2)).await.map_err(|error| error.to_string())?;
        survey.members.into_iter().find(|(id, _)| *id == node).unwrap().1
    });
    report.await.comparisons.unwrap().shards[0]
}

/// A client that reaches every node but the first.
async fn client_without_one(cluster: &mut Cluster) -> Client {
    for client in 1..=32 {
        cluster.net().partition(host(ONE), client_host(client));
    }
    cluster.client().await
}

fn digested(metrics: &PrometheusHandle) -> u64 {
    let text = metrics.render();
    let value =
        text.lines().find_map(|line| line.strip_prefix("quorate_shard_digested_values_total "));
    value.map_or(0, |value| value.parse().unwrap())
}

#[test]
fn a_copy_that_a_dying_client_never_sent_comes_by_itself() {
    simulated(async {
        let mut world = begin(1).await;
        let before = proof(&world.client, THREE).await;
        assert!(!before.pending && before.proved_ms > 0, "{before:?}");
        write_and_die(&mut world, &[ONE, TWO]).await;
        assert_eq!(points(&world.client, Some(THREE)).await, Ok(FIRST));
        wait_for_all_points(&world.client, THREE, seconds(30)).await;
        assert!(proof(&world.client, THREE).await.proved_ms > before.proved_ms);
        world.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn an_owner_that_comes_back_gets_what_nobody_kept_a_hint_for() {
    for damage in ["none", "cut", "flipped"] {
        simulated(async {
            let mut world = begin(2).await;
            world.cluster.kill(THREE);
            write_and_die(&mut world, &[ONE, TWO]).await;
            // The journals release the batch, so only the logs of arrivals know of it.
            sleep(seconds(120)).await;
            for node in [ONE, TWO] {
                world.cluster.stop(node).await;
                let disk = world.cluster.memory(node);
                let path = world.cluster.data(node);
                let mut bytes = disk.content(&path.join("compared")).unwrap();
                match damage {
                    "cut" => bytes.truncate(bytes.len() / 2),
                    "flipped" => bytes[20] ^= 4,
                    _ => {}
                }
                disk.replace(&path.join("compared"), bytes);
            }
            for node in ALL {
                world.cluster.restart(node).await;
            }
            wait_for_all_points(&world.client, THREE, seconds(15)).await;
            world.finish().await;
        });
    }
}

#[test]
fn a_directory_restored_after_a_power_cut_counts_only_after_its_comparison() {
    simulated(async {
        let mut world = begin(3).await;
        world.cluster.stop(THREE).await;
        let old = world.cluster.image(THREE);
        world.cluster.restart(THREE).await;
        world.cluster.crash(TWO, Keep::Synced);
        write_and_die(&mut world, &[ONE, THREE]).await;
        sleep(seconds(3)).await;
        world.cluster.crash(ONE, Keep::Synced);
        world.cluster.crash(THREE, Keep::Synced);
        world.cluster.put_back(THREE, &old).await;
        for node in ALL {
            world.cluster.bury(node).await;
        }
        for node in ALL {
            world.cluster.restart(node).await;
        }
        let reader = client_without_one(&mut world.cluster).await;
        assert_eq!(points(&reader, None).await, Ok(FIRST + MORE));
        wait_for_all_points(&reader, THREE, seconds(15)).await;
        world.cluster.rejoin(ONE);
        world.finish().await;
    });
}

/// Restarts the third node, which then lacks points and takes long to get them.
async fn restart_behind(world: &mut Loaded) {
    world.cluster.stop(THREE).await;
    // Hints trickle, so the third node gives them all of their head start.
    let mut config = quorate_node::NodeConfig::default();
    config.hint_delivery.rate_limit = 1;
    config.hint_delivery.message_records = 1;
    for node in [ONE, TWO] {
        world.cluster.node(node).reload(&config);
    }
    for n in 0..MORE as u64 {
        let point = [sample(0, 50 + n)];
        let options = WriteOptions::default();
        write(&world.client, DATABASE, &point, &options, &world.ledger).await.unwrap();
    }
    sleep(seconds(1)).await;
    world.cluster.restart(THREE).await;
    world.cluster.wait_up(&world.client, &ALL).await;
    assert!(proof(&world.client, THREE).await.pending);
}

async fn read_at_all(reader: &Client) -> RowStream {
    reader.query(Query { level: Level::All, ..Query::all(DATABASE) }).await.unwrap()
}

/// The third node may answer a read at all only after it has got every point.
async fn assert_waits_for_three(world: &Loaded, mut rows: RowStream) {
    while let Some(series) = rows.next().await {
        series.unwrap();
    }
    assert_eq!(points(&world.client, Some(THREE)).await, Ok(FIRST + MORE));
}

#[test]
fn a_read_at_quorum_waits_for_a_comparison_that_is_slow() {
    simulated(async {
        let mut world = begin(4).await;
        restart_behind(&mut world).await;
        assert_waits_for_three(&world, read_at_all(&world.client).await).await;
        world.cluster.finish().await;
    });
}

#[test]
fn a_read_that_begins_again_with_a_newer_map_still_waits_for_a_comparison() {
    simulated(async {
        let mut world = begin(4).await;
        restart_behind(&mut world).await;
        let reader = world.cluster.client().await;
        world.cluster.wait_up(&reader, &ALL).await;

        // A deletion overtakes the requests to two owners, which then refuse the reader's map.
        for node in [ONE, TWO] {
            world.cluster.net().block(world.cluster.last_client_host(), host(node));
        }
        let rows = read_at_all(&reader).await;
        let nothing = DeleteQuery::all(DATABASE).tag("unused", "tag");
        world.client.admin().delete(&nothing).await.unwrap();
        world.cluster.net().heal_all();
        assert_waits_for_three(&world, rows).await;
        world.cluster.finish().await;
    });
}

#[test]
fn a_journal_that_was_cut_after_a_comparison_is_not_trusted() {
    simulated(async {
        let plan = plan(3).configured(|_, config| config.shard.fold_age_ms = 3_600_000);
        let mut world = Loaded::start(Cluster::simulated_with(plan, 5).await, 3).await;
        world.fill(0..10, 0..10).await;
        sleep(seconds(1)).await;
        let is_journal = |path: &std::path::PathBuf| path.parent().unwrap().ends_with("journal");
        let disk = world.cluster.memory(THREE).clone();
        let paths = disk.paths().into_iter().filter(is_journal);
        let earlier: Vec<_> = paths.filter_map(|path| Some((disk.content(&path)?, path))).collect();
        write_and_die(&mut world, &ALL).await;
        // The cursors pass the batch, and the ledger is saved. Then no member remembers how far the
        // journal reached.
        sleep(seconds(25)).await;
        for node in ALL {
            world.cluster.kill(node);
        }
        for (bytes, path) in earlier {
            world.cluster.memory(THREE).replace(&path, bytes);
        }
        for node in ALL {
            world.cluster.restart(node).await;
        }
        wait_for_all_points(&world.client, THREE, seconds(15)).await;
        world.cluster.finish().await;
    });
}

#[test]
fn a_restarted_owner_answers_without_an_owner_that_is_down() {
    simulated(async {
        let mut world = begin(6).await;
        world.cluster.stop(ONE).await;
        world.cluster.stop(THREE).await;
        world.cluster.restart(THREE).await;
        world.cluster.wait_up(&world.client, &[TWO, THREE]).await;
        let begun = Instant::now();
        assert_eq!(points(&world.client, None).await, Ok(FIRST));
        assert!(begun.elapsed() < seconds(8), "{:?}", begun.elapsed());
        let proof = proof(&world.client, THREE).await;
        assert_eq!((proof.pending, proof.proved_ms), (false, 0), "one owner is missing");
        world.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn steady_writing_reads_no_values_and_a_restart_reads_only_recent_ones() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let _guard = metrics::set_default_local_recorder(&recorder);
    simulated(async {
        let mut world = begin(7).await;
        let all = WriteOptions::at(Level::All);
        for n in 0..200 {
            let points: Vec<_> = (0..5).map(|writer| sample(writer, 100 + n)).collect();
            write(&world.client, DATABASE, &points, &all, &world.ledger).await.unwrap();
            sleep(seconds(2)).await;
        }
        assert_eq!(digested(&metrics), 0);
        let shard = world.shard();
        let range = quorate_client::admin::DigestRange::default();
        world.client.admin().shard_digest(shard, ONE, range, seconds(5)).await.unwrap();
        let stored = digested(&metrics);

        world.cluster.kill(THREE);
        world.cluster.restart(THREE).await;
        sleep(seconds(15)).await;
        assert!(!proof(&world.client, THREE).await.pending);
        // Up to four pairs of owners compare, and both owners of a pair read.
        let read = digested(&metrics) - stored;
        assert!(0 < read && read < stored, "{read} values were read, one copy has {stored}");
        world.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_loss_that_no_log_knows_of_is_found_after_the_dense_pass_and_weekly() {
    const DAY_MS: i64 = 24 * 3_600_000;
    // The group is over after six days. In the second case the dense pass never comes.
    for (days, dense_after_ms) in [(6, 1_000), (8, 100 * DAY_MS.cast_unsigned())] {
        simulated(async {
            let plan =
                plan(3).configured(move |_, config| config.shard.dense_after_ms = dense_after_ms);
            let mut world = Loaded::start(Cluster::simulated_with(plan, 9).await, 3).await;
            world.fill(0..12, 0..10).await;
            sleep(seconds(40)).await;
            let time = sample(0, 3).time();
            let taken = world.take_away(THREE, |_, at| at == time).await;
            sleep(seconds(30)).await;
            assert_eq!(points(&world.client, Some(THREE)).await, Ok(FIRST + MORE - taken));
            for node in ALL {
                world.cluster.set_clock(node, days * DAY_MS);
            }
            wait_for_all_points(&world.client, THREE, seconds(400)).await;
            world.cluster.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_replica_with_known_damage_does_not_count_for_a_read_at_quorum() {
    simulated(async {
        let mut world = begin(10).await;
        world.cluster.stop(THREE).await;
        write_and_die(&mut world, &[ONE, TWO]).await;
        // A later record proves that the damaged one was synced.
        write_and_die(&mut world, &[ONE]).await;

        world.cluster.kill(TWO);
        world.cluster.kill(ONE);
        let disk = world.cluster.memory(ONE);
        let segments =
            disk.paths().into_iter().filter(|path| path.parent().unwrap().ends_with("journal"));
        for (path, mut bytes) in
            segments.filter_map(|path| Some((path.clone(), disk.content(&path)?)))
        {
            let batches: Vec<usize> =
                (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"QBAT")).collect();
            if let [.., damaged, _] = batches[..] {
                bytes[damaged + 100] ^= 1;
                disk.replace(&path, bytes);
            }
        }

        world.cluster.restart(ONE).await;
        world.cluster.restart(THREE).await;
        sleep(seconds(10)).await;
        let refused = points(&world.client, None).await.unwrap_err();
        assert!(refused.contains("was damaged on this node"), "{refused}");
        assert!(points(&world.client, Some(ONE)).await.is_ok(), "its own copy can be exported");

        world.cluster.restart(TWO).await;
        sleep(seconds(20)).await;
        assert_eq!(points(&world.client, None).await, Ok(FIRST + MORE));
        world.cluster.finish().await;
    });
}
