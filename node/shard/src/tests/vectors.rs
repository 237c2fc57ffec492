//! The specification's vectors of the shard formats, in both directions.

use std::fs;

use quorate_protocol::id::{Sequence, Version};
use quorate_test_support::spec::{unhex, vectors};

use crate::format::{
    directory,
    packed::PackedPage,
    run::BlockKey,
    series,
    state::{SortedRun, StateRecord},
};

#[test]
fn markers() {
    for vector in vectors("shard-marker") {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("1");
        directory::create(root.path(), &path).unwrap();
        if directory::raise(&path, vector.number("format")).unwrap() > 1 {
            directory::note_filled(&path);
        }
        assert_eq!(fs::read(path.join("format")).unwrap(), vector.bytes);
    }
}

#[test]
fn block_keys() {
    for vector in vectors("shard-block-key") {
        let run = vector.number("run");
        let series = vector.number("series");
        let key = BlockKey { run, series, start: vector.number("start") };
        assert_eq!(key.encode(), *vector.bytes);
        assert_eq!(BlockKey::decode(&vector.bytes), Some(key));
    }
}

#[test]
fn packed_pages() {
    for vector in vectors("shard-packed-page") {
        let page = PackedPage::decode(&unhex(vector.one("key")), &vector.bytes).unwrap();
        let series = page.iter().map(|(id, key)| {
            format!("{} {}", u64::from_be_bytes(id.try_into().unwrap()), key.escape_ascii())
        });
        assert_eq!(series.collect::<Vec<_>>(), vector.all("series"));
    }
}

#[test]
fn ordered_keys() {
    for vector in vectors("shard-ordered-key") {
        let key = unhex(vector.one("key"));
        assert_eq!(series::ordered_entry(&key, vector.number("id")).0, vector.bytes);
    }
}

#[test]
fn state_records() {
    for vector in vectors("shard-state") {
        let runs = vector.all("run").into_iter().map(|run| {
            let numbers: Vec<i64> = run.split(' ').map(|number| number.parse().unwrap()).collect();
            SortedRun {
                id: numbers[0] as u32,
                damaged: numbers[1] == 1,
                dense: numbers[2] & 1 == 1,
                is_format_2: numbers[2] & 2 == 2,
                blocks: numbers[3] as u64,
                rows: numbers[4] as u64,
                bytes: numbers[5] as u64,
                min_time: numbers[6],
                max_time: numbers[7],
            }
        });
        let state = StateRecord {
            applied: Sequence(vector.number("applied")),
            highest_version: Version(vector.number("highest_version")),
            runs: runs.collect(),
        };
        assert_eq!(state.encode(), vector.bytes);
        assert_eq!(StateRecord::decode(&vector.bytes), Some(state));
    }
}
