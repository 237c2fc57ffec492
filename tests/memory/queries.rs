//! What InfluxQL queries really allocate stays within their limits, and slices read each series
//! about once.
//!
//! The allocator counts one thread. The limits are so small that the engine gives no work to
//! another.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt, TryStreamExt,
    future::{BoxFuture, join_all},
    stream,
};
use quorate_client::{
    Batch, Level, Point, Query,
    admin::ClusterMap,
    read::{Reduced, SeriesWindows},
};
use quorate_influxql::{
    Bound, Context, Engine, Error, Limit, Limits, Memory, parse,
    source::{Items, Pushdown, Source},
};
use quorate_protocol::{
    batch::{Column, Presence, Values},
    id::Version,
    rows::Rows,
    select::{Content, Evaluator, Listed, Output},
};
use quorate_tests::harness::fuzz::allocator::peak_of;
use tokio::{runtime::Builder, task::yield_now};

const MOST: usize = 1 << 20;
const SECOND: i64 = 1_000_000_000;

/// A source that computes one series at a time, as a cluster sends them, and discards what is
/// written.
struct Generated {
    map: Arc<ClusterMap>,
    series: Arc<[(Bytes, Rows)]>,
    reads: AtomicUsize,
    served: Arc<AtomicUsize>,
}

impl Generated {
    /// `numbers` has 40,000 rows in 200 series, `texts` 4,000 long strings, and `many` so many
    /// series of one row.
    fn new(many: usize) -> Arc<Self> {
        let memory = Memory::new("db", &["autogen"]);
        let mut batch = Batch::new();
        for name in ["numbers", "many"] {
            batch.push(&Point::builder(name).field("v", 0.5).at(0).unwrap());
        }
        batch.push(&Point::builder("texts").field("v", "").at(0).unwrap());
        memory.write("db", "autogen", Level::One, &batch).now_or_never().unwrap().unwrap();

        let map = memory.map();
        let one = |name: &str, tags: String, values: Values| {
            let field = &map.databases[0].measurement(name.as_bytes()).unwrap().fields[0];
            let len = values.len();
            let empty = Column::new(field.id, field.name.clone(), field.kind);
            let columns = vec![Column { values, present: Presence::all(len), ..empty }];
            let times = (0..len as i64).map(|row| row * SECOND).collect();
            (
                format!("{name},{tags}").into(),
                Rows { times, versions: vec![Version(1); len], columns },
            )
        };

        let numbers = (0..200).map(|host| {
            let values = (0..200).map(|row| f64::from((host * 200 + row) * 7_919 % 100_003));
            one(
                "numbers",
                format!("dc=d{},host=h{host}", host % 7),
                Values::Float(values.collect()),
            )
        });
        let texts = (0..200).map(|host| {
            let values = (0..20).map(|row| format!("{host} {row} ").repeat(100).into());
            one("texts", format!("host=h{host}"), Values::String(values.collect()))
        });
        let many = (0..many).map(|host| {
            let tags = format!("a=a{},b=b{},dc=d{},host=h{host}", host % 45, host / 45, host % 10);
            one("many", tags, Values::Float(vec![1.0]))
        });

        let mut series: Vec<(Bytes, Rows)> = numbers.chain(texts).chain(many).collect();
        series.sort_by(|one, other| one.0.cmp(&other.0));
        Arc::new(Self { map, series: series.into(), reads: 0.into(), served: Arc::default() })
    }

    fn evaluate(&self, query: &Query, output: Output) -> Items<(Bytes, Content)> {
        self.reads.fetch_add(1, Relaxed);
        let evaluator = Evaluator::new(query.selection(output)).unwrap();
        let all = Arc::clone(&self.series);
        let served = Arc::clone(&self.served);
        let answers = (0..all.len()).filter_map(move |at| {
            let mut series = evaluator.begin(all[at].0.clone())?;
            series.push(all[at].1.clone());
            served.fetch_add(1, Relaxed);
            series.finish().map(|answer| Ok((answer.key, answer.content)))
        });
        // Other queries run between the series, as they do while pages travel.
        stream::iter(answers).then(|answer| yield_now().map(|()| answer)).boxed()
    }
}

impl Source for Generated {
    fn map(&self) -> Arc<ClusterMap> {
        Arc::clone(&self.map)
    }

    fn confirm(&self, _: Level) -> BoxFuture<'_, Result<(), Error>> {
        async { Ok(()) }.boxed()
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        let output =
            pushdown.grid_by_series(&query).map_or_else(|| query.output(), Output::Windows);
        let item = |(key, content): (Bytes, Content)| match content {
            Content::Rows(rows) => (key.clone(), Reduced::Rows(key, rows)),
            Content::Windows(fields) => {
                (key.clone(), Reduced::Windows(SeriesWindows { key, fields }))
            }
        };
        self.evaluate(&query, output).map_ok(item).boxed()
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        let all = Arc::clone(&self.series);
        let prefix = query.measurement.unwrap();
        let keys = (0..all.len()).map(move |at| all[at].0.clone());
        let keys = keys.filter(move |key| key.starts_with(&prefix));
        if listed == Listed::Series {
            return stream::iter(keys.map(Ok)).boxed();
        }
        let mut names = std::collections::BTreeSet::new();
        for key in keys {
            listed.names(&key, |name| names.extend([Bytes::copy_from_slice(name)]));
        }
        stream::iter(names.into_iter().map(Ok)).boxed()
    }

    fn write<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
        _: Level,
        _: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        async { Ok(()) }.boxed()
    }
}

