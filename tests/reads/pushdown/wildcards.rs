//! Patterns and wildcards stand for what the shards of a statement's range hold, and never cost a
//! series its tag.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture};
use quorate_client::{
    Batch, Client, Level, Query,
    admin::ClusterMap,
    read::{Listed, Reduced},
};
use quorate_influxql::{
    Bound, Chunk, Context, Engine, Error, Limits, parse,
    source::{Items, Pushdown, Source},
};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::create_database,
    ql::{put, ql},
};

/// A range in another shard group than the first seconds of 1970.
const RANGE: &str = "time >= 9000000s AND time < 9000010s";

/// A cluster that counts its reads of values, and gets some lines just before each.
#[derive(Clone)]
struct Watched {
    client: Client,
    arriving: String,
    reads: Arc<Mutex<usize>>,
}

impl Source for Watched {
    fn map(&self) -> Arc<ClusterMap> {
        self.client.map()
    }

    fn confirm(&self, level: Level) -> BoxFuture<'_, Result<(), Error>> {
        self.client.confirm(level)
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        *self.reads.lock().unwrap() += 1;
        let items = Source::read(&self.client, query, pushdown);

        let Self { client, arriving, .. } = self.clone();
        let started = async move {
            if !arriving.is_empty() {
                put(&client, "default", &arriving).await.unwrap();
            }
            items
        };
        started.flatten_stream().boxed()
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        Source::list(&self.client, query, listed)
    }

    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Source::write(&self.client, database, policy, level, batch)
    }
}

/// The rows of a statement during which some lines arrive, and the number of its reads.
async fn watch(client: &Client, text: &str, arriving: &str) -> (Vec<String>, usize) {
    let source =
        Watched { client: client.clone(), arriving: arriving.to_owned(), reads: Arc::default() };
    let engine = Engine::over(Arc::new(source.clone()), Limits::default());
    let context = Context { database: Some("metrics".into()), ..Context::default() };
    let statement = parse(text, &Bound::default()).unwrap().remove(0);
    let chunks: Vec<Chunk> = engine.run(&statement, &context).try_collect().await.expect(text);
    let mut rows = Vec::new();
    for chunk in &chunks {
        for row in 0..chunk.len() {
            let values: Vec<_> = chunk.columns.iter().map(|column| column.value(row)).collect();
            rows.push(format!("{:?} {values:?}", chunk.series));
        }
    }
    let reads = *source.reads.lock().unwrap();
    (rows, reads)
}

#[test]
fn a_tag_key_that_arrives_during_a_statement_merges_no_series() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 7_331).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 3).await;
        let texts = [
            "SELECT sum(v) FROM @ GROUP BY *",
            "SELECT median(v) FROM @ GROUP BY /disk|host/",
            "SELECT sum(v) FROM @ GROUP BY * SLIMIT 1",
            "SELECT last(v) FROM @ WHERE host = 'a' GROUP BY *",
            "SELECT * FROM @",
            "SELECT max(sum) FROM (SELECT sum(v) FROM @ GROUP BY *)",
            "SELECT sum(v) INTO total FROM @ WHERE time >= 0 AND time < 9s GROUP BY time(9s), *",
        ];
        for (n, text) in texts.into_iter().enumerate() {
            let text = text.replace('@', &format!("m{n}"));
            put(&client, "default", &format!("m{n},host=a v=1 1")).await.unwrap();
            let (before, _) = watch(&client, &text, "").await;
            let arriving = format!("m{n},disk=x,host=a v=2 2\nm{n},disk=y v=4 2");
            assert_eq!(watch(&client, &text, &arriving).await.0, before, "{text}");
            assert_ne!(watch(&client, &text, "").await.0, before, "{text}");
        }
        assert_eq!(ql(&client, "SELECT sum(sum) FROM total").await, "0 7.0");
        cluster.finish().await;
    });
}

