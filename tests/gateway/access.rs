//! Access to the gateway. It never listens in the open by mistake, it serves TLS, and it admits
//! only holders of tokens once tokens exist.
//!
//! Invariants: a revoked token is refused in every spelling, also on open connections. No secret
//! reaches the gateway's log.

use std::{ffi::OsString, net::SocketAddr, sync::Arc, time::Duration};

use quorate_client::rustls::{
    ClientConfig, RootCertStore,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    limit::real,
    observe::{TIME_LIMIT, wait_for},
    process::Processes,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{
    http::{Connection, Request, ask},
    process::{GatewayProcess, connection, create_database, start_cluster},
    queries::query,
};

/// How soon a gateway must know of a new or a revoked token.
const TOKEN_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
const NONE: &str = "unable to parse authentication credentials";
const WRONG: &str = "authorization failed";

/// Such a node answers from the map that it had, until it hears of a leader.
#[test]
fn what_was_made_while_a_node_was_away_is_not_refused_for_good_when_it_is_back() {
    const AWAY: NodeId = NodeId(3);
    const OTHERS: [NodeId; 2] = [NodeId(1), NodeId(2)];
    real(async {
        let mut cluster = start_cluster(3).await;
        token(&cluster, "first", "write").await;
        cluster.terminate(AWAY).await;
        let secret = token(&cluster, "telegraf", "write").await;
        create_database(&cluster, "late").await;
        for node in OTHERS {
            cluster.freeze(node);
        }
        cluster.restart(AWAY).await;

        let into_late = write("late", "", None);
        let by_token = write("metrics", "", Some(&format!("Token {secret}")));
        let mut gateways = Vec::new();
        for (flags, request) in [(&["--open"][..], &into_late), (&[], &by_token)] {
            let gateway = GatewayProcess::start(&cluster, flags).await;
            let answer = ask(gateway.addr(), request).await.unwrap();
            assert_eq!(answer.status, 503, "{}", answer.text());
            gateways.push((gateway, request));
        }
        for node in OTHERS {
            cluster.thaw(node);
        }
        for (gateway, request) in &gateways {
            wait_for("a leader", TIME_LIMIT, async || {
                let answer =
                    ask(gateway.addr(), request).await.map_err(|error| error.to_string())?;
                // Neither is refused for good meanwhile.
                assert!(matches!(answer.status, 204 | 503), "{}", answer.text());
                if answer.status == 204 { Ok(()) } else { Err(answer.text()) }
            })
            .await;
        }
    });
}

#[test]
fn a_gateway_that_outlives_a_restore_of_all_directories_takes_the_restored_tokens() {
    const NODE: NodeId = NodeId(1);
    real(async {
        let mut cluster = start_cluster(1).await;
        let data = cluster.data(NODE);
        let copy = cluster.root().join("copy");
        let kept = token(&cluster, "kept", "write").await;
        cluster.back_up(NODE, &copy);
        for name in ["a", "b", "c", "d"] {
            create_database(&cluster, name).await;
        }
        let lost = token(&cluster, "lost", "write").await;
        let gateway = GatewayProcess::start(&cluster, &[]).await;
        let answers = async |secret: &str, status| {
            let request = write("metrics", "", Some(&format!("Token {secret}")));
            wait_for("the gateway", TIME_LIMIT, async || {
                let answer =
                    ask(gateway.addr(), &request).await.map_err(|error| error.to_string())?;
                if answer.status == status { Ok(()) } else { Err(answer.text()) }
            })
            .await;
        };
        answers(&lost, 204).await;

        cluster.terminate(NODE).await;
        std::fs::remove_dir_all(&data).unwrap();
        std::fs::rename(&copy, &data).unwrap();
        cluster.restart(NODE).await;
        answers(&lost, 401).await;
        answers(&kept, 204).await;
        answers(&token(&cluster, "new", "write").await, 204).await;
    });
}

#[test]
fn only_those_write_who_may() {
    real(async {
        let cluster = start_cluster(3).await;
        refuses_to_listen_in_the_open(&cluster).await;
        tls(&cluster).await;
        // From here on everybody needs a token.
        tokens(&cluster).await;
    });
}

#[test]
fn no_foreign_page_hides_points_behind_a_new_policy() {
    real(async {
        let cluster = start_cluster(1).await;
        let gateway = GatewayProcess::start(&cluster, &["--open"]).await;
        let status = async |request: Request| ask(gateway.addr(), &request).await.unwrap().status;
        let create = |name: &str, end: &str| {
            format!("CREATE RETENTION POLICY {name} ON metrics DURATION 1h REPLICATION 1 {end}")
        };

        let keep = "CREATE RETENTION POLICY kept ON metrics DURATION INF REPLICATION 1 DEFAULT; \
                    DROP RETENTION POLICY autogen ON metrics";
        assert_eq!(status(query("POST", keep, "")).await, 200);
        assert_eq!(status(write("metrics", "", None)).await, 204);

        // Until a policy is called autogen, that name stands for the default one.
        for text in [create("x", "DEFAULT"), create("autogen", "")] {
            for (method, header, value, expected) in [
                ("GET", "Sec-Fetch-Site", "cross-site", 403),
                ("POST", "Origin", "http://a.test", 403),
                // Over plain HTTP, the request for an image need not say which page it is from.
                ("GET", "User-Agent", "Mozilla/5.0", 405),
            ] {
                let request = query(method, &text, "").header(header, value);
                assert_eq!(status(request).await, expected, "{method} {header}: {text}");
            }
        }

        for text in ["SELECT v FROM m", "SELECT v FROM autogen.m"] {
            let answer = ask(gateway.addr(), &query("GET", text, "")).await.unwrap().text();
            assert!(answer.contains("series"), "{text}: {answer}");
        }

        // A page can still add a policy beside the default one, and a program can do both by GET.
        let beside = query("GET", &create("y", ""), "").header("Sec-Fetch-Site", "cross-site");
        assert_eq!(status(beside).await, 200);
        assert_eq!(status(query("GET", &create("x", "DEFAULT"), "")).await, 200);

        // The metrics have the names of databases.
        let metrics = || Request::new("GET /metrics");
        assert_eq!(status(metrics().header("Sec-Fetch-Site", "cross-site")).await, 403);
        assert_eq!(status(metrics().header("Host", "scraped.test")).await, 200);
    });
}

/// A mistake in one flag must not put a cluster on the network.
async fn refuses_to_listen_in_the_open(cluster: &Processes) {
    let directory = cluster.issue_node("half");
    let certificate = directory.join("tls.crt");
    let keyless =
        ["gateway", "--listen", "127.0.0.2:0", "--tls-cert", certificate.to_str().unwrap()];
    for (flags, code, told) in [
        (&["gateway", "--listen", "0.0.0.0:0"][..], 2, "--plain"),
        (&["gateway", "--listen", "0.0.0.0:0"][..], 2, "--tls-cert"),
        // The flags are right, and the file is not.
        (&keyless[..], 1, "--tls-key"),
    ] {
        let mut args: Vec<OsString> = flags.iter().map(Into::into).collect();
        args.extend(connection(cluster));
        let ended = cluster.run(&args).await;
        assert_eq!((ended.code, ended.stdout.as_str()), (Some(code), ""), "{flags:?}");
        assert!(ended.stderr.contains(told), "{flags:?}: {}", ended.stderr);
    }
}

async fn tls(cluster: &Processes) {
    let directory = cluster.issue_node("door");
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.join(name));
    let flags = ["--tls-cert", certificate.to_str().unwrap(), "--tls-key", key.to_str().unwrap()];
    let gateway = GatewayProcess::start(cluster, &flags).await;
    let write = Request::new("POST /write?db=metrics").body("m,over=tls v=1 1700000000000000000");

    // Connects like an ordinary TLS client that trusts the authority and has no certificate.
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(cluster.pki().join("ca.crt")).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let stream = TcpStream::connect(gateway.addr()).await.unwrap();
    // The name in the certificate.
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
    let mut connection = Connection::over(stream);
    for _ in 0..2 {
        let answer = connection.ask(&write).await.unwrap();
        assert_eq!(answer.status, 204, "{}", answer.text());
    }

    let plain = ask(gateway.addr(), &write).await;
    assert!(plain.map_or(true, |answer| answer.status >= 400), "written past TLS");
}

