//! Groups that share a piece or a chunk give the same answer as groups that travel alone.

use std::num::NonZeroUsize;

use super::*;
use crate::format::{Encoder, Format, Style};

/// Sixty hosts with three rows. Some lack a row or a field, and the names of some need escapes.
async fn engine() -> Engine {
    let mut batch = Batch::new();
    for (host, step) in (0..60_i64).flat_map(|host| [0, 1, 2].map(|step| (host, step))) {
        let name = format!("{}{host}", ["h", "\u{1}", "é \""][host as usize % 3]);
        let point = Point::builder("m").tag("host", name).tag("rack", (host % 7).to_string());
        let point = point.field("v", (host * 7 + step * 5) % 13);
        let point =
            if host % 11 == 0 { point } else { point.field("s", format!("text {step} {host}")) };
        if host % 13 != 5 || step != host % 3 {
            batch.push(&point.at(step * 10 * SECOND).unwrap());
        }
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Engine::over(Arc::new(memory), Limits::default())
}

/// The text of an answer, and the number of its chunks.
async fn answer(
    engine: &Engine,
    text: &str,
    format: Format,
    shares_chunks: bool,
) -> (String, usize) {
    let context = Context { database: Some("db".into()), shares_chunks, ..Context::default() };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let chunks: Vec<Chunk> = engine.run(&statement, &context).try_collect().await.unwrap();
    let count = chunks.len();
    let mut encoder = Encoder::new(Style { format, ..Style::default() });
    for chunk in chunks {
        encoder.push(chunk);
    }
    encoder.end_statement(None, None);
    (String::from_utf8(encoder.finish()).unwrap(), count)
}

#[tokio::test]
async fn many_short_series_share_a_chunk_and_read_as_if_each_came_alone() {
    let engine = engine().await;

    let windows = "FROM m WHERE time >= 0 AND time < 30s GROUP BY time(10s), host";
    for text in [
        "SELECT max(v) FROM m GROUP BY host".to_owned(),
        "SELECT last(v), s, rack FROM m GROUP BY host".to_owned(),
        "SELECT mean(v) * 2, last(s) FROM m GROUP BY rack, host".to_owned(),
        "SELECT count(v), count(s) FROM m GROUP BY * fill(7)".to_owned(),
        "SELECT top(v, 2) FROM m GROUP BY host".to_owned(),
        format!("SELECT mean(v), max(v) {windows}"),
        format!("SELECT sum(v), count(s) {windows} fill(previous)"),
        format!("SELECT stddev(v) {windows} fill(0)"),
        format!("SELECT min(v) {windows} fill(none)"),
        "SELECT max(v) - min(v WHERE rack != '3'), last(s) FROM m GROUP BY host".to_owned(),
        format!("SELECT max(v), count(v WHERE host !~ /7/), median(v OFFSET 0s) {windows} fill(9)"),
        format!("SELECT sum(v), sum(v WHERE v > 1), last(s OFFSET 10s) {windows} fill(previous)"),
        format!("SELECT count(v OFFSET -10s) {windows} fill(none)"),
        format!("SELECT sum(v), last(s) {windows} ORDER BY mean(sum) DESC"),
        format!("SELECT max(v) {windows} fill(none) ORDER BY last(max)"),
    ] {
        for format in [Format::Json, Format::Csv, Format::Chunked(NonZeroUsize::new(2).unwrap())] {
            // A limit is counted for each group, which keeps the groups apart.
            let (alone, chunks) = answer(&engine, &format!("{text} LIMIT 99"), format, true).await;
            assert!(chunks >= 60, "{text}");
            assert_eq!(answer(&engine, &text, format, false).await.0, alone, "{text}");
            let (shared, chunks) = answer(&engine, &text, format, true).await;
            assert_eq!(shared, alone, "{text}");
            assert!(chunks < 40 || !text.contains("max(v)"), "{chunks} chunks for {text}");
        }
    }
}

#[tokio::test]
async fn into_writes_each_of_many_short_series_under_its_own_tags() {
    let engine = engine().await;
    answer(&engine, "SELECT max(v) INTO copy FROM m GROUP BY *", Format::Json, true).await;
    let copy = answer(&engine, "SELECT max FROM copy GROUP BY *", Format::Json, false).await;
    assert_eq!(copy.1, 60);
}

#[tokio::test]
async fn an_aggregate_over_many_short_groups_is_as_if_each_came_alone() {
    let engine = engine().await;

    let range = "WHERE time >= 0 AND time < 30s";
    let subqueries = [
        "SELECT v, s FROM m GROUP BY host".to_owned(),
        "SELECT max(v) AS v, s FROM m GROUP BY host".to_owned(),
        "SELECT sum(v) AS v, min(v WHERE rack != '3'), last(s) AS s FROM m GROUP BY *".to_owned(),
        format!("SELECT max(v) AS v, first(s) AS s FROM m {range} GROUP BY time(10s), host"),
        format!("SELECT v, host AS s FROM (SELECT max(v) AS v FROM m {range} GROUP BY host)"),
        "SELECT v, host AS s FROM m GROUP BY rack".to_owned(),
    ];
    let statements = [
        ("sum(v), count(s), median(v), mode(v), spread(v)", ""),
        ("first(s), last(s), first(v), last(v)", ""),
        ("max(v), s", ""),
        ("min(v), host", ""),
        ("top(v, 4), s", ""),
        ("integral(v)", ""),
        ("count(v)", "AND v > 6 AND s !~ /^text 1/"),
        ("count(v)", "AND host =~ /h/"),
        ("sum(v), last(s)", "GROUP BY time(20s)"),
        ("sum(v)", "GROUP BY rack"),
    ];

    for subquery in &subqueries {
        for (columns, rest) in statements {
            let text = |limit| format!("SELECT {columns} FROM ({subquery} {limit}) {range} {rest}");
            // A limit is counted for each group, which keeps the groups apart.
            let (alone, _) = answer(&engine, &text("LIMIT 999"), Format::Json, true).await;
            let (shared, _) = answer(&engine, &text(""), Format::Json, true).await;
            assert_eq!(shared, alone, "{}", text(""));
        }
    }
}
