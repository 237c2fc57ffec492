//! Continuous queries under a simulated clock: outages, late points, deletions, backfills and
//! failures.
//!
//! Invariant: a target is compared with what the same aggregate gives over the source at the end.

use std::time::Duration;

use quorate_client::{Client, write::LineOptions};
use quorate_gateway::GatewayConfig;
use quorate_protocol::definition::Edit;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{create_database, leader, wait_for, wait_until},
    ql::{notices, put, ql, try_ql},
};
use tokio::time::sleep;

use super::distance::{gateway, one_node};

const MINUTE: Duration = Duration::from_secs(60);
const MINUTELY: &str = "CREATE CONTINUOUS QUERY minutely ON metrics BEGIN SELECT sum(v) AS v INTO long.m1 FROM m GROUP BY time(1m), * END";
const CHAINED: &str = "CREATE CONTINUOUS QUERY chained ON metrics BEGIN SELECT sum(v) AS v INTO long.m2 FROM long.m1 GROUP BY time(2m), * END";
const LONG: &str = "CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 1";

/// Waits until just after the next multiple of two minutes, and returns that in seconds.
async fn next_round(client: &Client) -> u64 {
    let now = client.env().clock.wall_ns() / 1_000_000_000;
    sleep(Duration::from_secs(125 - now % 120)).await;
    now - now % 120 + 120
}

/// A point of value 1 in each of so many minutes.
fn minutes(start: u64, count: u64) -> String {
    (0..count).map(|at| format!("m,h=a v=1i {}\n", start + 60 * at + 30)).collect()
}

async fn values(client: &Client, measurement: &str) -> String {
    let rows = ql(client, &format!("SELECT v FROM long.{measurement}")).await;
    rows.lines().filter_map(|row| row.split(' ').nth(1)).collect::<Vec<_>>().join(" ")
}

#[test]
fn missed_runs_and_late_points_reach_the_end_of_a_chain() {
    simulated(async {
        let (cluster, client) = one_node(5101).await;
        let start = next_round(&client).await;
        ql(&client, &format!("{LONG}; {MINUTELY}; {CHAINED}")).await;
        put(&client, "default", &minutes(start, 6)).await.unwrap();
        sleep(4 * MINUTE).await;
        assert!(notices(&client, "no_runner").await.contains("no gateway runs"));

        let first = gateway(&client, GatewayConfig::default()).await;
        sleep(MINUTE / 3).await;
        assert_eq!([values(&client, "m1").await, values(&client, "m2").await], ["1 1 1 1", "2 2"]);
        assert_eq!(notices(&client, "no_runner").await, "");
        // Progress is recorded without a new map, which would wake every writer.
        let index = client.admin().definitions().await.unwrap().index;
        put(&client, "default", &format!("m,h=a v=10i {start}")).await.unwrap();
        sleep(MINUTE / 3).await;
        assert_eq!(
            [values(&client, "m1").await, values(&client, "m2").await],
            ["11 1 1 1", "12 2"]
        );
        assert_eq!(client.admin().definitions().await.unwrap().index, index);

        // No gateway sees this one arrive.
        first.stop().await;
        put(&client, "default", &format!("m,h=a v=100i {}", start + 120)).await.unwrap();
        let second = gateway(&client, GatewayConfig::default()).await;
        sleep(2 * MINUTE).await;
        assert_eq!(
            [values(&client, "m1").await, values(&client, "m2").await],
            ["11 1 101 1 1 1", "12 102 2"]
        );
        second.stop().await;

        let _third =
            gateway(&client, GatewayConfig { late_points_s: 0, ..GatewayConfig::default() }).await;
        put(&client, "default", &format!("m,h=a v=1000i {}", start + 1)).await.unwrap();
        sleep(2 * MINUTE).await;
        assert_eq!(values(&client, "m2").await, "12 102 2");
        cluster.finish().await;
    });
}

