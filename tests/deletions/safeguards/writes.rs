//! Writes that meet a deletion: old versions, slow clocks, old maps and spools. A read that meets
//! one goes on.

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Batch, Client, Level, Query, WriteOptions,
    admin::DeleteQuery,
    config::ClientConfig,
    error::{Certainty, Code, RowId, WriteErrorKind},
    spool::Spool,
    write::{Step, line},
    writer::Pushed,
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::{Cluster, client_host, host},
    limit::simulated,
    load::large,
    net::Link,
    observe::{create_database, export, wait_until},
};
use tokio::time::sleep;

pub(super) fn batch(lines: &str) -> Batch {
    let mut batch = Batch::new();
    assert!(
        line::parse_into(&mut batch, lines.as_bytes(), line::Options::default()).errors.is_empty()
    );
    batch
}

/// Three nodes with these lines in the database `db`, an admin, and a client whose clock is
/// `skew_ms` ahead.
pub(super) async fn start(seed: u64, lines: &str, skew_ms: i64) -> (Cluster, Client, Client) {
    let mut cluster = Cluster::simulated(3, seed).await;
    let admin = cluster.client().await;
    create_database(&admin, "db", 3).await;
    admin.write("db", &batch(lines), admin.options()).await.unwrap();
    let client = cluster.client_ahead(skew_ms).await;
    sleep(Duration::from_millis(200)).await;
    (cluster, admin, client)
}

/// Cuts the second client of [`start`] off from all nodes.
pub(super) fn cut_off(cluster: &Cluster) {
    // The cluster has one client of its own.
    for node in cluster.ids() {
        cluster.net().partition(host(node), client_host(3));
    }
}

#[test]
fn only_the_covered_rows_of_an_old_write_fail_and_new_writes_move_past_the_deletion() {
    simulated(async {
        let (cluster, admin, slow) = start(3901, "m,h=a v=0 1\nm,h=a v=0 2", -20_000).await;
        let query = DeleteQuery::all("db").tag("h", "a").range(..10);
        let affected = admin.preview_delete(&query).await.unwrap();
        assert_eq!((affected.len(), affected[0].series, affected[0].values), (1, 1, 2));
        let deleted = admin.admin().delete(&query).await.unwrap();
        assert_eq!(admin.preview_delete(&query).await.unwrap(), []);
        assert_eq!(admin.admin().deletions("db").await.unwrap()[0].id, deleted.id);

        // The idle client has not written since, and its clock is behind the deletion.
        sleep(Duration::from_millis(100)).await;
        slow.write("db", &batch("m,h=a v=9 3"), slow.options()).await.unwrap();

        // The rows are in another order than in their part, and one place comes twice.
        let rows = batch("m,h=b v=1 1\nm,h=a v=1 20\nm,h=a v=1 1\nn,h=a v=1 5\nm,h=a v=2 1");
        let old = WriteOptions { version: Some(deleted.version), ..WriteOptions::default() };
        let covered = [(0, 2), (0, 3), (1, 0)].map(|(measurement, row)| RowId { measurement, row });
        let error = admin.write("db", &rows, &old).await.unwrap_err();
        let mut failed: Vec<RowId> = error.rows().collect();
        failed.sort();
        assert_eq!((failed, error.receipt.rows()), (covered.to_vec(), 2), "{error}");
        assert_eq!((error.code(), error.kind()), (Code::Deleted, WriteErrorKind::Partial));
        let again = admin.resend("db", &rows, &error, admin.options()).await.unwrap_err();
        assert_eq!((again.kind(), again.retryable()), (WriteErrorKind::Partial, false));
        assert_eq!((again.receipt.rows(), again.failed[0].certainty), (0, Certainty::Definite));

        // Without its batch, a write cannot tell the rows apart.
        let unknown = admin.send("db", &rows, &old).await.outcome().await.unwrap_err();
        assert!(unknown.retryable(), "{unknown}");
        let known = admin.resend("db", &rows, &unknown, admin.options()).await.unwrap_err();
        assert_eq!((known.code(), known.rows().count()), (Code::Deleted, 3));

        let stored = export(&admin, "db", None).await.unwrap();
        assert_eq!(stored, "m,h=a v=9 3\nm,h=a v=1 20\nm,h=b v=1 1\n");
        cluster.finish().await;
    });
}

#[test]
fn a_covered_row_is_not_acknowledged_if_the_map_with_its_deletion_comes_too_late() {
    simulated(async {
        let (cluster, admin, stale) = start(3950, "m v=0 1", 0).await;
        stale.write("db", &batch("m v=0 2"), stale.options()).await.unwrap();
        cut_off(&cluster);
        let deleted = admin.admin().delete(&DeleteQuery::all("db")).await.unwrap();
        sleep(Duration::from_millis(300)).await;
        cluster.net().heal_all();

        // The time suffices for the round trip of the write, but not for a second one for the map.
        let timeout = 3 * Link::default().latency;
        let old = WriteOptions { timeout, ..WriteOptions::default().version(deleted.version) };
        let error = stale.write("db", &batch("m v=1 1"), &old).await.unwrap_err();
        assert_eq!((error.code(), error.kind()), (Code::StaleMeta, WriteErrorKind::Indefinite));
        cluster.finish().await;
    });
}

