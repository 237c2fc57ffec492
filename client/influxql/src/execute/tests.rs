//! How many reads a statement takes, and that neither portions nor an old map change its answer.

use std::sync::{Mutex, atomic::AtomicUsize};

use futures_util::{TryStreamExt, future::BoxFuture};
use quorate_client::{Batch, Level, Point, Query, read::Reduced};
use quorate_protocol::{
    point::Value,
    select::{Grouping, Listed},
};

use super::*;
use crate::{
    Bound, Engine, Limits,
    error::Limit,
    memory::Memory,
    parse,
    source::{Items, Pushdown},
};

mod additions;
mod advice;
mod annotations;
mod exact;
mod explained;
mod first_window;
mod forecasts;
mod household;
mod mixed_types;
mod months;
mod seeds;
mod shared_chunks;
mod shared_names;
mod shortcuts;
mod states;
mod units;
mod window_limit;

const SECOND: i64 = 1_000_000_000;

/// A source that counts its calls and what it delivers, and that can show an old map until it is
/// first asked something.
struct Watched {
    memory: Memory,
    table_bytes: u32,
    calls: AtomicUsize,
    delivered: Arc<AtomicUsize>,
    old_map: Mutex<Option<Arc<ClusterMap>>>,
}

impl Watched {
    fn new(memory: Memory, table_bytes: u32) -> Arc<Self> {
        Arc::new(Self {
            memory,
            table_bytes,
            calls: AtomicUsize::new(0),
            delivered: Arc::default(),
            old_map: Mutex::default(),
        })
    }

    fn counted<T: Send + 'static>(&self, items: Items<T>, size: fn(&T) -> usize) -> Items<T> {
        let sum = Arc::clone(&self.delivered);
        Box::pin(items.inspect_ok(move |item| _ = sum.fetch_add(size(item), Relaxed)))
    }

    fn call(&self) -> &Memory {
        self.calls.fetch_add(1, Relaxed);
        self.old_map.lock().unwrap().take();
        &self.memory
    }
}

impl Source for Watched {
    fn map(&self) -> Arc<ClusterMap> {
        self.old_map.lock().unwrap().clone().unwrap_or_else(|| self.memory.map())
    }

    fn confirm(&self, level: Level) -> BoxFuture<'_, Result<(), Error>> {
        self.call().confirm(level)
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        match pushdown {
            Pushdown::Rows => {
                self.counted(self.call().read(query, pushdown), |(_, item)| match item {
                    Reduced::Rows(_, rows) => rows.len(),
                    _ => panic!("rows were asked for"),
                })
            }
            Pushdown::Windows(_) => self.call().read(query, pushdown),
            Pushdown::Groups(grouping) => {
                let grouping = Grouping { bytes: grouping.bytes.min(self.table_bytes), ..grouping };
                let items = self.call().read(query, Pushdown::Groups(grouping));
                self.counted(items, |(_, item)| item.bytes())
            }
        }
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        self.call().list(query, listed)
    }

    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        self.memory.write(database, policy, level, batch)
    }
}

