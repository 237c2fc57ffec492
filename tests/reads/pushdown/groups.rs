//! A statement gives the same answer from the tables of groups as from the answers for single
//! series.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    StreamExt, TryStreamExt,
    future::{BoxFuture, join, join_all},
};
use quorate_client::{
    Batch, Client, Level, Point, Query,
    admin::{ClusterMap, DeleteQuery},
    read::{Grid, Grouping, Listed, ReadOptions, Reduced},
};
use quorate_influxql::{
    Bound, Context, Engine, Error, Limits, parse_commands,
    source::{Items, Pushdown, Source},
};
use quorate_protocol::{id::NodeId, map::Wish};
use quorate_tests::harness::{
    cluster::Cluster,
    dice::Dice,
    disk::Keep,
    limit::{simulated, soak},
    load::EPOCH,
    observe::{create_database, wait_until},
    ql::put,
};
use tokio::time::sleep;

use super::{World, in_world, question::HOUR};

/// What the cluster has sent for some statements.
#[derive(Clone, Debug, Default, PartialEq)]
struct Sent {
    tables: usize,
    /// The answers for single series, and the windows in them.
    series: usize,
    windows: usize,
    /// The rows of reads that reduce nothing.
    rows: usize,
}

/// A cluster that is asked for tables of this size, or for none.
#[derive(Clone)]
struct Asked {
    client: Arc<dyn Source>,
    table_bytes: Option<u32>,
    sent: Arc<Mutex<Sent>>,
}

impl Source for Asked {
    fn map(&self) -> Arc<ClusterMap> {
        self.client.map()
    }

    fn confirm(&self, level: Level) -> BoxFuture<'_, Result<(), Error>> {
        self.client.confirm(level)
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        let sent = Arc::clone(&self.sent);
        let grouping = match pushdown {
            Pushdown::Rows => {
                let count = move |(_, item): &(Bytes, Reduced)| {
                    if let Reduced::Rows(_, rows) = item {
                        sent.lock().unwrap().rows += rows.len();
                    }
                };
                return self.client.read(query, pushdown).inspect_ok(count).boxed();
            }
            Pushdown::Windows(_) => return self.client.read(query, pushdown),
            Pushdown::Groups(grouping) => grouping,
        };

        let Some(bytes) = self.table_bytes else {
            return match query.pick {
                Some(_) => self.read(query, Pushdown::Rows),
                None => self.read(query, Pushdown::Windows(grouping.grid)),
            };
        };
        let count = move |(_, item): &(Bytes, Reduced)| {
            let mut sent = sent.lock().unwrap();
            *if matches!(item, Reduced::Groups(_)) {
                &mut sent.tables
            } else {
                &mut sent.series
            } += 1;
            if let Reduced::Windows(series) = item {
                sent.windows +=
                    series.fields.iter().map(|field| field.windows.len()).sum::<usize>();
            }
        };
        let pushdown = Pushdown::Groups(Grouping { bytes, ..grouping });
        self.client.read(query, pushdown).inspect_ok(count).boxed()
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        self.client.list(query, listed)
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        self.client.listing_after(name)
    }

    fn write<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
        _: Level,
        _: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        unreachable!()
    }
}

impl Asked {
    fn new(client: &Client, table_bytes: Option<u32>) -> Self {
        Self { client: Arc::new(client.clone()), table_bytes, sent: Arc::default() }
    }

    async fn lines(&self, text: &str, limits: Limits) -> Result<Vec<String>, String> {
        let database = Some(self.map().databases[0].name.clone());
        let context = Context { database, now: EPOCH + HOUR, ..Context::default() };
        let command = parse_commands(text, &Bound::default()).unwrap().remove(0);
        let mut chunks = Engine::over(Arc::new(self.clone()), limits).execute(&command, &context);
        let mut lines = Vec::new();
        while let Some(chunk) = chunks.try_next().await.map_err(|error| error.to_string())? {
            for row in 0..chunk.len() {
                let time = chunk.times.as_ref().map(|times| times[row]);
                let values: Vec<_> = chunk.columns.iter().map(|column| column.get(row)).collect();
                lines.push(format!("{:?} {time:?} {values:?}", chunk.series.tags));
            }
        }
        Ok(lines)
    }
}

