//! Reads of many shards take few requests, and the shortcuts that save them change no answer.

use quorate_protocol::select::Listed;

use super::*;

const DAY: i64 = 24 * HOUR;

/// The requests that a question takes, whose answer must be the model's.
async fn requests(world: &World, query: Query, form: Form) -> f64 {
    let before = world.metric(PAGES, "");
    world.check_all(&[Question { query, form }]).await;
    world.metric(PAGES, "") - before
}

fn row(host: &str, days_ago: i64, n: i64) -> Point {
    let point = Point::builder("cpu").tag("host", host).field("n", n);
    point.at(EPOCH - days_ago * DAY).unwrap()
}

#[test]
#[ignore = "slow"]
fn answers_over_daily_groups_are_those_of_raw_rows_while_replicas_differ_and_die() {
    for seed in 0..soak(1) as u64 {
        in_world_of(3_950 + seed, DAY, async |world| {
            world.fill().await;
            world.diverge().await;
            world.check(40, &[Level::Quorum, Level::All]).await;
            let lost = world.owners()[0];
            let questions = world.questions(30, &[Level::Quorum]);
            world.check_with_crash(&questions, lost, 70).await;
        });
    }
}

#[test]
fn many_shards_take_one_request_to_each_owner_and_a_limit_reads_only_the_first() {
    in_world_of(3_951, DAY, async |world| {
        let points: Vec<_> =
            (1..=20).flat_map(|day| [row("b", day, day), row("c", day, 0)]).collect();
        world.write_all(&points).await;
        world.write_without([(world.owners()[0], row("a", 7, 1))]).await;
        for node in world.cluster.ids() {
            world.cluster.node(node).fold().await;
        }
        let query = || Query::builder("db").level(Level::All);
        let one_host = query().condition(Condition::tag("host", "b")).build().unwrap();
        assert_eq!(requests(world, one_host, Form::Windows(Grid::WHOLE)).await, 3.0);
        let all = query().build().unwrap();
        assert_eq!(requests(world, all, Form::Names(Listed::Series)).await, 3.0);
        // The outlines, the one shard in which some owners have the first series, and the versions
        // of that series.
        assert_eq!(requests(world, query().limit(1).build().unwrap(), Form::Rows).await, 9.0);
    });
}

#[test]
fn a_finished_shard_is_read_from_one_owner_only_while_the_copies_are_equal() {
    in_world_of(3_952, DAY, async |world| {
        world.write_all(&[row("a", 3, 1), row("b", 3, 2)]).await;
        let all = || Query { level: Level::All, ..Query::all("db") };
        assert_eq!(requests(world, all(), Form::Rows).await, 3.0 + 3.0);
        let dense = async |world: &World, passes: f64| {
            while world.metric("quorate_shard_dense_passes_total", "") < passes {
                sleep(Duration::from_secs(10)).await;
            }
        };
        dense(world, 3.0).await;
        assert_eq!(requests(world, all(), Form::Rows).await, 3.0 + 1.0);

        // The owner that is asked first misses a row. Its digest then differs, before the next
        // dense pass and after it. So all owners are read, and asked for the versions of that row.
        world.write_without([(world.owners()[0], row("c", 3, 3))]).await;
        assert_eq!(requests(world, all(), Form::Rows).await, 3.0 + 3.0 + 3.0);
        dense(world, 5.0).await;
        assert_eq!(requests(world, all(), Form::Rows).await, 3.0 + 3.0 + 3.0);
    });
}

