//! What the command prints reads back as the same values.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_cli_hot::query::{
    csv::Csv,
    format::{json_value, table},
    zone::{Zone, parse_zone},
};
use quorate_protocol::{
    batch::Column,
    id::FieldId,
    point::{Point, Value as Stored, ValueRef},
};

use crate::{piece::Series, write::canonical_lines as loaded};

const CSV: [&str; 2] = ["--format", "csv"];

/// A series whose rows have these values in one field, at the times 0, 1, 2 and so on.
fn series(tag: &str, field: &str, values: Vec<Stored>) -> Series {
    let point = Point::builder("m").tag(tag, tag).field("v", 1.0).at(0).unwrap();
    let name = Bytes::copy_from_slice(field.as_bytes());
    let mut column = Column::new(FieldId(1), name, values[0].field_type());
    let times = (0..).take(values.len()).collect();
    for value in values {
        column.present.push(true);
        assert!(column.values.push(value));
    }
    Series { key: point.key().clone(), times, columns: vec![column] }
}

fn utc() -> Zone {
    parse_zone("UTC").unwrap()
}

/// The rows as CSV, and the first formula in them.
fn csv(series: &Series, guards: bool) -> (String, Option<String>) {
    let mut csv = Csv::new(vec![series.columns[0].name.clone()], guards);
    (csv.header() + str::from_utf8(&csv.rows(series)).unwrap(), csv.formula)
}

fn lines(series: &Series) -> String {
    let mut lines = Vec::new();
    series.write_lines(&mut lines);
    String::from_utf8(lines).unwrap()
}

#[test]
fn values_keep_their_type_in_json() {
    assert_eq!(json_value(ValueRef::Float(1.0)).to_string(), "1.0");
    assert_eq!(json_value(ValueRef::Integer(-1)).to_string(), "-1");
    assert_eq!(json_value(ValueRef::Unsigned(u64::MAX)).to_string(), u64::MAX.to_string());
    assert_eq!(json_value(ValueRef::String(b"x\"y")).to_string(), "\"x\\\"y\"");
}

#[test]
fn formulas_are_noticed_or_guarded_and_numbers_are_neither() {
    let texts = series("t", "v", vec!["plain".into(), "=1+1".into(), "a,b \"c\"".into()]);
    let bytes = "time,measurement,tags,v\n0,m,t=t,plain\n1,m,t=t,=1+1\n2,m,t=t,\"a,b \"\"c\"\"\"\n";
    assert_eq!(csv(&texts, false), (bytes.to_owned(), Some("=1+1".to_owned())));
    assert_eq!(csv(&texts, true), (bytes.replace("=1", "'=1"), None));
    let names = series("@t", "+v", vec![(-1.5).into()]);
    assert_eq!(csv(&names, true).0, "time,measurement,tags,'+v\n0,m,'@t=@t,-1.5\n");
    assert_eq!(csv(&series("t", "v", vec![(-1.5).into()]), false).1, None);
}

#[test]
fn long_integers_and_fields_with_special_names_load_back() {
    for (field, values) in [
        ("date", vec![Stored::Integer(-1), Stored::Integer(9_007_199_254_740_993)]),
        ("tags", vec![Stored::Unsigned(1), Stored::Unsigned(u64::MAX)]),
        ("measurement", vec![true.into()]),
        ("_time", vec!["a\r\nb".into()]),
        ("a|tag", vec!["".into()]),
    ] {
        let series = series("t", field, values);
        assert_eq!(loaded(&CSV, &csv(&series, false).0), lines(&series));
    }
}

#[test]
fn tables_show_escape_sequences_as_text() {
    for length in [1, 100] {
        let shown =
            table(&series("t", "\x1b[1m", vec!["\x1b[2J".repeat(length).as_str().into()]), utc());
        assert!(!shown.contains('\x1b') && shown.contains("\\u{1b}[2J"), "{shown}");
    }
}

fn floats() -> impl Strategy<Value = f64> {
    let any_bits = any::<u64>().prop_map(f64::from_bits).prop_filter("finite", |f| f.is_finite());
    let edges = vec![0.0, -0.0, f64::MAX, f64::MIN_POSITIVE, 5e-324, 1e23, 9_007_199_254_740_994.0];
    prop_oneof![any_bits, -1e3..1e3, -1e19..1e19, prop::sample::select(edges)]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn floats_read_back_equal_through_a_json_parser(value in floats()) {
        let json = json_value(ValueRef::Float(value)).to_string();
        let read: f64 = serde_json::from_str(&json).unwrap();
        prop_assert_eq!(read.to_bits(), value.to_bits());
    }

    #[test]
    fn floats_keep_their_bits_in_every_format(floats in prop::collection::vec(floats(), 1..20)) {
        let bits: Vec<u64> = floats.iter().map(|float| float.to_bits()).collect();
        let read = |text: &str| text.parse::<f64>().unwrap().to_bits();
        let series = series("t", "v", floats.iter().map(|float| (*float).into()).collect());
        let lines = lines(&series);
        let csv = csv(&series, false).0;
        let in_lines = lines.lines().map(|line| read(line.split([' ', '=']).nth(3).unwrap()));
        prop_assert_eq!(&in_lines.collect::<Vec<_>>(), &bits);
        // So equal lines mean equal bits.
        prop_assert_eq!(&loaded(&[], &lines), &lines);
        prop_assert_eq!(&loaded(&CSV, &csv), &lines);
        let with_commas = csv.replace(',', ";").replace('.', ",");
        prop_assert_eq!(&loaded(&["--format", "csv", "--decimal", ","], &with_commas), &lines);
        let json = floats.iter().map(|float| read(&json_value(ValueRef::Float(*float)).to_string()));
        prop_assert_eq!(&json.collect::<Vec<_>>(), &bits);
        let table = table(&series, utc());
        let in_table = table.split([' ', '\n', '=']).filter(|word| word.parse::<f64>().is_ok());
        prop_assert_eq!(&in_table.map(read).collect::<Vec<_>>(), &bits);
    }

    #[test]
    fn text_loads_back_from_csv_as_it_was(
        tag in "[a=@', \"]{1,4}",
        field in "[a=@', \"|]{1,4}",
        texts in prop::collection::vec("[-=+@' \t\r\n\",;.01aä#]{0,6}|true|NaN|time", 1..6),
        guards: bool,
    ) {
        let series = series(&tag, &field, texts.iter().map(|text| text.as_str().into()).collect());
        let (csv, formula) = csv(&series, guards);
        let words = [&CSV[..], if guards { &["--spreadsheet"] } else { &[] }].concat();
        prop_assert_eq!(loaded(&words, &csv), lines(&series));
        prop_assert!(!guards || formula.is_none());
    }
}
