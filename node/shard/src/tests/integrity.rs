//! Any byte of a shard's files may change, and any file may be cut: the shard answers correctly or
//! reports the damage.

use std::{fs, path::Path, time::UNIX_EPOCH};

use quorate_protocol::{
    hash::series_hash,
    id::Sequence,
    select::{Evaluator, Listed, Matcher, Output, Selection},
};

use super::{
    rules::{Map, Rule, purge},
    support::*,
};
use crate::{
    Config, EnvError, Listing, ScanFilter, Selecting, ShardError, ShardStore, TagFilter, TagTest,
    TimeSlice,
    format::{
        checksum,
        run::BlockKey,
        tables::{ShardEnv, ShardTables, TABLE_NAMES},
    },
    lmdb::{EnvLimits, Environment},
    verify_dir,
};

const PAGE: usize = 4096;
const LIMITS: EnvLimits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 30, readers: 16 };

fn config() -> Config {
    Config { merge_runs: 3, max_open_shards: 2, map_bytes: 1 << 20, ..Config::default() }
}

/// A shard with branches, large values, free pages and two runs, whose process died.
fn filled(root: &Path) -> Journal {
    let store = open(config(), root);
    let mut journal = Journal::default();
    for number in 1..=4_i64 {
        let few = (0..8).map(|series| cell(series * 5 + number as u16 % 2, number, 0, number));
        let noise = |time: i64| cell(2, number * 1000 + time, 0, time.pow(6).wrapping_mul(0x9e37));
        let cells: Vec<Cell> = few.chain((0..400).map(noise)).collect();
        journal.append(&store, SHARD, batch(SHARD, number as u64, &cells));
        fold(&store, SHARD).unwrap();
        settle(&store, SHARD).unwrap();
    }
    assert_eq!(runs(&store, SHARD), 2);
    journal
}

/// Commits to a closed shard as an earlier release would, which knows nothing of the checksum.
fn as_earlier_release(root: &Path, change: impl Fn(&mut heed::RwTxn<'_>, &ShardTables)) {
    let env = ShardEnv::new(Environment::open(&root.join("7"), LIMITS, TABLE_NAMES).unwrap());
    let commit = env.write(|txn, tables| {
        change(txn, tables);
        Ok(())
    });
    commit.unwrap();
}

pub(super) fn without_checksum(root: &Path) {
    as_earlier_release(root, |txn, tables| {
        assert!(tables.state.delete(txn, checksum::KEY).unwrap())
    });
}

fn has_checksum(store: &ShardStore) -> bool {
    store.inner.open.pin(SHARD).unwrap().unwrap().stored().unwrap().has_checksum
}

/// Replaces a text wherever a shard's file has it as part of `context`, also while the shard is
/// open.
pub(super) fn replace(root: &Path, context: &[u8], at: usize, byte: u8) {
    let path = root.join("7/data.mdb");
    let bytes = fs::read(&path).unwrap();
    let file = fs::File::options().write(true).open(path);
    let places: Vec<usize> =
        (0..bytes.len()).filter(|place| bytes[*place..].starts_with(context)).collect();
    assert!(!places.is_empty());
    for place in places {
        let file = file.as_ref().unwrap();
        std::os::unix::fs::FileExt::write_all_at(file, &[byte], (place + at) as u64).unwrap();
    }
}

/// Opens a copy of a shard with these files. Returns whether the damage was reported; if not, it
/// must be harmless.
fn is_reported(what: &str, files: [&[u8]; 2], records: &Journal, model: &Content) -> bool {
    let dir = scratch();
    fs::create_dir(dir.path().join("7")).unwrap();
    fs::write(dir.path().join("7.stored"), "").unwrap();
    fs::write(dir.path().join("7/format"), files[0]).unwrap();
    fs::write(dir.path().join("7/data.mdb"), files[1]).unwrap();
    let store = open(config(), dir.path());
    assert_eq!(store.stats().unread, 0, "{what}: it waits for an error to pass");
    if store.damaged() == [SHARD] {
        assert!(store.lacks(SHARD) && scan_with(&store, SHARD, ScanFilter::default()).is_err());
        return true;
    }
    if !has_checksum(&store) && now(store.certify(SHARD)).is_err() {
        assert_eq!(store.damaged(), [SHARD], "{what}");
    }
    let found = scan_with(&store, SHARD, ScanFilter::default());
    if store.damaged() == [SHARD] || store.with_damaged_blocks() == [SHARD] {
        assert!(found.is_err() || found.as_ref() == Ok(model), "{what}: a wrong answer");
        return true;
    }
    assert!(found.as_ref() == Ok(model), "{what}: a wrong answer, and no report");

    // Damage to the free list, or to anything else that only a deletion reads, would show in the
    // next merge.
    let again = records.records[3].1.clone();
    store.accept(SHARD, Sequence(9), again).unwrap();
    fold(&store, SHARD).and_then(|()| settle(&store, SHARD)).expect(what);
    assert!(store.verify(SHARD).expect(what).is_good() && has_checksum(&store), "{what}");
    false
}

/// Flips bits, mostly where LMDB describes its pages and trees: at the start and at the end of each
/// page.
fn flips_are_reported_or_harmless(root: &Path, journal: &Journal) {
    let [marker, intact] =
        ["7/format", "7/data.mdb"].map(|name| fs::read(root.join(name)).unwrap());
    let model = journal.content(SHARD);
    assert!(!is_reported("no change", [&marker, &intact], journal, &model));
    let mut reported = 0;
    let mut harmless = 0;
    for at in 0..intact.len() {
        let luck = xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) as usize;
        let one_in = match (at / PAGE, at % PAGE) {
            _ if soak() => 1,
            (0 | 1, ..152) | (_, ..20) => 6,
            (2.., 3800..) => 60,
            _ => 2000,
        };
        if luck.is_multiple_of(one_in) {
            let mut file = intact.clone();
            let bit = luck >> 32 & 7;
            file[at] ^= 1 << bit;
            let what = format!("bit {bit} of byte {} in page {}", at % PAGE, at / PAGE);
            let is_reported = is_reported(&what, [&marker, &file], journal, &model);
            *(if is_reported { &mut reported } else { &mut harmless }) += 1;
        }
    }
    assert!(reported > 50 && harmless > 50, "{reported} reported, {harmless} harmless");
}

