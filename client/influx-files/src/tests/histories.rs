//! Random shards, compared with a model that keeps all values in a map.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
};

use proptest::{collection::vec, prelude::*};

use super::{
    Contents, KEY, Reading, Server, integers, one_key, read_column, seeded, tsm,
    writer::{self, Point, Value, put},
};
use crate::{Error, sort::SortLimits};

const KEYS: [&[u8]; 4] = [b"m#!~#v", b"m%#!~#v", b"m,h=a!#!~#v", b"m,h=a#!~#v"];
const END: i64 = 400;

#[derive(Clone, Debug)]
struct Write {
    key: usize,
    type_number: u8,
    times: Vec<i64>,
}

#[derive(Clone, Debug)]
struct Deletion {
    key: usize,
    first: i64,
    last: i64,
}

#[derive(Clone, Debug)]
enum Logged {
    Write(Write),
    Delete(Deletion),
    DeleteKey(usize),
    NewSegment,
}

#[derive(Clone, Debug)]
struct File {
    writes: Vec<Write>,
    block_values: usize,
    deletions: Vec<Deletion>,
}

#[derive(Clone, Debug)]
struct Shard {
    files: Vec<File>,
    log: Vec<Logged>,
}

fn write() -> impl Strategy<Value = Write> {
    let dense =
        (0..END, 1..300_i64).prop_map(|(start, length)| (start..END.min(start + length)).collect());
    let times = prop_oneof![vec(0..END, 1..40), dense];

    (0..KEYS.len(), 0..5_u8, times).prop_map(|(key, type_number, times)| Write {
        key,
        type_number,
        times,
    })
}

fn deletion() -> impl Strategy<Value = Deletion> {
    (0..KEYS.len(), -20..END, -2..150_i64).prop_map(|(key, first, length)| Deletion {
        key,
        first,
        last: first + length,
    })
}

fn shard() -> impl Strategy<Value = Shard> {
    let file = (vec(write(), 1..5), prop_oneof![1..20_usize, Just(1000)], vec(deletion(), 0..5))
        .prop_map(|(writes, block_values, deletions)| File { writes, block_values, deletions });
    let logged = prop_oneof![
        6 => write().prop_map(Logged::Write),
        3 => deletion().prop_map(Logged::Delete),
        1 => (0..KEYS.len()).prop_map(Logged::DeleteKey),
        1 => Just(Logged::NewSegment),
    ];

    (vec(file, 0..6), vec(logged, 0..12)).prop_map(|(files, log)| Shard { files, log })
}

/// The value of each key and time.
type Model = BTreeMap<(usize, i64), Value>;

fn delete(model: &mut Model, deletion: &Deletion) {
    model.retain(|(key, time), _| {
        *key != deletion.key || !(deletion.first..=deletion.last).contains(time)
    });
}

fn contents(model: &Model) -> Contents {
    let mut contents = Contents::new();
    for ((key, time), value) in model {
        contents.entry(KEYS[*key].to_vec()).or_default().push((*time, value.clone()));
    }
    contents
}

/// Writes the files of shards, with a new value for each point.
struct Author<'a> {
    server: &'a Server,
    counter: u64,
}

