//! A shard of which nothing remains gets an empty file, also on a full disk, and no later write
//! goes with the old one.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{Arc, Mutex},
};

use quorate_protocol::id::{Sequence, ShardId, Version};
use quorate_test_support::small_disk::SmallDisk;

use super::{
    rules::{Map, Rule, purge},
    support::*,
};
use crate::{
    Config, EnvError, ScanFilter, ShardError, ShardStore,
    disk_watch::DiskWatch,
    executor::Executor,
    fault::{Fault, Step},
};

/// Stores about 160 KB with version 1, as a dense run.
fn fill(store: &ShardStore, journal: &mut Journal, shard: ShardId) {
    let noise = |at: i64| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()).cast_signed();
    let cells: Vec<Cell> =
        (0..20_000).map(|at| cell(2 + at as u16 % 3, at, 0, noise(at))).collect();
    journal.append(store, shard, batch(shard, 1, &cells));
    now(store.densify(shard)).unwrap();
}

/// Writes a stored point again, with version 3. Returns that value.
fn write_later(store: &ShardStore, journal: &mut Journal) -> Content {
    let later = batch(SHARD, 3, &[cell(2, 0, 0, 7)]);
    let mut content = Content::new();
    add_batch(&mut content, &later);
    journal.append(store, SHARD, later);
    content
}

fn allocated(root: &Path, shard: ShardId) -> u64 {
    fs::metadata(root.join(format!("{shard}/data.mdb"))).unwrap().blocks() * 512
}

#[test]
fn shards_are_emptied_although_another_writer_takes_all_free_space_at_every_step() {
    let Some(disk) = SmallDisk::mount(8 << 20).map(Arc::new) else { return };
    let root = disk.path().join("shards");
    let shards = [SHARD, ShardId(8), ShardId(9)];
    let store = open(Config::default(), &root);
    let mut journal = Journal::default();
    for shard in shards {
        fill(&store, &mut journal, shard);
    }
    now(store.close());

    let hog = Arc::clone(&disk);
    let (store, visitor) = Visitor::open(Config::default(), &root, move |_, _| hog.leave(0));
    let map = Map::default();
    let store = map.serve(store);
    store.keep_reserve();
    disk.leave(0);
    map.delete(&Rule { times: 0..10_000, ..Rule::up_to(2) });
    assert!(purge(&store, SHARD).unwrap_err().is_full());
    assert_eq!(scan(&store, SHARD).len(), 10_000);

    // Only both deletions together cover the shards.
    map.delete(&Rule { times: 10_000..20_000, ..Rule::up_to(2) });
    for shard in shards {
        let before = allocated(&root, shard);
        assert!(purge(&store, shard).unwrap());
        assert!(allocated(&root, shard) < before);
        assert!(scan(&store, shard).is_empty());
    }
    assert!(store.failed_purges().is_empty());
    visitor.detach();
}

#[test]
fn the_reserve_is_on_the_disk_of_the_shards_and_is_refilled() {
    let Some(disk) = SmallDisk::mount(8 << 20) else { return };
    let root = disk.path().join("shards");
    let markers = scratch();
    let directories = [root.as_path(), markers.path()];
    let watch = DiskWatch::default();
    let store = ShardStore::open_named(Config::default(), directories, Executor::Inline, watch, 0);
    let map = Map::default();
    let store = map.serve(store.unwrap());
    store.keep_reserve();
    let mut journal = Journal::default();
    // There are more shards than spares.
    let shards: Vec<ShardId> = (1..=8).map(ShardId).collect();
    for shard in &shards {
        fill(&store, &mut journal, *shard);
    }
    map.delete(&Rule::up_to(2));
    for shard in shards {
        disk.leave(0);
        assert!(purge(&store, shard).unwrap());
    }
}

