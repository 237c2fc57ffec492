//! New data avoids nodes that are drained or nearly full, and a disk that fills up is announced
//! days ahead.

use std::{ops::Range, sync::Arc, time::Duration};

use quorate_client::{Batch, Client, Level, Point, WriteOptions};
use quorate_node::NodeConfig;
use quorate_protocol::{
    id::NodeId,
    map::{Group, Wish},
    message::{HintAction, HintsDo},
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    observe::{TIME_LIMIT, create_database, export, wait_drained, wait_for, wait_healthy},
};
use tokio::time::{advance, sleep};

const LOW: u64 = 1 << 30;
const WEEK: i64 = 7 * 86_400 * 1_000_000_000;
/// Enough time for the nodes to look at their disks twice, and to end groups.
const DISK_NOTICE_TIME: Duration = Duration::from_secs(8);

async fn start(nodes: u64, copies: u32, seed: u64) -> (Cluster, Client) {
    let plan = Plan::of(nodes).configured(|_: NodeId, config: &mut NodeConfig| {
        config.low_space_bytes = LOW;
    });
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", copies).await;
    (cluster, client)
}

fn now(cluster: &mut Cluster) -> i64 {
    cluster.client_env().clock.wall_ns() as i64
}

/// Writes at quorum to all shards of the group of this time, and returns that group.
async fn write(client: &Client, time: i64) -> Arc<Group> {
    write_at(client, time, Level::Quorum).await
}

async fn write_at(client: &Client, time: i64, level: Level) -> Arc<Group> {
    let mut batch = Batch::new();
    for series in 0..40 {
        let point = Point::builder("m").tag("s", series.to_string());
        batch.push(&point.field("v", 1.0).at(time).unwrap());
    }
    client.write("db", &batch, &WriteOptions::at(level)).await.unwrap();
    let map = client.map();
    let groups = &map.policies().next().unwrap().groups;
    Arc::clone(groups.iter().find(|group| (group.start..group.end).contains(&time)).unwrap())
}

/// How many shards of a group these nodes own.
fn owned(group: &Group, nodes: Range<u64>) -> usize {
    let owners = group.shards.iter().flat_map(|shard| &shard.owners);
    owners.filter(|owner| nodes.contains(&owner.0)).count()
}

#[test]
fn groups_leave_a_node_that_fills_up_and_return_when_it_has_room() {
    simulated(async {
        let (mut cluster, client) = start(3, 2, 4051).await;
        let first = now(&mut cluster);
        assert!(owned(&*write(&client, first).await, 1..2) > 0);
        cluster.disk(NodeId(1)).set_room(Some(LOW - 1));
        // No write fails while the present group ends.
        for _ in 0..20 {
            write(&client, now(&mut cluster)).await;
            sleep(Duration::from_secs(1)).await;
        }
        let present = write(&client, now(&mut cluster)).await;
        assert!(present.start > first && owned(&present, 1..2) == 0, "{present:?}");
        let report = client.admin().cluster_status(DISK_NOTICE_TIME).await.unwrap();
        let notices = format!("{:?}", report.members[0].1.as_ref().unwrap().notices);
        assert!(
            notices.contains("disk_low") && notices.contains("node-ctl rebalance"),
            "{notices}"
        );

        for (weeks, room, is_owner) in [(1, LOW + LOW / 8, false), (2, 2 * LOW, true)] {
            cluster.disk(NodeId(1)).set_room(Some(room));
            sleep(DISK_NOTICE_TIME).await;
            let later = write(&client, first - weeks * WEEK).await;
            assert_eq!(owned(&later, 1..2) > 0, is_owner, "{room}: {later:?}");
        }
    });
}

