//! InfluxQL over HTTP: formats, limits, failures, and clients that leave.
//!
//! Invariant: the network to the node and the clock are simulated, so waiting costs no time.

use std::{net::SocketAddr, time::Duration};

use quorate_gateway::{GatewayConfig, Limits};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{limit::simulated, net::Link};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::sleep,
};

use super::{
    distance::{gateway, one_node},
    http::{Answer, Connection, Request, ask},
};

/// A request to the database `metrics`. `more` has further parameters, each with its `&`.
pub fn query(method: &str, text: &str, more: &str) -> Request {
    let text: String = text.bytes().map(|byte| format!("%{byte:02x}")).collect();
    Request::new(&format!("{method} /query?db=metrics&q={text}{more}"))
}

async fn get(gateway: SocketAddr, text: &str, more: &str) -> Answer {
    ask(gateway, &query("GET", text, more)).await.unwrap()
}

/// Writes three small points, and one with a string of 1 KB.
pub async fn load(gateway: SocketAddr) {
    let lines =
        format!("m,h=a v=1 0\nm,h=a v=2.5 1\nm,h=b v=3 2\nlong s=\"{}\" 0", "x".repeat(1_000));
    let write = Request::new("POST /write?db=metrics&precision=s").body(lines);
    assert_eq!(ask(gateway, &write).await.unwrap().status, 204);
}

/// A statement whose answer has so many rows of 1 KB.
pub fn long(rows: u32) -> String {
    format!(
        "SELECT last(s) FROM long WHERE time >= 0 AND time < {rows}s GROUP BY time(1s) fill(previous)"
    )
}

fn limited(query: Limits) -> GatewayConfig {
    GatewayConfig { query, ..GatewayConfig::default() }
}

#[test]
fn answers_come_in_the_format_that_the_request_asks_for() {
    simulated(async {
        let (cluster, client) = one_node(3701).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        load(addr).await;
        let values = |answer: Answer| answer.json()["results"][0]["series"][0]["values"].clone();
        let bound = "&epoch=ms&rp=autogen&consistency=all&params=%7B%22h%22:%22a%22%7D";
        let answer = get(addr, "SELECT v FROM m WHERE h = $h", bound).await;
        assert_eq!(values(answer), json!([[0, 1], [1_000, 2.5]]));
        let answer = get(addr, "SELECT last(v) FROM m tz('Asia/Tokyo')", "&pretty=true").await;
        assert_eq!(values(answer), json!([["1970-01-01T09:00:02+09:00", 3]]));
        let answer = get(addr, "SELECT v FROM m", "&chunked=true&chunk_size=2").await;
        assert_eq!(answer.text().lines().count(), 2, "{}", answer.text());
        let csv =
            query("POST", "SELECT v FROM m GROUP BY h", "&epoch=s").header("Accept", "text/csv");
        let text = ask(addr, &csv).await.unwrap().text();
        assert_eq!(text, "name,tags,time,v\nm,h=a,0,1\nm,h=a,1,2.5\nm,h=b,2,3\n");

        // The connection is used again after a stream.
        let mut connection = Connection::open(addr).await.unwrap();
        for encoding in ["gzip", "identity"] {
            let request = query("GET", &long(600), "").header("Accept-Encoding", encoding);
            let answer = connection.ask(&request).await.unwrap();
            assert_eq!(answer.header("transfer-encoding"), Some("chunked"));
            assert_eq!(answer.header("content-encoding").unwrap_or("identity"), encoding);
            assert_eq!(values(answer).as_array().unwrap().len(), 600);
        }

        let results = json!([
            { "statement_id": 0, "error": "retention policy not found: no" },
            { "statement_id": 1, "error": "not executed" },
        ]);
        let answer = get(addr, "SELECT v FROM m; SHOW DATABASES", "&rp=no").await;
        assert_eq!((answer.status, &answer.json()["results"]), (200, &results));
        assert_eq!(get(addr, "SELECT v FROM m", "&consistency=most").await.status, 400);
        // Chronograf takes an answer in JSON for a server with Flux.
        let probe = ask(addr, &Request::new("POST /api/v2/query")).await.unwrap();
        let kind = probe.header("content-type");
        assert_eq!((probe.status, kind), (403, Some("text/plain; charset=utf-8")));
        let flux = Request::new("POST /api/v2/query").header("Content-Type", "application/json");
        let flux = ask(addr, &flux).await.unwrap();
        assert!(flux.status == 403 && flux.error().contains("Flux"), "{flux:?}");
        let answer = get(addr, "CREATE DATABASE viaget", "").await;
        let warning = "deprecated use of 'CREATE DATABASE viaget' in a read only context, please use a POST request instead";
        assert_eq!(answer.json()["results"][0]["messages"][0]["text"], warning);
        cluster.finish().await;
    });
}

