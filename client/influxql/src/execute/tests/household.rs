//! The additions to InfluxQL on the data of a household: meters with idle windows, a price that
//! changes rarely, and several rooms.

use super::*;
use crate::{Schedule, admin::ContinuousQuery};

/// Six windows of ten seconds. The tests run at 400 s.
const WINDOWS: &str = "time >= 100s AND time < 160s GROUP BY time(10s)";

/// | window      | before | 100 | 110 | 120 | 130 | 140 | 150 |
/// |-------------|--------|-----|-----|-----|-----|-----|-----|
/// | attic, up   |        | 1   |     |     | 2   |     |     |
/// | cellar, low |        |     |     |     | 6   | 4   |     |
/// | hall, up    |        | 3   |     |     |     |     |     |
/// | price       | 0.25   |     |     | 0.5 |     |     |     |
async fn household() -> Arc<Watched> {
    let mut batch = Batch::new();
    for (room, floor, second, kwh) in [
        ("attic", "up", 100, 1.0),
        ("attic", "up", 130, 2.0),
        ("cellar", "low", 131, 6.0),
        ("cellar", "low", 141, 4.0),
        ("hall", "up", 102, 3.0),
    ] {
        let point = Point::builder("meter").tag("room", room).tag("floor", floor).field("kwh", kwh);
        batch.push(&point.at(second * SECOND).unwrap());
    }
    for (second, eur) in [(50, 0.25), (120, 0.5)] {
        batch.push(
            &Point::builder("price")
                .tag("floor", "up")
                .field("eur", eur)
                .at(second * SECOND)
                .unwrap(),
        );
    }

    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Watched::new(memory, u32::MAX)
}

/// The rows and the message of a statement in which `#` stands for [`WINDOWS`].
async fn answer(source: &Arc<Watched>, text: &str) -> (String, Option<String>) {
    additions::run(source, Limits::default(), &text.replace('#', WINDOWS)).await.expect(text)
}

/// The error of such a statement.
async fn refusal(source: &Arc<Watched>, text: &str) -> String {
    let answer = additions::run(source, Limits::default(), &text.replace('#', WINDOWS)).await;
    answer.expect_err(text).to_string()
}

/// Checks the rows of statements, which must have no message.
async fn check(cases: &[(&str, &str)]) {
    let source = household().await;
    for (text, expected) in cases {
        assert_eq!(answer(&source, text).await, ((*expected).to_owned(), None), "{text}");
    }
}

#[tokio::test]
async fn a_call_fills_itself_before_its_statement_does() {
    check(&[
        (
            "SELECT sum(kwh) * last(eur FROM price fill(previous, 1m)) FROM meter WHERE #",
            "1.0; -; -; 4.0; 2.0; -",
        ),
        ("SELECT last(eur fill(previous, 40s)) FROM price WHERE #", "-; -; 0.5; 0.5; 0.5; 0.5"),
        (
            "SELECT last(eur fill(previous)) FROM price WHERE # fill(9)",
            "9.0; 9.0; 0.5; 0.5; 0.5; 0.5",
        ),
        ("SELECT last(eur fill(previous)) FROM price WHERE # fill(none)", "0.5; 0.5; 0.5; 0.5"),
        ("SELECT count(eur fill(previous)) FROM price WHERE #", "0; 0; 1; 1; 1; 1"),
        ("SELECT last(eur fill(previous)) FROM price WHERE # fill(previous, 1m) LIMIT 1", "0.25"),
        (
            "SELECT difference(last(eur fill(previous, 1m))) FROM price WHERE # LIMIT 3",
            "0.0; 0.0; 0.25",
        ),
    ])
    .await;
}

