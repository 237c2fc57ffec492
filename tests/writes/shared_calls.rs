//! Concurrent small calls share parts, and each keeps the guarantees that it has alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::join_all};
use quorate_client::{
    Client, WriteOptions,
    admin::DeleteQuery,
    error::{Certainty, RowId, WriteError, WriteErrorKind},
    write::Receipt,
    writer::WriterConfig,
};
use quorate_protocol::{code::Code, consistency::Level, id::NodeId, point::Point};
use quorate_tests::harness::{
    cluster::{Cluster, DiskFault, Plan, host},
    dice::Dice,
    gauges::Gauges,
    history::Ledger,
    limit::simulated,
    load::{EPOCH, batch_of, large, write},
    net::Link,
    observe::{TIME_LIMIT, create_database, export, exports, wait_drained, wait_healthy},
};
use tokio::time::{Instant, sleep};

const MS: Duration = Duration::from_millis(1);

fn point(series: u64, time: u64, value: i64) -> Point {
    let time = EPOCH + i64::try_from(time).unwrap();
    Point::builder("m").tag("s", series.to_string()).field("v", value).at(time).unwrap()
}

struct Scene {
    cluster: Cluster,
    client: Client,
    ledger: Arc<Ledger>,
}

impl Scene {
    /// A database that has the field and the shard group of [`point`].
    async fn new(plan: Plan, replication: u32, seed: u64) -> Self {
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", replication).await;
        let scene = Self { cluster, client, ledger: Arc::default() };
        scene.write(&[point(0, 0, 0)], &WriteOptions::at(Level::All)).await.0.unwrap();
        scene
    }

    /// The result of a call, and how long it took.
    async fn write(
        &self,
        points: &[Point],
        options: &WriteOptions,
    ) -> (Result<Receipt, WriteError>, Duration) {
        let begun = Instant::now();
        let result = write(&self.client, "db", points, options, &self.ledger).await;
        (result, begun.elapsed())
    }

    /// Begins a call for each point at the same moment, and in this order.
    async fn write_each(&self, points: &[Point]) -> Vec<(Result<Receipt, WriteError>, Duration)> {
        let options = WriteOptions::default();
        join_all(points.chunks(1).map(|point| self.write(point, &options))).await
    }

    /// All replicas have what was acknowledged, and nothing that has failed definitely.
    async fn finish(self) {
        let nodes = self.cluster.ids();
        assert!(self.client.settle(TIME_LIMIT).await);
        wait_healthy(&self.client, &nodes).await;
        wait_drained(&self.client, &nodes).await;
        self.ledger.check(&exports(&self.client, "db", &nodes).await).assert_whole();
        self.cluster.finish().await;
    }
}

fn count_parts<'r>(receipts: impl IntoIterator<Item = &'r Receipt>) -> usize {
    let parts = receipts.into_iter().flat_map(|receipt| &receipt.parts);
    parts.map(|part| part.batch).collect::<BTreeSet<_>>().len()
}

#[test]
fn many_callers_share_few_parts_and_each_gets_the_receipt_of_its_own_rows() {
    // With one copy, a group has three shards, and the calls go to different sets of them.
    for replication in [3, 1] {
        simulated(async move {
            let scene = Scene::new(Plan::of(3), replication, 701).await;
            let gauges = Gauges::install();
            let caller = async |caller: u64| {
                let mut receipts = Vec::new();
                for time in 1..=5 {
                    let rows = 0..=caller % 3;
                    let points: Vec<_> = rows.map(|row| point(3 * caller + row, time, 1)).collect();
                    let receipt = scene.write(&points, &WriteOptions::default()).await.0.unwrap();
                    assert_eq!(receipt.rows(), points.len());
                    assert!(receipt.parts.iter().all(|part| part.rows > 0));
                    receipts.push(receipt);
                }
                receipts
            };
            let receipts = join_all((0..100).map(caller)).await.concat();

            let parts = count_parts(&receipts);
            assert!(parts * 5 < receipts.len(), "{parts} parts");
            assert_eq!(gauges.count("quorate_client_writes_total"), 500);
            scene.client.converged(&receipts[499], TIME_LIMIT).await.unwrap();

            let stored = export(&scene.client, "db", None).await.unwrap();
            let acknowledged: usize = receipts.iter().map(Receipt::rows).sum();
            assert_eq!(stored.lines().count(), 1 + acknowledged);
            scene.cluster.finish().await;
        });
    }
}

