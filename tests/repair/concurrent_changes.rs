//! Writes, drops and expiry while lost copies are being restored. No acknowledged write is missed,
//! dropped and expired data disappears everywhere, and the repair of the rest finishes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_client::{Client, WriteOptions, admin::RepairRange, transport::env::Entropy};
use quorate_node::NodeConfig;
use quorate_protocol::{
    change::{Change, PolicyChange, PolicySpec},
    consistency::Level,
    id::{NodeId, ShardId},
    message::MemberReport,
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, client_host, host},
    disk::Keep,
    history::Ledger,
    limit::{simulated, soak, soak_or},
    load::{EPOCH, sample, write},
    loaded::{DATABASE, Loaded, plan},
    net::Link,
    observe::{TIME_LIMIT, exports, wait_for},
    seams::Seeded,
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const HOUR: i64 = 3_600_000_000_000;
const DAY: i64 = 24 * HOUR;

/// The second of two copies that a quorum takes arrives, or is answered, when the shard may have
/// other owners already.
#[test]
#[ignore = "slow"]
fn writes_that_an_owner_stores_late_are_seen_while_another_is_replaced() {
    simulated(async {
        let cluster = Cluster::simulated_with(plan(3), 2_650).await;
        let mut world = Loaded::start(cluster, 3).await;
        world.fill(0..8, 0..10).await;

        // The third client.
        let writer = world.cluster.client().await;
        let from = client_host(3);
        let all = WriteOptions::at(Level::All);
        write(&writer, DATABASE, &[sample(0, 10)], &all, &world.ledger).await.unwrap();
        let net = world.cluster.net().clone();
        world.read_on(Duration::from_millis(100));

        let mut lost = THREE;
        let mut late = 0;
        let mut number = 100;
        for delay in soak_or(vec![150, 600], vec![50, 150, 300, 600]) {
            for (from, to) in [(from, host(TWO)), (host(TWO), from)] {
                world.cluster.crash(lost, Keep::Synced);
                world.cluster.bury(lost).await;
                net.block(from, to);

                let mut writes = JoinSet::new();
                for n in 0..4 {
                    let writer = writer.clone();
                    let ledger = Arc::clone(&world.ledger);
                    let points = [sample(number, n)];
                    writes.spawn(async move {
                        let options = WriteOptions::default();
                        write(&writer, DATABASE, &points, &options, &ledger).await.map(drop)
                    });
                }
                number += 1;

                let healed = net.clone();
                tokio::spawn(async move {
                    sleep(Duration::from_millis(delay)).await;
                    healed.heal(from, to);
                });

                lost = world.cluster.replace(lost).await;
                while let Some(written) = writes.try_join_next() {
                    written.unwrap().unwrap();
                }
                late += writes.len();
                for written in writes.join_all().await {
                    written.unwrap();
                }
                world.check_quorum().await;
                world.wait_whole(lost).await;
            }
        }

        assert!(late > 0, "all writes had ended before there was another owner");
        world.finish().await;
    });
}

/// Creates a database with groups of an hour, and writes some points into each of `groups` past
/// groups.
async fn database(client: &Client, name: &str, groups: i64, ago: i64) -> Ledger {
    let policy = PolicySpec {
        name: "default".to_owned(),
        duration: 0,
        group_duration: HOUR as u64,
        replication: 3,
    };
    client
        .admin()
        .change_metadata(Change::CreateDatabase { name: name.to_owned(), policy })
        .await
        .unwrap();
    let ledger = Ledger::new();
    let all = WriteOptions::at(Level::All);
    for group in 0..groups {
        let at = |n: i64| EPOCH - ago + group * HOUR + n * 1_000_000;
        let point = |n: i64| Point::builder("m").tag("w", n.to_string()).field("v", n).at(at(n));
        let points: Vec<Point> = (0..50).map(|n| point(n).unwrap()).collect();
        write(client, name, &points, &all, &ledger).await.unwrap();
    }
    ledger
}

fn shards(client: &Client, database: &str) -> BTreeSet<ShardId> {
    let map = client.map();
    let of_it = map.shards().filter(|place| place.database.name == database);
    of_it.map(|place| place.shard.id).collect()
}

/// The number of copies that their nodes report as incomplete, or an error if a node does not
/// answer.
async fn lacking(client: &Client) -> Result<usize, String> {
    let report =
        client.admin().cluster_status(TIME_LIMIT).await.map_err(|error| error.to_string())?;
    let own = |(node, said): (NodeId, Result<MemberReport, String>)| {
        said.map(|said| said.lacking.iter().filter(|lacks| lacks.owner == node).count())
    };
    report.members.into_iter().map(own).sum()
}

