//! The additions to InfluxQL: their syntax, their refusals, and the cases that the model test does
//! not draw.

use super::*;
use crate::{Schedule, admin::ContinuousQuery};

/// Three hosts of `m` with a row in each of 100 seconds, and one series of `price`.
async fn meters() -> Arc<Watched> {
    let mut batch = Batch::new();
    for (host, step) in (1..=3_i64).flat_map(|host| (0..100).map(move |step| (host, step))) {
        let point = Point::builder("m").tag("host", format!("h{host}")).field("v", host * step);
        let point = point.field("big", i64::MAX - host).field("state", "on");
        batch.push(&point.at(step * SECOND).unwrap());
    }
    batch.push(&Point::builder("price").tag("zone", "z").field("eur", 0.5).at(0).unwrap());

    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Watched::new(memory, u32::MAX)
}

/// The rows of a statement as text, and its message.
pub(super) async fn run(
    source: &Arc<Watched>,
    limits: Limits,
    text: &str,
) -> Result<(String, Option<String>), Error> {
    let context = Context {
        database: Some("db".into()),
        now: 400 * SECOND,
        shares_chunks: true,
        ..Context::default()
    };
    let command = crate::parse_commands(text, &Bound::default())?.remove(0);
    let engine = Engine::over(Arc::clone(source) as _, limits);
    let chunks: Vec<Chunk> = engine.execute(&command, &context).try_collect().await?;

    let mut lines = Vec::new();
    for chunk in chunks {
        let mut series = Series::clone(&chunk.series);
        let mut begun = 0;
        for row in 0..chunk.len() {
            if chunk.later.start(begun) == Some(row) {
                chunk.later.describe(begun, &mut series);
                begun += 1;
            }

            let cell = |column: &crate::Column| match column.value(row) {
                Some(Value::Float(value)) => format!("{value:?}"),
                Some(Value::Integer(value)) => value.to_string(),
                Some(Value::Unsigned(value)) => format!("{value}u"),
                Some(Value::Boolean(value)) => value.to_string(),
                Some(Value::String(text)) => super::super::text(&text),
                _ => "-".to_owned(),
            };
            let tags = series.tags.iter().map(|(_, value)| value.clone());
            lines.push(tags.chain(chunk.columns.iter().map(cell)).collect::<Vec<_>>().join(" "));
        }
    }
    Ok((lines.join("; "), context.messages.take()))
}

#[test]
fn additions_print_as_they_parse() {
    for text in [
        "SELECT sum(v FROM \"a b\" WHERE x =~ /a/ OR y > 1 OFFSET -1w) / count(distinct(v) OFFSET 12mo) FROM m",
        "SELECT CASE WHEN a > 1 AND b < 2 THEN -1 WHEN c = 'x' THEN coalesce(a, b) ELSE 0 END / 2 FROM m",
        "SELECT CASE WHEN when = case THEN (case) WHEN then > 1 THEN then ELSE else END FROM m",
        "SELECT case, case - when, date_part, coalesce AS having FROM join GROUP BY then",
        "SELECT last(v FROM p WHERE x > 1 OFFSET 1d IGNORING a, \"b c\" fill(previous, 3d)) * percentile(v, 9 fill(previous)) FROM m",
        "SELECT ignoring, sum(fill IGNORING ignoring, fill fill(previous)) FROM ignoring GROUP BY ignoring",
        "SELECT max(v) FROM m GROUP BY h ORDER BY mean(max) DESC SLIMIT 1 TZ('Asia/Tokyo')",
        "SELECT 2 * max(v) FROM m GROUP BY h ORDER BY (2 * max(v)) ASC",
    ] {
        assert_eq!(parse(text, &Bound::default()).expect(text)[0].to_string(), text);
    }
}