#[test]
fn a_type_conflict_and_a_new_field_neither_fail_nor_delay_other_calls() {
    simulated(async {
        let scene = Scene::new(Plan::of(3), 3, 702).await;
        scene.cluster.net().set_link(Link { latency: 50 * MS, ..Link::default() });
        let conflict = Point::builder("m").field("v", 1.5).at(EPOCH).unwrap();
        let new_field = Point::builder("m").field("w", 1.5).at(EPOCH + 1).unwrap();
        let points = [point(1, 1, 1), point(2, 1, 1), conflict, new_field, point(3, 1, 1)];

        let results = scene.write_each(&points).await;
        assert_eq!(results[2].0.as_ref().unwrap_err().code(), Code::TypeConflict);
        assert!(results[3].0.is_ok() && results[3].1 > 200 * MS);
        for (result, took) in [&results[0], &results[1], &results[4]] {
            assert!(result.is_ok() && *took < 150 * MS, "{result:?} after {took:?}");
        }
        scene.finish().await;
    });
}

#[test]
fn a_row_that_the_nodes_refuse_fails_only_its_own_call() {
    simulated(async {
        let plan = Plan::of(3).configured(|_, config| config.shard.max_series_per_database = 1);
        let scene = Scene::new(plan, 3, 703).await;
        for node in scene.cluster.ids() {
            scene.cluster.node(node).fold().await;
        }

        let options = WriteOptions::default();
        let calls = [
            vec![point(0, 1, 1)],
            vec![point(0, 2, 1)],
            vec![point(0, 3, 1), point(9, 3, 1)],
            vec![point(0, 4, 1)],
        ];
        let mut results = join_all(calls.iter().map(|points| scene.write(points, &options))).await;

        let error = results.remove(2).0.unwrap_err();
        assert_eq!((error.code(), error.kind()), (Code::SeriesLimit, WriteErrorKind::Partial));
        assert_eq!(error.rows().collect::<Vec<_>>(), [RowId { measurement: 0, row: 1 }]);
        assert_eq!(error.failed[0].certainty, Certainty::Definite);
        assert!(results.iter().all(|(result, _)| result.as_ref().unwrap().rows() == 1));

        // Calls go alone for a while, so that the next bad row costs the others nothing.
        for (time, parts) in [(10, 4), (20, 2)] {
            let points: Vec<_> = (0..4).map(|n| point(0, time + n, 1)).collect();
            let results = scene.write_each(&points).await;
            assert_eq!(count_parts(results.iter().flat_map(|(result, _)| result)), parts);
            sleep(1_000 * MS).await;
        }
        scene.finish().await;
    });
}

#[test]
fn a_deletion_fails_only_the_call_whose_row_it_covers() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(3), 3, 704).await;
        let client_host = scene.cluster.last_client_host();
        let admin = scene.cluster.client().await;
        scene.write(&[point(1, 0, 0)], &WriteOptions::default()).await.0.unwrap();

        // The calls begin before the deletion, and arrive after it.
        for node in scene.cluster.ids() {
            scene.cluster.net().partition(client_host, host(node));
        }
        let points = [point(2, 1, 1), point(3, 1, 1), point(1, 1, 1), point(4, 1, 1)];
        let (mut results, ()) = tokio::join!(scene.write_each(&points), async {
            sleep(10 * MS).await;
            admin.admin().delete(&DeleteQuery::all("db").tag("s", "1")).await.unwrap();
            scene.cluster.net().heal_all();
        });

        let error = results.remove(2).0.unwrap_err();
        assert_eq!((error.code(), error.kind()), (Code::Deleted, WriteErrorKind::Indefinite));
        assert!(results.iter().all(|(result, _)| result.as_ref().unwrap().rows() == 1));
        assert_eq!(count_parts(results.iter().flat_map(|(result, _)| result)), 2);

        let stored = export(&admin, "db", None).await.unwrap();
        let series: Vec<_> = stored.lines().map(|line| &line[4..5]).collect();
        assert_eq!(series, ["0", "2", "3", "4"]);
        scene.cluster.finish().await;
    });
}