#[test]
fn a_failure_in_the_middle_never_looks_like_a_complete_answer() {
    simulated(async {
        let (cluster, client) = one_node(3702).await;
        let narrow = gateway(&client, limited(Limits { max_rows: 700, ..Limits::default() })).await;
        let addr = narrow.addr();
        load(addr).await;
        let endless = get(addr, "SELECT mean(v) FROM m GROUP BY time(1ns)", "").await;
        assert!(endless.text().contains("query.max_windows"), "{}", endless.text());

        let fails_late = format!("{}; {}", long(600), long(701));
        let answer = get(addr, &fails_late, "").await.json();
        assert!(answer["results"][1]["error"].as_str().unwrap().contains("query.max_rows"));
        for (request, error) in [
            (query("GET", &fails_late, "&chunked=true"), "\n{\"error\":"),
            (query("GET", &fails_late, "").header("Accept", "text/csv"), "\nerror\n"),
        ] {
            let mut stream = TcpStream::connect(addr).await.unwrap();
            stream.write_all(&request.bytes()).await.unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            let (_, end) = text.split_once(error).unwrap();
            assert!(end.contains("query.max_rows") && !end.ends_with("\r\n0\r\n\r\n"), "{end}");
        }

        // Each series has two small rows, and the second series passes the limit.
        let few = gateway(&client, limited(Limits { max_rows: 3, ..Limits::default() })).await;
        let two = "SELECT count(v) FROM m WHERE time >= 0 AND time < 4s GROUP BY time(2s), h";
        let answer = get(few.addr(), two, "&chunked=true").await;
        assert!(answer.status == 400 && answer.error().contains("query.max_rows"), "{answer:?}");

        cluster.isolate(NodeId(1));
        let config = GatewayConfig { timeout_ms: 100, ..GatewayConfig::default() };
        let impatient = gateway(&client, config).await;
        for (addr, text) in [(impatient.addr(), "SHOW DATABASES"), (addr, "SELECT v FROM m")] {
            let answer = get(addr, text, "").await;
            assert_eq!(
                (answer.status, answer.header("retry-after")),
                (503, Some("2")),
                "{answer:?}"
            );
        }
        // Clients repeat a request after a 503, which would add 2 here.
        let into = query("POST", "SELECT v + 1 AS v INTO m FROM m GROUP BY *", "");
        let answer = ask(addr, &into).await.unwrap();
        assert!(
            answer.status == 200 && answer.json()["results"][0]["error"].is_string(),
            "{answer:?}"
        );
        assert!(answer.text().contains("; INTO has written 0 rows"), "{answer:?}");
        cluster.rejoin(NodeId(1));
        cluster.wait_up(&client, &[NodeId(1)]).await;
        cluster.finish().await;
    });
}