impl Author<'_> {
    fn points(&mut self, write: &Write) -> Vec<Point> {
        let mut next_value = || {
            self.counter += 1;
            match write.type_number {
                0 => Value::Float((self.counter as f64).to_bits()),
                1 => Value::Integer(-self.counter.cast_signed()),
                2 => Value::Boolean(self.counter.count_ones().is_multiple_of(2)),
                3 if self.counter.is_multiple_of(50) => {
                    Value::String(self.counter.to_be_bytes().repeat(600))
                }
                3 => Value::String(self.counter.to_be_bytes().to_vec()),
                _ => Value::Unsigned(self.counter),
            }
        };
        write.times.iter().map(|&time| (time, next_value())).collect()
    }

    fn write_file(&mut self, stem: &str, file: &File) -> Model {
        // A key has one type in a file.
        let by_key: BTreeMap<_, _> = file.writes.iter().map(|write| (write.key, write)).collect();
        let mut model = Model::new();
        for write in by_key.into_values() {
            model.extend(
                self.points(write).into_iter().map(|(time, value)| ((write.key, time), value)),
            );
        }
        put(&self.server.path(format!("{stem}.tsm")), &tsm(&contents(&model), file.block_values));

        let mut tombstone = writer::TOMBSTONE_HEADER.to_vec();
        for deletion in &file.deletions {
            tombstone.extend(writer::gzip(&writer::tombstone_record(
                KEYS[deletion.key],
                deletion.first,
                deletion.last,
            )));
            delete(&mut model, deletion);
        }
        put(&self.server.path(format!("{stem}.tombstone")), &tombstone);

        model
    }

    fn write_log(&mut self, shard: usize, log: &[Logged]) -> Model {
        let mut model = Model::new();

        // The numbers outgrow five digits.
        for (number, steps) in (99_999..).zip(log.split(|step| matches!(step, Logged::NewSegment)))
        {
            let segment: Vec<_> =
                steps.iter().flat_map(|step| self.log(step, &mut model)).collect();
            put(&self.server.path(format!("wal/db/autogen/{shard}/_{number}.wal")), &segment);
        }

        model
    }

    fn log(&mut self, step: &Logged, model: &mut Model) -> Vec<u8> {
        match step {
            Logged::Write(write) => {
                let points = self.points(write);
                model
                    .extend(points.iter().map(|(time, value)| ((write.key, *time), value.clone())));
                writer::wal_write(KEYS[write.key], &points)
            }
            Logged::Delete(deletion) => {
                delete(model, deletion);
                writer::wal_deletion(KEYS[deletion.key], deletion.first, deletion.last)
            }
            &Logged::DeleteKey(key) => {
                delete(model, &Deletion { key, first: i64::MIN, last: i64::MAX });
                writer::wal_entry(2, &[b"other#!~#v\n", KEYS[key]].concat())
            }
            Logged::NewSegment => Vec::new(),
        }
    }
}

proptest! {
    #![proptest_config(seeded(64))]

    #[test]
    fn overlapping_shards_give_the_values_of_the_model(
        shards in vec(shard(), 1..3),
        buffer_bytes in prop_oneof![Just(500), Just(5_000), Just(1 << 20)],
        wanted in deletion(),
    ) {
        let server = Server::with_groups(&[0..END, -5..END + 5]);
        let mut author = Author { server: &server, counter: 0 };
        let mut model = Model::new();

        for (id, shard) in (1..).zip(&shards) {
            for (number, file) in shard.files.iter().enumerate() {
                let stem = format!("data/db/autogen/{id}/{:09}-{:09}", number / 2 + 1, number % 2 + 1);
                model.extend(author.write_file(&stem, file));
            }
            model.extend(author.write_log(id, &shard.log));
        }

        let source = server.open().unwrap();
        let [set] = source.shard_sets("db", "autogen") else {
            prop_assert!(model.is_empty());
            return Ok(());
        };
        let limits = SortLimits { buffer_bytes, fan_in: 3 };
        let set = set.open_with(limits, &server.path("scratch"), &AtomicBool::new(false)).unwrap();

        let reading = Reading::of_set(&set);
        prop_assert_eq!(&reading.contents, &contents(&model));
        prop_assert!(reading.damage.is_empty() && reading.remarks.is_empty());

        let column = set.keys(KEYS[wanted.key]).unwrap().next_column().unwrap();
        let restricted = column.filter(|column| column.key() == KEYS[wanted.key]).map(|mut column| {
            column.restrict(wanted.first..=wanted.last);
            read_column(&mut column)
        });
        model.retain(|(key, time), _| *key == wanted.key && (wanted.first..=wanted.last).contains(time));
        prop_assert_eq!(restricted.unwrap_or_default(), contents(&model).into_values().next().unwrap_or_default());

        // A column that is dropped half-way gives its share of the budget back.
        if let Some(mut column) = set.keys(b"").unwrap().next_column().unwrap() {
            column.next_block(&mut crate::Block::default()).unwrap();
        }
        prop_assert_eq!(set.held_bytes.load(Ordering::Relaxed), 0);
    }
}

