//! The blocks that 0.1.5 has stored too large can be read, are rewritten, and lose their marks of
//! damage.
//!
//! `tests/compatibility/make_oversized.py` has made the archive, and describes its shards.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use quorate_protocol::{id::ShardId, rows::cut::Size};
use quorate_test_support::archive::extract;
use tempfile::TempDir;

use super::{
    rules::{Map, Rule, purge},
    support::*,
};
use crate::{Config, DigestFilter, ScanFilter, SeriesRows, ShardStore};

const MARKED: ShardId = ShardId(1);
const TEXT: ShardId = ShardId(2);
const UNREAD: ShardId = ShardId(3);
const BURST: usize = 4_200;
const VALUES: u64 = 2_048 * BURST as u64 + 700_000;

fn old_store() -> (ShardStore, PathBuf, TempDir) {
    let archive = "../../tests/released/5bd61798-oversized.tar.zst";
    let root = extract(&Path::new(env!("CARGO_MANIFEST_DIR")).join(archive));
    let shards = root.path().join("data-n1/shards");
    (open(Config::default(), &shards), shards, root)
}

fn contacts(store: &ShardStore, shard: ShardId) -> usize {
    let filter = ScanFilter { fields: vec!["c7".into()], ..ScanFilter::default() };
    store.scan(shard, filter).unwrap().map(|item| item.unwrap().rows.len()).sum()
}

fn copies(shards: &Path, shard: ShardId) -> Vec<PathBuf> {
    let all = fs::read_dir(shards.join(format!("{shard}/quarantine"))).unwrap();
    all.map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().unwrap() == "block")
        .collect()
}

#[test]
#[ignore = "slow"]
fn a_block_that_was_taken_for_damaged_is_read_and_rewritten_and_its_marks_are_cleared() {
    let (store, shards, _root) = old_store();
    assert_eq!((store.with_damaged_blocks(), copies(&shards, MARKED).len()), (vec![MARKED], 1));
    assert_eq!(contacts(&store, MARKED), BURST);
    // In a cluster, the removal of damaged blocks may come first.
    assert_eq!((now(store.excise(MARKED)).unwrap(), store.lacks(MARKED)), (0, false));

    settle(&store, MARKED).unwrap();
    assert_eq!(store.take_cleared(), BTreeSet::from([MARKED]));
    let report = store.verify(MARKED).unwrap();
    assert_eq!((report.found, report.oversized, report.values), (0, 0, VALUES));
    assert_eq!((report.garbage_blocks, contacts(&store, MARKED)), (0, BURST));
    assert!(
        store.with_damaged_blocks().is_empty() && store.sizes().iter().all(|size| !size.damaged)
    );
    assert!(copies(&shards, MARKED).is_empty() && store.removed_oversized().is_empty());
}

#[test]
#[ignore = "slow"]
fn a_block_without_marks_is_read_and_a_verification_has_it_rewritten() {
    let (store, ..) = &old_store();
    assert_eq!(contacts(store, UNREAD), BURST);
    now(store.certify(UNREAD)).unwrap();
    settle(store, UNREAD).unwrap();
    let report = store.verify(UNREAD).unwrap();
    assert_eq!((report.found, report.oversized, report.values), (0, 0, VALUES));
    assert!(store.losses().waiting().is_empty());
}

#[test]
fn a_purge_cuts_a_block_anew_that_it_would_otherwise_copy() {
    let (store, _, _root) = old_store();
    let map = Map::default();
    let store = map.serve(store);
    let other = batch(UNREAD, 1, &[cell(0, 0, 0, 1)]).decode().unwrap().into_rows();
    let other = other.map(|(key, _, rows)| SeriesRows { key, rows });
    store.ingest_now(UNREAD, other.collect()).unwrap();
    map.delete(&Rule { times: 0..1, ..Rule::up_to(1) });
    assert!(purge(&store, UNREAD).unwrap());
    let report = store.verify(UNREAD).unwrap();
    assert_eq!((report.found, report.oversized, report.values), (0, 0, VALUES));
}

#[test]
fn a_block_that_is_only_in_quarantine_is_reported_and_stays() {
    let (store, shards, _root) = old_store();
    let copy = shards.join("2/quarantine/0000000001-00000000000000000001--5.block");
    fs::create_dir(copy.parent().unwrap()).unwrap();
    fs::copy(&copies(&shards, MARKED)[0], &copy).unwrap();
    settle(&store, TEXT).unwrap();
    now(store.refresh_removed_oversized());
    assert_eq!(store.removed_oversized(), BTreeSet::from([(TEXT, copy.clone())]));
    assert!(store.take_cleared().is_empty());
    fs::remove_file(copy).unwrap();
    now(store.refresh_removed_oversized());
    assert!(store.removed_oversized().is_empty());
}

#[test]
#[ignore = "slow"]
fn other_damage_keeps_the_mark_of_an_only_owner() {
    let (store, shards, _root) = old_store();
    fs::write(shards.join("1/quarantine/00000000000000000009.batch"), "lost").unwrap();
    settle(&store, MARKED).unwrap();
    assert!(store.take_cleared().is_empty() && store.with_damaged_blocks().is_empty());
}

#[test]
fn a_block_with_very_many_bytes_is_read() {
    let (store, ..) = &old_store();
    for takes_bundles in [false, true] {
        let found = scan_pieces(store, takes_bundles);
        assert_eq!(found.len(), 20_024);
    }
    assert_eq!(store.digest(TEXT, DigestFilter::default()).unwrap()[0].cells, 20_024);
    assert!(now(store.describe_image(TEXT)).unwrap().is_some());
}

fn scan_pieces(store: &ShardStore, takes_bundles: bool) -> Content {
    let mut content = Content::new();
    for item in store.scan(TEXT, ScanFilter { takes_bundles, ..ScanFilter::default() }).unwrap() {
        let item = item.unwrap();
        assert!(item.rows.borrowed().size(0..item.rows.len()).fits(Size::FRAME));
        add_rows(&mut content, &item.key, &item.rows);
    }
    content
}
