//! The statements about retention policies that programs for InfluxDB send.
//!
//! Invariant: a statement that InfluxDB refuses deletes no points, and one that it accepts at each
//! start is accepted here.

use std::net::SocketAddr;

use quorate_client::Client;
use quorate_gateway::GatewayConfig;
use quorate_influxql::InfluxQl;
use quorate_tests::harness::{
    limit::simulated,
    ql::{put, ql, try_ql},
};

use super::{
    distance::{gateway, one_node},
    http::ask,
    queries::query,
};

/// The result of a statement, as JSON.
async fn send(gateway: SocketAddr, text: &str) -> String {
    let answer = ask(gateway, &query("POST", text, "")).await.unwrap();
    assert_eq!(answer.status, 200, "{text}: {}", answer.text());
    answer.json()["results"][0].to_string()
}

/// Sends a statement that must succeed without a warning.
async fn run(gateway: SocketAddr, text: &str) {
    assert_eq!(send(gateway, text).await, r#"{"statement_id":0}"#, "{text}");
}

async fn policies(client: &Client) -> String {
    ql(client, "SHOW RETENTION POLICIES").await
}

#[test]
fn the_alias_autogen_shortens_no_retention() {
    simulated(async {
        let (cluster, client) = one_node(12_101).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        let alter = "ALTER RETENTION POLICY autogen ON metrics";
        let before = policies(&client).await;

        let shorten = format!("{alter} DURATION 30d REPLICATION 2 SHARD DURATION 1d");
        let words =
            r#"retention policy not found: autogen; the default policy of metrics is "default""#;
        assert!(try_ql(&client, &shorten).await.unwrap_err().starts_with(words));
        assert!(send(addr, &shorten).await.contains("retention policy not found: autogen"));
        assert_eq!(policies(&client).await, before);

        run(addr, "ALTER RETENTION POLICY \"default\" ON metrics DURATION 30d").await;
        for settings in ["DURATION 30d", "DURATION 60d", "SHARD DURATION 1d DEFAULT"] {
            run(addr, &format!("{alter} {settings}")).await;
        }
        assert!(send(addr, &format!("{alter} DURATION 59d")).await.contains("not found"));
        assert_eq!(policies(&client).await, "default 1440h0m0s 24h0m0s 1 true");
        cluster.finish().await;
    });
}

#[test]
fn http_shortens_no_retention_to_minutes_if_that_deletes_points() {
    simulated(async {
        let (cluster, client) = one_node(12_102).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        let alter = |name: &str, duration: &str| {
            format!("ALTER RETENTION POLICY {name} ON metrics DURATION {duration}")
        };
        run(addr, "CREATE RETENTION POLICY old ON metrics DURATION INF REPLICATION 1").await;
        run(addr, "CREATE RETENTION POLICY empty ON metrics DURATION INF REPLICATION 1").await;
        put(&client, "old", "m v=1 1000").await.unwrap();

        let before = policies(&client).await;
        for duration in ["12m", "59m DEFAULT"] {
            let result = send(addr, &alter("old", duration)).await;
            assert!(result.contains("at least 1h0m0s"), "{result}");
            assert!(result.contains("'quorate rp alter'"), "{result}");
        }
        for duration in ["60m", "120m REPLICATION 1", "120m SHARD DURATION 1d"] {
            let result = send(addr, &alter("old", duration)).await;
            assert!(result.contains("greater than the shard duration"), "{result}");
            assert!(result.contains("m means minutes"), "{result}");
        }
        assert_eq!(policies(&client).await, before);

        for create in [
            "CREATE RETENTION POLICY half ON metrics DURATION 6m REPLICATION 1",
            "CREATE DATABASE half WITH DURATION 6m",
        ] {
            let result = send(addr, create).await;
            assert!(result.contains("error") && result.contains("write 360s"), "{result}");
            assert!(!result.contains("rp alter"), "{result}");
            let error = client.influxql("metrics", create).execute().await.unwrap_err();
            assert!(error.to_string().contains("m means minutes"), "{error}");
            assert!(try_ql(&client, create).await.unwrap_err().contains("write 360s"));

            // A policy that has this retention already is no mistake.
            run(addr, &create.replace("6m", "360s")).await;
            run(addr, create).await;
            client.influxql("metrics", create).execute().await.unwrap();
        }

        run(addr, &alter("empty", "60m")).await;
        assert!(send(addr, &alter("empty", "12m")).await.contains("write 720s"));
        run(addr, &alter("empty", "720s")).await;
        run(addr, &alter("old", "14400m")).await;
        run(addr, &alter("old", "1h")).await;
        ql(&client, &alter("old", "720s")).await;
        run(addr, &alter("old", "12m")).await;
        run(addr, &alter("old", "1800s")).await;
        cluster.finish().await;
    });
}

#[test]
fn statements_that_are_repeated_at_each_start_match_an_imported_policy() {
    simulated(async {
        let (cluster, client) = one_node(12_103).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let addr = gateway.addr();
        let policy = "CREATE RETENTION POLICY p ON metrics";

        for create in [policy, "CREATE DATABASE other WITH"] {
            run(addr, &format!("{create} DURATION 30d REPLICATION 3 SHARD DURATION 1h")).await;
            run(addr, &format!("{create} DURATION 30d REPLICATION 2 SHARD DURATION 30m")).await;

            for settings in [
                "DURATION 90d REPLICATION 2",
                "DURATION 30d REPLICATION 4",
                "DURATION 30d REPLICATION 1 SHARD DURATION 2h",
            ] {
                let result = send(addr, &format!("{create} {settings}")).await;
                assert!(result.contains("retention policy already exists"), "{result}");
                assert!(
                    result.contains("DURATION 30d REPLICATION 3 SHARD DURATION 1h"),
                    "{result}"
                );
            }
        }

        // A new policy gets what its statement says.
        let two =
            "CREATE RETENTION POLICY q ON metrics DURATION 1d REPLICATION 2 SHARD DURATION 30m";
        for text in [two, two, "ALTER RETENTION POLICY p ON metrics REPLICATION 2"] {
            let result = send(addr, text).await;
            assert!(result.contains("has two replicas") && !result.contains("error"), "{result}");
        }
        let listed = policies(&client).await;
        assert!(listed.ends_with("p 720h0m0s 1h0m0s 2 false\nq 24h0m0s 30m0s 2 false"), "{listed}");
        cluster.finish().await;
    });
}

#[test]
fn a_deletion_that_names_one_policy_empties_no_other() {
    simulated(async {
        let (cluster, client) = one_node(12_104).await;
        let gateway = gateway(&client, GatewayConfig::default()).await;
        let in_policy = async |policy: &str, text: &str| {
            let request = query("POST", text, &format!("&rp={policy}"));
            ask(gateway.addr(), &request).await.unwrap().json()["results"][0].to_string()
        };
        ql(&client, "CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 1").await;
        put(&client, "default", "m,h=a v=1 10\nm,h=a v=2 20\nn v=3 10\no v=4 10").await.unwrap();
        put(&client, "long", "m,h=a v=5 10").await.unwrap();

        for text in ["DELETE WHERE time < 15s", "DROP SERIES FROM m, n", "DROP MEASUREMENT m"] {
            for policy in ["default", "autogen"] {
                let result = in_policy(policy, text).await;
                assert!(result.contains("has matching points too"), "{text}: {result}");
            }
            let result = in_policy("misspelt", text).await;
            assert!(result.contains("does not exist") && !result.contains("--rp"), "{result}");
        }
        assert_eq!(ql(&client, "SELECT sum(v) FROM m, long.m").await, "0 8.0");

        for text in ["DELETE FROM m WHERE time > 15s", "DROP SERIES FROM n, o"] {
            assert_eq!(in_policy("autogen", text).await, r#"{"statement_id":0}"#);
        }
        assert_eq!(ql(&client, "SELECT sum(v) FROM /./").await, "0 1.0");
        run(gateway.addr(), "DROP MEASUREMENT m").await;
        assert_eq!(ql(&client, "SELECT v FROM m, long.m").await, "");
        cluster.finish().await;
    });
}

#[test]
fn a_deletion_selects_no_series_for_the_lack_of_a_tag_that_none_has() {
    simulated(async {
        let (cluster, client) = one_node(12_105).await;
        let points = "a,host=x,room=r v=1 1\na,host=y v=2 1\nb,host=x v=4 1\nc,host=x v=8 1";
        put(&client, "default", points).await.unwrap();
        let sums = async || ql(&client, "SELECT sum(v) FROM /./").await.replace('\n', ", ");

        for text in [
            "DELETE FROM a WHERE hots != 'x'",
            "DROP SERIES WHERE hots !~ /x/",
            "DELETE FROM b, c WHERE room = ''",
            "DELETE FROM /b/ WHERE host = 'x' AND v::tag =~ /.*/",
            "DELETE FROM /b/ WHERE host::tag = 'x' AND hots =~ /.*/",
        ] {
            let error = try_ql(&client, text).await.unwrap_err();
            assert!(error.contains("no series of these measurements has the tag"), "{error}");
        }

        // Scheduled jobs rely on the success of a deletion that selects nothing.
        for text in [
            "DELETE WHERE hots = 'x'",
            "DELETE FROM a WHERE v::tag = 'x'",
            "DELETE FROM a, b WHERE hots != 'x' AND time > 5s",
            "DELETE FROM b WHERE host = 'y' AND room = ''",
            "DELETE FROM absent WHERE hots != 'x'",
        ] {
            ql(&client, text).await;
        }
        assert_eq!(sums().await, "0 3.0, 0 4.0, 0 8.0");

        ql(&client, "DELETE FROM a, b WHERE room = ''").await;
        assert_eq!(sums().await, "0 1.0, 0 8.0");
        cluster.finish().await;
    });
}

#[test]
fn a_key_with_the_cast_to_a_tag_needs_no_series_that_has_it() {
    simulated(async {
        let (cluster, client) = one_node(12_106).await;

        for (statement, name) in [("DELETE", "a"), ("DROP SERIES", "b")] {
            let write = async |rest: &str| put(&client, "default", &format!("{name}{rest}")).await;
            let sum = async || ql(&client, &format!("SELECT sum(v) FROM {name}")).await;
            write(",host=x v=1 1").await.unwrap();

            let job = |keep: &str, hold: &str| {
                format!(
                    "{statement} FROM {name} WHERE {keep} != 'yes' AND {keep} != 'on' AND {hold} = ''"
                )
            };
            let error = try_ql(&client, &job("keep", "\"on hold\"")).await.unwrap_err();
            assert!(error.contains("writing keep::tag and \"on hold\"::tag in"), "{error}");
            let error = try_ql(&client, &job("keep::tag", "\"on hold\"")).await.unwrap_err();
            assert!(error.contains("has the tag \"on hold\", so"), "{error}");
            assert_eq!(sum().await, "0 1.0");

            let confirmed = job("keep::tag", "\"on hold\"::tag");
            ql(&client, &confirmed).await;
            assert_eq!(sum().await, "");

            write(",host=x v=2 2").await.unwrap();
            write(",host=y,keep=yes v=4 2").await.unwrap();
            ql(&client, &confirmed).await;
            assert_eq!(sum().await, "0 4.0");
        }
        cluster.finish().await;
    });
}
