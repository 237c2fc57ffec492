//! A node takes as many connections and handshakes as the specification says, and refuses the next
//! one.
//!
//! Invariant: each case spreads its load over so many addresses and certificates that only its own
//! limit applies.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_client::{
    Client,
    transport::connection::{ConnectError, Dialer},
};
use quorate_node::config::NodeConfig;
use quorate_protocol::{code::Close, id::NodeId, message::Ping};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::{simulated, soak_or},
    observe::{TIME_LIMIT, create_database, wait_healthy, wait_until},
};
use tokio::time::{Instant, sleep};

use super::{
    notices::expect_notice,
    peers::{NODE, Scene, WITH_GATEWAY, works},
};

/// QUIC cannot say more when it refuses a handshake. The node's log and metrics name the setting.
const AT_ITS_LIMIT: &str = "at its limit of connections";

fn check_refusal(error: &ConnectError, told: &str) {
    let is_refused = matches!(error, ConnectError::Refused { code: Close::Overloaded, .. });
    assert!(is_refused && error.retryable() && error.to_string().contains(told), "{error}");
}

async fn dial(scene: &Scene, dialer: &Dialer) -> Result<(), ConnectError> {
    dialer.dial(&scene.cluster.seeds()[0], NODE).await.map(drop)
}

/// Opens `most` connections, from so many hosts and with so many certificates. `told` is the
/// setting that refuses the next one.
async fn connections(scene: Scene, most: usize, hosts: usize, certificates: usize, told: &str) {
    let certificate = |n| scene.cluster.application_credentials(&format!("app{n}"));
    let dialer = |n| scene.dialer(n % hosts, certificate(n % certificates));
    let dialers: Vec<_> = (0..hosts.max(certificates)).map(dialer).collect();
    let node = &scene.cluster.seeds()[0];
    let mut open = Vec::new();
    let mut turns = dialers.iter().cycle();
    while open.len() < most {
        let dials = turns.by_ref().take(hosts.min(most - open.len()));
        let dialled = join_all(dials.map(|dialer| dialer.dial(node, NODE))).await;
        open.extend(dialled.into_iter().map(Result::unwrap));
        // This keeps each address within its rate of handshakes.
        sleep(Duration::from_millis(20)).await;
    }
    check_refusal(&dial(&scene, &dialers[0]).await.unwrap_err(), told);
    expect_notice(&scene.client, "limit_connections", &["100 % full", told]).await;
    works(&scene.client).await;

    // An admin and a node still get in, even from the same address.
    for credentials in [scene.certificate(0), scene.cluster.node_credentials("n2")] {
        dial(&scene, &scene.dialer(0, credentials)).await.unwrap();
    }

    let ping = Ping {};
    let deadline = Instant::now() + TIME_LIMIT;
    let pings = open.iter().map(|connection| connection.request(&ping, Bytes::new(), deadline));
    assert!(join_all(pings).await.iter().all(Result::is_ok));
    open.pop().unwrap().close(Close::Done, "");
    wait_until("a free place", async || dial(&scene, &dialers[0]).await.is_ok()).await;
    drop(open);
    expect_notice(&scene.client, "limit_connections", &[]).await;
    scene.finish().await;
}

#[test]
#[ignore = "slow"]
fn a_certificate_has_256_connections() {
    simulated(async {
        let scene = Scene::start(WITH_GATEWAY, |_| {}).await;
        connections(scene, 256, 8, 1, "peer_connections").await;
    });
}

#[test]
#[ignore = "slow"]
fn an_address_has_512_connections() {
    simulated(async {
        connections(Scene::start(WITH_GATEWAY, |_| {}).await, 512, 1, 4, "address_connections")
            .await;
    });
}

#[test]
fn a_node_has_4096_connections() {
    simulated(async {
        let part = soak_or(32, 1);
        let lower = move |config: &mut NodeConfig| config.transport.max_connections /= part;
        let scene = Scene::start(WITH_GATEWAY, lower).await;
        let most = 4_096 / part as usize - scene.used("connections");
        connections(scene, most, 32, 32, "max_connections").await;
    });
}

#[test]
fn clients_at_the_limit_do_not_lock_a_restarted_node_out() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.transport.max_connections = 8);
        let mut cluster = Cluster::simulated_with(plan, 6_701).await;
        let restarted = NodeId(3);

        // Some applications get no connection, and keep dialling.
        let mut applications = Vec::new();
        for _ in 0..10 {
            let builder = Client::builder().seeds(cluster.seeds()).env(cluster.client_env());
            let credentials = cluster.application_credentials("app");
            applications.push(builder.credentials(credentials).connect_lazy().unwrap());
            sleep(Duration::from_millis(100)).await;
        }
        let connected = || {
            applications
                .iter()
                .filter(|client| client.admin().connected_nodes().contains(&NODE))
                .count()
        };
        let before = connected();
        assert!(before < 8, "{before}");

        cluster.stop(restarted).await;
        wait_until("a client in the node's place", async || connected() > before).await;
        cluster.restart(restarted).await;

        let admin = cluster.client().await;
        wait_healthy(&admin, &cluster.ids()).await;
        create_database(&admin, "metrics", 3).await;
        works(&cluster.gateway(restarted)).await;

        for application in applications {
            application.close().await;
        }
        cluster.finish().await;
    });
}

/// An address has 64 handshakes that have not proved it, and 64 that have.
#[test]
fn a_node_has_256_handshakes_in_progress_and_an_address_twice_64() {
    for (most, hosts) in [(256, 8), (2 * 64, 1)] {
        simulated(async {
            let scene = Scene::start(WITH_GATEWAY, |_| {}).await;
            let certificates = [0, 1].map(|number| scene.certificate(number));
            let knocks = (0..most).map(|n| scene.knock(n % hosts, &certificates[n % 2]));
            let begun = join_all(knocks).await;
            assert_eq!(scene.used("handshakes"), most);
            let [same, other] = [0, hosts].map(|host| scene.dialer(host, scene.certificate(2)));
            check_refusal(&dial(&scene, &same).await.unwrap_err(), AT_ITS_LIMIT);
            assert_eq!(dial(&scene, &other).await.is_ok(), hosts == 1);
            works(&scene.client).await;
            drop(begun);
            sleep(Duration::from_millis(20)).await;
            dial(&scene, &same).await.unwrap();
            scene.finish().await;
        });
    }
}

/// Four seconds' worth may begin at once.
#[test]
#[ignore = "slow"]
fn an_address_begins_50_handshakes_a_second() {
    simulated(async {
        let scene = Scene::start(WITH_GATEWAY, |_| {}).await;
        let rate = 50.0;
        let [dialer, other] = [0, 1].map(|host| scene.dialer(host, scene.certificate(0)));
        // The first handshake proves the address, and those before that proof count separately.
        dial(&scene, &dialer).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let begun = Instant::now();
        let mut came = 0.0;
        for seconds in [4.0, 5.0] {
            let refusal = loop {
                match dial(&scene, &dialer).await {
                    Ok(()) => came += 1.0,
                    Err(error) => break error,
                }
            };
            check_refusal(&refusal, AT_ITS_LIMIT);
            // A few more have no token for their address yet, and count among the others.
            let allowed = rate * seconds..=rate * (4.2 + begun.elapsed().as_secs_f64());
            assert!(allowed.contains(&came), "{came} of {allowed:?}");
            dial(&scene, &other).await.unwrap();
            works(&scene.client).await;
            sleep(Duration::from_secs(1)).await;
        }
        scene.finish().await;
    });
}
