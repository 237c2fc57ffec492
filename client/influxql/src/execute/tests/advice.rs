//! The form that an error advises is accepted in the place of the wrong one.

use super::*;
use crate::parse_commands;

/// The error of a statement. Only a `SELECT` is run.
async fn refusal(source: &Arc<Watched>, text: &str) -> Option<String> {
    match parse_commands(text, &Bound::default()) {
        Err(error) => Some(error.to_string()),
        Ok(_) if !text.starts_with("SELECT") => None,
        Ok(_) => ask(source, Limits::default(), text).await.err().map(|error| error.to_string()),
    }
}

#[tokio::test]
async fn an_error_advises_only_what_is_accepted_in_its_place() {
    let mut batch = Batch::new();
    batch.push(&Point::builder("m").field("field", 1.0).field("text", "a").at(0).unwrap());
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let source = Watched::new(memory, u32::MAX);

    let recent = "SELECT count(text) FROM m WHERE time > now() - #";
    let windows = "SELECT count(text) FROM m GROUP BY time(#)";
    let monthly = "SELECT # FROM m GROUP BY time(1mo)";
    let policy = "CREATE RETENTION POLICY p ON db DURATION # REPLICATION 1";
    let shards = "ALTER RETENTION POLICY p ON db SHARD DURATION #";

    for (statement, wrong, advised) in [
        (recent, "1M", "30d"),
        (recent, "3months", "90d"),
        (recent, "1y6mo", "545d"),
        (policy, "6M", "180d"),
        (policy, "2Y", "730d"),
        (policy, "99999w", "INF"),
        ("CREATE DATABASE d WITH DURATION #", "99999w", "INF"),
        (policy, "12m", "720s"),
        ("CREATE DATABASE d WITH DURATION #", "59m", "3540s"),
        ("ALTER RETENTION POLICY p ON db DURATION #", "6m", "360s"),
        (shards, "1mo", "30d"),
        (windows, "1M", "1mo"),
        (windows, "1y1d", "1y, 3mo"),
        (windows, "1y, 3M", "1y, 3mo"),
        ("SELECT count(text) FROM m GROUP BY time(1w, #)", "1M", "30d"),
        ("SELECT count(text) FROM m GROUP BY time(1mo) fill(previous, #)", "1Y", "365d"),
        ("SELECT derivative(count(text), #) FROM m GROUP BY time(1mo)", "1M", "30d"),
        (monthly, "derivative(max(v))", "derivative(last(field), 1d)"),
        (monthly, "derivative(v)", "derivative(mean(field), 1d)"),
        (monthly, "moving_average(v, 3)", "moving_average(mean(field), 3)"),
        (monthly, "difference(last(text))", "difference(count(field))"),
    ] {
        let error = refusal(&source, &statement.replace('#', wrong)).await.expect(wrong);
        assert!(error.contains(advised), "{wrong}: {error}");
        assert!(statement == windows || !error.contains("1mo"), "{wrong}: {error}");

        let mended = statement.replace('#', &advised.replace("field", "\"field\""));
        assert_eq!(refusal(&source, &mended).await, None, "{mended}");
    }

    for statement in [recent, shards] {
        let error = refusal(&source, &statement.replace('#', "99999w")).await.unwrap();
        assert!(error.contains("smaller duration") && !error.contains("INF"), "{error}");
    }
}

#[test]
fn if_exists_gets_advice_for_its_statement() {
    let creates = "repeating a CREATE";
    let drops = "nothing to drop";
    for (text, advice) in [
        ("CREATE DATABASE # d", creates),
        ("CREATE RETENTION POLICY # p ON d DURATION 1d REPLICATION 1", creates),
        ("CREATE USER # u WITH PASSWORD 'secret'", creates),
        ("CREATE SUBSCRIPTION # s ON d.p DESTINATIONS ALL 'udp://secret:1'", creates),
        ("SHOW DATABASES; DROP DATABASE # d", drops),
        ("DROP RETENTION POLICY # p ON d", drops),
        ("DROP MEASUREMENT # m", drops),
        ("DROP CONTINUOUS QUERY # c ON d", drops),
        ("DROP SERIES # FROM m", drops),
        ("DROP USER # u", "not found"),
        ("DROP SUBSCRIPTION # s ON d.p", "not found"),
        ("ALTER RETENTION POLICY # p ON d DEFAULT", "not found"),
    ] {
        let clause = if advice == creates { "IF NOT EXISTS" } else { "IF EXISTS" };
        let wrong = text.replace('#', &clause.to_lowercase());
        let error = parse_commands(&wrong, &Bound::default()).unwrap_err().to_string();
        assert!(error.contains(&format!("leave out {clause}")), "{error}");
        assert!(error.contains(advice) && !error.contains("secret"), "{error}");

        parse_commands(&text.replace('#', ""), &Bound::default()).expect(text);
    }

    // `IF` stays a name, and only a statement with a condition can have a comparison.
    parse_commands("CREATE DATABASE if; DROP DATABASE if", &Bound::default()).unwrap();
    let wrong = "SELECT v FROM m; CREATE DATABASE NOT EXISTS";
    let error = parse_commands(wrong, &Bound::default()).unwrap_err().to_string();
    assert!(!error.contains("comparison"), "{error}");
}

#[tokio::test]
async fn an_engine_parses_no_retention_that_may_mean_months() {
    let engine = Engine::over(Arc::new(Memory::new("db", &["autogen"])), Limits::default());
    let text = "ALTER RETENTION POLICY p ON db DURATION $kept SHARD DURATION 10m";
    let parsed = async |kept: &str| {
        engine.parse(text, &format!(r#"{{"kept": {{"duration": "{kept}"}}}}"#)).await
    };

    let error = parsed("12m").await.err().unwrap().to_string();
    assert!(error.contains("write 720s"), "{error}");
    for kept in ["720s", "60m", "0m"] {
        let (statements, _held) = parsed(kept).await.unwrap();
        assert_eq!(
            parse_commands(&statements[0].to_string(), &Bound::default()).unwrap(),
            statements
        );
    }

    // A `Duration` has no unit that could be mistaken.
    parse(text, &Bound::default().bind("kept", std::time::Duration::from_secs(720))).unwrap();
}
