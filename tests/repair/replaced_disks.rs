//! Disks that are lost are replaced by starting their nodes again: nothing that was acknowledged is
//! ever unseen.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use metrics_exporter_prometheus::PrometheusBuilder;
use quorate_client::{Client, Query, WriteOptions, admin::RepairRange};
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    consistency::Level,
    id::{MetaIndex, NodeId, ShardId},
    map::Node,
    message::{Fence, RepairMode},
};
use quorate_status::{Snapshot, describe};
use quorate_tests::harness::{
    cluster::Cluster,
    disk::Keep,
    history::Ledger,
    limit::{simulated, soak},
    load::{EPOCH, Writer, sample, write},
    loaded::{DATABASE, Loaded, plan},
    net::Link,
    observe::{TIME_LIMIT, create_database, export, exports, wait_drained, wait_for, wait_healthy},
    ql::notices,
    raw::Raw,
};
use tokio::time::{Instant, sleep, timeout};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const FOUR: NodeId = NodeId(4);

/// A cluster with some writes, and writers that go on.
async fn world(nodes: u64, replication: u32, seed: u64) -> Loaded {
    let mut world =
        Loaded::start(Cluster::simulated_with(plan(nodes), seed).await, replication).await;
    world.fill(0..1, 0..50).await;
    world.write_on(1..3, Duration::from_millis(100));
    world
}

#[test]
fn a_node_that_lost_its_disk_gets_everything_back_while_writes_go_on() {
    for seed in 0..soak(1) as u64 {
        simulated(async {
            let mut world = world(3, 3, 2_450 + seed).await;
            for lost in [THREE, ONE] {
                world.cluster.crash(lost, Keep::Synced);
                sleep(Duration::from_millis(700 * (seed + 1))).await;
                world.check_quorum().await;
                let new = world.cluster.replace(lost).await;
                assert!(new > THREE, "a new disk has the id of an old one");
                for _ in 0..5 {
                    world.check_quorum().await;
                    sleep(Duration::from_millis(200)).await;
                }
                // Its shards are whole when it answers for itself.
                world.wait_whole(new).await;
            }
            world.finish().await;
        });
    }
}

#[test]
fn a_refill_compares_each_copy_once() {
    simulated(async {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _recording = metrics::set_default_local_recorder(&recorder);
        let digested = || -> u64 {
            let text = recorder.handle().render();
            let name = "quorate_shard_digested_values_total ";
            text.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap()
        };
        let mut world = Loaded::start(Cluster::simulated_with(plan(3), 2_449).await, 3).await;
        world.fill(0..20, 0..50).await;
        world.wait_equal().await;
        let all_copies = digested();
        world.cluster.crash(THREE, Keep::Synced);
        let new = world.cluster.replace(THREE).await;
        world.wait_whole(new).await;
        assert_eq!(digested(), 2 * all_copies);
        world.finish().await;
    });
}

/// Nobody knows that the two who stay differ.
#[test]
fn a_refill_brings_all_owners_what_only_one_of_them_has() {
    simulated(async {
        let mut world = Loaded::start(Cluster::simulated_with(plan(3), 2_448).await, 3).await;
        world.fill(0..5, 0..50).await;
        for (node, gone) in [(ONE, [0, 10, 30]), (TWO, [20, 40, 49])] {
            let times = gone.map(|n| sample(0, n).time());
            assert!(world.take_away(node, |_, time| times.contains(&time)).await >= times.len());
        }
        world.cluster.crash(THREE, Keep::Synced);
        let new = world.cluster.replace(THREE).await;
        world.wait_whole(new).await;
        let copies = exports(&world.client, DATABASE, &world.cluster.ids()).await;
        world.ledger.check(&copies).assert_whole();
        world.finish().await;
    });
}

/// Five nodes, so that metadata goes on; each shard has three owners. The disks of two owners of
/// the first shard are lost at once: the shard, and who has taken their places.
async fn lose_two(world: &mut Loaded) -> (ShardId, Vec<NodeId>) {
    world.quiet().await;
    wait_drained(&world.client, &world.cluster.ids()).await;
    let owners = world.client.map().shards().next().unwrap().shard.owners.clone();
    world.cluster.crash(owners[0], Keep::Synced);
    world.cluster.crash(owners[1], Keep::Synced);
    let mut new = Vec::new();
    for lost in &owners[..2] {
        new.push(world.cluster.replace(*lost).await);
    }
    (world.shard(), new)
}

fn accepted() -> RepairRange {
    RepairRange { mode: RepairMode::Accept, ..RepairRange::default() }
}

