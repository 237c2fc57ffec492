//! A query gives the same answer pushed down and computed from raw rows, whatever state the
//! replicas are in.

mod command;
mod groups;
mod many_shards;
mod measurement_sets;
mod model;
mod nearest;
mod question;
mod statements;
mod wildcards;

use std::time::Duration;

use futures_util::future::{join, join_all};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use quorate_client::{
    Client, Level, Point, Query, WriteOptions,
    config::ClientConfig,
    read::{Comparison, Condition, Grid, Listed, Pick, ReadOptions, Selector},
};
use quorate_protocol::{
    change::{Change, PolicySpec},
    id::{NodeId, Version},
};
use quorate_tests::harness::{
    cluster::Cluster,
    dice::Dice,
    disk::Keep,
    history::Ledger,
    limit::{simulated, soak},
    load::{EPOCH, large, write},
    loaded::plan,
    net::Link,
    raw::{self, Raw},
};
use tokio::time::sleep;

use self::{
    model::Model,
    question::{Form, HOUR, Question, point},
};

const COMPARED: &str = "quorate_client_query_compared_series_total";
const PAGES: &str = "quorate_client_query_pages_total";

/// Three nodes that never heal their differences, and what a quorum of them has stored.
struct World {
    cluster: Cluster,
    client: Client,
    /// The options with which questions are asked.
    options: ReadOptions,
    model: Model,
    dice: Dice,
    metrics: PrometheusHandle,
    /// The version of the last write.
    version: Version,
}

/// Runs a test in a new world.
fn in_world(seed: u64, test: impl AsyncFnOnce(&mut World)) {
    in_world_of(seed, 7 * 24 * HOUR, test);
}

/// Runs a test in a new world whose groups last `group_ns`.
fn in_world_of(seed: u64, group_ns: i64, test: impl AsyncFnOnce(&mut World)) {
    in_world_with(seed, 3, group_ns, test);
}

/// The same on so many nodes. With four, each group has four shards, and no two of those have the
/// same owners.
fn in_world_with(seed: u64, nodes: u64, group_ns: i64, test: impl AsyncFnOnce(&mut World)) {
    let recorder = PrometheusBuilder::new().build_recorder();
    // All of a simulated cluster runs in this thread.
    let _guard = metrics::set_default_local_recorder(&recorder);
    simulated(async {
        let plan = plan(nodes).configured(|_, config| config.compare_s = 0);
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        let name = "default".to_owned();
        let group_duration = group_ns.cast_unsigned();
        let policy = PolicySpec { name, duration: 0, group_duration, replication: 3 };
        client
            .admin()
            .change_metadata(Change::CreateDatabase { name: "db".to_owned(), policy })
            .await
            .unwrap();
        let model = Model::default();
        let dice = Dice::new(seed);
        let metrics = recorder.handle();
        let options = ReadOptions::default();
        let mut world =
            World { cluster, client, options, model, dice, metrics, version: Version(0) };
        test(&mut world).await;
        world.cluster.finish().await;
    });
}

impl World {
    async fn write_all(&mut self, points: &[Point]) {
        let all = WriteOptions::at(Level::All);
        let ledger = Ledger::new();
        self.version = write(&self.client, "db", points, &all, &ledger).await.unwrap().version;
        self.model.add(points);
    }

    /// Stores each point on all owners but one, as a client does that dies after its quorum.
    async fn write_without(&mut self, points: impl IntoIterator<Item = (NodeId, Point)>) {
        let raw = Raw::new(self.cluster.client_env(), self.cluster.client_credentials("dying"));
        let map = self.client.map();
        let nodes = self.cluster.ids();
        let connections = join_all(nodes.iter().map(|node| raw.connect(&map, *node))).await;
        for (lacking, point) in points {
            self.version.0 += 1;
            let (request, part) =
                raw::encode(&map, "db", std::slice::from_ref(&point), self.version);
            let mut owners = map.shard(request.shard).unwrap().shard.owners.clone();
            owners.remove(owners.iter().position(|owner| *owner == lacking).unwrap_or(0));
            for connection in
                connections.iter().filter(|connection| owners.contains(&connection.node()))
            {
                assert_eq!(raw::send(connection, &request, &part).await.copy.unwrap().error, None);
            }
            self.model.add(&[point]);
        }
    }

    /// Writes random points of twelve hosts to all owners. Some are folded, and some are fresh.
    async fn fill(&mut self) {
        for round in 0..3 {
            // Within one batch, the order of points does not decide which value wins.
            let mut points: Vec<Point> = (0..400).map(|_| point(&self.dice, 12)).collect();
            points.sort_by_key(|point| (point.key().clone(), point.time()));
            points.dedup_by_key(|point| (point.key().clone(), point.time()));
            self.write_all(&points).await;
            self.cluster.node(NodeId(1 + round)).fold().await;
        }
    }