#[tokio::test]
async fn rare_forms_give_their_answers() {
    let source = meters().await;
    for (text, expected) in [
        (
            "SELECT CASE WHEN v < 3 THEN big + v ELSE 0 END - big FROM m WHERE host = 'h1' AND v = 1",
            "1",
        ),
        (
            "SELECT CASE WHEN v > 0 THEN 0 WHEN big * (v + 1) > 0 THEN big + v * 9 - big END FROM m LIMIT 4",
            "0; 0; 0; 0",
        ),
        (
            "SELECT coalesce(max(v WHERE v > 200), 0.5), count(v) FROM m GROUP BY host",
            "h1 0.5 100; h2 0.5 100; h3 297.0 100",
        ),
        (
            "SELECT CASE WHEN max(v) > 99 THEN null ELSE 'low' END FROM m GROUP BY host SLIMIT 2",
            "h1 low; h2 -",
        ),
        ("SELECT count(x) FROM (SELECT coalesce(absent, 1) AS x, v FROM m)", "300"),
        ("SELECT x FROM (SELECT coalesce(absent, host) AS x, v FROM m) LIMIT 1", "h1"),
        ("SELECT count(v) FROM m WHERE coalesce(absent, 0) = 0", "300"),
        ("SELECT count(v) FROM (SELECT * FROM m) WHERE coalesce(absent, false) = false", "300"),
        ("SELECT count(v WHERE coalesce(zone, 'none') = 'none') FROM m", "300"),
        ("SELECT count(v) FROM m WHERE coalesce(zone, host, 'none') = 'h1'", "100"),
        ("SELECT eur FROM price WHERE CASE WHEN host = '' THEN zone END = 'z'", "0.5"),
        ("SELECT eur, CASE WHEN host = '' AND zone != '' THEN 1 ELSE 0 END FROM price", "0.5 1"),
        ("SELECT eur, CASE WHEN absent > 0 THEN 1 ELSE 0 END FROM price", "0.5 0"),
        ("SELECT sum(eur FROM price) INTO db.autogen.:MEASUREMENT FROM other", "1"),
        ("SELECT max(v), date_part('second', time) FROM m", "297 39"),
        ("SELECT last(eur FROM price) FROM absent", "0.5"),
        ("SELECT count(v), count(eur FROM price) FROM m GROUP BY * SLIMIT 2", " z - 1; h1  100 -"),
        (
            "SELECT integral(v OFFSET 100s) FROM m WHERE host = 'h1' AND time >= 100s AND time < 111s",
            "50.0",
        ),
        ("SELECT max(big) FROM m GROUP BY host ORDER BY max SLIMIT 1", "h3 9223372036854775804"),
        (
            "SELECT max(v), min(v) FROM m GROUP BY host ORDER BY min(v) DESC SOFFSET 1",
            "h2 198 0; h3 297 0",
        ),
    ] {
        assert_eq!(run(&source, Limits::default(), text).await.expect(text).0, expected, "{text}");
    }
}

