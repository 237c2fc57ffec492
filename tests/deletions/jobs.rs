//! Jobs that delete run for years: their records stay small, and cover exactly what each run has
//! deleted.
//!
//! Invariant: a restore stands in for the years before a test, whose own runs are real statements.

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{
    Client,
    admin::{DeleteQuery, Deletion},
};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{simulated, soak_or},
    observe::{TIME_LIMIT, create_database, equal, export, wait_for, wait_healthy},
    ql::{put, ql, try_ql, try_ql_in},
};

use crate::limits::notices::expect_notice;

const HOUR: i64 = 3_600_000_000_000;
const LAST: NodeId = NodeId(3);

fn hourly(hour: i64) -> String {
    format!("DELETE FROM cpu WHERE host =~ /^test/ AND time >= {hour}h AND time < {}h", hour + 1)
}

async fn records(client: &Client) -> Vec<Deletion> {
    client.admin().deletions("metrics").await.unwrap()
}

/// Creates the database `metrics` with the records of so many runs of the hourly job.
async fn after_runs(client: &Client, copies: u32, hours: i64) {
    let admin = client.admin();
    create_database(client, "metrics", copies).await;
    let mut metadata = admin.export_metadata(TIME_LIMIT).await.unwrap();
    put(client, "default", "cpu,host=web v=1 1").await.unwrap();
    ql(client, &hourly(0)).await;
    let first = records(client).await.remove(0);
    ql(client, "DROP DATABASE metrics").await;
    metadata.deletions.extend((0..hours).map(|hour| {
        let mut run = first.clone();
        run.request.nonce = hour.unsigned_abs().into();
        run.request.predicate.from = hour * HOUR;
        run.request.predicate.to = (hour + 1) * HOUR;
        run
    }));
    let restores = admin.begin_restores(&metadata, &[(&metadata.databases[0], "metrics", 1)]).await;
    admin.finish_restores(&restores.unwrap(), None).await.unwrap();
}

/// Checks that a backup of `metrics` gives the same points, in the database `copy`.
async fn check_restore(client: &Client) {
    let dir = tempfile::tempdir().unwrap();
    backup(client, dir.path(), &BackupOptions::default()).await.unwrap();
    let database = Some("metrics".to_owned());
    let rename = Some("copy".to_owned());
    let options = RestoreOptions { database, rename, ..RestoreOptions::default() };
    Restore::prepare(client, dir.path(), options).await.unwrap().run().await.unwrap();
    let points = async |database| export(client, database, None).await.unwrap();
    assert_eq!(points("copy").await, points("metrics").await);
}

/// Prints the processor time of a write, a run of the job and a query. One thread runs the whole
/// simulated cluster.
async fn print_costs(client: &Client, first_hour: i64) {
    let used_us = || {
        let counts = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        counts.split(' ').next().and_then(|ns| ns.parse::<u64>().ok()).unwrap_or(0) / 1_000
    };
    let mut costs = [0; 3];
    let rounds = soak_or(1, 40);
    for hour in (first_hour..).take(rounds) {
        for (step, cost) in costs.iter_mut().enumerate() {
            let before = used_us();
            match step {
                0 => put(client, "default", &format!("cpu,host=test1 v=1 {}", hour * 3_600))
                    .await
                    .unwrap(),
                1 => drop(ql(client, &hourly(hour)).await),
                _ => drop(ql(client, "SELECT sum(v) FROM cpu").await),
            }
            *cost += (used_us() - before) / rounds as u64;
        }
    }
    println!("a write, a deletion and a query take {costs:?} µs");
}

#[test]
fn years_of_an_hourly_job_fit_and_each_run_keeps_its_version() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7331).await;
        let client = cluster.client().await;
        let hours = soak_or(8_766, 87_660);
        after_runs(&client, 1, hours).await;
        let admin = client.admin();
        let map = client.map();
        let database = map.database_named("metrics").unwrap();
        let known = admin.deletion_set(database, None).await.unwrap();
        let in_ten_years = known.shared_weight() * 87_660 / known.len();
        assert!(in_ten_years < (16 << 20) * 7 / 10, "{in_ten_years}");

        for hour in hours..hours + 3 {
            let at = hour * 3_600;
            // The last point comes after the run of its hour, and the next runs must spare it.
            let lines = format!(
                "cpu,host=test1 v=100 {at}\ncpu,host=web v=1 {at}\ncpu,host=test1 v=10 {}",
                at - 1
            );
            put(&client, "default", &lines).await.unwrap();
            cluster.node(NodeId(1)).fold().await;
            ql(&client, &hourly(hour)).await;
        }
        assert_eq!(ql(&client, "SELECT sum(v) FROM cpu").await, "0 33.0");
        cluster.stop(NodeId(1)).await;
        cluster.restart(NodeId(1)).await;
        wait_healthy(&client, &cluster.ids()).await;
        assert_eq!(ql(&client, "SELECT sum(v) FROM cpu").await, "0 33.0");
        expect_notice(&client, "limit_deletions", &[]).await;
        print_costs(&client, hours + 3).await;
        check_restore(&client).await;
        try_ql_in(&client, "copy", "DROP SERIES WHERE host =~ /^old/").await.unwrap();

        let newer = admin.deletion_set(database, Some(known.clone())).await.unwrap();
        assert!(newer.iter().eq(&records(&client).await));
        assert!(known.iter().zip(newer.iter()).all(|(a, b)| std::ptr::eq(a, b)), "fetched again");
        ql(&client, "DELETE FROM cpu WHERE host =~ /^test/ AND time < now()").await;
        assert_eq!(admin.deletion_set(database, Some(newer)).await.unwrap().len(), 1);
        print_costs(&client, hours + 3).await;
        cluster.finish().await;
    });
}

