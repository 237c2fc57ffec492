//! Answers that are right although those of InfluxDB are not: copies, large integers, and changes
//! of the clock.

use std::sync::Arc;

use futures_util::TryStreamExt;
use quorate_client::{Batch, Level, Query};
use quorate_protocol::line::{self, Options};

use crate::{Bound, Chunk, Context, Engine, Limits, Memory, parse, source::Source};

const HOUR: i64 = 3_600_000_000_000;

/// A database with the policies `autogen` and `copy`, and these lines in the first.
async fn stored(text: impl AsRef<[u8]>) -> Memory {
    let memory = Memory::new("db", &["autogen", "copy"]);
    let mut batch = Batch::new();
    line::parse_into(&mut batch, text.as_ref(), Options::default());
    assert_eq!(batch.rows(), text.as_ref().trim_ascii().split(|byte| *byte == b'\n').count());
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    memory
}

/// The rows of an answer as `time values`, or its error.
async fn ask(memory: &Memory, text: &str) -> Result<Vec<String>, String> {
    let context = Context { database: Some("db".into()), ..Context::default() };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let answer =
        Engine::over(Arc::new(memory.clone()), Limits::default()).run(&statement, &context);
    let chunks: Vec<Chunk> = answer.try_collect().await.map_err(|error| error.to_string())?;
    let rows = chunks.iter().flat_map(|chunk| {
        chunk.times.iter().flatten().enumerate().map(|(row, time)| {
            let values: Vec<_> =
                chunk.columns.iter().filter_map(|column| column.value(row)).collect();
            format!("{time} {values:?}")
        })
    });
    Ok(rows.collect())
}

/// Every value of a policy, with its series, field and time.
async fn content(memory: &Memory, policy: &str) -> Vec<String> {
    let query = Query { policy: Some(policy.to_owned()), ..Query::all("db") };
    let pieces: Vec<_> = <dyn Source>::rows(memory, query).try_collect().await.unwrap();
    pieces
        .iter()
        .map(|(key, rows)| format!("{key:?} {:?} {:?}", rows.times, rows.columns))
        .collect()
}

const MIXED: &str = "air,room=a value=21.5 1\ndoor,room=b value=\"open\",room=7i 1\n\
    meter value=9007199254740993i 1\npump value=true,on=1i 1\ntank value=18446744073709551615u,on=0.5 1";

#[tokio::test]
async fn into_copies_each_measurement_in_its_own_types() {
    let latin1 = b"\nm\xe4,at=\xe4 value=1i 1\nm\xe4,at=\xf6 value=2i 1";
    for from in ["/.*/", "/^[a-d]/, /^[^a-d]/", "(SELECT * FROM /.*/ GROUP BY *)"] {
        let memory = stored([MIXED.as_bytes(), latin1].concat()).await;
        let text = format!("SELECT * INTO copy.:MEASUREMENT FROM {from} GROUP BY *");
        assert_eq!(ask(&memory, &text).await.unwrap(), ["0 [Integer(7)]"], "{text}");
        assert_eq!(content(&memory, "copy").await, content(&memory, "autogen").await, "{text}");
    }
}

