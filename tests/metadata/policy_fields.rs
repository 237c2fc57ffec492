//! Each policy has its own fields and types, also in a cluster whose policies have shared them.
//!
//! Invariant: no stored value may become unreadable while the lists are separated.

use std::{sync::Arc, time::Duration};

use quorate_client::{Client, transport::connection::Connection};
use quorate_protocol::{
    change::{Change, Outcome, PolicySpec},
    id::MetaIndex,
    message::Propose,
};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{TIME_LIMIT, create_database, leader, wait_until},
    ql::{notices, put, ql},
    raw::Raw,
};
use tokio::time::{Instant, sleep};

const WEEK: u64 = 7 * 86_400_000_000_000;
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

/// Adds the policy `long` as an old log does. A leader appends a forwarded command as it is,
/// without separating the fields first.
async fn create_shared_policy(leader: &Arc<Connection>, database: &str) {
    let policy =
        PolicySpec { name: "long".to_owned(), duration: 0, group_duration: WEEK, replication: 3 };
    let change = Change::CreatePolicy { database: database.to_owned(), policy, default: false };
    let request = Propose { deadline_ms: 5_000, forwarded: true, after: MetaIndex(u64::MAX) };
    let deadline = Instant::now() + TIME_LIMIT;
    let answer = leader.exchange(&request, change.encode().unwrap(), deadline, 1 << 20).await;
    assert_eq!(answer.unwrap().0.outcome, Outcome::Done);
}

#[test]
#[ignore = "slow"]
fn shared_fields_are_separated_once_all_members_have_searched() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 5105).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        let member = Raw::new(cluster.client_env(), cluster.node_credentials("n1"));
        let leading = member.connect(&client.map(), leader(&client, &ids).await).await;

        // The leader pauses for a second after it has separated the fields of a database. That is
        // the time in which the policies of the next one can share theirs.
        create_database(&client, "first", 3).await;
        create_shared_policy(&leading, "first").await;
        wait_until("a separation", async || !client.map().schemas.is_empty()).await;
        client.admin().drop_database("first").await.unwrap();
        create_database(&client, "metrics", 3).await;
        create_shared_policy(&leading, "metrics").await;
        client.current_map(TIME_LIMIT).await.unwrap();
        put(&client, "default", "m n=1i 1").await.unwrap();
        put(&client, "long", "m mean=1.5 1").await.unwrap();
        assert!(put(&client, "long", "m n=1.5 1").await.is_err());

        assert_eq!(fields(&client).await, ["mean float\nn integer"; 2]);
        assert!(client.map().schemas.is_empty(), "the set-up was too slow");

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
