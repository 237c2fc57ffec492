//! SIGTERM ends a process whatever its disk does, and a stop that was cut short counts as a crash.
//!
//! Invariant: the calls hang until the process has ended, so any end shows that it did not wait for
//! them.

use std::{
    ffi::{OsStr, OsString},
    fs::{self, File},
    process::Stdio,
};

use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::write_some,
    observe::{
        CONVERGENCE, TIME_LIMIT, create_database, equal, exports, wait_for, wait_healthy,
        wait_until,
    },
    process::{Processes, isolated},
};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Child,
    time::timeout,
};

use crate::gateway::{
    http::{Request, ask},
    process::{BINARY, connection},
};

const ONE: NodeId = NodeId(1);
const CRASHED: &str = "crashed, or its shutdown was interrupted";

/// A process whose calls can be made to hang.
struct Patient {
    child: Child,
    dir: TempDir,
}

impl Patient {
    /// Starts the command. The calls in `hung` hang from the beginning.
    async fn start(args: &[impl AsRef<OsStr>], hung: &[&str]) -> Self {
        let dir = TempDir::with_prefix("quorate-test-").unwrap();
        let source = dir.path().join("hang.c");
        let library = dir.path().join("hang.so");
        fs::write(&source, include_str!("hung_calls.c")).unwrap();
        let mut cc = isolated("cc");
        cc.args(["-shared", "-fPIC", "-o"]).args([&library, &source]);
        assert!(cc.status().await.unwrap().success());
        for calls in hung {
            fs::write(dir.path().join(calls), "").unwrap();
        }
        let mut command = isolated(BINARY);
        command.args(args).env("LD_PRELOAD", library).env("HANG", dir.path());
        command.stderr(File::create(dir.path().join("stderr")).unwrap());
        Self { child: command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap(), dir }
    }

    /// Starts the first node of a cluster again.
    async fn first_of(cluster: &mut Processes, hung: &[&str]) -> Self {
        cluster.terminate(ONE).await;
        let mut args = cluster.node_args("n1", cluster.addr(ONE), &cluster.data(ONE), &[]);
        args.extend(["--config".into(), cluster.config().into()]);
        Self::start(&args, hung).await
    }

    async fn ready(&mut self) -> serde_json::Value {
        let mut lines = BufReader::new(self.child.stdout.as_mut().unwrap()).lines();
        serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap()
    }

    fn hang(&self, calls: &str) {
        fs::write(self.dir.path().join(calls), "").unwrap();
    }

    async fn wait_until_hung(&self) {
        wait_until("a hung call", async || self.dir.path().join("hung").exists()).await;
    }

    /// Sends SIGTERM, checks the exit code, and returns the log.
    async fn terminate(mut self, code: i32) -> String {
        let pid = Pid::from_raw(self.child.id().unwrap().cast_signed()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        let status = timeout(TIME_LIMIT, self.child.wait()).await;
        let log = fs::read_to_string(self.dir.path().join("stderr")).unwrap();
        assert_eq!(status.map(|status| status.unwrap().code()), Ok(Some(code)), "{log}");
        log
    }
}

async fn one_node_of_three_amid_writes() {
    let mut cluster = Processes::start(BINARY, 3).await;
    let mut node = Patient::first_of(&mut cluster, &[]).await;
    node.ready().await;
    let client = cluster.client().await;
    let ledger = Ledger::new();
    wait_healthy(&client, &cluster.ids()).await;
    create_database(&client, "db", 3).await;
    write_some(&client, 0, &ledger).await;
    node.hang("syncs");
    write_some(&client, 1, &ledger).await;
    node.wait_until_hung().await;
    let log = node.terminate(1).await;
    assert!(log.contains("the shutdown is waiting for") && !log.contains(CRASHED), "{log}");
    assert!(log.contains("shutdown timed out after 25s while waiting for the node"), "{log}");

    cluster.restart(ONE).await;
    wait_for("equal replicas", CONVERGENCE, async || equal(&client).await).await;
    assert!(cluster.log(ONE).contains(CRASHED));
    ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
    client.close().await;
}

async fn an_idle_node_whose_log_hangs_too() {
    let mut cluster = Processes::start(BINARY, 1).await;
    let mut node = Patient::first_of(&mut cluster, &["log"]).await;
    node.ready().await;
    // This has a line in the audit log.
    assert_eq!(cluster.quorate(&["db", "create", "db"]).await.code, Some(0));
    node.hang("syncs");
    node.terminate(1).await;
    assert!(cluster.data(ONE).join("running").exists());
}

async fn a_node_that_starts() {
    let mut cluster = Processes::start(BINARY, 1).await;
    let node = Patient::first_of(&mut cluster, &["syncs"]).await;
    node.wait_until_hung().await;
    let log = node.terminate(1).await;
    assert!(log.contains("waiting for its start"), "{log}");
    cluster.restart(ONE).await;
}

async fn dev(is_starting: bool) {
    let dir = TempDir::with_prefix("quorate-test-").unwrap();
    let path = dir.path().join("dev");
    let args = ["dev", "--json", "--listen", "127.0.0.1:0", "--dir", path.to_str().unwrap()];
    let mut dev = Patient::start(&args, if is_starting { &["syncs"] } else { &[] }).await;
    if is_starting {
        dev.wait_until_hung().await;
    } else {
        dev.ready().await;
        dev.hang("syncs");
    }
    let log = dev.terminate(1).await;
    assert!(log.contains(if is_starting { "its start" } else { "n1 did not stop" }), "{log}");
}

/// The cases run side by side, because each of them mostly waits.
#[test]
#[ignore = "slow"]
fn sigterm_ends_a_process_whose_syncs_hang() {
    real(async {
        tokio::join!(
            Box::pin(one_node_of_three_amid_writes()),
            Box::pin(an_idle_node_whose_log_hangs_too()),
            Box::pin(a_node_that_starts()),
            Box::pin(dev(true)),
            Box::pin(dev(false)),
        );
    });
}

#[test]
fn a_gateway_whose_log_hangs_serves_and_stops() {
    real(async {
        let cluster = Processes::start(BINARY, 1).await;
        assert_eq!(cluster.quorate(&["db", "create", "db"]).await.code, Some(0));
        let mut args = Vec::from(["gateway", "--listen", "127.0.0.1:0"].map(OsString::from));
        args.extend(connection(&cluster));
        let mut gateway = Patient::start(&args, &["log"]).await;
        let addr = gateway.ready().await["addr"].as_str().unwrap().parse().unwrap();
        gateway.wait_until_hung().await;
        let write = Request::new("POST /write?db=db").body("m v=1");
        wait_until("a write", async || ask(addr, &write).await.unwrap().status == 204).await;
        gateway.terminate(0).await;
    });
}
