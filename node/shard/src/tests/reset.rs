//! Shards whose directories are damaged or gone are noticed and reset, and lack data until repair
//! has finished.

use std::{
    fs,
    path::Path,
    pin::pin,
    sync::Arc,
    task::{Context, Waker},
};

use quorate_protocol::id::{Sequence, ShardId};

use super::support::*;
use crate::{AdmitError, ShardStore, executor::Executor, fault::Step};

const OTHER: ShardId = ShardId(8);

/// Two shards with a run each, and the journal they came from.
fn filled(root: &Path) -> Journal {
    let store = open(tiny(), root);
    let mut journal = Journal::default();
    for shard in [SHARD, OTHER] {
        journal.append(&store, shard, batch(shard, 1, &[cell(1, 1, 0, 1), cell(2, 2, 0, 2)]));
        fold(&store, shard).unwrap();
    }
    now(store.close());
    journal
}

fn names(root: &Path) -> Vec<String> {
    let names = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
    names.sort_unstable();
    names
}

fn strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn a_shard_is_named_before_its_first_run_is_live_and_until_it_is_dropped() {
    let dir = scratch();
    let root = Arc::new(dir.path().to_owned());
    let (store, visitor) = Visitor::open(tiny(), dir.path(), move |_, step| {
        if step == Step::Flip {
            assert!(names(&root).contains(&"7.stored".to_owned()), "{:?}", names(&root));
        }
    });
    let mut journal = Journal::default();
    journal.append(&store, SHARD, batch(SHARD, 1, &[cell(1, 1, 0, 1)]));
    assert!(names(dir.path()).is_empty(), "nothing is stored yet");
    fold(&store, SHARD).unwrap();
    assert!(visitor.visits.lock().unwrap().contains(&Step::Flip));
    visitor.detach();
    now(store.drop_shard(SHARD)).unwrap();
    assert!(names(dir.path()).is_empty());
}

#[test]
fn shards_of_an_earlier_version_are_named_at_the_first_start() {
    let dir = scratch();
    filled(dir.path());
    fs::remove_file(dir.path().join("7.stored")).unwrap();
    drop(open(tiny(), dir.path()));
    assert_eq!(names(dir.path()), ["7", "7.stored", "8", "8.stored"]);
}

#[test]
fn a_shard_whose_directory_is_gone_or_empty_lacks_everything_until_it_is_whole_again() {
    type Harm = fn(&Path);
    let harms: [Harm; 2] = [
        |directory| fs::remove_dir_all(directory).unwrap(),
        |directory| {
            fs::remove_dir_all(directory).unwrap();
            fs::create_dir(directory).unwrap();
        },
    ];

    for harm in harms {
        let dir = scratch();
        let mut journal = filled(dir.path());
        harm(&dir.path().join("7"));

        let store = open(tiny(), dir.path());
        assert_eq!((store.lacks(SHARD), store.lacks(OTHER)), (true, false));
        assert!(scan(&store, SHARD).is_empty());

        // The shard takes writes, and still counts as lacking after a restart.
        assert!(store.admit(SHARD, 1).is_ok());
        journal.append(&store, SHARD, batch(SHARD, 2, &[cell(3, 3, 0, 3)]));
        fold(&store, SHARD).unwrap();

        drop(store);
        let store = open(tiny(), dir.path());
        assert!(store.lacks(SHARD));
        assert_eq!(scan(&store, SHARD).len(), 1);

        now(store.mark_refilled(SHARD)).unwrap();
        assert!(!store.lacks(SHARD));

        drop(store);
        let store = open(tiny(), dir.path());
        assert!(!store.lacks(SHARD));
        assert_eq!(names(dir.path()), ["7", "7.stored", "8", "8.stored"]);
        assert_eq!(scan(&store, OTHER), journal.content(OTHER));
    }
}

#[test]
fn a_directory_that_is_removed_while_the_store_runs_is_neither_read_as_empty_nor_written() {
    for is_open in [false, true] {
        let dir = scratch();
        let mut journal = filled(dir.path());
        let store = open(tiny(), dir.path());
        if is_open {
            journal.append(&store, SHARD, batch(SHARD, 2, &[cell(3, 3, 0, 3)]));
            fold(&store, SHARD).unwrap();
        }
        fs::remove_dir_all(dir.path().join("7")).unwrap();
        assert_eq!(store.inner.open.pin(SHARD).is_ok(), is_open);
        journal.append(&store, SHARD, batch(SHARD, 3, &[cell(4, 4, 0, 4)]));
        assert!(fold(&store, SHARD).is_err());
        store.inner.stop_removed();
        assert_eq!(store.damaged(), [SHARD]);
        assert!(now(store.reset_removed(SHARD)).unwrap());
        fold(&store, SHARD).unwrap();
        assert!(store.lacks(SHARD) && store.moved_directories().is_empty());
        assert_eq!(scan(&store, SHARD).len(), 1);
    }
}

