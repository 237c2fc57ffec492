//! The rate limit of hints holds for everything that brings a returning node the rows of those
//! hints.

use std::{ops::Range, time::Duration};

use quorate_client::{
    Query, WriteOptions,
    admin::{DeleteQuery, DigestRange},
};
use quorate_node::NodeConfig;
use quorate_protocol::{
    consistency::Level,
    id::{NodeId, Version},
    message::{HintAction, HintsDo, Mark, Repair, RepairMode, Write},
    point::Point,
};
use quorate_tests::harness::{
    cluster::{Cluster, DiskFault, client_host, host},
    dice::Dice,
    disk::Keep,
    limit::simulated,
    load::{EPOCH, write},
    loaded::{DATABASE, Loaded, plan},
    net::Uplink,
    observe::{TIME_LIMIT, create_database, export, export_query, queues, total},
    raw::{self, Raw},
};
use tokio::time::{Instant, sleep};

/// The returning node is the first one, which readers ask first.
const BACK: NodeId = NodeId(1);
const HOLDER: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);
const LIMIT: u64 = 20_000;
/// The node misses this many batches, which take a minute at the limit. Each row has one value.
const BATCHES: u64 = 60;
const SERIES: u64 = 20;
const ROW_BYTES: u64 = 1_000;
const ROWS: u64 = BATCHES * SERIES;
/// The bytes that it takes to open all connections of the node, and to probe their paths.
const HANDSHAKES: u64 = 150_000;

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn batch(number: u64) -> Vec<Point> {
    let point = |series| {
        let text = Dice::new(number * SERIES + series).letters(ROW_BYTES as usize);
        let point = Point::builder("log").tag("host", format!("h{series}")).field("text", text);
        point.at(EPOCH + number.cast_signed() * 1_000_000_000).unwrap()
    };
    (0..SERIES).map(point).collect()
}

/// Three owners that have batch 0, and a sender that chooses the holders of its hints.
struct Outage {
    world: Loaded,
    raw: Raw,
}

impl Outage {
    async fn prepare(seed: u64, adjust: fn(NodeId, &mut NodeConfig)) -> Self {
        let plan = plan(3).configured(move |node, config| {
            config.hint_delivery.rate_limit = LIMIT;
            adjust(node, config);
        });
        let mut world = Loaded::start(Cluster::simulated_with(plan, seed).await, 3).await;
        let all = WriteOptions::at(Level::All);
        write(&world.client, DATABASE, &batch(0), &all, &world.ledger).await.unwrap();
        world.cluster.net().set_uplink(host(BACK), Uplink::new(1_000_000_000, 2));
        let raw = Raw::new(world.cluster.client_env(), world.cluster.client_credentials("raw"));
        Self { world, raw }
    }

    /// Returns when the node has just started again, and one holder has hints for all that it has
    /// missed.
    async fn returned(seed: u64, adjust: fn(NodeId, &mut NodeConfig)) -> Self {
        let mut outage = Self::prepare(seed, adjust).await;
        outage.restart_after_missing_all().await;
        outage
    }

    async fn restart_after_missing_all(&mut self) {
        self.world.cluster.stop(BACK).await;
        self.miss(DATABASE, 1..BATCHES + 1, &[HOLDER]).await;
        self.restart().await;
    }

    async fn restart(&mut self) {
        self.traffic();
        self.world.cluster.restart(BACK).await;
    }

    /// Stores batches on the other two owners.
    async fn miss(&self, database: &str, batches: Range<u64>, holders: &[NodeId]) {
        let map = self.world.client.map();
        let now = self.world.cluster.net().env(host(HOLDER)).clock.wall_ns();
        for owner in [HOLDER, OTHER] {
            let connection = self.raw.connect(&map, owner).await;
            for number in batches.clone() {
                let (request, bytes) =
                    raw::encode(&map, database, &batch(number), Version(now + number));
                let hint_for = Vec::from_iter(holders.contains(&owner).then_some(BACK));
                let written = raw::send(&connection, &Write { hint_for, ..request }, &bytes).await;
                assert_eq!(written.copy.unwrap().error, None);
            }
        }
    }

