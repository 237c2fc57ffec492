//! `stddev`, `integral` and `top` by tags give the same answers from the nodes' states as from all
//! rows, and short series give the same answers in shared pieces as alone.

use proptest::{collection::vec, prelude::*, sample::select};

use super::*;
use crate::{
    format::{Encoder, Style},
    operator::tests::seeded,
};

/// The number of a series, a time in seconds, and the values of `x` and `n`.
type Reading = (i64, i64, Option<f64>, i64);

/// With `take_turns`, the series never overlap in time, and their order of keys is not that of
/// their times.
async fn readings(readings: &[Reading], take_turns: bool) -> Memory {
    let mut batch = Batch::new();
    for (series, second, x, n) in readings {
        let series = if take_turns { second / 20 * 5 % 6 } else { *series };
        let point = Point::builder("m").tag("host", format!("h{series}")).field("n", *n);
        let point = if series < 4 { point.tag("rack", format!("r{}", series % 2)) } else { point };
        let point = if let Some(x) = x { point.field("x", *x) } else { point };
        batch.push(&point.at(second * SECOND).unwrap());
    }
    let first = Point::builder("m").tag("host", "h0").tag("rack", "r0").field("n", 0_i64);
    batch.push(&first.field("x", 0.5).at(-SECOND).unwrap());

    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    memory
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn states_give_the_answers_of_all_rows(
        all in vec((0..6_i64, 0..120_i64, prop::option::weighted(0.7, -9.0..9.0), -4..4_i64), 0..150),
        take_turns: bool,
        calls in select(&[
            "stddev(x)",
            "stddev(n), mean(x), min(x), last(n), count(x), spread(n)",
            "integral(x)",
            "integral(n, 1h), integral(x, 1ms), integral(n), stddev(x)",
            "top(x, host, 2)",
            "bottom(n, rack, 2)",
            "top(n, rack, host, 3), x",
            "top(x, n, 2)",
        ][..]),
        condition in select(&["", "AND n > -2", "AND host != 'h1'"][..]),
        windows in select(&["", "time(7s), ", "time(1m, 5s), "][..]),
        tags in select(&["none", "rack", "host"][..]),
        order in select(&["ASC", "DESC"][..]),
        table_bytes in select(&[u32::MAX, 3_000][..]),
    ) {
        let text = |filter: &str| format!(
            "SELECT {calls} FROM m WHERE time >= -1s AND time < 2m {condition} {filter} \
             GROUP BY {windows}{tags} ORDER BY time {order}"
        );
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let memory = readings(&all, take_turns).await;
            // Nodes cannot test this condition, so they send all rows.
            let source = Watched::new(memory.clone(), table_bytes);
            let (expected, _) = ask(&source, Limits::default(), &text("AND abs(n) < 9")).await.unwrap();

            for source in [source, Watched::new(memory.without_pushdown(), table_bytes)] {
                let (found, _) = ask(&source, Limits::default(), &text("")).await.unwrap();
                assert_eq!(found, expected, "{}", text(""));
            }
        });
    }
}

#[tokio::test]
async fn deviations_areas_and_top_lists_take_one_read_of_a_few_numbers() {
    let all: Vec<_> = (0..6_000).map(|at| (at % 6, at / 6, Some(at as f64), at % 7)).collect();
    let source = Watched::new(readings(&all, false).await, u32::MAX);
    for (text, reads) in [
        ("SELECT stddev(x) FROM m GROUP BY rack", 1),
        ("SELECT integral(x), integral(n) FROM m GROUP BY host", 1),
        ("SELECT top(x, rack, 2) FROM m", 1),
        // These series overlap in time, so their rows are read after all.
        ("SELECT integral(x) FROM m GROUP BY rack", 2),
    ] {
        source.delivered.store(0, Relaxed);
        let (_, calls) = ask(&source, Limits::default(), text).await.unwrap();
        let delivered = source.delivered.load(Relaxed);
        assert_eq!((calls, delivered > 3_000), (reads, reads == 2), "{text}: {delivered}");
    }
}

#[tokio::test]
async fn an_integral_of_overlapping_series_turns_to_rows_in_little_memory() {
    // The series overlap only at the end, when many windows have been passed on.
    let host = |at: i64| if at > 5_900 { at % 2 } else { 0 };
    let all: Vec<_> = (0..6_000).map(|at| (host(at), at, Some(at as f64 / 3.0), 1)).collect();
    let source = Watched::new(readings(&all, false).await, u32::MAX);

    let little = Limits { memory_bytes: 100 << 10, ..Limits::default() };
    for windows in ["", "GROUP BY time(9s)"] {
        let text = |filter| format!("SELECT integral(x) FROM m WHERE time < 2h {filter} {windows}");
        let (expected, _) = ask(&source, Limits::default(), &text("AND abs(n) < 9")).await.unwrap();
        assert_eq!(ask(&source, little.clone(), &text("")).await.unwrap().0, expected);
    }
}

#[tokio::test]
async fn short_series_of_raw_rows_share_chunks() {
    let reading = |at: i64| (at % 6, at * 7 % 100, (at % 4 > 0).then_some(at as f64), at);
    let source = Watched::new(readings(&(0..90).map(reading).collect::<Vec<_>>(), false).await, 0);
    for (text, is_shared) in [
        ("SELECT x, n FROM m GROUP BY *", true),
        ("SELECT x * n, host FROM m WHERE x > n / 2 GROUP BY rack", true),
        ("SELECT x, n FROM m GROUP BY host fill(previous)", false),
        ("SELECT x FROM m GROUP BY host LIMIT 3", false),
        ("SELECT x FROM m GROUP BY host ORDER BY time DESC", false),
    ] {
        let statement = parse(text, &Bound::default()).unwrap().remove(0);
        let engine = Engine::over(Arc::clone(&source) as _, Limits::default());
        let mut answers = Vec::new();
        for shares_chunks in [false, true] {
            let database = Some("db".into());
            let context = Context { database, shares_chunks, ..Context::default() };
            let chunks: Vec<Chunk> = engine.run(&statement, &context).try_collect().await.unwrap();
            assert_eq!(chunks.len() == 1, shares_chunks && is_shared, "{text}");

            let mut encoder = Encoder::new(Style::default());
            let mut json = Vec::new();
            for chunk in chunks {
                encoder.push(chunk);
                json.extend(std::iter::from_fn(|| encoder.pull()).flatten());
            }
            encoder.end_statement(None, None);
            json.extend(encoder.finish());
            answers.push(String::from_utf8(json).unwrap());
        }
        assert_eq!(answers[0], answers[1], "{text}");
    }
}
