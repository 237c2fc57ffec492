//! Statements over measurements that store one field in different types.

use quorate_protocol::line::{self, Options};

use super::*;

const HOME: &str = "door,room=a value=\"shut\" 1\ndoor,room=a value=\"open\",battery=80i 2\n\
    lamp,room=a value=true 3\nmeter,room=b value=7i 4\ntemp,room=b value=21.5 5";

async fn home() -> Memory {
    let memory = Memory::new("db", &["autogen", "copy"]);
    let mut batch = Batch::new();
    line::parse_into(&mut batch, HOME.as_bytes(), Options::default());
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    memory
}

/// Each row as its measurement, its time and its values.
async fn rows(memory: &Memory, text: &str) -> String {
    let source = Watched::new(memory.clone(), u32::MAX);
    let (rows, _) = ask(&source, Limits::default(), text).await.expect(text);

    let cell = |value: &Option<Value>| match value {
        Some(Value::Float(value)) => format!("{value:?}"),
        Some(Value::Integer(value)) => value.to_string(),
        Some(Value::Boolean(value)) => value.to_string(),
        Some(Value::String(bytes)) => super::super::text(bytes),
        _ => "-".to_owned(),
    };
    let line = |(series, time, values): &Row| {
        let cells: Vec<_> = values.iter().map(cell).collect();
        format!("{} {time} {}", series.name.as_deref().unwrap(), cells.join(" "))
    };
    rows.iter().map(line).collect::<Vec<_>>().join("; ")
}

async fn check(cases: &[(&str, &str)]) {
    let memory = home().await;
    for memory in [memory.without_pushdown(), memory] {
        for (text, expected) in cases {
            assert_eq!(rows(&memory, text).await, *expected, "{text}");
        }
    }
}

const LAST: &str = "door 2 open; lamp 3 true; meter 4 7.0; temp 5 21.5";

#[tokio::test]
async fn strings_and_booleans_are_read_beside_numbers() {
    check(&[
        ("SELECT last(value) FROM /./", LAST),
        ("SELECT last(value::field) FROM temp, meter, lamp, door", LAST),
        ("SELECT last(value) FROM door, lamp", "door 2 open; lamp 3 true"),
        ("SELECT count(value) FROM /./", "door 0 2; lamp 0 1; meter 0 1; temp 0 1"),
        ("SELECT * FROM door, temp", "door 1 - a shut; door 2 80 a open; temp 5 - b 21.5"),
        ("SELECT last(*) FROM door, temp", "door 0 80 open; temp 0 - 21.5"),
        ("SELECT distinct(value) FROM lamp, temp", "lamp 0 true; temp 0 21.5"),
        ("SELECT value FROM door, temp ORDER BY time DESC LIMIT 1", "temp 5 21.5; door 2 open"),
        ("SELECT value::float FROM /./", "meter 4 7.0; temp 5 21.5"),
        (
            "SELECT last(value) FROM lamp, temp WHERE time >= 0 AND time < 8 GROUP BY time(4ns) \
             fill(previous)",
            "lamp 0 true; lamp 4 true; temp 0 -; temp 4 21.5",
        ),
        (
            "SELECT last(value) FROM /./ ORDER BY last DESC",
            "temp 5 21.5; meter 4 7.0; door 2 open; lamp 3 true",
        ),
    ])
    .await;
}

#[tokio::test]
async fn a_function_skips_only_the_types_that_it_cannot_take() {
    check(&[
        ("SELECT mean(value) FROM /./", "meter 0 7.0; temp 0 21.5"),
        ("SELECT max(value) FROM /./", "lamp 3 true; meter 4 7.0; temp 5 21.5"),
        ("SELECT top(value, 1) FROM door, temp", "temp 5 21.5"),
        ("SELECT value * 2 FROM /./", "meter 4 14.0; temp 5 43.0"),
        ("SELECT last(value) * 2 FROM door, temp", "temp 5 43.0"),
        ("SELECT value, abs(value) FROM lamp, temp", "lamp 3 true -; temp 5 21.5 21.5"),
        ("SELECT mean(value), count(value) FROM door, temp", "door 0 - 2; temp 0 21.5 1"),
        ("SELECT mean(*), last(value) FROM door, temp", "door 0 80.0 - open; temp 0 - 21.5 21.5"),
        ("SELECT coalesce(mean(value), count(value)) FROM door, temp", "door 0 2.0; temp 0 21.5"),
        (
            "SELECT last(value), floor(last(value)), room FROM door, temp",
            "door 2 open - a; temp 5 21.5 21.0 b",
        ),
    ])
    .await;
}

#[tokio::test]
async fn a_condition_compares_each_measurement_in_its_own_type() {
    check(&[
        ("SELECT value FROM /./ WHERE value = 'open'", "door 2 open"),
        ("SELECT value FROM /./ WHERE value != 'open'", "door 1 shut"),
        ("SELECT value FROM /./ WHERE value != 7", "temp 5 21.5"),
        ("SELECT battery FROM /./ WHERE value =~ /^o/", "door 2 80"),
        ("SELECT value FROM /./ WHERE value = true OR value > 10", "lamp 3 true; temp 5 21.5"),
        (
            "SELECT value FROM /./ WHERE coalesce(value, 0) > 10 OR value = 'open'",
            "door 2 open; temp 5 21.5",
        ),
        ("SELECT count(value WHERE value = 'open') FROM door, temp", "door 0 1"),
    ])
    .await;
}

#[tokio::test]
async fn subqueries_pass_each_type_on() {
    check(&[
        ("SELECT * FROM (SELECT last(value) FROM /./)", LAST),
        ("SELECT last(v) FROM (SELECT v FROM (SELECT value AS v FROM /./))", LAST),
        ("SELECT mean(value) FROM (SELECT value FROM /./)", "meter 0 7.0; temp 0 21.5"),
        ("SELECT sum(last) FROM (SELECT last(value) FROM /./)", "meter 0 7.0; temp 0 21.5"),
        ("SELECT last * 2 FROM (SELECT last(value) FROM /./)", "meter 4 14.0; temp 5 43.0"),
        ("SELECT value FROM (SELECT value FROM /./) WHERE value != 'open'", "door 1 shut"),
        (
            "SELECT v FROM (SELECT value AS v FROM lamp), (SELECT battery AS v FROM door)",
            "door 2 80; lamp 3 true",
        ),
    ])
    .await;
}

#[tokio::test]
async fn one_target_gets_one_type_and_a_target_for_each_measurement_gets_all() {
    let memory = home().await;
    rows(&memory, "SELECT last(value) INTO copy.one FROM /./").await;
    assert_eq!(rows(&memory, "SELECT last FROM copy.one").await, "one 4 7.0; one 5 21.5");

    rows(&memory, "SELECT mean(value), last(value) INTO copy.:MEASUREMENT FROM /./").await;
    assert_eq!(rows(&memory, "SELECT mean, last FROM copy.door").await, "door 0 - open");
    assert_eq!(rows(&memory, "SELECT mean, last FROM copy.meter").await, "meter 0 7.0 7");
}
