//! A file that is damaged after the store has checked it: each read is complete or fails, and no
//! write makes the damage last.

use std::{fs, os::unix::fs::FileExt, path::Path};

use quorate_protocol::{
    id::Sequence,
    select::{Listed, Matcher},
};

use super::{
    integrity::{host, open_copy, replace},
    support::*,
};
use crate::{Config, Listing, ScanFilter, ShardStore, TagFilter, TagTest, TimeSlice, verify_dir};

const PAGE: usize = 4096;
/// The offsets of the root of the main tree and of the transaction's id in a meta page.
const MAIN_ROOT: usize = 128;
const COMMIT_ID: usize = 144;

fn data(root: &Path) -> Vec<u8> {
    fs::read(root.join("7/data.mdb")).unwrap()
}

fn overwrite(root: &Path, at: usize, bytes: &[u8]) {
    let file = fs::File::options().write(true).open(root.join("7/data.mdb")).unwrap();
    file.write_all_at(bytes, at as u64).unwrap();
}

/// The offset of the meta page with the last commit.
fn newest_meta_page(file: &[u8]) -> usize {
    if file[COMMIT_ID] > file[PAGE + COMMIT_ID] { 0 } else { PAGE }
}

/// Rows of one series that do not compress, so that their blocks have pages of their own.
fn noise(seed: i64) -> Vec<Cell> {
    let noisy = |time: i64| (time + seed).pow(5).wrapping_mul(0x9e37_79b9);
    (0..2000).map(|time| cell(2, seed * 2000 + time, 0, noisy(time))).collect()
}

/// A shard with so many series that its tables have branches.
fn many_series(root: &Path) -> (ShardStore, Journal) {
    let store = open(Config::default(), root);
    let cells: Vec<Cell> = (0..400).map(|series| cell(2 + 10 * series, 1, 0, 1)).collect();
    let mut journal = Journal::default();
    journal.append(&store, SHARD, batch(SHARD, 1, &cells));
    fold(&store, SHARD).unwrap();
    (store, journal)
}

fn hosts(store: &ShardStore) -> Option<usize> {
    let series = (None, Matcher::All(Vec::new()), None);
    let listed = Listed::TagValues(vec!["host".into()]);
    let mut listing = Listing::begin(store.access(SHARD).ok()?, series, listed, None, 1 << 20);
    let mut count = 0;
    while !listing.is_over() {
        for name in listing.page(TimeSlice::default()) {
            name.ok()?;
            count += 1;
        }
    }
    Some(count)
}

#[test]
fn a_flipped_bit_in_any_page_of_a_large_shard_hides_no_series() {
    let original = scratch();
    let (store, _) = many_series(original.path());
    let pattern = regex::bytes::Regex::new("2$").unwrap();
    let all = TagFilter { key: "host".into(), test: TagTest::Matches(pattern) };
    let filters = [host("2002"), ScanFilter { tags: vec![all], ..host("") }];
    let expected = filters.clone().map(|filter| scan_with(&store, SHARD, filter).unwrap());
    assert_eq!(expected.each_ref().map(Content::len), [1, 400]);
    drop(store);

    // Each page begins with its header and the offsets of its entries, and ends with entries.
    let intact = data(original.path());
    let mut failures = 0;
    for case in 0..intact.len() / PAGE * if soak() { 200 } else { 4 } {
        let luck = xxhash_rust::xxh3::xxh3_64(&case.to_le_bytes()) as usize;
        let within = if luck & 1 == 0 { (luck >> 8) % 40 } else { PAGE - 1 - (luck >> 8) % 1500 };
        let at = case * PAGE % intact.len() + within;
        let (dir, store) = open_copy(original.path());
        overwrite(dir.path(), at, &[intact[at] ^ (1 << ((luck >> 1) % 8))]);

        for (filter, expected) in filters.iter().zip(&expected) {
            let found = scan_with(&store, SHARD, filter.clone());
            assert!(found.is_err() || found.as_ref() == Ok(expected), "byte {at}");
            failures += usize::from(found.is_err());
        }
        assert!(hosts(&store).is_none_or(|hosts| hosts == 400), "byte {at}");
    }
    assert!(failures > 20, "only {failures} reads have failed");
}

#[test]
fn a_flipped_tag_value_in_the_index_fails_the_first_read_of_that_value() {
    for is_rewritten in [false, true] {
        let dir = scratch();
        let (store, mut journal) = many_series(dir.path());
        replace(dir.path(), b"host\0\x012002\0\x01", 9, b'3');

        // A fold copies the damaged page, to add a neighbour.
        if is_rewritten {
            journal.append(&store, SHARD, batch(SHARD, 2, &[cell(2004, 1, 0, 1)]));
            assert!(fold(&store, SHARD).is_err());
        }
        assert!(scan_with(&store, SHARD, host("2002")).is_err());
        assert_eq!(store.damaged(), [SHARD]);
    }
}

#[test]
fn a_verification_reports_a_page_that_has_changed() {
    let dir = scratch();
    let (store, _) = many_series(dir.path());
    replace(dir.path(), b"host\0\x012002\0\x01", 9, b'3');

    let report = store.verify(SHARD).unwrap();
    assert!(report.problems[0].to_string().contains("has changed"), "{report:?}");
}

