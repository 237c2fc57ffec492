//! Retention removes the oldest shard group while a read is under way.
//!
//! Invariant: the work under test is not polled while the group expires, so the expiry always falls
//! into its middle.

use std::{ops::Range, pin::pin, time::Duration};

use quorate_client::{Client, Query, config::ClientConfig};
use quorate_influxql::continuous::Overwrite;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    net::Link,
    observe::{create_database, wait_until},
    ql::{put, ql, try_ql},
};
use tokio::time::timeout;

const HOUR: i64 = 3_600;
const SECOND: i64 = 1_000_000_000;
const LATENCY: Duration = Duration::from_millis(50);
const MEASUREMENTS: usize = 20;

/// A policy `raw` with four groups of an hour, which make two windows of two hours.
struct Scene {
    cluster: Cluster,
    admin: Client,
    reader: Client,
    hours: Range<i64>,
}

impl Scene {
    async fn start(nodes: u64, series: usize) -> Self {
        let plan = Plan::of(nodes).configured(|_, config| {
            config.retention_grace_s = 0;
            config.retention_check_s = 1;
        });
        let mut cluster = Cluster::simulated_with(plan, 8_100 + nodes).await;
        let admin = cluster.client().await;
        create_database(&admin, "metrics", nodes as u32).await;
        let policy = format!("raw ON metrics DURATION 100h REPLICATION {nodes} SHARD DURATION 1h");
        ql(&admin, &format!("CREATE RETENTION POLICY {policy}")).await;

        let first = (Self::now(&admin) / (2 * HOUR) - 10) * 2 * HOUR;
        let mut lines = String::new();
        for hour in 0..4 {
            for id in 0..series {
                let time = first + hour * HOUR;
                lines += &format!("m{},id={id} v=1i {time}\n", id % MEASUREMENTS);
            }
        }
        put(&admin, "raw", &lines).await.unwrap();

        let small = ClientConfig { query_bytes: 1, read_ahead_bytes: 1, ..ClientConfig::default() };
        let reader = cluster.client_with(small).await;
        cluster.net().set_link(Link { latency: LATENCY, ..Link::default() });
        Self { cluster, admin, reader, hours: first..first + 4 * HOUR }
    }

    fn now(client: &Client) -> i64 {
        client.env().clock.wall_ns().cast_signed() / SECOND
    }

    async fn expire_first_group(&self) {
        let retention = Self::now(&self.admin) - self.hours.start - HOUR - 60;
        ql(&self.admin, &format!("ALTER RETENTION POLICY raw ON metrics DURATION {retention}s"))
            .await;
        wait_until("the group expires", async || {
            let map = self.reader.map();
            let policy = map.database_named("metrics").unwrap().policy_named(Some("raw")).unwrap();
            !policy.deleted.is_empty()
        })
        .await;
    }

    /// Lets the group expire when `work` has had time for this many round trips.
    async fn expire_after<T>(&self, round_trips: u32, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let begun = timeout(LATENCY * (2 * round_trips + 1), &mut work).await;
        assert!(begun.is_err(), "the work has ended too early");
        self.expire_first_group().await;
        work.await
    }

    /// The number and the sum of the totals in the first window, and in the second.
    async fn totals(&self) -> [String; 2] {
        let mut totals = [String::new(), String::new()];
        for (total, time) in totals.iter_mut().zip([self.hours.start, self.hours.start + 2 * HOUR])
        {
            let all = format!("SELECT total FROM /^m/ WHERE time = {time}s");
            let rows = ql(&self.admin, &all).await;
            let values = rows.lines().map(|row| row.rsplit(' ').next().unwrap());
            let sum: i64 = values.map(|value| value.parse::<i64>().unwrap()).sum();
            *total = format!("{} {sum}", rows.lines().count());
        }
        totals
    }

    fn range(&self) -> String {
        format!("time >= {}s AND time < {}s", self.hours.start, self.hours.end)
    }
}

#[test]
fn a_read_goes_on_without_the_group_unless_its_policy_is_dropped() {
    for nodes in [1, 3] {
        simulated(async {
            let scene = Scene::start(nodes, 3_000).await;
            let query = Query::builder("metrics").policy("raw").build().unwrap();
            let mut surviving = scene.reader.query(query.clone()).await.unwrap();
            let mut times = surviving.next().await.unwrap().unwrap().1.times;
            scene.expire_first_group().await;
            while let Some(series) = surviving.next().await {
                times.extend(series.unwrap().1.times);
            }

            let expired = times.iter().filter(|time| **time == scene.hours.start * SECOND).count();
            assert!(expired < 3_000, "the group was read before it expired");
            assert_eq!(times.len() - expired, 3 * 3_000);

            let mut failing = scene.reader.query(query).await.unwrap();
            failing.next().await.unwrap().unwrap();
            ql(&scene.admin, "DROP RETENTION POLICY raw ON metrics").await;
            tokio::time::sleep(Duration::from_secs(2)).await;
            while failing.next().await.expect("the read ends without an error").is_ok() {}
            scene.cluster.finish().await;
        });
    }
}

#[test]
fn into_stores_nothing_for_the_window_of_the_group() {
    simulated(async {
        let scene = Scene::start(1, MEASUREMENTS).await;
        let into = "SELECT sum(v) AS total INTO metrics..:MEASUREMENT FROM raw./^m/";
        let statement = format!("{into} WHERE {} GROUP BY time(2h), *", scene.range());
        let reply = scene.expire_after(3, ql(&scene.reader, &statement)).await;
        assert_eq!(reply, "0 20");
        assert_eq!(scene.totals().await, ["0 0", "20 40"]);
        scene.cluster.finish().await;
    });
}

#[test]
fn into_fails_if_other_windows_depend_on_the_group() {
    simulated(async {
        let scene = Scene::start(1, MEASUREMENTS).await;
        let into =
            "SELECT cumulative_sum(sum(v)) AS total INTO metrics..:MEASUREMENT FROM raw./^m/";
        let statement = format!("{into} WHERE {} GROUP BY time(2h), *", scene.range());
        let error = scene.expire_after(3, try_ql(&scene.reader, &statement)).await.unwrap_err();
        assert!(error.starts_with("a shard group of the source was deleted"), "{error}");
        assert_eq!(scene.totals().await, ["0 0", "0 0"]);
        scene.cluster.finish().await;
    });
}

#[test]
fn a_continuous_query_stores_nothing_for_the_window_of_the_group() {
    simulated(async {
        let scene = Scene::start(1, MEASUREMENTS).await;
        let select =
            "SELECT sum(v) AS total INTO metrics..:MEASUREMENT FROM raw./^m/ GROUP BY time(2h), *";
        ql(&scene.admin, &format!("CREATE CONTINUOUS QUERY c ON metrics BEGIN {select} END")).await;

        let known = scene.reader.admin().definitions().await.unwrap();
        let query = known.queries().next().unwrap();
        let times = scene.hours.start * SECOND..scene.hours.end * SECOND;
        let backfill = Overwrite::new(&scene.reader, &known, query, times).await.unwrap();
        // The backfill first probes its source, and then reads it.
        scene.expire_after(7, backfill.run(true, |_| {})).await.unwrap();
        assert_eq!(scene.totals().await, ["0 0", "20 40"]);
        scene.cluster.finish().await;
    });
}
