//! A measurement may have 16,384 fields.
//!
//! Invariant: each test reads back what it has written, so a field that is registered but
//! unreadable fails it.

use std::ops::Range;

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::Client;
use quorate_protocol::schema::MAX_FIELDS;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{create_database, equal, export, wait_healthy, wait_until},
    ql::{put, ql},
};

/// One series for each field, as Telegraf writes scraped metrics.
fn scrape(fields: Range<usize>) -> String {
    fields.map(|n| format!("m,id={n} f{n:05}={n}i 1\n")).collect()
}

/// One point with all of these fields.
fn point(fields: Range<usize>, time: u32) -> String {
    let fields: Vec<_> = fields.map(|n| format!("f{n:05}={n}i")).collect();
    format!("m,id=wide {} {time}", fields.join(","))
}

fn field_count(client: &Client) -> usize {
    client.map().schema_named("metrics", None).unwrap().fields().count()
}

#[test]
#[ignore = "slow"]
fn a_new_cluster_takes_more_fields_than_the_first_limit() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6501).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        create_database(&client, "metrics", 3).await;
        put(&client, "default", &scrape(0..1_030)).await.unwrap();
        assert_eq!(field_count(&client), 1_030);

        // The node that misses these writes gets the limit and the rows later.
        cluster.stop(ids[2]).await;
        let wide = point(0..1_500, 2);
        wait_until("a write", async || put(&client, "default", &wide).await.is_ok()).await;
        cluster.restart(ids[2]).await;
        wait_until("equal replicas", async || equal(&client).await.is_ok()).await;
        assert_eq!(ql(&client, "SELECT count(f01029), max(f01499) FROM m").await, "0 2 1499");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_measurement_at_the_limit_is_written_read_and_restored() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6502).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        create_database(&client, "metrics", 1).await;
        put(&client, "default", &point(0..MAX_FIELDS, 2)).await.unwrap();
        put(&client, "default", &scrape(0..2_000)).await.unwrap();
        cluster.stop(ids[0]).await;
        cluster.restart(ids[0]).await;
        wait_healthy(&client, &ids).await;

        let refusal = put(&client, "default", "m more=1 1").await.unwrap_err();
        assert!(refusal.ends_with("may have 16384 fields"), "{refusal}");
        assert_eq!(ql(&client, "SHOW FIELD KEYS FROM m").await.lines().count(), MAX_FIELDS);
        assert_eq!(ql(&client, "SELECT f01999, id FROM m").await, "1 1999 1999\n2 1999 wide");
        let all = ql(&client, "SELECT * FROM m WHERE id = 'wide'").await;
        assert!(all.starts_with("2 0 1 2 ") && all.ends_with(" 16382 16383 wide"));

        let dir = tempfile::TempDir::new().unwrap();
        backup(&client, dir.path(), &BackupOptions::default()).await.unwrap();
        let mut new = Cluster::simulated(1, 6503).await;
        let other = new.client().await;
        let restore = Restore::prepare(&other, dir.path(), RestoreOptions::default());
        restore.await.unwrap().run().await.unwrap();
        let stored = export(&client, "metrics", None).await;
        let restored = export(&other, "metrics", None).await;
        let stored = stored.unwrap();
        let restored = restored.unwrap();
        assert!(stored == restored && stored.lines().count() == 2_001);
        new.finish().await;
        cluster.finish().await;
    });
}

/// In one block, these rows would have more cells than a reader accepts.
#[test]
fn a_series_whose_rows_have_different_fields_is_read_in_steps() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6504).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        // One series, whose times each have another field, and a point with all of them in their
        // midst.
        let lines: String = (0..3_000).map(|n| format!("m,id=wide f{n:05}=-1i {n}\n")).collect();
        put(&client, "default", &lines).await.unwrap();
        let shard = client.map().shards().next().unwrap().shard.id;
        let mut stored =
            client.stored_rows(shard, i64::MIN..i64::MAX, quorate_client::Level::Quorum).unwrap();
        while let Some((_, rows)) = stored.next().await.unwrap() {
            assert!(rows.len() * rows.columns.len() < 2 << 20);
        }
        put(&client, "default", &point(0..3_000, 1_500)).await.unwrap();
        let text = export(&client, "metrics", None).await.unwrap();
        assert_eq!((text.lines().count(), text.matches("=-1i").count()), (3_000, 2_999));
        let newest = ql(&client, "SELECT f00007, f02999 FROM m ORDER BY time DESC").await;
        assert_eq!(newest, "2999 - -1\n1500 7 2999\n7 -1 -");
        cluster.finish().await;
    });
}