#[test]
fn a_query_has_its_own_time_limit_and_ends_when_its_client_leaves_or_stops_reading() {
    simulated(async {
        let (cluster, client) = one_node(3703).await;
        let one_at_once = limited(Limits { max_running: 1, max_waiting: 0, ..Limits::default() });
        let config = GatewayConfig { body_timeout_ms: 2_000, ..one_at_once };
        let narrow = gateway(&client, config.clone()).await;
        let addr = narrow.addr();
        let small = "SELECT v FROM m";
        load(addr).await;

        let mut stalled = Connection::open(addr).await.unwrap();
        stalled.send(&query("GET", &long(100_000), "").bytes()).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let busy = get(addr, small, "").await;
        assert!(busy.status == 503 && busy.error().contains("query.max_waiting"), "{busy:?}");
        load(addr).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(get(addr, small, "").await.status, 200);
        assert!(stalled.answer(true).await.is_err());

        let mut pausing = Connection::open(addr).await.unwrap();
        pausing.send(&query("GET", &long(30_000), "&chunked=true").bytes()).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(get(addr, small, "").await.status, 503, "the query has ended");
        assert!(pausing.answer(true).await.unwrap().text().contains("1970-01-01T08:19:59Z"));

        cluster.net().set_link(Link { latency: Duration::from_millis(500), ..Link::default() });
        let mut leaving = Connection::open(addr).await.unwrap();
        leaving.send(&query("GET", small, "").bytes()).await.unwrap();
        sleep(Duration::from_millis(50)).await;
        assert_eq!(get(addr, small, "").await.status, 503);
        // Closing alone sends nothing while a process that another test starts shares the socket.
        leaving.finish().await.unwrap();
        drop(leaving);
        sleep(Duration::from_millis(400)).await;
        assert_eq!(get(addr, small, "").await.status, 200);

        let quick_writes = gateway(&client, GatewayConfig { timeout_ms: 100, ..config }).await;
        assert!(get(quick_writes.addr(), small, "").await.text().contains("\"values\""));
        let quick =
            gateway(&client, limited(Limits { timeout_ms: 100, ..Limits::default() })).await;
        assert!(get(quick.addr(), small, "").await.text().contains("query.timeout_ms"));
        cluster.net().set_link(Link::default());
        cluster.finish().await;
    });
}

#[test]
fn at_an_open_gateway_links_and_foreign_pages_neither_read_nor_destroy() {
    const OTHER: &str = "http://other.test";
    simulated(async {
        let (cluster, client) = one_node(3704).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        load(addr).await;
        let from = async |origin: &str, request: Request| {
            let answer = ask(addr, &request.header("Origin", origin)).await.unwrap();
            (answer.status, answer.header("access-control-allow-origin").is_some())
        };

        let changes = [
            "SELECT v INTO n FROM m",
            "DROP DATABASE metrics",
            "ALTER RETENTION POLICY autogen ON metrics DURATION 1d",
        ];
        for text in changes {
            let link = query("GET", text, "").header("Sec-Fetch-Site", "none");
            let answer = ask(addr, &link).await.unwrap();
            assert_eq!((answer.status, answer.header("allow")), (405, Some("POST")), "{text}");
            let answer = ask(addr, &query("POST", text, "&read_only=true")).await.unwrap();
            assert!(answer.status == 403 && answer.error().contains("read_only"), "{text}");
        }

        for text in ["SELECT v FROM m", "SHOW DATABASES; SHOW SERIES"].into_iter().chain(changes) {
            assert_eq!(from(OTHER, query("POST", text, "")).await, (403, false), "{text}");
        }
        for line in ["GET /api/cluster", "POST /api/v1/read?db=metrics"] {
            assert_eq!(from(OTHER, Request::new(line)).await, (403, false), "{line}");
        }
        assert_eq!(from(OTHER, Request::new("GET /")).await, (200, false));
        assert_eq!(from(OTHER, Request::new("POST /write?db=metrics")).await, (204, true));

        let released =
            query("POST", "CREATE DATABASE more; SHOW DATABASES; SHOW RETENTION POLICIES", "");
        assert_eq!(from(OTHER, released).await, (200, true));
        assert_eq!(from("http://localhost", query("POST", changes[0], "")).await.0, 200);
        assert!(get(addr, "SELECT count(v) FROM n", "").await.text().contains(",3]]"));

        // InfluxDB's clients for Python and Node send every statement by GET.
        assert!(get(addr, "DROP MEASUREMENT n", "").await.text().contains("deprecated use of"));
        assert!(!get(addr, "SELECT count(v) FROM n", "").await.text().contains("values"));
        cluster.finish().await;
    });
}
