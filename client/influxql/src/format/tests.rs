//! The formats against texts that InfluxDB writes for the same rows.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use serde_json::Value;

use super::{scalar::write_json_float, *};
use crate::column::Column;

const CSV: Style = Style {
    format: Format::Csv,
    pretty: false,
    epoch: None,
    marks_floats: false,
    text_times: false,
};

fn chunked(rows: usize) -> Style {
    let format = Format::Chunked(NonZeroUsize::new(rows).unwrap());
    Style { format, epoch: Some(Epoch::named("s")), ..Style::default() }
}

fn series(name: Option<&str>, tags: &[(&str, &str)], columns: &[&str]) -> Arc<Series> {
    Arc::new(Series {
        name: name.map(str::to_owned),
        tags: tags.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
        columns: columns.iter().map(|name| (*name).to_owned()).collect(),
        zone: None,
    })
}

/// Rows of a host whose values are their times in seconds.
fn rows(host: &str, seconds: std::ops::Range<i64>) -> Chunk {
    Chunk {
        series: series(Some("m"), &[("h", host)], &["time", "v"]),
        continues: seconds.start > 0,
        times: Some(seconds.clone().map(|second| second * 1_000_000_000).collect()),
        columns: vec![Column::collect(seconds.map(Some))],
        ..Chunk::default()
    }
}

