//! Each policy has its own fields and types, also in a cluster whose policies have shared them.
//!
//! Invariant: no stored value may become unreadable while the lists are separated.

use std::time::Duration;

use quorate_client::Client;
use quorate_protocol::hello::MINOR;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{create_database, wait_healthy, wait_until},
    ql::{notices, put, ql, try_ql},
};
use tokio::time::sleep;

const LONG: &str = "CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 3";

async fn fields(client: &Client) -> [String; 2] {
    [
        ql(client, "SHOW FIELD KEYS FROM \"default\".m").await,
        ql(client, "SHOW FIELD KEYS FROM long.m").await,
    ]
}

#[test]
fn a_name_has_a_type_in_each_policy_until_the_field_is_dropped() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 5104).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        put(&client, "default", "m,host=a n=1i 1\nm,host=a n=2i 2").await.unwrap();
        ql(&client, LONG).await;
        ql(&client, "SELECT mean(n) AS n, count(n) AS host INTO long.m FROM m").await;
        assert_eq!(fields(&client).await, ["n integer", "host integer\nn float"]);
        assert_eq!(
            ql(&client, "SELECT * FROM m WHERE host = 'a'; SELECT * FROM long.m").await,
            "1 a 1\n2 a 2\n0 2 1.5"
        );
        assert!(put(&client, "long", "m n=3i 3").await.unwrap_err().contains("float"));

        client.admin().drop_field("metrics", "m", "n").await.unwrap();
        put(&client, "long", "m n=true 3").await.unwrap();
        assert_eq!(fields(&client).await, ["", "host integer\nn boolean"]);
        assert_eq!(ql(&client, "SELECT n FROM long.m").await, "3 true");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn shared_fields_are_separated_once_all_members_are_upgraded_and_have_searched() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 5105).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        let restart = async |cluster: &mut Cluster, id, minor| {
            cluster.stop(id).await;
            cluster.set_minor(id, minor);
            cluster.restart(id).await;
        };
        restart(&mut cluster, ids[2], 3).await;
        wait_healthy(&client, &ids).await;
        create_database(&client, "metrics", 3).await;
        ql(&client, LONG).await;
        put(&client, "default", "m n=1i 1").await.unwrap();
        put(&client, "long", "m mean=1.5 1").await.unwrap();
        assert!(put(&client, "long", "m n=1.5 1").await.is_err());
        for text in
            ["CREATE DATABASE \"a b\"", "CREATE USER a WITH PASSWORD 'a' WITH ALL PRIVILEGES"]
        {
            assert!(try_ql(&client, text).await.is_err(), "{text}");
        }
        assert_eq!(fields(&client).await, ["mean float\nn integer"; 2]);

        restart(&mut cluster, ids[2], MINOR).await;
        wait_until("the inventory", async || !client.map().schemas.is_empty()).await;
        cluster.kill(ids[0]);
        cluster.bury(ids[0]).await;
        wait_until("a write", async || put(&client, "long", "m late=true 2").await.is_ok()).await;
        sleep(Duration::from_secs(320)).await;
        assert!(notices(&client, "field_inventory").await.contains("waits for node"));
        assert_eq!(ql(&client, "SELECT mean, late FROM long.m").await, "1 1.5 -\n2 - true");

        let early = client.admin().drop_field_in_policy("metrics", "long", "m", "n").await;
        assert!(early.unwrap_err().to_string().contains("has not yet separated the fields"));

        cluster.restart(ids[0]).await;
        wait_until("the end of the inventory", async || {
            client.map().schemas.iter().all(|schema| schema.inventory.is_none())
        })
        .await;
        assert_eq!(fields(&client).await, ["n integer", "late boolean\nmean float"]);
        put(&client, "long", "m n=1.5 1").await.unwrap();
        assert_eq!(ql(&client, "SELECT n FROM m; SELECT n FROM long.m").await, "1 1\n1 1.5");
        cluster.finish().await;
    });
}