#[test]
fn a_flipped_bit_anywhere_in_the_file_is_reported_or_harmless() {
    let dir = scratch();
    let journal = filled(dir.path());
    flips_are_reported_or_harmless(dir.path(), &journal);
}

#[test]
fn a_flipped_bit_in_a_file_with_all_parts_of_format_2_is_reported_or_harmless() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    for (version, cells) in (1..).zip(super::formats::mixed_cells().chunks(150)) {
        journal.append(&store, SHARD, batch(SHARD, version, cells));
    }
    now(store.densify(SHARD)).unwrap();
    drop(store);
    flips_are_reported_or_harmless(dir.path(), &journal);
}

#[test]
#[ignore = "slow"]
fn old_damage_is_reported_and_gets_no_checksum() {
    let dir = scratch();
    let journal = filled(dir.path());
    without_checksum(dir.path());
    flips_are_reported_or_harmless(dir.path(), &journal);
}

#[test]
fn no_flipped_transaction_id_brings_an_older_commit_back() {
    let dir = scratch();
    let mut journal = filled(dir.path());
    // Four commits give the last two ids all values of their lowest two bits.
    for number in 5..9 {
        let store = open(Config { merge_runs: 50, ..config() }, dir.path());
        journal.append(&store, SHARD, batch(SHARD, number, &[cell(2, number as i64, 0, 1)]));
        fold(&store, SHARD).unwrap();
        drop(store);
        let read = |name| fs::read(dir.path().join(name)).unwrap();
        let marker = read("7/format");
        let model = journal.content(SHARD);
        for (page, bit) in (0..2).flat_map(|page| (0..8).map(move |bit| (page, bit))) {
            let mut file = read("7/data.mdb");
            file[page * PAGE + 144] ^= 1 << bit;
            let what = format!("bit {bit} of the id in page {page}, after batch {number}");
            is_reported(&what, [&marker, &file], &journal, &model);
        }
    }
}