    /// Leaves a repair mark for an owner on the third node.
    async fn mark(&self, owner: NodeId) {
        let mark = Mark { shard: self.world.shard(), owner, from: 0, to: i64::MAX };
        let other = self.raw.connect(&self.world.client.map(), OTHER).await;
        other.request(&mark, Default::default(), Instant::now() + TIME_LIMIT).await.unwrap();
    }

    /// The bytes that have passed the node's link since the last call, in both directions and with
    /// all overhead.
    fn traffic(&self) -> u64 {
        self.world.cluster.net().read_meter(host(BACK)).bytes
    }

    /// Watches the link. Heartbeats, rounds and headers need about half of the limit, and two
    /// batches may come at once.
    async fn assert_limited(&self, holders: u64, for_s: u64) {
        let mut passed = Vec::new();
        for _ in 0..for_s / 5 {
            sleep(seconds(5)).await;
            passed.push(self.traffic());
        }
        let most = holders * LIMIT * 7 + LIMIT * 3;
        let excess: u64 = passed.iter().map(|bytes| bytes.saturating_sub(most)).sum();
        assert!(excess <= HANDSHAKES, "{passed:?} bytes in five seconds each, and not {most}");
    }

    /// The missed rows that the node has.
    async fn rows(&self) -> u64 {
        let client = &self.world.client;
        let range = DigestRange::default();
        let digests =
            client.admin().shard_digest(self.world.shard(), BACK, range, TIME_LIMIT).await;
        digests.unwrap().iter().map(|digest| digest.values).sum::<u64>() - SERIES
    }

    /// Reads the last batch, and returns how long that took.
    async fn read(&self, level: Level) -> Duration {
        let query = Query::builder(DATABASE).range(batch(BATCHES)[0].time()..).build().unwrap();
        let begun = Instant::now();
        let text = export_query(&self.world.client, Query { level, ..query }).await.unwrap();
        assert_eq!(text.lines().count() as u64, SERIES);
        begun.elapsed()
    }

    async fn assert_whole_after(self, time: Duration) {
        sleep(time).await;
        assert_eq!(self.rows().await, ROWS);
        self.world.cluster.finish().await;
    }
}

#[test]
fn rows_travel_once_and_at_the_holders_limit_while_reads_go_elsewhere() {
    simulated(async {
        let only_the_holder = |node, config: &mut NodeConfig| {
            config.hint_delivery.rate_limit = if node == HOLDER { LIMIT } else { 0 };
        };
        let outage = Outage::returned(1, only_the_holder).await;
        for _ in 0..10 {
            outage.assert_limited(1, 5).await;
            let took = outage.read(Level::Quorum).await;
            assert!(took < Duration::from_millis(100), "a read took {took:?}");
        }
        assert!(outage.rows().await < ROWS);
        outage.assert_limited(1, 20).await;
        assert_eq!(outage.rows().await, ROWS);
        assert_eq!(total(&queues(&outage.world.client, &[HOLDER]).await.unwrap()).pending, 0);
        outage.assert_limited(0, 15).await;
        outage.world.finish().await;
    });
}

