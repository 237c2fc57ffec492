//! A client's clock jumps and is corrected. The client writes again at once, its spool loses
//! nothing, and its later writes win.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use quorate_client::{
    Client, Level, Point, WriteOptions, Writer,
    admin::PolicyOptions,
    error::WriteError,
    spool::Spool,
    write::Version,
    writer::{Pushed, WriterConfig},
};
use quorate_protocol::{code::Code, id::NodeId};
use quorate_segment::{
    disk::{Keep, MemoryDisk},
    executor::Executor,
};
use quorate_tests::harness::{
    cluster::{Cluster, host},
    limit::simulated,
    load::{EPOCH, batch_of},
    observe::{
        TIME_LIMIT, create_database, export, exports, wait_drained, wait_healthy, wait_until,
    },
};
use tokio::time::{Instant, sleep};

const SECOND: i64 = 1_000;
const HOURS: i64 = 7_200 * SECOND;

/// A client whose clock can be set.
struct Scene {
    cluster: Cluster,
    client: Client,
    host: Ipv4Addr,
}

impl Scene {
    async fn new(seed: u64) -> Self {
        let mut cluster = Cluster::simulated(3, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        Self { host: cluster.last_client_host(), cluster, client }
    }

    fn set_clock(&self, ahead_ms: i64) {
        self.cluster.set_client_clock(self.host, ahead_ms);
    }

    fn cut_off(&self) {
        for node in self.cluster.ids() {
            self.cluster.net().partition(host(node), self.host);
        }
    }

    /// The next process of the device, whose clock is right.
    async fn restart(&mut self) {
        self.client.close().await;
        self.cluster.net().heal_all();
        self.client = self.cluster.client().await;
        self.host = self.cluster.last_client_host();
    }

    fn writer(&self, database: &str, disk: &MemoryDisk) -> Writer {
        let spool = Spool::at("/spool").files(Arc::new(disk.clone()), Executor::Inline);
        self.client.spooled_writer(database, spool).unwrap()
    }

    async fn put(&self, database: &str, point: Point, level: Level) -> Result<Version, WriteError> {
        let batch = batch_of(&[point]);
        let options = WriteOptions::at(level);
        self.client.write(database, &batch, &options).await.map(|receipt| receipt.version)
    }

    /// The values, by time.
    async fn values(&self, database: &str) -> String {
        let text = export(&self.client, database, None).await.unwrap();
        text.lines().filter_map(|line| line.split(' ').nth(1)).collect::<Vec<_>>().join(" ")
    }
}

/// Later writes use lower values, because the higher value wins if the versions are equal.
fn point(time: i64, value: i64) -> Point {
    Point::builder("m").field("v", value).at(EPOCH + time).unwrap()
}

async fn spool(writer: &Writer, point: Point) {
    let pushed = writer.write(&point).await;
    assert!(matches!(pushed, Ok(Pushed::Spooled(_))), "{pushed:?}");
}

async fn wait_sent(writer: &Writer) {
    wait_until("an empty spool", async || writer.spool().points == 0).await;
    assert_eq!(writer.spool().refused, 0);
}

#[test]
fn the_first_write_after_the_correction_succeeds_and_is_not_ahead() {
    simulated(async {
        let scene = Scene::new(6601).await;
        let writer = scene.client.writer("db", WriterConfig::default());
        let first = scene.put("db", point(0, 9), Level::All).await.unwrap();
        let begun = Instant::now();
        for (value, ahead) in [(8, HOURS), (7, 90 * SECOND), (6, 100_000 * HOURS)] {
            scene.set_clock(ahead);
            let error = scene.put("db", point(0, 99), Level::Quorum).await.unwrap_err();
            assert_eq!(error.code(), Code::ClockSkew, "{error}");
            scene.set_clock(0);
            let Ok(Pushed::Written(version)) = writer.write(&point(0, value)).await else {
                panic!("{ahead} ms: {:?}", writer.stats())
            };
            let later = Duration::from_nanos(version.0 - first.0);
            assert!(later < begun.elapsed() + Duration::from_secs(1), "{later:?}");
            assert_eq!(scene.values("db").await, format!("v={value}i"));
        }
        scene.cluster.finish().await;
    });
}

#[test]
fn accepted_versions_still_bind_whichever_way_the_clock_jumps() {
    simulated(async {
        let scene = Scene::new(6602).await;
        for (value, ahead) in (0..9).rev().zip([50 * SECOND, HOURS, 0, -HOURS, HOURS, -HOURS, 0]) {
            scene.set_clock(ahead);
            let written = scene.put("db", point(0, value), Level::Quorum).await;
            assert_eq!(written.is_ok(), ahead != HOURS, "{ahead} ms: {written:?}");
            if written.is_ok() {
                assert_eq!(scene.values("db").await, format!("v={value}i"), "{ahead} ms");
            }
        }
        scene.cluster.finish().await;
    });
}

#[test]
fn no_hint_keeps_a_version_from_the_future() {
    simulated(async {
        let mut scene = Scene::new(6603).await;
        scene.put("db", point(0, 9), Level::All).await.unwrap();
        scene.cluster.stop(NodeId(3)).await;
        scene.cluster.wait_up(&scene.client, &[NodeId(1), NodeId(2)]).await;
        scene.set_clock(HOURS);
        for level in [Level::Quorum, Level::Any] {
            let error = scene.put("db", point(0, 8), level).await.unwrap_err();
            assert_eq!(error.code(), Code::ClockSkew, "{error}");
        }
        scene.set_clock(0);
        scene.put("db", point(0, 7), Level::Quorum).await.unwrap();
        scene.cluster.restart(NodeId(3)).await;
        let nodes = scene.cluster.ids();
        wait_healthy(&scene.client, &nodes).await;
        assert!(scene.client.settle(TIME_LIMIT).await);
        wait_drained(&scene.client, &nodes).await;
        for (node, text) in exports(&scene.client, "db", &nodes).await {
            assert_eq!(text, format!("m v=7i {EPOCH}\n"), "node {node}");
        }
        scene.cluster.finish().await;
    });
}

#[test]
fn a_spool_keeps_the_points_of_a_fast_clock_between_the_earlier_and_the_later_writes() {
    for ahead in [90 * SECOND, HOURS] {
        simulated(async {
            let scene = Scene::new(6604).await;
            let writer = scene.writer("db", &MemoryDisk::new());
            writer.write(&point(0, 9)).await.unwrap();
            scene.set_clock(ahead);
            for (time, value) in [(0, 8), (1, 8), (1, 7), (2, 8)] {
                spool(&writer, point(time, value)).await;
            }
            scene.set_clock(0);
            let corrected = Instant::now();
            scene.put("db", point(2, 6), Level::Quorum).await.unwrap();
            wait_sent(&writer).await;
            assert!(corrected.elapsed() < Duration::from_secs(5), "{:?}", corrected.elapsed());
            assert_eq!(scene.values("db").await, "v=8i v=7i v=6i");
            assert!(scene.client.close().await);
            scene.cluster.finish().await;
        });
    }
}

#[test]
fn the_next_process_sends_the_points_of_a_fast_clock_below_its_own() {
    simulated(async {
        let mut scene = Scene::new(6605).await;
        let disk = MemoryDisk::new();
        let writer = scene.writer("db", &disk);
        scene.cut_off();
        spool(&writer, point(0, 9)).await;
        scene.set_clock(HOURS);
        spool(&writer, point(0, 8)).await;
        spool(&writer, point(1, 8)).await;
        let disk = disk.crash(Keep::Synced);
        scene.restart().await;
        let writer = scene.writer("db", &disk);
        writer.write(&point(1, 7)).await.unwrap();
        wait_sent(&writer).await;
        assert_eq!(scene.values("db").await, "v=8i v=7i");
        scene.cluster.finish().await;
    });
}

#[test]
fn a_new_version_outlives_a_power_cut() {
    simulated(async {
        let mut scene = Scene::new(6606).await;
        let disk = MemoryDisk::new();
        // The missing database holds the points back until the clock is corrected.
        let writer = scene.writer("late", &disk);
        scene.set_clock(90 * SECOND);
        spool(&writer, point(0, 9)).await;
        spool(&writer, point(1, 9)).await;
        scene.set_clock(0);
        scene.put("db", point(0, 0), Level::Quorum).await.unwrap();
        let disk = disk.crash(Keep::Synced);
        create_database(&scene.client, "late", 3).await;
        scene.put("late", point(1, 8), Level::Quorum).await.unwrap();
        scene.restart().await;
        // The nodes would accept the old version by now.
        sleep(Duration::from_secs(100)).await;
        wait_sent(&scene.writer("late", &disk)).await;
        assert_eq!(scene.values("late").await, "v=9i v=8i");
        scene.cluster.finish().await;
    });
}

#[test]
fn a_fast_clock_drops_no_point_for_its_age() {
    simulated(async {
        let scene = Scene::new(6607).await;
        let hour = PolicyOptions::default().retention(Duration::from_secs(3_600));
        scene.client.admin().create_database_with("short", &hour).await.unwrap();
        let writer = scene.writer("short", &MemoryDisk::new());
        scene.set_clock(HOURS);
        spool(&writer, point(0, 1)).await;
        assert_eq!(writer.write(&point(-HOURS * 1_000_000, 2)).await, Ok(Pushed::Dropped));
        sleep(Duration::from_secs(15)).await;
        scene.set_clock(0);
        wait_sent(&writer).await;
        assert_eq!(scene.values("short").await, "v=1i");
        scene.cluster.finish().await;
    });
}
