//! The file loader as a library, used as an application would use it.

use std::{
    fs,
    io::Write,
    pin::pin,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use quorate_client::{
    Query,
    write::{LineOptions, MAX_CALL_ROWS},
};
use quorate_loader::{
    CsvOptions, Error, Event, Format, Interrupter, LoadOptions, Loader, Precision, Source,
};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::real,
    net::Link,
    observe::{create_database, export, wait_until},
};
use tokio::time::timeout;

/// The cluster lives in real time, because the loader reads on threads that a paused clock would
/// not wait for.
#[test]
fn an_application_interrupts_a_load_of_csv_and_resumes_it() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        let directory = tempfile::tempdir().unwrap();
        let [file, state, rejects] =
            ["rooms.csv", "state", "rejects.csv"].map(|name| directory.path().join(name));
        let row = |n| if n == 150 { "never,1,0\n".to_owned() } else { format!("{n},1,{n}.5\n") };
        let rows: String = (0..200).map(row).collect();
        fs::write(&file, format!("time,floor,temp\n{rows}")).unwrap();

        // The first progress of the first run interrupts it. The loader is never more than 16
        // batches ahead of its progress.
        let interrupter = Arc::new(Mutex::new(None::<Interrupter>));
        let resumed = Arc::new(OnceLock::new());
        let rejected = Arc::new(OnceLock::new());
        let seen = (Arc::clone(&interrupter), Arc::clone(&resumed), Arc::clone(&rejected));
        let options = LoadOptions::new("rooms")
            .csv(CsvOptions::new().measurement("room").tags(["floor"]))
            .precision(Precision::Seconds)
            .batch(2)
            .state(&state)
            .rejects(&rejects)
            .on_event(move |event| match event {
                Event::Progress(_) => {
                    seen.0.lock().unwrap().take().iter().for_each(Interrupter::interrupt)
                }
                Event::Resumed { line, points } => seen.1.set((line, points)).unwrap(),
                Event::Rejected(line) => seen.2.set((line.line, line.text.to_vec())).unwrap(),
                other => panic!("{other:?}"),
            });
        let open = || Loader::open(Source::file(&file), &options);

        let missing = open().unwrap().load(&client).await.unwrap_err();
        assert!(matches!(missing.cause, Error::DatabaseNotFound(_)), "{missing}");
        fs::remove_file(&state).unwrap();
        client.admin().create_database("rooms").await.unwrap();

        let loader = open().unwrap();
        assert!(matches!(open(), Err(Error::StateInUse(_))));
        *interrupter.lock().unwrap() = Some(loader.interrupter());
        let first = loader.load(&client).await.unwrap_err();
        let Error::Interrupted { line } = first.cause else { panic!("{first}") };
        assert_eq!(first.report.tally.points, line - 2, "every row before that line is written");

        // The future is `Send`, so an application can spawn it.
        let loader = open().unwrap();
        let clone = client.clone();
        let report = tokio::spawn(async move { loader.load(&clone).await }).await.unwrap().unwrap();
        assert_eq!(resumed.get(), Some(&(line, line - 2)));
        assert_eq!((report.tally.points, report.tally.rejected), (199, 1));
        assert_eq!(rejected.get(), Some(&(152, b"never,1,0".to_vec())));
        assert!(fs::read_to_string(&rejects).unwrap().ends_with("\nnever,1,0\n"));
        assert_eq!(open().unwrap().finished().unwrap().tally, report.tally);

        let query = Query::builder("rooms").measurement("room").build().unwrap();
        let mut stream = client.query(query).await.unwrap();
        let mut times = Vec::new();
        while let Some(series) = stream.next().await {
            times.extend(series.unwrap().1.times);
        }
        let expected: Vec<i64> =
            (0..200).filter(|n| *n != 150).map(|n| n * 1_000_000_000).collect();
        assert_eq!(times, expected);
        client.close().await;
        cluster.finish().await;
    });
}