/// Has all shards go on with the copies that are there.
async fn accept_all(client: &Client) {
    for place in client.map().shards() {
        let owner = place.shard.owners[0];
        client.admin().repair_shard(place.shard.id, owner, accepted(), |_| {}).await.unwrap();
    }
}

/// Waits until no node that is up says that it lacks anything itself of these shards.
async fn wait_whole(client: &Client, wanted: impl Fn(ShardId) -> bool) {
    wait_for("whole shards", TIME_LIMIT, async || {
        let report =
            client.admin().cluster_status(TIME_LIMIT).await.map_err(|error| error.to_string())?;
        for (node, said) in report.members {
            let lacking = said.map(|said| said.lacking).unwrap_or_default();
            if lacking.iter().any(|replica| replica.owner == node && wanted(replica.shard)) {
                return Err(format!("node {node}: {lacking:?}"));
            }
        }
        Ok(())
    })
    .await;
}

#[test]
fn a_shard_that_lost_two_copies_at_once_needs_somebody_who_says_so() {
    simulated(async {
        let mut world = world(5, 3, 2_470).await;
        let (shard, _) = lose_two(&mut world).await;
        let told = wait_for("what to do", TIME_LIMIT, async || {
            let report = world.client.admin().cluster_status(Duration::from_secs(2)).await;
            let members = report.map_err(|error| error.to_string())?.members;
            let said =
                members.into_iter().filter_map(|(_, said)| Some(said.ok()?.notices)).flatten();
            said.map(|notice| notice.detail)
                .find(|detail| detail.contains("--accept-loss"))
                .ok_or_else(|| "nobody says anything".to_owned())
        });
        let told = told.await;
        assert!(told.contains("has lost copies"), "{told}");
        // Never a read that passes for whole.
        let read = timeout(Duration::from_secs(5), export(&world.client, "db", None)).await;
        assert!(!matches!(read, Ok(Ok(_))), "a quorum read without a quorum that has everything");

        accept_all(&world.client).await;
        assert!(world.client.map().shards().any(|place| place.shard.id == shard));
        world.check_quorum().await;
        world.finish().await;
    });
}