#[test]
fn a_cut_file_or_a_changed_marker_is_reported_or_harmless() {
    let dir = scratch();
    let journal = filled(dir.path());
    let model = journal.content(SHARD);
    let read = |name| fs::read(dir.path().join(name)).unwrap();
    let marker = read("7/format");
    let data = read("7/data.mdb");
    for length in (0..data.len()).step_by(PAGE / 2) {
        let what = format!("a file of {length} bytes");
        let is_reported = is_reported(&what, [&marker, &data[..length]], &journal, &model);
        assert!(is_reported || length > data.len() / 2, "{what}");
    }
    for at in 0..marker.len() {
        let mut flipped = marker.clone();
        flipped[at] ^= 2;
        for changed in [&flipped, &marker[..at]] {
            let what = format!("the marker {changed:?}");
            assert_eq!(is_reported(&what, [changed, &data], &journal, &model), at < 12, "{what}");
        }
    }
}

#[test]
fn a_cut_file_is_refused_by_a_verification_and_by_any_environment() {
    let dir = scratch();
    filled(dir.path());
    let path = dir.path().join("7");
    let file = fs::File::options().write(true).open(path.join("data.mdb")).unwrap();
    file.set_len(3 * PAGE as u64).unwrap();
    let error = verify_dir(&path).unwrap_err();
    assert!(error.to_string().contains("truncated"), "{error}");
    assert!(matches!(Environment::open(&path, LIMITS, TABLE_NAMES), Err(EnvError::Damaged { .. })));
    assert_eq!(file.metadata().unwrap().len(), 3 * PAGE as u64, "the evidence was changed");
}

#[test]
fn a_flipped_name_of_a_table_or_a_record_does_not_empty_the_shard() {
    for name in TABLE_NAMES.iter().chain(&["next_series"]) {
        for old in [false, true] {
            let dir = scratch();
            filled(dir.path());
            if old {
                without_checksum(dir.path());
            }
            let last = name.len() - 1;
            replace(dir.path(), name.as_bytes(), last, name.as_bytes()[last] ^ 1);
            assert_eq!(open(config(), dir.path()).damaged(), [SHARD], "{name}");
        }
    }
}

#[test]
fn a_shard_that_an_earlier_release_has_written_to_gets_its_checksum_only_when_that_is_allowed() {
    let dir = scratch();
    let mut journal = filled(dir.path());
    as_earlier_release(dir.path(), |txn, tables| {
        tables
            .runs
            .put(txn, &BlockKey { run: 99, series: 1, start: 0 }.encode(), b"left over")
            .unwrap();
    });
    let store = open(config(), dir.path());
    journal.append(&store, SHARD, batch(SHARD, 9, &[cell(77, 1, 0, 1)]));
    fold(&store, SHARD).unwrap();
    assert!(!has_checksum(&store));
    now(store.close());
    // The summary tells, without opening the shard.
    let store = open(config(), dir.path());
    assert_eq!((store.unverified(), store.stats().open), (vec![SHARD], 0));
    now(store.certify(SHARD)).unwrap();
    now(store.close());
    let store = open(config(), dir.path());
    assert!(store.unverified().is_empty() && has_checksum(&store));
    assert_content(&scan(&store, SHARD), &journal.content(SHARD));
}

#[test]
fn a_series_key_that_changes_in_an_open_shard_is_neither_copied_nor_rewritten() {
    type Work = fn(&ShardStore) -> bool;
    let pull: Work = |store| {
        let scan = now(store.repair_scan(SHARD, ScanFilter::default())).unwrap();
        let (_, items) = now(scan.page(|item| item)).unwrap();
        items.iter().all(Result::is_err)
    };
    let dense: Work = |store| now(store.densify(SHARD)).is_err_and(|error| error.is_damage());
    let purged: Work = |store| {
        let map = Map::default();
        map.delete(&Rule { times: 1_000..1_010, ..Rule::up_to(4) });
        purge(&map.serve(store.clone()), SHARD).is_err_and(|error| error.is_damage())
    };
    for is_refused in [pull, dense, purged] {
        let dir = scratch();
        filled(dir.path());
        let store = open(config(), dir.path());
        replace(dir.path(), b"cpu,host=2\0\x01", 9, b'3');
        assert!(is_refused(&store));
    }
}