#[test]
fn a_job_with_a_pattern_of_measurements_does_not_list_them_in_each_run() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7336).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let lines: String = (0..50).map(|n| format!("tmp{n} v=1 1\n")).collect();
        put(&client, "default", &(lines + "kept v=1 1")).await.unwrap();
        let map = client.map();
        let mut weights = Vec::new();
        for times in ["time >= 0h AND time < 1h", "time >= 1h AND time < 2h"] {
            ql(&client, &format!("DELETE FROM /^tmp/ WHERE {times}")).await;
            let set = client.admin().deletion_set(&map.databases[0], None).await.unwrap();
            weights.push(set.shared_weight());
        }
        assert!((weights[1] - weights[0]) * 87_660 < 16 << 20, "{weights:?}");
        ql(&client, "DELETE FROM /^tmp/ WHERE time < now()").await;
        assert_eq!(records(&client).await.len(), 1);
        assert_eq!(export(&client, "metrics", None).await.unwrap(), "kept v=1 1000000000\n");
        cluster.finish().await;
    });
}

/// Empties the measurement `top`, and writes 20 fields.
async fn rewrite(client: &Client, round: u32) {
    wait_for("a deletion", TIME_LIMIT, async || try_ql(client, "DELETE FROM top").await).await;
    let kind = if round.is_multiple_of(2) { "i" } else { "" };
    let fields = (0..20).map(|n| format!("f{n}={round}{kind}")).collect::<Vec<_>>().join(",");
    put(client, "default", &format!("top {fields} {round}")).await.unwrap();
}

#[test]
fn emptying_keeps_one_small_record_and_no_hint_brings_a_round_back() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 7333).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        // This field keeps an id below all retired ones.
        put(&client, "default", "kept f0=1 1").await.unwrap();
        for round in 1..=9 {
            rewrite(&client, round).await;
            if round == 3 {
                cluster.node(LAST).fold().await;
                cluster.stop(LAST).await;
            }
            let kept = records(&client).await;
            assert!(kept.iter().map(Deletion::weight).sum::<usize>() < 150, "{kept:?}");
        }
        cluster.restart(LAST).await;
        wait_for("equal replicas", TIME_LIMIT, async || equal(&client).await).await;
        assert_eq!(ql(&client, "SELECT f0 FROM kept, top").await, "1 1.0\n9 9.0");
        check_restore(&client).await;

        // A wider deletion that drops nothing must not extend the bound to other names.
        client.admin().delete(&DeleteQuery::all("metrics")).await.unwrap();
        put(&client, "default", "kept f0=2 2\ntop f0=3 3").await.unwrap();
        cluster.node(LAST).fold().await;
        assert_eq!(ql(&client, "SELECT f0 FROM kept, top").await, "2 2.0\n3 3.0");
        cluster.finish().await;
    });
}

#[test]
fn repeated_drops_of_a_field_in_one_policy_spare_other_fields_and_policies() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7334).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        ql(&client, "CREATE RETENTION POLICY year ON metrics DURATION INF REPLICATION 1").await;
        put(&client, "default", "m n=1,k=1 1").await.unwrap();
        for round in 1..=5 {
            put(&client, "year", &format!("m n=true,k=1 {round}")).await.unwrap();
            client.admin().drop_field_in_policy("metrics", "year", "m", "n").await.unwrap();
        }
        assert_eq!(records(&client).await[0].retired.len(), 2);
        // The other policy's id for this type is below the bound, so it cannot be shared.
        put(&client, "year", "m n=7 9").await.unwrap();
        put(&client, "default", "m n=2 9").await.unwrap();
        check_restore(&client).await;
        for database in ["metrics", "copy"] {
            let sums = try_ql_in(
                &client,
                database,
                "SELECT sum(n), sum(k) FROM year.m; SELECT sum(n) FROM m",
            );
            assert_eq!(sums.await.unwrap(), "0 7.0 5.0\n0 3.0");
        }
        cluster.finish().await;
    });
}