#[test]
fn accepting_a_loss_goes_on_without_whoever_has_asked() {
    simulated(async {
        let mut world = world(5, 3, 2_471).await;
        let (shard, new) = lose_two(&mut world).await;
        world.cluster.wait_up(&world.client, &world.cluster.ids()).await;
        // So that the work takes a second at least.
        let latency = Duration::from_millis(50);
        world.cluster.net().set_link(Link { latency, ..Link::default() });
        let mut told = 0;
        let asked = world.client.admin().repair_shard(shard, new[0], accepted(), |_| told += 1);
        assert!(timeout(latency * 10, asked).await.is_err(), "it is done already");
        assert!(told > 0, "it does not say how far it is");
        wait_whole(&world.client, |of| of == shard).await;
        accept_all(&world.client).await;
        world.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn what_an_owner_has_that_is_up_is_never_given_up() {
    simulated(async {
        // Who comes later believes no clock that is more than a second ahead.
        let plan = plan(5).configured(|node, config| {
            if node > NodeId(5) {
                config.max_clock_skew_s = 1;
            }
        });
        let mut world = Loaded::start(Cluster::simulated_with(plan, 2_472).await, 3).await;
        world.fill(0..25, 0..5).await;
        let fast = world.cluster.client_ahead(55_000).await;
        let all = WriteOptions::at(Level::All);
        for writer in 0..25 {
            let points = [sample(writer, 9)];
            write(&fast, DATABASE, &points, &all, &world.ledger).await.unwrap();
        }
        let (shard, new) = lose_two(&mut world).await;
        let refused = world.client.admin().repair_shard(shard, new[0], accepted(), |_| {}).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("is up") && refused.contains("ahead of this node's"), "{refused}");

        sleep(TIME_LIMIT).await;
        accept_all(&world.client).await;
        world.finish().await;
    });
}

/// Of four owners, two that lack nothing are enough to make a shard whole.
#[test]
#[ignore = "slow"]
fn an_owner_that_was_away_then_is_compared_once_it_is_back() {
    simulated(async {
        let mut world = Loaded::start(Cluster::simulated_with(plan(5), 2_473).await, 4).await;
        world.fill(0..25, 0..20).await;
        let owners = world.client.map().shards().next().unwrap().shard.owners.clone();
        let time = EPOCH + 17_000_000;
        assert!(world.take_away(owners[1], |_, at| at == time).await > 0);
        world.cluster.stop(owners[1]).await;
        world.cluster.crash(owners[0], Keep::Synced);
        world.cluster.replace(owners[0]).await;
        wait_whole(&world.client, |_| true).await;
        world.cluster.restart(owners[1]).await;
        world.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn one_lost_disk_and_one_node_that_is_down_wait_for_that_node() {
    simulated(async {
        let mut world = world(5, 3, 2_480).await;
        let owners = world.client.map().shards().next().unwrap().shard.owners.clone();
        world.cluster.stop(owners[1]).await;
        sleep(Duration::from_secs(2)).await;
        world.cluster.crash(owners[0], Keep::Synced);
        let new = world.cluster.replace(owners[0]).await;
        sleep(Duration::from_secs(20)).await;
        // It takes writes, and answers no reads: it cannot have everything yet.
        let why = rows(&world.client, Some(new)).await.unwrap_err();
        assert!(why.contains("is rebuilding its replica"), "{why}");
        world.cluster.restart(owners[1]).await;
        wait_healthy(&world.client, &world.cluster.ids()).await;
        world.check_quorum().await;
        world.finish().await;
    });
}

#[test]
fn a_new_member_takes_the_place_of_a_dead_one() {
    simulated(async {
        let mut world = world(3, 3, 2_500).await;
        world.cluster.stop(THREE).await;
        let new = world.cluster.join().await;
        wait_for("its entry in the map", TIME_LIMIT, async || {
            world.client.map().node(new).map(drop).ok_or_else(|| "there is none".to_owned())
        })
        .await;
        let take = |old, node: &Node| Change::Replace {
            old,
            name: node.name.clone(),
            addr: node.addr.clone(),
            zone: None,
            instance: node.instance,
        };
        let map = world.client.map();
        let one = map.node(ONE).unwrap();
        let newcomer = map.node(new).unwrap();
        let refused =
            world.client.admin().change_metadata(take(THREE, one)).await.unwrap_err().to_string();
        assert!(refused.contains("both have a replica of shard"), "{refused}");
        let outcome = world.client.admin().change_metadata(take(THREE, newcomer)).await.unwrap();
        assert_eq!(outcome, Outcome::Node(new));
        world.check_quorum().await;
        world.cluster.forget(THREE);
        world.finish().await;
    });
}

/// Of two that leave in turn, the second waits until the shards of the first are whole among those
/// who stay.
#[test]
fn nodes_that_leave_in_turn_take_nothing_with_them() {
    for seed in 0..soak(1) as u64 {
        simulated(async {
            let mut world = world(5, 3, 2_490 + seed).await;
            for node in [NodeId(5), NodeId(4)] {
                wait_for("leave", TIME_LIMIT, async || {
                    let outcome =
                        world.client.admin().change_metadata(Change::LeaveNode { node }).await;
                    match outcome.map_err(|error| error.to_string())? {
                        Outcome::Refused { detail, .. } => Err(detail),
                        _ => Ok(()),
                    }
                })
                .await;
                world.check_quorum().await;
                wait_for("its end", TIME_LIMIT, async || {
                    let known = world.client.map().node(node).is_some_and(Node::is_member);
                    if known { Err("it is a member".to_owned()) } else { Ok(()) }
                })
                .await;
                world.cluster.retire(node).await;
                world.check_quorum().await;
            }
            world.finish().await;
        });
    }
}

/// What node 4 says of itself when its empty data directory has just been made, and nobody has
/// heard of it.
async fn empty_directory(cluster: &mut Cluster) -> u128 {
    cluster.isolate(FOUR);
    let joins = timeout(Duration::from_secs(3), cluster.try_join()).await;
    assert!(joins.is_err(), "it is cut off");
    let disk = cluster.memory(FOUR);
    let files = disk.paths().into_iter().filter_map(|path| disk.content(&path));
    let identities =
        files.filter_map(|file| serde_json::from_slice::<serde_json::Value>(&file).ok());
    let mut instances =
        identities.filter_map(|identity| identity["instance"].as_str().map(str::to_owned));
    u128::from_str_radix(&instances.next().unwrap(), 16).unwrap()
}

fn replace(instance: u128) -> Change {
    let name = "n4".to_owned();
    let addr = "10.0.0.4:7070".to_owned();
    Change::Replace { old: THREE, name, addr, zone: None, instance }
}

/// Rows of one node's disk, or of as many owners as a quorum takes.
async fn rows(client: &Client, node: Option<NodeId>) -> Result<usize, String> {
    let mut stream = client
        .query(Query { node, ..Query::all("db") })
        .await
        .map_err(|error| error.to_string())?;
    let mut rows = 0;
    while let Some(series) = stream.next().await {
        rows += series.map_err(|error| error.to_string())?.1.len();
    }
    Ok(rows)
}

#[test]
#[ignore = "slow"]
fn a_lost_owner_is_replaced_while_it_is_written_to_and_read_from() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 601).await;
        let client = cluster.client().await;
        let writes = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Arc::new(Ledger::new());
        let all = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(0, 0)], &all, &ledger).await.unwrap();
        let instance = empty_directory(&mut cluster).await;
        let node = cluster.node_credentials("n4");
        let newcomer = cluster.client_as(node.clone(), Default::default()).await.unwrap();

        let refused =
            newcomer.admin().change_metadata(replace(instance)).await.unwrap_err().to_string();
        assert!(refused.contains("node n3 still answers at "), "{refused}");
        assert!(
            client.admin().change_metadata(replace(instance)).await.is_err(),
            "no client may ask for it"
        );
        cluster.stop(THREE).await;

        let pause = Duration::from_millis(20);
        let writers: Vec<Writer> = (1..5)
            .map(|n| Writer::start(&writes, "db", n, 2, pause, WriteOptions::default(), &ledger))
            .collect();
        for writer in &writers {
            writer.acked(20).await;
        }
        let reader = tokio::spawn({
            let client = client.clone();
            async move {
                loop {
                    rows(&client, None).await.unwrap();
                    sleep(Duration::from_millis(100)).await;
                }
            }
        });
        let outcome = newcomer.admin().change_metadata(replace(instance)).await.unwrap();
        assert_eq!(outcome, Outcome::Node(FOUR));
        for writer in &writers {
            writer.acked(20).await;
        }
        for writer in writers {
            writer.acked(30).await;
            for done in writer.stop().await {
                assert_eq!(done.error, None, "{done:?}");
            }
        }

        assert!(!reader.is_finished(), "a read at quorum has failed");
        reader.abort();
        cluster.rejoin(FOUR);
        cluster.restart(FOUR).await;
        wait_for("node 4 to answer", TIME_LIMIT, async || rows(&client, Some(FOUR)).await).await;
        write(&client, "db", &[sample(9, 0)], &all, &ledger).await.unwrap();
        assert_eq!(rows(&client, Some(FOUR)).await, rows(&client, None).await);
        newcomer.close().await;
        cluster.finish().await;
    });
}