/// The directories of shards on a node's disk, and the files that say what was stored.
fn names(cluster: &Cluster, node: NodeId) -> BTreeSet<ShardId> {
    let entries = std::fs::read_dir(cluster.data(node).join("shards")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.map(|name| ShardId(name.split('.').next().unwrap().parse().unwrap())).collect()
}

#[test]
#[ignore = "slow"]
fn databases_are_dropped_groups_expire_and_get_other_ends_amid_a_refill() {
    for seed in 0..soak(1) as u64 {
        simulated(async {
            let quick = |_: NodeId, config: &mut NodeConfig| {
                config.retention_check_s = 1;
                config.retention_grace_s = 1;
            };
            let plan = plan(3).configured(quick);
            let cluster = Cluster::simulated_with(plan, 2_660 + seed).await;
            let mut world = Loaded::start(cluster, 3).await;
            let client = world.client.clone();
            world.fill(0..25, 0..20).await;

            let dropped = ["dropped-1", "dropped-2", "dropped-3"];
            for name in dropped {
                database(&client, name, 1, 0).await;
            }
            database(&client, "over", 5, 3 * DAY).await;
            let cut = database(&client, "cut", 1, 0).await;
            world.write_on(1_000..1_002, Duration::from_millis(100));
            world.read_on(Duration::from_millis(500));

            world.cluster.crash(THREE, Keep::Synced);
            world.cluster.bury(THREE).await;
            // Each shard takes a second or so then.
            let latency = Duration::from_millis(40);
            world.cluster.net().set_link(Link { latency, ..Link::default() });
            let new = world.cluster.replace(THREE).await;

            let over = PolicyChange { duration: Some(DAY as u64), ..PolicyChange::default() };
            let default = "default".to_owned();
            let mut changes = vec![
                Change::AlterPolicy {
                    database: "over".to_owned(),
                    name: default.clone(),
                    change: over,
                },
                // The end that is wanted lies in the midst of its points: it moves behind the last
                // of them.
                Change::TruncateGroups {
                    database: "cut".to_owned(),
                    name: default,
                    at: EPOCH + 5_000_000,
                },
            ];
            changes.extend(dropped.map(|name| Change::DropDatabase { name: name.to_owned() }));

            let dice = Seeded::new(seed);
            let mut asked = JoinSet::new();
            while !changes.is_empty() {
                sleep(Duration::from_millis(dice.next_u64() % 1_000)).await;
                // An operator starts a repair at the same moment.
                for name in dropped {
                    for shard in shards(&client, name) {
                        let client = client.clone();
                        asked.spawn(async move {
                            let range = RepairRange::default();
                            client.admin().repair_shard(shard, TWO, range, |_| {}).await.map(drop)
                        });
                    }
                }
                sleep(Duration::from_millis(dice.next_u64() % 200)).await;
                let which = dice.next_u64() as usize % changes.len();
                client.admin().change_metadata(changes.swap_remove(which)).await.unwrap();
            }

            assert!(lacking(&client).await.unwrap() > 0, "everything was whole before the end");
            // The repairs of deleted shards may fail, but they must end.
            assert!(
                timeout(TIME_LIMIT, asked.join_all()).await.is_ok(),
                "a repair goes on for ever"
            );

            wait_for("nothing that lacks", TIME_LIMIT, async || match lacking(&client).await? {
                0 => Ok(()),
                count => Err(format!("{count} copies")),
            })
            .await;
            world.wait_whole(new).await;

            wait_for("no shard that is gone on any disk", TIME_LIMIT, async || {
                let live: BTreeSet<_> = client.map().shards().map(|place| place.shard.id).collect();
                let disks = world.cluster.ids().into_iter();
                let disks: Vec<_> = disks.map(|node| names(&world.cluster, node)).collect();
                let left = disks.iter().flatten().filter(|shard| !live.contains(shard)).count();
                if left == 0 { Ok(()) } else { Err(format!("{disks:?}, live are {live:?}")) }
            })
            .await;

            assert_eq!(shards(&client, "over").len(), 0, "they are over");
            cut.check(&exports(&client, "cut", &world.cluster.ids()).await).assert_whole();
            for done in world.quiet().await {
                assert_eq!(done.error, None, "{done:?}");
            }
            world.finish().await;
        });
    }
}
