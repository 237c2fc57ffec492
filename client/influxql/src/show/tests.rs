use quorate_client::{Batch, Level};
use quorate_protocol::{
    line::{Options, parse_into},
    point::ValueRef,
};

use super::*;
use crate::result::CHUNK_ROWS;
use crate::{Bound, Engine, Limits, error::Limit, memory::Memory, parse_commands};

const DEFAULT: &str = "cpu,host=a\\ b,dc=x v=1,s=\"t\" 10
cpu,host=a-b v=2 20
cpu,host=c,dc=y v=3 30
mem,host=c free=1i 10
bare n=1 10";
const LONG: &str = "cpu,host=c,dc=y v=1 10\ncpu,host=old v=1 10";

async fn engine(lines: &str, limits: Limits) -> Engine {
    let memory = Memory::new("d", &["short", "long"]);
    for (policy, lines) in [("short", lines), ("long", LONG)] {
        let mut batch = Batch::new();
        assert!(parse_into(&mut batch, lines.as_bytes(), Options::default()).errors.is_empty());
        memory.write("d", policy, Level::One, &batch).await.unwrap();
    }
    Engine::over(Arc::new(memory), limits)
}

fn context() -> Context {
    Context { database: Some("d".into()), ..Context::default() }
}

async fn chunks(engine: &Engine, text: &str, context: &Context) -> Result<Vec<Chunk>, Error> {
    let command = parse_commands(text, &Bound::default()).unwrap().remove(0);
    engine.execute(&command, context).try_collect().await
}

/// A chunk as `name=tag: cell/cell, cell/cell`.
fn brief(chunk: &Chunk) -> String {
    let cell = |value: Option<ValueRef<'_>>| match value.unwrap() {
        ValueRef::String(text) => String::from_utf8_lossy(text).into_owned(),
        ValueRef::Integer(value) => value.to_string(),
        ValueRef::Boolean(value) => value.to_string(),
        other => panic!("{other:?}"),
    };
    let row =
        |at| chunk.columns.iter().map(|column| cell(column.get(at))).collect::<Vec<_>>().join("/");
    let tags: String =
        chunk.series.tags.iter().flat_map(|(_, value)| ["=", value.as_str()]).collect();
    let rows = (0..chunk.len()).map(row).collect::<Vec<_>>().join(", ");
    format!("{}{tags}: {rows}", chunk.series.name.as_deref().unwrap_or_default())
}

async fn check(cases: &[(&str, &str)]) {
    let engine = engine(DEFAULT, Limits::default()).await;
    for (text, wanted) in cases {
        let answer = match chunks(&engine, &format!("SHOW {text}"), &context()).await {
            Ok(chunks) => chunks.iter().map(brief).collect::<Vec<_>>().join("; "),
            Err(error) => error.to_string().split(';').next().unwrap().to_owned(),
        };
        assert_eq!(answer, *wanted, "{text}");
    }
}

#[tokio::test]
async fn lists_cover_all_policies_and_ascend_by_unescaped_names() {
    check(&[
        ("MEASUREMENTS", "measurements: bare, cpu, mem"),
        ("MEASUREMENTS WITH MEASUREMENT =~ /e/ LIMIT 1 OFFSET 1", "measurements: mem"),
        ("FIELD KEYS FROM autogen.cpu, /^m/", "cpu: s/string, v/float; mem: free/integer"),
        ("TAG KEYS", "cpu: dc, host; mem: host"),
        ("TAG KEYS SLIMIT 1 SOFFSET 1", "mem: host"),
        ("TAG VALUES FROM cpu WITH KEY = host", "cpu: host/a b, host/a-b, host/c, host/old"),
        ("TAG VALUES WITH KEY IN (host, dc) LIMIT 2 OFFSET 1", "cpu: dc/y, host/a b"),
        ("TAG VALUES WITH KEY !~ /^h/", "cpu: dc/x, dc/y"),
        ("SERIES FROM cpu OFFSET 2", ": cpu,host=a-b, cpu,host=old"),
        ("SERIES FROM none", ""),
        ("SERIES FROM none.cpu", "retention policy not found: none"),
        ("SERIES ON none", "database not found: none"),
        ("RETENTION POLICIES ON none", "database not found: none"),
        ("DATABASES", "databases: d"),
    ])
    .await;
}

#[tokio::test]
async fn tag_keys_are_chosen_as_those_of_tag_values_are() {
    check(&[
        ("TAG KEYS WITH KEY = dc", "cpu: dc"),
        ("TAG KEYS WITH KEY != dc", "cpu: host; mem: host"),
        ("TAG KEYS FROM cpu WITH KEY =~ /h/ LIMIT 1", "cpu: host"),
        ("TAG KEYS WITH KEY !~ /h/", "cpu: dc"),
        ("TAG KEYS WITH KEY IN (dc, \"h.st\")", "cpu: dc"),
        ("TAG KEYS WITH KEY IN (dc, host) WHERE host = 'old' OR host = 'a-b'", "cpu: host"),
        ("TAG KEYS WITH KEY = host WHERE dc = 'y' AND time > 0", "cpu: host"),
    ])
    .await;
}