    /// Makes every replica miss new series, new points and overwrites.
    async fn diverge(&mut self) {
        let draw = |_| (NodeId(1 + self.dice.below(3)), point(&self.dice, 14));
        let points: Vec<_> = (0..60).map(draw).collect();
        self.write_without(points).await;
    }

    fn questions(&self, count: usize, levels: &[Level]) -> Vec<Question> {
        (0..count).map(|_| Question::draw(&self.dice, self.dice.one(levels).unwrap())).collect()
    }

    async fn check(&self, count: usize, levels: &[Level]) {
        self.check_all(&self.questions(count, levels)).await;
    }

    async fn check_all(&self, questions: &[Question]) {
        check(&self.client, &self.options, &self.model, questions).await;
    }

    /// Checks questions while a node dies, after this many ms.
    async fn check_with_crash(&mut self, questions: &[Question], node: NodeId, ms: u64) {
        let crash = async {
            sleep(Duration::from_millis(ms)).await;
            self.cluster.crash(node, Keep::Synced);
        };
        join(check(&self.client, &self.options, &self.model, questions), crash).await;
    }

    async fn restart(&mut self, node: NodeId) {
        self.cluster.restart(node).await;
        let nodes = self.cluster.ids();
        self.cluster.wait_healthy(&self.client, &nodes).await;
        self.cluster.wait_up(&self.client, &nodes).await;
    }

    /// The owners of the first shard, in the order in which a read asks them.
    fn owners(&self) -> Vec<NodeId> {
        self.client.map().shards().next().unwrap().shard.owners.clone()
    }

    /// The sum of the metrics with this name whose labels contain `label`.
    fn metric(&self, name: &str, label: &str) -> f64 {
        let text = self.metrics.render();
        let lines = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
    }
}

/// Asks the questions 5 ms apart, so that a fault meets them in every phase, and compares the
/// answers with the model's.
async fn check(client: &Client, options: &ReadOptions, model: &Model, questions: &[Question]) {
    let asked = (0..).zip(questions).map(|(place, question)| async move {
        sleep(Duration::from_millis(5 * place)).await;
        let found = question
            .ask(client, options.clone())
            .await
            .unwrap_or_else(|why| panic!("{why}: {question:?}"));
        assert_eq!(found, model.answer(question), "{question:?}");
        !found.is_empty()
    });
    let answered = join_all(asked).await.into_iter().filter(|has_lines| *has_lines).count();
    assert!(answered * 3 > questions.len(), "only {answered} answers have any lines");
}

#[test]
#[ignore = "slow"]
fn answers_are_those_of_raw_rows_while_replicas_differ_die_and_are_refilled() {
    for seed in 0..soak(1) as u64 {
        in_world(3_700 + seed, async |world| {
            world.fill().await;
            world.check(45, &[Level::One, Level::Quorum, Level::All]).await;
            assert_eq!(world.metric(COMPARED, "differed"), 0.0);
            world.diverge().await;
            world.check(80, &[Level::Quorum, Level::All]).await;
            assert!(world.metric(COMPARED, "differed") > 100.0);

            let lost = world.owners()[0];
            let questions = world.questions(50, &[Level::Quorum]);
            world.check_with_crash(&questions, lost, 120).await;
            assert!(world.metric("quorate_client_query_owners_given_up_total", "") > 0.0);
            world.cluster.replace(lost).await;
            for _ in 0..3 {
                world.check(15, &[Level::Quorum]).await;
                sleep(Duration::from_millis(300)).await;
            }
        });
    }
}

#[test]
fn answers_that_are_cut_continue_whoever_answers() {
    in_world(3_900, async |world| {
        // Each series has more than two answers' worth of text.
        let point = |host: &str, row: i64, n: i64| {
            let point = Point::builder("cpu").tag("host", host).field("n", n);
            point.field("s", format!("{n:<32000}").as_str()).at(EPOCH + row * HOUR / 10).unwrap()
        };
        for host in ["a", "b"] {
            let points: Vec<Point> = (0..80).map(|row| point(host, row, row % 7)).collect();
            world.write_all(&points).await;
        }
        let owners = world.owners();
        world.write_without([(owners[0], point("a", 40, 9)), (owners[1], point("a", 80, 9))]).await;

        let grid = Grid::new(HOUR.cast_unsigned() / 5, 0);
        let pick = Pick { selector: Selector::Max, fields: vec!["n".into()], grid: grid.clone() };
        let all = || Query::builder("db");
        let questions = [
            (all().condition(Condition::field("n", Comparison::Greater, 0_i64)), Form::Rows),
            (all().newest_first().limit_per_series(70), Form::Rows),
            (all().pick(pick), Form::Rows),
            (all(), Form::Windows(grid)),
        ];
        let questions =
            questions.map(|(builder, form)| Question { query: builder.build().unwrap(), form });
        world.check_all(&questions).await;
        assert!(world.metric(COMPARED, "") > 2.0 * 2.0 * 4.0, "too few answers were cut");

        // Another owner takes over in the middle of a series.
        let mut rows = world.client.query(questions[0].query.clone()).await.unwrap();
        let mut count = rows.next().await.unwrap().unwrap().1.len();
        world.cluster.crash(owners[0], Keep::Synced);
        while let Some(piece) = rows.next().await {
            count += piece.unwrap().1.len();
        }
        assert_eq!(count, world.model.answer(&questions[0]).len());
    });
}

