//! Repair marks after crashes, on full disks, and while others are added.

use super::*;
use crate::disk::{FaultDisk, Keep, MemoryDisk};

fn mark(shard: u64, from: i64, to: i64) -> Mark {
    let shard = ShardId(shard);
    let owner = NodeId(2);
    Mark { shard, owner, reason: MarkReason::HintExpired, from, to }
}

fn open(disk: impl Disk + 'static) -> Marks {
    let path = PathBuf::from("/handoff").join(FILE);
    Marks::open(path, 3, Arc::new(disk), Executor::Inline).unwrap()
}

#[tokio::test]
async fn marks_are_durable_when_added_and_widen() {
    let disk = MemoryDisk::new();
    let marks = open(disk.clone());
    marks.add(mark(1, 10, 20)).await.unwrap();
    marks.add(mark(1, -5, 12)).await.unwrap();
    marks.add(mark(2, 0, 0)).await.unwrap();
    for keep in [Keep::All, Keep::Synced, Keep::Last(3)] {
        let again = open(disk.crash(keep));
        assert_eq!(again.list(), [mark(1, -5, 20), mark(2, 0, 0)], "{keep:?}");
    }
}

#[tokio::test]
async fn a_mark_ends_durably_unless_something_was_added_since_it_was_seen() {
    let disk = MemoryDisk::new();
    let marks = open(disk.clone());
    let damaged = |shard| Mark { reason: MarkReason::Damaged, ..mark(shard, 10, 20) };
    for mark in [damaged(1), damaged(2), mark(1, 0, 1)] {
        marks.add(mark).await.unwrap();
    }
    let mut seen = marks.seen();
    let all = [mark(1, 0, 1), damaged(1), damaged(2)];
    assert_eq!(seen.iter().map(|seen| seen.mark).collect::<Vec<_>>(), all);
    seen.remove(0);
    // A range that is covered is something new all the same.
    marks.add(Mark { from: 12, to: 13, ..damaged(2) }).await.unwrap();
    for seen in seen {
        marks.end(seen).await.unwrap();
    }
    let left = [mark(1, 0, 1), damaged(2)];
    assert_eq!(marks.list(), left);
    assert_eq!(open(disk.crash(Keep::Synced)).list(), left);
    marks.add(damaged(1)).await.unwrap();
    assert_eq!(open(disk.crash(Keep::Synced)).list().len(), 3);
}

#[test]
fn marks_are_stored_as_specified() {
    for vector in quorate_test_support::spec::vectors("mark") {
        let mark = Mark::parse(7, &Bytes::from(vector.bytes.clone())).unwrap();
        assert_eq!(mark.owner.0, vector.number::<u64>("owner"));
        assert_eq!(mark.reason.code(), vector.number::<u64>("reason"));
        assert_eq!(mark.from, vector.number::<i64>("from"));
        assert_eq!(mark.to, vector.number::<i64>("to"));
        assert_eq!(mark.payload()[..], vector.bytes);
    }
}

#[tokio::test]
async fn a_mark_that_widens_with_every_write_does_not_grow_the_file() {
    let disk = MemoryDisk::new();
    let marks = open(disk.clone());
    let length = || disk.content(&Path::new("/handoff").join(FILE)).unwrap().len();
    let period = MAX_APPENDED.cast_signed();

    for time in 0..period {
        marks.add(mark(1, time, time)).await.unwrap();
    }
    let longest = length();
    for time in period..period * 5 / 2 {
        marks.add(mark(1, time, time)).await.unwrap();
    }

    assert!(length() < longest, "{} bytes after {longest}", length());
    assert_eq!(open(disk.crash(Keep::Synced)).list(), [mark(1, 0, period * 5 / 2 - 1)]);
}

