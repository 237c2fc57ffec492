//! A write at quorum that begins after another was acknowledged wins, whatever has put versions
//! ahead of the clocks. `order_model` checks the same rule in every order of events.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use quorate_client::{
    Client, Level, Point, WriteOptions,
    admin::DeleteQuery,
    error::Code,
    spool::Spool,
    write::{Receipt, Step},
    writer::{Pushed, WriterConfig},
};
use quorate_protocol::{
    id::{NodeId, Version},
    message::OrderedWrite,
};
use quorate_segment::{disk::MemoryDisk, executor::Executor};
use quorate_tests::harness::{
    cluster::{Cluster, client_host, host},
    limit::simulated,
    load::batch_of,
    net::Link,
    observe::{TIME_LIMIT, create_database, exports, wait_drained, wait_for},
    raw::{Raw, encode},
};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const THREE: NodeId = NodeId(3);

/// Three nodes and two clients with the right time. The client `idle` hears of no version that it
/// does not ask for.
struct Scene {
    cluster: Cluster,
    busy: Client,
    idle: Client,
}

/// The number of the host of [`Scene::idle`]. The cluster has a client of its own.
const IDLE_HOST: usize = 3;

fn point(key: &str, value: i64) -> Point {
    Point::builder("m").tag("k", key).field("v", value).at(1).unwrap()
}

async fn write(client: &Client, key: &str, value: i64) -> Receipt {
    let options = WriteOptions { history_bytes: 1 << 16, ..WriteOptions::at(Level::Quorum) };
    client.write("db", &batch_of(&[point(key, value)]), &options).await.unwrap()
}

fn new_versions(receipt: &Receipt) -> usize {
    let entries = receipt.history.as_ref().unwrap().entries();
    entries.iter().filter(|entry| matches!(entry.step, Step::NewVersion { .. })).count()
}

impl Scene {
    async fn new(seed: u64) -> Self {
        let mut cluster = Cluster::simulated(3, seed).await;

        let busy = cluster.client().await;
        let idle = cluster.client().await;
        cluster.wait_healthy(&busy, &cluster.ids()).await;
        create_database(&busy, "db", 3).await;
        write(&idle, "p", 0).await;
        sleep(2 * SECOND).await;
        Self { cluster, busy, idle }
    }

    /// A third client writes another point with a clock that is ahead, and `busy` adopts its
    /// version.
    async fn run_ahead(&mut self, ms: i64) {
        let fast = self.cluster.client_ahead(ms).await;
        write(&fast, "other", 0).await;
        fast.close().await;
        write(&self.busy, "other", 1).await;
    }

    fn cut_off_idle(&self, nodes: &[NodeId]) {
        for node in nodes {
            self.cluster.net().partition(client_host(IDLE_HOST), host(*node));
        }
    }

    /// The values of a point on all nodes, once they have no hints.
    async fn values(&mut self, key: &str) -> Vec<String> {
        let ids = self.cluster.ids();
        self.cluster.wait_healthy(&self.busy, &ids).await;
        self.idle.settle(TIME_LIMIT).await;
        wait_drained(&self.busy, &ids).await;
        let prefix = format!("m,k={key} v=");
        let value = |(_, text): (NodeId, String)| {
            text.lines().find_map(|line| line.strip_prefix(&prefix)).unwrap_or("none").to_owned()
        };
        exports(&self.busy, "db", &ids).await.into_iter().map(value).collect()
    }

    async fn ends_with(mut self, value: i64) {
        assert_eq!(self.values("p").await, vec![format!("{value}i 1"); 3]);
        self.cluster.finish().await;
    }
}

#[test]
fn a_deletion_that_misses_a_member_puts_no_version_ahead() {
    simulated(async {
        let scene = Scene::new(4801).await;
        scene.cluster.isolate(THREE);
        scene.cut_off_idle(&scene.cluster.ids());
        let query = DeleteQuery::all("db").tag("k", "other");
        let delete =
            async || scene.busy.admin().delete(&query).await.map_err(|error| error.to_string());
        let deleted = wait_for("a deletion", TIME_LIMIT, delete).await;
        assert!(deleted.version.0 <= scene.busy.env().clock.wall_ns());
        write(&scene.busy, "p", 1).await;
        sleep(SECOND).await;
        scene.cluster.net().heal_all();
        let options = WriteOptions { retry_for: TIME_LIMIT, ..WriteOptions::default() };
        scene.idle.write("db", &batch_of(&[point("p", 2)]), &options).await.unwrap();
        scene.ends_with(2).await;
    });
}

