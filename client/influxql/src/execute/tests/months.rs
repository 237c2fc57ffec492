//! Calendar windows have their real lengths, in every way in which a statement can be read.

use super::*;

const DAY: i64 = 86_400 * SECOND;
/// 1 January 2024, in days.
const YEAR: i64 = 19_723;

/// A series that has the value 1 at the start of each of these days.
async fn days(days: impl Iterator<Item = i64>) -> Arc<Watched> {
    let mut batch = Batch::new();
    days.for_each(|day| batch.push(&Point::builder("m").field("v", 1.0).at(day * DAY).unwrap()));
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Watched::new(memory, u32::MAX)
}

/// The day and the first value of each row, and the number of calls.
async fn values(source: &Arc<Watched>, text: &str) -> (Vec<(i64, f64)>, usize) {
    let (rows, calls) = ask(source, Limits::default(), text).await.unwrap();
    let value = |row: &Row| (row.1 / DAY, row.2[0].as_ref().and_then(Value::as_f64).unwrap());
    (rows.iter().map(value).collect(), calls)
}

#[tokio::test]
async fn functions_use_the_real_length_of_each_month() {
    let source = days(YEAR - 40..YEAR + 100).await;
    let rest = "WHERE time >= '2024-01-01' AND time < '2024-04-01' GROUP BY time(1mo)";
    let months =
        |values: [f64; 3]| [YEAR, YEAR + 31, YEAR + 60].into_iter().zip(values).collect::<Vec<_>>();

    for (select, expected) in [
        ("sum(v) FROM m", [31.0, 29.0, 31.0]),
        ("median(v) * count(v) FROM m", [31.0, 29.0, 31.0]),
        ("sum(s) FROM (SELECT sum(v) AS s FROM m GROUP BY time(1d))", [31.0, 29.0, 31.0]),
        ("max(s) FROM (SELECT sum(v) AS s FROM m)", [31.0, 29.0, 31.0]),
        // The last point of the range is at the start of 31 March.
        ("integral(v, 1d) FROM m", [31.0, 29.0, 30.0]),
        ("derivative(sum(v), 1d) FROM m", [0.0, -2.0 / 30.0, 2.0 / 30.0]),
    ] {
        let (found, _) = values(&source, &format!("SELECT {select} {rest}")).await;
        assert_eq!(found, months(expected), "{select}");
    }

    // The first change is that between whole months, on whichever day the range begins.
    for day in ["01", "15", "28", "31"] {
        let text = format!(
            "SELECT difference(sum(v)) FROM m {}",
            rest.replace("01-01", &format!("03-{day}"))
        );
        assert_eq!(values(&source, &text).await.0, [(YEAR + 60, 2.0)], "{day}");
    }

    let (mut found, calls) =
        values(&source, &format!("SELECT sum(v) FROM m {rest} ORDER BY time DESC")).await;
    found.reverse();
    assert_eq!((found, calls), (months([31.0, 29.0, 31.0]), 1));
}

#[tokio::test]
async fn a_steady_counter_has_the_same_derivative_in_every_month() {
    let mut batch = Batch::new();
    // One meter is read at uneven times, and the other one every day except in March.
    let uneven = [-20, -9, 3, 29, 40, 41, 60, 75, 100, 118].map(|day| ("uneven", day));
    let daily = (-31..121).filter(|day| !(60..91).contains(day)).map(|day| ("daily", day));
    for (meter, day) in uneven.into_iter().chain(daily) {
        let point = Point::builder(meter).field("v", 10.0 * day as f64);
        batch.push(&point.at((YEAR + day) * DAY).unwrap());
    }

    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();

    let rest = "WHERE time >= '2024-01-01' AND time < '2024-05-01' GROUP BY time(1mo)";
    let steady = |days: &[i64]| days.iter().map(|day| (YEAR + day, 10.0)).collect::<Vec<_>>();
    let all = steady(&[0, 31, 60, 91]);
    let with_gap = steady(&[0, 31, 91]);

    // The filled March has half of the 610 from the end of February to that of April, and its
    // middle is 30 and 30.5 days from theirs.
    let mut on_a_line = all.clone();
    on_a_line[2].1 = 305.0 / 30.0;
    let mut repeated = all.clone();
    repeated[2].1 = 0.0;
    repeated[3].1 = 20.0;

    for source in
        [memory.clone(), memory.without_pushdown()].map(|memory| Watched::new(memory, u32::MAX))
    {
        for (select, fill, expected) in [
            ("non_negative_derivative(last(v), 1d) FROM uneven", "null", &all),
            ("derivative(first(v), 1d), derivative(max(v), 1d) FROM uneven", "none", &all),
            ("derivative(last(v), 1d) FROM (SELECT v FROM uneven)", "previous, 90d", &all),
            ("derivative(last(v), 1d) FROM daily", "null", &with_gap),
            ("derivative(mean(v), 1d) FROM daily", "null", &with_gap),
            ("derivative(median(v), 1d) FROM daily", "none", &with_gap),
            ("derivative(last(v), 1d) FROM daily", "linear", &on_a_line),
            ("derivative(last(v), 1d) FROM daily", "previous, 90d", &repeated),
        ] {
            let text = format!("SELECT {select} {rest} fill({fill})");
            assert_eq!(values(&source, &text).await.0, *expected, "{text}");
        }

        let range = "WHERE time >= '2023-12-01' AND time < '2024-05-01'";
        for (inner, fill, expected) in [
            ("last(v) AS x FROM uneven", "null", &all),
            ("max(v), 1 + first(v) AS x FROM uneven", "0.5", &all),
            ("last(v), v AS x FROM uneven", "none", &all),
            ("last(y) AS x FROM (SELECT first(v) AS y FROM uneven)", "none", &all),
            ("mean(v) AS x FROM daily", "null", &with_gap),
            ("last(v) AS x FROM daily", "linear", &on_a_line),
            ("last(v) AS x FROM daily", "previous, 90d", &repeated),
        ] {
            let inner = format!("(SELECT {inner} GROUP BY time(1mo) fill({fill}))");
            for text in [
                format!("SELECT derivative(x, 1d) FROM {inner} {range}"),
                format!(
                    "SELECT derivative(/^x/, 1d), derivative(x) FROM (SELECT * FROM {inner}) {range}"
                ),
                format!("SELECT derivative(last(x), 1d), difference(max(x)) FROM {inner} {rest}"),
            ] {
                assert_eq!(values(&source, &text).await.0, *expected, "{text}");
            }
        }

        for inner in ["last(v) AS x FROM uneven", "mean(v) AS x FROM daily"] {
            let text = format!(
                "SELECT derivative(last(x), 1d) FROM (SELECT {inner} GROUP BY time(1mo)) {range} GROUP BY time(3mo)"
            );
            assert_eq!(values(&source, &text).await.0, steady(&[0, 91]), "{text}");
        }

        let text = format!("SELECT derivative(last(v), 1d) FROM uneven {rest} ORDER BY time DESC");
        assert_eq!(values(&source, &text).await.0, [60, 31, 0].map(|day| (YEAR + day, -10.0)));
    }
}

