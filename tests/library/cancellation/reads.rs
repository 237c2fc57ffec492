//! Every kind of read may be cancelled at any point, or run out of time. A cancelled `next` loses
//! and doubles nothing, and a read that has ended early leaves nothing held in the client, the
//! engine or the nodes.

use std::{cell::Cell, pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, stream::BoxStream};
use quorate_client::{
    Client, Error, Level, Query, WriteOptions,
    admin::DeleteQuery,
    error::Code,
    read::{Grid, Grouping, Listed, ReadOptions, Row, StoredRows},
    subscribe::Event,
    write::LineOptions,
};
use quorate_influxql::{Engine, InfluxQl, Limits, Memory};
use quorate_protocol::id::NodeId;
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, host},
    dice::Dice,
    gauges::Gauges,
    limit::{simulated, soak_or},
    load::{EPOCH, batch_of, sample},
    observe::{create_database, wait_until},
};
use tokio::time::{Instant, sleep};

use super::{GivenUp, SECOND, holds_nothing};

const ONE: NodeId = NodeId(1);
const WEEK: i64 = 7 * 24 * 3_600_000_000_000;
const SERIES: i64 = 12;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Stored,
    Columns,
    Rows,
    Newest,
    Windows,
    Reduced,
    Names,
    InfluxQl,
    Preview,
}

const KINDS: [Kind; 9] = [
    Kind::Stored,
    Kind::Columns,
    Kind::Rows,
    Kind::Newest,
    Kind::Windows,
    Kind::Reduced,
    Kind::Names,
    Kind::InfluxQl,
    Kind::Preview,
];

/// A read whose items are text. The adapters keep nothing, so they cannot hide a loss.
enum Read {
    Stream(BoxStream<'static, Result<String, Error>>),
    Stored(Box<StoredRows>),
}

impl Read {
    async fn open(kind: Kind, client: &Client, engine: &Engine) -> Result<Self, Error> {
        Self::open_with(kind, client, engine, ReadOptions::default()).await
    }

    async fn open_with(
        kind: Kind,
        client: &Client,
        engine: &Engine,
        options: ReadOptions,
    ) -> Result<Self, Error> {
        let all = Query::all("db");
        let text = |row: Row| format!("{row:?}");

        Ok(Self::Stream(match kind {
            Kind::Stored => {
                let map = client.map();
                let groups = &map.databases[0].policies[0].groups;
                let group =
                    groups.iter().find(|group| group.start <= EPOCH && EPOCH < group.end).unwrap();
                let rows =
                    client.stored_rows(group.shards[0].id, i64::MIN..i64::MAX, Level::Quorum)?;
                return Ok(Self::Stored(Box::new(rows)));
            }
            Kind::Columns => {
                let rows = client.query_with(all, options).await?;
                rows.map_ok(|(key, rows)| format!("{key:?} {:?}", rows.times)).boxed()
            }
            Kind::Rows => client.query_as::<Row>(all).await?.map_ok(text).boxed(),
            Kind::Newest => {
                let newest = Query { newest_first: true, limit: Some(30), ..all };
                client.query_as::<Row>(newest).await?.map_ok(text).boxed()
            }
            Kind::Windows => {
                let windows = client.aggregate_with(all, Grid::WHOLE, options).await?;
                windows
                    .map_ok(|series| {
                        let (_, window) = &series.fields[0].windows[0];
                        format!("{:?} {}", series.key, window.count)
                    })
                    .boxed()
            }
            Kind::Reduced => {
                let shares = client.reduce_with(
                    all,
                    Grouping::new(Grid::WHOLE, vec!["host".into()]),
                    options,
                );
                shares.await?.map_ok(|(key, _)| format!("{key:?}")).boxed()
            }
            Kind::Names => client
                .list_with(all, Listed::Series, options)
                .await?
                .map_ok(|key| format!("{key:?}"))
                .boxed(),
            Kind::InfluxQl => {
                let mut query =
                    engine.influxql("db", "SELECT n FROM cpu GROUP BY host; SHOW SERIES");
                if let Some(timeout) = client.read_timeout() {
                    query = query.timeout(timeout);
                }
                query.fetch::<Row>().map_ok(text).map_err(Error::from).boxed()
            }
            Kind::Preview => {
                let affected = client.preview_delete(&DeleteQuery::all("db")).await?;
                futures_util::stream::iter([Ok(format!("{affected:?}"))]).boxed()
            }
        }))
    }

