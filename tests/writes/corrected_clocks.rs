//! The clocks of a whole cluster are set back. Writes go on, later ones win, deletions cover only
//! what came before them, and backups restore. A client or one node of three still cannot push
//! versions ahead.
//!
//! Invariant: later writes use lower values, because the higher value wins if the versions are
//! equal.

use std::{path::Path, sync::Arc, time::Duration};

use quorate_backup::{BackupOptions, Restore, RestoreOptions, backup};
use quorate_client::{
    Client, Level, Point, WriteOptions, admin::DeleteQuery, spool::Spool, write::Version,
};
use quorate_protocol::{code::Code, id::NodeId};
use quorate_segment::{
    disk::{Keep, MemoryDisk},
    executor::Executor,
};
use quorate_tests::harness::{
    archive::extract,
    cluster::{Cluster, host},
    limit::{real, simulated},
    load::{EPOCH, batch_of},
    observe::{TIME_LIMIT, create_database, equal, export, wait_for, wait_healthy, wait_until},
    process::Processes,
    ql::notices,
};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::gateway::process::BINARY;

const THREE: NodeId = NodeId(3);
const HOURS: i64 = 7_200_000;
const MONTHS: i64 = 1_200 * HOURS;
/// In this time the nodes read each other's clocks.
const A_WHILE: Duration = Duration::from_secs(12);
const MINUTE: Duration = Duration::from_secs(60);

fn point(time: i64, value: i64) -> Point {
    Point::builder("m").field("v", value).at(time).unwrap()
}

async fn try_put(client: &Client, value: i64, options: &WriteOptions) -> Result<Version, Code> {
    let written = client.write("db", &batch_of(&[point(EPOCH, value)]), options).await;
    written.map(|receipt| receipt.version).map_err(|error| error.code())
}

async fn values(client: &Client, database: &str) -> String {
    let text = export(client, database, None).await.unwrap();
    text.lines().filter_map(|line| line.split(' ').nth(1)).collect::<Vec<_>>().join(" ")
}

/// Writes a value at the first attempt, and checks that it wins.
async fn wins(client: &Client, value: i64) {
    let written = try_put(client, value, &WriteOptions::default()).await;
    assert_eq!(written.map(drop), Ok(()), "the write of {value}");
    assert_eq!(values(client, "db").await, format!("v={value}i"));
}

async fn delete_all(client: &Client) {
    client.admin().delete(&DeleteQuery::all("db").measurement("m")).await.unwrap();
    assert_eq!(values(client, "db").await, "");
}

