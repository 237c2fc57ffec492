//! Writing the types of an application, the recorder for the `metrics` crate, and the blocking
//! client.

use std::{
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use futures_util::StreamExt;
use metrics::{counter, gauge, histogram, with_local_recorder};
use quorate_client::{
    Client, ClientBuilder, FromRow, Level, Point, Query, ToPoint, blocking,
    error::{Advice, Code},
    recorder::Recorder,
    subscribe::{Event, SubscribeOptions},
    write::LineOptions,
    writer::{Pushed, WriterConfig},
};
use quorate_node::testing;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated},
    load::{EPOCH, batch_of, sample},
    observe::{create_database, export},
};
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, ToPoint, FromRow)]
struct Reading {
    #[point(tag)]
    room: String,
    celsius: f64,
    #[point(time)]
    at: i64,
}

fn reading(n: i64) -> Reading {
    Reading { room: "hall".to_owned(), celsius: n as f64 + 0.5, at: EPOCH + n }
}

/// Runs a test with a client of one simulated node that has the database `db`.
fn with_database(seed: u64, test: impl AsyncFnOnce(&mut Cluster, &Client)) {
    simulated(async {
        let mut cluster = Cluster::simulated(1, seed).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        test(&mut cluster, &client).await;
        cluster.finish().await;
    });
}

/// The stored lines that begin with `prefix`, without their times, in order of series and time.
async fn lines(client: &Client, prefix: &str) -> Vec<String> {
    let text = export(client, "db", None).await.unwrap();
    let lines = text.lines().filter(|line| line.starts_with(prefix));
    lines.map(|line| line.rsplit_once(' ').unwrap().0.to_owned()).collect()
}

