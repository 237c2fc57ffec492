//! What the clients that people have send is answered as they need it, and stored as they meant it.
//!
//! Invariant: after all requests every node has exactly the lines that the cases name: what was
//! refused left nothing.

use std::{collections::BTreeSet, net::SocketAddr, time::SystemTime};

use quorate_client::Client;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    history::first_difference,
    limit::real,
    observe::{TIME_LIMIT, exports, wait_for},
};

use super::{
    cases::{self, Case},
    encoded,
    http::{Connection, Request, ask, gzip},
    process::{GatewayProcess, start_cluster},
};

const MIB: usize = 1 << 20;

#[test]
fn every_client_gets_the_answers_that_it_relies_on() {
    real(async {
        let cluster = start_cluster(3).await;
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let begun = quorate_client::write::unix_ns(SystemTime::now());
        let cases = cases::all();
        let faults = answers(gateway.addr(), &cases).await;
        assert!(faults.is_empty(), "{} answers are wrong:\n{}", faults.len(), faults.join("\n"));
        let client = cluster.client().await;
        for (database, lines) in cases::stored(&cases) {
            check_stored(&client, &cluster.ids(), &database, &lines, begun).await;
        }
        encoded::check(&cluster, &client, gateway.addr()).await;
        client.close().await;

        large_heads(gateway.addr()).await;
        large_bodies(gateway.addr()).await;
        byte_by_byte(gateway.addr()).await;

        let inside = GatewayProcess::in_a_node(&cluster, "n4").await;
        let write = Request::new("POST /write?db=metrics").body("inside v=1 1700000000000000000");
        assert_eq!(ask(inside.addr(), &write).await.unwrap().status, 204, "{}", inside.log());
        // Neither process has `--http`.
        for (addr, own) in [
            (gateway.addr(), "quorate_gateway_requests_total{"),
            (inside.addr(), "quorate_disk_free_bytes"),
        ] {
            let page = ask(addr, &Request::new("GET /metrics")).await.unwrap().text();
            assert!(page.contains(own) && page.contains("\nprocess_open_fds "), "{page}");
        }
    });
}

/// Sends all requests one after the other, and returns what is wrong with the answers. The
/// connection stays, whatever the answers are: Telegraf and others keep theirs for days.
async fn answers(gateway: SocketAddr, cases: &[Case]) -> Vec<String> {
    let mut faults = Vec::new();
    let mut connection = Connection::open(gateway).await.unwrap();
    for case in cases {
        for line in &case.requests {
            match connection.ask(&case.request(line)).await {
                Ok(answer) => faults.extend(case.faults(line, &answer)),
                Err(error) => {
                    faults.push(format!("{line}: {error}"));
                    connection = Connection::open(gateway).await.unwrap();
                }
            }
            if case.hangs_up() {
                connection = Connection::open(gateway).await.unwrap();
            }
        }
    }
    faults
}

/// Waits until every node has these lines of a database, and no others.
async fn check_stored(
    client: &Client,
    nodes: &[NodeId],
    database: &str,
    lines: &BTreeSet<String>,
    begun: i64,
) {
    wait_for(database, TIME_LIMIT, async || {
        let exports = exports(client, database, nodes).await;
        if let Some(difference) = first_difference(&exports) {
            return Err(difference);
        }
        let found = exports[0].1.lines().map(|line| without_present(line, begun));
        let found: BTreeSet<String> = found.collect();
        if found == *lines {
            return Ok(());
        }
        let lacks: Vec<_> = lines.difference(&found).collect();
        let more: Vec<_> = found.difference(lines).collect();
        Err(format!("{lacks:?} are missing, and {more:?} are too many"))
    })
    .await;
}

/// A line whose time is `now` if the gateway gave it.
fn without_present(line: &str, begun: i64) -> String {
    let (point, time) = line.rsplit_once(' ').unwrap();
    let is_present = time.parse::<i64>().unwrap() >= begun;
    if is_present { format!("{point} now") } else { line.to_owned() }
}

/// Grafana sends long patterns in its URLs.
async fn large_heads(gateway: SocketAddr) {
    let long = "x".repeat(60 << 10);
    for request in [
        Request::new(&format!("GET /ping?q={long}")),
        Request::new("POST /write?db=metrics").header("X-Long", &long),
    ] {
        assert_eq!(ask(gateway, &request).await.unwrap().status, 204);
    }
    // A query of 1 MiB, in which every byte but the words is encoded as three.
    let padding = "%20".repeat(MIB - "SHOWDATABASES".len());
    let query = |more: &str| Request::new(&format!("GET /query?q=SHOW{padding}{more}DATABASES"));
    let answer = ask(gateway, &query("")).await.unwrap();
    assert!(answer.status == 200 && answer.text().contains("metrics"), "{}", answer.text());
    let answer = ask(gateway, &query("+")).await.unwrap();
    assert!(answer.status == 413 && answer.error().contains("1 MiB"), "{}", answer.text());
    assert_eq!(ask(gateway, &Request::new("GET /ping")).await.unwrap().status, 204);
}

/// Proxmox VE sends up to 25 MB at once. More than a limit is 413, told to those who listen only
/// after they have sent all.
async fn large_bodies(gateway: SocketAddr) {
    let write = Request::new("POST /api/v2/write?bucket=metrics");
    // Nearly all of it is a comment, because it is not about how quickly lines are read.
    let body = |bytes: usize| format!("#{}\nlarge v=1 1700000000000000000", "x".repeat(bytes));
    let answer = ask(gateway, &write.clone().body(body(25_000_000))).await.unwrap();
    assert_eq!((answer.status, answer.text().as_str()), (204, ""));

    let large = body(33 * MIB);
    let unpacked = gzip(body(65 * MIB).as_bytes());
    for (what, request) in [
        ("with its length", write.clone().body(large.as_str())),
        ("in chunks", write.clone().body(large.as_str()).chunked(MIB)),
        ("once it may", write.clone().body(large.as_str()).header("Expect", "100-continue")),
        ("packed", write.clone().body(unpacked).header("Content-Encoding", "gzip")),
    ] {
        let answer = ask(gateway, &request).await.unwrap();
        assert_eq!(answer.status, 413, "{what}: {}", answer.text());
        assert_eq!(answer.json()["code"], "request too large", "{what}");
    }
}

/// A line that is slow but steady is no fault.
async fn byte_by_byte(gateway: SocketAddr) {
    let mut connection = Connection::open(gateway).await.unwrap();
    let request = Request::new("POST /write?db=metrics").body("slow v=1 1700000000000000000");
    for byte in request.chunked(5).bytes() {
        connection.send(&[byte]).await.unwrap();
    }
    assert_eq!(connection.answer(true).await.unwrap().status, 204);
}