#[tokio::test]
async fn a_call_with_ignoring_is_repeated_in_the_series_of_the_others() {
    check(&[
        ("SELECT sum(kwh) / sum(kwh IGNORING room) FROM meter GROUP BY room", "attic 0.1875; cellar 0.625; hall 0.1875"),
        ("SELECT sum(kwh) / sum(kwh IGNORING room) FROM meter WHERE room = 'hall' OR room = 'attic'", "0.375"),
        ("SELECT sum(kwh) / sum(kwh IGNORING \"room\"::tag) FROM meter GROUP BY *", "low cellar 1.0; up attic 0.5; up hall 0.5"),
        ("SELECT sum(kwh) / sum(kwh IGNORING room) FROM meter GROUP BY * ORDER BY time DESC", "up hall 0.5; up attic 0.5; low cellar 1.0"),
        ("SELECT sum(kwh) / sum(kwh IGNORING room) FROM meter GROUP BY * SLIMIT 1 SOFFSET 1", "up attic 0.5"),
        ("SELECT sum(kwh) - sum(kwh IGNORING room WHERE room = 'hall') FROM meter GROUP BY room", "attic 0.0; cellar 7.0; hall 0.0"),
        ("SELECT sum(kwh), last(eur FROM price IGNORING room) FROM meter GROUP BY *", "low cellar 10.0 -; up attic 3.0 0.5; up hall 3.0 0.5"),
        ("SELECT sum(kwh), last(eur FROM price IGNORING room) FROM meter WHERE room = 'shed'", ""),
        // A condition of an outer statement selects series, and does not change their values.
        ("SELECT s FROM (SELECT sum(kwh) / sum(kwh IGNORING room) AS s FROM meter GROUP BY room) WHERE room = 'cellar'", "0.625"),
        ("SELECT sum(s) / max(s IGNORING room) FROM (SELECT sum(kwh) AS s FROM meter GROUP BY room) WHERE room = 'hall'", "0.3"),
        (
            "SELECT sum(c) FROM (SELECT sum(kwh) * last(eur FROM price IGNORING room, floor fill(previous, 1m)) AS c \
             FROM meter WHERE #, *) GROUP BY room",
            "attic 1.25; cellar 5.0; hall 0.75",
        ),
    ])
    .await;

    let misspelt = "SELECT sum(kwh), integral(kwh IGNORING rom) FROM meter GROUP BY room";
    assert!(refusal(&household().await, misspelt).await.contains("no series has that tag"));
}

#[tokio::test]
async fn an_integral_is_refused_only_if_ignoring_merges_series() {
    let source = household().await;
    for from in
        ["meter", "(SELECT kwh FROM meter)", "(SELECT sum(kwh) AS kwh FROM meter WHERE #, room)"]
    {
        let text =
            format!("SELECT integral(kwh) / integral(kwh IGNORING room) FROM {from} GROUP BY room");
        assert!(refusal(&source, &text).await.contains("would draw one line"), "{text}");
    }

    check(&[
        (
            "SELECT sum(kwh), integral(eur, 70s FROM price IGNORING room) FROM meter GROUP BY room SLIMIT 2",
            "attic 3.0 0.375; cellar 10.0 0.375",
        ),
        (
            "SELECT sum(kwh), integral(kwh WHERE room = 'attic' IGNORING room) FROM meter WHERE room = 'hall'",
            "3.0 45.0",
        ),
    ])
    .await;
}

#[tokio::test]
async fn only_a_subquery_that_reads_the_calendar_takes_the_outer_zone() {
    // The epoch is 19:00 on 31 December in New York.
    let outer = |inner: &str| {
        format!("SELECT x, date_part('epoch', time) FROM ({inner}) tz('America/New_York')")
    };
    let hour = "SELECT date_part('hour', time) + 0 * eur AS x FROM price LIMIT 1";
    check(&[
        (&outer(hour), "19.0 50"),
        (&outer(&format!("SELECT x FROM ({hour})")), "19.0 50"),
        (&outer(&format!("{hour} tz('Asia/Tokyo')")), "9.0 50"),
        (
            &outer("SELECT eur AS x FROM price WHERE date_part('hour', time) = 19 LIMIT 1"),
            "0.25 50",
        ),
        (&outer("SELECT sum(kwh) AS x FROM meter GROUP BY time(1mo)"), "16.0 -2660400"),
        (&outer("SELECT sum(kwh) AS x FROM meter GROUP BY time(1d)"), "16.0 0"),
    ])
    .await;
}

