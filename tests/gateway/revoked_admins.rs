//! An admin who was locked out changes nothing through a gateway that has not heard of it yet.

use std::time::Duration;

use quorate_client::admin::TokenRights;
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_tests::harness::{
    cluster::{Cluster, host},
    limit::simulated,
    ql::ql,
};
use tokio::time::sleep;

use super::{http::ask, queries::query};

#[test]
fn a_gateway_that_was_cut_off_makes_no_admin_for_a_revoked_token_or_a_demoted_user() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6440).await;
        let client = cluster.client().await;
        ql(&client, "CREATE USER boss WITH PASSWORD 'pw' WITH ALL PRIVILEGES").await;
        let secret =
            client.admin().create_token("old", &TokenRights::default().admin(true)).await.unwrap();
        let gate = cluster.client().await;
        let here = "127.0.0.1:0".parse().unwrap();
        let gateway = Gateway::start(gate, here, GatewayConfig::default()).await.unwrap();
        let logins = ["&u=boss&p=pw".to_owned(), format!("&u=any&p={}", secret.reveal())];
        let create = async |name: &str, login: &str| {
            let text = format!("CREATE USER {name} WITH PASSWORD '' WITH ALL PRIVILEGES");
            ask(gateway.addr(), &query("POST", &text, login)).await.unwrap().status
        };
        for login in &logins {
            assert_eq!(create("early", login).await, 200);
        }

        cluster.net().partition(cluster.last_client_host(), host(cluster.ids()[0]));
        client.admin().revoke_token("old").await.unwrap();
        ql(&client, "REVOKE ALL PRIVILEGES FROM boss").await;
        let heal = async {
            sleep(Duration::from_secs(1)).await;
            cluster.net().heal_all();
        };
        let (user, token, ()) =
            tokio::join!(create("late", &logins[0]), create("late", &logins[1]), heal);
        assert_eq!((user, token), (401, 401));
        assert!(!ql(&client, "SHOW USERS").await.contains("late"));
        drop(gateway);
        cluster.finish().await;
    });
}

#[test]
fn a_gateway_that_was_cut_off_deletes_nothing_with_a_right_that_has_ended() {
    let users = "CREATE USER boss WITH PASSWORD 'pw' WITH ALL PRIVILEGES";
    let with_app =
        format!("{users}; CREATE USER app WITH PASSWORD 'pw'; GRANT ALL ON metrics TO app");
    for (before, login, lockout, refusal) in [
        (&with_app[..], "&u=app&p=pw", "REVOKE WRITE ON metrics FROM app", 403),
        (users, "&u=boss&p=pw", "SET PASSWORD FOR boss = 'new'", 401),
        // The first password ends the access of local programs.
        ("SHOW DATABASES", "", users, 401),
    ] {
        simulated(async {
            let mut cluster = Cluster::simulated(1, 6442).await;
            let client = cluster.client().await;
            ql(&client, &format!("CREATE DATABASE metrics; {before}")).await;
            let gate = cluster.client().await;
            let here = "127.0.0.1:0".parse().unwrap();
            let gateway = Gateway::start(gate, here, GatewayConfig::default()).await.unwrap();
            let request = query("POST", "DELETE FROM m", login);
            let delete = async || ask(gateway.addr(), &request).await.unwrap().status;
            assert_eq!(delete().await, 200, "{lockout}");

            cluster.net().partition(cluster.last_client_host(), host(cluster.ids()[0]));
            ql(&client, lockout).await;
            let heal = async {
                sleep(Duration::from_secs(1)).await;
                cluster.net().heal_all();
            };
            let (status, ()) = tokio::join!(delete(), heal);
            assert_eq!(status, refusal, "{lockout}");
            drop(gateway);
            cluster.finish().await;
        });
    }
}

#[test]
fn a_node_that_is_cut_off_from_the_others_does_not_keep_a_revocation_from_a_gateway() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6441).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        let rights = TokenRights::default().admin(true);
        let secret = client.admin().create_token("old", &rights).await.unwrap();
        let gate = cluster.client().await;
        let here = "127.0.0.1:0".parse().unwrap();
        let gateway = Gateway::start(gate, here, GatewayConfig::default()).await.unwrap();
        let request = query("GET", "SHOW DATABASES", &format!("&u=any&p={}", secret.reveal()));
        assert_eq!(ask(gateway.addr(), &request).await.unwrap().status, 200);

        // The gateway asks the first node first, and still reaches it.
        for other in &ids[1..] {
            cluster.net().partition(host(ids[0]), host(*other));
        }
        sleep(Duration::from_secs(15)).await;
        client.admin().revoke_token("old").await.unwrap();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(ask(gateway.addr(), &request).await.unwrap().status, 401);
        cluster.net().heal_all();
        drop(gateway);
        cluster.finish().await;
    });
}