#[test]
fn long_keys_fit_into_the_requests_that_follow_the_first() {
    in_world(3_903, async |world| {
        let point = |host: u64, row: u64| {
            let text = large(host * 100 + row, 32_000).fields()[0].1.clone();
            let point = Point::builder("cpu").tag("host", format!("{host:x<14000}"));
            point.field("s", text).field("n", 1_i64).at(EPOCH + row.cast_signed()).unwrap()
        };
        // The first series is cut, and the rows of two others fill a page of the smallest size.
        for (host, rows) in [40, 8, 8, 8].into_iter().enumerate() {
            let points: Vec<Point> = (0..rows).map(|row| point(host as u64, row)).collect();
            world.write_all(&points).await;
        }
        let lacking = world.owners()[0];
        world.write_without((0..4).map(|host| (lacking, point(host, 50)))).await;

        let long = !Condition::tag("host", "y".repeat(55_000));
        let mixed = long.and(Condition::field("n", Comparison::Equal, 1_i64));
        let query = Query::builder("db").condition(mixed).build().unwrap();
        world.check_all(&[Question { query, form: Form::Rows }]).await;

        let small_pages = ClientConfig { query_bytes: 1, ..ClientConfig::default() };
        let client = world.cluster.client_with(small_pages).await;
        let query = Query::builder("db").last_values().build().unwrap();
        check(&client, &world.options, &world.model, &[Question { query, form: Form::Rows }]).await;
    });
}

#[test]
fn series_that_outgrow_a_piece_together_share_the_request_for_their_second_pieces() {
    in_world(3_911, async |world| {
        // A piece has about 700 rows. Each host reports a little later than the one before, and
        // host 5 at half the rate.
        let point = |host: i64, row: i64| {
            let time = EPOCH + row * if host == 5 { 2_000 } else { 1_000 } + host * 1_700;
            let point = Point::builder("m").tag("host", format!("h{host:02}"));
            point.field("n", host + row % 3).at(time).unwrap()
        };
        let points = |rows: std::ops::Range<i64>| {
            rows.flat_map(|row| (0..12).map(move |host| point(host, row))).collect::<Vec<_>>()
        };
        world.options = ReadOptions::within(0);
        let pages = async |world: &World| {
            let before = world.metric(PAGES, "");
            for newest_first in [false, true] {
                let query = Query { newest_first, level: Level::Quorum, ..Query::all("db") };
                world.check_all(&[Question { query, form: Form::Rows }]).await;
            }
            // Each of the two reads asks two owners.
            (world.metric(PAGES, "") - before) / 4.0
        };
        world.write_all(&points(0..650)).await;
        assert_eq!(pages(world).await, 1.0);
        world.write_all(&points(650..900)).await;
        assert_eq!(pages(world).await, 3.0, "one for the second pieces, and one for host 5");
        world.write_all(&points(900..1_600)).await;
        assert_eq!(pages(world).await, 15.0, "each third piece has its own");

        let lacking = world.owners()[0];
        let late = [(2, -1), (3, 800), (4, 1_600), (9, 10)].map(|(host, row)| point(host, row));
        world.write_without(late.map(|point| (lacking, point))).await;
        pages(world).await;
    });
}

/// A row with 1 kB of text that does not compress.
fn log_line(series: u64, row: u64) -> Point {
    let text = large(series * 100 + row, 1 << 10).fields()[0].1.clone();
    let point = Point::builder("log").tag("host", format!("h{series:02}"));
    point.field("text", text).at(EPOCH + row.cast_signed()).unwrap()
}

/// A hundred series of ten rows, which are 1 MB.
fn log() -> Vec<Point> {
    (0..1_000).map(|n| log_line(n / 10, n % 10)).collect()
}

