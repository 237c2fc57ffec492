//! `/metrics` and `/health` of real nodes: figures that move with writes and hints, health that
//! says what is wrong, and requests that do no harm.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use quorate_client::WriteOptions;
use quorate_protocol::{consistency::Level, id::NodeId};
use quorate_tests::harness::{
    dice::Dice,
    history::Ledger,
    limit::real,
    load::{sample, write},
    observe::{TIME_LIMIT, create_database, wait_drained, wait_for, wait_healthy, wait_until},
    process::Processes,
    ql::ql,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// The response to these bytes. It is empty if the connection was refused or reset.
async fn send(addr: SocketAddr, request: &[u8]) -> String {
    let Ok(mut stream) = TcpStream::connect(addr).await else { return String::new() };
    let _ = stream.write_all(request).await;
    let mut answer = Vec::new();
    let read = timeout(Duration::from_secs(20), stream.read_to_end(&mut answer));
    let _ = read.await.expect("the node closes the connection");
    String::from_utf8_lossy(&answer).into_owned()
}

/// Status and body of a page.
pub async fn get(addr: SocketAddr, path: &str) -> (u16, String) {
    let answer = send(addr, format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer:?}"));
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Reads a node's metrics, and checks each line against the format of Prometheus.
async fn scrape(addr: SocketAddr) -> BTreeMap<String, f64> {
    let (status, text) = get(addr, "/metrics").await;
    assert_eq!(status, 200);
    explained(&text);
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap();
            assert!(name.starts_with("quorate_") || name.starts_with("process_"), "{line}");
            (name.to_owned(), value.parse().unwrap_or_else(|_| panic!("{line}")))
        })
        .collect()
}

/// Every metric of the page must have its type and its meaning.
fn explained(page: &str) {
    for line in page.lines().filter(|line| line.starts_with("quorate_")) {
        let name = line.split(['{', ' ']).next().unwrap();
        let base = name.strip_suffix("_sum").or(name.strip_suffix("_count")).unwrap_or(name);
        for what in ["TYPE", "HELP"] {
            let head = format!("# {what} {base} ");
            assert!(page.contains(&head), "{head} is missing");
        }
    }
}

async fn health(addr: SocketAddr) -> (u16, Value) {
    let (status, body) = get(addr, "/health").await;
    (status, serde_json::from_str(&body).unwrap_or_else(|_| panic!("{body}")))
}

/// Waits until a node's health has this status, and for the reason if it is bad.
async fn wait_health(addr: SocketAddr, status: u16, reason: &str) {
    wait_for("health", TIME_LIMIT, async || {
        let (found, body) = health(addr).await;
        let same = body["reasons"][0]["reason"].as_str().unwrap_or_default() == reason;
        if found == status && same { Ok(()) } else { Err(format!("{found}: {body}")) }
    })
    .await;
}

async fn start() -> Processes {
    Processes::start_with(env!("CARGO_BIN_EXE_quorate-under-test"), 3, "http = \"127.0.0.1:0\"\n")
        .await
}

