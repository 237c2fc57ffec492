//! What nodes keep up by themselves: the copies of shards after members have left, verified files,
//! and room for folds.

use std::{fs, time::Duration};

use quorate_client::{Client, WriteOptions};
use quorate_protocol::{
    change::Change, code::Code, consistency::Level, id::NodeId, message::Notice, point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, large, sample, write},
    observe::{TIME_LIMIT, create_database, export, exports, wait_for, wait_until},
};
use tokio::time::sleep;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// Writes one point of each of twenty series, at level all.
async fn write_all(client: &Client, n: u64, ledger: &Ledger) {
    let points: Vec<_> = (0..20).map(|writer| sample(writer, n)).collect();
    write(client, "db", &points, &WriteOptions::at(Level::All), ledger).await.unwrap();
}

async fn notice(client: &Client, node: NodeId, kind: &str) -> Option<Notice> {
    let report = client.admin().cluster_status(TIME_LIMIT).await.ok()?;
    let (_, said) = report.members.into_iter().find(|(id, _)| *id == node)?;
    said.ok()?.notices.into_iter().find(|notice| notice.kind == kind)
}

#[test]
#[ignore = "slow"]
fn after_a_leave_and_a_removal_old_and_new_points_have_all_their_copies() {
    simulated(async {
        let mut cluster = Cluster::simulated(5, 3401).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 3).await;
        write_all(&client, 0, &ledger).await;

        for (node, is_dead) in [(NodeId(5), false), (NodeId(4), true)] {
            if is_dead {
                cluster.stop(node).await;
            }
            wait_until("the node has left", async || {
                client.admin().change_metadata(Change::LeaveNode { node }).await.is_ok()
            })
            .await;
            sleep(Duration::from_secs(2)).await;
            let map = client.map();
            assert!(map.shards().all(|place| place.shard.owners.len() == 3), "{map:?}");
            write_all(&client, node.0, &ledger).await;
        }

        cluster.retire(NodeId(5)).await;
        cluster.forget(NodeId(4));
        let live = [ONE, TWO, THREE];
        wait_until("the new owners have everything", async || {
            let mut all = true;
            for node in live {
                all &= export(&client, "db", Some(node)).await.is_ok();
            }
            all
        })
        .await;

        let copies = exports(&client, "db", &live).await;
        assert!(copies.iter().all(|(_, text)| text.lines().count() == 60), "{copies:?}");
        ledger.check(&copies).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn background_verification_finds_damage_that_nobody_reads_although_the_node_restarts_often() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.shard.verify_interval_s = 300);
        let mut cluster = Cluster::simulated_with(plan, 3402).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 1).await;
        let point = Point::builder("m").field("text", "rotten".to_owned());
        let point = point.at(EPOCH).unwrap();
        write(&client, "db", &[point], &WriteOptions::default(), &ledger).await.unwrap();
        cluster.node(ONE).fold().await;
        cluster.stop(ONE).await;

        let shard = client.map().shards().next().unwrap().shard.id;
        let path = cluster.data(ONE).join("shards").join(shard.to_string()).join("data.mdb");
        let mut bytes = fs::read(&path).unwrap();
        let changed = path.metadata().unwrap().modified();
        let at = bytes.windows(6).position(|window| window == b"rotten").unwrap();
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
        // Rot does not change the time of a file.
        fs::File::open(&path).unwrap().set_modified(changed.unwrap()).unwrap();

        for is_due in [false, false, true] {
            cluster.restart(ONE).await;
            sleep(Duration::from_secs(110)).await;
            assert_eq!(notice(&client, ONE, "damaged").await.is_some(), is_due);
            cluster.stop(ONE).await;
        }
        cluster.restart(ONE).await;
        cluster.finish().await;
    });
}

#[test]
fn a_shard_at_its_size_limit_is_a_notice_and_a_typed_error() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| {
            config.shard.fresh_bytes = 64 << 10;
            config.shard.map_bytes = 128 << 10;
            config.shard.max_map_bytes = 128 << 10;
        });
        let mut cluster = Cluster::simulated_with(plan, 3403).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 1).await;

        let options = WriteOptions::default();
        let mut n = 0;
        let error = loop {
            n += 1;
            assert!(n < 500, "the shard is never full");
            if let Err(error) = write(&client, "db", &[large(n, 2 << 10)], &options, &ledger).await
            {
                break error;
            }
        };
        assert_eq!(error.code(), Code::DiskFull, "{error}");

        let told = wait_for("a notice", TIME_LIMIT, async || {
            notice(&client, ONE, "folds_failing").await.ok_or_else(String::new)
        })
        .await;
        assert!(told.stops && told.detail.contains("max_map_bytes"), "{told:?}");
        ledger.check(&exports(&client, "db", &[ONE]).await).assert_whole();
        cluster.finish().await;
    });
}
