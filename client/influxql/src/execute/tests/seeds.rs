//! `fill(previous, 30d)` begins with the last window before the range, and reads no other.

use super::*;

/// The range begins in the middle of a window.
const REST: &str = "WHERE time >= 105s AND time < 130s GROUP BY time(10s), host";

/// The host `a` has a point in the first window of the range, `b` a later one, and the others have
/// none.
async fn sensors() -> Arc<Watched> {
    let mut batch = Batch::new();
    let early = (0..50).map(|second| ("c", second, 100));
    let a = [("a", 101, 1), ("a", 106, 2)];
    let b = [("b", 70, 50), ("b", 81, 3), ("b", 88, 5), ("b", 115, 7)];
    let others = [("c", 52, 1), ("c", 57, 2), ("d", 95, 9), ("d", 104, 4)];
    for (host, second, value) in early.chain(a).chain(b).chain(others) {
        let point = Point::builder("m").tag("host", host).field("v", Value::Integer(value));
        let point = if second == 70 { point.field("w", Value::Integer(value)) } else { point };
        batch.push(&point.at(second * SECOND).unwrap());
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Watched::new(memory, u32::MAX)
}

/// Each host with its values, and `-` for a null.
async fn shown(source: &Arc<Watched>, text: &str) -> String {
    let limits = Limits { max_windows: 3, ..Limits::default() };
    let (rows, _) = ask(source, limits, text).await.unwrap();
    let mut words = Vec::new();
    for series in rows.chunk_by(|one, other| one.0.tags == other.0.tags) {
        assert!(series.iter().map(|row| row.1 / SECOND).eq([100, 110, 120]), "{text}");
        words.push(series[0].0.tags[0].1.clone());
        let values = series.iter().flat_map(|row| &row.2);
        let numbers = values.map(|value| value.as_ref().and_then(Value::as_f64));
        words.extend(numbers.map(|cell| cell.map_or("-".to_owned(), |number| number.to_string())));
    }
    words.join(" ")
}

#[tokio::test]
async fn the_first_windows_repeat_the_last_one_before_the_range() {
    let source = sensors().await;
    for (calls, fill, expected) in [
        ("sum(v)", "fill(previous)", "a 2 2 2 b - 7 7"),
        ("sum(v)", "fill(previous, 1d)", "a 2 2 2 b 8 7 7 c 3 3 3 d 4 4 4"),
        ("sum(v)", "fill(previous, 20s)", "a 2 2 2 b 5 7 7 d 4 4 4"),
        ("last(v)", "fill(previous, 1d)", "a 2 2 2 b 5 7 7 c 2 2 2 d 4 4 4"),
        ("median(v)", "fill(previous, 1d)", "a 2 2 2 b 4 7 7 c 1.5 1.5 1.5 d 4 4 4"),
        ("sum(v), max(w)", "fill(previous, 40s)", "a 2 - 2 - 2 - b 8 50 7 50 7 50 d 4 - 4 - 4 -"),
        ("sum(v)", "fill(previous, 1d) SLIMIT 2 SOFFSET 1", "b 8 7 7 c 3 3 3"),
    ] {
        for from in ["m", "(SELECT v, w FROM m GROUP BY host)"] {
            let text = format!("SELECT {calls} FROM {from} {REST} {fill}");
            assert_eq!(shown(&source, &text).await, expected, "{text}");
        }
    }
}

#[tokio::test]
async fn only_the_last_window_is_read() {
    let source = sensors().await;
    let text = format!("SELECT median(v) FROM m {REST} fill(previous, 1d)");
    let (_, calls) = ask(&source, Limits::default(), &text).await.unwrap();
    // These are the range, the lookup, the newest window that a host ends in, and the two older
    // ones.
    assert_eq!(calls, 4);
    // The fifty early points of `c` add nothing to what is delivered.
    let far = source.delivered.swap(0, Relaxed);
    let near = text.replace("1d", "54s");
    ask(&source, Limits::default(), &near).await.unwrap();
    assert_eq!(source.delivered.load(Relaxed), far);
}

/// A source with these seconds of each host, at which the value is the second.
async fn hosts(all: impl Iterator<Item = (i64, Vec<i64>)>) -> Arc<Watched> {
    let mut batch = Batch::new();
    for (host, seconds) in all {
        for second in seconds {
            let point = Point::builder("m").tag("host", host.to_string()).field("v", second as f64);
            batch.push(&point.at(second * SECOND).unwrap());
        }
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Watched::new(memory, u32::MAX)
}

#[tokio::test]
async fn series_that_end_at_different_times_share_their_reads() {
    let end = |host: i64| -(host * 7_919 % 1_000) * 2_000;
    let source = hosts(
        (0..1_000).map(|host| (host, vec![end(host) - 50_000, end(host) + 1, end(host) + 4])),
    )
    .await;
    for calls in ["mean(v)", "median(v), first(v)", "max(v), v"] {
        let text = |from| format!("SELECT {calls} FROM {from} {REST} fill(previous, 30d)");
        let (rows, reads) = ask(&source, Limits::default(), &text("m")).await.unwrap();
        let around = text("(SELECT v FROM m GROUP BY host)");
        assert_eq!(rows, ask(&source, Limits::default(), &around).await.unwrap().0, "{calls}");
        assert!(rows.len() == 3_000 && reads <= 12, "{calls}: {reads} reads");
    }
}

#[tokio::test]
async fn a_silent_series_does_not_widen_the_read_of_busy_ones() {
    let busy = (1..5).map(|host| (host, (-2_000..100).collect::<Vec<_>>()));
    let source = hosts(busy.chain([(0, vec![-1_900])])).await;
    let text = format!("SELECT median(v) FROM m {REST} fill(previous, 30d)");
    let (rows, _) = ask(&source, Limits::default(), &text).await.unwrap();
    let delivered = source.delivered.load(Relaxed);
    assert!(rows.len() == 15 && delivered < 2_000, "{delivered}");
}

#[tokio::test]
async fn looking_back_needs_ascending_windows() {
    let source = sensors().await;
    for (text, why) in [
        (
            format!("SELECT last(v) FROM m {REST} fill(previous, 1d) ORDER BY time DESC"),
            "the later window",
        ),
        ("SELECT last(v) FROM m fill(previous, 1d)".to_owned(), "only with GROUP BY time()"),
    ] {
        let error = ask(&source, Limits::default(), &text).await.unwrap_err();
        assert!(error.to_string().contains(why), "{text}: {error}");
    }
    let error = parse("SELECT last(v) FROM m fill(previous, 0s)", &Bound::default()).unwrap_err();
    assert!(error.to_string().contains("positive duration"), "{error}");
}

#[tokio::test]
async fn a_seed_does_not_depend_on_the_series_that_share_its_request() {
    let mut batch = Batch::new();
    // The last window of `b` has too few points for the percentile, and is read together with that
    // of `c`.
    for (host, second) in
        [("a", 91), ("a", 92), ("b", 71), ("b", 72), ("b", 81), ("c", 61), ("c", 62)]
    {
        batch.push(
            &Point::builder("m").tag("host", host).field("v", 1.0).at(second * SECOND).unwrap(),
        );
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let text = format!("SELECT percentile(v, 30) FROM m {REST} fill(previous, 1d)");
    assert_eq!(shown(&Watched::new(memory, u32::MAX), &text).await, "a 1 1 1 c 1 1 1");
}