#[test]
fn the_limit_holds_with_two_holders_live_writes_a_deletion_and_a_restart() {
    simulated(async {
        let mut outage = Outage::prepare(2, |_, _| ()).await;
        outage.world.cluster.stop(BACK).await;
        outage.miss(DATABASE, 1..21, &[HOLDER, OTHER]).await;
        outage.miss(DATABASE, 21..51, &[HOLDER]).await;
        outage.miss(DATABASE, 51..61, &[OTHER]).await;
        outage.world.write_on(0..1, seconds(1));
        outage.restart().await;
        outage.assert_limited(2, 10).await;
        let deletion = DeleteQuery::all(DATABASE).tag("host", "h3").range(EPOCH + 1..);
        outage.world.client.admin().delete(&deletion).await.unwrap();
        outage.world.cluster.stop(BACK).await;
        outage.restart().await;
        outage.assert_limited(2, 55).await;
        let own = export(&outage.world.client, DATABASE, Some(BACK)).await.unwrap();
        assert_eq!(own.matches("host=h3 ").count(), 1);
        outage.world.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn the_limit_holds_after_a_partition_and_for_a_repair_mark() {
    simulated(async {
        let outage = Outage::prepare(3, |_, _| ()).await;
        let cluster = &outage.world.cluster;
        let client = &outage.world.client;
        cluster.isolate(BACK);
        sleep(seconds(15)).await;
        outage.miss(DATABASE, 1..BATCHES + 1, &[HOLDER]).await;
        outage.mark(BACK).await;
        sleep(seconds(10)).await;
        // The node first reaches an owner that has the rows, but no hints.
        cluster.net().heal(host(BACK), host(OTHER));
        outage.traffic();
        outage.assert_limited(1, 15).await;
        cluster.rejoin(BACK);
        outage.assert_limited(1, 90).await;
        let report = client.admin().cluster_status(seconds(2)).await.unwrap();
        assert!(report.members.into_iter().all(|(_, report)| report.unwrap().lacking.is_empty()));
        outage.world.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn repair_takes_over_at_the_limit_from_a_holder_that_is_dead_or_sick() {
    for fault in [None, Some(DiskFault::HungSyncs)] {
        simulated(async {
            let mut outage = Outage::returned(4, |_, _| ()).await;
            outage.assert_limited(1, 10).await;
            match fault {
                None => outage.world.cluster.kill(HOLDER),
                Some(fault) => outage.world.cluster.spoil_disk(HOLDER, fault),
            }
            outage.assert_limited(1, 70).await;
            outage.assert_whole_after(Duration::ZERO).await;
        });
    }
}

#[test]
fn rows_of_dropped_hints_and_of_other_shards_do_not_wait() {
    simulated(async {
        let mut outage = Outage::prepare(6, |_, _| ()).await;
        let client = outage.world.client.clone();
        let all = WriteOptions::at(Level::All);
        create_database(&client, "other", 3).await;
        write(&client, "other", &batch(0), &all, &outage.world.ledger).await.unwrap();
        outage.world.cluster.stop(BACK).await;
        outage.miss(DATABASE, 1..BATCHES + 1, &[HOLDER]).await;
        outage.miss("other", 1..31, &[]).await;
        outage.restart().await;
        sleep(seconds(8)).await;
        let own = export(&client, "other", Some(BACK)).await.unwrap();
        assert_eq!(own.lines().count() as u64, 31 * SERIES);
        assert!(outage.rows().await < ROWS / 4);
        let drop =
            HintsDo { target: BACK, action: HintAction::Drop, shard: None, force_any: false };
        client.admin().retry_or_drop_hints(HOLDER, drop, TIME_LIMIT).await.unwrap();
        outage.assert_whole_after(seconds(20)).await;
    });
}

#[test]
fn rows_of_hints_that_expire_during_the_delivery_are_repaired() {
    simulated(async {
        let slow = |_, config: &mut NodeConfig| {
            config.hint_delivery.rate_limit = LIMIT / 10;
            config.handoff.max_age_seconds = 20;
        };
        Outage::returned(7, slow).await.assert_whole_after(seconds(100)).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_read_that_cannot_do_without_the_replica_lifts_the_limit() {
    for case in ["all", "dead owner", "hung owner", "reader cut off"] {
        simulated(async {
            let mut outage = Outage::returned(8, |_, _| ()).await;
            outage.assert_limited(1, 5).await;
            let cluster = &mut outage.world.cluster;
            match case {
                "dead owner" => cluster.kill(OTHER),
                "hung owner" => cluster.spoil_disk(OTHER, DiskFault::HungReads),
                "all" => {}
                _ => {
                    for number in 1..=32 {
                        cluster.net().partition(host(OTHER), client_host(number));
                    }
                }
            }
            outage.assert_limited(1, 10).await;
            let took = outage.read(if case == "all" { Level::All } else { Level::Quorum }).await;
            // This read is the first that hangs, and the owner withdraws four seconds later.
            let limit = seconds(if case == "hung owner" { 6 } else { 4 });
            assert!(took < limit, "{case}: the read took {took:?}");
            outage.assert_whole_after(Duration::ZERO).await;
        });
    }
}

#[test]
fn the_limit_returns_when_no_read_needs_the_replica_any_more() {
    simulated(async {
        let outage = Outage::returned(9, |_, config| config.shard.repair_bytes = 256 << 10).await;
        // On this link, a repair at full speed takes a quarter of a minute.
        outage.world.cluster.net().set_uplink(host(BACK), Uplink::new(4 * 8 * LIMIT, 2));
        sleep(seconds(5)).await;
        assert!(tokio::time::timeout(seconds(1), outage.read(Level::All)).await.is_err());
        sleep(seconds(6)).await;
        outage.traffic();
        outage.assert_limited(1, 10).await;
        assert!(outage.rows().await < ROWS);
        outage.assert_whole_after(seconds(50)).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_lost_disk_and_a_repair_by_hand_keep_their_own_limits() {
    simulated(async {
        let mut outage =
            Outage::returned(10, |_, config| config.hint_delivery.rate_limit = 100).await;
        sleep(seconds(10)).await;
        assert!(outage.rows().await < ROWS / 4);
        let map = outage.world.client.map();
        let shard = outage.world.shard();
        let up_to = Version(u64::MAX);
        let with = NodeId(0);
        let mode = RepairMode::Later;
        let repair =
            Repair { shard, meta_index: map.index, from: 0, to: i64::MAX, up_to, with, mode };
        let back = outage.raw.connect(&map, BACK).await;
        let deadline = Instant::now() + TIME_LIMIT;
        back.exchange(&repair, Default::default(), deadline, 1 << 10).await.unwrap();
        sleep(seconds(5)).await;
        assert_eq!(outage.rows().await, ROWS);

        outage.world.cluster.crash(BACK, Keep::Synced);
        let successor = outage.world.cluster.replace(BACK).await;
        outage.world.wait_whole(successor).await;
        outage.world.wait_equal().await;
        outage.world.cluster.finish().await;
    });
}

#[test]
fn a_mark_of_a_sick_owner_does_not_hold_up_that_of_another() {
    simulated(async {
        // Without comparisons, only marks bring rows.
        let only_marks = |_, config: &mut NodeConfig| {
            config.compare_s = 0;
            config.hint_delivery.rate_limit = 0;
        };
        let outage = Outage::prepare(13, only_marks).await;
        outage.miss(DATABASE, 1..BATCHES + 1, &[]).await;
        outage.world.cluster.spoil_disk(HOLDER, DiskFault::HungReads);
        outage.mark(HOLDER).await;
        sleep(seconds(5)).await;
        outage.mark(BACK).await;
        outage.assert_whole_after(seconds(5)).await;
    });
}

#[test]
fn without_a_limit_a_node_returns_at_once() {
    let none: fn(NodeId, &mut NodeConfig) = |_, config| config.hint_delivery.rate_limit = 0;
    for adjust in [none, |_, config| config.hint_delivery = NodeConfig::default().hint_delivery] {
        simulated(async {
            let outage = Outage::returned(11, adjust).await;
            sleep(seconds(3)).await;
            assert_eq!(outage.rows().await, ROWS);
            assert!(outage.read(Level::All).await < Duration::from_millis(100));
            outage.world.finish().await;
        });
    }
}

/// The owner that is compared first is sick, and nobody has hints.
#[test]
#[ignore = "slow"]
fn a_node_that_has_started_repairs_itself_and_answers_beside_a_sick_owner() {
    for case in ["dead", "hung reads", "hung syncs", "late link", "narrow link"] {
        simulated(async {
            let mut outage =
                Outage::prepare(12, |_, config| config.hint_delivery.rate_limit = 0).await;
            outage.world.cluster.stop(BACK).await;
            outage.miss(DATABASE, 1..BATCHES + 1, &[]).await;
            let cluster = &mut outage.world.cluster;
            match case {
                "dead" => cluster.kill(HOLDER),
                "hung reads" => cluster.spoil_disk(HOLDER, DiskFault::HungReads),
                "hung syncs" => cluster.spoil_disk(HOLDER, DiskFault::HungSyncs),
                "late link" => cluster.net().set_uplink(host(HOLDER), Uplink::new(64_000, 700)),
                _ => cluster.net().set_uplink(host(HOLDER), Uplink::new(256_000, 20)),
            }
            for number in 1..=32 {
                cluster.net().partition(host(HOLDER), client_host(number));
            }
            sleep(seconds(15)).await;
            outage.restart().await;
            sleep(seconds(8)).await;
            assert_eq!(outage.rows().await, ROWS, "{case}");
            let took = outage.read(Level::Quorum).await;
            // An owner that is merely slow is still compared with first.
            let limit = seconds(if case.ends_with("link") { 20 } else { 1 });
            assert!(took < limit, "{case}: the read took {took:?}");
            outage.world.cluster.finish().await;
        });
    }
}
