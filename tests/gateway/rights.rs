//! Each route of the gateway is tried by callers with and without the right that it needs. A
//! request that names several databases is tried with the forbidden one first, and last.
//!
//! Invariant: the paths are taken from the gateway's own table of routes, so a new route fails here
//! until it has a case.

use quorate_client::{
    Client,
    admin::{Access, TokenRights},
};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::{change::Change, token::Token};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    ql::{ql, try_ql_in},
};
use serde_json::json;

use super::{
    encoded::{field, sample, snappy},
    http::{Answer, Request, ask},
    queries::query,
};

const ROUTES: &str = include_str!("../../client/gateway/src/server/route.rs");
/// The first user must be an admin.
const CREATE_USERS: &str = "CREATE USER boss WITH PASSWORD 'pw' WITH ALL PRIVILEGES; \
                            CREATE USER app WITH PASSWORD 'pw'";

/// The right that a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Right {
    None,
    Write,
    Read,
    /// The role admin, or the right to read all databases.
    Monitor,
}

fn paths() -> Vec<&'static str> {
    let texts = ROUTES.split('"').skip(1).step_by(2);
    let paths: Vec<_> = texts.filter(|text| text.starts_with('/')).collect();
    assert!(paths.contains(&"/write"), "the table of routes has moved");
    paths
}

/// The right that a path needs, and a request to it for the database `metrics`.
fn case(path: &str) -> (Right, Request) {
    let target = format!("{path}?db=metrics&bucket=metrics");
    let get = Request::new(&format!("GET {target}"));
    let post = Request::new(&format!("POST {target}"));

    match path {
        "/ping" | "/health" | "/ready" => (Right::None, get),
        "/write" | "/api/v2/write" | "/api/v3/write_lp" => (Right::Write, post.body("m v=1")),
        "/api/v1/write" | "/api/v1/prom/write" => {
            (Right::Write, post.body(snappy(&sample(&[("__name__", "up")], 0, 1))))
        }
        "/v1/metrics" => (Right::Write, post.header("Content-Type", "application/json").body("{}")),
        "/query" => (Right::Read, query("GET", "SELECT v FROM m", "")),
        "/api/v1/read" | "/api/v1/prom/read" => (Right::Read, post.body(snappy(&field(1, "")))),
        "/api/usage" => (Right::Read, get),
        "/metrics" | "/api/cluster" | "/debug/vars" => (Right::Monitor, get),
        _ => panic!("the route {path} needs a case"),
    }
}

/// A node with the databases `metrics`, `other` and `seen`.
async fn three_databases(seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated(1, seed).await;
    let client = cluster.client().await;
    ql(&client, "CREATE DATABASE metrics; CREATE DATABASE other; CREATE DATABASE seen").await;
    (cluster, client)
}

async fn start_gateway(client: &Client, config: GatewayConfig) -> Gateway {
    Gateway::start(client.clone(), "127.0.0.1:0".parse().unwrap(), config).await.unwrap()
}

/// Creates a token, and returns its header `Authorization`.
async fn token(client: &Client, name: &str, rights: TokenRights) -> String {
    let secret = client.admin().create_token(name, &rights).await.unwrap();
    format!("Token {}", secret.reveal())
}

async fn send(gateway: &Gateway, request: Request, authorization: &str) -> Answer {
    ask(gateway.addr(), &request.header("Authorization", authorization)).await.unwrap()
}

fn is_denied(answer: &Answer) -> bool {
    matches!(answer.status, 401 | 403)
}