#[test]
fn a_row_that_is_stored_and_deleted_during_its_write_does_not_fail_definitely() {
    simulated(async {
        let (cluster, admin, client) = start(3951, "m v=0 1", 0).await;
        let all = WriteOptions::at(Level::All).retry_for(Duration::from_secs(30));
        client.write("db", &batch("m v=0 1"), &all).await.unwrap();

        // Two owners store the row. The third gets it only after the deletion.
        cluster.net().partition(host(cluster.ids()[2]), client_host(3));
        let rows = batch("m v=1 1");
        let (result, ()) = tokio::join!(client.write("db", &rows, &all), async {
            sleep(Duration::from_millis(30)).await;
            assert_eq!(export(&admin, "db", None).await.unwrap(), "m v=1 1\n");
            admin.admin().delete(&DeleteQuery::all("db")).await.unwrap();
            sleep(Duration::from_millis(30)).await;
            cluster.net().heal_all();
        });

        let error = result.unwrap_err();
        assert_eq!(
            (error.code(), error.failed[0].certainty),
            (Code::Deleted, Certainty::Indefinite)
        );
        assert!(!error.retryable(), "{error}");
        cluster.finish().await;
    });
}

#[test]
fn a_later_write_with_a_map_from_before_a_drop_registers_its_field_again() {
    simulated(async {
        let (cluster, admin, stale) = start(3902, "m v=0 1\nn v=0 1", 20_000).await;
        let options = WriteOptions::default().with_history();
        // The first write meets a type conflict in its map, and the second uses an id that is
        // retired.
        for (measurement, line) in [("n", "n v=2i 2"), ("m", "m v=2 2")] {
            cut_off(&cluster);
            let deleted = admin.admin().drop_field("db", measurement, "v").await.unwrap();
            cluster.net().heal_all();
            assert!(stale.map().index < deleted.index);
            // The clock of the client is ahead, so the write is newer than the drop.
            let receipt = stale.write("db", &batch(line), &options).await.unwrap();
            let steps = receipt.history.unwrap().entries();
            let was_rerouted =
                steps.iter().any(|event| matches!(event.step, Step::Rerouted { .. }));
            assert_eq!(was_rerouted, measurement == "m", "{steps:#?}");
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(export(&admin, "db", None).await.unwrap(), "m v=2 2\nn v=2i 2\n");
        cluster.finish().await;
    });
}

#[test]
fn a_read_goes_on_when_a_deletion_lands_between_its_pages() {
    simulated(async {
        let text = String::from_utf8(large(1, 2_000).to_line()).unwrap();
        let lines: String =
            (100..300).map(|n| text.replace("t=t", &format!("t={n}")) + "\n").collect();
        let (mut cluster, admin, _) = start(3904, &lines, 0).await;
        let reader = cluster
            .client_with(ClientConfig { read_ahead_bytes: 1, ..ClientConfig::default() })
            .await;
        // With a limit, the first pages are small.
        let query = Query::builder("db").limit(200).build().unwrap();
        let mut rows = reader.query(query).await.unwrap();
        rows.next().await.unwrap().unwrap();
        admin.admin().delete(&DeleteQuery::all("db").tag("t", "299")).await.unwrap();
        let mut series = 1;
        while rows.next().await.transpose().unwrap().is_some() {
            series += 1;
        }
        assert_eq!(series, 199);
        cluster.finish().await;
    });
}

#[test]
fn a_spool_brings_back_neither_deleted_values_nor_a_dropped_type() {
    simulated(async {
        let (cluster, admin, client) = start(3903, "m,h=a wrong=\"0\",right=0 1", 0).await;
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let writer = client.spooled_writer("db", spool).unwrap();
        cut_off(&cluster);
        let lines =
            "m,h=a wrong=\"1\",right=1 2\nm,h=a wrong=\"2\" 3\nm,h=b right=3 4\nm,h=c right=4 5";
        for point in batch(lines).points() {
            assert!(matches!(writer.write(&point).await, Ok(Pushed::Spooled(_))));
        }
        admin.admin().drop_field("db", "m", "wrong").await.unwrap();
        admin.admin().delete(&DeleteQuery::all("db").tag("h", "b")).await.unwrap();
        cluster.net().heal_all();
        wait_until("an empty spool", async || writer.spool().points == 0).await;
        assert_eq!(writer.spool().refused, 3);
        admin.write("db", &batch("m,h=a wrong=6 6"), admin.options()).await.unwrap();
        let stored = export(&admin, "db", None).await.unwrap();
        assert_eq!(stored, "m,h=a right=0 1\nm,h=a right=1 2\nm,h=a wrong=6 6\nm,h=c right=4 5\n");
        cluster.finish().await;
    });
}