#[test]
fn a_node_says_when_nothing_older_than_a_map_is_under_way() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 602).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let map = client.map();
        let node = cluster.node_credentials("n9");
        let raw = Raw::new(cluster.client_env(), node);
        let connection = raw.connect(&map, TWO).await;
        let ask = async |index: MetaIndex| {
            let deadline = Instant::now() + TIME_LIMIT;
            let asked =
                connection.request(&Fence { meta_index: index }, Bytes::new(), deadline).await;
            asked.map(drop).map_err(|error| error.code())
        };
        assert_eq!(ask(map.index).await, Ok(()));
        assert_eq!(ask(MetaIndex(map.index.0 + 1)).await, Err(Code::StaleMeta));
        let later = tokio::spawn({
            let client = client.clone();
            async move {
                sleep(Duration::from_millis(500)).await;
                create_database(&client, "later", 3).await;
            }
        });
        assert_eq!(ask(MetaIndex(map.index.0 + 1)).await, Ok(()), "it comes in time");
        later.await.unwrap();
        cluster.finish().await;
    });
}

#[test]
fn a_refill_that_waits_for_a_dead_node_names_it_and_promises_nothing() {
    simulated(async {
        let mut cluster = Cluster::simulated(5, 2_470).await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 3).await;
        let points: Vec<_> = (0..100).map(|writer| sample(writer, 0)).collect();
        let all = WriteOptions::at(Level::All);
        write(&client, DATABASE, &points, &all, &Ledger::new()).await.unwrap();

        let dead = NodeId(5);
        cluster.stop(dead).await;
        cluster.stop(FOUR).await;
        cluster.replace(FOUR).await;

        for _ in 0..3 {
            sleep(Duration::from_secs(5)).await;
            let status = describe(&Snapshot::take(&client).await).to_string();
            assert!(status.contains("waits for n5: start n5"), "{status}");
            assert!(!status.contains("no action is needed"), "{status}");
        }

        cluster.restart(dead).await;
        wait_healthy(&client, &cluster.ids()).await;
        assert_eq!(notices(&client, "refill_waiting").await, "");
        cluster.finish().await;
    });
}