/// Gauges must be read at the time of the request. The gauge of fresh bytes once showed the value
/// of the last fold.
#[test]
fn metrics_move_with_writes_and_hints() {
    real(async {
        let mut cluster = start().await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        let before = scrape(cluster.http(ONE)).await;
        for n in 0..10 {
            let all = WriteOptions::at(Level::All);
            write(&client, "db", &[sample(1, n)], &all, &ledger).await.unwrap();
        }
        let records = "quorate_journal_records_total";
        let after = scrape(cluster.http(ONE)).await;
        let written = after[records] - before.get(records).unwrap_or(&0.0);
        assert!(written >= 10.0, "{written} records of ten writes");
        for gauge in
            ["quorate_shard_fresh_bytes", "quorate_meta_applied_index", "quorate_meta_term"]
        {
            assert!(after[gauge] > 0.0, "{gauge}: {after:?}");
        }
        let good = ["quorate_node_healthy", "quorate_meta_has_leader"];
        assert!(good.iter().all(|gauge| after[*gauge] == 1.0), "{after:?}");

        cluster.kill(THREE).await;
        wait_until("the client has noticed", async || {
            client.admin().connected_nodes() == [ONE, TWO]
        })
        .await;
        for n in 10..20 {
            write(&client, "db", &[sample(1, n)], &WriteOptions::default(), &ledger).await.unwrap();
        }
        assert!(client.settle(TIME_LIMIT).await);
        let total = async |cluster: &Processes, name: &str| {
            let mut sum = 0.0;
            for node in [ONE, TWO] {
                let metrics = scrape(cluster.http(node)).await;
                sum += metrics.get(&format!("{name}{{target=\"3\"}}")).unwrap_or(&0.0);
            }
            sum
        };
        let pending = total(&cluster, "quorate_hints_pending").await;
        assert!(pending >= 10.0, "{pending} hints pending");
        cluster.restart(THREE).await;
        wait_drained(&client, &cluster.ids()).await;
        assert_eq!(total(&cluster, "quorate_hints_pending").await, 0.0);
        let delivered = total(&cluster, "quorate_hints_delivered_total").await;
        assert!(delivered >= pending, "{delivered} of {pending} delivered");
        client.close().await;
    });
}

#[test]
fn what_does_not_stop_a_node_is_a_warning_in_health_in_the_metrics_and_in_status() {
    real(async {
        // No disk has this much free space.
        let config = "http = \"127.0.0.1:0\"\nlow_space_bytes = 9000000000000000000\n";
        let binary = env!("CARGO_BIN_EXE_quorate-under-test");
        let mut cluster = Processes::start_with(binary, 2, config).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        write(&client, "db", &[sample(1, 0)], &WriteOptions::default(), &ledger).await.unwrap();

        let kinds = async |addr| {
            let (status, body) = health(addr).await;
            assert_eq!((status, &body["status"]), (200, &"ok".into()), "{body}");
            let warnings = body["warnings"].as_array().unwrap().clone();
            let kinds =
                warnings.into_iter().map(|warning| warning["reason"].as_str().unwrap().to_owned());
            kinds.collect::<Vec<_>>()
        };

        for node in cluster.ids() {
            wait_for("both warnings", TIME_LIMIT, async || {
                let kinds = kinds(cluster.http(node)).await;
                let told = ["disk_low", "copies"]
                    .iter()
                    .all(|kind| kinds.iter().any(|reported| reported == kind));
                if told { Ok(()) } else { Err(format!("{kinds:?}")) }
            })
            .await;
        }

        wait_until("the gauge follows", async || {
            let metrics = scrape(cluster.http(ONE)).await;
            metrics.get("quorate_notice{kind=\"disk_low\"}") == Some(&1.0)
        })
        .await;
        let metrics = scrape(cluster.http(ONE)).await;
        assert!(metrics["quorate_disk_free_bytes"] > 0.0, "{metrics:?}");
        assert_eq!(
            (metrics["quorate_shard_copies_missing"], metrics["quorate_marks_open"]),
            (1.0, 0.0)
        );

        // The nodes share a line only if they measure the same free space, which other programs
        // change.
        wait_for("one line for both nodes", TIME_LIMIT, async || {
            let text = cluster.quorate(&["status"]).await.stdout;
            let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
            let parts =
                ["n1, n2: ", "free on the disk", "policy wants for 1 shard", "needs 3 nodes"];
            if parts.iter().all(|part| words.contains(part)) { Ok(()) } else { Err(text) }
        })
        .await;

        let log = cluster.log(ONE);
        assert_eq!(log.matches("disk_low").count(), 1, "{log}");

        client.close().await;
        cluster.kill(TWO).await;
    });
}