#[tokio::test]
async fn a_subquery_with_an_addition_has_the_same_values_as_by_itself() {
    let source = household().await;
    let values = |rows: String| -> Vec<String> {
        rows.split("; ")
            .filter(|row| !row.ends_with('-') && !row.is_empty())
            .map(str::to_owned)
            .collect()
    };

    for column in [
        "CASE WHEN count(kwh) > 0 THEN 1 ELSE 0 END",
        "CASE WHEN count(kwh) = 0 THEN date_part('second', time) END",
        "CASE WHEN room = 'hall' THEN 1 ELSE sum(kwh) END",
        "coalesce(sum(kwh), 0)",
        "count(kwh WHERE kwh > 1)",
        "count(kwh WHERE kwh > 1) + sum(kwh)",
        "count(kwh WHERE kwh < 2) + sum(kwh)",
        "difference(count(kwh WHERE kwh > 1))",
        "last(kwh fill(previous))",
        "sum(kwh) * last(eur FROM price IGNORING room fill(previous))",
        "sum(kwh) * count(eur FROM price IGNORING room fill(previous))",
    ] {
        for range in ["time >= 100s AND time < 160s", "time < 160s"] {
            for (rest, order) in
                [("", ""), ("fill(none)", ""), ("LIMIT 2 OFFSET 1", ""), ("", "ORDER BY time DESC")]
            {
                if column.contains("fill(") && !order.is_empty() {
                    continue;
                }

                let inner = format!(
                    "SELECT {column} AS x FROM meter WHERE {range} GROUP BY time(10s), room {rest} {order}"
                );
                let outer = format!("SELECT x FROM ({inner}) GROUP BY room {order}");
                let alone = values(answer(&source, &inner).await.0);
                assert_eq!(values(answer(&source, &outer).await.0), alone, "{inner}");
            }
        }
    }
}

#[tokio::test]
async fn a_subquery_makes_empty_windows_only_if_they_can_have_a_value() {
    let source = household().await;
    let total = |column: &str| {
        format!(
            "SELECT sum(x) FROM (SELECT {column} AS x FROM meter WHERE time >= 0 GROUP BY time(10u))"
        )
    };

    for (column, expected) in [
        ("sum(kwh) * last(eur FROM price fill(previous, 1d))", "7.0"),
        ("sum(kwh) * coalesce(last(eur FROM price), 1)", "16.0"),
        ("count(kwh WHERE kwh > 3) + sum(kwh)", "18.0"),
        ("CASE WHEN count(kwh) > 0 THEN 1 END", "5"),
        ("CASE WHEN max(kwh) > 3 AND date_part('hour', time) = 0 THEN 1 END", "2"),
        // InfluxDB has this statement, and gives it no empty windows.
        ("count(kwh) + 1", "10"),
    ] {
        assert_eq!(answer(&source, &total(column)).await.0, expected, "{column}");
    }

    let text = total("coalesce(sum(kwh), 0)");
    let error = additions::run(&source, Limits::default(), &text).await.unwrap_err();
    assert!(matches!(error, Error::Limit { limit: Limit::Windows, .. }), "{error}");
    assert!(format!("{error:#}").contains("fill(none)"), "{error:#}");
    assert!(!error.to_string().contains("fill(none)") && error.advice().len() == 1, "{error}");
    assert_eq!(answer(&source, &text.replace("(10u)", "(10u) fill(none)")).await.0, "16.0");
}