#[test]
fn every_route_serves_only_the_tokens_that_have_its_right() {
    simulated(async {
        let (cluster, client) = three_databases(6531).await;
        let none = TokenRights::default;
        let mut callers = Vec::new();
        for (name, rights, held) in [
            ("reader", none().database("metrics", Access::READ), &[Right::Read][..]),
            ("writer", none().database("metrics", Access::WRITE), &[Right::Write]),
            ("stranger", none().database("other", Access::ALL), &[]),
            ("all-reader", none().all(Access::READ), &[Right::Read, Right::Monitor]),
            ("all-writer", none().all(Access::WRITE), &[Right::Write]),
            ("admin", none().admin(true), &[Right::Read, Right::Write, Right::Monitor]),
        ] {
            callers.push((name, token(&client, name, rights).await, held));
        }
        callers.push(("unknown", "Token wrong".to_owned(), &[]));
        let gateway = start_gateway(&client, GatewayConfig::default()).await;

        for path in paths() {
            let (needed, request) = case(path);
            let anonymous = ask(gateway.addr(), &request).await.unwrap();
            assert_eq!(is_denied(&anonymous), needed != Right::None, "{path} without a token");

            for (name, authorization, held) in &callers {
                let answer = send(&gateway, request.clone(), authorization).await;
                let is_allowed = needed == Right::None || held.contains(&needed);
                assert_eq!(!is_denied(&answer), is_allowed, "{name} at {path}: {}", answer.text());
            }
        }

        // The usage names only readable databases, and names tokens only to a monitor.
        for (name, authorization, held) in &callers {
            if held.contains(&Right::Read) {
                let usage = send(&gateway, case("/api/usage").1, authorization).await.json();
                let is_monitor = held.contains(&Right::Monitor);
                assert_eq!(usage["tokens"].is_array(), is_monitor, "{name}: {usage}");
                assert_eq!(usage["databases"] != json!(["metrics"]), is_monitor, "{name}: {usage}");
            }
        }

        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn no_route_of_an_open_gateway_shows_data_or_the_cluster_to_a_foreign_page() {
    simulated(async {
        let (cluster, client) = three_databases(6532).await;
        let config = GatewayConfig { open: true, ..GatewayConfig::default() };
        let gateway = start_gateway(&client, config).await;

        // The metrics are those of the gateway's own process.
        for path in paths().into_iter().filter(|path| *path != "/metrics") {
            let (needed, request) = case(path);
            let answer = ask(gateway.addr(), &request.header("Origin", "http://a.test")).await;
            let shows = matches!(needed, Right::Read | Right::Monitor);
            assert_eq!(is_denied(&answer.unwrap()), shows, "{path}");
        }

        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn one_forbidden_database_refuses_a_whole_query_wherever_it_stands() {
    simulated(async {
        let (cluster, client) = three_databases(6533).await;
        ql(&client, &format!("CREATE DATABASE closed; {CREATE_USERS}")).await;
        ql(&client, "GRANT ALL ON metrics TO app; GRANT READ ON seen TO app").await;
        let gateway = start_gateway(&client, GatewayConfig::default()).await;
        let status = async |text: &str| {
            ask(gateway.addr(), &query("POST", text, "&u=app&p=pw")).await.unwrap().status
        };

        let pairs = [
            "SELECT v FROM {1}..m; SELECT v FROM {2}..m",
            "SELECT v FROM {1}..m, {2}..m",
            "SELECT v FROM (SELECT v FROM {1}..m), (SELECT v FROM {2}..m)",
            "SELECT v INTO n FROM {1}..m, {2}..m",
            "EXPLAIN ANALYZE SELECT v FROM {1}..m, {2}..m",
            "SHOW TAG KEYS FROM {1}..m, {2}..m",
            "SHOW MEASUREMENTS ON {1}.*; SHOW MEASUREMENTS ON {2}.*",
            "CREATE DATABASE {1}; CREATE DATABASE {2}",
            "CREATE CONTINUOUS QUERY q ON metrics BEGIN \
             SELECT sum(v) INTO n FROM {1}..m, {2}..m GROUP BY time(1h) END",
        ];
        for pair in pairs {
            let text = |first: &str, last: &str| pair.replace("{1}", first).replace("{2}", last);

            // Needs are checked in the order of their names, so these lie on both sides.
            for forbidden in ["closed", "other"] {
                for text in [text(forbidden, "metrics"), text("metrics", forbidden)] {
                    assert_eq!(status(&text).await, 403, "{text}");
                }
            }
            assert_eq!(status(&text("seen", "metrics")).await, 200, "{pair}");
        }

        for text in [
            "SELECT v INTO seen..n FROM m",
            "CREATE CONTINUOUS QUERY r ON metrics BEGIN \
             SELECT sum(v) INTO seen..n FROM m GROUP BY time(1h) END",
        ] {
            assert_eq!(status(text).await, 403, "{text}");
        }

        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn the_right_to_write_neither_deletes_nor_shows_measurements() {
    simulated(async {
        let (cluster, client) = three_databases(6534).await;
        ql(&client, CREATE_USERS).await;
        ql(&client, "GRANT WRITE ON metrics TO app; GRANT READ ON seen TO app").await;
        let gateway = start_gateway(&client, GatewayConfig::default()).await;
        let send = async |request: Request| ask(gateway.addr(), &request).await.unwrap();
        let run = async |text: &str| send(query("POST", text, "&u=app&p=pw")).await;
        let write = Request::new("POST /write?db=metrics&u=app&p=pw").body("hidden v=1");
        assert_eq!(send(write).await.status, 204);

        for text in ["DELETE FROM hidden", "DROP SERIES FROM hidden"] {
            assert_eq!(run(text).await.status, 403, "{text}");
        }
        let listed = run("SHOW MEASUREMENTS ON *.*").await;
        assert!(listed.status == 200 && !listed.text().contains("hidden"), "{}", listed.text());
        let kept = try_ql_in(&client, "metrics", "SHOW MEASUREMENTS").await.unwrap();
        assert!(kept.contains("hidden"), "{kept}");

        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn a_password_keeps_the_gateways_closed_and_a_former_admin_reads_nothing() {
    simulated(async {
        let (cluster, client) = three_databases(6535).await;
        ql(&client, CREATE_USERS).await;
        ql(&client, "GRANT ALL PRIVILEGES TO app; REVOKE ALL PRIVILEGES FROM app").await;
        assert!(client.admin().open_gateways().await.is_err());

        let gateway = start_gateway(&client, GatewayConfig::default()).await;
        for (login, status) in [("", 401), ("&u=app&p=pw", 403), ("&u=boss&p=pw", 200)] {
            let answer = ask(gateway.addr(), &query("GET", "SELECT v FROM m", login)).await;
            assert_eq!(answer.unwrap().status, status, "{login}");
        }

        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn no_token_takes_the_name_of_the_lock() {
    simulated(async {
        let (cluster, client) = three_databases(6536).await;
        let Token { name, all, .. } = Token::lock();
        let databases = Vec::new();
        let change = Change::CreateToken { name, hash: [1; 32], admin: false, all, databases };
        let refusal = client.admin().change_metadata(change).await.unwrap_err();
        assert!(refusal.to_string().contains("reserved"), "{refusal}");
        cluster.finish().await;
    });
}
