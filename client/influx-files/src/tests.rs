//! Tests of the whole crate, on files that InfluxDB has written and on generated ones.

mod account;
mod backups;
mod damage;
mod directories;
mod encodings;
mod histories;
mod inventories;
mod real_files;
mod writer;

use std::{
    collections::BTreeMap,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
};

use flate2::read::GzDecoder;
use proptest::test_runner::{Config, RngSeed};
use tempfile::TempDir;

use self::writer::{Point, Tsm, Value, put};
use crate::{Block, Column, Error, OpenSet, Source, Values};

/// The values of each key that has any.
type Contents = BTreeMap<Vec<u8>, Vec<Point>>;

fn seeded(cases: u32) -> Config {
    Config { cases, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}

fn unpack(archive: &[u8]) -> TempDir {
    let directory = TempDir::new().unwrap();
    tar::Archive::new(GzDecoder::new(archive)).unpack(directory.path()).unwrap();
    directory
}

/// The files that `make_fixtures.py` has made with InfluxDB 1.6.7.
fn fixtures() -> TempDir {
    unpack(include_bytes!("tests/fixtures.tar.gz"))
}

fn points_of(block: &Block) -> Vec<Point> {
    let values: Vec<_> = match &block.values {
        Values::Float(values) => values.iter().map(|value| Value::Float(value.to_bits())).collect(),
        Values::Integer(values) => values.iter().copied().map(Value::Integer).collect(),
        Values::Unsigned(values) => values.iter().copied().map(Value::Unsigned).collect(),
        Values::Boolean(values) => values.iter().copied().map(Value::Boolean).collect(),
        Values::String(values) => {
            values.iter().map(|value| Value::String(value.to_vec())).collect()
        }
    };

    assert_eq!(values.len(), block.times.len());
    block.times.iter().copied().zip(values).collect()
}

fn read_column(column: &mut Column) -> Vec<Point> {
    let mut block = Block::default();
    let mut points = Vec::new();

    while column.next_block(&mut block).unwrap() {
        assert!(!block.times.is_empty());
        points.extend(points_of(&block));
    }

    assert!(points.is_sorted_by(|(earlier, _), (later, _)| earlier < later));
    points
}

/// All that a reader gets.
#[derive(Debug, Default)]
struct Reading {
    contents: Contents,
    damage: Vec<String>,
    remarks: Vec<String>,
}

impl Reading {
    fn of(source: &Source, database: &str, policy: &str) -> Self {
        let scratch = TempDir::new().unwrap();
        let mut reading = Self::default();

        for set in source.shard_sets(database, policy) {
            reading.add(&set.open(scratch.path(), &AtomicBool::new(false)).unwrap());
        }
        reading
    }

    fn of_set(set: &Arc<OpenSet>) -> Self {
        let mut reading = Self::default();
        reading.add(set);
        reading
    }

    fn add(&mut self, set: &Arc<OpenSet>) {
        self.damage.extend(set.damage().iter().map(ToString::to_string));
        self.remarks.extend(set.remarks().iter().map(ToString::to_string));

        let mut keys = set.keys(b"").unwrap();
        let mut previous_key = Vec::new();
        while let Some(mut column) = keys.next_column().unwrap() {
            assert!(column.key() > previous_key.as_slice());
            previous_key = column.key().to_vec();

            let points = read_column(&mut column);
            self.damage.extend(column.take_damage().iter().map(ToString::to_string));
            if !points.is_empty() {
                self.contents.entry(previous_key.clone()).or_default().extend(points);
            }
        }
    }
}

/// A generated directory with the database `db`.
struct Server {
    root: TempDir,
}

impl Server {
    /// A server with the shards 1, 2 and so on.
    fn with_groups(groups: &[Range<i64>]) -> Self {
        let server = Self { root: TempDir::new().unwrap() };
        put(&server.path("meta/meta.db"), &writer::meta("db", groups));

        for shard in 1..=groups.len() {
            for top in ["data", "wal"] {
                std::fs::create_dir_all(server.path(format!("{top}/db/autogen/{shard}"))).unwrap();
            }
        }
        server
    }

    /// A server with one shard for the times from 0 to 999,999.
    fn new() -> Self {
        let group = 0..1_000_000;
        Self::with_groups(&[group])
    }

    fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.root.path().join(relative)
    }

    fn put_data(&self, name: &str, bytes: &[u8]) {
        put(&self.path(format!("data/db/autogen/1/{name}")), bytes);
    }

    fn put_wal(&self, name: &str, bytes: &[u8]) {
        put(&self.path(format!("wal/db/autogen/1/{name}")), bytes);
    }

    fn open(&self) -> Result<Source, Error> {
        Source::open(self.root.path())
    }

    fn read(&self) -> Reading {
        Reading::of(&self.open().unwrap(), "db", "autogen")
    }
}

const FIRST_TSM: &str = "000000001-000000001.tsm";
const FIRST_TOMBSTONE: &str = "000000001-000000001.tombstone";
const KEY: &[u8] = b"m,t=a#!~#v";

fn integers(times: impl IntoIterator<Item = i64>, value: i64) -> Vec<Point> {
    times.into_iter().map(|time| (time, Value::Integer(value))).collect()
}

fn one_key(points: Vec<Point>) -> Contents {
    Contents::from([(KEY.to_vec(), points)])
}

fn tsm(contents: &Contents, block_values: usize) -> Vec<u8> {
    let mut file = Tsm::new(Vec::new());
    for (key, points) in contents {
        file.add(key, points, block_values);
    }
    file.finish()
}

/// A tombstone with a gzip member for each range of [`KEY`].
fn tombstone(ranges: &[(i64, i64)]) -> Vec<u8> {
    let members = ranges
        .iter()
        .flat_map(|&(first, last)| writer::gzip(&writer::tombstone_record(KEY, first, last)));
    writer::TOMBSTONE_HEADER.into_iter().chain(members).collect()
}

fn remarks(source: &Source) -> Vec<String> {
    source.remarks().iter().map(ToString::to_string).collect()
}

fn unread(source: &Source) -> Vec<String> {
    source.unread().iter().map(ToString::to_string).collect()
}

/// Asserts that there is one sentence for each of `parts`, and that it contains that part.
#[track_caller]
fn assert_sentences(sentences: &[String], parts: &[&str]) {
    let matches = sentences.len() == parts.len()
        && sentences.iter().zip(parts).all(|(sentence, part)| sentence.contains(part));
    assert!(matches, "{sentences:#?} do not match {parts:#?}");
}

#[test]
fn the_types_can_be_shared_between_threads() {
    fn assert_shared<T: Send + Sync + std::fmt::Debug + 'static>() {}

    assert_shared::<(Source, crate::ShardSet, OpenSet, crate::Keys, Column, Block, Error)>();
}
