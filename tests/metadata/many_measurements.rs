//! A database may have 100,000 measurements.
//!
//! Invariant: each test reads back what it has written, so a name that is registered but unreadable
//! fails it.

use std::ops::Range;

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::Client;
use quorate_protocol::schema::{MAX_MEASUREMENTS, MAX_MEASUREMENTS_AT_FIRST};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{simulated, soak_or},
    observe::{create_database, wait_healthy},
    ql::{put, ql},
};

async fn fill(client: &Client, names: Range<usize>) -> Result<(), String> {
    for some in names.collect::<Vec<_>>().chunks(5_000) {
        let lines: String = some.iter().map(|n| format!("m{n} v={n}i 1\n")).collect();
        put(client, "default", &lines).await?;
    }
    Ok(())
}

#[test]
fn the_first_limit_rises_when_it_is_reached() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 7_335).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        fill(&client, 0..10_001).await.unwrap();
        assert_eq!(ql(&client, "SELECT v FROM m10000").await, "1 10000");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn many_measurements_are_listed_after_a_restart_and_a_restore() {
    simulated(async {
        let count = soak_or(MAX_MEASUREMENTS_AT_FIRST + 1, MAX_MEASUREMENTS);
        let mut cluster = Cluster::simulated(1, 7_336).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        create_database(&client, "metrics", 1).await;
        fill(&client, 0..count).await.unwrap();
        cluster.stop(ids[0]).await;
        cluster.restart(ids[0]).await;
        wait_healthy(&client, &ids).await;

        let dir = tempfile::TempDir::new().unwrap();
        backup(&client, dir.path(), &BackupOptions::default()).await.unwrap();
        let mut new = Cluster::simulated(1, 7_337).await;
        let other = new.client().await;
        let restore = Restore::prepare(&other, dir.path(), RestoreOptions::default());
        restore.await.unwrap().run().await.unwrap();
        for client in [&client, &other] {
            assert_eq!(ql(client, "SHOW MEASUREMENTS").await.lines().count(), count);
            let page = "SHOW MEASUREMENTS WITH MEASUREMENT =~ /^m2/ LIMIT 2 OFFSET 1";
            assert_eq!(ql(client, page).await, "m20\nm200");
            assert_eq!(ql(client, "SELECT v FROM /^m10000/").await, "1 10000");
            assert_eq!(fill(client, count..count + 1).await.is_ok(), count < MAX_MEASUREMENTS);
        }
        new.finish().await;
        cluster.finish().await;
    });
}