#[test]
#[ignore = "slow"]
fn health_is_bad_while_there_is_no_leader() {
    real(async {
        let mut cluster = start().await;
        for node in cluster.ids() {
            wait_health(cluster.http(node), 200, "").await;
            let (_, body) = health(cluster.http(node)).await;
            assert_eq!((&body["status"], &body["node"]), (&"ok".into(), &node.0.into()));
        }
        // The survivor is either a leader without a majority, or a follower without a leader.
        let (_, body) = health(cluster.http(ONE)).await;
        let leader = NodeId(body["leader"].as_u64().unwrap());
        let [first, second] =
            cluster.ids().into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
        else {
            panic!("three nodes")
        };
        for (stays, others) in [(leader, [first, second]), (second, [leader, first])] {
            cluster.kill_all(&others).await;
            wait_health(cluster.http(stays), 503, "no_leader").await;
            for node in others {
                cluster.restart(node).await;
            }
            wait_health(cluster.http(stays), 200, "").await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn requests_that_are_none_do_no_harm() {
    real(async {
        let cluster = start().await;
        let addr = cluster.http(TWO);
        let long = [b"GET /health HTTP/1.1\r\nX: ", &[b'x'; 1 << 20][..]].concat();
        let dice = Dice::new(1);
        let garbage: Vec<u8> = (0..32 << 10).map(|_| dice.below(256) as u8).collect();
        for request in [&long[..], &garbage, b"GET", b"\r\n\r\n", b"GET /health HTTP/9.9\r\n\r\n"] {
            let answer = send(addr, request).await;
            assert!(!answer.contains(" 200 "), "{answer}");
        }
        let mut idle = Vec::new();
        for _ in 0..200 {
            idle.push(TcpStream::connect(addr).await.unwrap());
        }
        wait_health(addr, 200, "").await;
        let client = cluster.client().await;
        wait_healthy(&client, &cluster.ids()).await;
        client.close().await;
    });
}

#[test]
fn no_line_stays_of_a_shard_a_node_or_a_database_that_is_gone() {
    real(async {
        let config = "http = \"127.0.0.1:0\"\ngateway = \"127.0.0.1:0\"\nhousekeeping_s = 1\n";
        let mut cluster =
            Processes::start_with(env!("CARGO_BIN_EXE_quorate-under-test"), 3, config).await;
        let client = cluster.client().await;
        wait_healthy(&client, &[ONE, TWO, THREE]).await;
        create_database(&client, "db", 3).await;
        let options = WriteOptions::default();
        let ledger = Ledger::new();
        write(&client, "db", &[sample(1, 0)], &options, &ledger).await.unwrap();
        cluster.terminate(THREE).await;
        write(&client, "db", &[sample(1, 1)], &options, &ledger).await.unwrap();
        let query = "CREATE CONTINUOUS QUERY q ON db BEGIN SELECT sum(v) INTO s FROM m GROUP BY time(1h) END";
        ql(&client, query).await;

        let labels = ["name=\"q\"", "target=\"3\"", "shard=", "database=\"db\""];
        let pages = [ONE, TWO].map(|node| cluster.http(node));
        let only = async |from: usize| {
            wait_for("the labels", TIME_LIMIT, async || {
                let mut lines = scrape(pages[0]).await;
                lines.extend(scrape(pages[1]).await);
                let found: Vec<_> = labels
                    .into_iter()
                    .filter(|label| lines.keys().any(|line| line.contains(*label)))
                    .collect();
                if found[..] == labels[from..] {
                    Ok(())
                } else {
                    Err(format!("step {from}: {found:?}"))
                }
            })
            .await;
        };
        only(0).await;
        ql(&client, "DROP CONTINUOUS QUERY q ON db").await;
        only(1).await;
        let removed = cluster.quorate(&["node-ctl", "remove", "n3", "--yes"]).await;
        assert_eq!(removed.code, Some(0), "{removed:?}");
        only(2).await;
        client.admin().drop_database("db").await.unwrap();
        only(4).await;
        client.close().await;
    });
}