#[test]
fn shards_without_the_measurement_leave_their_memory_to_the_one_that_has_it() {
    in_world_of(3_953, DAY, async |world| {
        let other = |day| Point::builder("other").field("n", 1).at(EPOCH - day * DAY).unwrap();
        let reading = |n: i64| {
            let point = Point::builder("cpu").tag("host", format!("h{}", n % 20)).field("n", n * n);
            point.at(EPOCH - DAY + n).unwrap()
        };
        world
            .write_all(&(2..40).map(other).chain((0..12_000).map(reading)).collect::<Vec<_>>())
            .await;
        let before = world.metric(PAGES, "");
        let small = ReadOptions::within(2 << 20);
        let query = Query::builder("db").measurement("cpu").level(Level::One).build().unwrap();
        let mut stream = world.client.query_with(query, small).await.unwrap();
        let mut count = 0;
        while let Some(series) = stream.next().await {
            count += series.unwrap().1.len();
        }
        // With a share of a fortieth, each of the twenty series would be cut, and need a request of
        // its own.
        let requests = world.metric(PAGES, "") - before;
        assert!(count == 12_000 && requests < 15.0, "{count} rows in {requests} requests");
    });
}

#[test]
fn shards_that_an_outline_rules_out_leave_their_memory_too() {
    in_world_of(3_954, DAY, async |world| {
        let other = |day| Point::builder("other").field("n", 1).at(EPOCH - day * DAY).unwrap();
        let hosts = (0..2_000).map(|host| row(&format!("host number {host:040}"), 1, host));
        world.write_all(&(2..30).map(other).chain(hosts).collect::<Vec<_>>()).await;
        for node in world.cluster.ids() {
            world.cluster.node(node).fold().await;
        }
        let largest = Pick { selector: Selector::Max, fields: Vec::new(), grid: Grid::WHOLE };
        let query = Query::builder("db").measurement("cpu").pick(largest).build().unwrap();
        let before = world.metric(PAGES, "");
        world.options = ReadOptions::within(3 << 20);
        world.check_all(&[Question { query, form: Form::Rows }]).await;
        let requests = world.metric(PAGES, "") - before;
        assert!(requests < 12.0, "{requests} requests");
    });
}

#[test]
#[ignore = "slow"]
fn more_shards_than_fit_into_a_read_give_the_same_answers_while_replicas_differ_and_die() {
    for seed in 0..soak(1) as u64 {
        in_world_with(3_960 + seed, 4, 8 * HOUR, async |world| {
            let mut points: Vec<_> = (0..900).map(|_| point(&world.dice, 12)).collect();
            points.sort_by_key(|point| (point.time(), point.key().clone()));
            points.dedup_by_key(|point| (point.time(), point.key().clone()));
            for some in points.chunks(200) {
                world.write_all(some).await;
            }
            world.diverge().await;
            assert!(world.client.map().shards().count() > 128);
            let least = *world.client.read_bytes(&Query::all("db")).start();
            assert!(least < 5 << 20, "a read needs {least} bytes");
            world.options = ReadOptions::within(least);
            world.check(30, &[Level::Quorum, Level::All]).await;
            let lost = world.owners()[0];
            let questions = world.questions(15, &[Level::Quorum]);
            world.check_with_crash(&questions, lost, 70).await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn series_that_do_not_fit_into_one_sweep_come_whole_and_in_order() {
    in_world_of(3_970, DAY, async |world| {
        // The first series lacks the oldest shards, so that no sweep begins with it by chance.
        for day in 1..=45 {
            let hosts = i64::from(day > 40)..150;
            let points = hosts.map(|host| row(&format!("h{host:03}"), day, host * day));
            world.write_all(&points.collect::<Vec<_>>()).await;
        }
        let query = || Query::builder("db").field("n").level(Level::All);
        world.options = ReadOptions::within(0);
        assert!(*world.client.read_bytes(&query().build().unwrap()).start() < 5 << 20);
        for query in [query(), query().newest_first().limit_per_series(44), query().limit(50)] {
            requests(world, query.build().unwrap(), Form::Rows).await;
        }
        let days = Form::Windows(Grid::new(2 * DAY.cast_unsigned(), 0));
        requests(world, query().build().unwrap(), days).await;
        // These take no more memory for more shards, so that one sweep is enough.
        for (query, form) in [
            (query(), Form::Windows(Grid::WHOLE)),
            (query().last_values(), Form::Rows),
            (query(), Form::Names(Listed::Series)),
        ] {
            let count = requests(world, query.build().unwrap(), form).await;
            assert!(count < 2.5 * 135.0, "{count} requests");
        }
    });
}