#[test]
fn tables_that_were_committed_with_damage_are_not_rewritten() {
    fn purge_of(store: &ShardStore, rule: &Rule) -> Result<(), ShardError> {
        let map = Map::default();
        map.delete(rule);
        purge(&map.serve(store.clone()), SHARD).map(drop)
    }
    type Work = fn(&ShardStore) -> Result<(), ShardError>;
    let works: [(&str, Work); 4] = [
        ("dense pass", |store| now(store.densify(SHARD))),
        ("purge", |store| purge_of(store, &Rule { times: 1_000..1_010, ..Rule::up_to(4) })),
        ("purge of everything", |store| purge_of(store, &Rule::up_to(4))),
        ("removal of blocks", |store| now(store.excise(SHARD)).map(drop)),
    ];

    for (name, work) in works {
        let dir = scratch();
        filled(dir.path());
        let store = open(config(), dir.path());

        // As after a fault of the memory, the pages match their checksums, and the tables do not.
        let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
        let lose_series = shard.write(|txn, tables| {
            let key = tables.keys.get_greater_than(txn, b"cpu")?.unwrap().0.to_vec();
            tables.keys.delete(txn, &key)
        });
        assert!(lose_series.unwrap());
        drop(shard);

        let error = work(&store).expect_err(name);
        assert!(error.is_damage() || store.damaged() == [SHARD], "{name}: {error}");
    }
}

/// Copies a shard, and opens the copy. All checks at the start have passed when this returns.
pub(super) fn open_copy(root: &Path) -> (tempfile::TempDir, ShardStore) {
    let dir = scratch();
    fs::create_dir(dir.path().join("7")).unwrap();
    for name in ["7/format", "7/data.mdb"] {
        fs::copy(root.join(name), dir.path().join(name)).unwrap();
    }
    let store = open(config(), dir.path());
    assert!(store.damaged().is_empty() && store.stats().open == 1);
    (dir, store)
}

/// The entries of a table as the file has them: each key, followed by its value unless that is a
/// block.
pub(super) fn entries(store: &ShardStore, table: &str) -> Vec<Vec<u8>> {
    let at = TABLE_NAMES.iter().position(|name| *name == table).unwrap();
    let stored =
        |(key, value): (&[u8], &[u8])| [key, if table == "runs" { &[] } else { value }].concat();
    let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
    let read = |txn: &heed::RoTxn<'_>, tables: &ShardTables| {
        let all = tables.all()[at].iter(txn).unwrap().map(|entry| stored(entry.unwrap()));
        Ok::<_, EnvError>(all.collect())
    };
    shard.env.read(read).unwrap()
}

/// Selects one host through the index.
pub(super) fn host(name: &'static str) -> ScanFilter {
    let tag = TagFilter { key: "host".into(), test: TagTest::In(vec![name.into()]) };
    ScanFilter { measurement: Some("cpu".into()), tags: vec![tag], ..ScanFilter::default() }
}

#[track_caller]
fn assert_scan_finds_damage(store: &ShardStore, filter: ScanFilter, what: &str) {
    let found = scan_with(store, SHARD, filter).map(|content| content.len());
    assert!(found.is_err() && store.damaged() == [SHARD], "{what}: {found:?}");
}

#[test]
fn a_name_that_flips_while_the_store_runs_fails_the_next_scan() {
    let original = scratch();
    filled(original.path());
    for (name, is_closed) in TABLE_NAMES.iter().flat_map(|name| [(name, false), (name, true)]) {
        let (dir, store) = open_copy(original.path());
        if is_closed {
            // The store checks a file only when it opens it for the first time.
            store.inner.open.close_idle(SHARD);
        }
        let last = name.len() - 1;
        replace(dir.path(), name.as_bytes(), last, name.as_bytes()[last] ^ 1);
        assert_scan_finds_damage(&store, ScanFilter::default(), name);
    }
}

