//! Prometheus remote read against real nodes. `tests/e2e/clients` does the same with a real
//! Prometheus.
//!
//! Invariant: the expected answer was recorded from a Prometheus that had the same samples in its
//! own storage.

use std::{net::SocketAddr, time::Duration};

use quorate_gateway::GatewayConfig;
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    limit::{real, simulated},
    process::Processes,
};
use tokio::time::sleep;

use super::{
    distance::{gateway, one_node},
    encoded::{STALE, field, sample, snappy, varint},
    http::{Answer, Connection, Request, ask},
    process::{GatewayProcess, start_cluster},
};

const START: u64 = 1_700_000_000_000;
const SAMPLES: u8 = 0;
const CHUNKS: u8 = 1;
/// The frame of `up{job="a"}` with the values 1, 0.5 and a staleness marker.
const RECORDED: &str = "50ef3b09340a4e0a0e0a085f5f6e616d655f5f120275700a080a036a6f6212016112320880d095ffbc3110b1ba97ff\
bc3118012220000380a0abfef9623ff00000000000009875d60e00070fd00400000000000080";

/// A request for the series whose `job` matches a pattern, whatever their name is.
fn read(target: &str, pattern: &str, form: u8) -> Request {
    let matcher = [vec![1 << 3, 2], field(2, "job"), field(3, pattern)].concat();
    let times = [vec![1 << 3], varint(START), vec![2 << 3], varint(START + 30_001)].concat();
    let body = [field(1, [times, field(3, matcher)].concat()), field(2, [form])].concat();
    Request::new(&format!("POST {target}")).header("Accept-Encoding", "gzip").body(snappy(&body))
}

