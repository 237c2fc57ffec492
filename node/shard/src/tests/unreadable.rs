//! Shards of which the disk cannot read a part.

use std::{fs, os::unix::fs::symlink, path::Path};

use quorate_protocol::id::ShardId;
use quorate_test_support::bad_disk::BadDisk;

use super::support::*;
use crate::{AdmitError, EnvError, ScanFilter, ShardError, verify_dir};

const OTHER: ShardId = ShardId(8);

/// Makes two shards, the first of them on the bad disk, and lets the process die.
fn filled(root: &Path, disk: &BadDisk) -> Journal {
    let home = disk.path().join("7");
    fs::create_dir(&home).unwrap();
    symlink(&home, root.join("7")).unwrap();
    let store = open(tiny(), root);
    let mut journal = Journal::default();
    for shard in [OTHER, SHARD] {
        for time in 0..40 {
            let cells: Vec<Cell> = (0..100).map(|series| cell(series, time, 0, time)).collect();
            journal.append(&store, shard, batch(shard, 1, &cells));
        }
        fold(&store, shard).unwrap();
    }
    journal
}

#[test]
fn a_shard_with_an_unreadable_sector_costs_the_node_that_shard_only() {
    let Some(disk) = BadDisk::mount() else { return };
    let dir = scratch();
    let root = dir.path();
    let journal = filled(root, &disk);
    disk.lose(disk.forget(&root.join("7/data.mdb"), 16 << 10));
    let error = verify_dir(&root.join("7")).unwrap_err();
    assert!(matches!(error, ShardError::Env(EnvError::Unreadable { .. })), "{error}");

    let store = open(tiny(), root);
    assert!(scan_with(&store, SHARD, ScanFilter::default()).is_err());
    assert_eq!(store.unreadable(), [SHARD]);
    assert_eq!(store.stats().poisoned, 1);
    assert!(matches!(store.admit(SHARD, 1), Err(AdmitError::Poisoned(SHARD))));
    for error in [store.verify(SHARD).unwrap_err(), fold(&store, SHARD).unwrap_err()] {
        assert!(matches!(error, ShardError::Poisoned { .. }), "{error}");
    }
    assert!(scan_with(&store, SHARD, ScanFilter::default()).is_err());
    assert_eq!(scan(&store, OTHER), journal.content(OTHER));
}

#[test]
fn a_verification_finds_the_sector_before_anybody_touches_it() {
    let Some(disk) = BadDisk::mount() else { return };
    let dir = scratch();
    let root = dir.path();
    filled(root, &disk);
    let place = disk.forget(&root.join("7/data.mdb"), 16 << 10);
    let store = open(tiny(), root);
    assert_eq!((store.stats().poisoned, store.stats().unread), (0, 0));
    disk.lose(place);
    assert!(matches!(store.verify(SHARD), Err(ShardError::Poisoned { .. })));
    assert_eq!(store.unreadable(), [SHARD]);
    assert!(store.verify(OTHER).unwrap().is_good());
}