#[tokio::test]
async fn into_stores_the_values_of_windows_with_points_and_no_others() {
    let flags = "(SELECT CASE WHEN count(kwh) = 0 THEN 1 END AS idle, coalesce(sum(kwh), 0) AS kwh FROM meter WHERE #)";
    let twenty = "time >= 100s AND time < 200s GROUP BY time(20s)";
    let longer = flags.replace('#', &twenty.replace("20s", "10s"));

    for (select, expected) in [
        ("coalesce(sum(kwh), 0) AS x INTO t FROM meter WHERE #".to_owned(), "4.0 100; 8.0 130; 4.0 140"),
        ("coalesce(sum(kwh), 0) AS x INTO t FROM meter WHERE # fill(0) LIMIT 2".to_owned(), "4.0 100; 0.0 110"),
        ("count(kwh WHERE kwh > 5) / count(kwh) AS x INTO t FROM meter WHERE #".to_owned(), "0.0 100; 0.5 130; 0.0 140"),
        ("difference(count(kwh WHERE kwh > 0)) AS x INTO t FROM meter WHERE #".to_owned(), "2 100; 2 130; -1 140"),
        (
            "coalesce(sum(kwh), 0) * last(eur FROM price fill(previous, 1m)) AS x INTO t FROM meter WHERE #".to_owned(),
            "1.0 100; 0.0 120; 4.0 130; 2.0 140",
        ),
        ("sum(kwh) / sum(kwh IGNORING room) AS x INTO t FROM meter WHERE room = 'attic' AND #".to_owned(), "0.25 100; 0.25 130"),
        (format!("kwh AS x INTO t FROM {flags}"), "4.0 100; 8.0 130; 4.0 140"),
        (format!("kwh AS x INTO t FROM {flags} ORDER BY time DESC"), "4.0 100; 8.0 130; 4.0 140"),
        (format!("mean(kwh) AS x INTO t FROM {longer} WHERE {twenty}"), "2.0 100; 4.0 120; 2.0 140"),
        (format!("sum(idle) AS x INTO t FROM {longer} WHERE idle = 1 AND {twenty}"), "1 100; 1 120; 1 140"),
        (format!("sum(idle) AS x INTO t FROM {flags}"), "3 0"),
    ] {
        let source = household().await;
        answer(&source, &format!("SELECT {select}")).await;
        let (stored, _) = answer(&source, "SELECT x, date_part('epoch', time) FROM t").await;
        assert_eq!(stored, expected, "{select}");
    }
}

#[tokio::test]
async fn a_continuous_query_makes_no_empty_windows_even_in_its_subqueries() {
    let source = household().await;
    let text = "CREATE CONTINUOUS QUERY c ON db BEGIN SELECT mean(up) AS x, min(big) AS y INTO t FROM \
                (SELECT CASE WHEN count(kwh) > 0 THEN 1 ELSE 0 END AS up, count(kwh WHERE kwh > 5) AS big \
                FROM meter GROUP BY time(10s)) GROUP BY time(1m) END";
    let schedule = Schedule::of(&ContinuousQuery::parse(text).unwrap()).unwrap();

    let context = Context { database: Some("db".into()), ..Context::default() };
    let engine = Engine::over(Arc::clone(&source) as _, Limits::default());
    let run = engine.run(&schedule.statement(&(0..180 * SECOND)), &context);
    run.try_collect::<Vec<_>>().await.unwrap();
    assert_eq!(answer(&source, "SELECT x, y FROM t").await.0, "1.0 -; 1.0 1");
}

#[tokio::test]
async fn a_stored_continuous_query_runs_with_a_comparison_that_new_statements_may_not_have() {
    for (column, condition, expected) in [
        ("sum(kwh)", "date_part('dow', time) = 'Monday' OR kwh > 3", "10.0"),
        ("sum(kwh)", "date_part('dow', time) =~ /^(Sat|Sun)$/ OR kwh > 3", "10.0"),
        (
            "sum(kwh) * CASE WHEN date_part('dow', time) = 'Sunday' THEN 0 ELSE 2 END",
            "kwh > 3",
            "20.0",
        ),
    ] {
        let source = household().await;
        let select =
            format!("SELECT {column} AS x INTO t FROM meter WHERE {condition} GROUP BY time(1m)");
        let error = additions::run(&source, Limits::default(), &select).await.unwrap_err();
        assert!(error.to_string().contains("= 1 for Monday"), "{error}");

        let text = format!("CREATE CONTINUOUS QUERY c ON db BEGIN {select} END");
        let schedule = Schedule::of(&ContinuousQuery::parse(&text).unwrap()).unwrap();
        let context = Context { database: Some("db".into()), ..Context::default() };
        let engine = Engine::over(Arc::clone(&source) as _, Limits::default());
        let run = engine.run(&schedule.statement(&(0..180 * SECOND)), &context);
        run.try_collect::<Vec<_>>().await.expect(&select);
        assert_eq!(answer(&source, "SELECT x FROM t").await.0, expected, "{select}");
    }
}

