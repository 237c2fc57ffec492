//! Follows `docs/operating/certificates.md` and `docs/operating/directory-copies.md` with real
//! processes, and checks the files of `node/deploy`.
//!
//! Invariant: the backup and restore scripts are read from the page, so the test runs what
//! operators run.

use std::{
    ffi::OsString,
    os::unix::{
        fs::{PermissionsExt, chown},
        net::UnixDatagram,
    },
    path::Path,
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use quorate_client::WriteOptions;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::{Writer, sample, write},
    observe::{create_database, exports, wait_for, wait_healthy},
    process::Processes,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{process::Command, time::timeout};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

fn words(words: &[&str]) -> Vec<OsString> {
    words.iter().map(Into::into).collect()
}

/// The next notification that the service manager receives.
fn heard(manager: &UnixDatagram) -> String {
    let mut bytes = [0; 256];
    let length = manager.recv(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

#[test]
fn a_host_is_set_up_as_the_guide_says() {
    real(async {
        let cluster = Processes::start(BINARY, 1).await;
        let root = cluster.root();
        let path = |name: &str| root.join(name).to_str().unwrap().to_owned();
        let ca = path("offline");
        let host = path("host");
        let run = async |args: &[&str]| {
            let ended = cluster.run(&words(args)).await;
            assert_eq!(ended.code, Some(0), "{args:?}: {}", ended.stderr);
            ended.stdout
        };
        run(&["certs", "ca", "--dir", &ca, "--cluster", "prod"]).await;
        run(&["certs", "request", "--dir", &host, "--name", "h1", "--san", "127.0.0.1"]).await;
        // Only the request goes to the CA, and only certificates come back.
        let request = path("h1.csr");
        std::fs::copy(Path::new(&host).join("h1/tls.csr"), &request).unwrap();
        let none = cluster.run(&words(&["certs", "sign", "--dir", &ca, &request])).await;
        assert_eq!(none.code, Some(2), "who signs says what for: {}", none.stderr);
        run(&["certs", "sign", "--dir", &ca, "--as", "node", &request]).await;
        for name in ["tls.crt", "ca.crt"] {
            let from = Path::new(&ca).join("h1").join(name);
            std::fs::copy(from, Path::new(&host).join("h1").join(name)).unwrap();
        }
        assert!(!Path::new(&ca).join("h1/tls.key").exists());

        let settings = run(&["node", "--print-config"]).await;
        let file = path("node.toml");
        std::fs::write(&file, &settings).unwrap();
        let certs = Path::new(&host).join("h1").to_str().unwrap().to_owned();
        let data = path("data-h1");
        let socket = path("notify");
        let manager = UnixDatagram::bind(&socket).unwrap();
        manager.set_read_timeout(Some(Duration::from_secs(40))).unwrap();
        let mut command = Command::new(BINARY);
        command.args(["node", "--config", &file, "--data", &data, "--listen", "127.0.0.1:0"]);
        command.args(["--certs", &certs, "--bootstrap"]).env("NOTIFY_SOCKET", &socket);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut node = command.kill_on_drop(true).spawn().unwrap();
        assert!(heard(&manager).starts_with("READY=1\n"));
        let pid = Pid::from_raw(i32::try_from(node.id().unwrap()).unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        assert!(heard(&manager).starts_with("STOPPING=1\n"));
        let ended = timeout(Duration::from_secs(10), node.wait()).await;
        assert!(ended.expect("it stops within ten seconds").unwrap().success());
    });
}

#[test]
fn a_hangup_before_a_node_serves_does_not_end_it() {
    real(async {
        let cluster = Processes::start(BINARY, 1).await;
        cluster.issue_node("early");
        let data = cluster.root().join("early");
        // No node answers on this port, so the new node keeps waiting to join.
        let nobody = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let nobody = nobody.local_addr().unwrap().to_string();
        let args = cluster.node_args("early", "127.0.0.1:0", &data, &["--join", &nobody]);
        let mut command = Command::new(BINARY);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut node = command.kill_on_drop(true).spawn().unwrap();
        wait_for("its directory", Duration::from_secs(40), async || {
            let is_there = data.join("identity.json").exists();
            if is_there { Ok(()) } else { Err("there is none".to_owned()) }
        })
        .await;
        let pid = Pid::from_raw(i32::try_from(node.id().unwrap()).unwrap()).unwrap();
        for signal in [Signal::HUP, Signal::TERM] {
            kill_process(pid, signal).unwrap();
        }
        let ended = timeout(Duration::from_secs(10), node.wait()).await.unwrap().unwrap();
        assert_eq!(ended.code(), Some(0), "{ended}");
    });
}

#[test]
fn a_file_that_the_node_may_not_use_is_named() {
    const NOBODY: u32 = 65_534;
    real(async {
        let mut cluster = Processes::start(BINARY, 1).await;
        cluster.terminate(NodeId(1)).await;
        let data = cluster.data(NodeId(1));
        let theirs =
            std::fs::read_dir(data.join("journal")).unwrap().next().unwrap().unwrap().path();
        let mode = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        let args = cluster.node_args("n1", "127.0.0.1:0", &data, &[]);

        // Root can open every file, so under root the node runs as another user, from a copy that
        // this user can read.
        let is_root = rustix::process::getuid().is_root();
        let binary = cluster.root().join("quorate");
        let mut command = if is_root {
            std::fs::copy(BINARY, &binary).unwrap();
            mode(cluster.root(), 0o755);
            let mut give = std::process::Command::new("chown");
            give.args(["-R", "65534"]).args([&data, &cluster.pki()]);
            assert!(give.status().unwrap().success());
            chown(&theirs, Some(0), None).unwrap();
            let mut command = Command::new(&binary);
            command.uid(NOBODY);
            command
        } else {
            Command::new(BINARY)
        };
        mode(&theirs, if is_root { 0o600 } else { 0 });

        command.args(args).stdin(Stdio::null());
        let ended = timeout(Duration::from_secs(40), command.output()).await.unwrap().unwrap();
        let told = String::from_utf8_lossy(&ended.stderr).into_owned();
        assert_eq!(ended.status.code(), Some(1), "{told}");
        assert!(told.contains(theirs.to_str().unwrap()) && told.contains("chown"), "{told}");
    });
}

/// Service managers kill a process that takes longer than ten seconds to stop.
#[test]
fn a_node_stops_within_ten_seconds_whatever_its_peers_do() {
    real(async {
        let mut cluster = Processes::start(BINARY, 3).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Arc::new(Ledger::new());
        let options = WriteOptions::default();
        write(&client, "db", &[sample(0, 0)], &options, &ledger).await.unwrap();
        let pause = Duration::from_millis(2);
        let writer = Writer::start(&client, "db", 1, 10, pause, options, &ledger);
        writer.acked(20).await;
        // One peer is silent, a client writes, and every node has a watcher.
        let stops = NodeId(2);
        let silent = NodeId(3);
        cluster.freeze(silent);
        tokio::time::sleep(Duration::from_millis(500)).await;
        let ended = timeout(Duration::from_secs(10), cluster.terminate(stops)).await;
        assert!(ended.is_ok(), "it takes longer:\n{}", cluster.log(stops));
        cluster.thaw(silent);
        cluster.restart(stops).await;
        writer.acked(10).await;
        writer.stop().await;
        wait_healthy(&client, &cluster.ids()).await;
        client.close().await;
        for node in cluster.ids() {
            cluster.terminate(node).await;
        }
    });
}

const BACKUPS: &str = include_str!("../../docs/operating/directory-copies.md");

/// Stands in for the hosts. `ssh` runs its command here, with the paths of that host's node, and
/// `systemctl` freezes and thaws that node's process. The test stops and starts the nodes itself.
/// `date` is `$NIGHT` days ahead.
const HOSTS: &str = r#"
date() { command date -d "$NIGHT days" "$@"; }
running() { grep -hs ^State /proc/"$pid"/task/*/status | grep -qv stopped; }
systemctl() {
  case $1 in
    freeze) kill -STOP "$pid"; while running; do sleep 0.01; done ;;
    thaw) kill -CONT "$pid" ;;
  esac
}
ssh() (
  eval "data=\${DATA_$1:?} pid=\${PID_$1:-}"
  backup=$ROOT/backup-$1
  shift
  mkdir -p "$backup"
  eval "$(printf '%s' "$*" | sed -e "s|/backup/|$backup/|g" -e "s|/var/lib/quorate|$data|g")"
)
"#;

/// The script of the page that has this name, ready to run against the cluster's nodes.
fn script(name: &str, cluster: &Processes) -> Command {
    let title = format!("\n# {name}");
    let block = BACKUPS.split("```").find(|block| block.contains(&title));
    let text = block.and_then(|block| block.strip_prefix("sh\n")).expect("the page has the script");
    let mut command = Command::new("sh");
    command.arg("-c").arg(format!("{HOSTS}{text}")).arg(name).env("ROOT", cluster.root());
    for id in cluster.ids() {
        command.env(format!("DATA_n{}", id.0), cluster.data(id));
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Runs a script to its end, and returns what it printed.
async fn succeed(script: &mut Command) -> String {
    let ended = script.output().await.unwrap();
    let errors = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success() && errors.is_empty(), "{}: {errors}", ended.status);
    String::from_utf8(ended.stdout).unwrap().trim().to_owned()
}

#[test]
#[ignore = "slow"]
fn the_backup_of_the_third_night_restores_the_data_of_the_third_night() {
    real(async {
        let mut cluster = Processes::start(BINARY, 3).await;
        let ids = cluster.ids();
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        create_database(&client, "load", 3).await;

        let options = WriteOptions::default();
        let ledger = Arc::new(Ledger::new());
        let other = Arc::new(Ledger::new());
        write(&client, "load", &[sample(0, 0)], &options, &other).await.unwrap();

        // Every backup is taken in the middle of these writes.
        let pause = Duration::from_millis(1);
        let busy = Writer::start(&client, "load", 1, 50, pause, options.clone(), &other);

        let mut copy = String::new();
        for night in 0..3 {
            for n in 0..20 {
                write(&client, "db", &[sample(1, night * 20 + n)], &options, &ledger)
                    .await
                    .unwrap();
            }
            let mut backup = script("quorate-backup", &cluster);
            for id in &ids {
                backup.env(format!("PID_n{}", id.0), cluster.pid(*id).to_string());
            }
            copy = succeed(backup.env("NIGHT", night.to_string())).await;
            busy.acked(10).await;
        }
        busy.stop().await;
        assert_eq!(std::fs::read_dir(cluster.root().join("backup-n1")).unwrap().count(), 3);

        write(&client, "db", &[sample(2, 0)], &options, &Ledger::new()).await.unwrap();
        client.close().await;
        cluster.kill_all(&ids).await;

        succeed(script("quorate-restore", &cluster).arg(&copy)).await;
        for id in &ids {
            cluster.respawn(*id);
        }
        for id in &ids {
            cluster.wait_ready(*id).await;
        }
        let client = cluster.client().await;
        wait_healthy(&client, &ids).await;
        // The ledger has all that was acknowledged before the last backup, and nothing from after
        // it.
        ledger.check(&exports(&client, "db", &ids).await).assert_whole();
        write(&client, "db", &[sample(3, 0)], &options, &ledger).await.unwrap();
        assert!(client.settle(Duration::from_secs(60)).await);
        ledger.check(&exports(&client, "db", &ids).await).assert_whole();
        client.close().await;
        for id in ids {
            cluster.terminate(id).await;
        }
    });
}

/// The tables of `help.rs` have exactly the metrics that are counted, which its own test ensures.
#[test]
fn the_dashboard_and_the_alert_rules_name_only_metrics_that_exist() {
    const OWN: &str = concat!(
        include_str!("../../client/src/metric_help.rs"),
        include_str!("../../node/cli/src/http/help/gateway.rs"),
        include_str!("../../node/cli/src/http/help/node.rs"),
        include_str!("../../node/cli/src/http/help/shard.rs"),
    );
    const OF_PROCESS: &str = include_str!("../../node/cli/src/http/process.rs");
    let dashboard = include_str!("../../node/deploy/grafana-dashboard.json");
    serde_json::from_str::<serde_json::Value>(dashboard).unwrap();
    for file in [dashboard, include_str!("../../node/deploy/alerts.yml")] {
        let mut named = 0;
        for word in file.split(|sign: char| !sign.is_ascii_alphanumeric() && sign != '_') {
            let (source, name) = match word.split_once('_') {
                Some(("quorate", _)) => (OWN, word),
                Some(("process", name)) => (OF_PROCESS, name),
                _ => continue,
            };
            assert!(source.contains(&format!("\"{name}\"")), "there is no metric {word}");
            named += 1;
        }
        assert!(named > 10, "only {named} metrics were found");
    }
}
