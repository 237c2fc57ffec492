//! The first or last rows of each series, pages, and the newest rows of all series are what a full
//! read gives, and cost no more with a longer history.

use futures_util::TryStreamExt;
use quorate_client::{
    admin::DeleteQuery,
    read::{QueryBuilder, Row},
};
use quorate_influxql::{Engine, Limits};

use super::{
    statements::{lines, reference},
    *,
};

const DAY: i64 = 24 * HOUR;
const WAYS: &str = "quorate_client_reads_total";
/// Little enough that a read takes many batches, and enough for it to locate series.
const LITTLE_MEMORY: usize = 2_400 << 10;

/// Random points of 40 hosts. Most hosts report only during a few days, so many are silent at
/// either end of the history.
fn coming_and_going(dice: &Dice, count: usize) -> Vec<Point> {
    let is_alive = |point: &Point| {
        let host: i64 = point.key().iter().map(|byte| i64::from(*byte)).sum();
        let day = (EPOCH - point.time()) / DAY;
        host % 4 == 0 || (day - host % 12).abs() <= host % 3
    };
    let mut points: Vec<_> =
        std::iter::repeat_with(|| point(dice, 40)).filter(is_alive).take(count).collect();
    points.sort_by_key(|point| (point.key().clone(), point.time()));
    points.dedup_by_key(|point| (point.key().clone(), point.time()));
    points
}

/// Random questions that want only one end of each series, or a page.
fn questions_about_ends(world: &World, count: usize) -> Vec<Question> {
    let dice = &world.dice;
    let drawn = std::iter::repeat_with(|| Question::draw(dice, Level::Quorum));
    let about_an_end = |mut question: Question| {
        let query = &mut question.query;
        if let Some(pick) = &mut query.pick {
            pick.selector = dice.one(&[Selector::First, Selector::Last]).unwrap();
            pick.grid = Grid::WHOLE;
        } else if query.limit.is_none() || dice.below(2) == 0 {
            query.limit_per_series = Some(1 + dice.below(8) as usize);
        }
        question
    };
    drawn
        .filter(|question| matches!(question.form, Form::Rows))
        .map(about_an_end)
        .take(count)
        .collect()
}

async fn fill_with_differences(world: &mut World) -> Vec<Point> {
    let mut points = coming_and_going(&world.dice, 700);
    world.write_all(&points).await;
    for node in [NodeId(1), NodeId(2)] {
        world.cluster.node(node).fold().await;
    }

    // Late points, new series and overwrites, each of which one replica lacks.
    let late: Vec<_> =
        (0..30).map(|_| (NodeId(1 + world.dice.below(3)), point(&world.dice, 46))).collect();
    points.extend(late.iter().map(|(_, point)| point.clone()));
    world.write_without(late).await;
    points
}

#[test]
fn the_ends_of_series_are_those_of_a_full_read_while_replicas_differ_and_die() {
    for seed in 0..soak(1) as u64 {
        in_world_with(5_300 + seed, 3 + seed % 2, DAY, async |world| {
            fill_with_differences(world).await;
            world.check_all(&questions_about_ends(world, 40)).await;
            assert!(world.metric(WAYS, "nearest") >= 20.0);

            // The newest days of some series are deleted, but their keys are still in the index.
            let deleted = DeleteQuery::all("db").tag("rack", "h1").range(EPOCH - 3 * DAY..);
            world.client.admin().delete(&deleted).await.unwrap();
            world.model.delete("rack=h1", EPOCH - 3 * DAY);
            world.options = ReadOptions::within(LITTLE_MEMORY);
            let questions = questions_about_ends(world, 30);
            world.check_with_crash(&questions, world.owners()[0], 60).await;
        });
    }
}

