//! Long conditions select the right series, in requests that nodes accept, and read little else.

use std::{
    future::ready,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use quorate_client::{Batch, Level, Point};
use quorate_protocol::point::Value;

use super::*;
use crate::{Bound, Chunk, Context, Engine, Limits, Memory, parse};

const HOSTS: usize = 3_600;

/// Whether a condition selects the host with this number.
type IsWanted = fn(usize) -> bool;

/// A source that refuses what the client refuses, and counts what it returns.
#[derive(Clone)]
struct Strict {
    memory: Arc<Memory>,
    /// Lists begin after this name. `None` for a source that cannot continue a list.
    after: Option<Bytes>,
    keys: Arc<AtomicUsize>,
    series: Arc<AtomicUsize>,
    /// The requests for windows.
    reads: Arc<AtomicUsize>,
}

fn counted<T: 'static>(items: Items<T>, count: &Arc<AtomicUsize>) -> Items<T> {
    let count = Arc::clone(count);
    items.inspect(move |_| _ = count.fetch_add(1, Relaxed)).boxed()
}

impl Source for Strict {
    forward!(|wrapper| &*wrapper.memory => map, confirm, write);

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        query.check().unwrap();
        let pushdown = pushdown.by_series(&query);
        if pushdown != Pushdown::Rows {
            self.reads.fetch_add(1, Relaxed);
        }
        counted(self.memory.read(query, pushdown), &self.series)
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        query.check().unwrap();
        let after = self.after.clone();
        let limit = query.limit.unwrap_or(usize::MAX);
        let all = self.memory.list(Query { limit: None, ..query }, listed);
        let later = all.try_filter(move |name| ready(Some(name) > after.as_ref()));
        counted(later.take(limit).boxed(), &self.keys)
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        self.after.as_ref()?;
        Some(Arc::new(Self { after: Some(name), ..self.clone() }))
    }
}

/// A name that needs escapes in a key and in a pattern, and is long enough that 300 do not fit into
/// a request.
fn host(number: usize) -> String {
    format!("web {number:04}.{}", "x".repeat(200))
}

/// Each host has one point whose value is its number. A third of them have no `dc`, so keys do not
/// ascend with hosts.
async fn source() -> Arc<Strict> {
    let mut batch = Batch::new();
    for number in 0..HOSTS {
        let mut point = Point::builder("m").tag("host", host(number));
        if number % 3 > 0 {
            point = point.tag("dc", (number % 3).to_string());
        }
        batch.push(&point.field("v", number as i64).at(number as i64).unwrap());
    }
    let memory = Arc::new(Memory::new("db", &["autogen"]));
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Arc::new(Strict {
        memory,
        after: None,
        keys: Arc::default(),
        series: Arc::default(),
        reads: Arc::default(),
    })
}

/// The last column of an answer, and how many series were read for it.
async fn ask(source: &Arc<Strict>, text: &str) -> (Vec<Value>, usize) {
    ask_within(source, Limits::default(), text).await
}

async fn ask_within(source: &Arc<Strict>, limits: Limits, text: &str) -> (Vec<Value>, usize) {
    let engine = Engine::over(Arc::clone(source) as _, limits);
    let context = Context { database: Some("db".into()), ..Context::default() };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let chunks: Vec<Chunk> = engine.run(&statement, &context).try_collect().await.unwrap();
    let values = chunks.iter().flat_map(|chunk| {
        (0..chunk.len()).map(|row| chunk.columns.last().unwrap().value(row).unwrap())
    });
    (values.collect(), source.series.swap(0, Relaxed))
}

fn joined(numbers: &[usize], separator: &str, term: impl Fn(usize) -> String) -> String {
    numbers.iter().map(|number| term(*number)).collect::<Vec<_>>().join(separator)
}

fn escaped(number: usize) -> String {
    host(number).replace('.', r"\.")
}

