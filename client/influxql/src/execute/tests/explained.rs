//! What `EXPLAIN` says, and that it writes nothing.

use super::*;
use crate::{Role, parse_commands};

/// The name of the column, and its lines.
async fn explained(source: &Arc<Watched>, text: &str) -> (String, Vec<String>) {
    let context = Context { database: Some("db".into()), now: 400 * SECOND, ..Context::default() };
    let command = parse_commands(text, &Bound::default()).unwrap().remove(0);
    let engine = Engine::over(Arc::clone(source) as _, Limits::default());
    let chunks: Vec<Chunk> = engine.execute(&command, &context).try_collect().await.unwrap();
    let [chunk] = &chunks[..] else { panic!("{chunks:?}") };
    let line = |row| match chunk.columns[0].value(row) {
        Some(Value::String(line)) => String::from_utf8(line.to_vec()).unwrap(),
        other => panic!("{other:?}"),
    };
    (chunk.series.columns.join(","), (0..chunk.len()).map(line).collect())
}

#[tokio::test]
async fn explain_says_what_the_nodes_compute_and_what_keeps_them_from_more() {
    let source = source().await;
    for (select, series, computed, obstacle) in [
        ("mean(v) FROM m WHERE a = 'x' GROUP BY time(1m)", 4, "the aggregates of each group", ""),
        ("v FROM m LIMIT 1", 12, "the rows of each series up to", ""),
        ("max(v), w FROM m", 12, "the rows that the selector picks", "the columns beside"),
        ("stddev(v), mean(v) FROM m", 12, "the aggregates of each group", ""),
        ("integral(v) FROM m GROUP BY a, b", 12, "the area of each group", ""),
        ("top(v, a, 2) FROM m", 12, "the rows that the selector picks", "the columns beside"),
        ("mean(v), median(v) FROM m", 12, "nothing", "median()"),
        ("mean(v) FROM m WHERE v > w", 12, "nothing", "a condition on fields"),
        ("mean(v::float) FROM m", 12, "nothing", "a field that is read in another type"),
        ("difference(v) FROM m WHERE b = '0'", 3, "the rows that meet", "integral() or a"),
        (
            "mean(v) FROM (SELECT v FROM m GROUP BY a SLIMIT 9)",
            12,
            "nothing",
            "a function over several sources",
        ),
        ("mean(x) FROM (SELECT v * 2 AS x FROM m)", 12, "nothing", "a subquery of raw rows whose"),
    ] {
        let (column, lines) = explained(&source, &format!("EXPLAIN SELECT {select}")).await;
        assert_eq!(column, "QUERY PLAN");

        let expected = [
            "NUMBER OF MEASUREMENTS: 1".to_owned(),
            String::new(),
            "READ: db.autogen.m".to_owned(),
            "FIELDS: v".to_owned(),
            "NUMBER OF SHARDS: ".to_owned(),
            format!("NUMBER OF SERIES: {series}"),
            format!("NODES COMPUTE: {computed}"),
            format!("PUSHDOWN LIMITED BY: {obstacle}"),
        ];
        assert_eq!(lines.len(), 8 - usize::from(obstacle.is_empty()), "{select}: {lines:?}");
        let fits = lines.iter().zip(&expected).all(|(line, start)| line.starts_with(start));
        assert!(fits, "{select}: {lines:?}");
    }
}

#[tokio::test]
async fn explain_analyze_counts_what_the_query_takes_and_writes_nothing() {
    let source = source().await;
    let text = "EXPLAIN ANALYZE SELECT median(v) INTO copy FROM m GROUP BY a";
    let (column, lines) = explained(&source, text).await;
    assert_eq!(column, "EXPLAIN ANALYZE");
    for line in ["REQUESTS: 1", "ROWS RECEIVED: 1440", "SERIES RETURNED: 3", "ROWS RETURNED: 3"] {
        assert!(lines.iter().any(|shown| shown == line), "{line}: {lines:?}");
    }
    assert!(ask(&source, Limits::default(), "SELECT * FROM copy").await.unwrap().0.is_empty());

    let command = parse_commands(text, &Bound::default()).unwrap().remove(0);
    assert_eq!(command.to_string(), text);
    let roles: Vec<_> = command.needs(Some("db")).iter().map(|need| need.role).collect();
    assert_eq!(roles, [Role::Read, Role::Write]);
    assert!(!command.changes() && !command.needs_post());
    let visible: Arc<dyn Fn(&str) -> bool + Send + Sync> = Arc::new(|_| false);
    let hidden = Context { database: Some("db".into()), visible, ..Context::default() };
    let first = Engine::over(source, Limits::default()).execute(&command, &hidden).try_next().await;
    assert!(matches!(first, Err(Error::DatabaseNotFound(_))));
}