#[tokio::test]
async fn rows_of_a_subquery_outside_the_range_fall_into_their_own_months() {
    let source = days(YEAR - 800..YEAR + 100).await;
    let day = |text: &str| {
        let midnight = format!("{text}T00:00:00Z").parse::<jiff::Timestamp>().unwrap();
        midnight.as_second() / 86_400
    };

    let bounded = "time >= '2024-02-01' AND";
    let open = "";
    for (inner, start, first, last) in [
        ("sum(v) AS s FROM m GROUP BY time(10y)", bounded, "2020-01-01", "2020-01-01"),
        ("sum(v) AS s FROM m GROUP BY time(10y)", open, "2020-01-01", "2020-01-01"),
        ("sum(v) AS s FROM m GROUP BY time(1d)", open, "2021-10-01", "2024-02-01"),
        (
            "holt_winters(sum(v), 1000, 0) AS s FROM m GROUP BY time(1d)",
            bounded,
            "2024-03-01",
            "2026-11-01",
        ),
        (
            "sum(s) AS s FROM (SELECT sum(v) AS s FROM m GROUP BY time(10y)) GROUP BY time(1d)",
            bounded,
            "2020-01-01",
            "2020-01-01",
        ),
    ] {
        let text = format!(
            "SELECT count(s) FROM (SELECT {inner} fill(none)) WHERE {start} time < '2024-03-01' GROUP BY time(1mo) fill(none)"
        );

        let (found, _) = values(&source, &text).await;
        assert_eq!([found[0].0, found[found.len() - 1].0], [first, last].map(day), "{text}");
    }
}

#[tokio::test]
async fn centuries_are_read_in_requests_of_a_bounded_size() {
    // These are 1 January of 1800, 1900 and 2000.
    let firsts = [-62_091, -25_567, 10_957];
    let source = days(firsts.into_iter().flat_map(|day| [day, day + 30])).await;
    let text = "SELECT sum(v) FROM m WHERE time >= '1800-01-01' AND time < '2000-02-01' GROUP BY time(1mo) fill(none)";
    let mut expected = firsts.map(|day| (day, 2.0)).to_vec();
    for order in ["ASC", "DESC"] {
        let (found, calls) = values(&source, &format!("{text} ORDER BY time {order}")).await;
        assert_eq!(found, expected);
        assert!((6..=8).contains(&calls), "{calls}");
        expected.reverse();
    }
}

#[tokio::test]
async fn a_wrong_use_of_months_says_what_to_write() {
    let source = days(0..1).await;
    for (rest, advice) in [
        ("derivative(sum(v)) FROM m GROUP BY time(1y)", "needs a unit"),
        ("sum(v) FROM m GROUP BY time(1mo, 28d)", "less than 28d"),
        ("sum(v) FROM m GROUP BY time(0mo)", "from 1mo to 100y"),
        ("sum(v) FROM m GROUP BY time(99999999999y)", "from 1mo to 100y"),
        ("sum(v) FROM m GROUP BY time(1d), time(1mo)", "multiple time dimensions"),
    ] {
        let error = ask(&source, Limits::default(), &format!("SELECT {rest}")).await.unwrap_err();
        assert!(error.to_string().contains(advice), "{rest}: {error}");
    }
    for (rest, advice) in [
        ("WHERE time > now() - 1mo", "write days such as 30d"),
        ("GROUP BY time(1d, 1mo)", "write days such as 30d"),
        ("GROUP BY time(1mo, now())", "months or a duration"),
        ("GROUP BY time(1y), time(1mo)", "multiple time dimensions"),
    ] {
        let error = parse(&format!("SELECT sum(v) FROM m {rest}"), &Bound::default()).unwrap_err();
        assert!(error.to_string().contains(advice), "{rest}: {error}");
    }
}
