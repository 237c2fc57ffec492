//! The results of reads, and errors, become JSON in their documented form.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{
    Query,
    admin::DeleteQuery,
    read::{Column, Row, Rows, Tags},
    write::LineOptions,
};
use quorate_influxql::{Bound, Context, Engine, InfluxQl, Limits, format::write_time, parse};
use quorate_protocol::{
    batch::{Presence, Values},
    id::FieldId,
};
use quorate_tests::harness::{
    cluster::Cluster, dice::Dice, limit::simulated, observe::create_database,
};
use serde_json::{Value, json, to_string, to_value};

#[test]
fn rows_chunks_and_errors_have_their_documented_form() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_101).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let text = "cpu,host=a\\ b usage=12.5,least=-9223372036854775807i,most=18446744073709551615u,on=t,state=\"idle\" \
                    1600000020500000000\ncpu,host=a\\ b usage=1 1600000140000000000\n";
        let written = client.write_lines("db", text, &LineOptions::default()).await.unwrap();
        assert!(written.rejected.is_empty(), "{:?}", written.rejected);

        let rows = client.query_as::<Row>(Query::all("db")).await.unwrap();
        let rows: Vec<Row> = rows.try_collect().await.unwrap();
        let expected = concat!(
            r#"[{"measurement":"cpu","time":"2020-09-13T12:27:00.5Z","tags":{"host":"a b"},"fields":"#,
            r#"{"least":-9223372036854775807,"most":18446744073709551615,"on":true,"state":"idle","usage":12.5}},"#,
            r#"{"measurement":"cpu","time":"2020-09-13T12:29:00Z","tags":{"host":"a b"},"fields":{"usage":1.0}}]"#,
        );
        assert_eq!(to_string(&rows).unwrap(), expected);

        let text = "SELECT mean(usage) FROM cpu WHERE time >= '2020-09-13T12:27:00Z' AND time < '2020-09-13T12:29:00Z' \
                    GROUP BY time(1m), host";
        let rows = client.influxql("db", text).fetch_all::<Row>().await.unwrap();
        let expected = json!([
            {"measurement": "cpu", "time": "2020-09-13T12:27:00Z", "tags": {"host": "a b"}, "fields": {"mean": 12.5}},
            {"measurement": "cpu", "time": "2020-09-13T12:28:00Z", "tags": {"host": "a b"}, "fields": {"mean": null}},
        ]);
        assert_eq!(to_value(&rows).unwrap(), expected);

        let statements = parse(&format!("{text} tz('Europe/Berlin')"), &Bound::default()).unwrap();
        let context = Context { database: Some("db".into()), ..Context::default() };
        let answer = Engine::new(client.clone(), Limits::default()).run(&statements[0], &context);
        let chunks: Vec<_> = answer.try_collect().await.unwrap();
        let expected = json!([{
            "name": "cpu",
            "tags": {"host": "a b"},
            "columns": ["time", "mean"],
            "values": [["2020-09-13T14:27:00+02:00", 12.5], ["2020-09-13T14:28:00+02:00", null]],
            "continues": false,
        }]);
        assert_eq!(to_value(&chunks).unwrap(), expected);

        let error = client.query(Query::all("")).await.unwrap_err();
        let expected = json!({"code": "Invalid", "message": error.to_string(), "retryable": false});
        assert_eq!(to_value(&error).unwrap(), expected);
        let error = client.influxql("db", "SELECT").execute().await.unwrap_err();
        let expected = json!({"code": "Invalid", "message": error.to_string(), "retryable": false});
        assert_eq!(to_value(&error).unwrap(), expected);
        cluster.finish().await;
    });
}

#[test]
fn columns_series_windows_and_events_have_their_documented_form() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_103).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let mut events = client.subscribe("db", None).await.unwrap();
        let text = "cpu,host=a n=8i,state=\"idle\" 1600000020000000000\ncpu,host=a n=9223372036854775807i 1600000021000000000\n";
        client.write_lines("db", text, &LineOptions::default()).await.unwrap();
        let all = || Query::all("db");
        let tags = json!({"host": "a"});
        let start = "2020-09-13T12:27:00Z";
        let next = "2020-09-13T12:27:01Z";

        let expected = json!([
            {"measurement": "cpu", "time": start, "tags": tags, "fields": {"n": 8, "state": "idle"}},
            {"measurement": "cpu", "time": next, "tags": tags, "fields": {"n": i64::MAX}},
        ]);
        let (key, rows) = client.query(all()).await.unwrap().next().await.unwrap().unwrap();
        assert_eq!(to_value(Row::split(key, rows)).unwrap(), expected);
        let event = events.next().await.unwrap().unwrap();
        assert_eq!(to_value(&event).unwrap(), json!({"batch": expected}));

        let key = client.series(all()).await.unwrap().next().await.unwrap().unwrap();
        let expected = json!({"measurement": "cpu", "tags": tags});
        assert_eq!(to_value(Tags::parse(&key)).unwrap(), expected);

        let mut windows = client.aggregate_every(all(), Duration::from_secs(60)).await.unwrap();
        let mut series = windows.next().await.unwrap().unwrap();
        series.fields.sort_by(|one, other| one.name.cmp(&other.name));
        // The sum of the numbers exceeds their type, and text has none.
        let numbers = json!({
            "time": start, "count": 2, "sum": null, "min": 8, "max": i64::MAX, "mean": i64::MAX as f64 / 2.0,
            "first": 8, "last": i64::MAX,
        });
        let words = json!({
            "time": start, "count": 1, "sum": null, "min": null, "max": null, "mean": null,
            "first": "idle", "last": "idle",
        });
        let fields =
            json!([{"name": "n", "windows": [numbers]}, {"name": "state", "windows": [words]}]);
        let expected = json!({"measurement": "cpu", "tags": tags, "fields": fields});
        assert_eq!(to_value(&series).unwrap(), expected);

        let affected = client.preview_delete(&DeleteQuery::all("db")).await.unwrap();
        let expected =
            json!([{"policy": "default", "measurement": "cpu", "series": 1, "values": 3}]);
        assert_eq!(to_value(&affected).unwrap(), expected);
        drop((events, windows));
        cluster.finish().await;
    });
}

