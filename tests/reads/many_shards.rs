//! Reading back: any number of shards together, in order and within a bound, and an owner that
//! fails on the way.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};
use quorate_client::{
    Batch, Client, Query, WriteOptions,
    config::ClientConfig,
    read::{Comparison, Condition, Grid, Listed, ReadOptions, RowStream},
};
use quorate_protocol::{code::Code, consistency::Level, id::NodeId, point::Point};
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    disk::Keep,
    history::Ledger,
    limit::{real, simulated},
    load::{EPOCH, large, sample, write},
    net::Link,
    observe::{create_database, export},
};
use tokio::time::{Instant, sleep};

const WEEK: i64 = 7 * 24 * 3600 * 1_000_000_000;
/// The least that a page of a query has.
const PAGE: usize = 256 << 10;

/// A row of some 2 kB for each of so many series in each of so many weeks, which have a shard each.
async fn fill(client: &Client, weeks: i64, series: i64) {
    let ledger = Ledger::new();
    create_database(client, "db", 3).await;
    for week in 0..weeks {
        let points = (0..series).map(|n| {
            let text = large((week * series + n) as u64, 2 << 10).fields()[0].1.clone();
            let point = Point::builder("large").tag("t", format!("t{n:04}")).field("text", text);
            point.at(EPOCH - week * WEEK).unwrap()
        });
        for some in points.collect::<Vec<Point>>().chunks(200) {
            write(client, "db", some, &WriteOptions::at(Level::All), &ledger).await.unwrap();
        }
    }
}

/// The key and time of the next row, which is in a series of its own; none at the end.
async fn next(rows: &mut RowStream) -> Option<(Bytes, i64)> {
    let (key, rows) = rows.next().await?.unwrap();
    assert_eq!(rows.len(), 1);
    Some((key, rows.times[0]))
}

/// Writes so many rows of noise into each of two series in each of so many weeks.
async fn fill_long(client: &Client, weeks: i64, rows: i64) {
    for (week, host) in (0..weeks).flat_map(|week| [(week, "a"), (week, "b")]) {
        let mut batch = Batch::new();
        for row in 0..rows {
            let noise = row.wrapping_mul(row + week).wrapping_mul(0x5851_f42d_4c95_7f2d) >> 1;
            let point = Point::builder("long").tag("host", host).field("v", noise.abs());
            batch.push(&point.at(EPOCH - week * WEEK + row).unwrap());
        }
        client.write("db", &batch, &WriteOptions::at(Level::All)).await.unwrap();
    }
}

/// The keys and times of all rows, and the memory of the largest piece.
async fn times(mut stream: RowStream) -> (Vec<(Bytes, i64)>, usize) {
    let mut found = Vec::new();
    let mut largest = 0;
    while let Some((key, rows)) = stream.next().await.transpose().unwrap() {
        largest = rows.approximate_bytes().max(largest);
        found.extend(rows.times.into_iter().map(|time| (key.clone(), time)));
    }
    (found, largest)
}

#[test]
fn a_read_with_a_size_keeps_to_it() {
    simulated(async {
        let mut cluster = Cluster::simulated(2, 84).await;
        let client = cluster.client().await;
        create_database(&client, "db", 2).await;
        fill_long(&client, 4, 5_000).await;
        sleep(Duration::from_secs(30)).await;
        let (whole, largest) = times(client.query(Query::all("db")).await.unwrap()).await;
        assert_eq!(whole.len(), 40_000);
        for level in [Level::One, Level::Quorum] {
            let query = Query { level, ..Query::all("db") };
            let size = *client.read_bytes(&query).start();
            let small = || ReadOptions::within(size);
            let before = cluster.net().counters();
            let stream = client.query_with(query.clone(), small()).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            let moved = cluster.net().counters().delivered_bytes - before.delivered_bytes;
            assert!(moved < size as u64 / 2, "{moved} bytes came before any was taken");
            let (found, piece) = times(stream).await;
            assert!(
                found == whole && piece < size / 16 && size / 16 < largest,
                "{piece} of {size}"
            );

            let mut windows =
                client.aggregate_with(query, Grid::new(10, 0), small()).await.unwrap();
            let mut counts = (0, 0);
            while let Some(series) = windows.next().await.transpose().unwrap() {
                for (_, window) in &series.fields[0].windows {
                    counts = (counts.0 + 1, counts.1 + window.count);
                }
            }
            assert_eq!(counts, (4_000, 40_000));
        }
        cluster.finish().await;
    });
}

