//! Shards that are only read, or not used at all: they change no file, are opened only when needed,
//! and close under pressure.

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{Batch, EncodedBatch, PartHeader, Selection, encode_part},
    id::{FieldId, Sequence, ShardId, Version},
    point::Point,
};

use super::support::*;
use crate::{Config, DigestFilter, ShardStore, idle::close_unused, store::limits::OpenShardLimits};

const ALWAYS: Range<i64> = i64::MIN..i64::MAX;

/// Gives shard N one row at time N, of the series `cpu,host=N2`.
fn fill(store: &ShardStore, journal: &mut Journal, shards: Range<u16>) {
    for number in shards {
        let shard = ShardId(number.into());
        let row = cell(10 * number + 2, number.into(), 0, 1);
        journal.append(store, shard, batch(shard, 1, &[row]));
        fold(store, shard).unwrap();
    }
}

/// Creates shards 1 to 5, and closes them.
fn closed(root: &Path) -> Journal {
    let store = open(tiny(), root);
    let mut journal = Journal::default();
    fill(&store, &mut journal, 1..6);
    now(store.close());
    journal
}

/// The inode and the time of the last change of each file and directory.
fn files(path: &Path) -> BTreeMap<PathBuf, (u64, i64, i64)> {
    let found = fs::metadata(path).unwrap();
    let mut all =
        BTreeMap::from([(path.to_owned(), (found.ino(), found.ctime(), found.ctime_nsec()))]);
    for entry in fs::read_dir(path).into_iter().flatten() {
        all.extend(files(&entry.unwrap().path()));
    }
    all
}

fn first_key(store: &ShardStore, shard: u64, name: &str, times: Range<i64>) -> Option<Bytes> {
    let name = Some(Bytes::copy_from_slice(name.as_bytes()));
    now(store.first_keys(vec![ShardId(shard)], name, times)).unwrap().remove(0).unwrap()
}

#[test]
fn reads_of_closed_shards_change_no_file() {
    let dir = scratch();
    let journal = closed(dir.path());
    let before = files(dir.path());
    let store = open(tiny(), dir.path());
    // The pool holds two shards, so each is opened and closed twice.
    for shard in (1..6).chain(1..6).map(ShardId) {
        assert_eq!(scan(&store, shard), journal.content(shard));
        assert_eq!(store.digest(shard, DigestFilter::default()).unwrap().len(), 1);
        assert!(store.verify(shard).unwrap().is_good());
        settle(&store, shard).unwrap();
    }
    now(store.close());
    assert_eq!(files(dir.path()), before);
}

#[test]
fn a_shard_that_was_opened_for_reading_takes_writes_beside_its_readers() {
    let dir = scratch();
    let mut journal = closed(dir.path());
    let store = open(tiny(), dir.path());
    let shard = ShardId(1);
    assert_eq!(scan(&store, shard).len(), 1);
    journal.append(&store, shard, batch(shard, 2, &[cell(9, 9, 0, 1)]));
    std::thread::scope(|threads| {
        threads.spawn(|| (0..20).for_each(|_| assert_eq!(scan(&store, shard).len(), 2)));
        fold(&store, shard).unwrap();
    });
    assert!(!dir.path().join("1/summary").exists());
    drop(store);
    let store = open(tiny(), dir.path());
    assert_eq!(store.found_applied(), Sequence(6));
    assert_eq!(scan(&store, shard), journal.content(shard));
}

#[test]
fn first_keys_and_spans_open_no_shard_twice_and_follow_writes() {
    let dir = scratch();
    let mut journal = closed(dir.path());
    let store = open(tiny(), dir.path());
    let ask = |shard: u64| {
        let time = shard as i64;
        let key = Bytes::from(format!("cpu,host={shard}2"));
        assert_eq!(first_key(&store, shard, "cpu", ALWAYS), Some(key.clone()));
        assert_eq!(first_key(&store, shard, "cpu", time..time + 1), Some(key));
        assert_eq!(first_key(&store, shard, "cpu", time + 1..i64::MAX), None);
        assert_eq!(first_key(&store, shard, "cpu", i64::MIN..time), None);
        assert_eq!(first_key(&store, shard, "cp", ALWAYS), None);
        assert_eq!(store.inner.latest(ShardId(shard)).unwrap(), Some(time));
    };
    for shard in 1..6 {
        ask(shard);
        store.inner.open.close_idle(ShardId(shard));
    }
    (1..6).for_each(ask);
    assert_eq!(store.stats().open, 0);

    let shard = ShardId(5);
    journal.append(&store, shard, batch(shard, 2, &[cell(2, 8, 0, 1)]));
    assert_eq!(first_key(&store, 5, "cpu", ALWAYS).unwrap(), "");
    fold(&store, shard).unwrap();
    assert_eq!(first_key(&store, 5, "cpu", 8..9).unwrap(), "cpu,host=2");
}

