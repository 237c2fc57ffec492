//! What is fetched of a node with one shard, by itself.

use quorate_protocol::{
    batch::{Column, Presence, Values},
    code::Close,
    id::{FieldId, PolicyId},
};
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::{
    replica::repair_rows::tests::{OWN, START, map, rows, started},
    shard::{Config, MAX_INGEST_BYTES},
};

#[test]
fn many_short_series_are_more_than_one_run() {
    let series = |number: u32| SeriesRows {
        key: number.to_string().into(),
        rows: Rows { times: vec![0], versions: vec![Version(1)], columns: Vec::new() },
    };
    let mut run = IngestRun::new(Config::default().repair_run_bytes());
    let mut runs = Vec::new();
    for number in 0..70_000 {
        runs.extend(run.add(series(number)));
    }
    runs.push(run.rows);
    let counts = |rows: &Vec<SeriesRows>| rows.iter().map(SeriesRows::ingest_bytes).sum::<usize>();
    assert!(runs.iter().all(|run| counts(run) <= MAX_INGEST_BYTES), "a shard refuses them");
    assert_eq!(runs.iter().map(Vec::len).sum::<usize>(), 70_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_bring_each_row_once_also_of_a_series_that_is_larger() {
    const MANY: i64 = 50_000;
    let dir = tempfile::tempdir().unwrap();
    let (node, connection, dialer) = started(dir.path()).await;
    let services = &node.services;
    let mut map = map(node.id(), 1_000, None);
    Arc::make_mut(&mut map.policy_mut(PolicyId(1)).unwrap().groups[0]).end = START + MANY;
    services.cx.routing.install(map.into());
    let keys = (0..).map(|number| Bytes::from(format!("m,t={number}")));
    let keys = keys.filter(|key| series_hash(key).is_multiple_of(2)).take(40);
    let mut all: Vec<SeriesRows> = keys.flat_map(|key| rows(key, &[START, START + 9], 7)).collect();
    // One of them in the middle, with numbers that nothing makes smaller.
    let times: Vec<i64> = (START..START + MANY).collect();
    let noise = times.iter().map(|time| xxh3_64(&time.to_le_bytes()).cast_signed()).collect();
    let key = all[20].key.clone();
    all[20] = rows(key, &times, 7).remove(0);
    all[20].rows.columns[0].values = Values::Integer(noise);
    let count = 39 * 2 + MANY as u64;
    assert_eq!(services.replicas.ingest_rows(OWN, all).await.unwrap().rows, count);

    let (progress, seen) = watch::channel(Repaired::default());
    let source = SourceReplica {
        repairs: &services.repairs,
        connection,
        shard: OWN,
        span: Spanned::UNKNOWN,
        progress: &progress,
        page_bytes: 500,
        pacing: RepairPacing::Exempt,
    };
    let region = ShardRegion { from: START, to: START + MANY, slice: Slice::ALL };
    assert_eq!(source.fetch(region).await.unwrap(), 0);
    let done = *seen.borrow();
    assert!(done.bytes > 8 * MANY as u64, "the series fits into a frame: {done:?}");
    assert_eq!(done.rows, count);
    drop(source);
    dialer.shutdown().await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_has_come_is_kept_when_the_connection_breaks() {
    const SERIES: usize = 400;
    let dir = tempfile::tempdir().unwrap();
    let (node, connection, dialer) = started(dir.path()).await;
    let services = &node.services;
    services.cx.routing.install(map(node.id(), 1_000, None).into());
    let keys = (0..).map(|number| Bytes::from(format!("m,t={number}")));
    let keys = keys.filter(|key| series_hash(key).is_multiple_of(2)).take(SERIES);
    services
        .replicas
        .ingest_rows(OWN, keys.flat_map(|key| rows(key, &[START], 7)).collect())
        .await
        .unwrap();

    let (progress, mut seen) = watch::channel(Repaired::default());
    let span = Spanned::UNKNOWN;
    let progress = &progress;
    let source = SourceReplica {
        repairs: &services.repairs,
        connection,
        shard: OWN,
        span,
        progress,
        page_bytes: 100,
        pacing: RepairPacing::Exempt,
    };
    let region = ShardRegion { from: START, to: START + 1, slice: Slice::ALL };
    let (fetched, ()) = tokio::join!(source.fetch(region), async {
        drop(seen.wait_for(|so_far| so_far.bytes > 0).await);
        source.connection.close(Close::Done, "");
    });
    assert!(matches!(fetched, Err(ReconcileError::There(_))), "{fetched:?}");
    let kept = seen.borrow().rows;
    assert!((1..SERIES as u64).contains(&kept), "{kept}");
    drop(source);
    dialer.shutdown().await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_short_series_have_in_common_does_not_come_with_each() {
    let dir = tempfile::tempdir().unwrap();
    let (node, connection, dialer) = started(dir.path()).await;
    let services = &node.services;
    services.cx.routing.install(map(node.id(), 1_000, None).into());
    let common = "m,arch=x64,datacenter=eu-central-1a,os=Ubuntu16.10,region=eu-central-1";
    let keys = (0..).map(|number| Bytes::from(format!("{common},t={number}")));
    let keys = keys.filter(|key| series_hash(key).is_multiple_of(2)).take(400);
    services
        .replicas
        .ingest_rows(OWN, keys.flat_map(|key| rows(key, &[START], 7)).collect())
        .await
        .unwrap();

    let (progress, seen) = watch::channel(Repaired::default());
    let span = Spanned::UNKNOWN;
    let progress = &progress;
    let source = SourceReplica {
        repairs: &services.repairs,
        connection,
        shard: OWN,
        span,
        progress,
        page_bytes: 10_000,
        pacing: RepairPacing::Exempt,
    };
    source.fetch(ShardRegion { from: START, to: START + 1, slice: Slice::ALL }).await.unwrap();
    let done = *seen.borrow();
    assert!(done.rows == 400 && done.bytes < 400 * common.len() as u64 / 2, "{done:?}");
    drop(source);
    dialer.shutdown().await;
    node.shutdown().await;
}

#[test]
fn rows_ahead_of_the_clock_are_left_and_hold_up_no_others() {
    let rows = |versions: &[u64]| {
        let values =
            Values::Integer(versions.iter().map(|version| version.cast_signed()).collect());
        let name = Bytes::from_static(b"v");
        let present = Presence::all(versions.len());
        SeriesRows {
            key: Bytes::from_static(b"m"),
            rows: Rows {
                times: (0..).take(versions.len()).collect(),
                versions: versions.iter().copied().map(Version).collect(),
                columns: vec![Column { field: FieldId(1), name, present, values }],
            },
        }
    };
    let (kept, early) = drop_future_rows(vec![rows(&[5, 9, 6, 10, 9]), rows(&[10])], Version(9));
    assert_eq!(early, 2);
    assert_eq!(kept.len(), 1, "a series without rows");
    assert_eq!(kept[0].rows.versions, [5, 9, 6, 9].map(Version));
    assert_eq!(kept[0].rows.times, [0, 1, 2, 4]);
    assert_eq!(drop_future_rows(vec![rows(&[5, 9])], Version(9)).1, 0);
}

#[test]
fn frames_that_are_cut_off_are_refused() {
    let whole = [1_u32.to_le_bytes().as_slice(), b"k"].concat();
    for cut in 1..whole.len() {
        let mut cut = Bytes::copy_from_slice(&whole[..cut]);
        assert!(matches!(entry(&mut cut), Err(ReconcileError::Malformed(_))));
    }
}