#[test]
fn statements_about_the_ends_of_groups_answer_as_a_full_read_does() {
    for seed in 0..soak(1) as u64 {
        in_world_with(5_400 + seed, 4 - seed % 2, DAY, async |world| {
            let mut points = fill_with_differences(world).await;
            // Each of these measurements has points on two days.
            let sensor = |n: i64| {
                let point =
                    Point::builder(format!("cpu{}", n / 2)).tag("host", format!("h{}", n % 3));
                point.field("n", n).at(EPOCH - (n * 7 % 12) * DAY - n).unwrap()
            };
            let sensors: Vec<_> = (0..24).map(sensor).collect();
            world.write_all(&sensors).await;
            points.extend(sensors);

            let reference = reference(&points).await;
            let engine = Engine::new(world.client.clone(), Limits::default());
            for from in ["cpu", "/.*/"] {
                for text in [
                    format!("SELECT last(n) FROM {from} GROUP BY host"),
                    format!("SELECT first(x) FROM {from} GROUP BY rack"),
                    format!("SELECT last(n) FROM {from} WHERE n > 2 GROUP BY rack, host"),
                    format!("SELECT first(n) FROM {from} WHERE rack != 'h0' GROUP BY *"),
                    format!("SELECT last(s) FROM {from} GROUP BY host"),
                    format!("SELECT last(n), last(x), last(s) FROM {from} GROUP BY host"),
                    format!("SELECT last(x), n FROM {from} GROUP BY host"),
                    format!("SELECT n, s FROM {from} GROUP BY host ORDER BY time DESC LIMIT 3"),
                    format!("SELECT n FROM {from} WHERE time > now() - 9d GROUP BY * LIMIT 2"),
                    format!("SELECT last(n) FROM {from} WHERE host =~ /1/ GROUP BY host"),
                ] {
                    let before = world.metric(WAYS, "nearest");
                    assert_eq!(
                        lines(&engine, &text).await,
                        lines(&reference, &text).await,
                        "{text}"
                    );
                    assert!(world.metric(WAYS, "nearest") > before, "{text}");
                }
            }
            for text in
                ["SELECT last(n) FROM /.*/", "SELECT count(n), max(x) FROM /.*/ GROUP BY rack"]
            {
                assert_eq!(lines(&engine, text).await, lines(&reference, text).await, "{text}");
            }
        });
    }
}

fn reading(device: i64, time: i64) -> Point {
    let point = Point::builder("meter").tag("device", format!("d{device:04}"));
    point.field("wh", device + time / HOUR).at(time).unwrap()
}

/// The bytes that the network delivers during `work`.
async fn bytes_of(world: &World, work: impl Future<Output = ()>) -> u64 {
    let before = world.cluster.net().counters().delivered_bytes;
    work.await;
    world.cluster.net().counters().delivered_bytes - before
}

#[test]
fn the_latest_state_takes_no_more_bytes_for_a_longer_history() {
    in_world_of(5_310, DAY, async |world| {
        // One device in twenty has been silent for half of the time.
        let reports = |day: i64| {
            let devices = (0..600).filter(move |device| device % 20 > 0 || day > 10);
            devices.map(move |device| reading(device, EPOCH - day * DAY + device))
        };
        world.write_all(&(1..=20).flat_map(reports).collect::<Vec<_>>()).await;
        for node in world.cluster.ids() {
            world.cluster.node(node).fold().await;
        }

        let last_day = EPOCH - DAY;
        let meter = || Query::builder("db").measurement("meter");
        for latest in [meter().newest_first().limit_per_series(1), meter().last_values()] {
            let question = |query: QueryBuilder| {
                [Question { query: query.build().unwrap(), form: Form::Rows }]
            };
            let one_day =
                bytes_of(world, world.check_all(&question(latest.clone().range(last_day..)))).await;
            let before = world.metric(COMPARED, "");
            let all_days = bytes_of(world, world.check_all(&question(latest))).await;
            assert!(all_days <= 2 * one_day, "{all_days} bytes, and {one_day} for one day");
            assert_eq!(world.metric(COMPARED, "") - before, 600.0, "each series is read once");
        }

        let engine = Engine::new(world.client.clone(), Limits::default());
        let statement = async |condition: &str, devices: usize| {
            let text = format!("SELECT last(wh) FROM meter {condition} GROUP BY device");
            assert_eq!(lines(&engine, &text).await.len(), devices);
        };
        let one_day = bytes_of(world, statement(&format!("WHERE time >= {last_day}"), 570)).await;
        let all_days = bytes_of(world, statement("", 600)).await;
        assert!(all_days <= 2 * one_day, "{all_days} bytes, and {one_day} for one day");
    });
}