/// Makes a token, and returns its secret.
async fn token(cluster: &Processes, name: &str, role: &str) -> String {
    let create = ["token", "create", name, "--database", "metrics", "--role", role];
    let made = cluster.quorate(&create).await;
    assert_eq!(made.code, Some(0), "{}", made.stderr);
    let secret = made.stdout.trim().to_owned();
    assert!(!secret.is_empty() && !secret.contains(char::is_whitespace), "{secret:?}");
    secret
}

/// A write with credentials in the URL and in the header.
fn write(database: &str, url: &str, header: Option<&str>) -> Request {
    let request = Request::new(&format!("POST /write?db={database}{url}"));
    let request = request.body("m,over=tcp v=1 1700000000000000000");
    match header {
        Some(header) => request.header("Authorization", header),
        None => request,
    }
}

async fn tokens(cluster: &Processes) {
    create_database(cluster, "private").await;
    let log = "quorate_gateway=trace,hyper=trace";
    let gateway = GatewayProcess::start(cluster, &["--log", log]).await;
    let addr = gateway.addr();
    // Without tokens, neighbours on this machine need none.
    assert_eq!(ask(addr, &write("metrics", "", None)).await.unwrap().status, 204);
    let secret = token(cluster, "telegraf", "write").await;
    let reader = token(cluster, "grafana", "read").await;
    let reads = write("metrics", "", Some(&format!("Token {reader}")));
    soon(&mut Connection::open(addr).await.unwrap(), &reads, 403).await;

    let spellings = spellings(&secret);
    for (url, header) in &spellings {
        let answer = ask(addr, &write("metrics", url, header.as_deref())).await.unwrap();
        assert_eq!(answer.status, 204, "{url} {header:?}: {}", answer.text());
    }
    others_are_refused(addr, &secret, &reader).await;
    statements_need_their_roles(addr, &secret, &reader).await;

    let mut kept = Connection::open(addr).await.unwrap();
    let by_token = write("metrics", "", Some(&format!("Token {secret}")));
    assert_eq!(kept.ask(&by_token).await.unwrap().status, 204);
    let revoked = cluster.quorate(&["token", "revoke", "telegraf"]).await;
    assert_eq!(revoked.code, Some(0), "{}", revoked.stderr);
    soon(&mut kept, &by_token, 401).await;
    for (url, header) in &spellings {
        let answer = ask(addr, &write("metrics", url, header.as_deref())).await.unwrap();
        assert_eq!((answer.status, answer.error().as_str()), (401, WRONG), "{url} {header:?}");
    }
    let log = gateway.log();
    assert!(!log.is_empty(), "nothing was logged, so nothing was looked at");
    for secret in [&base64(&format!("telegraf:{secret}")), &secret, &reader] {
        assert!(!log.contains(secret), "a secret is in the log");
    }
}