fn field(line: &str, name: &str) -> f64 {
    let value = line.split([' ', ',']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    value.unwrap().trim_end_matches('u').parse().unwrap()
}

#[test]
fn a_writer_takes_structs_with_and_without_a_time() {
    #[derive(ToPoint)]
    struct Load {
        one: f64,
    }
    with_database(3601, async |_, client| {
        let writer = client.writer("db", WriterConfig::default());
        assert!(matches!(writer.write(&reading(1)).await, Ok(Pushed::Written(_))));
        writer.push(&reading(2)).await.unwrap().await.unwrap();
        writer.try_push(&Arc::new(reading(3))).unwrap().await.unwrap();
        let stored = export(client, "db", None).await.unwrap();
        let line = |n| format!("reading,room=hall celsius={n}.5 {}\n", EPOCH + n);
        assert_eq!(stored, [1, 2, 3].map(line).concat());

        writer.write(&Load { one: 0.5 }).await.unwrap();
        sleep(INTERVAL).await;
        writer.write(&Load { one: 1.5 }).await.unwrap();
        let query = Query::builder("db").measurement("load").build().unwrap();
        let (_, rows) = client.query(query).await.unwrap().next().await.unwrap().unwrap();
        let apart = Duration::from_nanos((rows.times[1] - rows.times[0]) as u64);
        assert_eq!(apart.as_secs(), INTERVAL.as_secs(), "each has the time of its call");

        let error = writer.write(&Load { one: f64::NAN }).await.unwrap_err();
        assert_eq!((error.code, error.retryable()), (Code::Invalid, false));
        assert_eq!(&*error.detail, "the value of field \"one\" is not a finite number");
        assert_eq!(error.advice(), [Advice::Other("leave the field out".to_owned())]);
        assert_eq!((writer.stats().pushed, writer.stats().invalid), (5, 1));
    });
}

/// Released programs rely on deref coercion to `&Point`.
#[test]
fn a_writer_takes_a_point_behind_any_pointer() {
    with_database(3602, async |_, client| {
        let writer = client.writer("db", WriterConfig::default());
        let point = |n| Point::builder("m").field("n", n).at(EPOCH + n).unwrap();
        drop(writer.try_push(&Mutex::new(point(1_i64)).lock().unwrap()).unwrap());
        let task = tokio::spawn(async move {
            writer.write(&&point(2)).await.unwrap();
            writer.write(&Arc::new(Box::new(point(3)))).await.unwrap();
            writer.finish().await.unwrap();
        });
        task.await.unwrap();
        assert_eq!(lines(client, "m").await, ["m n=1i", "m n=2i", "m n=3i"]);
    });
}

#[test]
fn a_subscription_is_a_stream_that_ends_with_its_client() {
    with_database(3603, async |cluster, client| {
        let follower = cluster.client().await;
        let options = SubscribeOptions::default().measurement("reading").buffer_bytes(1 << 20);
        let events = follower.subscribe_with("db", None, options).await.unwrap();
        let batches = events.map(|event| matches!(event, Ok(Event::Batch(_))));
        let batches = tokio::spawn(batches.collect::<Vec<_>>());
        let config = WriterConfig::default().consistency(Level::All);
        let writer = client.writer("db", config);
        for n in 0..3 {
            writer.write(&reading(n)).await.unwrap();
            sleep(INTERVAL).await;
        }
        follower.close().await;
        assert_eq!(batches.await.unwrap(), [true; 3]);
    });
}

#[test]
fn a_recorder_reports_at_each_interval_and_when_its_client_closes() {
    with_database(3604, async |cluster, reader| {
        let client = cluster.client().await;
        let recorder = Recorder::builder().tag("host", "a").tag("zone", "z").build();
        recorder.report_every(INTERVAL, &client.writer("db", WriterConfig::default()));
        with_local_recorder(&recorder, || {
            counter!("orders", "zone" => "own").increment(2);
            // An empty label is no tag, so this is the same series.
            counter!("orders", "zone" => "own", "coupon" => "").increment(1);
            gauge!("queue").set(4.5);
            gauge!("undefined").set(f64::NAN);
            for n in 1..=1_000 {
                histogram!("wait").record(n);
            }
            histogram!("wait").record(f64::INFINITY);
        });
        sleep(INTERVAL * 5 / 2).await;
        with_local_recorder(&recorder, || {
            counter!("orders", "zone" => "own").increment(4);
            gauge!("queue").decrement(1);
            histogram!("wait").record(7);
        });
        assert!(client.close().await);

        let orders = [3, 3, 7].map(|n| format!("orders,host=a,zone=own counter={n}u"));
        assert_eq!(lines(reader, "orders").await, orders);
        let queue = [4.5, 4.5, 3.5].map(|n| format!("queue,host=a,zone=z gauge={n}"));
        assert_eq!(lines(reader, "queue").await, queue);
        let waits = lines(reader, "wait").await;
        let [many, one] = &waits[..] else { panic!("an idle interval has no point: {waits:?}") };
        let exact = ["count", "sum", "min", "max"].map(|name| field(many, name));
        assert_eq!(exact, [1_000.0, 500_500.0, 1.0, 1_000.0]);
        for (name, value) in [("p50", 500.0), ("p90", 900.0), ("p99", 990.0), ("p999", 999.0)] {
            assert!((field(many, name) / value - 1.0).abs() < 0.011, "{name} of {many}");
        }
        assert_eq!(["count", "p50", "p999"].map(|name| field(one, name)), [1.0, 7.0, 7.0]);
        assert_eq!(lines(reader, "").await.len(), 8, "nothing else was written or lost");
    });
}

#[test]
fn a_recorder_counts_what_it_refuses_or_loses_and_writes_the_rest() {
    with_database(3605, async |_, client| {
        let writer = client.writer("db", WriterConfig::default());
        let recorder = Recorder::builder().max_series(4).build();
        with_local_recorder(&recorder, || {
            counter!("bad", "text" => "two\nlines").increment(1);
            for n in [1e-8, 1e300, -1e300, 0.0] {
                histogram!("wide").record(n);
            }
            for user in 0..100 {
                counter!("visits", "user" => user.to_string()).increment(1);
            }
        });
        let error = recorder.report(&writer).await.unwrap_err();
        assert!(error.to_string().contains("\"bad\": a tag value"), "{error}");
        with_local_recorder(&recorder, || histogram!("wide").record(1));
        recorder.report(&writer).await.unwrap_err();

        assert_eq!(lines(client, "visits").await.len(), 2 * 2, "two series in two reports");
        let wide = lines(client, "wide").await;
        assert_eq!(wide.iter().map(|line| field(line, "count")).collect::<Vec<_>>(), [4.0, 1.0]);
        let own = [
            "quorate_recorder_lost_points_total counter=1u",
            "quorate_recorder_refused_total counter=98u",
            "quorate_recorder_refused_total counter=98u",
        ];
        assert_eq!(lines(client, "quorate_recorder").await, own);
    });
}

#[test]
fn the_metrics_of_the_client_itself_do_not_make_reports_grow() {
    let recorder = Recorder::builder().build();
    // The whole simulated cluster runs on this thread.
    let _guard = metrics::set_default_local_recorder(&recorder);
    with_database(3606, async |_, client| {
        let writer = client.writer("db", WriterConfig::default());
        recorder.report_every(INTERVAL, &writer);
        sleep(INTERVAL * 13 / 2).await;
        writer.finish().await.unwrap();
        let pushed = lines(client, "quorate_client_writer_points_total").await;
        assert_eq!(pushed.len(), 6, "the first report creates the series; the close adds a report");
        let totals: Vec<f64> = pushed.iter().map(|line| field(line, "counter")).collect();
        let sizes: Vec<f64> = totals.windows(2).map(|two| two[1] - two[0]).collect();
        assert!(sizes[4] <= sizes[1] * 1.2, "{sizes:?}");
        let all = writer.stats().pushed;
        sleep(INTERVAL * 3).await;
        assert_eq!(writer.stats().pushed, all);
        assert_eq!(lines(client, "quorate_recorder").await, [""; 0]);
    });
}

fn builder(cluster: &testing::Cluster) -> ClientBuilder {
    Client::builder().seeds(cluster.seeds()).credentials(cluster.credentials())
}

/// Uses each kind of call, and drops a client whose writer and recorder still hold points.
fn use_blocking_client(builder: &ClientBuilder, database: &str) {
    let client = blocking::Client::connect(builder.clone()).unwrap();
    client.create_database(database).unwrap();
    let mut events = client.subscribe_with(database, None, SubscribeOptions::default()).unwrap();
    let text = format!("reading,room=hall celsius=0.5 {EPOCH}\nno fields");
    let written = client.write_lines(database, text, &LineOptions::default()).unwrap();
    assert_eq!(written.rejected.len(), 1);
    client.converged(&written.receipt, INTERVAL).unwrap();
    assert!(matches!(events.next(), Some(Ok(Event::Batch(_)))));

    let lazy = blocking::Client::connect_lazy(builder.clone()).unwrap();
    let writer = lazy.writer(database, WriterConfig::default());
    drop(lazy);
    assert!(matches!(writer.write(&reading(1)), Ok(Pushed::Written(_))));
    let recorder = Recorder::builder().build();
    recorder.report_every(INTERVAL * 100, writer.as_async());
    with_local_recorder(&recorder, || counter!("runs").increment(1));
    // More calls than Tokio's cooperative budget allows a task without yielding.
    for n in 2..500 {
        drop(writer.push(&reading(n)).unwrap());
    }
    drop(writer);

    let query = || Query::builder(database).measurement("reading").build().unwrap();
    let read = client.query_as::<Reading>(query()).unwrap().collect::<Result<Vec<_>, _>>();
    assert_eq!(read.unwrap(), (0..500).map(reading).collect::<Vec<_>>());
    let all = client.query(Query::all(database)).unwrap();
    assert_eq!(all.map(|series| series.unwrap().1.len()).collect::<Vec<_>>(), [500, 1]);
    let mut windows = client.aggregate_every(query(), Duration::ZERO).unwrap();
    assert_eq!(windows.next().unwrap().unwrap().fields[0].windows[0].1.count, 500);

    let other = format!("{database}-later");
    let batch = batch_of(&[sample(0, 0)]);
    let failed = client.write(&other, &batch, client.options()).unwrap_err();
    client.create_database(&other).unwrap();
    assert_eq!(client.resend(&other, &batch, &failed, client.options()).unwrap().rows(), 1);
    assert_eq!(client.cannot_write(Level::Quorum), None);

    assert!(client.close());
    assert_eq!(client.cannot_write(Level::Quorum).as_deref(), Some("the client is closed"));
    assert!(events.all(|event| event.is_ok()), "the subscription ends with the client");
    assert!(client.query(query()).and_then(|mut rows| rows.next().transpose()).is_err());
}

#[test]
fn a_blocking_client_works_without_a_runtime_and_inside_any() {
    real(async {
        let cluster = testing::start(1).await.unwrap();
        let builder = builder(&cluster);
        let inside_a_task = |database: &'static str| {
            let builder = builder.clone();
            async move { tokio::spawn(async move { use_blocking_client(&builder, database) }).await }
        };
        inside_a_task("threads").await.unwrap();
        let single = inside_a_task("single");
        thread::scope(|scope| {
            scope.spawn(|| use_blocking_client(&builder, "none"));
            // This runtime has one thread, no timers and no sockets.
            let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
            scope.spawn(move || runtime().block_on(single).unwrap());
        });
    });
}

#[test]
fn values_without_a_time_do_not_overwrite_each_other_within_one_step_of_the_clock() {
    #[derive(ToPoint)]
    struct Request {
        number: i64,
    }

    simulated(async {
        let mut cluster = Cluster::simulated(1, 12_004).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;

        // The simulated clock stands still until this task waits.
        let writers = [(); 2].map(|()| client.writer("db", client.writer_config()));
        for (number, writer) in (0..100).zip(writers.iter().cycle()) {
            drop(writer.try_push(&Request { number }).unwrap());
        }
        for writer in writers {
            writer.finish().await.unwrap();
        }

        assert_eq!(export(&client, "db", None).await.unwrap().lines().count(), 100);
        cluster.finish().await;
    });
}