#[test]
fn reads_take_turns_on_a_node_with_little_memory() {
    simulated(async {
        // The node has three seats, and a slow network makes each read keep its seat for long.
        let plan = Plan::of(1).configured(|_, config| {
            config.limits.query_bytes = 4 << 20;
            config.limits.peer_answer_bytes = 0;
            config.shard.scan_bytes = 500;
        });
        let mut cluster = Cluster::simulated_with(plan, 85).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let text = |n| large(n, 600).fields()[0].1.clone();
        let point =
            |n: u64| Point::builder("m").tag("t", format!("t{:03}", n / 2)).field("text", text(n));
        let points: Vec<_> = (0..600).map(|n| point(n).at(EPOCH + n as i64).unwrap()).collect();
        write(&client, "db", &points, &WriteOptions::default(), &Ledger::new()).await.unwrap();
        let (whole, _) = times(client.query(Query::all("db")).await.unwrap()).await;
        assert_eq!(whole.len(), 600);

        cluster.net().set_link(Link { bits_per_s: 2_000_000, ..Link::default() });
        let scan = Query::all("db");
        let select = Query { condition: Some(Condition::default()), ..scan.clone() };
        let read = async |query: &Query| times(client.query(query.clone()).await.unwrap()).await.0;
        let reads = join_all([&scan, &select].into_iter().cycle().take(12).map(read));
        let list = async {
            let mut names = client.list(Query::all("db"), Listed::Measurements).await.unwrap();
            names.next().await.unwrap().unwrap()
        };
        let (reads, name) = tokio::join!(reads, list);
        assert!(name == "m" && reads.iter().all(|found| *found == whole));

        let patterns = (0..5).map(|n| Condition::tag_matches("t", format!("t{{{n}}}")));
        let query = Query { condition: Some(Condition::Any(patterns.collect())), ..scan.clone() };
        let error = client.query(query).await.unwrap().next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("`limits.query_bytes` is 4 MiB"), "{error}");
        cluster.finish().await;
    });
}

#[test]
fn a_query_for_one_point_passes_expensive_ones() {
    real(async {
        let mut plan = Plan::of(1);
        // The client has three streams for queries.
        plan.client.transport.receive_budget = 1;
        let mut cluster = Cluster::real_with(plan).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        fill_long(&client, 1, 20_000).await;
        // Each of these makes 200 million tests, and finds nothing.
        let terms = (0..5_000_i64).map(|_| Condition::field("v", Comparison::Less, -1_i64));
        let query = Query { condition: Some(Condition::Any(terms.collect())), ..Query::all("db") };
        let mut expensive = Vec::new();
        for _ in 0..6 {
            expensive.push(client.query(query.clone()).await.unwrap());
        }
        let point = Query::builder("db").tag("host", "a").range(EPOCH..=EPOCH).build().unwrap();
        assert_eq!(times(client.query(point).await.unwrap()).await.0.len(), 1);
        assert!(expensive.iter_mut().all(|stream| stream.next().now_or_never().is_none()));
        drop(expensive);
        cluster.finish().await;
    });
}

#[test]
fn a_query_spans_more_shards_than_a_connection_has_streams() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 77).await;
        let client = cluster.client().await;
        let ledger = Ledger::new();
        create_database(&client, "db", 3).await;
        // 60 weekly groups, of which one write may make 32.
        for half in 0..2 {
            let points: Vec<Point> = (half * 30..half * 30 + 30)
                .flat_map(|week| (0..3).map(move |host| (week, host)))
                .map(|(week, host)| {
                    Point::builder("cpu")
                        .tag("host", format!("h{host}"))
                        .field("week", week)
                        .at(EPOCH - week * WEEK)
                        .unwrap()
                })
                .collect();
            write(&client, "db", &points, &WriteOptions::default(), &ledger).await.unwrap();
        }
        // A node that is down must not cost the answer, only be replaced.
        cluster.stop(NodeId(3)).await;

        let mut stream = client.query(Query::all("db")).await.unwrap();
        let mut keys = Vec::new();
        let mut rows = 0;
        let mut last = None;
        let begun = Instant::now();
        while let Some(series) = stream.next().await {
            // An answer takes 10 ms here: 60 shards that are read one after the other would
            // take 600.
            assert!(begun.elapsed() < Duration::from_millis(300), "{:?}", begun.elapsed());
            let (key, series) = series.unwrap();
            let time = series.times[0];
            assert!(last.as_ref().is_none_or(|last| *last < (key.clone(), time)), "out of order");
            last = Some((key.clone(), time));
            keys.push(key);
            rows += series.len();
        }
        keys.dedup();
        assert_eq!((keys.len(), rows), (3, 180));
        cluster.finish().await;
    });
}