#[tokio::test]
async fn into_refuses_a_wildcard_that_would_leave_out_a_name_that_is_not_utf8() {
    for (line, cause) in [
        (&b"m,at=a v=1,h\xf6he=2 1"[..], r#"the field "h\xf6he""#),
        (b"m,t\xfcr=a v=1 1", r#"the tag "t\xfcr""#),
    ] {
        let memory = stored(line).await;
        let copy = ask(&memory, "SELECT * INTO copy.:MEASUREMENT FROM /.*/ GROUP BY *").await;
        assert!(copy.as_ref().is_err_and(|error| error.contains(cause)), "{copy:?}");
        assert!(content(&memory, "copy").await.is_empty());

        ask(&memory, "SELECT * FROM m GROUP BY *").await.unwrap();
        assert_eq!(ask(&memory, "SELECT v INTO copy.m FROM m").await.unwrap(), ["0 [Integer(1)]"]);
    }
}

#[tokio::test]
async fn into_selects_the_same_rows_as_a_plain_statement() {
    let memory = stored(MIXED).await;
    // `on` must not be taken for a missing tag in the measurements that lack it, and strings have
    // no mean.
    for (columns, rest, written) in
        [("*", "WHERE \"on\" != 'x' OR \"on\" > 0", 2), ("mean(value)", "", 3)]
    {
        let text = format!("SELECT {columns} INTO copy.:MEASUREMENT FROM /.*/ {rest} GROUP BY *");
        assert_eq!(ask(&memory, &text).await.unwrap(), [format!("0 [Integer({written})]")]);
    }
}

#[tokio::test]
async fn into_keeps_the_types_of_selectors_unless_the_target_has_floats() {
    let memory = stored(format!("{MIXED}\nold value=3i,last_value=2 1")).await;
    ask(&memory, "SELECT last(/^value/) INTO copy.:MEASUREMENT FROM /.*/").await.unwrap();
    let nested = "SELECT * INTO copy.:MEASUREMENT FROM (SELECT last(/^value/) FROM /.*/)";
    ask(&memory, nested).await.unwrap();
    for (measurement, value) in [
        ("door", "String(b\"open\")"),
        ("meter", "Integer(9007199254740993)"),
        ("old", "Float(3.0)"),
    ] {
        let found = ask(&memory, &format!("SELECT last_value FROM copy.{measurement}")).await;
        assert_eq!(found.unwrap(), [format!("1 [{value}]")]);
    }
}

#[tokio::test]
async fn a_copy_into_one_measurement_is_refused_if_the_types_differ() {
    let memory = stored(MIXED).await;
    let error = ask(&memory, "SELECT * INTO copy.one FROM air, meter").await.unwrap_err();
    assert!(error.contains("\"value\" exactly") && error.contains("\"meter\""), "{error}");
    assert_eq!(content(&memory, "copy").await, [""; 0]);
    let text = "SELECT \"value\"::float INTO copy.one FROM air, meter GROUP BY *";
    assert_eq!(ask(&memory, text).await.unwrap(), ["0 [Integer(2)]"]);
}

#[tokio::test]
async fn an_integer_that_does_not_fit_is_an_error() {
    let big = 9_000_000_000_000_000_000_i64;
    let later = 48 * HOUR;
    let memory = stored(format!(
        "m,s=a n={big}i,u={big}u,z={big}i 1\nm,s=b n={big}i,u={}u,z=-{big}i {later}",
        u64::MAX
    ))
    .await;

    for memory in [memory.without_pushdown(), memory] {
        for text in [
            "SELECT sum(n) FROM m",
            "SELECT sum(u) FROM m",
            "SELECT sum(n) FROM m WHERE time < 1w GROUP BY time(1w)",
            "SELECT sum(sum) FROM (SELECT sum(n) FROM m GROUP BY s)",
            "SELECT cumulative_sum(n) FROM m",
            "SELECT cumulative_sum(max(n)) FROM m WHERE time < 1w GROUP BY time(1d)",
            "SELECT spread(z) FROM m",
            "SELECT difference(z) FROM m",
            "SELECT difference(u) FROM m ORDER BY time DESC",
            "SELECT first(n) + last(n) FROM m",
            "SELECT n * 2 FROM m",
            "SELECT 1 - u FROM m",
            "SELECT n FROM m WHERE n + z > 0",
        ] {
            let error = ask(&memory, text).await.expect_err(text);
            assert!(error.contains("integer overflow"), "{text}: {error}");
        }

        for (text, expected) in [
            (
                "SELECT sum(n::float), mean(n), sum(z) FROM m",
                "0 [Float(1.8e19), Float(9e18), Integer(0)]",
            ),
            ("SELECT u + -1 FROM m LIMIT 1", "1 [Unsigned(8999999999999999999)]"),
        ] {
            assert_eq!(ask(&memory, text).await.unwrap(), [expected]);
        }
    }
}

#[tokio::test]
async fn a_day_beside_a_change_of_the_clock_has_the_value_that_it_has_in_a_longer_range() {
    // Berlin's clocks changed on the 26th of March and on the 29th of October 2023.
    for (month, change, at) in [("03", 26, 1_679_792_400), ("10", 29, 1_698_541_200)] {
        let hours = (-144..144)
            .map(|hour| format!("m v={} {}", hour * hour, at * 1_000_000_000 + hour * HOUR));
        let memory = stored(hours.collect::<Vec<_>>().join("\n")).await;
        for call in [
            "difference(first(v))",
            "derivative(sum(v), 1h)",
            "moving_average(count(v), 2)",
            "elapsed(last(v), 1h)",
            "moving_average(difference(sum(v)), 2)",
        ] {
            for order in ["ASC", "DESC"] {
                let days = async |first: i32, last: i32| {
                    let text = format!(
                        "SELECT {call} FROM m WHERE time >= '2023-{month}-{first}' AND time <= '2023-{month}-{last} \
                         23:59:59.999999999' GROUP BY time(1d) ORDER BY time {order} tz('Europe/Berlin')"
                    );
                    let mut rows = ask(&memory, &text).await.unwrap();
                    rows.sort();
                    rows
                };

                let mut single = Vec::new();
                for day in change - 2..=change + 2 {
                    single.extend(days(day, day).await);
                }

                assert_eq!(single.len(), 5, "{call} {order}");
                assert_eq!(single, days(change - 2, change + 2).await, "{call} {order}");
            }
        }
    }
}