#[test]
fn silent_devices_join_a_search_that_most_series_need() {
    in_world_of(5_312, DAY, async |world| {
        // One device in eight is silent for some days, and half of those reported once since.
        let reports = |device: i64| {
            let silent_days = if device % 8 == 0 { device / 8 } else { 0 };
            let days =
                (1..=16).filter(move |day| *day > silent_days || (*day, device % 16) == (2, 0));
            days.map(move |day| reading(device, EPOCH - day * DAY + device))
        };
        let points: Vec<_> = (0..120).flat_map(reports).collect();
        world.write_all(&points).await;

        let meter = || Query::builder("db").measurement("meter").newest_first();
        for rows in [4, 7] {
            let query = meter().limit_per_series(rows).build().unwrap();
            world.check_all(&[Question { query, form: Form::Rows }]).await;
        }

        // Only the values of the oldest days pass the condition.
        let reference = reference(&points).await;
        let engine = Engine::new(world.client.clone(), Limits::default());
        let old = (EPOCH - 12 * DAY) / HOUR;
        for text in [
            format!("SELECT last(wh) FROM meter WHERE wh < {old} GROUP BY device"),
            format!("SELECT wh FROM meter WHERE wh < {old} GROUP BY * ORDER BY time DESC LIMIT 1"),
        ] {
            let before = world.metric(WAYS, "merge");
            assert_eq!(lines(&engine, &text).await, lines(&reference, &text).await, "{text}");
            let reads = world.metric(WAYS, "merge") - before;
            assert!(reads <= 10.0, "{reads} reads for {text}");
        }
    });
}

#[test]
fn short_lived_series_are_read_once_and_not_in_rounds() {
    in_world_of(5_315, DAY, async |world| {
        // Each day has 80 new devices, and every fourth of them reports on the next day too.
        let reports = |device: i64| {
            let days = (0..=i64::from(device % 4 == 0)).map(move |later| 12 - device / 80 - later);
            days.map(move |day| reading(device, EPOCH - day * DAY + device))
        };
        let points: Vec<_> = (0..12 * 80).flat_map(reports).collect();
        world.write_all(&points).await;

        let meter = || Query::builder("db").measurement("meter");
        for query in [
            meter().newest_first().limit_per_series(5),
            meter().limit_per_series(1),
            meter().last_values(),
        ] {
            let before = world.metric(COMPARED, "");
            world.check_all(&[Question { query: query.build().unwrap(), form: Form::Rows }]).await;
            assert_eq!(world.metric(COMPARED, "") - before, points.len() as f64);
        }

        let reference = reference(&points).await;
        let engine = Engine::new(world.client.clone(), Limits::default());
        for text in
            ["SELECT last(wh) FROM meter GROUP BY *", "SELECT first(wh) FROM meter GROUP BY device"]
        {
            assert_eq!(lines(&engine, text).await, lines(&reference, text).await, "{text}");
        }
    });
}

#[test]
fn a_walk_through_all_pages_takes_at_most_twice_the_bytes_of_one_read() {
    in_world_of(5_311, DAY, async |world| {
        let measured = |device: &str, row: i64| {
            let noise = || world.dice.below(1 << 50) as f64 / 7.0;
            let point = Point::builder("meter").tag("device", device).field("wh", noise());
            point.field("watts", noise()).at(EPOCH - row * DAY / 288).unwrap()
        };
        let wanted = (1..=20 * 288).map(|row| measured("d0001", row));
        let other = (1..=20).map(|day| measured("d0002", day * 288));
        let points: Vec<_> = wanted.chain(other).collect();
        world.write_all(&points).await;

        let times = async |query: QueryBuilder| -> Vec<i64> {
            let rows = world.client.query_as::<Row>(query.build().unwrap()).await.unwrap();
            rows.map_ok(|row| row.time()).try_collect().await.unwrap()
        };
        let device = || Query::builder("db").measurement("meter").tag("device", "d0001");
        for newest_first in [false, true] {
            let ordered = || if newest_first { device().newest_first() } else { device() };
            let mut whole = Vec::new();
            let one_read = bytes_of(world, async { whole = times(ordered()).await }).await;

            let mut paged = Vec::new();
            let walk = async {
                loop {
                    let rest = match paged.last() {
                        None => ordered(),
                        Some(cursor) if newest_first => ordered().range(..*cursor),
                        Some(cursor) => ordered().range(cursor + 1..),
                    };
                    let page = times(rest.limit(1_000)).await;
                    if page.is_empty() {
                        break;
                    }
                    paged.extend(page);
                }
            };
            let all_pages = bytes_of(world, walk).await;
            assert!(paged == whole && whole.len() == 20 * 288);
            assert!(all_pages <= 2 * one_read, "{all_pages} bytes, and {one_read} for one read");
        }
    });
}