#[test]
fn a_result_outlives_its_source_and_a_query_of_its_own_output_comes_to_rest() {
    simulated(async {
        let (cluster, client) = one_node(5102).await;
        let start = next_round(&client).await;
        let first = gateway(&client, GatewayConfig::default()).await;
        let own = "CREATE CONTINUOUS QUERY own ON metrics BEGIN SELECT sum(v) + 1 AS v INTO long.own FROM long.own GROUP BY time(1m) END";
        ql(&client, &format!("{LONG}; {MINUTELY}; {own}")).await;
        put(&client, "default", &format!("{}m,h=a v=5i {}", minutes(start, 2), start + 10))
            .await
            .unwrap();
        put(&client, "long", &format!("own v=1i {start}")).await.unwrap();
        sleep(3 * MINUTE).await;
        let rested = values(&client, "own").await;
        ql(&client, &format!("DELETE FROM m WHERE time < {}s", start + 20)).await;
        put(&client, "default", &format!("m,h=a v=2i {}\nm,h=a v=2i {}", start + 40, start + 100))
            .await
            .unwrap();
        sleep(3 * MINUTE).await;
        assert_eq!(
            [values(&client, "m1").await, values(&client, "own").await],
            ["6 3".to_owned(), rested]
        );
        first.stop().await;
        let _second = gateway(&client, GatewayConfig::default()).await;
        sleep(2 * MINUTE).await;
        assert_eq!(values(&client, "m1").await, "6 3");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_backfill_writes_the_past_and_a_failure_is_shown_until_it_is_made_up_for() {
    simulated(async {
        let (cluster, client) = one_node(5103).await;
        let start = next_round(&client).await;
        let _gateway = gateway(&client, GatewayConfig::default()).await;
        put(&client, "default", &minutes(start - 3 * 86_400, 3)).await.unwrap();
        ql(&client, &format!("{LONG}; {MINUTELY}")).await;
        let database = "metrics".to_owned();
        let name = "minutely".to_owned();
        let to = start.cast_signed() * 1_000_000_000;
        client.admin().define(Edit::Backfill { database, name, from: 0, to }).await.unwrap();
        sleep(MINUTE / 2).await;
        assert_eq!(values(&client, "m1").await, "1 1 1");
        let known = client.admin().definitions().await.unwrap();
        assert!(known.runs.backfilled(known.queries().next().unwrap()) >= Some(to));

        ql(&client, "DROP RETENTION POLICY long ON metrics").await;
        put(&client, "default", &minutes(start, 2)).await.unwrap();
        sleep(3 * MINUTE).await;
        assert!(notices(&client, "continuous_query").await.contains("\"minutely\""));
        ql(&client, LONG).await;
        sleep(MINUTE).await;
        assert_eq!(
            [values(&client, "m1").await, notices(&client, "continuous_query").await],
            ["1 1", ""]
        );

        for (select, words) in [
            ("SELECT v INTO n FROM m", "GROUP BY time"),
            ("SELECT sum(v) INTO none.n FROM m GROUP BY time(1m)", "retention policy not found"),
            ("SELECT nothing(v) INTO n FROM m GROUP BY time(1m)", "nothing"),
        ] {
            let text = format!("CREATE CONTINUOUS QUERY never ON metrics BEGIN {select} END");
            let error = try_ql(&client, &text).await.unwrap_err();
            assert!(error.contains(words), "{error}");
        }
        cluster.finish().await;
    });
}

#[test]
fn another_gateway_has_the_turn_within_30_seconds_of_a_death() {
    simulated(async {
        let (mut cluster, client) = one_node(5104).await;
        ql(&client, &format!("{LONG}; {MINUTELY}")).await;
        let runner = async || {
            let known = client.admin().definitions().await.unwrap();
            known.runs.turn_at(known.now_ns).map(|turn| turn.runner)
        };
        let mut dying = cluster.client().await;
        let mut gateways = vec![gateway(&dying, GatewayConfig::default()).await];
        // The deaths fall at different times between two renewals.
        for tenths in [50, 61, 72] {
            wait_until("a gateway has the turn", async || runner().await.is_some()).await;
            let dead = runner().await;
            let next = cluster.client().await;
            gateways.push(gateway(&next, GatewayConfig::default()).await);
            sleep(Duration::from_millis(100 * tenths)).await;
            // Without its client, a gateway can neither renew its turn nor give it up.
            std::mem::replace(&mut dying, next).close().await;
            wait_for("a takeover", MINUTE / 2, async || {
                runner().await.filter(|now| Some(*now) != dead).ok_or("there is none".to_owned())
            })
            .await;
        }
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn queries_that_hang_delay_only_those_that_read_their_results() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 5105).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        ql(&client, "CREATE RETENTION POLICY long ON metrics DURATION INF REPLICATION 3").await;
        create_database(&client, "single", 1).await;
        let start = next_round(&client).await;

        let query = |name: &str, source: &str| {
            format!(
                "CREATE CONTINUOUS QUERY {name} ON metrics BEGIN SELECT sum(v) AS v INTO long.{name} FROM {source} GROUP BY time(1m) END"
            )
        };
        for number in 0..40 {
            ql(&client, &query(&format!("slow{number}"), "single..m")).await;
        }
        ql(&client, &format!("{}; {}", query("after", "long.slow0"), query("quick", "m"))).await;

        put(&client, "default", &minutes(start, 1)).await.unwrap();
        let line = format!("m v=1i {start}000000000");
        client.write_lines("single", line, &LineOptions::default()).await.unwrap();
        let _gateway = gateway(&client, GatewayConfig::default()).await;

        // The slow queries must read a shard of this node, which falls silent just before they are
        // due.
        let leader = leader(&client, &cluster.ids()).await;
        let silent = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
        let until = |second: u64| {
            Duration::from_nanos(second * 1_000_000_000 - client.env().clock.wall_ns())
        };

        sleep(until(start + 59)).await;
        cluster.isolate(silent);
        sleep(until(start + 66)).await;
        assert_eq!([values(&client, "quick").await, values(&client, "slow0").await], ["1", ""]);

        cluster.rejoin(silent);
        sleep(MINUTE).await;
        assert_eq!([values(&client, "slow39").await, values(&client, "after").await], ["1", "1"]);
        cluster.finish().await;
    });
}
