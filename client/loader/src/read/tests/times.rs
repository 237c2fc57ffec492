//! Tests of the times of line protocol, through the library's interface.

use std::{
    io::{self, Read},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_client::{Env, transport::env::Clock};
use quorate_protocol::line::Options;

use super::{open, read_as};
use crate::{
    BlockLoader, Encoding, Error, Event, LoadOptions, Loader, Precision, Source, dry_run,
    read::{BatchSize, start},
};

const START: u64 = 1_800_000_000_000_000_000;
const STEP: u64 = 400_000_000;

/// A clock that only [`Sensor`] advances.
#[derive(Debug)]
struct SensorClock(AtomicU64);

impl Clock for SensorClock {
    fn wall_ns(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A stream that has its next piece every [`STEP`] nanoseconds.
struct Sensor {
    clock: Arc<SensorClock>,
    pieces: std::vec::IntoIter<&'static str>,
}

impl Read for Sensor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.clock.0.fetch_add(STEP, Ordering::Relaxed);
        self.pieces.next().unwrap_or_default().as_bytes().read(buffer)
    }
}

/// Returns the lines that a load writes, and those that it rejects with their reasons.
async fn run(source: Source, options: LoadOptions) -> Result<(Vec<String>, Vec<String>), Error> {
    let rejected = Arc::new(Mutex::new(Vec::new()));
    let events = Arc::clone(&rejected);
    let options = options.on_event(move |event| {
        if let Event::Rejected(line) = event {
            events.lock().unwrap().push(line.to_string());
        }
    });

    let mut out = Vec::new();
    let report = dry_run(source, &options, &mut out).await?;
    let lines: Vec<_> = String::from_utf8(out).unwrap().lines().map(str::to_owned).collect();
    let rejected = rejected.lock().unwrap().clone();
    assert_eq!((report.tally.points, report.tally.rejected), (lines.len(), rejected.len()));
    Ok((lines, rejected))
}

async fn stream(pieces: &[&'static str], options: LoadOptions) -> (Vec<String>, Vec<String>) {
    let clock = Arc::new(SensorClock(START.into()));
    let env = Env { clock: clock.clone(), ..Env::system() };
    let sensor = Sensor { clock, pieces: Vec::from(pieces).into_iter() };
    run(Source::reader("sensor", sensor), options.env(env)).await.unwrap()
}

fn text(text: &'static str) -> Source {
    Source::reader("x", text.as_bytes())
}

#[tokio::test]
async fn lines_from_a_stream_get_the_time_of_their_read() {
    let pieces = ["m v=1\nn v=1\nm", " v", "=2\r\nm v=3\nm v=4 5\n", "m v=5"];
    let at = |read: u64| START + read * STEP;
    let expected = [
        format!("m v=1 {}", at(1)),
        format!("n v=1 {}", at(1)),
        format!("m v=2 {}", at(3)),
        "m v=4 5".to_owned(),
        format!("m v=5 {}", at(4)),
    ];

    for batch in [1, 2, 5000] {
        let (lines, rejected) = stream(&pieces, LoadOptions::new("db").batch(batch)).await;
        assert_eq!(lines, expected);
        assert!(matches!(&rejected[..], [one] if one.starts_with("line 4 ")), "{rejected:?}");
    }
}

#[tokio::test]
async fn lines_within_one_unit_of_the_precision_do_not_replace_each_other() {
    let pieces = ["m v=1\n", "m v=2\n", "m v=3 1800000001\n", "m v=4\n", "m v=5\n"];
    let options = LoadOptions::new("db").precision(Precision::Seconds).batch(1);
    let (lines, rejected) = stream(&pieces, options).await;
    let expected =
        ["m v=1 1800000000000000000", "m v=3 1800000001000000000", "m v=5 1800000002000000000"];
    assert_eq!((lines, rejected.len()), (expected.map(str::to_owned).to_vec(), 2));
}

#[tokio::test]
async fn a_batch_in_which_no_line_has_a_time_is_treated_as_its_single_lines_are() {
    let pieces =
        ["# a\nm v=1\n\nn s=\"x y\"\n", "m v=2\n", "m v=3\nn s=\"z\"\n", "m v=4\nm v=4\n", "m v=5"];
    let seconds = |batch| LoadOptions::new("db").precision(Precision::Seconds).batch(batch);
    let nanoseconds = |batch| LoadOptions::new("db").batch(batch);

    let exact = stream(&pieces, nanoseconds(1)).await;
    let coarse = stream(&pieces, seconds(1)).await;
    assert_eq!((exact.1.len(), coarse.1.len()), (0, 3), "{coarse:?}");
    for batch in [2, 3, 5000] {
        assert_eq!(stream(&pieces, nanoseconds(batch)).await, exact);
        assert_eq!(stream(&pieces, seconds(batch)).await, coarse);
    }
}

#[tokio::test]
async fn a_file_and_a_given_time_keep_one_time() {
    let (lines, rejected) =
        stream(&["m v=1\n", "m v=2\n", "n v=3\n"], LoadOptions::new("db").default_time(7)).await;
    assert_eq!((lines.join("|"), rejected.len()), ("m v=1 7|n v=3 7".to_owned(), 1));

    let (lines, rejected) =
        stream(&["m v=1\n", "m v=2\n"], LoadOptions::new("db").state("unused")).await;
    assert_eq!((lines, rejected.len()), (vec![format!("m v=1 {START}")], 1));

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("m v=1\n#{}\nm v=2\n", "-".repeat(300_000))).unwrap();
    let (lines, rejected) = run(Source::file(file.path()), LoadOptions::new("db")).await.unwrap();
    assert_eq!((lines.len(), rejected.len()), (1, 1));
}

/// The lines are read from every checkpoint, with the default time 7.
#[test]
fn only_a_line_without_a_time_that_changes_a_value_is_rejected() {
    let file =
        "m v=1\nm w=2\nm,t=a v=3\nm v=1\nm x=4,v=4\nm x=5\nm v=6 7\nm v=1\nn v=1 1\nn v=2 1\n";
    let loaded = read_as(&[], file.as_bytes());
    let expected = "m v=1 7|m w=2 7|m,t=a v=3 7|m v=1 7|m x=5 7|m v=6 7|n v=1 1|n v=2 1";
    assert_eq!(loaded.points.join("|"), expected);
    let [first, second] = &loaded.errors[..] else { panic!("{loaded:?}") };
    assert!(first.starts_with("5:1 the line has no time") && second.starts_with("8:1"));
}

/// A stream that reports each of its reads.
struct Announcing(std::sync::mpsc::Sender<()>);

impl Read for Announcing {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.send(()).map_err(io::Error::other)?;
        b"m v=1\n".as_slice().read(buffer)
    }
}

