//! A gateway accepts logins only while a majority of the nodes confirms that they are current.

use std::time::Duration;

use quorate_client::{Client, admin::TokenRights};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::{Cluster, host},
    limit::simulated,
    load::EPOCH,
    observe::{create_database, wait_until},
    ql::{put, ql},
};
use tokio::time::sleep;

use super::{
    downsampling::pass,
    http::{Answer, Request, ask},
    queries::query,
};

/// The node that loses the others.
const ALONE: NodeId = NodeId(3);
const OTHERS: [NodeId; 2] = [NodeId(1), NodeId(2)];

/// A cluster with a point in `metrics` on every node, its client, and the secret of the token
/// `former`.
async fn start(nodes: u32, seed: u64) -> (Cluster, Client, String) {
    let mut cluster = Cluster::simulated(nodes.into(), seed).await;
    let client = cluster.client().await;
    create_database(&client, "metrics", nodes).await;
    put(&client, "default", &format!("m v=5000 {}", EPOCH / 1_000_000_000)).await.unwrap();

    let rights = TokenRights::default().admin(true);
    let secret = client.admin().create_token("former", &rights).await.unwrap();
    pass(2).await;
    (cluster, client, secret.reveal().to_owned())
}

async fn serve(client: Client, config: GatewayConfig) -> Gateway {
    Gateway::start(client, "127.0.0.1:0".parse().unwrap(), config).await.unwrap()
}

fn trusting() -> GatewayConfig {
    GatewayConfig { trust_unconfirmed_logins: true, ..GatewayConfig::default() }
}

/// Reads the point from a single replica, which needs no majority.
async fn read(gateway: &Gateway, user: &str, secret: &str) -> Answer {
    let more = format!("&consistency=one&u={user}&p={secret}");
    ask(gateway.addr(), &query("GET", "SELECT v FROM m", &more)).await.unwrap()
}

async fn can_read(gateway: &Gateway, secret: &str) -> bool {
    read(gateway, "any", secret).await.text().contains("5000")
}

async fn status(gateway: &Gateway, line: &str) -> u16 {
    ask(gateway.addr(), &Request::new(line)).await.unwrap().status
}

#[test]
fn a_gateway_that_is_cut_off_accepts_a_revoked_login_for_a_minute_at_most() {
    simulated(async {
        let (mut cluster, client, secret) = start(3, 14_901).await;
        ql(&client, "CREATE USER boss WITH PASSWORD 'pw' WITH ALL PRIVILEGES").await;

        let open_config = GatewayConfig { open: true, ..GatewayConfig::default() };
        let open = serve(cluster.gateway(ALONE), open_config).await;
        let trusting = serve(cluster.gateway(ALONE), trusting()).await;
        let hosted = serve(cluster.gateway(ALONE), GatewayConfig::default()).await;
        let separate = serve(cluster.client().await, GatewayConfig::default()).await;
        assert_eq!(read(&hosted, "boss", "pw").await.status, 200);

        for other in OTHERS {
            cluster.net().partition(host(other), host(ALONE));
            cluster.net().partition(host(other), cluster.last_client_host());
        }

        // No request asks a majority, so a short outage costs none.
        pass(30).await;
        assert!(can_read(&hosted, &secret).await && can_read(&separate, &secret).await);
        client.admin().revoke_token("former").await.unwrap();

        pass(30).await;
        for gateway in [&hosted, &separate] {
            let refusal = read(gateway, "any", &secret).await;
            assert_eq!(refusal.status, 503, "{}", refusal.text());
            assert!(refusal.text().contains("trust_unconfirmed_logins"), "{}", refusal.text());
        }
        assert_eq!(read(&hosted, "boss", "pw").await.status, 503);

        for endpoint in [
            "POST /write",
            "POST /api/v2/write",
            "POST /api/v3/write_lp",
            "POST /api/v1/write",
            "POST /v1/metrics",
            "POST /api/v1/read",
            "GET /metrics",
            "GET /debug/vars",
            "GET /api/cluster",
            "GET /api/usage",
        ] {
            let line = format!("{endpoint}?db=metrics&consistency=one&u=any&p={secret}");
            assert_eq!(status(&hosted, &line).await, 503, "{endpoint}");
        }
        assert_eq!(status(&hosted, "GET /ping").await, 204);
        assert_eq!(status(&hosted, "GET /ready").await, 200);
        assert!(can_read(&open, "").await && can_read(&trusting, &secret).await);

        cluster.net().heal_all();
        for gateway in [&hosted, &separate] {
            wait_until("a confirmation", async || {
                let status = read(gateway, "any", &secret).await.status;
                assert_ne!(status, 200);
                status == 401
            })
            .await;
        }
        assert_eq!(read(&hosted, "boss", "pw").await.status, 200);

        drop((open, trusting, hosted, separate));
        cluster.finish().await;
    });
}