#[test]
fn an_export_creates_its_policies_and_keeps_their_points_apart() {
    const EXPORT: &str = "\
# DDL
CREATE DATABASE plant WITH NAME year
CREATE DATABASE plant WITH NAME autogen
# DML
# CONTEXT-DATABASE:plant
# CONTEXT-RETENTION-POLICY:year
pump flow=1 1
# CONTEXT-DATABASE:plant
# CONTEXT-RETENTION-POLICY:autogen
pump flow=2 1
pump flow=3 2
";

    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;

        // The second load finds the database and its policies.
        for lines in [100, 2] {
            let options = LoadOptions::new("copy").create().batch(lines);
            let loader = Loader::open(Source::reader("x", EXPORT.as_bytes()), &options).unwrap();
            let report = loader.load(&client).await.unwrap();
            assert_eq!((report.tally.points, report.next_line), (3, 12));
        }

        let map = client.map();
        let default = map.database_named("copy").unwrap().policy_named(None).unwrap();
        assert_eq!((default.name.as_str(), default.replication), ("autogen", 3));
        for (policy, count) in [("year", 1), ("autogen", 2)] {
            let query = Query::builder("copy").policy(policy).build().unwrap();
            let series = client.aggregate(query, 0).await.unwrap().next().await.unwrap().unwrap();
            assert_eq!(series.fields[0].windows[0].1.count, count, "{policy}");
        }
    });
}

#[test]
fn a_column_that_may_be_a_tag_stops_the_load_while_the_tags_cannot_be_read() {
    real(async {
        let mut cluster = Cluster::real(3).await;
        let client = cluster.client().await;
        let lines = Source::reader("lines", &b"room,floor=1 temp=1 1700000000000000000\n"[..]);
        let first = Loader::open(lines, &LoadOptions::new("rooms").create()).unwrap();
        first.load(&client).await.unwrap();
        for id in cluster.ids().into_iter().skip(1) {
            cluster.stop(id).await;
        }

        let rows = Source::reader("rows", &b"time,floor,temp\n2023-11-14T22:13:21Z,1,2\n"[..]);
        let options = LoadOptions::new("rooms")
            .format(Format::Csv)
            .csv(CsvOptions::new().measurement("room"))
            .timeout(Duration::from_millis(500))
            .retry(Duration::ZERO);
        let failure = Loader::open(rows, &options).unwrap().load(&client).await.unwrap_err();
        let text = failure.cause.to_string();
        assert!(text.starts_with(r#"the column "floor" may be a tag"#), "{text}");
        cluster.finish().await;
    });
}

#[test]
fn a_stream_goes_on_writing_to_the_shards_that_are_up() {
    real(async {
        let mut cluster = Cluster::real(3).await;
        let client = cluster.client().await;
        create_database(&client, "metrics", 1).await;
        let readings =
            |time: u32| -> String { (0..30).map(|id| format!("m,id={id} v=1 {time}\n")).collect() };
        client.write_lines("metrics", readings(0), &LineOptions::default()).await.unwrap();
        let points = async |node| export(&client, "metrics", node).await.unwrap().lines().count();
        let share = points(Some(NodeId(1))).await;
        assert!(share > 0 && points(Some(NodeId(3))).await > 0);

        cluster.stop(NodeId(3)).await;
        let (reader, mut writer) = std::io::pipe().unwrap();
        let options = LoadOptions::new("metrics").precision(Precision::Nanoseconds).batch(30);
        let loader = Loader::open(Source::reader("pipe", reader), &options).unwrap();
        let clone = client.clone();
        let load = tokio::spawn(async move { loader.load(&clone).await });

        writer.write_all((1..=40).map(readings).collect::<String>().as_bytes()).unwrap();
        wait_until("the readings", async || points(Some(NodeId(1))).await == 41 * share).await;

        cluster.restart(NodeId(3)).await;
        drop(writer);
        assert_eq!(load.await.unwrap().unwrap().tally.points, 40 * 30);
        assert_eq!(points(None).await, 41 * 30);
        cluster.finish().await;
    });
}

#[test]
fn a_load_over_a_long_link_keeps_more_than_four_batches_in_flight() {
    real(async {
        let mut cluster = Cluster::simulated(1, 1).await;
        let client = cluster.client().await;
        client.admin().create_database("far").await.unwrap();
        cluster.net().set_link(Link { latency: Duration::from_millis(50), ..Link::default() });
        let file = tempfile::NamedTempFile::new().unwrap();
        // Smaller batches would share their requests.
        let rows = u32::try_from(MAX_CALL_ROWS).unwrap() + 1;
        fs::write(&file, (0..200 * rows).map(|n| format!("m v=1 {n}\n")).collect::<String>())
            .unwrap();
        let loader = Loader::open(Source::file(file.path()), &LoadOptions::new("far").batch(rows));
        let mut load = pin!(loader.unwrap().load(&client));
        let mut most = 0;
        while timeout(Duration::from_millis(10), &mut load).await.map(Result::unwrap).is_err() {
            let connection = client.admin().usage().peers[0].connection;
            most = most.max(connection.unwrap_or_default().requests);
        }
        assert!(most >= 8, "{most} requests at once");
        cluster.finish().await;
    });
}