#[test]
fn what_is_known_of_shards_outlives_the_directory_of_all_shards() {
    let dir = scratch();
    let root = dir.path().join("shards");
    let known = dir.path().join("stored");
    let open = || {
        let directories = [&root, &known].map(|directory| directory.as_path());
        ShardStore::open_named(tiny(), directories, Executor::Inline, Default::default(), 0)
            .unwrap()
    };

    let store = open();
    let mut journal = Journal::default();
    for shard in [SHARD, OTHER] {
        journal.append(&store, shard, batch(shard, 1, &[cell(1, 1, 0, 1)]));
        fold(&store, shard).unwrap();
    }
    now(store.close());

    assert_eq!(
        (names(&root), names(&known)),
        (strings(&["7", "8"]), strings(&["7.stored", "8.stored"]))
    );

    for _ in 0..2 {
        fs::remove_dir_all(&root).unwrap();
        let store = open();
        assert!(store.lacks(SHARD) && store.lacks(OTHER));
        now(store.close());
    }

    let store = open();
    now(store.mark_refilled(SHARD)).unwrap();
    now(store.drop_shard(OTHER)).unwrap();
    assert!(names(&known).is_empty(), "one has nothing, the other is gone: {:?}", names(&known));
}

#[test]
fn an_empty_shard_that_is_whole_again_is_not_taken_for_a_lost_one() {
    let dir = scratch();
    filled(dir.path());
    fs::remove_dir_all(dir.path().join("7")).unwrap();
    let store = open(tiny(), dir.path());
    now(store.mark_refilled(SHARD)).unwrap();
    drop(store);
    assert!(!open(tiny(), dir.path()).lacks(SHARD));
}

#[test]
fn damaged_files_are_put_aside_when_asked_and_the_journal_goes_into_new_ones() {
    let dir = scratch();
    let root = dir.path();
    let journal = filled(root);

    for aside in ["7.damaged", "7.damaged-2"] {
        fs::write(root.join("7/data.mdb"), vec![0xa5; 64 << 10]).unwrap();
        let store = open(tiny(), root);
        assert_eq!(store.damaged(), [SHARD]);
        assert!(store.lacks(SHARD), "somebody could read the new shard as if it were whole");
        assert!(matches!(store.admit(SHARD, 1), Err(AdmitError::Poisoned(SHARD))));

        journal.replay(&store, Sequence(0));
        assert!(now(store.reset_damaged(OTHER)).is_err(), "nothing is wrong with it");

        assert_eq!(now(store.reset_damaged(SHARD)).unwrap(), root.join(aside));
        assert_eq!(fs::read(root.join(aside).join("data.mdb")).unwrap(), vec![0xa5; 64 << 10]);
        assert!(store.damaged().is_empty() && store.lacks(SHARD));
        assert!(store.admit(SHARD, 1).is_ok());

        fold(&store, SHARD).unwrap();
        assert_content(&scan(&store, SHARD), &journal.content(SHARD));
        assert_whole(&store);
        now(store.close());
    }

    let store = open(tiny(), root);
    assert!(store.lacks(SHARD) && store.damaged().is_empty());
    assert_eq!(store.moved_directories().len(), 2);

    fs::remove_dir_all(root.join("7.damaged")).unwrap();
    now(store.refresh_moved_directories());
    assert_eq!(store.moved_directories(), [(SHARD, root.join("7.damaged-2"))]);

    now(store.drop_shard(SHARD)).unwrap();
    assert_eq!(names(root), ["8", "8.stored"]);
}

#[test]
fn damaged_files_that_nobody_puts_aside_stay_where_they_are() {
    let dir = scratch();
    filled(dir.path());
    fs::remove_file(dir.path().join("7/data.mdb")).unwrap();
    for _ in 0..2 {
        let store: ShardStore = open(tiny(), dir.path());
        assert_eq!(store.damaged(), [SHARD]);
        assert!(scan_with(&store, SHARD, Default::default()).is_err());
        now(store.close());
    }
    assert_eq!(names(dir.path()), ["7", "7.stored", "8", "8.stored"]);
}

#[tokio::test]
async fn the_end_of_a_refill_does_not_hide_a_loss_that_overtakes_it() {
    let dir = scratch();
    filled(dir.path());
    fs::remove_dir_all(dir.path().join("7")).unwrap();
    let store = ShardStore::open(tiny(), dir.path(), Executor::Thread).unwrap();
    let slot = store.inner.slot(SHARD).unwrap();

    // The removal of damaged blocks holds the write lock while it records its loss.
    let mut refilled = pin!(store.mark_refilled(SHARD));
    {
        let _writer = slot.lock_writes().unwrap();
        assert!(refilled.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        store.inner.note_lacking(&slot);
    }
    refilled.await.unwrap();
    assert!(store.lacks(SHARD));

    store.mark_refilled(SHARD).await.unwrap();
    assert!(!store.lacks(SHARD));
}