#[test]
fn scans_confirm_keys_and_state_without_the_help_of_the_checksum() {
    let original = scratch();
    filled(original.path());
    without_checksum(original.path());
    let (_dir, intact) = open_copy(original.path());
    let entry = |table, text: &[u8]| {
        let at = |entry: &[u8]| entry.windows(text.len()).position(|window| window == text);
        let mut all = entries(&intact, table).into_iter();
        all.find_map(|entry| Some((at(&entry)?, entry))).unwrap()
    };
    let cases = [
        ("an invented series", entry("keys", b"2\0\x01"), ScanFilter::default()),
        ("a hidden series", entry("ids", b"host=2"), host("2")),
        ("a hidden state record", entry("state", b"state"), ScanFilter::default()),
    ];
    for (what, (at, entry), filter) in cases {
        let (dir, store) = open_copy(original.path());
        replace(dir.path(), &entry, at, entry[at] ^ 1);
        assert_scan_finds_damage(&store, filter, what);
    }
}

/// Whether the first page of a selection fails, and stops the shard.
fn selection_finds_damage(store: &ShardStore, selection: Selection) -> bool {
    let evaluator = Evaluator::new(selection).unwrap();
    let page = Selecting::begin(store.access(SHARD).unwrap(), (evaluator, None), None, 1 << 20)
        .page(TimeSlice::default());
    !page.iter().all(Result::is_ok) && store.damaged() == [SHARD]
}

#[test]
fn a_flipped_time_in_the_key_of_a_block_does_not_shorten_a_read() {
    let solo: Vec<Cell> = (0..1500).map(|time| cell(2, time, 0, time)).collect();
    let packed = vec![cell(2, 0, 0, 1), cell(4, 0, 0, 1)];
    let cases = [
        (&solo, (0, 64), 0..50),
        (&solo, (250, 251), 200..251),
        (&solo, (250, 248), 240..250),
        (&solo, (1250, 1250 + 4096), 1200..1300),
        (&packed, (0, 64), 0..50),
    ];

    for (cells, (start, flipped), times) in cases {
        let original = scratch();
        let store = open(Config { block_rows: 250, ..config() }, original.path());
        Journal::default().append(&store, SHARD, batch(SHARD, 1, cells));
        fold(&store, SHARD).unwrap();
        drop(store);
        without_checksum(original.path());

        let [key, wrong] =
            [start, flipped].map(|start| BlockKey { run: 1, series: 1, start }.encode());
        let at = key.iter().zip(&wrong).position(|(byte, other)| byte != other).unwrap();

        for newest_first in [false, true] {
            let (dir, store) = open_copy(original.path());
            replace(dir.path(), &key, at, wrong[at]);
            let output = Output::Rows { newest_first, limit: 0 };
            let selection =
                Selection { from: times.start, to: times.end, output, ..Selection::default() };
            assert!(
                selection_finds_damage(&store, selection),
                "{start} as {flipped}, {newest_first}"
            );
        }
    }
}

#[test]
fn a_flipped_bit_does_not_hide_a_series_that_is_read_by_key() {
    let original = scratch();
    filled(original.path());
    without_checksum(original.path());
    let key = &b"cpu,host=2"[..];
    let (_dir, intact) = open_copy(original.path());
    let by_key =
        |key: &'static [u8]| Selection { series: vec![key.into()], ..Selection::default() };
    assert!(!selection_finds_damage(&intact, by_key(b"cpu,host=")), "no such series");
    let hash = series_hash(key).to_be_bytes();
    let hashed =
        entries(&intact, "series").into_iter().find(|entry| entry.starts_with(&hash)).unwrap();
    let named = entries(&intact, "ids").into_iter().find(|entry| entry.ends_with(key)).unwrap();
    for (what, entry, at) in [("hash", &hashed, 7), ("id", &hashed, 12), ("key", &named, 17)] {
        let (dir, store) = open_copy(original.path());
        replace(dir.path(), entry, at, entry[at] ^ 1);
        assert!(selection_finds_damage(&store, by_key(key)), "a flipped {what}");
    }
}