#[test]
fn every_time_and_value_can_be_serialised() {
    let dice = Dice::new(9_102);
    // The last two lie on both sides of the end of a leap day.
    let edges = [i64::MIN, -1, 0, i64::MAX, 951_868_799_999_999_999, 951_868_800_000_000_000];
    let random = (0..1_000).map(|_| dice.below(u64::MAX) as i64);
    let times: Vec<_> = edges.into_iter().chain(random).collect();
    let rows = Rows { times, versions: Vec::new(), columns: Vec::new() };
    for row in Row::split(Bytes::from_static(b"m"), rows) {
        let mut expected = Vec::new();
        write_time(&mut expected, row.time(), None);
        assert_eq!(to_value(&row).unwrap()["time"], String::from_utf8(expected).unwrap());
    }

    let column = |name: &'static str, values| Column {
        field: FieldId(0),
        name: Bytes::from(name),
        present: Presence::all(1),
        values,
    };
    let columns = vec![
        column("nan", Values::Float(vec![f64::NAN])),
        column("infinite", Values::Float(vec![f64::NEG_INFINITY])),
        column("twice", Values::String(vec![Bytes::from_static(b"a\xff")])),
        column("twice", Values::Integer(vec![1])),
    ];
    let rows = Rows { times: vec![0], versions: Vec::new(), columns };
    let row = Row::split(Bytes::from_static(b"m"), rows).next().unwrap();
    let expected = json!({"infinite": null, "nan": null, "twice": "a\u{fffd}ff"});
    assert_eq!(to_value(&row).unwrap()["fields"], expected);

    // Names that differ only in bytes that are not UTF-8 stay apart, also from text that looks like
    // their spelling.
    let names: [&'static [u8]; 3] = [b"\xff", b"\xfe", "\u{fffd}ff".as_bytes()];
    let columns = names.into_iter().zip(1..).map(|(name, value)| Column {
        name: Bytes::from_static(name),
        ..column("", Values::Integer(vec![value]))
    });
    let rows = Rows { times: vec![0], versions: Vec::new(), columns: columns.collect() };
    let key = Bytes::from_static(b"m,\xfe=\xfd,\xff=\xfc");
    let row = to_value(Row::split_list(key, rows).next().unwrap()).unwrap();
    let expected = json!({
        "measurement": "m",
        "tags": {"\u{fffd}fe": "\u{fffd}fd", "\u{fffd}ff": "\u{fffd}fc"},
        "fields": {"\u{fffd}ff": 1, "\u{fffd}fe": 2, "\u{fffd}\u{fffd}ff": 3},
    });
    assert_eq!(row, expected);
}

#[test]
fn series_of_influxql_that_differ_only_in_bytes_that_are_not_utf8_stay_apart() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 9_104).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let text = b"m\xfe,host=\xfc n=1i 1\nm\xfe,host=\xfd n=2i 1\nm\xff,host=a n=3i 1\n";
        let written = client.write_lines("db", text, &LineOptions::default()).await.unwrap();
        assert!(written.rejected.is_empty(), "{:?}", written.rejected);

        let engine = Engine::new(client, Limits::default());
        let context = Context { database: Some("db".into()), ..Context::default() };
        let one = "m\u{fffd}fe";
        let other = "m\u{fffd}ff";
        let groups = json!([
            [one, {"host": "\u{fffd}fc"}], [one, {"host": "\u{fffd}fd"}], [other, {"host": "a"}],
        ]);
        let lists = json!([[one, {}], [other, {}]]);
        let names = |answer: Value, name: &str| {
            let pair = |series: &Value| json!([series[name], series["tags"]]);
            Value::Array(answer.as_array().unwrap().iter().map(pair).collect())
        };
        for (text, expected) in [
            ("SELECT n FROM /m/ GROUP BY host", &groups),
            ("SELECT sum(n) FROM /m/ GROUP BY host", &groups),
            ("SHOW FIELD KEYS", &lists),
            ("SHOW SERIES EXACT CARDINALITY", &lists),
        ] {
            let rows = engine.influxql("db", text).fetch_all::<Row>().await.unwrap();
            assert_eq!(&names(to_value(&rows).unwrap(), "measurement"), expected, "{text}");
            let answer = engine.run(&parse(text, &Bound::default()).unwrap()[0], &context);
            let chunks: Vec<_> = answer.try_collect().await.unwrap();
            assert_eq!(&names(to_value(&chunks).unwrap(), "name"), expected, "{text}");
            // The formats of the gateway are written from this text.
            assert_eq!(chunks[0].series.name.as_deref(), Some("m\u{fffd}"), "{text}");
        }
        cluster.finish().await;
    });
}
