//! Every store that is promised to be durable syncs its real files and directories before it
//! answers. A simulated disk shows only that a store asks for its syncs, and LMDB does not use one.
//!
//! Invariant: each traced process creates its directory itself, so that the whole path is checked.

mod trace;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use bytes::Bytes;
use quorate_client::{Client, Point, WriteOptions};
use quorate_protocol::{
    consistency::Level,
    id::{NodeId, Version},
    message::Mark,
};
use quorate_tests::harness::{
    limit::real,
    load::{EPOCH, batch_of},
    observe::{TIME_LIMIT, create_database, statuses, wait_healthy, wait_until},
    process::{Processes, isolated},
    raw::{self, Raw},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::Instant,
};

use self::trace::{Trace, wrapper};
use crate::storage::sync_order::{now, strace};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const DATABASE: &str = "durable_database";
/// The nodes fold soon. Their small segments keep the trace short.
const CONFIG: &str = "
[journal]
segment_bytes = 262144
[shard]
fold_age_ms = 50
";

/// A point whose text is stored as it is.
fn point(text: &str, time: i64) -> Point {
    Point::builder("m").field("text", text).at(EPOCH + time).unwrap()
}

async fn put(client: &Client, point: Point) {
    let options = WriteOptions { timeout: TIME_LIMIT, ..WriteOptions::at(Level::All) };
    client.write(DATABASE, &batch_of(&[point]), &options).await.unwrap();
}

/// A command under `strace`, and the file of its trace.
fn traced(cluster: &Processes, name: &str) -> (Command, PathBuf) {
    let file = cluster.root().join(format!("{name}.trace"));
    let wrapper = wrapper(&file);
    let mut command = isolated(&wrapper[0]);
    command.args(&wrapper[1..]);
    (command, file)
}

/// A new node under `strace`, and the file of its trace.
async fn traced_node(config: &str) -> (Processes, PathBuf) {
    let mut cluster = Processes::start_with(BINARY, 1, config).await;
    cluster.kill(ONE).await;
    fs::remove_dir_all(cluster.data(ONE)).unwrap();
    let _ = fs::remove_file(cluster.pki().join("n1/cluster.json"));
    let file = cluster.root().join("node.trace");
    cluster.restart_under(ONE, &wrapper(&file)).await;
    (cluster, file)
}

/// Runs a command of the operator under `strace`. The operator's certificate must exist.
async fn traced_quorate(cluster: &Processes, name: &str, args: &[&str]) -> Trace {
    let (mut command, file) = traced(cluster, name);
    command.arg(BINARY).args(args).env("QUORATE_CONNECT", cluster.addr(ONE));
    command.env("QUORATE_CERTS", cluster.pki().join("operator"));
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    Trace::read(&file)
}

#[test]
fn a_node_syncs_its_metadata_journal_shards_hints_and_marks() {
    if !strace() {
        return;
    }

    real(async {
        let (mut cluster, file) = traced_node(CONFIG).await;
        let client = cluster.client().await;

        // While the node is alone, it cannot answer without its own copy of the Raft log.
        let started = now();
        create_database(&client, DATABASE, 2).await;
        let created = now();

        cluster.join();
        cluster.wait_ready(TWO).await;
        wait_healthy(&client, &[ONE, TWO]).await;
        put(&client, point("in the journal", 0)).await;
        let written = now();
        wait_until("the fold", async || {
            statuses(&client, &[ONE]).await.is_ok_and(|all| all[&ONE].fresh_bytes == 0)
        })
        .await;
        let folded = now();

        let map = client.map();
        let sender = Raw::new(client.env().clone(), cluster.client_credentials());
        let connection = sender.connect(&map, ONE).await;
        let (request, batch) = raw::encode(&map, DATABASE, &[point("in a hint", 1)], Version(1));
        let shard = request.shard;
        raw::hint_only_copy(&connection, TWO, request, batch).await;
        let hinted = now();

        let mark = Mark { shard, owner: TWO, from: EPOCH, to: EPOCH };
        let answer = connection.request(&mark, Bytes::new(), Instant::now() + TIME_LIMIT).await;
        assert_eq!(answer.unwrap().0.answer.error, None);
        let marked = now();

        client.close().await;
        cluster.kill_all(&[ONE, TWO]).await;
        let trace = Trace::read(&file);
        let shard_file = format!("data-n1/shards/{shard}/data.mdb");
        trace.assert_stored("data-n1/meta/data.mdb", DATABASE, started, created);
        trace.assert_stored("data-n1/meta.copy/data.mdb", DATABASE, started, created);
        trace.assert_stored("data-n1/journal/", "in the journal", created, written);
        trace.assert_stored(&shard_file, "in the journal", created, folded);
        trace.assert_stored("data-n1/handoff/2/", "in a hint", folded, hinted);
        trace.assert_stored("data-n1/handoff/marks", "", hinted, marked);

        let format_file = format!("data-n1/shards/{shard}/format");
        for path in ["data-n1/identity.json", "data-n1/meta/data.mdb", &shard_file, &format_file] {
            trace.assert_drafted(Path::new(path), folded);
            trace.assert_named(Path::new(path), folded);
        }
    });
}

