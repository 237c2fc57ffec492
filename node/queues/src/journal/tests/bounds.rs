//! The first or the last records of a journal are gone, and only its bounds show that.

use super::power_cuts::{MODES, start};
use super::*;

const BOUNDS: &str = "/data/bounds";

/// A journal of three segments, of which every record is synced.
async fn filled(disk: &MemoryDisk, durability: Durability) -> Journal {
    let journal = start(disk.clone(), durability, 0).unwrap().journal;
    for _ in 0..20 {
        journal.append_durable(ShardId(1), vec![7; 1_000].into()).await.unwrap();
    }
    journal
}

fn segment(number: u64) -> PathBuf {
    home().directory.join(crate::segment::name::of(number))
}

/// A copy of the disk with one changed file.
fn changed(disk: &MemoryDisk, path: &Path, change: impl FnOnce(&mut Vec<u8>)) -> MemoryDisk {
    let copy = disk.crash(Keep::All);
    let mut bytes = disk.content(path).unwrap();
    change(&mut bytes);
    copy.replace(path, bytes);
    copy
}

fn lost(disk: MemoryDisk, durability: Durability, applied: u64) -> u64 {
    start(disk, durability, applied).unwrap().recovery.damaged_records
}

#[tokio::test]
async fn every_record_that_is_gone_after_a_stop_counts_at_this_start_and_the_next() {
    for durability in MODES {
        let disk = MemoryDisk::new();
        filled(&disk, durability).await.close().await;
        let disk = disk.crash(Keep::Synced);
        let mut damaged = Vec::new();
        for at in (128..6_000).step_by(262) {
            damaged.push(changed(&disk, &segment(3), |bytes| bytes.truncate(at)));
            damaged.extend(
                [0, 0xff].map(|to| changed(&disk, &segment(3), |bytes| bytes[at..].fill(to))),
            );
        }
        for numbers in [1..2, 3..4, 1..4] {
            let copy = disk.crash(Keep::All);
            numbers.for_each(|number| copy.remove(&segment(number)).unwrap());
            damaged.push(copy);
        }
        for (case, disk) in damaged.iter().enumerate().flat_map(|case| [case; 2]) {
            let Recovery { records, damaged_records, highest, torn, .. } =
                start(disk.clone(), durability, 0).unwrap().recovery;
            assert!(records < 20, "{durability}, {case}");
            let found = (records + damaged_records, highest.0, torn);
            assert_eq!(found, (20, 20, false), "{durability}, {case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_kill_the_bounds_cover_the_newest_segment_and_all_that_is_a_minute_old() {
    for durability in MODES {
        let disk = MemoryDisk::new();
        let journal = filled(&disk, durability).await;
        let cut = |at| lost(changed(&disk, &segment(3), |bytes| bytes.truncate(at)), durability, 0);
        assert_eq!([cut(0), cut(2_000)], [1, 0]);
        sleep(Duration::from_secs(60)).await;
        journal.release(Sequence(0)).await.unwrap();
        assert_eq!([cut(0), cut(2_000)], [6, 5]);
    }
}

#[tokio::test]
async fn the_run_that_wrote_a_record_decides_whether_its_fold_is_a_proof() {
    for (wrote, reads, expected) in [(MODES[0], MODES[1], 5), (MODES[1], MODES[0], 0)] {
        let disk = MemoryDisk::new();
        let _running = filled(&disk, wrote).await;
        assert_eq!(
            lost(changed(&disk, &segment(3), |bytes| bytes.truncate(2_000)), reads, 20),
            expected
        );
    }
}

#[tokio::test]
async fn released_records_are_not_missing_also_if_a_release_without_bounds_has_freed_them() {
    for has_bounds in [true, false] {
        let disk = MemoryDisk::new();
        let mut journal = filled(&disk, MODES[0]).await;
        if !has_bounds {
            journal.close().await;
            let home = JournalHome { salt: 12, ..home() };
            journal = try_open(Arc::new(disk.clone()), home).unwrap().journal;
        }
        for upto in [10, 20].map(Sequence) {
            journal.release(upto).await.unwrap();
            journal.trim(upto).await.unwrap();
            assert_eq!(disk.content(&segment(1)), None);
            for copy in [Keep::All, Keep::Synced].map(|keep| disk.crash(keep)) {
                assert_eq!([(); 2].map(|()| lost(copy.clone(), MODES[0], upto.0)), [0, 0]);
            }
        }
    }
}

#[tokio::test]
async fn bounds_that_are_torn_or_of_another_directory_prove_nothing() {
    let disk = MemoryDisk::new();
    let path = Path::new(BOUNDS);
    filled(&disk, MODES[0]).await.close().await;
    let read = |instance, disk: &MemoryDisk| BoundsFile::new(path.into(), instance).read(disk);
    assert_eq!(
        [1, 2].map(|instance| read(instance, &disk).map(|bounds| bounds.synced)),
        [Some(20), None]
    );
    for at in 0..disk.content(path).unwrap().len() {
        assert_eq!(read(1, &changed(&disk, path, |bytes| bytes[at] ^= 0x10)), None);
        assert_eq!(lost(changed(&disk, path, |bytes| bytes.truncate(at)), MODES[0], 0), 0);
    }
}

#[tokio::test]
async fn bounds_that_cannot_be_written_keep_no_segment() {
    let memory = MemoryDisk::new();
    filled(&memory, MODES[0]).await.close().await;
    let disk = FaultDisk::new(Arc::new(memory.clone()));
    let journal = start(disk.clone(), MODES[0], 0).unwrap().journal;
    disk.only(BOUNDS);
    disk.fail_write(1, 0);
    journal.release(Sequence(20)).await.unwrap();
    assert_eq!((disk.injected().writes, memory.content(&segment(1))), (1, None));
    assert_eq!(lost(memory.crash(Keep::All), MODES[0], 20), 0);
}

#[tokio::test]
async fn bounds_that_can_neither_be_written_nor_removed_keep_their_records() {
    // A single segment goes by a trim, and full ones by a release.
    for last in [1, 20] {
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        disk.only(BOUNDS);
        let journal = start(disk.clone(), MODES[0], 0).unwrap().journal;
        for _ in 0..last {
            journal.append_durable(ShardId(1), vec![7; 1_000].into()).await.unwrap();
        }

        disk.stop_after(0);
        journal.release(Sequence(last)).await.unwrap();
        journal.trim(Sequence(last)).await.unwrap();
        assert!(disk.injected().stopped > 0);
        assert!(memory.content(&segment(1)).is_some(), "{last} records");
        assert_eq!(lost(memory.crash(Keep::All), MODES[0], last), 0, "{last} records");
    }
}