#[tokio::test]
async fn measurements_are_listed_by_policy() {
    let all = "measurements: bare/d/short, cpu/d/short, mem/d/short, cpu/d/long";
    check(&[
        ("MEASUREMENTS ON *.*", all),
        ("MEASUREMENTS ON d.*", all),
        ("MEASUREMENTS ON d.long", "measurements: cpu/d/long"),
        ("MEASUREMENTS ON d.autogen WITH MEASUREMENT =~ /^m/", "measurements: mem/d/short"),
        ("MEASUREMENTS ON d.long WITH MEASUREMENT = other.short.cpu", "measurements: cpu/d/long"),
        ("MEASUREMENTS ON *.* LIMIT 2 OFFSET 2", "measurements: mem/d/short, cpu/d/long"),
        ("MEASUREMENTS ON *.* WHERE host = 'old'", "measurements: cpu/d/long"),
        ("MEASUREMENTS ON d.none", ""),
        ("MEASUREMENTS ON none.*", "database not found: none"),
    ])
    .await;
}

#[tokio::test]
async fn conditions_mean_what_they_mean_in_influxdb() {
    check(&[
        ("TAG VALUES WITH KEY = host WHERE dc != '' AND time > 20", "cpu: host/c"),
        (
            "TAG VALUES WITH KEY = host WHERE value =~ /^[co]/ AND _name = 'cpu'",
            "cpu: host/c, host/old",
        ),
        ("TAG VALUES WITH KEY = dc WHERE wired = false", "cpu: dc/x, dc/y"),
        ("TAG VALUES WITH KEY = dc WHERE v > 1", "invalid tag comparison operator in v > 1"),
        (
            "TAG VALUES WITH KEY = dc WHERE value = 'x' OR host = 'c'",
            "a condition on value can be joined to others only with AND",
        ),
        ("TAG KEYS WHERE host = 'old'", "cpu: host"),
        ("MEASUREMENTS WHERE host != 'old'", "measurements: mem"),
        (
            "MEASUREMENTS WHERE host = 'old' AND dc =~ /x/ OR _name = 'bare'",
            "measurements: bare, cpu",
        ),
        ("MEASUREMENTS WHERE time > 0", "SHOW MEASUREMENTS doesn't support time in WHERE clause"),
    ])
    .await;
}

#[tokio::test]
async fn cardinalities_count_each_name_once() {
    check(&[
        ("SERIES CARDINALITY", ": 6"),
        ("SERIES EXACT CARDINALITY", "bare: 1; cpu: 3; mem: 1"),
        ("SERIES CARDINALITY FROM long.cpu GROUP BY dc", "cpu=: 1; cpu=y: 1"),
        ("MEASUREMENT CARDINALITY WHERE host != 'c'", ": 2"),
        ("MEASUREMENT EXACT CARDINALITY GROUP BY dc", "=: 3; =x: 1; =y: 1"),
        ("FIELD KEY CARDINALITY WHERE host = 'c'", "cpu: 2; mem: 1"),
        ("TAG KEY CARDINALITY", "cpu: 2; mem: 1"),
        ("TAG VALUES CARDINALITY WITH KEY != host", "cpu: 2"),
    ])
    .await;
}

#[tokio::test]
async fn a_long_list_is_streamed_or_stays_within_the_memory_limit() {
    let lines: String = (0..=CHUNK_ROWS).map(|n| format!("m{},id={n} v=1 1\n", n % 20)).collect();
    let engine = engine(&lines, Limits { memory_bytes: 100_000, ..Limits::default() }).await;
    let context = context();
    let series = chunks(&engine, "SHOW SERIES FROM /^m/", &context).await.unwrap();
    let shape: Vec<_> = series.iter().map(|chunk| (chunk.len(), chunk.continues)).collect();
    assert_eq!(shape.iter().map(|(rows, _)| rows).sum::<usize>(), CHUNK_ROWS + 1);
    assert!(
        shape.len() > 1
            && shape.iter().enumerate().all(|(at, &(_, continues))| continues == (at > 0))
    );
    let first = chunks(&engine, "SHOW TAG VALUES WITH KEY = id LIMIT 5", &context).await;
    assert_eq!(first.unwrap().len(), 20);
    let all = chunks(&engine, "SHOW TAG VALUES WITH KEY = id", &context).await;
    assert!(matches!(all, Err(Error::Limit { limit: Limit::Memory, .. })));
}

#[tokio::test]
async fn a_hidden_database_appears_not_to_exist() {
    let engine = engine(DEFAULT, Limits::default()).await;
    let context = Context { visible: Arc::new(|_| false), ..context() };
    assert!(chunks(&engine, "SHOW DATABASES", &context).await.unwrap()[0].is_empty());
    for text in ["SHOW RETENTION POLICIES", "SHOW SERIES", "SELECT v FROM (SELECT v FROM d..cpu)"] {
        let error = chunks(&engine, text, &context).await.unwrap_err();
        assert_eq!(error.to_string(), "database not found: d");
    }
}