#[test]
fn a_flipped_bit_in_the_index_does_not_invent_a_name() {
    let original = scratch();
    filled(original.path());
    without_checksum(original.path());
    let values = || Listed::TagValues(vec!["host".into()]);
    let cases = [
        (Listed::Measurements, &b"cpu\0\x01\0\x01"[..], 2),
        (Listed::TagKeys, b"cpu\0\x01host", 8),
        (values(), b"host\0\x012\0\x01", 6),
        // This is the highest byte of the chunk's first id.
        (values(), b"host\0\x012\0\x01\0", 9),
    ];
    for (listed, text, at) in cases {
        let (dir, store) = open_copy(original.path());
        replace(dir.path(), text, at, text[at] ^ 1);
        let access = store.access(SHARD).unwrap();
        let series = (None, Matcher::All(Vec::new()), None);
        let page = Listing::begin(access, series, listed, None, 1 << 20).page(TimeSlice::default());
        let is_whole = page.iter().all(Result::is_ok);
        assert!(!is_whole && store.damaged() == [SHARD], "byte {at} of {text:?}");
    }
}

#[test]
fn a_merge_does_not_drop_blocks_that_a_flipped_key_hides() {
    let dir = scratch();
    let store = open(Config { merge_runs: 2, ..config() }, dir.path());
    let mut journal = Journal::default();
    for version in 1..=2 {
        journal.append(&store, SHARD, batch(SHARD, version, &[cell(2, version as i64, 0, 1)]));
        fold(&store, SHARD).unwrap();
    }
    // The last block of the second run now seems to belong to a run that is being written.
    let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
    let third = shard.begin_run();
    replace(dir.path(), &BlockKey { run: 2, series: 1, start: 2 }.encode(), 3, third.run() as u8);
    assert!(settle(&store, SHARD).is_err_and(|error| error.is_damage()));
    assert_eq!(shard.state().unwrap().runs.len(), 2);
}

fn damage_last_block(store: &ShardStore, root: &Path) {
    let shard = store.inner.open.pin(SHARD).unwrap().unwrap();
    let last = |txn: &heed::RoTxn<'_>, tables: &ShardTables| {
        Ok::<_, EnvError>(tables.runs.last(txn).unwrap().unwrap().1.to_vec())
    };
    let block = shard.env.read(last).unwrap();
    replace(root, &block, 9, block[9] ^ 1);
}

#[test]
fn a_proof_does_not_outlive_a_change_of_the_file() {
    let dir = scratch();
    filled(dir.path());
    let store = open(config(), dir.path());
    assert!(now(store.prove(SHARD)).unwrap().is_good());

    // A file system with a coarse clock could give the changed file its old time.
    damage_last_block(&store, dir.path());
    let file = fs::File::options().write(true).open(dir.path().join("7/data.mdb")).unwrap();
    file.set_modified(UNIX_EPOCH).unwrap();
    assert!(!now(store.prove(SHARD)).unwrap().is_good());
}

#[test]
fn removing_damaged_blocks_keeps_all_others_and_fails_reads_that_are_under_way() {
    let dir = scratch();
    let journal = filled(dir.path());
    let store = open(config(), dir.path());
    damage_last_block(&store, dir.path());
    assert!(scan_with(&store, SHARD, ScanFilter::default()).is_err());
    assert_eq!((store.with_damaged_blocks(), store.lacks(SHARD)), (vec![SHARD], false));

    let mut under_way = store.scan(SHARD, ScanFilter::default()).unwrap();
    assert_eq!(now(store.excise(SHARD)).unwrap(), 1);
    assert!(under_way.next().unwrap().is_err());
    drop((under_way, store));
    let store = open(config(), dir.path());
    assert!(store.lacks(SHARD) && store.with_damaged_blocks().is_empty() && has_checksum(&store));
    assert_whole(&store);
    let left = scan(&store, SHARD);
    let model = journal.content(SHARD);
    assert!(left.len() < model.len() && left.len() >= model.len() * 3 / 4, "{}", left.len());
    assert!(left.iter().all(|(at, value)| model.get(at) == Some(value)));
}