    async fn next(&mut self) -> Result<Option<String>, Error> {
        match self {
            Self::Stream(items) => items.try_next().await,
            Self::Stored(rows) => {
                Ok(rows.next().await?.map(|(key, rows)| format!("{key:?} {:?}", rows.times)))
            }
        }
    }
}

async fn read_all(kind: Kind, client: &Client, engine: &Engine) -> Result<Vec<String>, Error> {
    read_all_with(kind, client, engine, ReadOptions::default()).await
}

async fn read_all_with(
    kind: Kind,
    client: &Client,
    engine: &Engine,
    options: ReadOptions,
) -> Result<Vec<String>, Error> {
    let mut read = Read::open_with(kind, client, engine, options).await?;
    let mut items = Vec::new();
    while let Some(item) = read.next().await? {
        items.push(item);
    }
    Ok(items)
}

/// Cancels calls at random points, and counts how often.
struct Impatience {
    dice: Dice,
    cancelled: Cell<usize>,
}

impl Impatience {
    fn new(seed: u64) -> Self {
        Self { dice: Dice::new(seed), cancelled: Cell::new(0) }
    }

    /// Drops `work` after at most so many polls, and then pauses. Returns `None` if it was not done
    /// by then.
    async fn attempt<F: Future>(&self, polls: u64, work: F) -> Option<F::Output> {
        let polls = 1 + self.dice.below(polls) as usize;
        let late = self.dice.below(2) == 0;
        let done = GivenUp::after(polls, late, work).await;
        if done.is_none() {
            self.cancelled.set(self.cancelled.get() + 1);
            sleep(Duration::from_millis(1 + self.dice.below(3))).await;
        }
        done
    }

