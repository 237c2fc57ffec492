//! A field that is dropped in one policy. The others keep their values, although policies share the
//! ids of fields.

use std::sync::Arc;

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{
    Client, Query, WriteOptions, admin::DeleteQuery, spool::Spool, writer::Pushed,
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated},
    observe::{equal, export, export_query, wait_drained, wait_healthy, wait_until},
    ql::ql,
};
use tempfile::TempDir;

use super::{
    commands, script,
    writes::{batch, cut_off, start},
};
use crate::gateway::process::GatewayProcess;

const RAW: &str = "m n=1i 1\n";

async fn put(client: &Client, database: &str, policy: &str, lines: &str) {
    let options =
        WriteOptions { retention_policy: Some(policy.to_owned()), ..WriteOptions::default() };
    client.write(database, &batch(lines), &options).await.unwrap();
}

/// The points of the policies `default` and `year`.
async fn stored(client: &Client, database: &str) -> [String; 2] {
    let query = |policy| Query::builder(database).policy(policy).build().unwrap();
    let of = async |policy| export_query(client, query(policy)).await;
    [of("default").await.unwrap(), of("year").await.unwrap()]
}

/// Like [`start`], with a field `n` that has the same type, and so the same id, in two policies.
async fn shared(seed: u64, skew_ms: i64) -> (Cluster, Client, Client) {
    let (cluster, admin, client) = start(seed, RAW, skew_ms).await;
    ql(&admin, "CREATE RETENTION POLICY year ON db DURATION INF REPLICATION 3 SHARD DURATION 1w")
        .await;
    put(&admin, "db", "year", "m n=2i,k=2i 2").await;
    (cluster, admin, client)
}

async fn drop_n(admin: &Client, policy: &str) {
    admin.admin().drop_field_in_policy("db", policy, "m", "n").await.unwrap();
}

#[test]
fn a_policy_gets_any_type_after_a_drop_and_the_others_keep_their_values() {
    simulated(async {
        let (cluster, admin, _) = shared(6211, 0).await;
        for value in ["3i", "3.5", "3i"] {
            drop_n(&admin, "year").await;
            assert_eq!(stored(&admin, "db").await, [RAW, "m k=2i 2\n"]);
            put(&admin, "db", "year", &format!("m n={value} 3")).await;
            let year = format!("m k=2i 2\nm n={value} 3\n");
            assert_eq!(stored(&admin, "db").await, [RAW, &year]);
        }

        // A wider deletion must not retire the shared id in the other policy.
        admin.admin().delete(&DeleteQuery::all("db").measurement("m")).await.unwrap();
        put(&admin, "db", "default", RAW).await;
        put(&admin, "db", "year", "m n=4i 4").await;
        assert_eq!(stored(&admin, "db").await, [RAW, "m n=4i 4\n"]);

        // The database lists the name for as long as a policy does, because earlier clients know
        // only that list.
        let listed = || admin.map().database_named("db").unwrap().field(b"m", b"n").cloned();
        drop_n(&admin, "default").await;
        let map = admin.map();
        assert_eq!(
            listed().as_ref(),
            map.schema_named("db", Some("year")).unwrap().field(b"m", b"n")
        );
        assert!(map.schemas.iter().all(|schema| !schema.has_other_types));
        assert_eq!(stored(&admin, "db").await, ["", "m n=4i 4\n"]);
        drop_n(&admin, "year").await;
        assert_eq!(listed(), None);
        admin.admin().drop_field("db", "m", "n").await.unwrap();
        assert_eq!(admin.admin().deletions("db").await.unwrap().len(), 2);
        cluster.finish().await;
    });
}

#[test]
fn neither_hints_nor_a_node_that_was_down_bring_the_values_back() {
    simulated(async {
        let (mut cluster, admin, _) = shared(6212, 0).await;
        let ids = cluster.ids();
        cluster.stop(ids[2]).await;
        put(&admin, "db", "year", "m n=3i,k=3i 3").await;
        put(&admin, "db", "default", "m n=3i 3").await;
        drop_n(&admin, "year").await;
        put(&admin, "db", "year", "m n=4.5 4").await;
        cluster.restart(ids[2]).await;
        wait_healthy(&admin, &ids).await;
        assert!(wait_drained(&admin, &ids).await.delivered > 0);
        equal(&admin).await.unwrap();
        let expected = ["m n=1i 1\nm n=3i 3\n", "m k=2i 2\nm k=3i 3\nm n=4.5 4\n"];
        assert_eq!(stored(&admin, "db").await, expected);
        assert_eq!(export(&admin, "db", Some(ids[2])).await.unwrap(), expected[0]);
        cluster.finish().await;
    });
}