#[tokio::test]
#[ignore = "slow"]
async fn a_long_list_reads_only_its_series() {
    let source = source().await;
    let few: Vec<_> = (0..HOSTS).step_by(11).collect();
    let list = joined(&few, "|", escaped);
    let equal = |number| format!("host = '{}'", host(number));
    let pair = |number| format!("(dc = '1' AND {})", equal(number));

    let cases: [(String, IsWanted); 5] = [
        (joined(&few, " OR ", equal), |_| true),
        (format!("host =~ /^({list})$/ AND dc != '2' AND v > 100"), |number| {
            number % 3 != 2 && number > 100
        }),
        (format!("host =~ /{list}/"), |_| true),
        (
            format!(
                "({}) OR ({})",
                joined(&few[..9], " OR ", equal),
                joined(&few[9..], " OR ", pair)
            ),
            |number| number < 99 || number % 3 == 1,
        ),
        (format!("host =~ /^({list})$/ AND host =~ /^({})$/", list.replace("web", "db")), |_| {
            false
        }),
    ];

    for (case, (condition, holds)) in cases.into_iter().enumerate() {
        let wanted: Vec<_> = few
            .iter()
            .filter(|number| holds(**number))
            .map(|number| Value::Integer(*number as i64))
            .collect();
        let (values, read) = ask(&source, &format!("SELECT v FROM m WHERE {condition}")).await;
        assert_eq!(values, wanted, "{case}");
        assert!(read <= 2 * wanted.len(), "{case} read {read} series");
    }

    source.keys.store(0, Relaxed);
    let (count, _) =
        ask(&source, &format!("SELECT count(v) FROM m WHERE host =~ /^({list})$/")).await;
    assert_eq!(count, [Value::Integer(few.len() as i64)]);
    assert!(source.keys.load(Relaxed) < HOSTS * 2 / 3);
}

#[tokio::test]
async fn long_lists_exclude_and_work_in_show_and_beside_fields() {
    let source = source().await;
    let few: Vec<_> = (0..HOSTS).step_by(11).collect();
    let list = joined(&few, "|", escaped);
    let unequal = joined(&few, " AND ", |number| format!("host != '{}'", host(number)));
    for (text, count) in [
        (format!("SELECT count(v) FROM m WHERE {unequal}"), HOSTS - few.len()),
        (format!("SELECT count(v) FROM m WHERE host =~ /^({list})$/ OR v = 1"), few.len() + 1),
        (format!("SHOW SERIES EXACT CARDINALITY WHERE host !~ /^({list})$/"), HOSTS - few.len()),
    ] {
        assert_eq!(ask(&source, &text).await.0, [Value::Integer(count as i64)], "{}", &text[..50]);
    }
    let text =
        format!("SHOW TAG VALUES FROM /^(m|{list})$/ WITH KEY = host WHERE host =~ /^({list})$/");
    let hosts: Vec<_> = few.iter().map(|number| Value::String(host(*number).into())).collect();
    assert_eq!(ask(&source, &text).await, (hosts, 0));
}

#[tokio::test]
async fn a_list_of_many_parts_lists_no_other_keys() {
    let plain = source().await;
    let source = Arc::new(Strict { after: Some(Bytes::new()), ..Strict::clone(&plain) });
    let (all, _) = ask(&source, "SHOW SERIES FROM m WHERE host =~ /[02468][.]/").await;
    let even: Vec<_> = (0..HOSTS).step_by(2).collect();
    let list = format!("FROM m WHERE host =~ /^({})$/", joined(&even, "|", escaped));
    source.keys.store(0, Relaxed);
    let (sum, read) = ask(&source, &format!("SELECT sum(v) {list}")).await;
    assert_eq!(sum, [Value::Integer(even.iter().sum::<usize>() as i64)]);
    assert_eq!((read, source.keys.load(Relaxed)), (even.len(), 0));
    // An eighth of this memory is too little for the keys, so each part needs a further request.
    let little = Limits { memory_bytes: 3 << 20, ..Limits::default() };
    let text = format!("SHOW SERIES {list}");
    assert!(ask_within(&source, little.clone(), &text).await.0 == all);
    assert_eq!(source.keys.swap(0, Relaxed), even.len());
    assert!(ask_within(&plain, little, &text).await.0 == all);
    assert!(plain.keys.load(Relaxed) > even.len());
}

#[tokio::test]
async fn portions_of_many_groups_do_not_each_send_the_whole_list() {
    let source = source().await;
    let most: Vec<_> = (0..HOSTS).filter(|number| number % 4 > 0).collect();
    let list = joined(&most, "|", escaped);
    // The list has 36 parts, and the names of 300 groups need four or five portions.
    for (groups, reads) in [(20, 30..40), (300, 4..50)] {
        let text = format!(
            "SELECT sum(v) FROM m WHERE host =~ /^({list})$/ GROUP BY host SLIMIT {groups}"
        );
        let sums: Vec<_> =
            most[..groups].iter().map(|number| Value::Integer(*number as i64)).collect();
        assert_eq!(ask(&source, &text).await, (sums, groups));
        let made = source.reads.swap(0, Relaxed);
        assert!(reads.contains(&made), "{groups}: {made}");
    }
}