#[test]
fn answers_that_outgrow_the_memory_of_a_read_are_the_same() {
    in_world_of(5_312, DAY, async |world| {
        // Many series share their times, and one series alone is larger than a batch.
        let crowd = (0..1_500).map(|n| reading(n % 500, EPOCH - (n % 7) * DAY - n / 100));
        let long = (0..24_000).map(|row| reading(250, EPOCH - HOUR - row * (DAY / 4_000)));
        let points: Vec<_> = crowd.chain(long).collect();
        world.write_all(&points).await;

        world.options = ReadOptions::within(LITTLE_MEMORY);
        let meter = || Query::builder("db").measurement("meter");
        for query in [
            meter().limit_per_series(23_000),
            meter().newest_first().limit_per_series(23_000),
            meter().condition(Condition::tag_matches("device", "^d02")).limit(23_000),
            meter().newest_first().limit(7),
            meter().newest_first().limit(1_200),
            meter().newest_first().limit(23_000),
            meter().newest_first().limit(1_000_000),
            meter().newest_first().limit_per_series(23_000).limit(22_000),
        ] {
            world.check_all(&[Question { query: query.build().unwrap(), form: Form::Rows }]).await;
        }
    });
}

#[test]
fn a_plain_read_delivers_a_long_series_in_pieces() {
    in_world(5_313, async |world| {
        let text = "x".repeat(4_000);
        let row =
            |row: i64| Point::builder("log").field("text", text.as_str()).at(EPOCH + row).unwrap();
        for first in (0..1_500).step_by(500) {
            world.write_all(&(first..first + 500).map(row).collect::<Vec<_>>()).await;
        }

        let pieces = world.client.query(Query::all("db")).await.unwrap();
        let sizes: Vec<_> = pieces.map_ok(|(_, rows)| rows.len()).try_collect().await.unwrap();
        assert_eq!(sizes.iter().sum::<usize>(), 1_500);
        assert!(sizes.iter().all(|rows| *rows < 500), "{sizes:?}");
    });
}

#[test]
fn stored_rows_of_a_long_series_come_in_pieces_while_replicas_differ() {
    in_world(5_314, async |world| {
        let long: Vec<_> = (0..140_000).map(|row| reading(1, EPOCH + 2 * row)).collect();
        for points in long.chunks(20_000) {
            world.write_all(points).await;
        }
        world.write_all(&[reading(0, EPOCH), reading(2, EPOCH)]).await;
        // The owners' pages end at different times, because each lacks other rows.
        let lacking = |(owner, row): (NodeId, i64)| (owner, reading(1, EPOCH + 2 * row + 1));
        let owners = world.owners();
        world
            .write_without([0, 1, 1, 2].map(|at| owners[at]).into_iter().zip(0..).map(lacking))
            .await;

        let mut sizes = Vec::new();
        let mut found = Vec::new();
        for shard in world.client.map().shards() {
            let mut pieces = world
                .client
                .stored_rows(shard.shard.id, i64::MIN..i64::MAX, Level::Quorum)
                .unwrap();
            while let Some((key, rows)) = pieces.next().await.unwrap() {
                sizes.push(rows.len());
                found.extend(rows.times.into_iter().map(|time| (key.clone(), time)));
            }
        }
        assert!(found.len() == 140_006 && found.is_sorted_by(|one, next| one < next), "{sizes:?}");
        assert!(sizes.iter().all(|rows| *rows < 140_000), "{sizes:?}");
    });
}