#[tokio::test]
async fn corrected_rules_give_the_numbers_that_a_user_means() {
    let count = |condition: &str| format!("SELECT count(kwh) FROM meter WHERE {condition}");
    check(&[
        // The earlier range is 80 s to 130 s, and does not reach to the present.
        ("SELECT sum(kwh OFFSET 270s) FROM meter WHERE time > now() - 50s", "6.0"),
        ("SELECT sum(x OFFSET 270s) FROM (SELECT kwh AS x FROM meter) WHERE time > now() - 50s", "6.0"),
        ("SELECT integral(kwh, 30s) * last(eur FROM price) FROM meter WHERE time >= 100s AND floor = 'up' AND time < 131s", "1.2333333333333334"),
        ("SELECT sum(kwh) * CASE WHEN room = 'attic' THEN 2 WHEN room =~ /^c/ THEN 3 END FROM meter GROUP BY room", "attic 6.0; cellar 30.0; hall -"),
        ("SELECT count(eur), coalesce(room, 'none'), CASE WHEN room = '' THEN floor END FROM price GROUP BY room, floor", "up  2 none up"),
        ("SELECT count(eur), CASE WHEN room = 'attic' THEN 1 ELSE 0 END FROM price GROUP BY *", "up 2 0"),
        (&count("date_part('minute', time) = '1'"), "2"),
        (&count("'01' != date_part('minute', time)"), "3"),
        (&count("date_part('second', time) % 10 >= '1'"), "3"),
        (&count("date_part('second', time) =~ /^(010|11|noon)$/"), "2"),
        (&count("date_part('second', time) !~ /^(10|11)$/"), "3"),
        (&count("date_part('epoch', time) =~ /^1[34].$/"), "3"),
        (&count("date_part('dow', time) =~ /.*/"), "5"),
    ])
    .await;
}

#[tokio::test]
async fn a_message_names_the_call_without_a_value_and_the_cause() {
    let source = household().await;
    for (call, rest, cause) in [
        (
            "last(eur FROM price)",
            "WHERE room = 'attic' AND floor = 'up'",
            "a condition on room, which price lacks; add IGNORING room to",
        ),
        ("last(eur FROM price)", "WHERE room = 'attic' AND # fill(0)", "add IGNORING room to"),
        (
            "last(eur FROM price)",
            "GROUP BY *",
            "groups by room, which price lacks; add IGNORING room to",
        ),
        ("last(eur FROM price)", "WHERE kwh > 0", "tests the field kwh"),
        ("last(eur FROM price)", "WHERE time >= 130s", "fill(previous, 3650d)"),
        ("last(eur FROM price IGNORING room)", "WHERE floor = 'low' GROUP BY room", "has no point"),
        ("last(eur FROM price WHERE room = 'attic')", "", "its own WHERE tests room"),
        ("last(eur FROM prize)", "GROUP BY room", "the measurement prize does not exist"),
        ("last(usd FROM price)", "", "price has no field usd"),
    ] {
        let text = format!("SELECT sum(kwh) * {call} FROM meter {rest}");
        let message = answer(&source, &text).await.1.expect(&text);
        assert!(message.starts_with(call) && message.contains(cause), "{text}: {message}");
    }

    let text =
        "SELECT sum(x) FROM (SELECT CASE WHEN room = 'hall' THEN 1 ELSE 0 END AS x FROM meter)";
    let (rows, message) = answer(&source, text).await;
    assert!(rows.is_empty() && message.is_some_and(|message| message.contains("reads no field")));
}

#[tokio::test]
async fn a_price_that_the_statement_hides_by_its_date_is_refused() {
    let price = "last(eur FROM price fill(previous, 1m))";
    // The price changes at second 0 of a minute.
    let late = "date_part('second', time) >= 10";

    for (call, fill) in
        [(price, ""), ("last(eur FROM price)", "fill(previous)"), ("last(kwh fill(previous))", "")]
    {
        let text = format!("SELECT sum(kwh) * {call} FROM meter WHERE {late} AND # {fill}");
        assert!(refusal(&household().await, &text).await.contains("would miss a value"), "{text}");
    }

    // Both remedies of the message bill the new price.
    let costs = format!("SELECT sum(kwh) * {price} AS cost FROM meter WHERE #");
    check(&[
        (
            &format!("SELECT sum(kwh WHERE {late}) * {price} FROM meter WHERE #"),
            "1.0; -; -; 4.0; 2.0; -",
        ),
        (&format!("SELECT sum(cost) FROM ({costs}) WHERE {late}"), "7.0"),
    ])
    .await;
}