/// The ways in which clients send a secret: what they add to the URL, and their header.
fn spellings(secret: &str) -> Vec<(String, Option<String>)> {
    let url = format!("&u=telegraf&p={secret}");
    let basic = format!("Basic {}", base64(&format!("telegraf:{secret}")));
    vec![
        (url.clone(), None),
        // Vector sends an empty token besides.
        (url, Some("Token ".to_owned())),
        (String::new(), Some(format!("Token telegraf:{secret}"))),
        (String::new(), Some(format!("Token {secret}"))),
        (String::new(), Some(format!("Bearer {secret}"))),
        (String::new(), Some(basic)),
    ]
}

async fn others_are_refused(gateway: SocketAddr, secret: &str, reader: &str) {
    let own = format!("Token {secret}");
    let reads = format!("Token {reader}");
    for (what, database, header, status, error) in [
        ("nothing", "metrics", None, 401, Some(NONE)),
        ("an empty token", "metrics", Some("Token "), 401, Some(NONE)),
        ("a wrong one", "metrics", Some("Token wrong"), 401, Some(WRONG)),
        // What Python's influxdb sends unless told otherwise: root:root.
        ("a default", "metrics", Some("Basic cm9vdDpyb290"), 401, None),
        ("a reader's", "metrics", Some(&reads[..]), 403, None),
        ("another database's", "private", Some(&own[..]), 403, None),
    ] {
        let answer = ask(gateway, &write(database, "", header)).await.unwrap();
        assert_eq!(answer.status, status, "{what}: {}", answer.text());
        assert!(error.is_none_or(|error| answer.error() == error), "{what}: {}", answer.text());
        let asks = answer.header("www-authenticate") == Some("Basic realm=\"InfluxDB\"");
        assert_eq!(asks, status == 401, "{what}");
    }
    // Health checks need no credentials.
    for (line, status) in [("GET /ping", 204), ("GET /health", 200)] {
        assert_eq!(ask(gateway, &Request::new(line)).await.unwrap().status, status, "{line}");
    }
}