#[test]
fn a_query_that_fails_says_why_the_last_owner_did_not_answer() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 78).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let point = Point::builder("cpu").tag("host", "a").field("n", 1_i64).at(EPOCH).unwrap();
        let options = WriteOptions::default();
        let ledger = Ledger::new();
        write(&client, "db", &[point], &options, &ledger).await.unwrap();
        let fails = async |query: &Query| {
            let rows = client.query(query.clone()).await.unwrap().next().await.unwrap();
            let windows = client.aggregate(query.clone(), 0).await.unwrap().next().await.unwrap();
            [rows.map(drop).unwrap_err(), windows.map(drop).unwrap_err()]
        };
        let one = Query { level: Level::One, ..Query::all("db") };
        for node in cluster.ids() {
            cluster.stop(node).await;
        }
        for error in fails(&one).await {
            assert_eq!((error.code(), error.retryable()), (Code::Unavailable, true), "{error}");
        }
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn shards_come_together_within_what_a_query_may_have_and_end_with_their_reader() {
    const WEEKS: i64 = 6;
    const SERIES: i64 = 400;
    simulated(async {
        let mut plan = Plan::of(3);
        // Each shard has three pages and some. There is room for four of them beside one for each
        // shard.
        plan.client = ClientConfig {
            query_bytes: (WEEKS as usize + 4) * PAGE,
            read_ahead_bytes: 1,
            ..ClientConfig::default()
        };
        let mut cluster = Cluster::simulated_with(plan, 79).await;
        let client = cluster.client().await;
        fill(&client, WEEKS, SERIES).await;
        sleep(Duration::from_secs(10)).await;
        let moved = async |time: Duration| {
            let before = cluster.net().counters().delivered_bytes;
            sleep(time).await;
            (cluster.net().counters().delivered_bytes - before) as usize
        };
        let idle = moved(Duration::from_secs(60)).await;
        // A read with versions is a scan, whose pages are never smaller than `PAGE`.
        let query = Query { level: Level::One, ..Query::all("db") };

        // Nobody takes what comes.
        let mut rows = client.query_versions(query.clone()).await.unwrap();
        let ahead = moved(Duration::from_secs(60)).await.saturating_sub(idle);
        assert!(ahead > 9 * PAGE && ahead < 12 * PAGE, "{} pages", ahead as f64 / PAGE as f64);
        let mut found = Vec::new();
        while let Some(row) = next(&mut rows).await {
            found.push(row);
        }
        assert!(found.is_sorted_by(|a, b| a < b), "out of order");
        assert_eq!(found.len(), (WEEKS * SERIES) as usize);

        // Pages take half a second here. Those on their way end with whom they are for.
        let slow = Link { bits_per_s: 4_000_000, ..Link::default() };
        cluster.net().set_link(slow);
        let mut rows = client.query_versions(query).await.unwrap();
        assert_eq!(next(&mut rows).await.as_ref(), found.first());
        sleep(Duration::from_millis(200)).await;
        drop(rows);
        let after = moved(Duration::from_secs(60)).await.saturating_sub(idle);
        assert!(after < PAGE / 2, "{after} bytes came for nobody");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn an_owner_that_dies_while_many_shards_are_read_is_replaced_in_all_of_them() {
    for seed in [81, 82, 83] {
        simulated(async {
            let mut plan = Plan::of(3);
            plan.client = ClientConfig { query_bytes: 10 * PAGE, ..ClientConfig::default() };
            let mut cluster = Cluster::simulated_with(plan, seed).await;
            let client = cluster.client().await;
            fill(&client, 3, 400).await;
            let mut rows = client.query(Query::all("db")).await.unwrap();
            let mut whole = Vec::new();
            while let Some(row) = next(&mut rows).await {
                whole.push(row);
            }
            assert_eq!(whole.len(), 1_200);
            let mut rows = client.query(Query::all("db")).await.unwrap();
            let mut found = Vec::new();
            while let Some(row) = next(&mut rows).await {
                found.push(row);
                if found.len() == seed as usize * 37 % 500 {
                    cluster.crash(NodeId(1 + seed % 3), Keep::Synced);
                }
            }
            assert!(found == whole, "{} rows with seed {seed}", found.len());
            cluster.finish().await;
        });
    }
}

#[test]
fn a_node_that_was_restarted_is_asked_again_over_a_new_connection() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 762).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let options = WriteOptions::at(Level::All);
        let ledger = Ledger::new();
        write(&client, "db", &[sample(0, 1)], &options, &ledger).await.unwrap();
        // The client finds out by asking, and nobody else may answer.
        let node = NodeId(2);
        cluster.crash(node, Keep::Synced);
        cluster.restart(node).await;
        let rows = export(&client, "db", Some(node)).await.unwrap();
        assert_eq!(rows.lines().count(), 1);
        cluster.finish().await;
    });
}

#[test]
fn a_long_read_outlasts_several_restarts_of_its_only_node() {
    const SERIES: usize = 1_500;
    simulated(async {
        let mut plan = Plan::of(3);
        plan.client =
            ClientConfig { query_bytes: 1, read_ahead_bytes: 1, ..ClientConfig::default() };
        let mut cluster = Cluster::simulated_with(plan, 798).await;
        let client = cluster.client().await;
        fill(&client, 1, SERIES as i64).await;
        let node = NodeId(2);
        let mut rows = client.query(Query { node: Some(node), ..Query::all("db") }).await.unwrap();
        let mut count = 0;
        while let Some(series) = rows.next().await {
            series.unwrap();
            count += 1;
            // Several pages apart.
            if count % 400 == 0 {
                // A restart takes longer than a read waits for a node, so let the page arrive.
                sleep(Duration::from_secs(1)).await;
                cluster.crash(node, Keep::Synced);
                cluster.restart(node).await;
            }
        }
        assert_eq!(count, SERIES);
        cluster.finish().await;
    });
}
