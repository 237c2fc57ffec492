//! The test vectors of windows of a field, read out of the document that defines them.

use quorate_protocol::{
    aggregate::{FieldWindows, Partial, Sum},
    id::{FieldId, Version},
    point::Value,
    rows::{Column, Presence, Rows, Values},
    schema::FieldType,
    select::{
        EncodedAnswer, Evaluator, Grid, Grouping, Output, Packer, Reducer, Selection, Selector,
        SeriesAnswer,
    },
};
use quorate_test_support::spec::vectors;

/// The series, which is no part of the encoding.
const KEY: &str = "m";

fn value(kind: FieldType, text: &str) -> Value {
    match kind {
        FieldType::Float => text.parse::<f64>().unwrap().into(),
        FieldType::Integer => text.parse::<i64>().unwrap().into(),
        FieldType::Unsigned => text.parse::<u64>().unwrap().into(),
        FieldType::Boolean => text.parse::<bool>().unwrap().into(),
        FieldType::String => text.to_owned().into(),
    }
}

fn window(kind: FieldType, text: &str) -> (i64, Partial) {
    let mut words = text.split(' ');
    let start = words.next().unwrap();
    let count = words.next().unwrap();
    let word =
        |name: &str| text.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    let at = |name: &str| {
        let (text, time) = word(name)?.split_once('@')?;
        Some((time.parse::<i64>().unwrap(), value(kind, text)))
    };
    let first = at("first").unwrap();
    let mut partial = Partial::one(first.0, first.1);
    partial.count = count.parse().unwrap();
    partial.last = at("last").unwrap_or(partial.last);
    if let Some(min) = word("min") {
        partial.min = value(kind, min);
        partial.max = value(kind, word("max").unwrap());
    }
    partial.sum = match (word("sum"), kind) {
        (None, _) => partial.sum,
        (Some(sum), FieldType::Float) => {
            let (high, low) = sum.split_once(',').unwrap();
            Sum::Float { high: high.parse().unwrap(), low: low.parse().unwrap() }
        }
        (Some(sum), _) => Sum::Integer(sum.parse().unwrap()),
    };
    (start.parse().unwrap(), partial)
}

#[test]
fn field_windows() {
    for vector in vectors("field-windows") {
        let mut field = vector.one("field").split(' ');
        let id = FieldId(field.next().unwrap().parse().unwrap());
        let name = field.next().unwrap().to_owned();
        let word = field.next().unwrap();
        let kind = (0..5).filter_map(FieldType::from_u8).find(|kind| kind.name() == word).unwrap();
        let windows = FieldWindows {
            key: KEY.into(),
            field: id,
            name: name.into(),
            kind,
            windows: vector.all("window").into_iter().map(|text| window(kind, text)).collect(),
        };
        let mut bytes = Vec::new();
        windows.encode(&mut bytes);
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(bytes, vector.bytes, "{}: {hex}", vector.name);
        assert_eq!(FieldWindows::decode(KEY.into(), &vector.bytes), Ok(windows), "{}", vector.name);
    }
}

#[test]
fn bad_field_windows() {
    for vector in vectors("field-windows-bad") {
        let error = FieldWindows::decode(KEY.into(), &vector.bytes).unwrap_err();
        let name = format!("{error:?}").split('(').next().unwrap().to_owned();
        assert_eq!(name, vector.one("error"), "{}", vector.name);
    }
}

#[test]
fn a_table_has_the_columns_that_the_document_defines() {
    let grouping = Grouping::new(Grid::new(10, 0), vec!["r".into()]);
    let states = Grouping { deviations: true, areas: true, ..grouping.clone() };
    let sums = Grouping { sums: true, selectors: vec![Selector::Max], ..grouping };
    let all = [(&sums, None), (&sums, Some(9)), (&states, None)];
    for (at, (grouping, seed)) in all.into_iter().enumerate() {
        let grouping = Grouping { only_digests: seed.is_some(), ..grouping.clone() };
        let evaluator = Evaluator::new(Selection::default().grouped(grouping)).unwrap();
        let mut reducer = Reducer::new(&evaluator.with_digest(seed)).unwrap();
        let mut bytes = Vec::new();
        for (key, time, value) in [("m,h=a,r=x", 1, -7), ("m,h=b,r=x", 2, 3), ("m,h=c", 15, 1)] {
            let mut column = Column::new(FieldId(3), "f".into(), FieldType::Integer);
            column.present.push(true);
            assert!(column.values.push(Value::Integer(value)));
            reducer.begin(key.into());
            reducer.push(Rows {
                times: vec![time],
                versions: vec![Version(1)],
                columns: vec![column],
            });
            reducer.end(&mut bytes);
        }
        reducer.finish(&mut bytes);
        assert_eq!(bytes, vectors("table")[at].bytes);
    }
}

#[test]
fn the_answer_for_a_series_has_the_digest_and_the_rest_that_the_document_defines() {
    let column = |id, name: &'static str, value: Value| {
        let mut column = Column::new(FieldId(id), name.into(), value.field_type());
        column.present.extend_with(true, 2);
        assert!(column.values.push(value.clone()) && column.values.push(value));
        column
    };
    let columns = vec![column(3, "f", Value::Integer(-7)), column(4, "s", "ten bytes.".into())];
    let output = Output::Windows(Grid::new(10, 0));
    let evaluator = Evaluator::new(Selection { to: 100, output, ..Selection::default() }).unwrap();
    let mut series = evaluator.with_digest(Some(9)).cut_after(1).begin("m".into()).unwrap();
    series.push(Rows { times: vec![-1, 5], versions: vec![Version(1); 2], columns });
    let answer = series.finish().unwrap();
    let mut bytes = Vec::new();
    answer.encode(&mut bytes);
    assert_eq!(bytes, vectors("series-answer")[0].bytes);
    assert_eq!(SeriesAnswer::decode(&bytes.into()), Ok(answer));
}

#[test]
fn a_pack_has_the_columns_that_the_document_defines() {
    let evaluator = Evaluator::new(Selection::default()).unwrap();
    let answer = |key: &'static str, times: Vec<i64>, values: Vec<i64>| {
        let present = Presence::all(times.len());
        let values = Values::Integer(values);
        let columns = vec![Column { field: FieldId(3), name: "f".into(), present, values }];
        let mut series = evaluator.begin(key.into()).unwrap();
        series.push(Rows { versions: vec![Version(1); times.len()], times, columns });
        series.finish().unwrap()
    };
    let answers = [answer("m,h=a", vec![1, 5], vec![-7, 3]), answer("m,h=b", vec![2], vec![1])];

    let mut packer = Packer::new(usize::MAX);
    let mut bytes = Vec::new();
    for answer in answers.clone() {
        packer.push(answer, &mut bytes, |_| ());
    }
    packer.flush(&mut bytes, |_| ());
    assert_eq!(bytes, vectors("pack")[0].bytes);

    let mut unpacked = Vec::new();
    let decode = |answer: EncodedAnswer| unpacked.push(answer.decode().unwrap());
    EncodedAnswer::parse_each(&bytes.into(), decode).unwrap();
    assert_eq!(unpacked, answers);
}