#[test]
#[ignore = "slow"]
fn an_idle_client_wins_after_a_third_clock_in_every_way_of_writing() {
    simulated(async {
        let mut scene = Scene::new(4802).await;
        let spool = Spool::at("/spool").files(Arc::new(MemoryDisk::new()), Executor::Inline);
        let spooled = scene.idle.spooled_writer("db", spool).unwrap();
        let writer = scene.idle.writer("db", WriterConfig::default());

        for way in 1..=4 {
            scene.run_ahead(10_000 * way).await;
            let earlier = write(&scene.busy, "p", -way).await.version;
            sleep(SECOND).await;
            let later = point("p", way);
            let written = |pushed| match pushed {
                Ok(Pushed::Written(version)) => version,
                other => panic!("{other:?}"),
            };

            let version = match way {
                1 => {
                    let receipt = write(&scene.idle, "p", way).await;
                    assert_eq!(new_versions(&receipt), 1);
                    receipt.version
                }
                2 => {
                    let batch = batch_of(&[later]);
                    let options = scene.idle.options();
                    let sent = scene.idle.send("db", &batch, options).await;
                    sent.outcome().await.unwrap().version
                }
                3 => written(writer.push(&later).await.unwrap().await),
                _ => written(spooled.push(&later).await.unwrap().await),
            };

            assert!(version > earlier, "way {way}");
            assert_eq!(scene.values("p").await, vec![format!("{way}i 1"); 3]);
        }
        scene.ends_with(4).await;
    });
}

#[test]
fn a_version_counts_although_the_clock_has_passed_it_when_the_answer_comes() {
    simulated(async {
        let mut scene = Scene::new(4803).await;
        scene.run_ahead(1_000).await;
        let earlier = write(&scene.busy, "p", 1).await.version;
        let lead = Duration::from_nanos(earlier.0 - scene.idle.env().clock.wall_ns());
        sleep(lead - Duration::from_millis(10)).await;
        scene.cluster.net().set_link(Link { latency: SECOND / 20, ..Link::default() });
        write(&scene.idle, "p", 2).await;
        scene.ends_with(2).await;
    });
}

#[test]
fn a_version_that_is_slightly_ahead_is_acknowledged_when_the_clock_has_reached_it() {
    simulated(async {
        let mut scene = Scene::new(4804).await;
        let fast = scene.cluster.client_ahead(4).await;
        scene.cluster.net().set_link(Link { latency: Duration::ZERO, ..Link::default() });
        let ahead = write(&fast, "other", 0).await;
        assert!(scene.busy.observe(&ahead) && ahead.version.0 > scene.busy.env().clock.wall_ns());
        let receipt = write(&scene.busy, "p", 1).await;
        assert_eq!(new_versions(&receipt), 0);
        assert!(receipt.version.0 <= scene.busy.env().clock.wall_ns());
        scene.ends_with(1).await;
    });
}

#[test]
#[ignore = "slow"]
fn concurrent_writes_keep_their_one_round_trip_while_no_version_is_ahead() {
    simulated(async {
        let scene = Scene::new(4805).await;
        let clients = [&scene.busy, &scene.idle];
        for client in clients {
            write(client, "p", 0).await;
        }
        scene.cluster.net().set_link(Link { jitter: SECOND / 100, ..Link::default() });
        let tasks = (0..8).map(async |task| {
            for _ in 0..10 {
                assert_eq!(new_versions(&write(clients[task % 2], "p", 1).await), 0);
            }
        });
        join_all(tasks).await;
        scene.ends_with(1).await;
    });
}

#[test]
fn a_write_that_takes_a_new_version_passes_no_later_write_of_its_client() {
    simulated(async {
        let mut scene = Scene::new(4806).await;
        scene.run_ahead(30_000).await;
        let earlier = write(&scene.busy, "p", -1).await.version;
        sleep(SECOND).await;
        scene.cluster.net().set_link(Link { jitter: SECOND / 50, ..Link::default() });
        let receipts = join_all((1..=20).map(|value| write(&scene.idle, "p", value))).await;
        assert!(
            receipts.iter().all(|receipt| receipt.version > earlier && new_versions(receipt) == 1)
        );
        assert!(receipts.is_sorted_by(|a, b| a.version < b.version));
        scene.ends_with(20).await;
    });
}

