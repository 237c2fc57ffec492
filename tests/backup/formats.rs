//! Shards of format 2: how their files and their sparse rows are copied, backed up and restored.
//!
//! Only earlier releases write format 1, so `compatibility::releases` tests it with their files.

use std::fs;

use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use quorate_client::{Client, Level, Point, WriteOptions, error::Code};
use quorate_protocol::{
    hash::Slice,
    id::{NodeId, ShardId},
    map::Wish,
    message::Pull,
    rows::Rows,
};
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    gauges::Gauges,
    limit::{simulated, soak_or},
    load::{EPOCH, batch_of},
    loaded::DATABASE,
    observe::{TIME_LIMIT, compared, create_database, equal, export, wait_until},
    raw::Raw,
};
use tempfile::TempDir;
use tokio::time::Instant;

use super::{DAY, back_up, count, files, lines, named, plan, put, restore, wait_finished};

const OLD: i64 = EPOCH - 30 * DAY;
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// The format number of a marker, a manifest or an index.
fn format_of(file: &[u8]) -> u8 {
    file[8]
}

/// The formats of a shard on the three nodes.
fn formats(cluster: &Cluster, shard: ShardId) -> [u8; 3] {
    let marker = |node| cluster.data(node).join(format!("shards/{shard}/format"));
    NODES.map(|node| format_of(&fs::read(marker(node)).unwrap()))
}

fn newest_shard(client: &Client) -> ShardId {
    client.map().shards().map(|place| place.shard.id).max().unwrap()
}

#[test]
fn new_shards_have_format_2_and_travel_as_files() {
    simulated(async {
        let gauges = Gauges::install();
        let mut cluster = Cluster::simulated_with(plan(1), 7502).await;
        let client = cluster.client().await;
        let dir = TempDir::new().unwrap();
        create_database(&client, DATABASE, 1).await;
        put(&client, OLD, 0..200, 0).await;
        wait_finished(&client).await;
        let shard = newest_shard(&client);
        let all = lines(&client, DATABASE).await;
        let later = client.admin().check_shard_format(3, None).await.unwrap_err();
        assert_eq!(later.code(), Code::Unsupported);

        back_up(&client, &dir).await;
        let mut records = files(dir.path());
        records.retain(|path, _| path.extension().is_some_and(|extension| extension != "image"));
        assert_eq!(records.values().map(|file| format_of(file)).collect::<Vec<_>>(), [4, 4]);
        restore(&client, dir.path(), named("copy")).await.unwrap();
        assert_eq!(gauges.count("quorate_shard_images_installed_total"), 1);
        assert!(lines(&client, "copy").await == all);

        for _ in 0..2 {
            cluster.join().await;
        }
        cluster.wait_healthy(&client, &NODES).await;
        let policy = client.map().shard(shard).unwrap().policy.id;
        client.admin().wish(Wish::Copies { policy, copies: 3 }).await.unwrap();
        for node in NODES {
            let own = async || export(&client, DATABASE, Some(node)).await;
            wait_until("a copy", async || own().await.is_ok_and(|own| own == all)).await;
        }
        assert_eq!(formats(&cluster, shard), [2; 3]);
        assert_eq!(gauges.count("quorate_shard_images_installed_total"), 3);
        equal(&client).await.unwrap();
        cluster.finish().await;
    });
}

