//! One statement deletes from many measurements: all at once, and from no others.

use std::sync::Arc;

use futures_util::TryStreamExt;
use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{Client, spool::Spool};
use quorate_influxql::{Bound, Context, Engine, Limits, parse};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{create_database, export, wait_until},
};

use super::writes::{batch, cut_off, start};

/// Runs a statement in the database `db`.
async fn run(client: &Client, text: &str) -> Result<(), String> {
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let context = Context { database: Some("db".into()), ..Context::default() };
    let answer = Engine::new(client.clone(), Limits::default()).run(&statement, &context);
    answer.try_collect::<Vec<_>>().await.map(drop).map_err(|error| error.to_string())
}

async fn write(client: &Client, lines: &str) {
    client.write("db", &batch(lines), client.options()).await.unwrap();
}

/// A point of each host in so many measurements, and in the measurement `other`.
fn lines(measurements: usize, hosts: &[&str]) -> String {
    let names = (0..measurements).map(|n| format!("m{n:04}")).chain(["other".to_owned()]);
    names
        .flat_map(|name| hosts.iter().map(move |host| format!("{name},host={host} v=1 1\n")))
        .collect()
}

#[test]
fn a_statement_is_one_record_however_many_measurements_it_selects() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 3910).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        write(&client, &lines(500, &["a", "b", "c", "d"])).await;
        let hosts = (0..500).map(|n| format!("host = 'h{n}'")).collect::<Vec<_>>().join(" OR ");
        for statement in [
            "DROP SERIES FROM /.*/ WHERE host = 'a'",
            "DROP SERIES FROM /^m/ WHERE host =~ /b/",
            &format!("DELETE FROM /^m00/, /^m0[1-4]/ WHERE time < 2 AND ({hosts} OR host = 'c')"),
        ] {
            // The second record replaces the first.
            run(&client, statement).await.unwrap();
            run(&client, statement).await.unwrap();
        }
        let kept = client.admin().deletions("db").await.unwrap();
        assert_eq!(kept.len(), 3);
        assert!(kept[0].weight() < 200 && kept[1].weight() < 9_000, "neither lists the names");
        let others = "other,host=b v=1 1\nother,host=c v=1 1\n";
        let left = lines(500, &["d"]).replace("other,", &format!("{others}other,"));
        assert_eq!(export(&client, "db", None).await.unwrap(), left);

        let dir = tempfile::tempdir().unwrap();
        backup(&client, dir.path(), &BackupOptions::default()).await.unwrap();
        let database = Some("db".to_owned());
        let rename = Some("copy".to_owned());
        let options = RestoreOptions { database, rename, ..RestoreOptions::default() };
        Restore::prepare(&client, dir.path(), options).await.unwrap().run().await.unwrap();
        assert_eq!(export(&client, "copy", None).await.unwrap(), left);

        let before = client.map().index;
        run(&client, "DROP SERIES FROM /^m/").await.unwrap();
        assert!(client.map().index.0 <= before.0 + 2);
        write(&client, "m0000,host=a v=\"another type\" 1").await;
        let left = format!("m0000,host=a v=\"another type\" 1\n{others}other,host=d v=1 1\n");
        assert_eq!(export(&client, "db", None).await.unwrap(), left);
        cluster.finish().await;
    });
}

#[test]
fn a_spool_brings_back_nothing_of_the_selected_measurements_and_all_of_the_others() {
    simulated(async {
        let (cluster, admin, client) = start(3911, "a v=0 1\nb v=0 1\nc v=0 1\nd v=0 1", 0).await;
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let writer = client.spooled_writer("db", spool).unwrap();
        cut_off(&cluster);
        for point in batch("a v=1 2\nb v=1 2\nc v=1 2\nd v=1 2\nunknown v=1 2").points() {
            writer.write(&point).await.unwrap();
        }
        run(&admin, "DELETE FROM /^[a-z]$/ WHERE time >= 2").await.unwrap();
        run(&admin, "DELETE FROM a, b").await.unwrap();
        cluster.net().heal_all();
        wait_until("an empty spool", async || writer.spool().points == 0).await;
        write(&admin, "b v=true 3").await;
        let stored = export(&admin, "db", None).await.unwrap();
        assert_eq!(stored, "b v=true 3\nc v=0 1\nd v=0 1\nunknown v=1 2\n");
        cluster.finish().await;
    });
}