fn digits(answer: &Answer) -> String {
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.body.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

async fn check_refused(gateway: SocketAddr, request: Request, status: u16, cause: &str) {
    let answer = ask(gateway, &request).await.unwrap();
    assert_eq!(answer.status, status, "{}", answer.text());
    assert!(answer.error().contains(cause), "{}", answer.error());
}

#[test]
fn samples_are_read_back_within_the_level_the_limits_and_the_roles() {
    real(async {
        let mut cluster = start_cluster(3).await;
        let process = GatewayProcess::narrow(&cluster, "[query]\nmax_series = 1\n").await;
        let gateway = process.addr();
        write(gateway).await;

        let recorded = read("/api/v1/read?db=metrics", "a+", CHUNKS);
        let answer = ask(gateway, &recorded).await.unwrap();
        assert_eq!(digits(&answer), RECORDED);
        let kind = "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse";
        assert_eq!(answer.header("content-type"), Some(kind));
        // The answer is one query without series, as a block of snappy.
        let answer =
            ask(gateway, &read("/api/v1/prom/read?db=metrics", "b", SAMPLES)).await.unwrap();
        assert_eq!(digits(&answer), "02040a00");
        assert_eq!(answer.header("content-encoding"), Some("snappy"));

        let garbage = Request::new("POST /api/v1/read?db=metrics").body(snappy(b"garbage"));
        for (request, status, cause) in [
            (read("/api/v1/read?db=metrics", "a.*", CHUNKS), 400, "query.max_series"),
            (read("/api/v1/read", "a", CHUNKS), 400, "?db="),
            (read("/api/v1/read?db=none", "a", CHUNKS), 404, "database not found"),
            (read("/api/v1/read?db=metrics&rp=none", "a", SAMPLES), 404, "policy not found"),
            (read("/api/v1/read?db=metrics&consistency=most", "a", SAMPLES), 400, "consistency"),
            (garbage, 400, "ReadRequest"),
        ] {
            check_refused(gateway, request, status, cause).await;
        }

        check_roles(&cluster).await;
        let open = GatewayProcess::start(&cluster, &["--open"]).await;
        cluster.terminate(NodeId(3)).await;
        assert_eq!(digits(&ask(open.addr(), &recorded).await.unwrap()), RECORDED);
        let at_all = read("/api/v1/read?db=metrics&consistency=all", "a", CHUNKS);
        check_refused(open.addr(), at_all, 503, "").await;
    });
}

#[test]
#[ignore = "slow"]
fn a_stream_may_stay_unread_while_prometheus_waits_for_its_other_selectors() {
    simulated(async {
        let (cluster, client) = one_node(3710).await;
        let config = GatewayConfig { body_timeout_ms: 1_000, ..GatewayConfig::default() };
        let server = gateway(&client, config).await;
        // The answer must exceed the buffers of the sockets.
        let id = "x".repeat(8_000);
        let line = |at| format!("up,job=a,id={at}{id} value=1 {START}\n");
        let write = Request::new("POST /write?db=metrics&precision=ms")
            .body((0..800).map(line).collect::<String>());
        assert_eq!(ask(server.addr(), &write).await.unwrap().status, 204);

        let mut late = Connection::open(server.addr()).await.unwrap();
        late.send(&read("/api/v1/read?db=metrics", "a", CHUNKS).bytes()).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert!(late.answer(true).await.unwrap().body.len() > 800 * id.len());
        cluster.finish().await;
    });
}

async fn write(gateway: SocketAddr) {
    let up = |job, bits, after| sample(&[("__name__", "up"), ("job", job)], bits, START + after);
    let [one, half] = [1.0, 0.5].map(f64::to_bits);
    let body = [
        up("a", one, 0),
        up("a", half, 15_000),
        up("a", STALE, 30_001),
        up("a", one, 30_002),
        up("ab", one, 0),
    ];
    let request = Request::new("POST /api/v1/write?db=metrics").body(snappy(&body.concat()));
    let answer = ask(gateway, &request).await.unwrap();
    assert_eq!(answer.status, 204, "{}", answer.text());
}

async fn check_roles(cluster: &Processes) {
    let token = async |role: &str| {
        let made = cluster
            .quorate(&["token", "create", role, "--database", "metrics", "--role", role])
            .await;
        format!("Bearer {}", made.stdout.trim())
    };
    let reader = token("read").await;
    let writer = token("write").await;
    cluster.quorate(&["db", "create", "second"]).await;
    let words = ["token", "create", "two", "--database", "metrics", "--database", "second"];
    let two = cluster.quorate(&[&words[..], &["--role", "write"]].concat()).await;
    let two = format!("Bearer {}", two.stdout.trim());
    let gateway = GatewayProcess::start(cluster, &[]).await;
    let from = |database: &str| read(&format!("/api/v1/read?db={database}"), "a", CHUNKS);
    let allowed = from("metrics").header("Authorization", &reader);
    assert_eq!(digits(&ask(gateway.addr(), &allowed).await.unwrap()), RECORDED);
    for (request, status) in [
        (from("metrics"), 401),
        (from("metrics").header("Authorization", &writer), 403),
        (from("other").header("Authorization", &reader), 403),
    ] {
        check_refused(gateway.addr(), request, status, "").await;
    }

    // Without `?db=`, a token for one database names it. A header names one too, but grants
    // nothing.
    let unnamed = read("/api/v1/read", "a", CHUNKS).header("Authorization", &reader);
    assert_eq!(digits(&ask(gateway.addr(), &unnamed).await.unwrap()), RECORDED);
    for (token, database, status) in [
        (&writer, None, 200),
        (&reader, None, 403),
        (&two, None, 400),
        (&two, Some("second"), 200),
        (&writer, Some("second"), 403),
    ] {
        let mut export = Request::new("POST /v1/metrics")
            .header("Content-Type", "application/json")
            .header("Authorization", token);
        if let Some(database) = database {
            export = export.header("X-Quorate-Database", database);
        }
        let answer = ask(gateway.addr(), &export.body("{}")).await.unwrap();
        assert_eq!(answer.status, status, "{database:?}: {}", answer.text());
    }
}
