//! A gateway answers InfluxQL as InfluxDB does. `tests/e2e/influxql/README.md` describes the
//! judge that compares them.
//!
//! Invariant: a test passes only if the judge has run cases and all of them agree.

use std::{path::Path, process::Stdio, time::Duration};

use quorate_tests::harness::{
    limit::{real, real_within, soak_or},
    ports::ReservedPort,
};
use tokio::{
    net::TcpStream,
    process::{Child, Command},
};

use super::process::{GatewayProcess, start_cluster};

const JUDGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/influxql/judge.py");
const FUNCTIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/influxql/functions.py");

/// Lets both judges question the gateway of a new cluster.
async fn judge(nodes: u64, arguments: &[&str]) {
    let cluster = start_cluster(nodes).await;
    let gateway = GatewayProcess::start(&cluster, &[]).await;
    for (script, arguments) in [(JUDGE, arguments), (FUNCTIONS, &[][..])] {
        let mut command = Command::new("python3");
        command.arg("-B").arg(script).arg(format!("http://{}", gateway.addr())).args(arguments);
        let output = command.kill_on_drop(true).output().await.expect("install python3");
        let [report, errors] =
            [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(output.status.success(), "{report}{errors}\n{}", gateway.log());
        println!("{}", report.lines().last().unwrap());
    }
}

/// Starts InfluxDB with its files in a directory, and returns its address. It ends when the child
/// is dropped.
async fn start_influxdb(directory: &Path) -> (Child, String) {
    // Once InfluxDB listens, no other test takes the port.
    let port = ReservedPort::any();
    let address = port.addr().to_string();
    let mut command = Command::new("influxd");
    command.args(["-config", "/dev/null"]).stdout(Stdio::null()).stderr(Stdio::null());
    for (setting, name) in [("META_DIR", "meta"), ("DATA_DIR", "data"), ("DATA_WAL_DIR", "wal")] {
        command.env(format!("INFLUXDB_{setting}"), directory.join(name));
    }
    command.envs([
        ("INFLUXDB_REPORTING_DISABLED", "true"),
        ("INFLUXDB_MONITOR_STORE_ENABLED", "false"),
        ("INFLUXDB_BIND_ADDRESS", "127.0.0.1:0"),
        ("INFLUXDB_HTTP_BIND_ADDRESS", address.as_str()),
    ]);
    let mut child = command.kill_on_drop(true).spawn().expect("install influxdb 1.x");
    while TcpStream::connect(&address).await.is_err() {
        assert!(child.try_wait().unwrap().is_none(), "influxd has ended");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    (child, format!("http://{address}"))
}

/// Replays the recorded cases. With `QUORATE_SOAK`, it then compares new cases with a running
/// InfluxDB.
fn agrees(nodes: u64, flags: &[&str]) {
    real(judge(nodes, flags));
    if soak_or(false, true) {
        real_within(Duration::from_secs(3600), async {
            let directory = tempfile::tempdir().unwrap();
            let (_influxdb, url) = start_influxdb(directory.path()).await;
            let seed = nodes.to_string();
            let live = ["--reference", &url, "--seed", &seed, "--count", "20000"];
            judge(nodes, &[&live[..], flags].concat()).await;
        });
    }
}

#[test]
fn one_node_answers_as_influxdb_does() {
    agrees(1, &[]);
}

#[test]
#[ignore = "slow"]
fn several_nodes_answer_as_influxdb_does_for_points_in_another_order() {
    agrees(soak_or(3, 5), &["--shuffle"]);
}