#[test]
fn a_seek_finds_the_first_key_that_is_not_smaller() {
    let key = |number: usize| format!("m,host={number:05}#!~#v").into_bytes();
    let in_file: Contents =
        (0..3000).step_by(3).map(|number| (key(number), integers([1], 1))).collect();
    let logged: Vec<_> = (0..3000)
        .step_by(2)
        .flat_map(|number| writer::wal_write(&key(number), &integers([2], 2)))
        .collect();

    let server = Server::new();
    server.put_data(super::FIRST_TSM, &tsm(&in_file, 1000));
    server.put_wal("_00001.wal", &logged);
    let source = server.open().unwrap();
    let set = source.shard_sets("db", "autogen")[0]
        .open(&server.path("scratch"), &AtomicBool::new(false))
        .unwrap();

    for number in 0..3005 {
        let found = set.keys(&key(number)).unwrap().next_column().unwrap();
        let expected = (number..3000).find(|number| number % 2 == 0 || number % 3 == 0);
        assert_eq!(found.map(|column| column.key().to_vec()), expected.map(key));
    }

    assert!(!set.has_sorted_wal());
    assert!(!server.path("scratch").exists());
}

#[test]
fn a_large_entry_is_read_in_pieces_and_its_temporary_file_has_no_name() {
    let noise = |time: i64| xxhash_rust::xxh3::xxh3_64(&time.to_be_bytes());
    let string = |time: i64| match time % 100 {
        0 => (0..1000).flat_map(|part| noise(time + part).to_be_bytes()).collect(),
        1 => vec![b'x'; 70_000],
        _ => noise(time % 7).to_be_bytes().repeat(20),
    };
    let points: Vec<_> = (0..3000).map(|time| (time, Value::String(string(time)))).collect();
    let entry = writer::wal_write(KEY, &points);

    let server = Server::new();
    server.put_wal("_00001.wal", &entry);
    let source = server.open().unwrap();
    let set = source.shard_sets("db", "autogen")[0]
        .open(&server.path("scratch"), &AtomicBool::new(false))
        .unwrap();

    assert!(Reading::of_set(&set).contents == one_key(points));
    assert!(set.has_sorted_wal());
    assert_eq!(server.path("scratch").read_dir().unwrap().count(), 0);

    // No part of the entry counts if its end is wrong.
    let mut cut = entry[..entry.len() - 3].to_vec();
    let length = cut.len() as u32 - 5;
    cut[1..5].copy_from_slice(&length.to_be_bytes());
    server.put_wal("_00001.wal", &cut);
    assert!(server.read().contents.is_empty());
}

#[test]
fn more_files_than_may_be_open_are_merged() {
    let server = Server::new();
    for number in 0..100 {
        let points = integers((0..10).map(|step| step * 100 + number), 1);
        server.put_data(&format!("{:09}-000000001.tsm", number + 1), &tsm(&one_key(points), 3));
    }

    assert_eq!(server.read().contents, one_key(integers(0..1000, 1)));
}

#[test]
fn opening_stops_on_request() {
    let server = Server::new();
    server.put_wal("_00001.wal", &writer::wal_write(KEY, &integers([1], 1)));
    let source = server.open().unwrap();

    let result =
        source.shard_sets("db", "autogen")[0].open(&server.path("scratch"), &AtomicBool::new(true));
    assert!(matches!(result, Err(Error::Stopped)));
}