async fn start(nodes: u64, copies: u32, seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated(nodes, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", copies).await;
    wins(&client, 100).await;
    (cluster, client)
}

/// Writes once while all clocks are ahead, and corrects them at once.
async fn write_ahead(cluster: &mut Cluster, client: &Client, ahead_ms: i64) {
    cluster.set_all_clocks(ahead_ms);
    sleep(A_WHILE).await;
    wins(client, 99).await;
    cluster.set_all_clocks(0);
}

async fn cut_power(cluster: &mut Cluster) {
    for node in cluster.ids() {
        cluster.crash(node, Keep::Synced);
    }
    for node in cluster.ids() {
        cluster.restart(node).await;
    }
}

async fn new_client(cluster: &mut Cluster) -> Client {
    let client = cluster.client().await;
    wait_healthy(&client, &cluster.ids()).await;
    client
}

async fn restore(client: &Client, dir: &Path) {
    let prepared = Restore::prepare(client, dir, RestoreOptions::default()).await.unwrap();
    assert_eq!(prepared.run().await.unwrap().missing_replicas, 0);
}

#[test]
#[ignore = "slow"]
fn busy_idle_and_new_clients_keep_their_order_from_the_moment_of_the_correction() {
    for (nodes, copies, ahead) in [(1, 1, HOURS), (1, 1, 30_000), (3, 3, MONTHS), (3, 1, HOURS)] {
        simulated(async {
            let (mut cluster, busy) = start(nodes, copies, 7321).await;
            let idle = cluster.client().await;
            let sleeper = cluster.client().await;
            write_ahead(&mut cluster, &busy, ahead).await;
            let new = cluster.client().await;
            for value in [90, 80, 70] {
                wins(&idle, value).await;
                wins(&busy, value - 1).await;
                wins(&new, value - 2).await;
                sleep(A_WHILE / 2).await;
            }
            for (value, client) in [(60, &sleeper), (59, &busy), (58, &new)] {
                delete_all(&idle).await;
                wins(client, value).await;
            }
            let notice = notices(&new, "versions_ahead").await;
            assert_eq!(notice.matches("check the clock").count() as u64, nodes, "{notice}");
            cluster.finish().await;
        });
    }
}

#[test]
fn an_only_owner_recovers_the_floor_that_no_node_has_saved_yet() {
    simulated(async {
        let (mut cluster, first) = start(3, 1, 7329).await;
        sleep(A_WHILE).await;
        write_ahead(&mut cluster, &first, 480_000).await;
        cut_power(&mut cluster).await;
        sleep(A_WHILE).await;
        wins(&new_client(&mut cluster).await, 90).await;
        cluster.finish().await;
    });
}

#[test]
fn a_start_recovers_no_floor_from_a_version_that_one_fast_clock_has_allowed() {
    simulated(async {
        let (mut cluster, client) = start(3, 3, 7331).await;
        sleep(A_WHILE).await;
        for node in cluster.ids() {
            cluster.stop(node).await;
        }
        cluster.set_all_clocks(480_000);
        cluster.restart(THREE).await;
        sleep(A_WHILE).await;
        try_put(&client, 99, &WriteOptions::at(Level::One)).await.unwrap();
        sleep(A_WHILE).await;
        cluster.crash(THREE, Keep::Synced);
        cluster.set_all_clocks(0);
        for node in cluster.ids() {
            cluster.restart(node).await;
        }
        sleep(A_WHILE).await;
        let client = cluster.client().await;
        assert_eq!(notices(&client, "versions_ahead").await, "");
        assert_ne!(notices(&client, "versions_disputed").await, "");
        cluster.finish().await;
    });
}

#[test]
fn the_floor_outlives_power_cuts_and_a_lost_disk() {
    for nodes in [1, 3] {
        simulated(async {
            let (mut cluster, first) = start(nodes.into(), nodes, 7322).await;
            write_ahead(&mut cluster, &first, MONTHS).await;
            // The first cut comes before the floor is saved.
            for value in [90, 80] {
                cut_power(&mut cluster).await;
                wins(&new_client(&mut cluster).await, value).await;
                sleep(A_WHILE).await;
                wins(&first, value - 1).await;
            }
            if nodes > 1 {
                cluster.stop(THREE).await;
                let successor = cluster.replace(THREE).await;
                let copy = async || export(&first, "db", Some(successor)).await.unwrap_or_default();
                wait_until("a new copy", async || copy().await.contains("v=79i")).await;
                try_put(&first, 70, &WriteOptions::at(Level::All)).await.unwrap();
            }
            cluster.finish().await;
        });
    }
}

#[test]
fn the_clock_overtakes_the_floor_and_starts_in_the_past_do_not_raise_it() {
    simulated(async {
        let (mut cluster, client) = start(1, 1, 7323).await;
        write_ahead(&mut cluster, &client, 100_000).await;
        for value in [90, 80, 70] {
            cluster.set_all_clocks(-MONTHS);
            wins(&client, value).await;
            cut_power(&mut cluster).await;
            wins(&new_client(&mut cluster).await, value - 1).await;
            cluster.set_all_clocks(0);
            sleep(A_WHILE).await;
        }
        for value in (0..18).rev() {
            wins(&client, value).await;
            sleep(A_WHILE).await;
        }
        assert_eq!(notices(&client, "versions_ahead").await, "");
        assert!(client.new_version().0 <= client.env().clock.wall_ns());
        cluster.finish().await;
    });
}

#[test]
fn a_deletion_divides_a_spool_while_the_floor_leads() {
    simulated(async {
        let (mut cluster, admin) = start(1, 1, 7324).await;
        write_ahead(&mut cluster, &admin, HOURS).await;
        let device = cluster.client().await;
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let writer = device.spooled_writer("db", spool).unwrap();
        cluster.net().partition(host(NodeId(1)), cluster.last_client_host());
        writer.write(&point(EPOCH + 1, 1)).await.unwrap();
        sleep(A_WHILE).await;
        delete_all(&admin).await;
        sleep(A_WHILE).await;
        writer.write(&point(EPOCH + 2, 2)).await.unwrap();
        cluster.net().heal_all();
        wait_until("an empty spool", async || writer.spool().points == 0).await;
        assert_eq!(values(&admin, "db").await, "v=2i");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_client_gains_nothing_by_many_small_steps() {
    for ahead in [0, HOURS] {
        simulated(async {
            let (mut cluster, client) = start(3, 3, 7325).await;
            write_ahead(&mut cluster, &client, ahead).await;
            let mut version = client.new_version();
            for _ in 0..15 {
                let next = Version(version.0 + 25_000_000_000);
                let options = WriteOptions { version: Some(next), ..WriteOptions::default() };
                version = try_put(&client, 90, &options).await.unwrap_or(version);
                delete_all(&client).await;
                sleep(A_WHILE / 4).await;
            }
            let lead_ms = (version.0 - client.env().clock.wall_ns()).cast_signed() / 1_000_000;
            assert!((ahead..=ahead + 60_000).contains(&lead_ms), "{lead_ms} ms");
            wins(&client, 80).await;
            cluster.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_that_was_alone_with_a_fast_clock_raises_nothing_until_an_admin_accepts_it() {
    simulated(async {
        let (mut cluster, client) = start(3, 3, 7326).await;
        let local = cluster.client().await;
        let address = cluster.last_client_host();

        cluster.stop(THREE).await;
        for other in [NodeId(1), NodeId(2)] {
            cluster.net().partition(host(other), host(THREE));
            cluster.net().partition(host(other), address);
        }
        cluster.set_clock(THREE, HOURS);
        cluster.set_client_clock(address, HOURS);
        cluster.restart(THREE).await;
        sleep(A_WHILE).await;
        try_put(&local, 99, &WriteOptions::at(Level::One)).await.unwrap();

        let is_on_time = async |client: &Client| {
            let version = try_put(client, 90, &WriteOptions::default()).await;
            let limit = Version(client.env().clock.wall_ns() + 61_000_000_000);
            if version.is_ok_and(|version| version < limit) {
                Ok(())
            } else {
                Err(format!("{version:?}"))
            }
        };
        for _ in 0..3 {
            is_on_time(&client).await.unwrap();
        }

        cluster.set_all_clocks(0);
        cluster.net().heal_all();
        wait_for("a write beside the third node", MINUTE, async || is_on_time(&local).await).await;
        sleep(2 * A_WHILE).await;

        // Its hints have brought the version to the other nodes by now.
        cut_power(&mut cluster).await;
        sleep(A_WHILE).await;
        let client = cluster.client().await;
        client.admin().delete(&DeleteQuery::all("db").measurement("m")).await.unwrap();
        is_on_time(&client).await.unwrap();
        assert_eq!(notices(&client, "versions_ahead").await, "");
        let notice = notices(&client, "versions_disputed").await;
        assert!(notice.contains("accept-versions"), "{notice}");

        assert!(client.admin().accept_versions(THREE).await.unwrap().is_some());
        sleep(A_WHILE).await;
        wins(&client, 80).await;
        assert_eq!(notices(&client, "versions_disputed").await, "");
        wait_for("equal copies", TIME_LIMIT, async || equal(&client).await).await;
        cluster.finish().await;
    });
}

#[test]
fn a_backup_with_versions_from_the_future_restores_into_a_new_cluster() {
    for (nodes, has_deletion) in [(1, true), (3, false)] {
        simulated(async {
            let (mut old, client) = start(1, nodes, 7327).await;
            let dir = TempDir::new().unwrap();
            write_ahead(&mut old, &client, MONTHS).await;
            if has_deletion {
                delete_all(&client).await;
            }
            wins(&client, 90).await;
            backup(&client, dir.path(), &BackupOptions::default()).await.unwrap();
            old.finish().await;

            let mut new = Cluster::simulated(nodes.into(), 7328).await;
            let client = new.client().await;
            let idle = new.client().await;
            restore(&client, dir.path()).await;
            assert_eq!(values(&client, "db").await, "v=90i");
            wins(&idle, 80).await;
            cut_power(&mut new).await;
            wins(&new_client(&mut new).await, 70).await;
            new.finish().await;
        });
    }
}

/// Three nodes of 0.1.4 took `m v=99i 1` into `db` while their clocks were eight years ahead. After
/// the correction they lost `m v=98i 1`, and were killed. Their backup also has `deleted`, with a
/// deletion of `m` and a later value from that time.
fn left_by_0_1_4() -> TempDir {
    extract(&Path::new(env!("CARGO_MANIFEST_DIR")).join("released/2d010386-fast-clock.tar.zst"))
}

async fn replaces_the_old_value(client: &Client, database: &str) {
    assert_eq!(values(client, database).await, "v=99i");
    client.write(database, &batch_of(&[point(1, 90)]), &WriteOptions::default()).await.unwrap();
    assert_eq!(values(client, database).await, "v=90i");
}

#[test]
fn a_backup_that_0_1_4_has_made_after_a_fast_clock_restores() {
    let root = left_by_0_1_4();
    simulated(async {
        let mut cluster = Cluster::simulated(3, 7329).await;
        let client = cluster.client().await;
        restore(&client, &root.path().join("backup")).await;
        replaces_the_old_value(&client, "db").await;
        replaces_the_old_value(&client, "deleted").await;
        cluster.finish().await;
    });
}

#[test]
fn the_directories_that_0_1_4_has_left_after_a_fast_clock_heal() {
    real(async {
        let cluster = Processes::reopen(BINARY, left_by_0_1_4(), 3, "").await;
        let client = cluster.client().await;
        wait_healthy(&client, &[1, 2, 3].map(NodeId)).await;
        let reports =
            async || notices(&client, "versions_ahead").await.matches("check the clock").count();
        wait_until("a floor on every node", async || reports().await == 3).await;
        replaces_the_old_value(&client, "db").await;
        delete_all(&client).await;
        wins(&client, 80).await;
        let accepted = cluster.quorate(&["node-ctl", "accept-versions", "n1", "--yes"]).await;
        let expected = "n1 has no values with versions from the future, so nothing was changed\n";
        assert_eq!(accepted.stdout, expected, "{}", accepted.stderr);
    });
}
