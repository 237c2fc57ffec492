//! A forgotten shard leaves nothing behind, ends no read short, and can come back.

use quorate_protocol::id::{Sequence, ShardId};

use super::{
    rules::{Map, Rule, purge},
    support::*,
};
use crate::{ScanFilter, ShardStore};

fn write(store: &ShardStore, journal: &mut Journal, time: i64) {
    let cells: Vec<Cell> = (0..20).map(|series| cell(series, time, 0, time)).collect();
    journal.append(store, SHARD, batch(SHARD, 1, &cells));
}

#[test]
fn a_forgotten_shard_is_gone_from_the_disk_and_takes_rows_again() {
    let dir = scratch();
    let mut journal = Journal::default();
    let store = open(tiny(), dir.path());
    write(&store, &mut journal, 0);
    fold(&store, SHARD).unwrap();
    let early = store.last_record(SHARD);
    write(&store, &mut journal, 1);
    let last = store.last_record(SHARD);
    assert!(!now(store.forget(SHARD, early, || true)).unwrap(), "a batch has come since");
    assert!(!now(store.forget(SHARD, last, || false)).unwrap(), "the node holds it again");
    assert_content(&scan(&store, SHARD), &journal.content(SHARD));

    let mut reading = store.scan(SHARD, ScanFilter::default()).unwrap();
    reading.next().unwrap().unwrap();
    assert!(now(store.forget(SHARD, last, || true)).unwrap());
    assert!(reading.any(|item| item.is_err()), "the read has ended short");
    drop(reading);
    assert!(store.shards().is_empty() && store.sizes().is_empty());
    assert_eq!((store.applied_through(), store.stats().fresh_bytes), (Sequence(2), 0));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

    write(&store, &mut journal, 2);
    assert_eq!(store.shards(), [SHARD]);
    fold(&store, SHARD).unwrap();
    drop(store);
    let store = open(tiny(), dir.path());
    assert!(!store.lacks(SHARD));
    assert_eq!(scan(&store, SHARD).len(), 20);
    assert_whole(&store);
}

#[test]
fn a_shard_that_has_come_back_stays_listed_when_a_purge_empties_its_file() {
    let dir = scratch();
    let mut journal = Journal::default();
    let map = Map::default();
    let store = map.serve(open(tiny(), dir.path()));
    write(&store, &mut journal, 0);
    assert!(now(store.forget(SHARD, store.last_record(SHARD), || true)).unwrap());
    write(&store, &mut journal, 1);
    fold(&store, SHARD).unwrap();
    map.delete(&Rule::up_to(1));
    assert!(purge(&store, SHARD).unwrap());
    assert_eq!(store.series(SHARD), 0);
    assert_eq!(store.shards(), [SHARD], "nothing would delete the file after the next move");
}

#[test]
fn a_forgotten_shard_takes_no_damaged_files_of_another_shard_along() {
    let dir = scratch();
    let mut journal = Journal::default();
    let other = ShardId(8);
    let store = open(tiny(), dir.path());
    write(&store, &mut journal, 0);
    journal.append(&store, other, batch(other, 1, &[cell(2, 0, 0, 0)]));
    for shard in [SHARD, other] {
        fold(&store, shard).unwrap();
    }
    drop(store);
    std::fs::write(dir.path().join("8/data.mdb"), vec![0xa5; 64 << 10]).unwrap();

    let store = open(tiny(), dir.path());
    let aside = now(store.reset_damaged(other)).unwrap();
    assert!(now(store.forget(SHARD, store.last_record(SHARD), || true)).unwrap());
    assert!(aside.join("data.mdb").exists());
}