fn list(names: &[&'static str]) -> Chunk {
    let columns = vec![Column::collect(names.iter().map(|name| Some(Bytes::from(*name))))];
    Chunk { series: series(None, &[], &["key"]), columns, ..Chunk::default() }
}

/// Every type, a null, and text that needs escaping.
fn awkward() -> Chunk {
    let tags = [("a b", "c,d"), ("none", ""), ("z", "\"\\")];
    Chunk {
        series: series(Some("m"), &tags, &["time", "f", "u", "b", "s,"]),
        continues: false,
        times: Some(vec![-1_500_000_000, 5]),
        columns: vec![
            Column::collect([Some(1e21), None].into_iter()),
            Column::collect([None, Some(u64::MAX)].into_iter()),
            Column::collect([Some(true), Some(false)].into_iter()),
            Column::collect(
                [&b"{\"x\":\n"[..], b"\xff"].into_iter().map(|text| Some(Bytes::from(text))),
            ),
        ],
        ..Chunk::default()
    }
}

fn encode(style: Style, statements: Vec<(Vec<Chunk>, Option<&str>)>) -> String {
    let mut encoder = Encoder::new(style);
    let mut text = Vec::new();
    for (chunks, error) in statements {
        for chunk in chunks {
            encoder.push(chunk);
            text.extend(std::iter::from_fn(|| encoder.pull()).flatten());
        }
        encoder.end_statement(None, error);
    }
    text.extend(encoder.finish());
    String::from_utf8(text).unwrap()
}

fn written(write: impl FnOnce(&mut Vec<u8>)) -> String {
    let mut out = Vec::new();
    write(&mut out);
    String::from_utf8(out).unwrap()
}

#[test]
fn json_has_a_result_for_each_statement_and_leaves_out_what_is_empty() {
    assert_eq!(encode(Style::default(), vec![]), "{\"results\":[{\"statement_id\":0}]}\n");
    let statements = vec![
        (vec![awkward()], None),
        (vec![], None),
        (vec![list(&[]), list(&["a", "b"])], None),
        (vec![], Some("no \"x\"")),
    ];
    let text = concat!(
        r#"{"results":[{"statement_id":0,"series":[{"name":"m","tags":{"a b":"c,d","none":"","z":"\"\\"},"#,
        r#""columns":["time","f","u","b","s,"],"values":[["1969-12-31T23:59:58.5Z",1e+21,null,true,"{\"x\":\n"],"#,
        r#"["1970-01-01T00:00:00.000000005Z",null,18446744073709551615,false,"�"]]}]},{"statement_id":1},"#,
        r#"{"statement_id":2,"series":[{"columns":["key"]},{"columns":["key"],"values":[["a"],["b"]]}]},"#,
        r#"{"statement_id":3,"error":"no \"x\""}]}"#,
        "\n"
    );
    assert_eq!(encode(Style::default(), statements.clone()), text);
    let pretty = encode(Style { pretty: true, ..Style::default() }, statements);
    assert!(pretty.starts_with("{\n    \"results\": [\n        {\n") && pretty.ends_with("\n}\n"));
    let read = |text| serde_json::from_str::<Value>(text).unwrap();
    assert_eq!(read(&pretty), read(text));
}

#[test]
fn chunks_are_cut_by_their_size_and_marked_until_their_series_and_statement_end() {
    let chunks = vec![rows("a", 0..1), rows("a", 1..3), rows("b", 0..2)];
    let text = encode(chunked(2), vec![(chunks, None), (vec![list(&["x", "y", "z"])], None)]);
    let line = |host: &str, rest: &str| {
        let head = r#"{"results":[{"statement_id":0,"series":[{"name":"m","tags":{"h":"#;
        format!(r#"{head}"{host}"}},"columns":["time","v"],"values":{rest}}}]}}"#)
    };
    let lines = [
        &line("a", r#"[[0,0],[1,1]],"partial":true}],"partial":true"#),
        &line("a", r#"[[2,2]]}],"partial":true"#),
        &line("b", "[[0,0],[1,1]]}]"),
        r#"{"results":[{"statement_id":1,"series":[{"columns":["key"],"values":[["x"],["y"],["z"]]}]}]}"#,
    ];
    assert_eq!(text.lines().collect::<Vec<_>>(), lines);
}

#[test]
fn csv_has_a_table_for_each_statement_and_each_set_of_columns() {
    let statements = vec![
        (vec![], None),
        (vec![rows("a", 0..1), rows("b", 0..2), awkward()], None),
        (vec![list(&[" x"])], None),
        (vec![list(&[])], None),
    ];
    let prefix = r#"m,"a\ b=c\,d,z=""\""#;
    let text = format!(
        "name,tags,time,v\nm,h=a,0,0\nm,h=b,0,0\nm,h=b,1000000000,1\n\nname,tags,time,f,u,b,\"s,\"\n\
         {prefix},-1500000000,1000000000000000000000,,true,\"{{\"\"x\"\":\n\"\n\
         {prefix},5,,18446744073709551615,false,�\n\nname,tags,key\n,,\" x\"\n\nname,tags,key\n"
    );
    assert_eq!(encode(CSV, statements), text);
}

#[test]
fn a_failure_after_rows_is_written_in_every_format() {
    let end = "]],\"partial\":true}],\"error\":\"gone\"}]}\n";
    for (style, end) in [(Style::default(), end), (chunked(2), end), (CSV, ",2\n\nerror\ngone\n")] {
        let text = encode(style, vec![(vec![rows("a", 0..3)], Some("gone"))]);
        assert!(text.ends_with(end), "{text}");
    }
}

#[test]
fn a_long_chunk_is_written_in_pieces() {
    let mut encoder = Encoder::new(CSV);
    encoder.push(rows(&"x".repeat(1_000), 0..1_000));
    let sizes: Vec<usize> =
        std::iter::from_fn(|| encoder.pull()).map(|piece| piece.len()).collect();
    assert!(sizes.len() > 10 && sizes.iter().all(|size| *size < PIECE_BYTES + 1_100), "{sizes:?}");
}

#[test]
fn floats_have_an_exponent_only_where_influxdb_writes_one() {
    let texts =
        "5 0 -0 0.1 100 0.000001 1e-7 -1.5e-10 123456789012345680000 1e+21 -1.5e+300 5e-324";
    for text in texts.split(' ') {
        assert_eq!(written(|out| write_json_float(out, text.parse().unwrap())), text);
    }
}

#[test]
fn times_are_written_in_their_zone() {
    for (ns, zone, text) in [
        (
            1_711_846_800_120_000_000,
            Some("Europe/Berlin".parse().unwrap()),
            "2024-03-31T03:00:00.12+02:00",
        ),
        (1_711_846_799_000_000_000, Some("Europe/London".parse().unwrap()), "2024-03-31T00:59:59Z"),
        (0, Some("America/St_Johns".parse().unwrap()), "1969-12-31T20:30:00-03:30"),
        (i64::MIN, None, "1677-09-21T00:12:43.145224192Z"),
        (i64::MAX, Some("Asia/Tokyo".parse().unwrap()), "2262-04-12T08:47:16.854775807+09:00"),
    ] {
        assert_eq!(written(|out| write_time(out, ns, zone)), text);
    }
    let counts =
        ["h", "m", "s", "ms", "u", "n"].map(|unit| Epoch::named(unit).count(-3_600_000_000_001));
    assert_eq!(counts, [-1, -60, -3_600, -3_600_000, -3_600_000_000, -3_600_000_000_001]);
}

proptest! {
    #[test]
    fn numbers_are_spelled_as_by_the_standard_library(digits: i64, shift in 0..64, decimals in 0..7) {
        let digits = digits >> shift;
        prop_assert_eq!(written(|out| scalar::write_integer(out, digits)), digits.to_string());
        let value = digits as f64 / 10_f64.powi(decimals);
        for value in [value, value.next_up()].into_iter().filter(|value| value.abs() < 1e12) {
            // If two last digits are equally near, InfluxDB takes the even one, and the standard
            // library the greater.
            let ours = written(|out| write_decimal(out, value));
            let standard = value.to_string();
            let is_tie = format!("{value:.80}").trim_end_matches('0') == format!("{ours}5");
            let is_even = ours.ends_with(['0', '2', '4', '6', '8']);
            prop_assert!(ours == standard || (is_tie && is_even && ours.len() == standard.len()), "{} {}", ours, standard);
        }
    }

    #[test]
    fn floats_and_times_are_read_back_as_they_were(digits: i64, exponent in -40..25, ns: i64) {
        let value = digits as f64 * 10_f64.powi(exponent);
        let decimal = written(|out| write_decimal(out, value));
        prop_assert!(!decimal.contains('e') && decimal.parse() == Ok(value), "{}", decimal);
        prop_assert_eq!(written(|out| write_json_float(out, value)).parse(), Ok(value));
        let time = written(|out| write_time(out, ns, Some("Europe/Berlin".parse().unwrap())));
        prop_assert_eq!(time.parse::<jiff::Timestamp>().unwrap().as_nanosecond(), i128::from(ns));
    }
}
