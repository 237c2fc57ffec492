//! No disk call runs on a thread that serves the network.
//!
//! A node with a gateway runs under `strace`, with one such thread. That role passes from thread to
//! thread, so a disk call counts if the network calls before and after it come from its own thread.
//! Reads of mapped files are not seen.
//!
//! Invariant: only the journal's files are exempt. An idle journal commits in its caller, which
//! first gives the role away.

use std::{collections::BTreeSet, ffi::OsString, fs, path::PathBuf};

use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::write_some,
    observe::{
        CONVERGENCE, create_database, equal, queues, total, wait_for, wait_healthy, wait_until,
    },
    process::Processes,
};

use crate::{
    gateway::{
        http::{Request, ask},
        process::BINARY,
    },
    storage::sync_order::strace,
};

const ONE: NodeId = NodeId(1);
const THREE: NodeId = NodeId(3);
const SETTINGS: &str = "http = '127.0.0.1:0'\ngateway = '127.0.0.1:0'\nhousekeeping_s = 1\n";

/// The disk calls below `root` that the network's thread has made, each as its name and its file
/// without numbers.
fn misplaced(trace: &str, root: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut since = BTreeSet::new();
    let mut serving = "";
    for (thread, call) in trace.lines().filter_map(|line| line.split_once(' ')) {
        let Some((name, arguments)) = call.trim_start().split_once('(') else { continue };
        if ["epoll_wait", "epoll_pwait", "recvmmsg", "sendmsg"].contains(&name) {
            if thread == serving {
                found.append(&mut since);
            }
            since.clear();
            serving = thread;
        } else if thread == serving
            && let Some((_, path)) = arguments.split_once(root)
        {
            let path = path.split(['"', '>']).next().unwrap().replace(char::is_numeric, "");
            if !path.contains("/journal") {
                since.insert(format!("{name} {path}"));
            }
        }
    }
    assert!(!serving.is_empty() && trace.contains("/version"), "the trace is incomplete");
    found
}

/// Lets the first node write, read, keep and deliver hints, answer operators, and do its regular
/// work, under `strace` with these options. Returns the cluster, which still runs, and the file of
/// the trace.
pub(crate) async fn work_under_strace(options: &str) -> (Processes, PathBuf) {
    let mut cluster = Processes::start_with(BINARY, 3, SETTINGS).await;
    cluster.terminate(ONE).await;
    let trace = cluster.root().join("trace");
    let members = cluster.data(ONE).join("members.json");
    let before = fs::read(&members).ok();

    let words = format!("strace -f {options} -o");
    let mut wrapper: Vec<_> = words.split(' ').map(OsString::from).collect();
    wrapper.push(trace.clone().into());
    cluster.restart_under(ONE, &wrapper).await;

    let client = cluster.client().await;
    let ledger = Ledger::new();
    wait_healthy(&client, &cluster.ids()).await;
    create_database(&client, "db", 3).await;

    cluster.terminate(THREE).await;
    wait_until("a hint on the first node", async || {
        // The holder of a hint depends on its shard.
        let line = format!("m v=1 {}", client.map().shards().count() * 7 * 24);
        let write = Request::new("POST /write?db=db&precision=h").body(line);
        ask(cluster.gateway(ONE), &write).await.unwrap();
        queues(&client, &[ONE]).await.is_ok_and(|all| total(&all).pending > 0)
    })
    .await;

    write_some(&client, 0, &ledger).await;
    for statement in ["SELECT+*+FROM+cpu", "SHOW+SERIES", "DELETE+FROM+m"] {
        let query = Request::new(&format!("POST /query?db=db&q={statement}"));
        wait_until(statement, async || {
            ask(cluster.gateway(ONE), &query).await.unwrap().status == 200
        })
        .await;
    }
    for page in ["GET /health", "GET /metrics"] {
        ask(cluster.http(ONE), &Request::new(page)).await.unwrap();
    }

    cluster.restart(THREE).await;
    wait_for("equal replicas", CONVERGENCE, async || equal(&client).await).await;

    let backup = cluster.root().join("backup");
    let backup = ["backup", backup.to_str().unwrap()];
    for command in [&["status"][..], &["usage"], &["hints", "ls"], &["shard", "ls"], &backup] {
        let ended = cluster.quorate(command).await;
        assert_ne!(ended.code, Some(2), "{ended:?}");
    }
    wait_until("the members' extents", async || fs::read(&members).ok() != before).await;

    client.close().await;
    (cluster, trace)
}

async fn traced() -> BTreeSet<String> {
    let options =
        "-y --seccomp-bpf -E TOKIO_WORKER_THREADS=1 -e trace=%file,%desc,recvmmsg,sendmsg";
    let (mut cluster, trace) = work_under_strace(options).await;
    cluster.kill(ONE).await;
    misplaced(&fs::read_to_string(trace).unwrap(), cluster.root().to_str().unwrap())
}

#[test]
#[ignore = "slow"]
fn no_disk_call_runs_on_a_thread_that_serves_the_network() {
    if !strace() {
        return;
    }
    let mut found = real(traced());
    // Rarely the role leaves a thread and returns without a network call between. A misplaced call
    // shows each time.
    if !found.is_empty() {
        found = &found & &real(traced());
    }
    assert!(found.is_empty(), "{found:#?}");
}