/// Timers stand still while a machine is suspended, so only its wall clock shows the pause.
#[test]
fn the_time_of_a_suspend_counts_and_costs_a_connected_gateway_no_request() {
    const HOUR_MS: i64 = 3_600_000;

    simulated(async {
        let (mut cluster, client, secret) = start(3, 14_911).await;
        let gateway = serve(cluster.client().await, GatewayConfig::default()).await;
        let machine = cluster.last_client_host();

        cluster.set_client_clock(machine, HOUR_MS);
        assert!(can_read(&gateway, &secret).await);

        for other in OTHERS {
            cluster.net().partition(host(other), machine);
            cluster.net().partition(host(other), host(ALONE));
        }
        let revoke = async || client.admin().revoke_token("former").await.is_ok();
        wait_until("the revocation", revoke).await;
        assert!(can_read(&gateway, &secret).await);

        cluster.set_client_clock(machine, 2 * HOUR_MS);
        let refusal = read(&gateway, "any", &secret).await;
        assert_eq!(refusal.status, 503, "{}", refusal.text());

        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn a_gateway_that_starts_without_a_majority_accepts_no_login_until_it_has_one() {
    simulated(async {
        let (mut cluster, client, secret) = start(3, 14_902).await;
        cluster.stop(ALONE).await;
        let revoke = async || client.admin().revoke_token("former").await.is_ok();
        wait_until("the revocation", revoke).await;
        for other in OTHERS {
            cluster.stop(other).await;
        }

        cluster.restart(ALONE).await;
        let at_level_any = GatewayConfig { consistency: "any".parse().unwrap(), ..trusting() };
        let strict = GatewayConfig { trust_unconfirmed_logins: false, ..at_level_any.clone() };
        let trusting = serve(cluster.gateway(ALONE), at_level_any).await;
        let gateway = serve(cluster.gateway(ALONE), strict).await;
        for _ in 0..5 {
            assert_eq!(read(&gateway, "any", &secret).await.status, 503);
            pass(10).await;
        }
        assert!(can_read(&trusting, &secret).await);

        // A load balancer must learn that this gateway stores nothing.
        assert_eq!(status(&gateway, "GET /health").await, 503);
        assert_eq!(status(&trusting, "GET /health").await, 200);

        cluster.restart(OTHERS[0]).await;
        wait_until("a confirmation", async || {
            let status = read(&gateway, "any", &secret).await.status;
            assert_ne!(status, 200);
            status == 401
        })
        .await;

        drop((trusting, gateway));
        cluster.finish().await;
    });
}

#[test]
fn a_request_waits_for_a_confirmation_that_is_about_to_come() {
    simulated(async {
        let (mut cluster, _, secret) = start(1, 14_903).await;
        let gate = cluster.client().await;
        let gate_host = cluster.last_client_host();
        let gateway = serve(gate.clone(), GatewayConfig::default()).await;
        assert!(can_read(&gateway, &secret).await, "the first request is served");

        // Confirmations do not count as calls, so the idle gateway ends up dialling once a minute.
        cluster.net().partition(gate_host, host(NodeId(1)));
        pass(330).await;
        cluster.net().heal_all();
        pass(15).await;
        assert!(gate.admin().connected_nodes().is_empty());
        assert!(can_read(&gateway, &secret).await);

        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn elections_and_a_full_disk_cost_no_request() {
    let keep_reading = async |gateway: &Gateway, secret: &str| {
        for _ in 0..50 {
            assert!(can_read(gateway, secret).await);
            sleep(Duration::from_millis(1_500)).await;
        }
    };

    simulated(async {
        let (mut cluster, _, secret) = start(3, 14_904).await;
        let gateway = serve(cluster.client().await, GatewayConfig::default()).await;
        let leads = |node: &NodeId| cluster.node(*node).leads().is_some();
        let leader = cluster.ids().into_iter().find(leads).unwrap();
        cluster.stop(leader).await;
        keep_reading(&gateway, &secret).await;
        drop(gateway);
        cluster.finish().await;
    });

    simulated(async {
        let (mut cluster, client, secret) = start(1, 14_905).await;
        let only = NodeId(1);
        let gateway = serve(cluster.gateway(only), GatewayConfig::default()).await;
        cluster.disk(only).set_room(Some(0));
        let _ = put(&client, "default", "m new=1 2").await;
        keep_reading(&gateway, &secret).await;
        cluster.disk(only).set_room(None);
        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn a_list_without_a_majority_names_the_level_at_which_it_works() {
    simulated(async {
        let (mut cluster, _client, _) = start(3, 14_911).await;
        let config = GatewayConfig { open: true, ..GatewayConfig::default() };
        let open = serve(cluster.gateway(ALONE), config).await;
        pass(2).await;
        for other in OTHERS {
            cluster.net().partition(host(other), host(ALONE));
        }
        pass(10).await;

        for list in ["DATABASES", "RETENTION POLICIES", "USERS", "SHARDS"] {
            let text = format!("SHOW {list}");
            let refusal = ask(open.addr(), &query("GET", &text, "")).await.unwrap();
            assert_eq!(refusal.status, 503, "{text}");
            assert!(refusal.text().contains("consistency=one"), "{text}: {}", refusal.text());

            let listed = ask(open.addr(), &query("GET", &text, "&consistency=one")).await.unwrap();
            assert_eq!(listed.status, 200, "{text}: {}", listed.text());
        }
    });
}