    /// Reads all items, and cancels every call that waits.
    async fn drain(&self, mut read: Read) -> Vec<String> {
        let mut items = Vec::new();
        loop {
            match self.attempt(1, read.next()).await.map(Result::unwrap) {
                Some(Some(item)) => items.push(item),
                Some(None) => return items,
                None => {}
            }
        }
    }
}

/// A cluster with series in five shard groups, which are enough to be asked for together.
async fn filled(nodes: u32, seed: u64) -> (Cluster, Client, Engine) {
    let mut cluster = Cluster::simulated(nodes.into(), seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", nodes).await;
    let line = |n: i64| format!("cpu,host=h{} n={n}i {}\n", n % SERIES, EPOCH - n / SERIES * WEEK);
    let options = LineOptions::from(&WriteOptions::at(Level::All));
    client
        .write_lines("db", (0..5 * SERIES).map(line).collect::<String>(), &options)
        .await
        .unwrap();
    let engine = Engine::new(client.clone(), Limits::default());
    (cluster, client, engine)
}

#[test]
fn a_cancelled_next_loses_no_item_and_a_dropped_read_leaves_nothing_held() {
    for seed in 0..soak_or(1, 40) {
        simulated(async {
            let (cluster, client, engine) = filled(3, 9_110 + seed).await;
            let impatience = Impatience::new(seed);
            // With the second options, the merge has no task, so it advances only within `next`.
            for options in [ReadOptions::default(), ReadOptions::within(1)] {
                for kind in KINDS {
                    let what = format!("seed {seed}, {kind:?}");
                    let expected =
                        read_all_with(kind, &client, &engine, options.clone()).await.unwrap();
                    assert!(!expected.is_empty(), "{what}");
                    let read =
                        Read::open_with(kind, &client, &engine, options.clone()).await.unwrap();
                    assert_eq!(impatience.drain(read).await, expected, "{what}");

                    for polls in [1, 3, 8] {
                        impatience
                            .attempt(polls, read_all_with(kind, &client, &engine, options.clone()))
                            .await;
                    }
                    let mut begun =
                        Read::open_with(kind, &client, &engine, options.clone()).await.unwrap();
                    begun.next().await.unwrap();
                    drop(begun);

                    holds_nothing(&client, &what).await;
                    assert!(engine.running_queries().is_empty(), "{what}");
                    let is_free = |node: NodeId| cluster.node(node).seated_bytes() == 0;
                    wait_until(&what, async || cluster.ids().into_iter().all(is_free)).await;
                }
            }
            assert!(impatience.cancelled.get() > 2 * KINDS.len(), "{:?}", impatience.cancelled);
            drop((client, engine));
            cluster.finish().await;
        });
    }
}

#[test]
fn a_cancelled_next_does_not_use_up_the_retry_of_an_owner_that_restarts() {
    simulated(async {
        let (mut cluster, client, engine) = filled(1, 9_111).await;
        let expected = read_all(Kind::Stored, &client, &engine).await.unwrap();
        let read = Read::open(Kind::Stored, &client, &engine).await.unwrap();
        cluster.crash(ONE, Keep::Synced);
        cluster.restart(ONE).await;
        assert_eq!(Impatience::new(1).drain(read).await, expected);
        cluster.finish().await;
    });
}

#[test]
fn a_subscription_loses_no_batch_to_a_cancelled_next_and_leaves_no_follower() {
    simulated(async {
        let gauges = Gauges::install();
        let (cluster, client, _engine) = filled(1, 9_112).await;
        let impatience = Impatience::new(2);
        for polls in [1, 2, 4, 8] {
            impatience.attempt(polls, client.subscribe("db", None)).await;
        }

        let mut events = client.subscribe("db", None).await.unwrap();
        for polls in [1, 2, 4] {
            impatience.attempt(polls, events.catch_up(5 * SECOND)).await;
        }
        events.catch_up(5 * SECOND).await.unwrap();

        let points: Vec<_> = (0..20).map(|n| sample(1, n)).collect();
        let writing = async {
            for point in points.chunks(1) {
                client.write("db", &batch_of(point), client.options()).await.unwrap();
                sleep(Duration::from_millis(10)).await;
            }
        };
        let reading = async {
            let mut times = Vec::new();
            while times.len() < points.len() {
                let Some(event) = impatience.attempt(1, events.next()).await else { continue };
                let Some(Ok(Event::Batch(batch))) = event else { panic!("{event:?}") };
                times.extend(batch.series().unwrap().flat_map(|(_, rows)| rows.times));
            }
            times
        };

        let ((), times) = tokio::join!(writing, reading);
        assert_eq!(times, points.iter().map(|point| point.time()).collect::<Vec<_>>());
        assert!(impatience.cancelled.get() > 10 && gauges.sum("quorate_feed_followers") > 0.0);

        drop(events);
        wait_until("no follower", async || gauges.sum("quorate_feed_followers") == 0.0).await;
        cluster.finish().await;
    });
}

#[test]
fn a_cancelled_wait_for_memory_or_for_a_turn_keeps_neither() {
    // Large holders share three quarters of the memory, and the text is too long for the rest.
    const LARGE: usize = 768 << 10;
    simulated(async {
        let limits = Limits { total_memory_bytes: 1 << 20, ..Limits::default() };
        let engine = Engine::over(Arc::new(Memory::new("db", &["autogen"])), limits);
        let governor = engine.governor();
        let impatience = Impatience::new(3);
        let text = format!("SHOW DATABASES{}", " ".repeat(150 << 10));
        let all = governor.budget().reserve(LARGE).await.unwrap();
        let budget = governor.budget();
        let mut held = budget.hold();
        for polls in [1, 2, 4] {
            assert!(impatience.attempt(polls, budget.reserve(LARGE)).await.is_none());
            assert!(impatience.attempt(polls, held.reserve(LARGE)).await.is_none());
            assert!(impatience.attempt(polls, engine.parse(&text, "{}")).await.is_none());
        }
        assert_eq!(held.bytes(), 0);
        drop(all);
        impatience.attempt(1, engine.parse(&text, "{}")).await;
        assert_eq!(engine.parse(&text, "{}").await.unwrap().0.len(), 1);
        wait_until("all memory", async || held.set(LARGE).is_ok()).await;

        let budget = &budget;
        let scheduler = governor.scheduler();
        let step = move |n: u32| async move {
            sleep(Duration::from_millis(5)).await;
            budget.pause().await;
            n
        };
        for polls in [1, 2, 4] {
            impatience.attempt(polls, scheduler.run(step(0))).await;
        }
        let steps = futures_util::stream::iter(0..20).then(step).boxed_local();
        let mut steps = pin!(scheduler.clone().stream(steps));
        let mut seen = Vec::new();
        while seen.len() < 20 {
            seen.extend(impatience.attempt(1, steps.next()).await.map(Option::unwrap));
        }
        assert_eq!(seen, (0..20_u32).collect::<Vec<_>>());
    });
}

#[test]
fn a_read_that_is_late_says_what_it_was_waiting_for() {
    simulated(async {
        let (cluster, client, engine) = filled(1, 9_113).await;
        let patient = client.with_read_timeout(Duration::MAX);
        for kind in KINDS {
            let expected = read_all(kind, &client, &engine).await.unwrap();
            assert_eq!(read_all(kind, &patient, &engine).await.unwrap(), expected, "{kind:?}");
        }

        // The time of the application counts too.
        let slow = client.with_read_timeout(SECOND);
        let mut rows = slow.query_with(Query::all("db"), ReadOptions::within(1)).await.unwrap();
        let mut answer = slow.influxql("db", "SELECT n FROM cpu").fetch::<Row>();
        sleep(2 * SECOND).await;
        let native = rows.next().await.unwrap().unwrap_err();
        for error in [native, answer.next().await.unwrap().unwrap_err().into()] {
            assert!(error.to_string().contains("waiting for the application"), "{error}");
        }
        assert!(rows.next().await.is_none() && answer.next().await.is_none());

        // A read that has finished in time does not fail afterwards.
        let limited = client.with_read_timeout(SECOND);
        let mut query = Query::all("db");
        query.limit = Some(1);
        let mut rows = limited.query(query).await.unwrap();
        let mut answer = limited.influxql("db", "SELECT n FROM cpu LIMIT 1").fetch::<Row>();
        rows.next().await.unwrap().unwrap();
        answer.next().await.unwrap().unwrap();
        sleep(3 * SECOND).await;
        assert!(rows.next().await.is_none() && answer.next().await.is_none());

        cluster.net().partition(cluster.last_client_host(), host(ONE));
        let timeout = Duration::from_millis(40);
        let hurried = client.with_read_timeout(timeout);
        let owner = format!("ms for node {} to answer for", client.map().name_of(ONE));
        for kind in KINDS {
            // This clock is simulated.
            let begun = Instant::now();
            let error = read_all(kind, &hurried, &engine).await.unwrap_err();
            assert!((timeout..2 * timeout).contains(&begun.elapsed()), "{kind:?}: {error}");
            assert_eq!((error.code(), error.retryable()), (Code::DeadlineExceeded, true));
            let text = error.to_string();
            let confirms = kind != Kind::Stored && text.contains("to confirm the cluster map");
            assert!(
                text.contains("timeout of 40ms") && (confirms || text.contains(&owner)),
                "{kind:?}: {text}"
            );
        }
        let error = hurried.influxql("db", "CREATE DATABASE z").execute().await.unwrap_err();
        assert!(error.to_string().contains("for the cluster to carry out"), "{error}");
        assert!(engine.running_queries().is_empty());
        cluster.net().heal_all();
        cluster.finish().await;
    });
}