#[test]
fn covered_rows_and_resends_keep_their_versions_while_the_other_rows_win() {
    simulated(async {
        let mut scene = Scene::new(4808).await;
        let old = write(&scene.idle, "p", 0).await.version;
        scene.run_ahead(30_000).await;
        write(&scene.busy, "p", 1).await;
        let resend = WriteOptions { version: Some(old), ..WriteOptions::default() };
        let resent = scene.busy.write("db", &batch_of(&[point("p", 0)]), &resend).await.unwrap();
        assert_eq!(resent.version, old);
        assert_eq!(scene.values("p").await, ["1i 1"; 3]);

        // The write is sent before the deletion, and arrives after it.
        scene.cut_off_idle(&scene.cluster.ids());
        let rows = batch_of(&[point("gone", 2), point("p", 2)]);
        let (result, ()) =
            tokio::join!(scene.idle.write("db", &rows, scene.idle.options()), async {
                scene.busy.admin().delete(&DeleteQuery::all("db").tag("k", "gone")).await.unwrap();
                scene.cluster.net().heal_all();
            });
        let error = result.unwrap_err();
        let failed: Vec<_> = error.failed.iter().map(|part| (part.code, part.rows.len())).collect();
        assert_eq!((failed, error.receipt.rows()), (vec![(Code::Deleted, 1)], 1));
        let again = scene.idle.resend("db", &rows, &error, scene.idle.options()).await;
        assert_eq!(again.unwrap_err().failed[0].code, Code::Deleted);
        assert_eq!(scene.values("gone").await, ["none"; 3]);
        scene.ends_with(2).await;
    });
}

#[test]
fn a_resend_after_send_raises_only_the_rows_that_no_deletion_covers() {
    simulated(async {
        let mut scene = Scene::new(4830).await;
        scene.run_ahead(30_000).await;
        write(&scene.busy, "p", 1).await;

        // The write is sent before the deletion. It arrives after a later write, above which it is
        // raised.
        scene.cut_off_idle(&scene.cluster.ids());
        let rows = batch_of(&[point("gone", 2), point("p", 2)]);
        let sent = scene.idle.send("db", &rows, scene.idle.options()).await;
        let first = sent.version();
        scene.busy.admin().delete(&DeleteQuery::all("db").tag("k", "gone")).await.unwrap();
        write(&scene.busy, "other", 2).await;
        scene.cluster.net().heal_all();
        let error = sent.outcome().await.unwrap_err();
        assert_eq!((error.code(), error.receipt.version), (Code::StaleMeta, first));

        let again = scene.idle.resend("db", &rows, &error, scene.idle.options()).await.unwrap_err();
        assert_eq!((again.code(), again.rows().count()), (Code::Deleted, 1));
        assert_eq!(scene.values("gone").await, ["none"; 3]);
        scene.ends_with(2).await;
    });
}

#[test]
fn a_point_that_joins_a_waiting_batch_wins_over_what_was_acknowledged_meanwhile() {
    simulated(async {
        let scene = Scene::new(4809).await;
        let config = WriterConfig { in_flight: 1, ..WriterConfig::default() };
        let writer = scene.idle.writer("db", config);
        scene.cut_off_idle(&scene.cluster.ids());
        let mut pending = Vec::new();
        for value in 0..2 {
            pending.push(writer.push(&point("other", value)).await.unwrap());
            sleep(SECOND / 50).await;
        }
        write(&scene.busy, "p", 1).await;
        sleep(SECOND / 50).await;
        pending.push(writer.push(&point("p", 2)).await.unwrap());
        scene.cluster.net().heal_all();
        assert!(join_all(pending).await.iter().all(Result::is_ok));
        scene.ends_with(2).await;
    });
}

#[test]
#[ignore = "slow"]
fn the_successor_of_a_lost_disk_reports_versions_that_only_the_other_owners_have() {
    simulated(async {
        let mut scene = Scene::new(4810).await;
        // The rows go with their database, so no refill can bring their version.
        create_database(&scene.busy, "scratch", 3).await;
        let fast = scene.cluster.client_ahead(55_000).await;
        let all = WriteOptions::at(Level::All);
        let ahead = fast.write("scratch", &batch_of(&[point("p", 1)]), &all).await.unwrap().version;
        scene.busy.admin().drop_database("scratch").await.unwrap();
        scene.cluster.kill(THREE);
        let successor = scene.cluster.replace(THREE).await;
        let map = scene.busy.current_map(TIME_LIMIT).await.unwrap();
        let now = Version(scene.busy.env().clock.wall_ns());
        let (write, part) = encode(&map, "db", &[point("p", 2)], now);
        let raw = Raw::new(scene.cluster.client_env(), scene.cluster.client_credentials("raw"));
        let connection = raw.connect(&map, successor).await;
        let request = OrderedWrite { write, is_ahead: false };
        let answer = connection.request(&request, part, Instant::now() + TIME_LIMIT).await;
        assert!(now < ahead);
        assert_eq!(answer.unwrap().0.ahead, ahead);
        scene.cluster.finish().await;
    });
}
