//! Power cuts that keep any subset of the unsynced sectors, and flipped bits after a stop or a
//! kill. `QUORATE_SOAK=1` tries more seeds.

use std::collections::BTreeSet;

use super::*;
use crate::segment::proof;

pub(super) const MODES: [Durability; 2] =
    [Durability::Commit, Durability::Interval(Duration::from_secs(1))];

/// Batches of less than a sector and of several, each with its index.
fn uneven(index: u64) -> Bytes {
    let words = [3, 190, 9, 70, 400, 1, 55][index as usize % 7];
    index.to_le_bytes().repeat(words).into()
}

pub(super) fn start(
    disk: impl Disk + 'static,
    durability: Durability,
    applied: u64,
) -> Option<Opened> {
    let config = JournalConfig { segment_bytes: 8192, spare_segments: 2, ..config() };
    let home = JournalHome { durability, applied: Sequence(applied), ..home() };
    let sink = Arc::new(Seen::default());
    let mut records = Vec::new();
    let seen = Arc::<Seen>::clone(&sink);
    let mut take = |record| records.push(record);
    let bounds = Some(BoundsFile::new("/data/bounds".into(), 1));
    let opened =
        Journal::open(config, home, bounds, Arc::new(disk), Executor::Inline, seen, &mut take);
    opened.ok().map(|(journal, recovery)| Opened { journal, recovery, records, sink })
}

fn indexes(records: &[Committed]) -> BTreeSet<u64> {
    let index = |record: &Committed| {
        let index = u64::from_le_bytes(*record.payload.first_chunk().unwrap());
        assert_eq!((record.shard, &record.payload), (ShardId(index % 3), &uneven(index)));
        index
    };
    records.iter().map(index).collect()
}

/// What a process was told before its disk stopped. Each index is also its sequence.
#[derive(Clone, Copy, Debug, Default)]
struct Told {
    synced: u64,
    released: u64,
    /// The highest record that some shard has folded.
    applied: u64,
}

async fn live(disk: &FaultDisk, durability: Durability) -> Told {
    let mut told = Told::default();
    let Some(Opened { journal, .. }) = start(disk.clone(), durability, 0) else { return told };
    for index in 1..=60 {
        let Ok(appended) =
            journal.append_record(ShardId(index % 3), uneven(index), index % 11 == 0).await
        else {
            break;
        };
        if !appended.buffered {
            told.synced = index;
        }
        if index % 7 == 0 {
            told.applied = index;
            told.released = index - 5;
            journal.release(Sequence(told.released)).await.unwrap();
        }
    }
    told
}

#[tokio::test]
async fn no_power_cut_loses_what_was_synced_or_counts_as_damage() {
    let seeds = if std::env::var_os("QUORATE_SOAK").is_some() { 200 } else { 3 };
    for durability in MODES {
        let mut unfinished = 0;
        for stop in 0.. {
            let memory = MemoryDisk::new();
            let disk = FaultDisk::new(Arc::new(memory.clone()));
            disk.stop_after(stop);
            let told = live(&disk, durability).await;
            for seed in stop * seeds..(stop + 1) * seeds {
                let at = format!("{durability}, stop {stop}, seed {seed}, {told:?}");
                let mut cut = memory.crash(Keep::Sectors(seed));
                if seed % 3 == 0 {
                    // The power fails again during the start.
                    let disk = FaultDisk::new(Arc::new(cut.clone()));
                    disk.stop_after(seed / 3 % 24);
                    start(disk, durability, told.applied);
                    cut = cut.crash(Keep::Sectors(seed));
                }

                let first = start(cut.clone(), durability, told.applied).unwrap();
                let found = indexes(&first.records);
                assert!(
                    (told.released + 1..=told.synced).all(|index| found.contains(&index)),
                    "{at}"
                );
                unfinished += u64::from(first.recovery.torn);

                let later = start(cut.crash(Keep::Synced), durability, told.applied).unwrap();
                assert!(indexes(&later.records) == found && !later.recovery.torn, "{at}");
                for Recovery { damage, unreadable_segments, .. } in [first.recovery, later.recovery]
                {
                    assert_eq!((damage, unreadable_segments), (vec![], 0), "{at}");
                }
            }

            if disk.injected().stopped == 0 {
                break;
            }
        }
        assert!(unfinished > 30, "{durability}: only {unfinished} cuts left an unfinished write");
    }
}