#[test]
fn a_stream_is_read_before_the_load_has_a_client() {
    let (sender, reads) = std::sync::mpsc::channel();
    let source = Source::reader("sensor", Announcing(sender));
    let _loader = Loader::open(source, &LoadOptions::new("db")).unwrap();
    for _ in 0..100 {
        reads.recv_timeout(Duration::from_secs(60)).unwrap();
    }
}

/// A stream that never pauses for long, and never fills a batch.
struct Trickle;

impl Read for Trickle {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        std::thread::sleep(Duration::from_millis(20));
        b"m v=1 1\n".as_slice().read(buffer)
    }
}

#[test]
fn a_steady_stream_does_not_wait_for_a_full_batch() {
    let mut input = open(&[], b"");
    input.source = Box::new(Trickle);
    let mut batches = start(input, BatchSize::new(Some(1000)), Options::default()).unwrap();
    assert!(batches.blocking_recv().unwrap().unwrap().points < 1000);
}

#[tokio::test]
async fn times_in_another_unit_need_a_precision() {
    for (file, unit) in [
        ("# meter\nm v=1 1704067200\nm v=2 1704070800\nn v=1\n", "s"),
        ("m v=1 1704067200000\n", "ms"),
        ("m v=1 1704067200000000\n", "us"),
    ] {
        let options = || LoadOptions::new("db");
        let error = run(text(file), options().batch(1)).await.unwrap_err().to_string();
        assert!(error.contains(&format!("add --precision {unit},")), "{error}");

        let mut blocks = BlockLoader::open(None, &options()).unwrap();
        blocks.push("block", file.as_bytes()).await.unwrap();
        assert!(matches!(blocks.finish().await, Err(Error::Content { .. })));

        let (lines, _) = run(text(file), options().precision(unit.parse().unwrap())).await.unwrap();
        assert_eq!(lines[0], "m v=1 1704067200000000000");
        let explicit = options().precision(Precision::Nanoseconds);
        assert!(run(text(file), explicit).await.unwrap().1.is_empty());
    }
}

#[tokio::test]
async fn later_lines_in_another_unit_are_rejected_unless_1970_is_meant() {
    let joined = "m v=1 1704067200000000000\nm v=2 1704070800\nm v=3 1704074400000000000\n";
    for batch in [1, 5000] {
        let options = || LoadOptions::new("db").batch(batch);
        let (lines, rejected) = run(text(joined), options()).await.unwrap();
        assert_eq!((lines.len(), rejected.len()), (2, 1));
        assert!(rejected[0].starts_with("line 2 ") && rejected[0].contains("--precision s,"));

        let export = run(text(joined), options().encoding(Encoding::Bytes)).await.unwrap();
        let from_zero = "m v=1 0\nm v=2 1000000000\nm v=3 2000000000\n";
        let simulation = run(text(from_zero), options()).await.unwrap();
        assert_eq!((export.0.len(), simulation.0.len()), (3, 3));
    }
}