/// Runs a statement so many times at once. Returns the peak of memory, and the rows or the exceeded
/// limit of each run.
fn run(
    source: &Arc<Generated>,
    most: usize,
    text: &str,
    times: usize,
) -> (usize, Vec<Result<usize, Limit>>) {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let memory_bytes = most as u64;
    let limits =
        Limits { memory_bytes, total_memory_bytes: memory_bytes / 3 * 4, ..Limits::default() };
    let engine = Engine::over(Arc::clone(source) as _, limits);
    let context = Context { database: Some("db".into()), now: 200 * SECOND, ..Context::default() };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let one = |_| async {
        let answer = engine.run(&statement, &context);
        match answer.try_fold(0, async |rows, chunk| Ok(rows + chunk.len())).await {
            Ok(rows) => Ok(rows),
            Err(Error::Limit { limit, .. }) => Err(limit),
            Err(error) => panic!("{text}: {error}"),
        }
    };
    let mut outcomes = Vec::new();
    let peak = peak_of(|| outcomes = runtime.block_on(join_all((0..times).map(one))));
    (peak, outcomes)
}

#[test]
fn a_query_allocates_no_more_than_its_limit() {
    let source = Generated::new(3_000);
    let refused = Err(Limit::Memory);
    for (text, expected) in [
        ("SELECT * FROM numbers", Ok(40_000)),
        ("SELECT v FROM numbers ORDER BY time DESC LIMIT 3000", Ok(3_000)),
        ("SELECT * FROM texts", Ok(4_000)),
        ("SELECT median(v) FROM numbers", Ok(1)),
        ("SELECT median(v), mode(v) FROM numbers", refused),
        ("SELECT distinct(v) FROM numbers WHERE time < 80s", refused),
        ("SELECT distinct(v) FROM texts", refused),
        ("SELECT percentile(v, 90), host FROM numbers", refused),
        ("SELECT top(v, 1) FROM numbers WHERE time < 20s GROUP BY time(1s), host", Ok(4_000)),
        ("SELECT top(v, 30000) FROM numbers", refused),
        ("SELECT mean(v) FROM many GROUP BY *", Ok(3_000)),
        ("SELECT v INTO copy FROM numbers GROUP BY *", Ok(1)),
        ("SELECT v INTO copy FROM texts GROUP BY *", Ok(1)),
        ("SELECT v FROM (SELECT v FROM numbers GROUP BY host)", refused),
        ("SELECT mean(v) FROM numbers WHERE time < 2s GROUP BY time(10u) fill(linear)", refused),
        ("SHOW SERIES FROM many", Ok(3_000)),
        ("SHOW TAG VALUES FROM many WITH KEY = host", Ok(3_000)),
    ] {
        let (peak, outcomes) = run(&source, MOST, text, 1);
        assert!(peak <= MOST, "{text}: {peak} bytes");
        assert_eq!(outcomes, [expected], "{text}");
    }
}

#[test]
fn a_wave_of_large_queries_is_answered_within_the_total() {
    let source = Generated::new(0);
    for (text, rows) in [
        ("SELECT median(v) FROM numbers", 1),
        ("SELECT * FROM texts", 4_000),
        ("SELECT v INTO copy FROM texts GROUP BY *", 1),
    ] {
        let (peak, outcomes) = run(&source, MOST, text, 6);
        assert!(peak <= MOST / 3 * 4, "{text}: {peak} bytes");
        assert_eq!(outcomes, [Ok(rows); 6], "{text}");
    }
}

#[test]
fn slices_are_as_large_as_memory_allows_and_select_only_their_own_series() {
    let source = Generated::new(10_000);
    for order in ["", " ORDER BY time DESC"] {
        let text = format!("SELECT mean(v) FROM many GROUP BY *{order}");
        assert_eq!(run(&source, 3 << 20, &text, 1).1, [Ok(10_000)]);
        let reads = source.reads.swap(0, Relaxed);
        let served = source.served.swap(0, Relaxed);
        let most = if order.is_empty() { 10_500 } else { 16_000 };
        assert!(
            (2..10).contains(&reads) && served < most,
            "{text}: {reads} reads of {served} series"
        );
    }
}

#[test]
fn a_group_that_nodes_have_reduced_takes_little_memory() {
    let source = Generated::new(10_000);
    for call in ["mean", "last"] {
        let text = format!("SELECT {call}(v) FROM many GROUP BY *");
        assert_eq!(run(&source, 9 << 20, &text, 1).1, [Ok(10_000)]);
        assert_eq!(source.reads.swap(0, Relaxed), 1, "{text}");
    }
}

#[test]
fn rows_of_one_instant_are_read_once_even_if_they_take_more_than_a_slice_should() {
    let source = Generated::new(10_000);
    assert_eq!(run(&source, 8 << 20, "SELECT * FROM many", 1).1, [Ok(10_000)]);
    assert_eq!((source.reads.load(Relaxed), source.served.load(Relaxed)), (1, 10_000));
}