#[test]
fn each_call_ends_at_its_own_deadline() {
    simulated(async {
        let scene = Scene::new(Plan::of(3), 3, 705).await;
        for node in [NodeId(2), NodeId(3)] {
            scene.cluster.spoil_disk(node, DiskFault::HungSyncs);
        }

        let call = async |(series, timeout): (u64, u32)| {
            let options = WriteOptions::default().timeout(timeout * MS);
            let (result, took) = scene.write(&[point(series, 1, 1)], &options).await;
            assert_eq!(result.unwrap_err().kind(), WriteErrorKind::Indefinite);
            assert!((timeout * MS..=(timeout + 6) * MS).contains(&took), "{took:?} of {timeout}");
        };
        join_all((1..).zip([300, 200, 204, 208, 400, 20, 400, 200]).map(call)).await;

        for node in [NodeId(2), NodeId(3)] {
            scene.cluster.heal_disk(node);
        }
        scene.finish().await;
    });
}

#[test]
fn dropped_callers_harm_no_other_and_closing_sends_the_calls_that_wait() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(3), 3, 706).await;
        let reader = scene.cluster.client().await;
        let options = WriteOptions::default();
        let batches: Vec<_> = (1..=4).map(|series| batch_of(&[point(series, 1, 1)])).collect();
        let mut calls: Vec<_> =
            batches.iter().map(|batch| scene.client.write("db", batch, &options).boxed()).collect();
        for call in &mut calls {
            assert!(call.now_or_never().is_none());
        }

        // The first call is in flight, and the second has opened the shared write.
        drop(calls.remove(1));
        assert!(scene.client.close().await);
        assert!(join_all(calls).await.iter().all(Result::is_ok));

        let stored = export(&reader, "db", None).await.unwrap();
        assert_eq!(stored.lines().count(), 5);
        scene.cluster.finish().await;
    });
}

#[test]
fn calls_that_fail_definitely_are_never_sent_later() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(3), 3, 707).await;
        for node in [NodeId(2), NodeId(3)] {
            scene.cluster.stop(node).await;
        }
        sleep(2_000 * MS).await;

        let points: Vec<_> = (1..10).map(|series| point(series, 1, 1)).collect();
        for (result, _) in scene.write_each(&points).await {
            assert_eq!(result.unwrap_err().kind(), WriteErrorKind::Definite);
        }

        for node in [NodeId(2), NodeId(3)] {
            scene.cluster.restart(node).await;
        }
        scene.finish().await;
    });
}

#[test]
fn a_long_link_and_a_stalled_node_cost_a_call_no_second_round_trip() {
    simulated(async {
        let scene = Scene::new(Plan::of(3), 3, 708).await;
        scene.cluster.net().set_link(Link { latency: 50 * MS, ..Link::default() });
        scene.write(&[point(0, 1, 1)], &WriteOptions::default()).await.0.unwrap();
        scene.cluster.spoil_disk(NodeId(3), DiskFault::HungSyncs);

        let caller = async |series: u32| {
            sleep(series * 7 * MS).await;
            for time in 2..6 {
                let points = [point(series.into(), time, 1)];
                let (result, took) = scene.write(&points, &WriteOptions::default()).await;
                assert!(result.is_ok() && took < 110 * MS, "{result:?} after {took:?}");
            }
        };
        join_all((0..10).map(caller)).await;

        scene.cluster.heal_disk(NodeId(3));
        scene.finish().await;
    });
}

