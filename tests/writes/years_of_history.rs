//! Loads of real history: rows over years, in mixed order, in one batch or from a writer.

use std::{sync::Arc, time::Duration};

use quorate_client::{Client, WriteOptions, admin::NodeId, error::Code, writer::WriterConfig};
use quorate_protocol::{
    change::{Change, MAX_NEW_GROUPS, PolicySpec},
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    history::Ledger,
    limit::simulated,
    load::{EPOCH, write},
    observe::{create_database, exports},
};
use tokio::time::{Instant, sleep};

const DAY: i64 = 24 * 3_600_000_000_000;
/// More than ten commands make groups for.
const DAYS: i64 = 400;

async fn database_of_days(client: &Client, name: &str) {
    let policy = PolicySpec {
        name: "default".to_owned(),
        duration: 0,
        group_duration: DAY as u64,
        replication: 3,
    };
    client
        .admin()
        .change_metadata(Change::CreateDatabase { name: name.to_owned(), policy })
        .await
        .unwrap();
}

/// A point of each day before the epoch, the days in mixed order.
fn days() -> Vec<Point> {
    let day = |n: i64| {
        let day = n * 177 % DAYS;
        Point::builder("air").tag("sensor", "s").field("pm10", day).at(EPOCH - day * DAY).unwrap()
    };
    (0..DAYS).map(day).collect()
}

#[test]
fn a_batch_may_need_any_number_of_groups_and_others_do_not_wait_for_all_of_them() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 4501).await;
        let client = cluster.client().await;
        let ledger = Arc::new(Ledger::new());
        database_of_days(&client, "db").await;

        let before = client.map().index.0;
        let load = {
            let client = client.clone();
            let ledger = Arc::clone(&ledger);
            tokio::spawn(async move {
                let begun = Instant::now();
                let receipt =
                    write(&client, "db", &days(), &WriteOptions::default(), &ledger).await;
                assert_eq!(receipt.unwrap().rows(), DAYS as usize);
                begun.elapsed()
            })
        };

        // Somebody else lacks one group, which the load needs last.
        sleep(Duration::from_micros(10)).await;
        let other = Point::builder("air").tag("sensor", "t").field("pm10", 1).at(EPOCH).unwrap();
        let begun = Instant::now();
        write(&client, "db", &[other], &WriteOptions::default(), &ledger).await.unwrap();
        let waited = begun.elapsed();
        let took = load.await.unwrap();
        assert!(waited * 3 < took, "{waited:?} of {took:?}");

        let commands = (DAYS as usize).div_ceil(MAX_NEW_GROUPS) as u64;
        let fields = 1;
        let others = 2;
        let asked = client.map().index.0 - before;
        assert!((commands..=commands + fields + others).contains(&asked), "{asked} commands");
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn a_writer_asks_for_as_many_groups_at_once_as_one_command_makes() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 4502).await;
        let client = cluster.client().await;
        database_of_days(&client, "db").await;
        let before = client.map().index.0;
        let writer = client.writer("db", WriterConfig::default());
        let mut pushed = Vec::new();
        for point in days() {
            pushed.push(writer.push(&point).await.unwrap());
        }
        for outcome in pushed {
            outcome.await.unwrap();
        }
        let asked = client.map().index.0 - before;
        // Each lane begins with its first point alone.
        let lanes = DAYS as u64 / MAX_NEW_GROUPS as u64 + 2;
        assert!(asked <= 3 * lanes, "{asked} commands");
        cluster.finish().await;
    });
}

#[test]
fn a_batch_may_need_more_new_fields_than_one_command_carries() {
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.meta.command_bytes = 16 << 10);
        let mut cluster = Cluster::simulated_with(plan, 4503).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let ledger = Ledger::new();
        let point = |n: i64| {
            let name = format!("{n}-{}", "long".repeat(100));
            Point::builder("wide").tag("t", "t").field(name, n).at(EPOCH + n).unwrap()
        };
        let points: Vec<Point> = (0..300).map(point).collect();
        write(&client, "db", &points, &WriteOptions::default(), &ledger).await.unwrap();
        ledger.check(&exports(&client, "db", &cluster.ids()).await).assert_whole();
        cluster.finish().await;
    });
}

#[test]
fn a_write_that_runs_out_of_time_for_its_groups_names_them_as_the_cause() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 4504).await;
        let client = cluster.client().await;
        database_of_days(&client, "db").await;
        let ledger = Ledger::new();
        write(&client, "db", &days()[..1], &WriteOptions::default(), &ledger).await.unwrap();
        let begun = Instant::now();
        write(&client, "db", &days()[1..2], &WriteOptions::default(), &ledger).await.unwrap();
        // Enough for a few commands only.
        let short = WriteOptions { timeout: 2 * begun.elapsed(), ..WriteOptions::default() };
        let error = write(&client, "db", &days(), &short, &ledger).await.unwrap_err();
        assert_eq!(error.code(), Code::DeadlineExceeded, "{error}");
        let text = format!("{error:#}");
        assert!(
            text.contains("398 new shard groups") && text.contains("--shard-duration"),
            "{text}"
        );
        // Where the leader is missing, that stays the cause.
        cluster.stop(NodeId(2)).await;
        cluster.stop(NodeId(3)).await;
        sleep(Duration::from_secs(10)).await;
        let error =
            write(&client, "db", &days(), &WriteOptions::default(), &ledger).await.unwrap_err();
        assert!(!error.to_string().contains("not all shard groups"), "{error}");
        cluster.finish().await;
    });
}