/// Where a batch begins in the journal's files.
fn place(disk: &MemoryDisk, index: u64) -> (PathBuf, usize) {
    let batch = uneven(index);
    let find = |path: PathBuf| {
        let bytes = disk.content(&path)?;
        let is_it =
            |at: &usize| bytes[*at..].starts_with(b"QREC") && bytes[at + 44..].starts_with(&batch);
        (0..bytes.len()).step_by(8).find(is_it).map(|at| (path, at + 44))
    };
    disk.paths().into_iter().find_map(find).unwrap()
}

fn flipped(disk: &MemoryDisk, path: &Path, at: usize) -> MemoryDisk {
    let flipped = disk.crash(Keep::All);
    let mut bytes = disk.content(path).unwrap();
    bytes[at] ^= 4;
    flipped.replace(path, bytes);
    flipped
}

#[tokio::test]
async fn a_flipped_bit_in_any_synced_record_is_damage_after_a_stop_or_a_kill() {
    for (durability, end) in MODES.into_iter().flat_map(|mode| [0, 1, 2].map(|end| (mode, end))) {
        let mut disk = MemoryDisk::new();
        let journal = start(disk.clone(), durability, 0).unwrap().journal;
        for index in 1..=20 {
            journal.append_record(ShardId(index % 3), uneven(index), index == 20).await.unwrap();
        }

        if end == 0 {
            journal.close().await;
        }
        if end < 2 {
            disk = disk.crash(Keep::Synced);
        }
        if end == 1 {
            // The cut has taken the mark, and a start writes it again.
            start(disk.clone(), durability, 0);
            disk = disk.crash(Keep::Synced);
        }

        for (index, back) in (1..=20).flat_map(|index| [0, 10, 44].map(|back| (index, back))) {
            let (path, at) = place(&disk, index);
            let damaged = flipped(&disk, &path, at - back);
            for _ in 0..2 {
                let Opened { recovery, records, .. } =
                    start(damaged.clone(), durability, 0).unwrap();
                let verdict = (recovery.damaged_records, recovery.torn, records.len());
                assert_eq!(verdict, (1, false, 19), "{durability}, {end}, {index}, {back}");
            }
        }
    }
}

#[tokio::test]
async fn intact_records_behind_an_unfinished_one_follow_everything_that_was_folded() {
    let disk = MemoryDisk::new();
    let journal = start(disk.clone(), MODES[1], 0).unwrap().journal;
    for index in 1..=4 {
        journal.append_record(ShardId(index % 3), uneven(index), index == 1).await.unwrap();
    }
    for (applied, expected) in [(0, [1, 2, 3]), (3, [1, 4, 5])] {
        let (path, at) = place(&disk, 2);
        let cut = flipped(&disk, &path, at);
        for is_first in [true, false] {
            let Opened { recovery, records, .. } = start(cut.clone(), MODES[1], applied).unwrap();
            assert_eq!(
                (sequences(&records), indexes(&records)),
                (expected.into(), [1, 3, 4].into())
            );
            assert_eq!((recovery.damage, recovery.torn), (vec![], is_first));
        }
        let copy = Path::new("/data/journal/quarantine/unfinished-00000000000000000001");
        assert!(cut.content(copy).unwrap().starts_with(b"QREC"));
    }
}

#[tokio::test]
async fn a_fold_proves_its_record_when_a_power_cut_has_taken_the_mark() {
    let disk = MemoryDisk::new();
    let journal = start(disk.clone(), MODES[0], 0).unwrap().journal;
    journal.append(ShardId(1), uneven(1)).await.unwrap();
    let cut = disk.crash(Keep::Synced);
    let (path, at) = place(&cut, 1);
    let recovery = start(flipped(&cut, &path, at), MODES[0], 1).unwrap().recovery;
    assert_eq!((recovery.damaged_records, recovery.damage[0].shard), (1, Some(ShardId(1))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_journal_s_thread_writes_the_mark_when_no_record_follows_and_does_not_sync_it() {
    let disk = MemoryDisk::new();
    let sink = Arc::new(Seen::default());
    let files = Arc::new(disk.clone());
    let (journal, _) =
        Journal::open(config(), home(), None, files, Executor::Thread, sink, &mut |_| {}).unwrap();
    let is_marked = |disk: &MemoryDisk| {
        let bytes = disk.content(&last_written(disk)).unwrap();
        bytes.chunks(8).any(|word| word.starts_with(&proof::MAGIC))
    };
    for index in 1..=3 {
        append(&journal, index).await.unwrap();
        let marked = async {
            while !is_marked(&disk) {
                sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), marked).await.unwrap();
        assert!(!is_marked(&disk.crash(Keep::Synced)));
    }
    journal.close().await;
    assert!(is_marked(&disk.crash(Keep::Synced)));
}