#[tokio::test]
async fn a_refusal_shows_a_form_that_works() {
    let source = meters().await;

    for (text, advice) in [
        ("SELECT sum(v) FROM m GROUP BY host HAVING sum(v) > 1", "SELECT s FROM (SELECT sum(kwh)"),
        ("SELECT m.v FROM m AS a LEFT JOIN price ON x", "IGNORING room fill(previous, 3650d)"),
        ("SELECT v FROM m ORDER BY v LIMIT 5", "bottom(v, 5)"),
        ("SELECT v FROM m ORDER BY v DESC LIMIT 5", "top(v, 5)"),
        ("SELECT sum(v) FROM m GROUP BY host ORDER BY sum LIMIT 5", "SLIMIT 5"),
        ("SELECT sum(v) AS s FROM m GROUP BY time(1m), host ORDER BY s", "ORDER BY mean(s)"),
        ("SELECT last(state) FROM m GROUP BY host ORDER BY last", "count(field)"),
        ("SELECT * FROM (SELECT sum(v) FROM m GROUP BY host ORDER BY sum)", "top(s, room, 5)"),
        ("SELECT sum(v FROM m", "found FROM, expected ) at line 1, char 14"),
        ("SELECT sum(v FROM db..m) FROM m", "last(eur FROM price)"),
        ("SELECT sum(v FROM m) FROM m, price", "FROM meter"),
        ("SELECT top(v, 3 WHERE v > 1) FROM m", "difference(last(v FROM other))"),
        ("SELECT sum(* WHERE v > 1) FROM m", "name each field"),
        ("SELECT max(v WHERE v > 1), host FROM m", "GROUP BY"),
        ("SELECT sum(v WHERE time > 0) FROM m", "OFFSET 1w"),
        ("SELECT sum(v OFFSET 7) FROM m", "OFFSET 1w"),
        ("SELECT sum(v OFFSET 1mo) FROM m", "OFFSET 30d"),
        ("SELECT sum(v OFFSET 1mo) FROM m GROUP BY time(3mo)", "OFFSET 3mo"),
        ("SELECT v FROM absent WHERE date_part('ages', time) = 1", "isodow"),
        ("SELECT date_part('hour', time) FROM m", "SELECT v, date_part"),
        ("SELECT sum(v) FROM m GROUP BY date_part('hour', time)", "mean(v WHERE date_part"),
        ("SELECT CASE v WHEN 1 THEN 2 END FROM m", "CASE WHEN status"),
        ("SELECT CASE WHEN v THEN 2 END FROM m", "compare it with a value"),
        ("SELECT CASE WHEN v IS NULL THEN 0 END FROM m", "coalesce(v, 0)"),
        ("SELECT v, CASE WHEN time > '2024-01-01' THEN 1 END FROM m", "date_part('epoch', time)"),
        ("SELECT v, CASE WHEN v > now() THEN 1 END FROM m", "date_part('epoch', time)"),
        ("SELECT v, CASE WHEN time > now() - 1h THEN 1 END FROM m", "date_part('epoch', time)"),
        ("SELECT v FROM m WHERE NOT v > 1", "v <= 1"),
        ("SELECT v FROM m WHERE NOT (v > 1)", "v <= 1"),
        ("SELECT v FROM m WHERE host NOT IN ('h1')", "host != 'a'"),
        ("SELECT sum(v WHERE NOT v > 1) FROM m", "v <= 1"),
        ("SELECT CASE WHEN NOT v > 1 THEN 1 END FROM m", "v <= 1"),
        ("SELECT CASE WHEN NOT (v > 1) THEN 1 END FROM m", "v <= 1"),
        ("SELECT sum(v) FROM m GROUP BY host ORDER BY 1", "ORDER BY mean(used)"),
        ("SELECT integral(v OFFSET 1w, 1h) FROM m", "integral(v, 1h OFFSET 1w)"),
        ("SELECT percentile(v FROM m, 95) FROM m", "integral(v, 1h OFFSET 1w)"),
        ("SELECT coalesce(state, 0) FROM m", "coalesce(v, 0)"),
        ("SELECT v, coalesce(host, 0) FROM m", "coalesce(v, 0)"),
        ("SELECT coalesce(*, 0) FROM m", "name each field"),
        ("SELECT sum(coalesce(v, 0)) FROM m", "in a subquery"),
        (
            "SELECT sum(CASE WHEN host = 'h1' THEN 1 ELSE 0 END) FROM m",
            "count(big WHERE host = 'h1')",
        ),
        ("SELECT sum(CASE WHEN host = 'h1' THEN v END) FROM m", "sum(v WHERE host = 'h1')"),
        ("SELECT sum(v) * CASE WHEN host = 'h1' THEN 2 END FROM m", "put tags into GROUP BY"),
        ("SELECT v FROM absent WHERE date_part('dow', time) = 'Monday'", "= 1 for Monday"),
        ("SELECT v FROM m WHERE date_part('dow', time) != ''", "= 1 for Monday"),
        ("SELECT v FROM m WHERE date_part('dow', time) =~ /^(Sat|Sun)$/", "= 1 for Monday"),
        ("SELECT v FROM m WHERE date_part('dow', time) !~ /^$/", "= 1 for Monday"),
        (
            "SELECT v, CASE WHEN date_part('dow', time) =~ /1.*day/ THEN 1 END FROM m",
            "= 1 for Monday",
        ),
        ("SELECT integral(v WHERE date_part('hour', time) < 6) FROM m", "subquery of hours"),
        ("SELECT integral(v) FROM m WHERE date_part('hour', time) < 6", "subquery of hours"),
        (
            "SELECT integral(v) FROM (SELECT v FROM m WHERE date_part('hour', time) < 6)",
            "subquery of hours",
        ),
        ("SELECT sum(v IGNORING host) FROM m WHERE host = 'h1' OR v > 1", "joins host with v"),
        (
            "SELECT sum(v IGNORING host) FROM m WHERE host = 'h1' OR zone = 'z'",
            "joins host with zone",
        ),
        ("SELECT sum(v IGNORING big) FROM m WHERE big > 0", "sum(kwh WHERE kwh > 0)"),
        ("SELECT sum(v IGNORING *) FROM m", "IGNORING room, floor"),
        ("SELECT sum(v IGNORING time) FROM m", "IGNORING room, floor"),
        ("SELECT percentile(v IGNORING host, 95) FROM m", "integral(v, 1h OFFSET 1w)"),
        ("SELECT difference(last(v) fill(previous)) FROM m", "difference(last(v FROM other))"),
        ("SELECT sum(v fill(0)) FROM m GROUP BY time(1m)", "coalesce(sum(kwh), 0)"),
        ("SELECT integral(v fill(previous)) FROM m GROUP BY time(1m)", "in a subquery"),
        ("SELECT last(v fill(previous, 1d)) FROM m", "GROUP BY time(1m)"),
        (
            "SELECT last(v fill(previous)) FROM m GROUP BY time(1m) ORDER BY time DESC",
            "remove ORDER BY",
        ),
        ("SHOW TAG KEYS WHERE coalesce(host, 'a') = 1", "WHERE host = 'a'"),
        ("DELETE WHERE date_part('hour', time) = 7", "WHERE host = 'a'"),
    ] {
        let error = run(&source, Limits::default(), text).await.expect_err(text).to_string();
        assert!(error.contains(advice), "{text}: {error}");
    }

    for select in [
        "sum(v OFFSET 1h) INTO t FROM m GROUP BY time(1h)",
        "sum(x) INTO t FROM (SELECT last(eur FROM price) AS x FROM m) GROUP BY time(1h)",
        "sum(v) / sum(v IGNORING host) INTO t FROM m GROUP BY time(1h), host",
        "last(v fill(previous)) INTO t FROM m GROUP BY time(1h)",
        "sum(v) INTO t FROM m GROUP BY time(1h), * ORDER BY max(sum)",
    ] {
        let text = format!("CREATE CONTINUOUS QUERY c ON db BEGIN SELECT {select} END");
        let error = Schedule::of(&ContinuousQuery::parse(&text).unwrap()).unwrap_err();
        assert!(error.to_string().contains("when you read"), "{error}");
    }
}