#[test]
fn a_dense_pass_syncs_its_file_before_that_replaces_the_old_one() {
    if !strace() {
        return;
    }

    real(async {
        let config = format!("housekeeping_s = 1\n{CONFIG}dense_idle_ms = 50\n");
        let (mut cluster, file) = traced_node(&config).await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        put(&client, point("in a finished shard", 0)).await;
        let shard = client.map().shards().next().unwrap().shard.id;
        client.close().await;

        wait_until("the removal of the old file", async || {
            fs::read_to_string(&file).unwrap().contains("dense.new/old.mdb")
        })
        .await;
        let replaced = now();
        cluster.kill(ONE).await;

        let trace = Trace::read(&file);
        let path = PathBuf::from(format!("data-n1/shards/{shard}/data.mdb"));
        trace.assert_drafted(&path, replaced);
        trace.assert_named(&path, replaced);
    });
}

#[test]
fn a_rewrite_syncs_the_saved_values_before_its_state_refers_to_them() {
    if !strace() {
        return;
    }

    real(async {
        let cluster = Processes::start(BINARY, 1).await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        put(&client, point("old", 0)).await;
        client.close().await;
        // This issues the operator's certificate.
        assert_eq!(cluster.quorate(&["db", "ls"]).await.code, Some(0));

        let save_in = format!("--save-in={}/saved", cluster.root().display());
        let args = ["rewrite", DATABASE, "--measurement=m", "--set-tag=k=v", "--yes", &save_in];
        let trace = traced_quorate(&cluster, "rewrite", &args).await;

        let begun = trace.first_named_at(Path::new("saved/mend-1/state.json"));
        for name in ["before", "after", "replaced"] {
            trace.assert_stored(&format!("saved/mend-1/{name}.lp.zst"), "", 0.0, begun);
        }
    });
}

#[test]
fn a_spool_is_synced_before_its_points_count_as_safe() {
    if !strace() {
        return;
    }

    real(async {
        // One of two owners is down, so a point can become safe only in the spool.
        let mut cluster = Processes::start(BINARY, 2).await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 2).await;
        client.close().await;
        cluster.kill(TWO).await;

        let (mut command, file) = traced(&cluster, "service");
        command.args([crate::HELPER, "service", "web", cluster.addr(ONE)]);
        command.arg(cluster.issue_client("app")).arg(DATABASE);
        command.arg(cluster.root().join("app/spool")).arg("0");
        let mut service = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();

        // The service prints the number of each point that is safe.
        let mut lines = BufReader::new(service.stdout.take().unwrap()).lines();
        lines.next_line().await.unwrap().expect("the service has ended");
        let safe = now();
        drop(service.stdin.take());
        while lines.next_line().await.unwrap().is_some() {}
        assert!(service.wait().await.unwrap().success());

        Trace::read(&file).assert_stored("app/spool/0", "web", 0.0, safe);
    });
}

#[test]
fn a_backup_syncs_its_files_before_their_manifest_and_prunes_them_after_it() {
    if !strace() {
        return;
    }

    real(async {
        let cluster = Processes::start(BINARY, 1).await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 1).await;
        put(&client, point("first", 0)).await;
        // This issues the operator's certificate.
        assert_eq!(cluster.quorate(&["db", "ls"]).await.code, Some(0));

        let backup = cluster.root().join("nightly/backup");
        let backup = backup.to_str().unwrap();
        let data = Path::new("nightly/backup/data");
        let snapshots = Path::new("nightly/backup/snapshots");
        let files_in = |directory: &Path| -> Vec<PathBuf> {
            let entries = fs::read_dir(cluster.root().join(directory)).unwrap();
            entries.map(|entry| directory.join(entry.unwrap().file_name())).collect()
        };

        let trace = traced_quorate(&cluster, "first", &["backup", backup]).await;
        let manifest = &files_in(snapshots)[0];
        trace.assert_drafted(manifest, now());
        trace.assert_named(manifest, now());
        let completed = trace.named_at(manifest);
        assert!(!files_in(data).is_empty());
        for path in files_in(data) {
            trace.assert_drafted(&path, completed);
            trace.assert_named(&path, completed);
        }

        // A manifest that returned after a power cut would lack its files.
        put(&client, point("second", 0)).await;
        traced_quorate(&cluster, "second", &["backup", backup]).await;
        traced_quorate(&cluster, "prune", &["backup", "prune", backup, "--keep", "1"])
            .await
            .assert_removed_in_order(snapshots, data);
        client.close().await;
    });
}