#[test]
fn concurrent_small_calls_still_pass_a_bulk_load() {
    simulated(async {
        let scene = Scene::new(Plan::of(1), 1, 709).await;
        scene.write(&[large(0, 1)], &WriteOptions::default()).await.0.unwrap();
        scene.cluster.net().set_link(Link { bits_per_s: 2_000_000, ..Link::default() });

        let bulk: Vec<_> = (1..=16).map(|n| large(n, 100_000)).collect();
        let urgent: Vec<_> = (100..140).map(|n| large(n, 1_000)).collect();
        let (bulk, urgent) = tokio::join!(scene.write_each(&bulk), async {
            sleep(100 * MS).await;
            scene.write_each(&urgent).await
        });

        let slowest = |calls: &[(_, Duration)]| calls.iter().map(|(_, took)| *took).max().unwrap();
        assert!(slowest(&urgent) * 4 < slowest(&bulk), "{:?}", slowest(&urgent));
        scene.finish().await;
    });
}

#[test]
fn a_stopping_node_does_not_wait_for_the_idle_task_of_small_writes() {
    simulated(async {
        let mut scene = Scene::new(Plan::of(1), 1, 700).await;
        let begun = Instant::now();
        scene.cluster.stop(NodeId(1)).await;
        assert!(begun.elapsed() < 1_000 * MS, "{:?}", begun.elapsed());
        scene.cluster.finish().await;
    });
}

/// The model knows only single calls: each series and time has the value of the last call that
/// began. Values descend, so that the earlier call would win a tie of versions.
#[test]
fn the_later_call_wins_whatever_is_shared_resent_or_written_in_between() {
    for seed in 710..714 {
        simulated(async move {
            let scene = Scene::new(Plan::of(3), 3, seed).await;
            let client = &scene.client;
            let client_host = scene.cluster.last_client_host();
            let writer = client.writer("db", WriterConfig::default());
            let dice = Dice::new(seed);
            let mut model = BTreeMap::from([((0, 0), 0)]);
            let mut calls = Vec::new();

            for step in 1..=600 {
                // Times move on, so that each is decided by calls that overlap.
                let time = step / 6;
                let series = dice.below(6);
                let value = -i64::try_from(step).unwrap();
                model.insert((series, time), value);

                let point = point(series, time, value);
                let level = if dice.below(4) == 0 { Level::All } else { Level::Quorum };
                let options = WriteOptions::at(level).timeout(300 * MS).retry_for(60_000 * MS);
                let mut call = match dice.below(12) {
                    0 => writer.try_push(&point).unwrap().map(|pushed| pushed.is_ok()).boxed(),
                    kind => {
                        // A call with a history goes alone.
                        let options = options.history_bytes(usize::from(kind == 1));
                        let client = client.clone();
                        let batch = batch_of(&[point]);
                        async move { client.write("db", &batch, &options).await.is_ok() }.boxed()
                    }
                };
                tokio::task::yield_now().await;
                assert!((&mut call).now_or_never().is_none());
                calls.push(tokio::spawn(call));

                match dice.below(100) {
                    0..2 => {
                        scene.cluster.net().partition(client_host, host(NodeId(1 + series % 3)))
                    }
                    2 => scene.cluster.net().heal_all(),
                    3 => sleep(500 * MS).await,
                    4..12 => sleep(MS).await,
                    _ => {}
                }
            }

            scene.cluster.net().heal_all();
            assert!(join_all(calls).await.into_iter().all(|is_ok| is_ok.unwrap()));
            let nodes = scene.cluster.ids();
            assert!(client.settle(TIME_LIMIT).await);
            wait_drained(client, &nodes).await;
            wait_healthy(client, &nodes).await;

            let line = |((series, time), value): (&(u64, u64), &i64)| {
                format!("m,s={series} v={value}i {}\n", EPOCH + i64::try_from(*time).unwrap())
            };
            let expected: String = model.iter().map(line).collect();
            assert_eq!(export(client, "db", None).await.unwrap(), expected, "seed {seed}");
            scene.cluster.finish().await;
        });
    }
}
