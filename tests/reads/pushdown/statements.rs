//! Statements over many measurements or shards take few requests, and answer as they do over an
//! engine's own store.

use std::sync::Arc;

use futures_util::TryStreamExt;
use quorate_client::Batch;
use quorate_influxql::{Bound, Chunk, Context, Engine, Limits, Memory, parse, source::Source};

use super::*;

const DAY: i64 = 24 * HOUR;
const PAGES: &str = "quorate_client_query_pages_total";

/// An engine that has the same points in memory, and reads one measurement at a time.
pub(super) async fn reference(points: &[Point]) -> Engine {
    let memory = Memory::new("db", &["default"]);
    let mut batch = Batch::new();
    for point in points {
        batch.push(point);
    }
    memory.write("db", "default", Level::Quorum, &batch).await.unwrap();
    Engine::over(Arc::new(memory), Limits::default())
}

pub(super) async fn lines(engine: &Engine, text: &str) -> Vec<String> {
    let context = Context { database: Some("db".into()), now: EPOCH, ..Context::default() };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let chunks = engine.run(&statement, &context).try_collect().await;
    let chunks: Vec<Chunk> = chunks.unwrap_or_else(|why| panic!("{text}: {why}"));
    let rows = chunks.iter().flat_map(|chunk| {
        chunk.times.iter().flatten().enumerate().map(move |(row, time)| {
            let values: Vec<_> = chunk.columns.iter().map(|column| column.value(row)).collect();
            format!("{:?} {time} {values:?}", chunk.series)
        })
    });
    rows.collect()
}

/// The requests that a statement takes, whose answer must be that of the reference.
async fn requests(world: &World, limits: &Limits, reference: &Engine, text: &str) -> f64 {
    let before = world.metric(PAGES, "");
    let found = lines(&Engine::new(world.client.clone(), limits.clone()), text).await;
    assert!(!found.is_empty() && found == lines(reference, text).await, "{text}: {found:#?}");
    world.metric(PAGES, "") - before
}

/// Three points of each of 300 sensors. Names sort differently once they are escaped, some begin
/// with others, some series have no tags, and the measurements have four sets of fields.
fn sensors() -> Vec<Point> {
    let reading = |n: i64| {
        let sensor = n / 3;
        let step = n % 3;
        let suffix = ["", "!", " a", ",b", "-", "z"][sensor as usize % 6];
        let mut point = Point::builder(format!("s{}{suffix}", sensor / 6));
        if step > 0 {
            point = point.tag("room", format!("r{}", (sensor + step) % 7));
        }
        point = match sensor % 5 {
            0 => point.field("value", n),
            1 => point.field("value", n as f64 / 4.0).field("name", "a sensor"),
            2 if suffix != "-" => point.field("value", format!("state {n}")),
            _ => point.field("value", n as f64 / 4.0),
        };
        point.at(EPOCH - HOUR + step).unwrap()
    };
    (0..900).map(reading).collect()
}

/// A measurement with many series.
fn crowd(name: &'static str, series: i64) -> impl Iterator<Item = Point> {
    (0..series).map(move |n| {
        let point = Point::builder(name).tag("room", format!("room number {n:030}"));
        point.field("value", n as f64).at(EPOCH - HOUR).unwrap()
    })
}

