//! Shard groups end early when their shards grow large, and no write fails or waits for that.

use std::{sync::Arc, time::Duration};

use quorate_client::{Client, WriteOptions};
use quorate_node::NodeConfig;
use quorate_protocol::{consistency::Level, id::NodeId, map::Group, point::Point};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    dice::Dice,
    gauges::Gauges,
    history::Ledger,
    limit::simulated,
    load::write,
    observe::{
        TIME_LIMIT, create_database, exports, leader, wait_drained, wait_healthy, wait_until,
    },
};
use tokio::time::{Instant, sleep};

const SECOND: i64 = 1_000_000_000;
const DAY: i64 = 86_400 * SECOND;
const ENDED: &str = "quorate_groups_ended_early_total";

/// Three nodes whose shards are large after four reports of one sender.
struct Scene {
    cluster: Cluster,
    client: Client,
    ledger: Ledger,
}

impl Scene {
    async fn start(seed: u64) -> Self {
        let plan = Plan::of(3).configured(|_: NodeId, config: &mut NodeConfig| {
            config.large_shard_bytes = 4_000;
            config.housekeeping_s = 1;
            config.shard.fold_age_ms = 100;
            config.shard.dense_after_ms = 0;
            config.shard.dense_idle_ms = 3_000;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        Self { cluster, client, ledger: Ledger::new() }
    }

    fn now(&mut self) -> i64 {
        self.cluster.client_env().clock.wall_ns() as i64
    }

    fn groups(&self) -> Vec<Arc<Group>> {
        let map = self.client.map();
        map.database_named("db").unwrap().policy_named(None).unwrap().groups.clone()
    }

    /// Writes one report a second. None may take as long as the pause after a refusal by a closing
    /// group.
    async fn report(&self, times: impl IntoIterator<Item = i64>) {
        for time in times {
            // Compressed, this takes about 1,000 bytes.
            let text = Dice::new(time.cast_unsigned()).letters(1_650);
            let point = Point::builder("m").field("text", text).at(time).unwrap();
            let options = WriteOptions::at(Level::Quorum);
            let began = Instant::now();
            write(&self.client, "db", &[point], &options, &self.ledger).await.unwrap();
            assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn finish(self) {
        assert!(self.client.settle(TIME_LIMIT).await);
        wait_drained(&self.client, &self.cluster.ids()).await;
        self.ledger.check(&exports(&self.client, "db", &self.cluster.ids()).await).assert_whole();
        self.cluster.finish().await;
    }
}

fn every(step: i64, first: i64, count: i64) -> impl Iterator<Item = i64> {
    (0..count).map(move |at| first + at * step)
}

#[test]
fn a_large_group_ends_a_minute_after_its_last_point_and_later_groups_are_left_alone() {
    simulated(async {
        let metrics = Gauges::install();
        let mut scene = Scene::start(561).await;
        let first = scene.now();
        scene.report([first, first + 30 * DAY]).await;
        let before = scene.groups();
        scene.report(every(SECOND, first + 2 * SECOND, 12)).await;
        let cut = scene.groups()[0].end;
        assert!((first + 64 * SECOND..first + 74 * SECOND).contains(&cut), "{}", cut - first);
        assert!(metrics.count(ENDED) > 0);

        scene.report([cut - 1, cut]).await;
        let after = scene.groups();
        assert_eq!((after[1].start, after[1].end), (cut, before[0].end));
        assert_eq!(after[2], before[1]);
        wait_until("dense passes", async || metrics.count("quorate_shard_dense_passes_total") >= 3)
            .await;
        scene.finish().await;
    });
}

#[test]
fn a_backfill_in_the_order_of_time_is_cut_into_pieces_ahead_of_its_sender() {
    simulated(async {
        let mut scene = Scene::start(562).await;
        let first = scene.now() - 700 * DAY;
        scene.report(every(600 * SECOND, first, 45)).await;
        let groups = scene.groups();
        assert!(groups.len() > 1 && groups[0].end < first + DAY / 2, "{groups:?}");
        assert_eq!(groups[1].start, groups[0].end);
        scene.finish().await;
    });
}

#[test]
fn a_group_that_cannot_end_keeps_taking_writes() {
    simulated(async {
        let mut scene = Scene::start(563).await;
        let now = scene.now();
        let backfill = now - 70 * DAY;
        let overwrites = now - 140 * DAY;
        scene.report([overwrites + 7 * SECOND, backfill, now]).await;
        let before = scene.groups();
        scene.report([before[2].end - 1]).await;
        scene.report(every(SECOND, now + SECOND, 10)).await;
        scene.report(every(-SECOND, backfill - SECOND, 10)).await;
        scene.report(every(SECOND, overwrites, 7).chain(every(SECOND, overwrites, 7))).await;
        assert_eq!(scene.groups(), before);
        scene.finish().await;
    });
}

#[test]
fn no_end_begins_while_a_member_is_silent() {
    simulated(async {
        let mut scene = Scene::start(564).await;
        let ids = scene.cluster.ids();
        let lead = leader(&scene.client, &ids).await;
        let other = *ids.iter().find(|id| **id != lead).unwrap();
        let mut times = every(SECOND, scene.now(), i64::MAX);
        scene.report(times.by_ref().take(1)).await;
        let before = scene.groups();

        scene.cluster.isolate(other);
        scene.report(times.by_ref().take(12)).await;
        assert_eq!(scene.groups(), before);
        scene.cluster.rejoin(other);
        wait_healthy(&scene.client, &ids).await;
        scene.report(times.by_ref().take(6)).await;
        assert!(scene.groups()[0].end < before[0].end);
        scene.finish().await;
    });
}