/// Both tokens are for the database `metrics` alone.
async fn statements_need_their_roles(gateway: SocketAddr, writer: &str, reader: &str) {
    for (text, statuses) in [
        ("SELECT v FROM m; SHOW TAG KEYS", [403, 200]),
        ("SHOW MEASUREMENTS", [403, 200]),
        ("SHOW DATABASES; SHOW RETENTION POLICIES; CREATE DATABASE metrics", [200, 200]),
        ("SELECT v FROM m, private..m", [403, 403]),
        ("SELECT max(v) FROM (SELECT v FROM (SELECT v FROM private.autogen././))", [403, 403]),
        ("SHOW SERIES ON private", [403, 403]),
        ("SHOW FIELD KEYS FROM private..m", [403, 403]),
        ("SELECT v INTO copy FROM m", [403, 403]),
        ("DROP RETENTION POLICY autogen ON metrics", [403, 403]),
        ("DELETE FROM cpu", [403, 403]),
        ("ALTER RETENTION POLICY autogen ON metrics DURATION 1d", [403, 403]),
        ("SHOW DATABASES; DROP DATABASE metrics", [403, 403]),
    ] {
        for (secret, status) in [writer, reader].into_iter().zip(statuses) {
            let request =
                query("POST", text, &format!("&p={secret}")).header("Origin", "http://a.test");
            let answer = ask(gateway, &request).await.unwrap();
            assert_eq!(answer.status, status, "{text}: {}", answer.text());
            assert_eq!(answer.header("access-control-allow-origin"), Some("http://a.test"));
        }
    }
    // A challenge for Basic would open the browser's login dialog.
    let page = query("POST", "SELECT v FROM m", "").header("Origin", "http://localhost");
    let answer = ask(gateway, &page).await.unwrap();
    assert_eq!(answer.header("www-authenticate"), Some("Bearer realm=\"InfluxDB\""));
}

/// Waits until a request on an open connection gets this status, for at most the time that a change
/// of tokens may take.
async fn soon(connection: &mut Connection, request: &Request, status: u16) {
    wait_for("a change of tokens", TOKEN_CHANGE_TIMEOUT, async || {
        let answer = connection.ask(request).await.map_err(|error| error.to_string())?;
        if answer.status == status { Ok(()) } else { Err(format!("still {}", answer.status)) }
    })
    .await;
}

/// Basic credentials are in this.
fn base64(text: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut encoded = String::new();
    for chunk in text.as_bytes().chunks(3) {
        let byte = |at: usize| u32::from(chunk.get(at).copied().unwrap_or(0));
        let bits = (byte(0) << 16) | (byte(1) << 8) | byte(2);
        for digit in 0..4 {
            let value = (bits >> (18 - 6 * digit)) & 63;
            let is_there = digit <= chunk.len();
            encoded.push(if is_there { char::from(DIGITS[value as usize]) } else { '=' });
        }
    }
    encoded
}
