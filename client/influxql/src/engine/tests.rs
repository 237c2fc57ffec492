//! Parsing and planning keep to the limits on memory, and their messages stay short.

use futures_util::TryStreamExt;
use quorate_client::{Batch, Point};

use super::*;
use crate::{Bound, Memory, parse};

/// An engine whose queries have 4 MiB each, over a measurement `m` with 200 fields.
async fn engine() -> Engine {
    let point = (0..200).fold(Point::builder("m"), |point, n| point.field(format!("f{n}"), 1.0));
    let mut batch = Batch::new();
    batch.push(&point.at(1).unwrap());
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Engine::over(Arc::new(memory), Limits { memory_bytes: 4 << 20, ..Limits::default() })
}

async fn failure(engine: &Engine, text: &str, parameters: &str) -> Error {
    let context = Context { database: Some("db".into()), ..Context::default() };
    let answered = async {
        let (statements, _held) = engine.parse(text, parameters).await?;
        engine.execute(&statements[0], &context).try_collect::<Vec<_>>().await
    };
    answered.await.map(drop).unwrap_err()
}

fn with(term: &str, count: usize) -> String {
    format!("SELECT f0 FROM m WHERE {}", vec![term; count].join(" OR "))
}

#[tokio::test]
async fn a_short_text_that_stands_for_much_memory_is_refused() {
    let engine = engine().await;
    let long = "x".repeat(50_000);
    let value = format!(r#"{{"a":"{long}"}}"#);
    let nested = format!(r#"{{"a":[{}0]}}"#, r#"{"":0},"#.repeat(10_000));
    for (text, parameters) in [
        (with("host = $a", 100), &value[..]),
        (with("host = 'a'", 1), &nested[..]),
        (with("f0 > f1", 20_000), "null"),
        (with("host =~ /(a{1000}){100}/", 1), "null"),
        (format!("SELECT mean(*) AS {long} FROM m"), "null"),
    ] {
        let error = failure(&engine, &text, parameters).await;
        assert!(error.to_string().contains("query.memory_bytes"), "{text:.40}: {error}");
    }
    let error = parse(&with("host = $a", 2_000), &Bound::read(&value).unwrap()).unwrap_err();
    assert!(
        error.to_string().starts_with("the bound parameters expand to more than 32 MiB"),
        "{error}"
    );
}

#[tokio::test]
async fn a_chain_keeps_about_the_memory_of_its_text() {
    let hosts: Vec<_> = (0..5_000).map(|n| format!("host = 'web-{n}.example.org'")).collect();
    let text = format!("SELECT f0 FROM m WHERE {}", hosts.join(" OR "));
    let engine = engine().await;
    assert!(engine.parse_short(&text, "null").unwrap().is_none());
    let (statements, held) = engine.parse(&text, "null").await.unwrap();
    assert!((text.len() / 2..2 * text.len()).contains(&held.bytes()), "{}", held.bytes());
    assert_eq!(
        crate::parse_commands(&statements[0].to_string(), &Bound::default()).unwrap(),
        statements
    );
}

#[tokio::test]
async fn a_message_quotes_only_the_ends_of_a_long_text() {
    let engine = engine().await;
    let long = "ä".repeat(20_000);
    for (text, end) in [
        (format!("SELECT f0 FROM m WHERE '{long}'"), "; compare it with a value"),
        (format!("SHOW SERIES WHERE a < '{long}'"), "to a /regex/"),
        (format!("SELECT f0 FROM m tz('{long}')"), "ää"),
    ] {
        let error = failure(&engine, &text, "null").await.to_string();
        assert!(error.len() < 1_300 && error.ends_with(end), "{error}");
    }
}
