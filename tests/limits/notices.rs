//! A limit that fills raises a notice at 80 %, and the way out that the notice names works.
//!
//! Invariant: each test sees both sides of its threshold. The unit tests of the state machine have
//! the limits that take thousands of commands.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_client::{Client, admin::DeleteQuery};
use quorate_protocol::{
    code::Code,
    id::{FieldId, NodeId},
    select::Condition,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    observe::{TIME_LIMIT, create_database},
    ql::{notices, put, ql},
};
use tokio::time::sleep;

/// Checks that the notice of a kind has these words, or that there is none if there are no words.
pub async fn expect_notice(client: &Client, kind: &str, words: &[&str]) {
    sleep(Duration::from_secs(11)).await;
    let text = notices(client, kind).await;
    let has_words = words.iter().all(|word| text.contains(word));
    assert!(has_words && text.is_empty() == words.is_empty(), "{kind}: {words:?} in {text:?}");
}

async fn start(seed: u64) -> (Cluster, Client) {
    let plan = Plan::of(1).configured(|_, config| config.shard.max_series_per_database = 10);
    let mut cluster = Cluster::simulated_with(plan, seed).await;
    let client = cluster.client().await;
    create_database(&client, "metrics", 1).await;
    (cluster, client)
}

#[test]
fn a_database_that_is_full_of_deletions_leaves_the_others_a_reserve() {
    simulated(async {
        let (cluster, client) = start(7341).await;
        create_database(&client, "other", 1).await;

        // Each record weighs a little under 1 MiB.
        let long = Condition::tag("host", "x".repeat(1_040_000));
        let delete = async |database: &str, from: i64, to: i64| {
            let query = DeleteQuery::all(database).condition(long.clone()).range(from..to);
            client.admin().delete(&query).await
        };

        for n in 0..16 {
            match n {
                12 => expect_notice(&client, "limit_deletions", &[]).await,
                13 => {
                    expect_notice(
                        &client,
                        "limit_deletions",
                        &["80 %", "deletions metrics", "wider"],
                    )
                    .await
                }
                _ => {}
            }
            delete("metrics", n, n + 1).await.unwrap();
        }
        assert_eq!(delete("metrics", 16, 17).await.unwrap_err().code(), Code::LimitExceeded);

        for n in 0..8 {
            delete("other", n, n + 1).await.unwrap();
        }
        let refusal = delete("other", 8, 9).await.unwrap_err().to_string();
        assert!(refusal.contains("the cluster has reached its limit of 24 MiB"), "{refusal}");

        delete("metrics", 0, 17).await.unwrap();
        delete("other", 8, 9).await.unwrap();
        expect_notice(&client, "limit_deletions", &[]).await;
        cluster.finish().await;
    });
}

#[test]
fn series_fields_and_policies_are_reported_until_one_is_dropped() {
    simulated(async {
        let (cluster, client) = start(7342).await;
        let soon = client.env().clock.wall_ns() / 1_000_000_000 + 3_600;
        let lines: String = (0..8).map(|n| format!("cpu,host=h{n} v=1 {soon}\n")).collect();
        put(&client, "default", &lines).await.unwrap();
        cluster.node(NodeId(1)).fold().await;
        expect_notice(&client, "limit_series", &["8 of 10", "DROP SERIES"]).await;
        ql(&client, "DROP SERIES WHERE host = 'h0'").await;
        // The series counts until its shard is purged.
        sleep(Duration::from_secs(30)).await;
        expect_notice(&client, "limit_series", &[]).await;

        for n in 1..80 {
            ql(
                &client,
                &format!("CREATE RETENTION POLICY p{n} ON metrics DURATION INF REPLICATION 1"),
            )
            .await;
        }
        expect_notice(&client, "limit_policies", &["80 of 100", "rp drop"]).await;
        ql(&client, "DROP RETENTION POLICY p1 ON metrics").await;
        expect_notice(&client, "limit_policies", &[]).await;

        let fields = (0..13_108).map(|n| format!("f{n:05}=1")).collect::<Vec<_>>().join(",");
        put(&client, "default", &format!("wide {fields} 1")).await.unwrap();
        expect_notice(&client, "limit_fields", &["13108 of 16384", "wide", "drop-field"]).await;
        client.admin().drop_field("metrics", "wide", "f00000").await.unwrap();
        expect_notice(&client, "limit_fields", &[]).await;
        cluster.finish().await;
    });
}

#[test]
fn field_ids_are_reported_and_a_deletion_by_time_takes_none() {
    simulated(async {
        let (mut cluster, client) = start(7343).await;
        // A restore takes over the next id of its source.
        let mut metadata = client.admin().export_metadata(TIME_LIMIT).await.unwrap();
        metadata.next_field = FieldId(1_717_986_917);
        client
            .admin()
            .begin_restores(&metadata, &[(&metadata.databases[0], "copy", 1)])
            .await
            .unwrap()
            .remove(0);
        expect_notice(&client, "limit_field_ids", &[]).await;
        for _ in 0..3 {
            put(&client, "default", "top v=1 1").await.unwrap();
            ql(&client, "DELETE FROM top WHERE time <= now()").await;
        }
        expect_notice(&client, "limit_field_ids", &["1717986918 of", "condition on time"]).await;
        assert_eq!(client.admin().deletions("metrics").await.unwrap().len(), 1);
        // The notice ends once no ids are taken. A restart stands in for the day that this needs.
        cluster.stop(NodeId(1)).await;
        cluster.restart(NodeId(1)).await;
        expect_notice(&client, "limit_field_ids", &[]).await;
        cluster.finish().await;
    });
}

#[test]
fn the_file_of_the_metadata_is_reported_until_it_may_grow() {
    simulated(async {
        let size = Arc::new(AtomicU64::new(8 << 20));
        let setting = Arc::clone(&size);
        let plan = Plan::of(1).configured(move |_, config| {
            config.meta.map_size = setting.load(Relaxed);
            config.meta.command_bytes = 64 << 10;
        });
        let mut cluster = Cluster::simulated_with(plan, 7344).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let long = Condition::tag("host", "x".repeat(60_000));
        let mut times = 0..120;
        while notices(&client, "limit_metadata_file").await.is_empty() {
            let time = times.next().expect("the file is larger than its limit");
            let query = DeleteQuery::all("metrics").condition(long.clone()).range(time..time + 1);
            client.admin().delete(&query).await.unwrap();
            sleep(Duration::from_secs(3)).await;
        }
        expect_notice(&client, "limit_metadata_file", &["of 8388608", "raise map_size"]).await;

        cluster.stop(NodeId(1)).await;
        size.store(16 << 20, Relaxed);
        cluster.restart(NodeId(1)).await;
        expect_notice(&client, "limit_metadata_file", &[]).await;
        cluster.finish().await;
    });
}