/// Each write has its own version, so the point has as many rows as fields. In one block, they
/// would be a square.
#[test]
#[ignore = "slow"]
fn a_point_of_thousands_of_writes_is_repaired_exported_backed_up_and_restored() {
    simulated(async {
        let fields: Vec<_> = (0..soak_or(2_000_i64, 16_384)).collect();
        let mut cluster = Cluster::simulated_with(Plan::of(3), 7503).await;
        let client = cluster.client().await;
        let dir = TempDir::new().unwrap();
        create_database(&client, DATABASE, 3).await;
        let write = async |fields: &[i64], time| {
            let point = fields
                .iter()
                .fold(Point::builder("m"), |point, n| point.field(format!("f{n}"), *n));
            let batch = batch_of(&[point.at(time).unwrap()]);
            client.write(DATABASE, &batch, &WriteOptions::at(Level::All)).await.unwrap();
        };
        // This registers all fields at once.
        write(&fields, EPOCH + 1).await;
        for some in fields.chunks(200) {
            join_all(some.chunks(1).map(|one| write(one, EPOCH))).await;
        }
        let all = lines(&client, DATABASE).await;
        assert_eq!((all.lines().count(), all.matches('=').count()), (2, 2 * fields.len()));

        cluster.crash(NODES[2], Keep::Synced);
        let new = cluster.replace(NODES[2]).await;
        let own = async || export(&client, DATABASE, Some(new)).await;
        wait_until("a refill", async || own().await.is_ok_and(|own| own == all)).await;
        wait_until("comparisons", async || compared(&client).await.is_ok()).await;

        let mut stored = client
            .stored_rows(newest_shard(&client), i64::MIN..i64::MAX, Level::Quorum)
            .unwrap()
            .in_bundles();
        while let Some((_, rows)) = stored.next().await.unwrap() {
            assert!(rows.len() * rows.columns.len() < 2 << 20);
        }
        let snapshot = back_up(&client, &dir).await;
        assert_eq!((snapshot.values, count(&dir, "rows")), (2 * fields.len() as u64, 1));
        assert_eq!(back_up(&client, &dir).await.copied_bytes, 0, "the digests are the owners'");
        restore(&client, dir.path(), named("copy")).await.unwrap();
        assert!(lines(&client, "copy").await == all);
        cluster.finish().await;
    });
}

/// A repair that cuts the answer short goes on from the first time of its last block, and would
/// miss any earlier one.
#[test]
fn the_pulled_blocks_of_a_sparse_series_ascend_by_their_first_times() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7504).await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        // The order of the fields is the opposite of that of the times.
        let point = |n: i64| Point::builder("m").field(format!("f{n:03}"), n).at(EPOCH + 100 - n);
        let points: Vec<_> = (0..100).map(|n| point(n).unwrap()).collect();
        client.write(DATABASE, &batch_of(&points), client.options()).await.unwrap();
        cluster.node(NODES[0]).fold().await;

        let raw = Raw::new(cluster.client_env(), cluster.node_credentials("other"));
        let map = client.map();
        let shard = newest_shard(&client);
        let from = i64::MIN;
        let to = i64::MAX;
        let slice = Slice::ALL;
        let pull = Pull { shard, meta_index: map.index, from, to, slice, after: None, limit: 0 };
        let connection = raw.connect(&map, NODES[0]).await;
        let pulled = connection.exchange(&pull, Bytes::new(), Instant::now() + TIME_LIMIT, 1 << 20);
        let mut payload = pulled.await.unwrap().1;
        let mut firsts = Vec::new();
        while !payload.is_empty() {
            let [_key, block] = [(); 2].map(|()| {
                let length = payload.get_u32_le() as usize;
                payload.split_to(length)
            });
            firsts.push(Rows::decode(&block).unwrap().times[0]);
        }
        assert!(firsts.len() > 1 && firsts.is_sorted(), "{firsts:?}");
        cluster.finish().await;
    });
}

#[test]
fn a_point_that_is_larger_than_a_frame_is_exported_and_restored() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7507).await;
        let client = cluster.client().await;
        let dir = TempDir::new().unwrap();
        create_database(&client, DATABASE, 1).await;
        for n in 0..5 {
            let point = Point::builder("m").field(format!("s{n}"), "x".repeat(1 << 20));
            let batch = batch_of(&[point.at(EPOCH).unwrap()]);
            client.write(DATABASE, &batch, &WriteOptions::at(Level::All)).await.unwrap();
        }
        let all = lines(&client, DATABASE).await;
        assert_eq!((all.lines().count(), all.matches('=').count()), (1, 5));
        assert_eq!(back_up(&client, &dir).await.values, 5);
        restore(&client, dir.path(), named("copy")).await.unwrap();
        assert!(lines(&client, "copy").await == all);
        cluster.finish().await;
    });
}