#[test]
fn a_spool_loses_the_field_and_its_type_only_in_the_policy_that_has_dropped_it() {
    for (dropped, expected) in [
        ("default", ["m k=3i 3\nm new=4.5 4\n", "m k=2i,n=2i 2\n"]),
        ("year", ["m n=1i 1\nm k=3i,new=3i 3\n", "m k=2i,n=2i 2\nm new=4.5 4\n"]),
    ] {
        simulated(async {
            let (cluster, admin, client) = shared(6213, 0).await;
            let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
            let writer = client.spooled_writer("db", spool).unwrap();
            cut_off(&cluster);
            for point in batch("m k=3i,new=3i 3").points() {
                assert!(matches!(writer.write(&point).await, Ok(Pushed::Spooled(_))));
            }
            admin.admin().drop_field_in_policy("db", dropped, "m", "new").await.unwrap();
            if dropped == "default" {
                drop_n(&admin, dropped).await;
            }
            cluster.net().heal_all();
            wait_until("an empty spool", async || writer.spool().points == 0).await;
            put(&admin, "db", dropped, "m new=4.5 4").await;
            assert_eq!(stored(&admin, "db").await, expected);
            cluster.finish().await;
        });
    }
}

#[test]
fn a_later_write_with_a_map_from_before_the_drop_is_stored_under_a_new_id() {
    simulated(async {
        let (cluster, admin, stale) = shared(6214, 20_000).await;
        cut_off(&cluster);
        drop_n(&admin, "year").await;
        cluster.net().heal_all();
        assert!(stale.map().index < admin.map().index);
        // The clock of the client is ahead, so the write is newer than the drop.
        put(&stale, "db", "year", "m n=3i 3").await;
        assert_eq!(stored(&admin, "db").await, [RAW, "m k=2i 2\nm n=3i 3\n"]);
        cluster.finish().await;
    });
}

#[test]
fn a_restored_database_knows_which_policy_has_retired_an_id() {
    simulated(async {
        let (cluster, admin, _) = shared(6215, 0).await;
        let dir = TempDir::new().unwrap();
        backup(&admin, dir.path(), &BackupOptions::default()).await.unwrap();
        drop_n(&admin, "year").await;
        backup(&admin, dir.path(), &BackupOptions::default()).await.unwrap();
        let database = Some("db".to_owned());
        let rename = Some("copy".to_owned());
        let options = RestoreOptions { database, rename, ..RestoreOptions::default() };
        Restore::prepare(&admin, dir.path(), options).await.unwrap().run().await.unwrap();
        put(&admin, "copy", "year", "m n=3i 3").await;
        assert_eq!(stored(&admin, "copy").await, [RAW, "m k=2i 2\nm n=3i 3\n"]);
        cluster.finish().await;
    });
}

#[test]
fn the_advice_for_a_result_that_has_changed_its_type_spares_the_raw_points() {
    real(async {
        let cluster = commands::start().await;
        let client = cluster.client().await;
        let _gateway = GatewayProcess::start(&cluster, &[]).await;
        script(&cluster, "rp create m year").await;
        let now = client.env().clock.wall_ns();
        let raw = (0..90).map(|at| format!("m n={at}i {}\n", now + at * 1_000_000_000));
        let raw: String = raw.collect();
        put(&client, "m", "autogen", &raw).await;
        ql(&client, "SELECT max(n) AS n INTO m.year.m FROM m.autogen.m").await;
        // Only a field without values gets the advice to drop it.
        script(&cluster, "delete m --rp year --measurement m").await;
        let mean = "CREATE CONTINUOUS QUERY c ON m BEGIN SELECT mean(n) AS n INTO year.m FROM m GROUP BY time(1s) END";
        ql(&client, mean).await;
        let advice = "drop-field --rp year m m n";
        wait_until("the advice", async || script(&cluster, "cq ls").await.1.contains(advice)).await;

        for (words, cause) in [("--rp yaer m m n", "no policy"), ("--rp year m m x", "no field")] {
            let words: Vec<_> = ["drop-field"].into_iter().chain(words.split(' ')).collect();
            assert!(cluster.quorate(&words).await.stderr.contains(cause), "{words:?}");
        }
        let counted = script(&cluster, &format!("{advice} --dry-run")).await.0;
        assert!(
            counted.contains("in policy \"year\"") && !counted.contains("autogen"),
            "{counted}"
        );
        script(&cluster, advice).await;
        let results = async || script(&cluster, "export m --rp year").await.0;
        wait_until("a result", async || !results().await.is_empty()).await;
        assert!(!results().await.contains('i'));
        assert_eq!(script(&cluster, "export m --rp autogen").await.0, raw);
    });
}