#[test]
fn a_crash_at_any_step_keeps_the_state_and_the_unfolded_writes() {
    let mut stopped_at = Vec::new();
    for at in 0.. {
        let Some(disk) = SmallDisk::mount(8 << 20) else { return };
        let root = disk.path().join("shards");
        let mut journal = Journal::default();
        let store = open(Config::default(), &root);
        fill(&store, &mut journal, SHARD);
        // One unfolded batch is covered, and one is not.
        journal.append(&store, SHARD, batch(SHARD, 2, &[cell(3, 5, 0, 1)]));
        let later = write_later(&store, &mut journal);
        now(store.close());
        let map = Map::default();
        map.delete(&Rule::up_to(2));

        let trap = Arc::new(Trap { at, fault: Some(Fault::Stop), ..Trap::default() });
        let probe = Arc::clone(&trap);
        let store = ShardStore::open_probed(Config::default(), &root, Executor::Inline, probe);
        let store = map.serve(store.unwrap());
        store.keep_reserve();
        journal.replay(&store, Sequence(0));
        disk.leave(0);
        let outcome = purge(&store, SHARD);
        assert_eq!(store.applied_through(), Sequence(1), "the journal must keep the rest");
        drop(store);

        disk.leave(0);
        let store = map.serve(open(Config::default(), &root));
        store.keep_reserve();
        assert_eq!(store.found_applied(), Sequence(1), "step {at}");
        assert_eq!(store.highest_version(), Version(1));
        assert!(!store.inner.slot(SHARD).unwrap().health.is_lacking());
        journal.replay(&store, Sequence(0));
        assert_content(&scan(&store, SHARD), &later);
        purge(&store, SHARD).unwrap();
        assert_eq!(runs(&store, SHARD), 0);
        disk.clear();
        fold(&store, SHARD).unwrap();
        assert_whole(&store);
        drop(store);
        // This store knows no deletions, and so shows what the file holds.
        assert_content(&scan(&open(Config::default(), &root), SHARD), &later);

        if !matches!(outcome, Err(ShardError::Interrupted)) {
            assert!(outcome.unwrap());
            break;
        }
        stopped_at.extend(trap.steps.lock().unwrap().pop());
    }
    for step in [Step::EmptyBegins, Step::Committed, Step::Replace, Step::Replaced] {
        assert!(stopped_at.contains(&step), "{step:?}");
    }
}

#[test]
fn a_later_write_survives_whenever_it_arrives() {
    for moment in [None, Some(Step::EmptyBegins), Some(Step::DenseWritten), Some(Step::Replaced)] {
        let dir = scratch();
        let mut journal = Journal::default();
        fill(&open(Config::default(), dir.path()), &mut journal, SHARD);

        let journal = Arc::new(Mutex::new(journal));
        let log = Arc::clone(&journal);
        let (store, visitor) = Visitor::open(Config::default(), dir.path(), move |store, step| {
            if moment == Some(step) {
                write_later(store, &mut log.lock().unwrap());
                // At the later steps, a fold would wait for the write lock.
                if step == Step::EmptyBegins {
                    fold(store, SHARD).unwrap();
                }
            }
        });

        let map = Map::default();
        let store = map.serve(store);
        map.delete(&Rule::up_to(2));
        if moment.is_none() {
            write_later(&store, &mut journal.lock().unwrap());
            fold(&store, SHARD).unwrap();
        }

        assert!(purge(&store, SHARD).unwrap());
        visitor.detach();
        fold(&store, SHARD).unwrap();

        let versions: Vec<Version> =
            scan(&store, SHARD).into_values().map(|(version, _)| version).collect();
        assert_eq!(versions, [Version(3)], "{moment:?}");
        assert_whole(&store);
    }
}

#[test]
fn a_scan_a_backup_and_a_repair_that_are_under_way_bring_nothing_back() {
    let dir = scratch();
    let map = Map::default();
    let store = map.serve(open(Config { scan_bytes: 1, ..Config::default() }, dir.path()));
    let mut journal = Journal::default();
    fill(&store, &mut journal, SHARD);
    let image = now(store.describe_image(SHARD)).unwrap().unwrap();
    let pulled = store.scan(SHARD, ScanFilter::default()).unwrap().map(Result::unwrap).collect();
    let mut running = store.scan(SHARD, ScanFilter::default()).unwrap();
    running.next().unwrap().unwrap();

    map.delete(&Rule::up_to(2));
    assert!(purge(&store, SHARD).unwrap());
    assert!(running.all(|item| item.is_ok()));
    let piece = now(store.read_image(SHARD, image.stamp, (0, 4096)));
    assert!(matches!(piece, Err(ShardError::ImageChanged(SHARD))));
    store.ingest_now(SHARD, pulled).unwrap();
    assert_eq!(runs(&store, SHARD), 0);
    assert_whole(&store);
}

#[test]
fn a_short_write_counts_as_a_full_disk_although_space_has_just_come_back() {
    let Some(disk) = SmallDisk::mount(8 << 20) else { return };
    let store = open(Config::default(), disk.path());
    let shard = store.inner.open.pin_or_create(SHARD).unwrap();
    disk.leave(0);
    let written: Result<(), _> = shard.env.write(|_, _| {
        disk.clear();
        Err(heed::Error::Io(rustix::io::Errno::IO.into()))
    });
    assert!(matches!(written, Err(EnvError::Full { .. })), "{written:?}");
}