/// Twelve series of `m` with times of their own, in two bursts. The order of their keys is not that
/// of their groups.
async fn source() -> Arc<Watched> {
    let mut batch = Batch::new();
    for series in 0..12_i64 {
        for step in 0..120 {
            let point = Point::builder("m").tag("a", ["x", "x y", "x!"][series as usize % 3]);
            let point = point
                .tag("b", (series / 3).to_string())
                .field("v", (step * 37 + series * 11) % 101);
            let point = if step % 5 == 0 { point.field("w", step) } else { point };
            batch.push(&point.at((step + step / 60 * 200) * SECOND + series).unwrap());
        }
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Watched::new(memory, u32::MAX)
}

type Row = (Arc<Series>, i64, Vec<Option<Value>>);

/// The rows of a statement, and the number of calls that it took.
async fn ask(
    source: &Arc<Watched>,
    limits: Limits,
    text: &str,
) -> Result<(Vec<Row>, usize), Error> {
    let context = Context { database: Some("db".into()), now: 400 * SECOND, ..Context::default() };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let chunks: Vec<Chunk> = Engine::over(Arc::clone(source) as _, limits)
        .run(&statement, &context)
        .try_collect()
        .await?;
    let rows = chunks.iter().flat_map(|chunk| {
        let values = |row| chunk.columns.iter().map(|column| column.value(row)).collect();
        let times = chunk.times.iter().flatten().enumerate();
        times.map(move |(row, time)| (Arc::clone(&chunk.series), *time, values(row)))
    });
    Ok((rows.collect(), source.calls.swap(0, Relaxed)))
}

#[tokio::test]
#[ignore = "slow"]
async fn little_memory_takes_more_reads_for_the_same_answer() {
    let source = source().await;
    for text in [
        "SELECT v, w FROM m",
        "SELECT v, w FROM m GROUP BY b fill(previous)",
        "SELECT v, a FROM m WHERE v > w GROUP BY a, b",
        "SELECT difference(v), cumulative_sum(w) FROM m GROUP BY a",
        "SELECT integral(v), integral(w) FROM m WHERE time >= 0 GROUP BY time(7s), a",
        "SELECT mean(v), max(w), last(v) FROM m WHERE time >= 0 GROUP BY time(2s), a fill(linear)",
        "SELECT median(v), difference(sum(w)) FROM m GROUP BY time(3s) fill(0)",
        "SELECT top(v, 2), b FROM m GROUP BY time(4s)",
        "SELECT v FROM m, m",
        "SELECT v FROM (SELECT v FROM m), (SELECT cumulative_sum(v) AS v FROM m) WHERE v > 90 AND v < 500 OR v > 70000",
        "SELECT sum(d) FROM (SELECT difference(v) AS d FROM m GROUP BY a, b) GROUP BY time(1m), b",
    ] {
        for order in ["", " ORDER BY time DESC", " LIMIT 70 OFFSET 9"] {
            let text = format!("{text}{order}");
            let (whole, few) = ask(&source, Limits::default(), &text).await.unwrap();
            assert!(few <= 2 && (!whole.is_empty() || order.contains("LIMIT")), "{text}: {few}");

            // In 57 KiB, one subquery holds half of the memory, so the other reads in the smallest
            // portions.
            let most_at_57 = if text.contains("), (SELECT") { 180 } else { 124 };
            for (memory_bytes, most) in [(57 << 10, most_at_57), (60 << 10, 124)] {
                let little = Limits { memory_bytes, ..Limits::default() };
                let (divided, more) = ask(&source, little, &text).await.expect(&text);
                assert!(divided == whole, "{text}");
                assert!((more > few || order.contains("LIMIT")) && more <= most, "{text}: {more}");
            }
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_tenth_less_memory_repeats_only_a_part_of_the_read() {
    // The keys begin with `a`, so the groups of `b` arrive out of their order.
    let mut batch = Batch::new();
    for (series, step) in (0..40_i64).flat_map(|series| (0..100).map(move |step| (series, step))) {
        let point = Point::builder("m").tag("a", (series % 7).to_string());
        let point = point.tag("b", (series % 20).to_string()).field("v", step * 37 % 101 + series);
        batch.push(&point.at(step * SECOND + series * SECOND / 40).unwrap());
    }

    // The first series has only the ends, so the windows between them begin out of order.
    for time in [1, 99 * SECOND + 1] {
        batch.push(
            &Point::builder("m").tag("a", "!").tag("b", "0").field("v", 7_i64).at(time).unwrap(),
        );
    }

    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let tables = memory.clone();
    let partials = memory.without_pushdown();
    let [tables, partials] = [tables, partials].map(|memory| Watched::new(memory, 32 << 10));

    // No series has the tag `c`, so it makes one group.
    for (source, text) in [
        (&tables, "SELECT v FROM m GROUP BY b"),
        (&tables, "SELECT v FROM m GROUP BY a, b ORDER BY time DESC"),
        (&tables, "SELECT median(v), stddev(v) FROM m GROUP BY time(1s), b fill(none)"),
        (&tables, "SELECT mean(v), max(v) FROM m GROUP BY time(1s), b fill(none)"),
        (&tables, "SELECT v FROM m ORDER BY time DESC"),
        (&tables, "SELECT difference(v) FROM m GROUP BY c"),
        (&tables, "SELECT median(v), mode(v) FROM m GROUP BY time(1s) fill(none)"),
        (&tables, "SELECT mean(v), max(v) FROM m GROUP BY time(50ms), c fill(none)"),
        (&partials, "SELECT mean(v) FROM m GROUP BY time(50ms) fill(none) ORDER BY time DESC"),
    ] {
        let (whole, few) = ask(source, Limits::default(), text).await.unwrap();
        let mut before = source.delivered.swap(0, Relaxed);
        let mut calls = few;

        let sizes = std::iter::successors(Some(2 << 20), |bytes| Some(bytes * 10 / 11));
        for memory_bytes in sizes.take_while(|bytes| *bytes > 192 << 10) {
            let limits = Limits { memory_bytes, ..Limits::default() };
            let (divided, more) = ask(source, limits, text).await.expect(text);
            let read = source.delivered.swap(0, Relaxed);
            assert!(divided == whole, "{text}: {memory_bytes}");
            assert!(read * 10 <= before * 16, "{text}: {before}, then {read} at {memory_bytes}");
            before = read;
            calls = more;
        }
        assert!(calls > few, "{text}");
    }
}

#[tokio::test]
async fn groups_that_make_room_for_the_list_of_dropped_ones_are_read_again() {
    // The first group has most rows, so the first read is worth finishing although it keeps few
    // groups.
    let mut batch = Batch::new();
    for (group, step) in (0..4_000).map(|step| (0, step)).chain((1..1_200).map(|at| (at, 0))) {
        let point = Point::builder("m").tag("a", format!("{group:040}")).field("v", group + step);
        batch.push(&point.at(step * SECOND).unwrap());
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let source = Watched::new(memory, u32::MAX);
    let text = "SELECT stddev(v) FROM m GROUP BY a";
    let (whole, _) = ask(&source, Limits::default(), text).await.unwrap();
    assert_eq!(whole.len(), 1_200);
    for kib in [150, 160, 170] {
        let limits = Limits { memory_bytes: kib << 10, ..Limits::default() };
        assert!(ask(&source, limits, text).await.unwrap().0 == whole, "{kib} KiB");
    }
}

#[tokio::test]
async fn a_condition_that_is_too_long_for_a_request_still_selects() {
    let source = source().await;
    let others: String = (0..8_000).map(|number| format!("|host-{number}")).collect();
    let text = |condition| format!("SELECT sum(v) FROM m WHERE {condition} GROUP BY b SLIMIT 1");
    let (expected, _) = ask(&source, Limits::default(), &text("b = '2'".into())).await.unwrap();
    for condition in [format!("b =~ /^(2{others})$/"), format!("b =~ /(^2{})$/", &others[..5_000])]
    {
        let (rows, _) = ask(&source, Limits::default(), &text(condition)).await.unwrap();
        assert!(rows == expected && rows.len() == 1);
    }
}

#[tokio::test]
async fn a_long_gap_is_filled_in_pieces() {
    let source = source().await;
    let limits = Limits { memory_bytes: 4 << 20, ..Limits::default() };
    let text = "SELECT max(v), max(w) FROM m WHERE time >= -7d GROUP BY time(1s) LIMIT 1";
    assert_eq!(ask(&source, limits.clone(), text).await.unwrap().0[0].2, [None, None]);
    for (fill, last) in [("previous", Some(Value::Integer(115))), ("linear", None)] {
        let text =
            format!("SELECT max(w) FROM m WHERE time < 25000s GROUP BY time(1s) fill({fill})");
        let (rows, _) = ask(&source, limits.clone(), &text).await.unwrap();
        assert!(rows.iter().map(|row| row.1).eq((0..25_000).map(|second| second * SECOND)));
        assert_eq!(rows[24_999].2, [last]);
    }
}

#[tokio::test]
async fn a_long_expression_yields_within_one_piece_of_rows() {
    let memory = Memory::new("db", &["autogen"]);
    let mut batch = Batch::new();
    for time in 0..2_000 {
        batch.push(&Point::builder("m").field("v", time).field("w", -1).at(time).unwrap());
    }
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let engine = Engine::over(Arc::new(memory), Limits::default());
    let context = Context { database: Some("db".into()), ..Context::default() };
    let terms: String = (0..3_000).map(|term| format!(" OR v + {term} < w")).collect();
    let text = format!("SELECT v FROM m WHERE v > w{terms}");
    let mut answer = engine.run(&parse(&text, &Bound::default()).unwrap()[0], &context);
    // All rows come in one piece, so without pauses in the expression the answer would take only a
    // few polls.
    for _ in 0..30 {
        assert!(futures_util::FutureExt::now_or_never(answer.next()).is_none());
    }
}

#[tokio::test]
async fn a_panel_takes_one_call() {
    let source = source().await;
    for text in [
        "SELECT max(v) FROM m WHERE a = 'x' AND time > now() - 5m GROUP BY time(1m)",
        "SELECT last(v) FROM m GROUP BY a, b",
        "SELECT v, a FROM m ORDER BY time DESC LIMIT 1",
        "SELECT sum(mean) FROM (SELECT mean(v) FROM m GROUP BY a, b) WHERE time >= 0 GROUP BY time(1m)",
    ] {
        let (rows, calls) = ask(&source, Limits::default(), text).await.unwrap();
        assert!(!rows.is_empty() && calls == 1, "{text}: {calls}");
    }
}

#[tokio::test]
async fn a_field_that_the_map_did_not_know_yet_is_found() {
    let source = source().await;
    for (field, text) in
        [("x", "SELECT count(x) FROM m"), ("y", "SELECT count(y), count(v) FROM m")]
    {
        *source.old_map.lock().unwrap() = Some(source.memory.map());
        let mut batch = Batch::new();
        batch.push(&Point::builder("m").field(field, 1.5).at(0).unwrap());
        source.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
        let (rows, _) = ask(&source, Limits::default(), text).await.unwrap();
        assert_eq!(rows[0].2[0], Some(Value::Integer(1)), "{text}");
    }
}

#[tokio::test]
async fn an_answer_above_a_limit_is_an_error() {
    let source = source().await;
    let all = Limits::default;
    for (limits, text, expected) in [
        (Limits { max_rows: 1_439, ..all() }, "SELECT v FROM m", Limit::Rows),
        (Limits { max_series: 11, ..all() }, "SELECT max(v) FROM m", Limit::Series),
        (
            Limits { max_windows: 9, ..all() },
            "SELECT max(v) FROM m WHERE time >= 0 AND time < 10s GROUP BY time(1s)",
            Limit::Windows,
        ),
        (Limits { memory_bytes: 4 << 10, ..all() }, "SELECT median(v) FROM m", Limit::Memory),
    ] {
        let error = ask(&source, limits, text).await.unwrap_err();
        assert!(
            matches!(error, Error::Limit { limit, .. } if limit == expected),
            "{text}: {error}"
        );
    }
    let exact = Limits { max_rows: 120, max_series: 12, max_windows: 10, ..all() };
    let text = "SELECT max(v) FROM m WHERE time >= 0 AND time < 10s GROUP BY time(1s), *";
    assert_eq!(ask(&source, exact, text).await.unwrap().0.len(), 120);
}