/// The size of a table that holds any answer of these tests, and one that holds a few series.
const AMPLE: u32 = 1 << 20;
const SMALL: u32 = 6_000;

fn statement(dice: &Dice) -> String {
    let one = |all: &[&'static str]| dice.one(all).unwrap();
    let calls = one(&[
        "mean(x)",
        "sum(n), count(s)",
        "max(n)",
        "min(x)",
        "last(n)",
        "first(x)",
        "first(n), last(x), spread(n), mean(n)",
        "min(n), max(n), sum(x)",
    ]);
    let condition = one(&[
        "",
        "",
        " AND n > 0",
        " AND (x < 0.5 AND n < 2 OR rack = 'h1')",
        " AND host != 'h1'",
    ]);
    let from = EPOCH - (100 + dice.below(200).cast_signed()) * HOUR;
    let windows = one(&["", "time(5h), ", "time(1d, 3h), ", "time(10d), "]);
    let tags = one(&["none", "rack", "host", "rack, host"]);
    let order = one(&["ASC", "ASC", "DESC"]);
    format!(
        "SELECT {calls} FROM cpu WHERE time >= {from}{condition} GROUP BY {windows}{tags} ORDER BY time {order}"
    )
}

/// Random statements, and their answers from single series.
async fn expected(world: &World, count: usize) -> Vec<(String, Vec<String>)> {
    let by_series = Asked::new(&world.client, None);
    let mut all = Vec::new();
    for text in (0..count).map(|_| statement(&world.dice)) {
        let lines = by_series.lines(&text, Limits::default()).await.unwrap();
        assert!(!lines.is_empty(), "{text}");
        all.push((text, lines));
    }
    all
}

/// Asks for tables 5 ms apart, so that a fault meets the reads in every phase.
async fn check(client: &Client, table_bytes: u32, expected: &[(String, Vec<String>)]) -> Sent {
    let asked = &Asked::new(client, Some(table_bytes));
    let all = (0..).zip(expected).map(|(place, (text, lines))| async move {
        sleep(Duration::from_millis(5 * place)).await;
        assert_eq!(asked.lines(text, Limits::default()).await.as_ref(), Ok(lines), "{text}");
    });
    join_all(all).await;
    asked.sent.lock().unwrap().clone()
}

#[test]
#[ignore = "slow"]
fn tables_give_the_same_answers_while_replicas_differ_and_die() {
    for seed in 0..soak(1) as u64 {
        in_world(6_300 + seed, async |world| {
            world.fill().await;
            let answers = expected(world, 15).await;
            let whole = check(&world.client, AMPLE, &answers).await;
            assert!(whole.tables >= 15 && whole.series == 0, "{whole:?}");
            let cut = check(&world.client, SMALL, &answers).await;
            assert!(cut.tables > whole.tables, "{cut:?}");
            // No series fits, so the nodes decline.
            let declined = check(&world.client, 100, &answers).await;
            assert!(declined.tables == 0 && declined.series > 0, "{declined:?}");

            world.diverge().await;
            let answers = expected(world, 20).await;
            for bytes in [AMPLE, SMALL] {
                let sent = check(&world.client, bytes, &answers).await;
                assert!(sent.tables > 0 && sent.series > 0, "{sent:?}");
            }
            let lost = world.owners()[0];
            let crash = async {
                sleep(Duration::from_millis(50)).await;
                world.cluster.crash(lost, Keep::Synced);
            };
            join(check(&world.client, SMALL, &answers), crash).await;
        });
    }
}

/// A random statement that needs deviations, areas or the best row of each series, and the same
/// with a condition that keeps all rows. Nodes cannot test it, so they then send the rows.
fn statement_of_states(dice: &Dice) -> [String; 2] {
    let one = |all: &[&'static str]| dice.one(all).unwrap();
    let calls = one(&[
        "stddev(x)",
        "stddev(n), mean(n), max(x)",
        "integral(x)",
        "integral(n, 1h), integral(x)",
        "top(n, host, 3)",
        "bottom(x, rack, 2), n",
    ]);
    let condition = one(&["", "", " AND n > 0", " AND host != 'h1'"]);
    let from = EPOCH - (100 + dice.below(200).cast_signed()) * HOUR;
    let windows = one(&["", "", "time(1d, 3h), "]);
    let tags = one(&["none", "rack", "host", "rack, host"]);
    let order = one(&["ASC", "ASC", "DESC"]);
    ["", " AND (abs(n) >= 0 OR abs(x) >= 0)"].map(|filter| {
        format!(
            "SELECT {calls} FROM cpu WHERE time >= {from}{condition}{filter} \
             GROUP BY {windows}{tags} ORDER BY time {order}"
        )
    })
}

#[test]
fn states_give_the_answers_of_rows_while_replicas_differ() {
    for seed in 0..soak(1) as u64 {
        in_world(6_330 + seed, async |world| {
            let of_rows = async |world: &World| {
                let asked = Asked::new(&world.client, None);
                let mut all = Vec::new();
                for [text, filtered] in (0..12).map(|_| statement_of_states(&world.dice)) {
                    all.push((text, asked.lines(&filtered, Limits::default()).await.unwrap()));
                }
                all
            };

            world.fill().await;
            let sent = check(&world.client, AMPLE, &of_rows(world).await).await;
            assert!(sent.tables > 0 && sent.series == 0, "{sent:?}");

            world.diverge().await;
            let answers = of_rows(world).await;
            for bytes in [AMPLE, SMALL] {
                let sent = check(&world.client, bytes, &answers).await;
                assert!(sent.tables > 0 && sent.series > 0, "{sent:?}");
            }
        });
    }
}

/// A point of one of 40 hosts in four racks, in one of the 60 minutes after [`EPOCH`].
fn report(host: i64, minute: i64, value: i64) -> Point {
    let point = Point::builder("cpu").tag("host", format!("h{host:02}"));
    let point = point.tag("rack", format!("r{}", host % 4)).field("n", value);
    point.at(EPOCH + minute * HOUR / 60).unwrap()
}

fn fleet() -> Vec<Point> {
    (0..40 * 60).map(|number| report(number % 40, number / 40, number % 17)).collect()
}

fn panel(calls: &str, tags: &str) -> String {
    let end = EPOCH + HOUR;
    format!(
        "SELECT {calls} FROM cpu WHERE time >= {EPOCH} AND time < {end} GROUP BY time(1m), {tags}"
    )
}

#[test]
fn only_the_groups_and_windows_that_differ_are_read_by_series() {
    in_world(6_310, async |world| {
        world.write_all(&fleet()).await;
        let sent = async |world: &World| {
            let text = panel("mean(n)", "rack");
            let lines = Asked::new(&world.client, None).lines(&text, Limits::default()).await;
            check(&world.client, AMPLE, &[(text, lines.unwrap())]).await
        };
        assert_eq!(sent(world).await, Sent { tables: 1, series: 0, windows: 0, rows: 0 });
        // Each asked owner lacks one value: an old one of the first rack, and the newest of the
        // second.
        let owners = world.owners();
        world
            .write_without([(owners[0], report(4, 7, 900)), (owners[1], report(5, 59, 900))])
            .await;
        assert_eq!(sent(world).await, Sent { tables: 1, series: 20, windows: 20, rows: 0 });
        // The tables of the owners end with different series.
        world.write_without([(owners[0], report(41, 3, 900))]).await;
        assert_eq!(sent(world).await.series, 41);
    });
}

#[test]
#[ignore = "slow"]
fn a_read_that_overflows_within_a_table_continues_in_portions() {
    // The rows lie in three shards.
    super::in_world_of(6_311, HOUR, async |world| {
        let points = (0..400 * 30).map(|index| report(index % 400, index / 400 * 6, index % 17));
        world.write_all(&points.collect::<Vec<_>>()).await;
        world.write_without([(world.owners()[0], report(204, 6, 900))]).await;
        let end = EPOCH + 3 * HOUR;
        for (tags, order) in [("host", "ASC"), ("host", "DESC"), ("rack, host", "ASC")] {
            let text = format!(
                "SELECT mean(n), max(n) FROM cpu WHERE time >= {EPOCH} AND time < {end} GROUP BY time(6m), {tags} ORDER BY time {order}"
            );
            let lines = Asked::new(&world.client, None).lines(&text, Limits::default()).await;
            assert!(lines.as_ref().unwrap().len() >= 400 * 30);
            for bytes in [AMPLE, 40_000] {
                let limits = Limits { memory_bytes: 2 << 20, ..Limits::default() };
                let asked = Asked::new(&world.client, Some(bytes));
                assert!(asked.lines(&text, limits).await == lines, "{text}");
                assert!(asked.sent.lock().unwrap().tables > 6, "{:?}", asked.sent);
            }
        }
    });
}

#[test]
fn the_limit_of_series_counts_each_series_of_all_shards_once() {
    super::in_world_of(6_316, HOUR, async |world| {
        // Each of three shards has 20 hosts, and shares ten of them with the next.
        let points = (0..60).map(|index| report(index / 20 * 10 + index % 20, index / 20 * 60, 1));
        world.write_all(&points.collect::<Vec<_>>()).await;
        let asked = Asked::new(&world.client, Some(AMPLE));
        let most = |max_series| Limits { max_series, ..Limits::default() };
        for (tail, series) in [("", 40), ("GROUP BY rack", 40), ("GROUP BY rack SLIMIT 2", 20)] {
            let text = format!("SELECT mean(n) FROM cpu {tail}");
            asked.lines(&text, most(series)).await.unwrap();
            let error = asked.lines(&text, most(series - 1)).await.unwrap_err();
            assert!(error.contains("query.max_series"), "{text}: {error}");
        }
        assert_eq!(asked.sent.lock().unwrap().series, 0);
    });
}

#[test]
fn a_sum_that_overflows_only_across_series_is_an_error() {
    in_world(6_312, async |world| {
        world.write_all(&[report(0, 0, i64::MAX), report(4, 0, 1), report(1, 0, -1)]).await;
        let asked = Asked::new(&world.client, Some(AMPLE));
        let error = asked.lines(&panel("sum(n)", "rack"), Limits::default()).await.unwrap_err();
        assert!(error.contains("sum()"), "{error}");
        let lines = asked.lines(&panel("sum(n)", "none"), Limits::default()).await.unwrap();
        assert!(lines[0].contains(&i64::MAX.to_string()), "{}", lines[0]);
    });
}

#[test]
#[ignore = "slow"]
fn tables_leave_out_what_a_deletion_covers_although_an_owner_has_missed_it() {
    in_world(6_313, async |world| {
        world.fill().await;
        world.diverge().await;
        let text = "SELECT count(n) FROM cpu GROUP BY rack";
        let away = world.owners()[0];
        let asked = Asked::new(&world.client, Some(AMPLE));
        assert_eq!(asked.lines(text, Limits::default()).await.unwrap().len(), 3);
        world.cluster.stop(away).await;
        let all = || DeleteQuery::all("db").measurement("cpu");
        for deletion in [all().tag("rack", "h0"), all().range(EPOCH - 90 * HOUR..EPOCH - 30 * HOUR)]
        {
            world.client.admin().delete(&deletion).await.unwrap();
        }
        let answers = expected(world, 20).await;
        world.restart(away).await;
        assert_eq!(asked.lines(text, Limits::default()).await.unwrap().len(), 2);
        for bytes in [AMPLE, SMALL] {
            assert!(check(&world.client, bytes, &answers).await.tables > 0);
        }
    });
}

#[test]
fn a_read_of_tables_follows_a_shard_that_moves() {
    simulated(async {
        let mut cluster = Cluster::simulated(2, 6_315).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let second = EPOCH / 1_000_000_000;
        let line = |index: i64| {
            format!("cpu,host=h{} n={index}i {}\n", index % 3_000, second + index / 3_000)
        };
        let policy = client.map().databases[0].policies[0].name.clone();
        put(&client, &policy, &(0..12_000).map(line).collect::<String>()).await.unwrap();
        let shard = client.map().shards().next().unwrap().shard.clone();
        let from = shard.owners[0];
        let to = NodeId(3 - shard.owners[0].0);

        // The pages of this read are small, so most of them are asked for after the move.
        let grouping = Grouping::new(Grid::new(1_000_000_000, 0), vec!["host".into()]);
        let grouping = Grouping { sums: true, ..grouping };
        let mut read = client
            .reduce_with(Query::all("metrics"), grouping, ReadOptions::within(1))
            .await
            .unwrap();
        let mut items = vec![read.next().await.unwrap().unwrap()];
        client.admin().wish(Wish::Drain { node: from, leave: false }).await.unwrap();
        wait_until("the move", async || client.map().shard(shard.id).unwrap().shard.owners == [to])
            .await;
        items.extend(read.try_collect::<Vec<_>>().await.unwrap());

        let mut count = 0;
        let mut sum = 0.0;
        for (_, item) in items {
            let Reduced::Groups(table) = item else { panic!("{item:?}") };
            for cell in 0..table.starts().len() {
                count += table.fields()[0].count(cell);
                sum += table.fields()[0].sum(cell).to_f64().unwrap();
            }
        }
        assert_eq!((count, sum), (12_000, 11_999.0 * 6_000.0));
        cluster.finish().await;
    });
}

#[test]
fn a_statement_asks_for_each_of_many_shards_once_and_gets_tables() {
    super::in_world_of(6_316, HOUR, async |world| {
        let points = (0..150 * 8).map(|index| report(index % 8, -60 * (index / 8), index));
        world.write_all(&points.collect::<Vec<_>>()).await;
        // Each read raises this memory to the least that its shards need.
        let (frugal, _) = world.client.within(&Query::all("none"), 0).unwrap();
        let asked = Asked { client: frugal, ..Asked::new(&world.client, Some(AMPLE)) };
        for hours in [8, 13, 62, 66, 150] {
            let from = EPOCH - (hours - 1) * HOUR;
            let before = world.metric(super::PAGES, "");
            let text = format!("SELECT sum(n) FROM cpu WHERE time >= {from}");
            let lines = asked.lines(&text, Limits::default()).await.unwrap();
            let sum = 8 * hours * (8 * hours - 1) / 2;
            assert!(lines.len() == 1 && lines[0].contains(&format!("({sum})")), "{sum}: {lines:?}");
            // Each stretch asks each node for outlines and for tables.
            let requests = world.metric(super::PAGES, "") - before;
            assert!(requests <= 6.0 * (2 + hours / 64) as f64, "{hours} hours: {requests}");
        }
        let before = world.metric(super::PAGES, "");
        asked.lines("SELECT last(n) FROM cpu", Limits::default()).await.unwrap();
        assert!(world.metric(super::PAGES, "") - before <= 7.0, "only the first stretch is read");
        assert_eq!(asked.sent.lock().unwrap().series, 0);
        assert_eq!(world.metric("quorate_client_reads_total", "way=\"sweeps\""), 0.0);
    });
}

#[test]
#[ignore = "slow"]
fn stretches_give_the_answers_of_one_shard_while_replicas_differ() {
    let mut texts = Vec::new();
    let mut answers = Vec::new();
    for (nodes, group_ns) in [(3, 1_000 * HOUR), (4, 8 * HOUR)] {
        super::in_world_with(6_317, nodes, group_ns, async |world| {
            let dice = Dice::new(6_317);
            let mut points: Vec<_> = (0..900).map(|_| super::point(&dice, 12)).collect();
            points.sort_by_key(|point| (point.time(), point.key().clone()));
            points.dedup_by_key(|point| (point.time(), point.key().clone()));
            for some in points.chunks(200) {
                world.write_all(some).await;
            }

            let overwrites = points.iter().step_by(20).map(|point| {
                let again = Point::builder("cpu").tag("host", "h3").field("n", 7_i64);
                (NodeId(1 + dice.below(3)), again.at(point.time()).unwrap())
            });
            world.write_without(overwrites.collect::<Vec<_>>()).await;
            assert!(nodes == 3 || world.client.map().shards().count() > 128);

            texts = (0..8).map(|_| statement(&dice)).collect::<Vec<_>>();
            texts.extend(UNREDUCED.map(str::to_owned));
            let asked = Asked::new(&world.client, Some(AMPLE));
            let mut lines = Vec::new();
            for text in &texts {
                lines.push(asked.lines(text, Limits::default()).await.unwrap());
            }
            answers.push(lines);
        });
    }

    for (at, text) in texts.iter().enumerate() {
        assert!(!answers[0][at].is_empty(), "{text}");
        assert_eq!(answers[0][at], answers[1][at], "{text}");
    }
}

#[test]
fn nodes_limit_and_reduce_more_fields_than_a_request_can_name() {
    in_world(6_318, async |world| {
        let row = |minute: i64| {
            let fields = (0..1_500).map(|n| format!("f{n:04}"));
            let point =
                fields.fold(Point::builder("wide"), |point, name| point.field(name, minute));
            point.at(EPOCH + minute * HOUR / 60).unwrap()
        };
        world.write_all(&(1..=6).map(row).collect::<Vec<_>>()).await;

        let ask = async |world: &World, text: &str| {
            let asked = Asked::new(&world.client, Some(AMPLE));
            let lines = asked.lines(text, Limits::default()).await.unwrap();
            (lines, asked.sent.lock().unwrap().rows)
        };

        let mut answers = Vec::new();
        for (text, value, rows) in [
            ("SELECT /^f/ FROM wide ORDER BY time DESC LIMIT 1", "(6)", 1),
            ("SELECT /^f/ FROM wide LIMIT 1", "(1)", 1),
            ("SELECT sum(/^f/) FROM wide", "(21)", 0),
            ("SELECT last(/^f/) FROM wide GROUP BY *", "(6)", 0),
        ] {
            let (lines, sent) = ask(world, text).await;
            let values = lines[0].matches(&format!("Integer{value}")).count();
            assert_eq!((lines.len(), values, sent), (1, 1_500, rows), "{text}");
            answers.push((text, lines));
        }

        // The nodes read all fields, so these rows must neither count for a limit nor make a group.
        let other = |hours: i64| Point::builder("wide").field("other", 1).at(EPOCH + hours * HOUR);
        let tagged = Point::builder("wide").tag("host", "h").field("other", 1).at(EPOCH);
        world.write_all(&[other(0).unwrap(), other(1).unwrap(), tagged.unwrap()]).await;
        for (text, lines) in answers {
            let values = |lines: &[String]| {
                lines
                    .iter()
                    .map(|line| line.split_once("] ").unwrap().1.to_owned())
                    .collect::<Vec<_>>()
            };
            assert_eq!(values(&ask(world, text).await.0), values(&lines), "{text}");
        }
    });
}

#[test]
fn windows_that_do_not_fit_into_one_table_come_in_a_few() {
    in_world(6_319, async |world| {
        let points = (0..20 * 160).map(|index| report(index % 20, index / 20, index));
        world.write_all(&points.collect::<Vec<_>>()).await;
        let end = EPOCH + 160 * HOUR / 60;
        for (tags, tables) in [("none", 2..8), ("rack", 2..100)] {
            let text = format!(
                "SELECT sum(n) FROM cpu WHERE time >= {EPOCH} AND time < {end} GROUP BY time(1m), {tags}"
            );
            let lines = Asked::new(&world.client, None).lines(&text, Limits::default()).await;
            assert!(lines.as_ref().unwrap().len() >= 160);
            let asked = Asked::new(&world.client, Some(SMALL));
            assert_eq!(asked.lines(&text, Limits::default()).await, lines);
            let sent = asked.sent.lock().unwrap().clone();
            assert!(tables.contains(&sent.tables) && sent.series == 0, "{sent:?}");
        }
    });
}

#[test]
fn the_requests_for_tables_grow_evenly_with_the_windows() {
    in_world(6_329, async |world| {
        world.write_all(&(0..900).map(|index| report(0, index, index)).collect::<Vec<_>>()).await;
        let mut most = f64::MAX;
        for minutes in (400..=900).step_by(40) {
            let end = EPOCH + minutes * HOUR / 60;
            let text = format!(
                "SELECT sum(n) FROM cpu WHERE time >= {EPOCH} AND time < {end} GROUP BY time(1m)"
            );
            let lines = Asked::new(&world.client, None).lines(&text, Limits::default()).await;
            let asked = Asked::new(&world.client, Some(SMALL));
            let before = world.metric(super::PAGES, "");
            assert_eq!(asked.lines(&text, Limits::default()).await, lines);
            let requests = world.metric(super::PAGES, "") - before;
            assert!(requests > 8.0 && requests <= most, "{minutes}: {requests} of {most}");
            most = requests * 1.6;
        }
    });
}

#[test]
fn a_list_that_is_too_long_for_one_request_is_read_in_parts() {
    in_world(6_320, async |world| {
        world
            .write_all(
                &(0..60).map(|index| report(index * 100, index % 7, index)).collect::<Vec<_>>(),
            )
            .await;
        let hosts = (0..5_000).map(|host| format!("h{host:02}")).collect::<Vec<_>>().join("|");
        let listed = format!("host =~ /^({hosts})$/");
        let same = "n < 50";
        for (head, tail) in [
            ("SELECT sum(n) FROM cpu", "GROUP BY rack"),
            ("SELECT last(n) FROM cpu", "GROUP BY host"),
            ("SELECT max(n) FROM cpu", "ORDER BY time DESC"),
            ("SELECT n FROM cpu", "GROUP BY host ORDER BY time DESC LIMIT 1"),
        ] {
            let asked = Asked::new(&world.client, Some(AMPLE));
            let before = world.metric(super::PAGES, "");
            let text = |condition: &str| format!("{head} WHERE {condition} {tail}");
            let lines = asked.lines(&text(&listed), Limits::default()).await.unwrap();
            let requests = world.metric(super::PAGES, "") - before;
            assert!(requests <= 3.0 * 2.0 && !lines.is_empty(), "{head}: {requests}");
            let Sent { tables, rows, .. } = *asked.sent.lock().unwrap();
            assert!(if head.contains('(') { tables > 1 } else { rows == 50 }, "{head}");
            assert_eq!(asked.lines(&text(same), Limits::default()).await.unwrap(), lines, "{head}");
        }
    });
}

/// Statements for which nodes send rows.
const UNREDUCED: [&str; 6] = [
    "SELECT n FROM cpu GROUP BY host",
    "SELECT n FROM cpu GROUP BY * ORDER BY time DESC LIMIT 3",
    "SELECT n FROM cpu WHERE host = 'h1' LIMIT 40 OFFSET 5",
    "SELECT median(n) FROM cpu GROUP BY rack",
    "SELECT last(n), last(x) FROM cpu GROUP BY host",
    "SELECT first(n), first(x) FROM cpu",
];