#[test]
fn a_damaged_meta_page_brings_no_older_commit_back() {
    type Damage = fn(&[u8]) -> (usize, Vec<u8>);
    let zeroed: Damage = |file| (newest_meta_page(file), vec![0; PAGE]);
    let older_id: Damage = |file| (newest_meta_page(file) + COMMIT_ID, vec![0]);
    let overtaken: Damage = |file| (PAGE - newest_meta_page(file) + COMMIT_ID, vec![0x80]);
    let older_root: Damage = |file| {
        let newest = newest_meta_page(file);
        (newest + MAIN_ROOT, vec![file[PAGE - newest + MAIN_ROOT]])
    };

    for (kind, damage) in [zeroed, older_id, overtaken, older_root].into_iter().enumerate() {
        for state in ["open", "closed", "written to"] {
            let dir = scratch();
            let store = open(Config::default(), dir.path());
            let mut journal = Journal::default();
            journal.append(&store, SHARD, batch(SHARD, 1, &noise(0)));
            now(store.densify(SHARD)).unwrap();
            store.inner.open.close_idle(SHARD);
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));

            if state == "closed" {
                store.inner.open.close_idle(SHARD);
            }
            let (at, bytes) = damage(&data(dir.path()));
            overwrite(dir.path(), at, &bytes);
            let damaged = data(dir.path());
            if state == "written to" {
                journal.append(&store, SHARD, batch(SHARD, 2, &[cell(2, 1, 0, 1)]));
                assert!(fold(&store, SHARD).is_err(), "damage {kind}");
            } else {
                assert!(now(store.describe_image(SHARD)).is_err(), "damage {kind}, {state}");
            }

            assert!(scan_with(&store, SHARD, ScanFilter::default()).is_err());
            assert_eq!(store.damaged(), [SHARD], "damage {kind}, {state}");
            assert!(data(dir.path()) == damaged, "damage {kind}, {state}: the file has changed");

            // A new file begins with the first commit again.
            now(store.reset_damaged(SHARD)).unwrap();
            journal.append(&store, SHARD, batch(SHARD, 3, &[cell(2, 1, 0, 1)]));
            fold(&store, SHARD).unwrap();
            assert_eq!(scan(&store, SHARD).len(), 1);
        }
    }
}

#[test]
fn a_fold_into_an_open_file_does_not_build_on_the_tables_of_an_older_commit() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    for version in 1..=2 {
        journal.append(&store, SHARD, batch(SHARD, version, &[cell(2, version as i64, 0, 1)]));
        fold(&store, SHARD).unwrap();
    }

    let file = data(dir.path());
    let newest = newest_meta_page(&file);
    overwrite(dir.path(), newest + MAIN_ROOT, &[file[PAGE - newest + MAIN_ROOT]]);
    let damaged = data(dir.path());

    journal.append(&store, SHARD, batch(SHARD, 3, &[cell(2, 3, 0, 1)]));
    assert!(fold(&store, SHARD).is_err_and(|error| error.is_damage()));
    assert!(data(dir.path()) == damaged, "the file has changed");
}

#[test]
fn a_damaged_header_of_a_blocks_pages_is_repaired_and_costs_no_value() {
    type Work = fn(&ShardStore, &mut Journal);
    let verify: Work = |store, _| assert_whole(store);
    let back_up: Work = |store, _| {
        // The repair changes the file, so only the second attempt gives an image.
        assert!(now(store.describe_image(SHARD)).is_ok());
        assert!(now(store.describe_image(SHARD)).unwrap().is_some());
    };
    let merge: Work = |store, journal| {
        store.accept(SHARD, Sequence(2), batch(SHARD, 2, &noise(1))).unwrap();
        journal.records.push((SHARD, batch(SHARD, 2, &noise(1))));
        fold(store, SHARD).unwrap();
        settle(store, SHARD).unwrap();
        assert_eq!(runs(store, SHARD), 1);
    };

    // The header has the number of the page, its flags, and the number of pages of the value.
    for at in [0, 10, 12] {
        for work in [verify, back_up, merge] {
            let dir = scratch();
            let store = open(Config { merge_runs: 2, ..Config::default() }, dir.path());
            let mut journal = Journal::default();
            journal.append(&store, SHARD, batch(SHARD, 1, &noise(0)));
            now(store.densify(SHARD)).unwrap();

            let file = data(dir.path());
            let page = file.chunks(PAGE).position(|page| page[10..12] == [4, 0]).unwrap();
            overwrite(dir.path(), page * PAGE + at, &[file[page * PAGE + at] ^ 1]);

            work(&store, &mut journal);
            assert_content(&scan(&store, SHARD), &journal.content(SHARD));
            drop(store);
            assert!(verify_dir(&dir.path().join("7")).unwrap().is_good(), "byte {at}");
        }
    }
}

#[test]
fn a_page_that_the_map_cannot_read_stops_its_shard_and_not_the_process() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    journal.append(&store, SHARD, batch(SHARD, 1, &noise(0)));
    fold(&store, SHARD).unwrap();

    // A page after the end of a file raises the same signal as a bad sector.
    let file = fs::File::options().write(true).open(dir.path().join("7/data.mdb")).unwrap();
    file.set_len(2 * PAGE as u64).unwrap();
    let error = scan_with(&store, SHARD, ScanFilter::default()).unwrap_err();
    assert!(error.contains("cannot be read at byte"), "{error}");
    assert_eq!(store.damaged(), [SHARD]);
}