#[tokio::test]
async fn ignoring_that_cannot_be_meant_is_refused() {
    let source = household().await;
    let share = "SELECT sum(kwh) / sum(kwh IGNORING";
    for (text, cause) in [
        (format!("{share} rooms) FROM meter GROUP BY room"), "IGNORING rooms would have no effect"),
        (format!("{share} Room) FROM meter WHERE room = 'hall'"), "no series has that tag"),
        (format!("{share} room, flor) FROM meter GROUP BY *"), "IGNORING flor would"),
        ("SELECT sum(kwh IGNORING room) FROM meter GROUP BY room".to_owned(), "creates no series"),
    ] {
        assert!(refusal(&source, &text).await.contains(cause), "{text}");
    }

    // A dashboard may show a time before the tag was introduced, or one without any series.
    let text = format!("{share} room) FROM meter WHERE time < 9 GROUP BY *");
    let later_tag = "meter,host=a kwh=2 1\nmeter,host=a,room=hall kwh=1 9000000000000000";
    for (lines, expected) in [(later_tag, "a 1.0"), ("meter,host=a kwh=1 9000000000000000", "")] {
        assert_eq!(answer(&annotations::stored(lines).await, &text).await.0, expected);
    }
}

#[tokio::test]
async fn ignoring_without_an_effect_gets_a_warning() {
    let source = household().await;
    let text = "SELECT sum(kwh) / sum(kwh IGNORING room) FROM meter";
    let message = answer(&source, text).await.1.expect(text);
    assert!(message.contains("is the same without IGNORING"), "{message}");

    check(&[
        ("SELECT sum(kwh) * last(eur FROM price IGNORING room) FROM meter", "8.0"),
        (
            "SELECT max(s) FROM (SELECT sum(kwh) / sum(kwh IGNORING room) AS s FROM meter) GROUP BY room",
            "attic 0.1875; cellar 0.625; hall 0.1875",
        ),
    ])
    .await;
}

#[tokio::test]
async fn an_integral_with_ignoring_shows_the_subquery_that_adds_the_series() {
    let mut batch = Batch::new();
    for (room, watts, delay) in [("attic", 3_600.0, 0), ("hall", 1_200.0, 5)] {
        for second in [100, 110, 120] {
            let point = Point::builder("power").tag("room", room).field("w", watts);
            batch.push(&point.at((second + delay) * SECOND).unwrap());
        }
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let source = Watched::new(memory, u32::MAX);

    let share = "SELECT integral(w, 1h) / integral(w, 1h IGNORING room) FROM power GROUP BY room";
    let message = refusal(&source, share).await;
    let (_, advice) = message.rsplit_once("as in ").expect(&message);
    assert_eq!(answer(&source, advice).await, ("attic 0.75; hall 0.25".to_owned(), None));
}

#[tokio::test]
async fn advice_for_a_bill_gives_the_cost_of_each_room() {
    let source = household().await;
    let continuous = "CREATE CONTINUOUS QUERY c ON db BEGIN SELECT last(eur FROM price) INTO t \
                      FROM meter GROUP BY time(1m) END";
    let query = ContinuousQuery::parse(continuous).unwrap();

    let mut errors = vec![Schedule::of(&query).err().unwrap().to_string()];
    for text in ["SELECT kwh FROM meter JOIN price", "SELECT sum(eur FROM price) FROM meter, price"]
    {
        let error = additions::run(&source, Limits::default(), text).await.unwrap_err();
        errors.push(error.to_string());
    }

    for error in errors {
        let (_, advice) = error.rsplit_once("as in ").expect(&error);
        // These windows begin after the first price, and have idle ones between them.
        let recipe = advice.replace("time > now() - 1d GROUP BY time(1h)", "#");
        let total = format!("SELECT sum(sum_last) FROM ({recipe}) GROUP BY room");
        assert_eq!(answer(&source, &total).await.0, "attic 1.25; cellar 5.0; hall 0.75", "{error}");
    }
}
