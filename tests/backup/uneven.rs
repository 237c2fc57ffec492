//! Uneven data takes every way out of a shard, and back into one.

use quorate_client::{Level, Point, WriteOptions};
use quorate_protocol::id::NodeId;
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    load::{EPOCH, batch_of},
    loaded::DATABASE,
    observe::{compared, create_database, export, wait_until},
};
use tempfile::TempDir;

use super::{back_up, count, lines, named, restore};

const SHORT: i64 = 3_000;
/// The long strings of each series are neighbours, and together larger than a frame.
const LONG: i64 = 5;
const LONG_BYTES: usize = 900_000;

#[test]
#[ignore = "slow"]
fn long_strings_among_short_ones_are_exported_backed_up_restored_and_refilled() {
    simulated(async {
        // All rows get into one fold, as they would on a busy node.
        let plan = Plan::of(3).configured(|_, config| config.shard.fold_age_ms = 3_600_000);
        let mut cluster = Cluster::simulated_with(plan, 7508).await;
        let client = cluster.client().await;
        let dir = TempDir::new().unwrap();
        create_database(&client, DATABASE, 3).await;
        for (measurement, fields) in [("dense", 1), ("sparse", 100)] {
            let point = |field: i64, text: String, time: i64| {
                let point = Point::builder(measurement).field(format!("text{field}"), text);
                point.at(EPOCH + time).unwrap()
            };
            let line = |n: i64| point(n % 2 * (n / 2 % fields), format!("line {n}"), 1_000 * n);
            let dump = |n: i64| point(0, n.to_string().repeat(LONG_BYTES), 100_001 + n);
            let points: Vec<_> = (0..SHORT).map(line).chain((0..LONG).map(dump)).collect();
            let options = WriteOptions::at(Level::All);
            client.write(DATABASE, &batch_of(&points), &options).await.unwrap();
        }
        let all = lines(&client, DATABASE).await;
        let values = 2 * (SHORT + LONG) as usize;
        assert_eq!(all.lines().count(), values);
        assert!(all.len() > 2 * LONG as usize * LONG_BYTES);
        for node in 1..=3 {
            cluster.node(NodeId(node)).fold().await;
        }
        assert!(lines(&client, DATABASE).await == all);

        let snapshot = back_up(&client, &dir).await;
        assert_eq!((snapshot.values, count(&dir, "rows")), (values as u64, 1));

        cluster.crash(NodeId(3), Keep::Synced);
        let new = cluster.replace(NodeId(3)).await;
        let own = async || export(&client, DATABASE, Some(new)).await;
        wait_until("a refill", async || own().await.is_ok_and(|own| own == all)).await;
        wait_until("comparisons", async || compared(&client).await.is_ok()).await;

        restore(&client, dir.path(), named("copy")).await.unwrap();
        assert!(lines(&client, "copy").await == all);
        cluster.finish().await;
    });
}

#[test]
fn a_point_that_exceeds_the_memory_of_all_reads_is_exported_and_backed_up() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| {
            config.limits.query_bytes = 4 << 20;
            config.shard.merge_runs = 16;
        });
        let mut cluster = Cluster::simulated_with(plan, 7509).await;
        let client = cluster.client().await;
        let dir = TempDir::new().unwrap();
        create_database(&client, DATABASE, 1).await;
        // Each value is in a run of its own, so one window needs all of them.
        for field in 0..6 {
            let text = field.to_string().repeat(LONG_BYTES);
            let point = Point::builder("m").field(format!("text{field}"), text).at(EPOCH).unwrap();
            client.write(DATABASE, &batch_of(&[point]), &WriteOptions::default()).await.unwrap();
            cluster.node(NodeId(1)).fold().await;
        }
        assert!(lines(&client, DATABASE).await.len() > 6 * LONG_BYTES);
        assert_eq!(back_up(&client, &dir).await.values, 6);
        cluster.finish().await;
    });
}