#[test]
#[ignore = "slow"]
fn a_statement_over_many_measurements_takes_few_requests_while_replicas_differ() {
    in_world(3_980, async |world| {
        let mut points = sensors();
        points.extend(crowd("s2 many", 200).chain(crowd("s3 unwanted", 1_500)));
        world.write_all(&points).await;
        world.cluster.node(NodeId(1)).fold().await;

        let late = |n: u64| {
            let point = Point::builder(format!("s{}-", 6 * n)).tag("room", "late");
            (NodeId(1 + n % 3), point.field("value", 0.5).at(EPOCH - 5).unwrap())
        };
        let late = [0, 2, 3, 4, 5].map(late);
        points.extend(late.iter().map(|(_, point)| point.clone()));
        world.write_without(late).await;

        let reference = reference(&points).await;
        let limits = Limits::default();
        let from = "FROM /^s[^u]*$/";
        let day = "time > now() - 1d";
        for text in [
            format!("SELECT mean(value) {from} WHERE {day} GROUP BY time(12h), *"),
            format!("SELECT last(value) {from}"),
            format!("SELECT count(*) {from} WHERE room != 'r1' AND value > 3"),
            format!("SELECT * {from} ORDER BY time DESC"),
            format!("SELECT value {from} GROUP BY room LIMIT 1"),
            format!("SELECT max(mean) FROM (SELECT mean(value) {from} GROUP BY room)"),
            format!("SELECT sum(value) AS value INTO :MEASUREMENT {from} WHERE {day} GROUP BY *"),
        ] {
            let count = requests(world, &limits, &reference, &text).await;
            assert!(count < 100.0, "{text} took {count} requests");
        }

        // With little memory, and with a condition of its own for each measurement, less is shared.
        let little = Limits { memory_bytes: 1 << 20, ..Limits::default() };
        requests(world, &little, &reference, &format!("SELECT value {from}")).await;
        let paged = format!("SELECT sum(value) {from} GROUP BY room SLIMIT 1 SOFFSET 1");
        requests(world, &limits, &reference, &paged).await;
    });
}

#[test]
fn the_first_or_last_rows_of_one_group_are_read_from_the_nearest_shards() {
    in_world_of(3_981, DAY, async |world| {
        let reading = |day: i64| {
            let point = Point::builder("m").tag("host", format!("h{}", day / 30)).field("v", day);
            let point = if day == 50 { point.field("rare", day) } else { point };
            point.at(EPOCH - day * DAY).unwrap()
        };
        let points: Vec<_> = (1..=70).map(reading).collect();
        world.write_all(&points).await;
        let reference = reference(&points).await;

        // This is less than all shards would need at once.
        let limits = Limits { memory_bytes: 6 << 20, ..Limits::default() };
        let compared = |world: &World| world.metric(COMPARED, "");
        for (text, most_shards) in [
            ("SELECT last(v) FROM m", 2.0),
            ("SELECT first(v), host FROM m", 2.0),
            ("SELECT last(v) FROM m WHERE host = 'h0' GROUP BY *", 2.0),
            ("SELECT v FROM m ORDER BY time DESC LIMIT 3 OFFSET 1", 10.0),
            ("SELECT v FROM m WHERE v < 68 LIMIT 2", 10.0),
            ("SELECT last(v) FROM m WHERE host = 'h1'", 42.0),
            ("SELECT last(v) FROM m WHERE v = rare", 70.0),
            ("SELECT last(v), last(rare) FROM m", 70.0),
            ("SELECT last(v) FROM m GROUP BY host", 70.0),
            ("SELECT count(v) FROM m", 70.0),
        ] {
            let before = compared(world);
            requests(world, &limits, &reference, text).await;
            let shards = compared(world) - before;
            assert!(shards <= most_shards, "{text} has read {shards} shards");
        }
    });
}

#[test]
fn measurements_that_newer_shards_lack_are_not_read_there_one_by_one() {
    const SENSORS: i64 = 150;
    in_world_of(3_982, DAY, async |world| {
        let reading = |name: &str, day: i64| {
            Point::builder(name).field("value", day).at(EPOCH - day * DAY).unwrap()
        };
        let mut points: Vec<_> = (0..SENSORS).map(|n| reading(&format!("s{n:03}"), 12)).collect();
        points.extend((1..12).map(|day| reading("weather", day)));
        // One sensor has gone on for longer than the others.
        points.push(reading("s140", 5));
        world.write_all(&points).await;
        let reference = reference(&points).await;
        for text in
            ["SELECT last(value) FROM /^s/", "SELECT value FROM /^s/ ORDER BY time DESC LIMIT 1"]
        {
            let count = requests(world, &Limits::default(), &reference, text).await;
            assert!(count < SENSORS as f64, "{text} took {count} requests");
        }
    });
}