/// Stores four times so many measurements, checks the first key of each, and returns how many
/// absent ones the outline rules out.
fn ruled_out_beside(count: usize) -> usize {
    let dir = scratch();
    let store = open(Config::default(), dir.path());

    // `m1+` sorts between `m1` and `m1,host=a`.
    let names =
        (0..count).flat_map(|number| ["", "+", "-", ", "].map(|end| format!("m{number}{end}")));
    let mut rows = Batch::new();
    let mut firsts = Vec::new();

    for (at, name) in names.enumerate() {
        let tagged = |host: &str| Point::builder(&name).tag("host", host);
        let first = if at % 3 == 0 { Point::builder(&name) } else { tagged("a") };
        let first = first.field("v", 1_i64).at(1).unwrap();
        rows.push(&first);
        for other in 0..=at % 11 {
            rows.push(&tagged(&format!("b{other}")).field("v", 1_i64).at(1).unwrap());
        }
        firsts.push((name, first.key().clone()));
    }

    let header = PartHeader { shard: SHARD, version: Version(1), ..PartHeader::default() };
    let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
    let part = encode_part(&rows, &header, Selection::All, &id).unwrap();
    store.accept(SHARD, Sequence(1), EncodedBatch::parse(part).unwrap()).unwrap();
    fold(&store, SHARD).unwrap();

    for (name, key) in firsts {
        assert_eq!(first_key(&store, SHARD.0, &name, ALWAYS), Some(key), "{name}");
        assert_eq!(first_key(&store, SHARD.0, &format!("{name}!"), ALWAYS), None, "{name}");
    }

    let outline = store.inner.open.outline(SHARD).unwrap();
    assert!(outline.first_key(Some(b"m0")).is_some());
    (0..100)
        .filter(|number| outline.first_key(Some(format!("x{number}").as_bytes())) == Some(None))
        .count()
}

#[test]
fn each_measurement_has_its_first_key_within_an_outline_and_beyond_it() {
    for (count, expected) in [(20, 100..101), (26, 80..100), (60, 30..75), (100, 0..1)] {
        let ruled_out = ruled_out_beside(count);
        assert!(expected.contains(&ruled_out), "{count}: {ruled_out}");
    }
}

#[test]
fn a_read_of_many_shards_leaves_the_written_one_open() {
    let dir = scratch();
    let mut journal = closed(dir.path());
    let store = open(Config { max_open_shards: 4, ..tiny() }, dir.path());
    fill(&store, &mut journal, 7..8);
    (1..6).for_each(|shard| drop(scan(&store, ShardId(shard))));
    assert!(store.inner.open.is_open(SHARD));
}

#[test]
fn a_repeated_read_of_more_shards_than_the_pool_holds_finds_most_of_them_open() {
    let dir = scratch();
    let store = open(Config { max_open_shards: 20, ..tiny() }, dir.path());
    fill(&store, &mut Journal::default(), 1..23);
    (1..23).for_each(|shard| store.inner.open.close_idle(ShardId(shard)));
    let was_open = |shard: &ShardId| {
        let was_open = store.inner.open.is_open(*shard);
        assert_eq!(scan(&store, *shard).len(), 1);
        was_open
    };
    let found = (1..23).cycle().take(5 * 22).map(ShardId).filter(was_open).count();
    assert!(found > 2 * 22, "{found}");
}

#[tokio::test(start_paused = true)]
async fn unused_written_shards_are_closed_and_used_ones_stay_open() {
    let dir = scratch();
    let store = open(Config::default(), dir.path());
    let mut journal = Journal::default();
    fill(&store, &mut journal, 1..4);
    let is_open = || [1, 2, 3].map(|shard| store.inner.open.is_open(ShardId(shard)));
    let pass = |seconds| tokio::time::sleep(Duration::from_secs(seconds));
    store.set_over(ShardId(1));
    store.start();
    pass(35).await;
    assert_eq!(is_open(), [false, true, true]);
    for _ in 0..4 {
        assert_eq!(scan(&store, ShardId(2)).len(), 1);
        pass(60).await;
    }
    assert_eq!(is_open()[1..], [true, false]);
    pass(60).await;
    assert_eq!(is_open()[1..], [false, false]);
    store.close().await;
}

#[tokio::test(start_paused = true)]
async fn shards_that_are_only_read_stay_open_unless_their_maps_are_large() {
    let dir = scratch();
    let journal = closed(dir.path());
    let file = fs::metadata(dir.path().join("1/data.mdb")).unwrap().len();
    // Page tables get three sixteenths of the memory, so the second case has room for those of two
    // and a half shards.
    let for_two = file.next_multiple_of(64 << 10) / 512 * 5 / 2 * 16 / 3;
    for (open_bytes, kept) in [(2 << 20, 5), (for_two, 2)] {
        let store = open(Config { open_bytes, ..Config::default() }, dir.path());
        let sweeps = tokio::spawn(close_unused(Arc::clone(&store.inner)));
        for shard in (1..6).map(ShardId) {
            assert_eq!(scan(&store, shard), journal.content(shard));
        }
        tokio::time::sleep(Duration::from_secs(65)).await;
        assert_eq!(store.stats().open, 5);
        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!(store.stats().open, kept);
        store.close().await;
        sweeps.await.unwrap();
    }
}

#[test]
fn further_read_only_shards_get_the_memory_that_written_ones_leave() {
    let dir = scratch();
    let mut journal = closed(dir.path());
    let mut store = open(Config::default(), dir.path());
    let pool = &mut Arc::get_mut(&mut store.inner).unwrap().open;
    // The memory is enough for one written shard and one further shard.
    pool.limits =
        OpenShardLimits { guaranteed_open: 2, most: 100, bytes: 392 << 10, ..pool.limits };
    let read_all = || (1..6).for_each(|shard| drop(scan(&store, ShardId(shard))));
    read_all();
    assert_eq!(store.stats().open, 5);
    fill(&store, &mut journal, 7..8);
    assert_eq!(store.stats().open, 3);
    read_all();
    assert_eq!(store.stats().open, 3);
    assert!(store.inner.open.is_open(SHARD));
    store.inner.open.close_idle(SHARD);
    read_all();
    assert_eq!(store.stats().open, 5);
}