#[tokio::test]
async fn series_without_any_partner_get_a_message() {
    let source = meters().await;
    for (text, is_explained) in [
        ("SELECT sum(v) * last(eur FROM price) FROM m GROUP BY host", true),
        ("SELECT sum(v) * last(eur FROM price) FROM m GROUP BY host SLIMIT 1", true),
        ("SELECT sum(v) * last(eur FROM price) FROM m", false),
        ("SELECT sum(v) * last(eur FROM price IGNORING host) FROM m GROUP BY host", false),
        ("SELECT sum(v) / sum(v WHERE host = 'h2') FROM m GROUP BY host", false),
    ] {
        let (_, message) = run(&source, Limits::default(), text).await.unwrap();
        assert_eq!(message.is_some_and(|text| text.contains("FROM price")), is_explained, "{text}");
    }
}

#[tokio::test]
async fn a_ranking_holds_only_the_series_that_it_keeps() {
    let source = source().await;
    let little = || Limits { memory_bytes: 200 << 10, ..Limits::default() };
    let text =
        "SELECT count(v) FROM m WHERE time >= 0 GROUP BY time(200ms), a, b ORDER BY sum(count)";

    let error = run(&source, little(), text).await.unwrap_err();
    assert!(matches!(error, Error::Limit { limit: Limit::Memory, .. }), "{error}");
    run(&source, little(), &format!("{text} SLIMIT 1")).await.unwrap();
}

#[tokio::test]
async fn repeated_results_count_as_memory() {
    let mut batch = Batch::new();
    for (host, step) in (0..200).flat_map(|host| (0..100).map(move |step| (host, step))) {
        let point = Point::builder("m").tag("cpu", "0").tag("host", format!("h{host}"));
        batch.push(&point.field("v", 1.0).at(step * SECOND).unwrap());
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let source = Watched::new(memory, u32::MAX);

    let little = || Limits { memory_bytes: 320 << 10, ..Limits::default() };
    let text = |tag: &str| {
        format!(
            "SELECT sum(v) / sum(v IGNORING {tag}) FROM m WHERE time >= 0 AND time < 100s AND other = '' \
             GROUP BY time(1s), cpu, host"
        )
    };

    // Without the first tag, all groups of the call are held. Otherwise one is enough.
    let error = run(&source, little(), &text("cpu")).await.unwrap_err();
    assert!(matches!(error, Error::Limit { limit: Limit::Memory, .. }), "{error}");
    run(&source, little(), &text("other")).await.unwrap();
}

#[tokio::test]
async fn explain_shows_that_nodes_aggregate_the_rows_of_each_call() {
    let text = "EXPLAIN SELECT sum(v) * last(eur FROM price OFFSET 1m IGNORING host fill(previous)) AS c, count(v WHERE date_part('hour', time) = 0) \
                FROM m GROUP BY time(1m), host ORDER BY max(c) SLIMIT 2";
    let (plan, _) = run(&meters().await, Limits::default(), text).await.unwrap();

    assert_eq!(plan.matches("NODES COMPUTE: the aggregates of each group").count(), 2, "{plan}");
    for line in [
        "SERIES ORDERED BY: max(c), which reads all series and buffers the best 2",
        "READ: db.autogen.price; FOR CALLS WITH: FROM price OFFSET 1m IGNORING host fill(previous)",
        "PUSHDOWN LIMITED BY: date_part() in a condition",
    ] {
        assert!(plan.contains(line), "{plan}");
    }
}