#[test]
fn a_pattern_reads_only_the_measurements_of_its_range() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7_332).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let old: String = (0..1_200).map(|n| format!("job{n},old=a v=1,gone=1 1\n")).collect();
        put(&client, "default", &old).await.unwrap();
        put(&client, "default", "job\\ a,host=a v=2i 9000000\njob_b v=3i 9000000").await.unwrap();
        let text = format!("SELECT sum(*) FROM /^job/ WHERE {RANGE} GROUP BY *");
        assert_eq!(watch(&client, &text, "").await.1, 2);
        assert_eq!(ql(&client, &text).await, "a 9000000 2\n 9000000 3");

        // These shards hold more than a first list has, and far more than the second pattern
        // matches.
        for (pattern, count) in [("job", 1_200), ("99", 21)] {
            let text = format!("SELECT v FROM /{pattern}/ WHERE time >= 0 AND time < 9s");
            assert_eq!(ql(&client, &text).await.lines().count(), count, "{text}");
        }
        // The only points lie in the window before the range.
        let text = "SELECT difference(sum(v)) FROM /^job1/ WHERE time >= 50d AND time < 100d GROUP BY time(50d) fill(0)";
        assert_eq!(ql(&client, text).await.matches("-1.0").count(), 311);

        // The target has floats from the measurements of other times.
        put(&client, "default", "total max=1 1").await.unwrap();
        ql(&client, &format!("SELECT max(v) INTO total FROM /job/ WHERE {RANGE} GROUP BY *")).await;
        assert_eq!(ql(&client, "SELECT sum(max) FROM total").await, "0 6.0");
        cluster.finish().await;
    });
}

#[test]
fn a_wildcard_of_a_wide_measurement_has_only_the_fields_of_its_range() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7_333).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let old = (0..1_100).map(|n| format!("f{n}=1")).collect::<Vec<_>>().join(",");
        let lines = format!("m {old} 1\nm,host=a f7=2,s=\"x\" 9000000\nm,host=b f8=3 9000001");
        put(&client, "default", &lines).await.unwrap();
        for (columns, condition, expected) in [
            ("*", "", "9000000 2.0 - a x\n9000001 - 3.0 b -"),
            ("sum(/f/), sum(f9)", "", "9000000 2.0 3.0 -"),
            ("*", "AND host = 'b' AND f8 > 0", "9000001 3.0 b"),
            ("*", "AND host = 'c'", ""),
            ("sum(*)", "AND host = 'c'", ""),
            // A field without values does not become a missing tag.
            ("*", "AND f9 != 'x'", ""),
        ] {
            let text = format!("SELECT {columns} FROM m WHERE {RANGE} {condition}");
            assert_eq!(ql(&client, &text).await, expected, "{text}");
        }
        // Several selectors have the time at which the range begins, although only one of them
        // finds a value.
        let text = format!("SELECT last(*) FROM m WHERE {RANGE} AND host = 'b'");
        let last = ql(&client, &text).await;
        assert!(last.starts_with("9000000 ") && last.contains(" 3.0 "), "{last}");
        cluster.finish().await;
    });
}

#[test]
fn a_list_of_many_pages_has_every_measurement_and_tag_key() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 7_334).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        create_database(&client, "metrics", 1).await;
        // These names sort differently in the index and with their tag keys, and the index
        // truncates the last.
        let long = "x".repeat(200);
        let ends = ["", "!", "+a", "\\ a", "-", long.as_str()];
        let names: Vec<_> = (0..1_800).map(|n| format!("m{}{}", n / 6, ends[n % 6])).collect();
        let lines: String = names.iter().map(|name| format!("{name},t=a v=1 1\n")).collect();
        put(&client, "default", &lines).await.unwrap();
        cluster.node(ids[0]).fold().await;
        let (small, _) = client.within(&Query::all("metrics"), 1).unwrap();
        for (listed, end) in [(Listed::Measurements, ""), (Listed::TagKeys, ",t")] {
            let mut expected: Vec<_> =
                names.iter().map(|name| Bytes::from(format!("{name}{end}"))).collect();
            expected.sort();
            let found: Vec<Bytes> =
                small.list(Query::all("metrics"), listed).try_collect().await.unwrap();
            assert!(found == expected, "{} of {}", found.len(), expected.len());
        }
        cluster.finish().await;
    });
}
