//! The commands `backup` and `restore` against real nodes, with SIGKILL for the commands and for
//! nodes.

use std::{fs, process::Stdio, sync::Arc, time::Duration};

use quorate_client::WriteOptions;
use quorate_protocol::{
    id::NodeId,
    restore::{Unfinished, is_loaded},
};
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::{EPOCH, Writer},
    loaded::DATABASE,
    observe::{create_database, wait_healthy, wait_until},
    process::{Ended, Processes},
};
use tempfile::TempDir;
use tokio::process::Child;

use super::{DAY, count, files, lines, put, wait_finished};

pub(super) const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
/// Nodes finish a shard soon after its time range has ended.
const CONFIG: &str = "
housekeeping_s = 1
[shard]
fold_age_ms = 200
dense_after_ms = 0
dense_idle_ms = 200
";

fn succeeded(ended: Ended) -> String {
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    ended.stdout
}

async fn succeed(command: Child) {
    let output = command.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

async fn kill(mut command: Child) {
    assert!(command.try_wait().unwrap().is_none(), "the command has ended before its kill");
    command.kill().await.unwrap();
}

#[test]
fn the_advice_of_a_restore_that_would_lift_a_limit_runs() {
    real(async {
        let dir = TempDir::new().unwrap();
        let path = dir.path().to_str().unwrap();
        let old = Processes::start(BINARY, 1).await;
        for line in ["db create home", "db create payroll", "grant app home", "grant * home"] {
            succeeded(old.quorate(&line.split(' ').collect::<Vec<_>>()).await);
        }
        succeeded(old.quorate(&["backup", path]).await);

        for verb in ["revoke", "grant"] {
            let new = Processes::start(BINARY, 1).await;
            succeeded(new.quorate(&["db", "create", "test"]).await);
            let refusal = new.quorate(&["restore", path]).await.stderr;
            let advice = refusal.split_once(&format!("'quorate {verb} ")).expect(&refusal).1;
            let flag = advice.split(' ').next().unwrap();
            succeeded(new.quorate(&[verb, flag, "*"]).await);
            succeeded(new.quorate(&["restore", path, "--with-grants"]).await);
        }
    });
}

#[test]
fn the_advice_of_a_restore_that_would_drop_the_logins_runs() {
    real(async {
        let dir = TempDir::new().unwrap();
        let path = dir.path().to_str().unwrap();
        let cluster_with = async |database: &str| {
            let cluster = Processes::start(BINARY, 1).await;
            succeeded(cluster.quorate(&["db", "create", database]).await);
            cluster
        };
        let old = cluster_with("home").await;
        succeeded(old.quorate(&["token", "create", "telegraf", "--database", "home"]).await);
        succeeded(old.quorate(&["backup", path]).await);

        let new = cluster_with("test").await;
        let refusal = new.quorate(&["restore", path]).await.stderr;
        assert!(refusal.contains("--without-logins"), "{refusal}");
        let copy = ["restore", path, "--database", "home", "--as", "open", "--without-logins"];
        succeeded(new.quorate(&copy).await);

        let advice = refusal.split('\'').find_map(|part| part.strip_prefix("quorate token "));
        let words: Vec<_> = advice.expect(&refusal).split(' ').collect();
        succeeded(new.quorate(&[&["token"], &words[..]].concat()).await);
        succeeded(new.quorate(&["restore", path]).await);
    });
}

#[test]
#[ignore = "slow"]
fn five_nodes_under_load_are_restored_into_three_although_commands_and_nodes_are_killed() {
    real(async {
        let mut old = Processes::start_with(BINARY, 5, CONFIG).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        let path = dir.path().to_str().unwrap();
        for database in [DATABASE, "load"] {
            create_database(&client, database, 3).await;
        }
        put(&client, EPOCH - 30 * DAY, 0..50, 0).await;
        wait_finished(&client).await;
        put(&client, client.env().clock.wall_ns().cast_signed(), 0..50, 0).await;
        let ledger = Arc::new(Ledger::new());
        let pause = Duration::from_millis(100);
        let writer = Writer::start(&client, "load", 1, 8, pause, WriteOptions::default(), &ledger);
        writer.acked(2).await;

        // At this rate, no file with values is ever complete, but some shards have none.
        let slow = old.spawn_quorate(&["backup", path, "--rate", "1"], Stdio::null());
        let drafts = || fs::read_dir(dir.path().join("partial")).map_or(0, Iterator::count);
        wait_until("a draft", async || drafts() > 0).await;
        kill(slow).await;
        let acknowledged = ledger.now();
        let again = old.spawn_quorate(&["backup", path, "--rate", "100k"], Stdio::null());
        wait_until("a file", async || count(&dir, "index") > 0).await;
        old.kill(NodeId(2)).await;
        succeed(again).await;
        writer.stop().await;
        let expected = lines(&client, DATABASE).await;
        client.close().await;
        succeeded(old.run(&["backup", "verify", path].map(Into::into)).await);
        assert!(count(&dir, "image") > 0 && count(&dir, "rows") > 0 && drafts() == 0);
        drop(old);

        let mut new = Processes::start_with(BINARY, 3, CONFIG).await;
        let client = new.client().await;
        let slow = new.spawn_quorate(&["restore", path, "--rate", "1"], Stdio::null());
        let has_begun =
            || client.map().shards().any(|place| Unfinished::of(place.database).is_some());
        wait_until("an unfinished restore", async || has_begun()).await;
        kill(slow).await;
        assert!(client.map().database_named(DATABASE).is_none());
        let again = new.spawn_quorate(&["restore", path, "--rate", "100k"], Stdio::null());
        wait_until("a loaded shard", async || {
            client.map().shards().any(|place| is_loaded(place.shard))
        })
        .await;
        new.kill(NodeId(3)).await;
        new.restart(NodeId(3)).await;
        succeed(again).await;

        wait_healthy(&client, &new.ids()).await;
        assert!(lines(&client, DATABASE).await == expected);
        let verdict = acknowledged.check(&[(NodeId(0), lines(&client, "load").await)]);
        assert!(verdict.missing.is_empty() && verdict.verified > 0, "{verdict}");

        let (file, mut bytes) = files(dir.path()).pop_first().unwrap();
        bytes[0] ^= 1;
        fs::write(&file, bytes).unwrap();
        let damaged = new.run(&["backup", "verify", path].map(Into::into)).await;
        assert!(
            damaged.code == Some(1) && damaged.stdout.contains(file.to_str().unwrap()),
            "{damaged:?}"
        );
        client.close().await;
    });
}