#[test]
fn rows_travel_only_for_the_series_that_differ_and_in_one_request() {
    in_world(3_901, async |world| {
        world.write_all(&log()).await;
        let query = Query::builder("db").condition(Condition::field("text", Comparison::Less, "b"));
        let question =
            [Question { query: query.build().unwrap(), form: Form::Windows(Grid::WHOLE) }];
        let costs = async |world: &World| {
            let now = || {
                let bytes = world.cluster.net().counters().delivered_bytes as f64;
                let pages = world.metric("quorate_client_query_pages_total", "");
                [world.metric(COMPARED, "agreed"), world.metric(COMPARED, "differed"), pages, bytes]
            };
            let before = now();
            world.check_all(&question).await;
            let after = now();
            [0, 1, 2, 3].map(|at| after[at] - before[at])
        };
        let [agreed, differed, pages, few_bytes] = costs(world).await;
        assert_eq!((agreed, differed, pages), (100.0, 0.0, 2.0));

        let lacking = world.owners()[0];
        world.write_without((0..5).map(|series| (lacking, log_line(series * 17, 10)))).await;
        let [agreed, differed, pages, bytes] = costs(world).await;
        assert_eq!((agreed, differed, pages), (95.0, 5.0, 4.0));
        // The rows of five series from two owners are 100 kB, and those of all series 2 MB.
        assert!(few_bytes < 200e3 && bytes < few_bytes + 200e3, "{few_bytes} and {bytes} bytes");
    });
}

#[test]
fn a_list_of_many_shards_has_the_names_that_any_one_owner_lacks() {
    in_world_of(3_950, HOUR, async |world| {
        let point = |host: &str, hour: i64| {
            Point::builder("m").tag("host", host).field("v", 1).at(EPOCH - hour * HOUR).unwrap()
        };
        let everywhere: Vec<Point> = (0..6).map(|hour| point("all", hour)).collect();
        world.write_all(&everywhere).await;
        let lacking = world.cluster.ids().into_iter();
        world.write_without(lacking.map(|node| (node, point(&format!("not{node}"), 1)))).await;

        let form = Form::Names(Listed::TagValues(vec!["host".into()]));
        world.check_all(&[Question { query: Query::all("db"), form }]).await;
        assert!(world.metric("quorate_client_reads_total", "unions") > 0.0);
    });
}

#[test]
fn a_dropped_stream_ends_the_work_on_the_nodes() {
    in_world(3_902, async |world| {
        world.write_all(&log()).await;
        sleep(Duration::from_secs(10)).await;
        let net = world.cluster.net();
        let traffic = async |seconds: u64| {
            let before = net.counters().delivered_bytes;
            sleep(Duration::from_secs(seconds)).await;
            net.counters().delivered_bytes - before
        };
        let idle = traffic(20).await;
        // Each of two owners needs several seconds for its answer on this link.
        net.set_link(Link { bits_per_s: 2_000_000, ..Link::default() });
        let query = Query::builder("db").newest_first().build().unwrap();
        let rows = world.client.query(query.clone()).await.unwrap();
        assert!(traffic(1).await > 100_000, "the nodes have not begun");
        drop(rows);
        let dropped = traffic(20).await.saturating_sub(idle);
        let _kept = world.client.query(query).await.unwrap();
        traffic(1).await;
        let kept = traffic(20).await.saturating_sub(idle);
        assert!(dropped * 4 < kept, "{dropped} bytes after a drop, and {kept} without one");
    });
}

#[test]
fn a_disputed_series_continues_where_its_shortest_piece_has_ended() {
    in_world(9_104, async |world| {
        // Only two rows meet the condition, and one owner lacks the earlier one.
        let point = |host: usize, row: i64| {
            let n: i64 = if row == 25 || row == 60 { row } else { 0 };
            let point = Point::builder("cpu").tag("host", format!("h{host}"));
            point.field("n", n).at(EPOCH + row).unwrap()
        };
        for host in 0..3 {
            let points: Vec<Point> = (0..30).map(|row| point(host, row * 3)).collect();
            world.write_all(&points).await;
        }

        // That owner's piece reaches furthest, because it has a third of the rows.
        for (host, lacking) in world.owners().into_iter().enumerate() {
            let rows = (0..90_i64).filter(|row| row % 3 != 0);
            let points: Vec<_> = rows.map(|row| (lacking, point(host, row))).collect();
            world.write_without(points).await;
        }

        let condition = Condition::field("n", Comparison::Greater, 0_i64);
        let query = Query::builder("db").condition(condition).limit_per_series(1).build().unwrap();
        world.check_all(&[Question { query, form: Form::Rows }]).await;
    });
}