#[tokio::test]
async fn a_covered_mark_writes_nothing() {
    let disk = FaultDisk::new(Arc::new(MemoryDisk::new()));
    let marks = open(disk.clone());
    marks.add(mark(1, 10, 20)).await.unwrap();
    let before = disk.operations();
    marks.add(mark(1, 11, 20)).await.unwrap();
    assert_eq!(disk.operations(), before);
}

#[tokio::test]
async fn failures_reach_the_caller_and_pass() {
    let memory = MemoryDisk::new();
    let disk = FaultDisk::new(Arc::new(memory.clone()));
    let marks = open(disk.clone());
    disk.set_room(Some(10));
    assert!(matches!(marks.add(mark(1, 0, 1)).await, Err(HandoffError::DiskFull)));
    disk.set_room(None);
    disk.fail_sync(1);
    assert!(matches!(marks.add(mark(2, 0, 1)).await, Err(HandoffError::Io(_))));
    assert!(marks.list().is_empty());
    marks.add(mark(3, 0, 1)).await.unwrap();
    marks.add(mark(4, 0, 1)).await.unwrap();
    assert_eq!(disk.injected().full, 1);
    let again = open(memory.crash(Keep::Synced));
    assert_eq!(again.list(), [mark(3, 0, 1), mark(4, 0, 1)]);
}

#[tokio::test]
async fn marks_are_durable_behind_one_that_could_not_be_ended() {
    let memory = MemoryDisk::new();
    let disk = FaultDisk::new(Arc::new(memory.clone()));
    let marks = open(disk.clone());
    for shard in [1, 2] {
        marks.add(mark(shard, 0, 9)).await.unwrap();
    }
    // The new file is synced, and has its name; the directory is not synced.
    disk.fail_sync(2);
    marks.end(marks.seen()[0]).await.unwrap_err();
    assert_eq!((disk.injected().syncs, marks.list().len()), (1, 2));
    for added in [mark(1, 3, 4), mark(3, 0, 9)] {
        marks.add(added).await.unwrap();
        for keep in [Keep::All, Keep::Synced] {
            let found = open(memory.crash(keep)).list();
            assert!(
                found.iter().any(|mark| mark.shard == added.shard),
                "{added:?} {keep:?}: {found:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_crash_at_every_operation_keeps_what_was_acknowledged() {
    for stop in 0.. {
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        disk.stop_after(stop);
        let path = PathBuf::from("/handoff").join(FILE);
        let mut acked = Vec::new();
        for _ in 0..2 {
            let opened = Marks::open(path.clone(), 3, Arc::new(disk.clone()), Executor::Inline);
            let Ok(marks) = opened else { continue };
            for shard in acked.len() as u64..acked.len() as u64 + 3 {
                if marks.add(mark(shard, 0, 1)).await.is_ok() {
                    acked.push(mark(shard, 0, 1));
                }
            }
        }
        for keep in [Keep::All, Keep::Synced, Keep::First(30), Keep::Sectors(stop)] {
            let found = open(memory.crash(keep)).list();
            assert!(acked.iter().all(|mark| found.contains(mark)), "stop {stop} {keep:?}");
        }
        if disk.injected().stopped == 0 {
            assert!(stop > 20);
            return;
        }
    }
}

#[tokio::test]
async fn a_cut_that_takes_a_mark_of_damage_is_noticed() {
    let disk = MemoryDisk::new();
    let marks = open(disk.clone());
    let path = PathBuf::from("/handoff").join(FILE);
    let damaged = [1, 2].map(|shard| Mark { reason: MarkReason::Damaged, ..mark(shard, 0, 9) });
    for mark in damaged {
        marks.add(mark).await.unwrap();
    }
    let length = disk.open(&path, Open::Read).unwrap().length().unwrap();
    for cut in 0..=length {
        let image = disk.crash(Keep::Synced);
        image.open(&path, Open::Existing).unwrap().set_length(cut).unwrap();
        let again = open(image);
        assert!(again.was_damaged() || again.list() == damaged, "cut at {cut} of {length}");
        assert!(cut < length || !again.was_damaged());
    }
}