/// The member that is down has the only copies of some later points: in its shards, and as hints.
#[test]
#[ignore = "slow"]
fn a_group_leaves_a_full_node_while_a_member_is_down_and_loses_no_point_of_it() {
    for keeps_hints in [true, false] {
        simulated(async {
            let (mut cluster, client) = start(4, 3, 4055).await;
            let first = now(&mut cluster);
            let down = NodeId(4);
            let others = [1, 2, 3].map(NodeId);
            let group = write_at(&client, first, Level::All).await;
            let late = first + WEEK / 168;
            assert!(late < group.end);

            for node in others {
                cluster.stop(node).await;
            }
            cluster.wait_up(&client, &[down]).await;
            write_at(&client, late, Level::Any).await;
            let count = |lines: String| {
                lines.lines().filter(|line| line.ends_with(&late.to_string())).count()
            };
            let stored = count(export(&client, "db", Some(down)).await.unwrap());
            assert!((1..40).contains(&stored), "{stored}");

            client.close().await;
            let client = cluster.client().await;
            for target in others.into_iter().filter(|_| !keeps_hints) {
                let drop =
                    HintsDo { target, action: HintAction::Drop, shard: None, force_any: true };
                client.admin().retry_or_drop_hints(down, drop, TIME_LIMIT).await.unwrap();
            }

            cluster.stop(down).await;
            for node in others {
                cluster.restart(node).await;
            }
            cluster.wait_up(&client, &others).await;

            cluster.disk(NodeId(1)).set_room(Some(LOW - 1));
            for _ in 0..25 {
                sleep(Duration::from_secs(1)).await;
                write(&client, now(&mut cluster)).await;
            }
            let present = write(&client, now(&mut cluster)).await;
            assert!(present.start > first && owned(&present, 1..2) == 0, "{present:?}");

            cluster.restart(down).await;
            let wanted = if keeps_hints { 40 } else { stored };
            wait_for("the late points, once each", TIME_LIMIT, async || {
                let mut found = Vec::new();
                for node in [NodeId(2), down] {
                    found.push(count(
                        export(&client, "db", Some(node))
                            .await
                            .map_err(|error| error.to_string())?,
                    ));
                }
                let health = cluster.node(down).view().health().to_json();
                let is_done = found == [wanted; 2] && !health.contains("stray_points");
                is_done.then_some(()).ok_or(format!("{found:?} {health}"))
            })
            .await;
            assert_eq!(wait_drained(&client, &cluster.ids()).await.quarantined, 0);
        });
    }
}

#[test]
fn a_group_waits_for_a_member_that_may_have_the_only_copy_and_says_so() {
    simulated(async {
        let (mut cluster, client) = start(3, 1, 4056).await;
        let group = write(&client, now(&mut cluster)).await;
        cluster.stop(NodeId(3)).await;
        cluster.disk(NodeId(1)).set_room(Some(LOW - 1));
        sleep(3 * DISK_NOTICE_TIME).await;
        let end = || client.map().group(group.id).unwrap().1.end;
        let health = cluster.node(NodeId(1)).view().health().to_json();
        assert!(end() == group.end && health.contains("while node n3 is down"), "{health}");
        cluster.restart(NodeId(3)).await;
        sleep(DISK_NOTICE_TIME).await;
        assert!(end() < group.end);
    });
}

#[test]
fn three_full_nodes_take_writes_again_once_two_empty_ones_have_joined() {
    simulated(async {
        let (mut cluster, client) = start(3, 3, 4052).await;
        write(&client, now(&mut cluster)).await;
        for node in cluster.ids() {
            cluster.disk(node).set_room(Some(LOW / 2));
        }
        sleep(DISK_NOTICE_TIME).await;
        assert_eq!(client.map().policies().next().unwrap().groups.len(), 1);
        cluster.join().await;
        cluster.join().await;
        wait_healthy(&client, &cluster.ids()).await;
        // The first new node may already get a group, which then ends as well.
        sleep(4 * DISK_NOTICE_TIME).await;
        for node in 1..4 {
            cluster.disk(NodeId(node)).only("/journal/");
            cluster.disk(NodeId(node)).set_room(Some(0));
        }
        let present = write(&client, now(&mut cluster)).await;
        let shards = present.shards.len();
        assert_eq!((owned(&present, 4..6), owned(&present, 1..4)), (2 * shards, shards));
        sleep(DISK_NOTICE_TIME).await;
        assert_eq!(write(&client, now(&mut cluster)).await.end, present.end);
    });
}

#[test]
fn new_groups_avoid_a_drained_node_until_the_drain_is_stopped() {
    simulated(async {
        let (mut cluster, client) = start(3, 2, 4053).await;
        let node = NodeId(2);
        let first = now(&mut cluster);
        client.admin().wish(Wish::Drain { node, leave: false }).await.unwrap();
        assert_eq!(owned(&*write(&client, first).await, 2..3), 0);
        client.admin().wish(Wish::StopDrain { node }).await.unwrap();
        assert!(owned(&*write(&client, first - WEEK).await, 2..3) > 0);
    });
}

#[test]
fn a_node_warns_days_before_its_disk_is_full() {
    simulated(async {
        let (cluster, client) = start(1, 1, 4054).await;
        drop(client);
        let warning = || {
            let health = cluster.node(NodeId(1)).view().health().to_json();
            health.contains("disk_filling").then_some(health)
        };
        for gib in [100, 99, 98, 97] {
            assert_eq!(warning(), None);
            cluster.disk(NodeId(1)).set_room(Some(gib << 30));
            // The node notes its free space at its start and then every hour. A jump spares the
            // test an hour of timers.
            if gib < 100 {
                advance(Duration::from_secs(3_600)).await;
            }
            sleep(DISK_NOTICE_TIME).await;
        }
        assert!(warning().unwrap().contains("will be full in 4 to 5 days"), "{:?}", warning());
    });
}
