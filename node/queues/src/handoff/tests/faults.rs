//! Crashes at every point, damaged files, and disks that fail or are full.

use super::*;
use crate::handoff::log::HandoffRequest;

/// What one run of the crash test was told.
#[derive(Default)]
struct Acknowledged {
    appended: u64,
    ended: BTreeSet<u64>,
}

async fn run_until_stopped(disk: &FaultDisk, told: &mut Acknowledged) -> Result<(), HandoffError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let (handoff, report) = Handoff::open(
        config(),
        PathBuf::from("/handoff"),
        5,
        Arc::clone(&disk),
        Executor::Inline,
        Losses::default(),
    )?;
    if let Some((_, reason)) = report.failed.first() {
        return Err(HandoffError::Io(Arc::new(io::Error::other(reason.clone()))));
    }
    let marks = Marks::open("/handoff/marks".into(), 1, disk, Executor::Inline)?;
    for sequence in 1..=24 {
        told.appended = append(&handoff, sequence).await?.0;
        if sequence % 8 == 0 {
            let records = handoff.peek(TARGET, 6, usize::MAX).await?;
            for (record, index) in records.iter().zip(0..) {
                let terminal = match index % 3 {
                    0 => Terminal::Delivered,
                    1 => Terminal::Quarantined(QuarantineReason::Refused(9)),
                    _ => Terminal::Discarded(DiscardReason::ShardGone),
                };
                handoff.complete(TARGET, record.sequence, terminal).await?;
                told.ended.insert(record.sequence.0);
            }
        }
    }
    let age = config().max_age_seconds * SECOND;
    handoff.expire(age + 20 * SECOND, &|_, _| true, &marks, |_| None).await?;
    told.ended.extend(1..20);
    Ok(())
}

#[tokio::test]
async fn a_crash_at_every_operation_loses_no_hint_and_no_count() {
    for stop in 0.. {
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        disk.stop_after(stop);
        let mut told = Acknowledged::default();
        let outcome = run_until_stopped(&disk, &mut told).await;

        for keep in [Keep::All, Keep::Synced, Keep::First(11), Keep::Last(60), Keep::Sectors(stop)]
        {
            let after = memory.crash(keep);
            for _ in 0..2 {
                let (handoff, report) = open_with(Arc::new(after.clone()), config());
                assert!(report.failed.is_empty(), "stop {stop} {keep:?} {report:?}");
                let found = take_all(&handoff).await;
                let stats = stats(&handoff);
                let accepted = told.appended..=told.appended + 1;
                assert!(accepted.contains(&stats.accepted), "stop {stop} {keep:?} {stats:?}");
                assert!(found.is_sorted());
                assert_eq!(found.len() as u64, stats.pending, "stop {stop} {keep:?} {stats:?}");

                let found: BTreeSet<u64> = found.into_iter().collect();
                let owed = (1..=told.appended).filter(|sequence| !told.ended.contains(sequence));
                for sequence in owed {
                    // One whose end was being booked when the power went may have ended.
                    let ended = stats.accepted - stats.pending > told.ended.len() as u64;
                    assert!(ended || found.contains(&sequence), "stop {stop} {keep:?} {sequence}");
                }
                if keep == Keep::All {
                    assert!(told.ended.is_disjoint(&found), "stop {stop}: delivered twice");
                }

                // Nothing that was handed over to an operator is only a number.
                let kept = handoff.quarantined(TARGET).unwrap();
                let distinct: BTreeSet<_> = kept.iter().map(|hint| hint.sequence).collect();
                assert!(distinct.len() as u64 >= stats.quarantined, "stop {stop} {keep:?}");
            }

            let handoff = open(&after);
            let next = stats(&handoff).accepted + 1;
            assert_eq!(append(&handoff, next).await.unwrap(), Sequence(next), "{stop} {keep:?}");
        }

        if disk.injected().stopped == 0 {
            outcome.unwrap();
            assert!(stop > 100, "the run was too short to mean anything: {stop}");
            return;
        }
    }
}

#[tokio::test]
async fn a_tail_torn_at_any_byte_loses_only_what_is_torn() {
    let disk = MemoryDisk::new();
    fill(&open(&disk), 1..=25).await;
    let path = segments(&disk).pop().unwrap();
    let bytes = disk.content(&path).unwrap();
    let before = 25 - bytes.windows(4).filter(|window| window == b"QREC").count() as u64;
    for cut in 0..bytes.len() {
        for refill in [None, Some(0)] {
            let torn = disk.crash(Keep::All);
            let mut part = bytes[..cut].to_vec();
            if let Some(byte) = refill {
                part.resize(bytes.len(), byte);
            }
            torn.replace(&path, part);
            let (handoff, report) = open_with(Arc::new(torn.clone()), config());
            assert!(report.failed.is_empty(), "cut {cut} {report:?}");
            let found = take_all(&handoff).await;
            let last = found.len() as u64;
            assert_eq!(found, up_to(last), "cut {cut}");
            assert!(last >= before, "cut {cut}");
            assert_eq!(stats(&handoff).quarantined, 0, "cut {cut}: a torn tail is not damage");
            assert_eq!(append(&handoff, last + 1).await.unwrap(), Sequence(last + 1));
            assert_eq!(take_all(&handoff).await, [last + 1], "cut {cut}");
            assert_eq!(take_all(&open(&torn)).await, up_to(last + 1), "cut {cut}");
        }
    }
}

#[tokio::test]
async fn any_flipped_bit_costs_at_most_its_own_hint() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    fill(&handoff, 1..=20).await;
    assert_eq!(segments(&disk).len(), 2);
    for path in segments(&disk) {
        let bytes = disk.content(&path).unwrap();
        for bit in (0..bytes.len() * 8).step_by(if soak() { 1 } else { 11 }) {
            let damaged = disk.crash(Keep::All);
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            damaged.replace(&path, flipped);
            let (handoff, report) = open_with(Arc::new(damaged), config());
            assert_eq!(report.unreadable_segments, 0, "bit {bit}");
            let found = take_all(&handoff).await;
            assert!(found.is_sorted());
            let lost = 20 - found.len() as u64;
            let stats = stats(&handoff);
            assert!(lost <= 1, "bit {bit} of {path:?} cost {lost} hints");
            assert_eq!((stats.accepted, stats.quarantined), (20, lost), "bit {bit} of {path:?}");
            assert_eq!(handoff.quarantined(TARGET).unwrap().len() as u64, lost);
            assert_eq!(append(&handoff, 21).await.unwrap(), Sequence(21), "bit {bit}");
            assert_eq!(take_all(&handoff).await, [21], "bit {bit} of {path:?}");
        }
    }
}

#[tokio::test]
async fn damage_under_a_running_queue_is_quarantined_when_it_is_read() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    fill(&handoff, 1..=20).await;
    let file = disk.open(&segment(1), Open::Existing).unwrap();
    file.write_at(128 + 60, &[0xff; 150]).unwrap();
    let found = take_all(&handoff).await;
    let lost = 20 - found.len() as u64;
    assert!((2..=4).contains(&lost), "{found:?}");
    assert_eq!(stats(&handoff).quarantined, lost);
    deliver(&handoff, &found).await;
    let again = open(&disk);
    assert_eq!((stats(&again).pending, stats(&again).quarantined), (0, lost));
    let kept = again.quarantined(TARGET).unwrap();
    assert!(kept.iter().any(|hint| hint.bytes.windows(4).any(|bytes| bytes == [0xff; 4])));
}

/// Hands out all hints that can be read, and repeats the calls that fail.
async fn take_readable(handoff: &Handoff) -> Vec<u64> {
    let mut sequences = Vec::new();
    loop {
        let Ok(records) = handoff.peek(TARGET, 7, 200).await else { continue };
        if records.is_empty() {
            return sequences;
        }
        sequences.extend(records.iter().map(|record| record.sequence.0));
    }
}

/// Delivers the last hints of the queue, and has all of its segments removed.
async fn finish(handoff: &Handoff, disk: &MemoryDisk, rest: &[u64]) {
    deliver(handoff, rest).await;
    handoff.submit(HandoffRequest::Tidy, 0).await.unwrap();
    assert!(segments(disk).is_empty());
}

/// A file that has these bytes, and their offset in it.
fn find_bytes(disk: &MemoryDisk, wanted: &[u8]) -> Option<(PathBuf, usize)> {
    disk.paths().into_iter().find_map(|path| {
        let offset =
            disk.content(&path)?.windows(wanted.len()).position(|found| found == wanted)?;
        Some((path, offset))
    })
}

#[tokio::test]
async fn the_bytes_of_a_hint_that_cannot_be_read_stay_on_the_disk() {
    const DAMAGED: u64 = 3;
    const REMAINS: &[u8] = b"the remains of a hint";

    // A reader gives a segment up after three failures, and a copy of damaged bytes after one.
    for (failures, restarts) in [(1, false), (1, true), (3, false), (3, true)] {
        for nth in 1.. {
            let mut memory = MemoryDisk::new();
            let disk = FaultDisk::new(Arc::new(memory.clone()));
            let (mut handoff, _) = open_with(Arc::new(disk.clone()), config());
            fill(&handoff, 1..=20).await;
            let (path, offset) = find_bytes(&memory, &batch(DAMAGED)).unwrap();
            let file = memory.open(&path, Open::Existing).unwrap();
            file.write_at(offset as u64, REMAINS).unwrap();
            file.sync_data().unwrap();

            disk.fail_reads(nth, failures);
            let mut readable = take_readable(&handoff).await;
            if restarts {
                memory = memory.crash(Keep::Synced);
                handoff = open(&memory);
                readable = take_all(&handoff).await;
            }
            finish(&handoff, &memory, &readable).await;

            let case = format!("{failures} failures from read {nth} on, restarts: {restarts}");
            for sequence in (1..=20).filter(|sequence| !readable.contains(sequence)) {
                let bytes = if sequence == DAMAGED { REMAINS.into() } else { batch(sequence) };
                assert!(find_bytes(&memory, &bytes).is_some(), "hint {sequence}, {case}");
            }
            if disk.injected().reads == 0 {
                assert!(nth > 3, "there were too few reads to mean anything: {case}");
                break;
            }
        }
    }
}

#[tokio::test]
async fn an_unreadable_segment_does_not_replace_an_earlier_one_in_quarantine() {
    let memory = MemoryDisk::new();
    for sequence in 1..=2 {
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        let (handoff, _) = open_with(Arc::new(disk.clone()), config());
        fill(&handoff, sequence..=sequence).await;
        disk.fail_reads(1, 3);
        assert!(take_readable(&handoff).await.is_empty());
        finish(&handoff, &memory, &[]).await;
    }

    for sequence in 1..=2 {
        assert!(find_bytes(&memory, &batch(sequence)).is_some(), "hint {sequence}");
    }
}

#[tokio::test]
async fn a_power_cut_does_not_turn_the_delivered_hints_of_a_removed_segment_into_lost_ones() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    fill(&handoff, 1..=20).await;
    take_all(&handoff).await;
    deliver(&handoff, &up_to(19)).await;
    assert!(!segments(&disk).contains(&segment(1)));

    let again = open(&disk.crash(Keep::Synced));
    assert_eq!(take_all(&again).await, [20]);
    assert_eq!(stats(&again).quarantined, 0);
}

#[tokio::test]
async fn unreadable_missing_newer_and_foreign_files_never_stop_a_queue() {
    let disk = MemoryDisk::new();
    fill(&open(&disk), 1..=60).await;
    let count = segments(&disk).len() as u64;
    assert!(count >= 6);

    disk.replace(&segment(2), vec![0xaa; 1024]);
    disk.remove(&segment(4)).unwrap();
    disk.replace(Path::new("/handoff/3/notes.txt"), b"mine".to_vec());
    disk.replace(Path::new("/handoff/readme"), b"mine".to_vec());
    disk.replace(Path::new("/handoff/3/00000000000000000999"), {
        let mut newer = vec![0; 128];
        newer[..8].copy_from_slice(b"QSEG\x02\0\x02\0");
        let crc = crc32fast::hash(&newer[..60]).to_le_bytes();
        newer[60..64].copy_from_slice(&crc);
        newer
    });
    disk.create_directory(Path::new("/handoff/03")).unwrap();

    let (handoff, report) = open_with(Arc::new(disk.clone()), config());
    assert_eq!((report.queues, report.unreadable_segments), (1, 1));
    let unknown = ["03", "3/00000000000000000999", "3/notes.txt", "readme"];
    let mut found_unknown = report.unknown_files.clone();
    found_unknown.sort();
    assert_eq!(found_unknown, unknown);

    let found = take_all(&handoff).await;
    let stats = stats(&handoff);
    assert_eq!(stats.accepted, 60);
    assert_eq!(found.len() as u64 + stats.quarantined, 60);
    assert!(stats.quarantined >= 10, "two segments are gone: {stats:?}");

    deliver(&handoff, &found).await;
    assert_eq!(append(&handoff, 61).await.unwrap(), Sequence(61));
    assert!(disk.paths().contains(&PathBuf::from("/handoff/3/notes.txt")));
    assert!(disk.paths().contains(&segment(999)));
}

#[tokio::test]
async fn lost_books_are_admitted() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    fill(&handoff, 1..=60).await;
    take_all(&handoff).await;
    deliver(&handoff, &up_to(40)).await;
    disk.remove(Path::new("/handoff/3/accounts-0")).unwrap();
    disk.remove(Path::new("/handoff/3/accounts-1")).unwrap();
    let again = open(&disk);
    let found = take_all(&again).await;
    let stats = stats(&again);
    assert_eq!((stats.accepted, stats.discarded + stats.pending), (60, 60));
    assert_eq!(stats.reasons[0].terminal, Terminal::Discarded(DiscardReason::Unaccounted));
    assert!(found.ends_with(&(41..=60).collect::<Vec<_>>()), "a pending hint is missing");
}

#[tokio::test]
async fn a_failed_sync_is_reported_and_the_queue_goes_on_in_a_new_file() {
    for failure in ["sync", "write"] {
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        let (handoff, _) = open_with(Arc::new(disk.clone()), config());
        fill(&handoff, 1..=3).await;
        if failure == "sync" {
            disk.fail_sync(1)
        } else {
            disk.fail_write(1, 60)
        }
        let error = append(&handoff, 4).await.unwrap_err();
        assert!(matches!(error, HandoffError::Io(_)) && !error.definite(), "{error}");
        assert_eq!(disk.injected().syncs + disk.injected().writes, 1);
        assert_eq!(stats(&handoff).accepted, 3);
        fill(&handoff, 4..=6).await;
        assert_eq!(segments(&memory).len(), 2, "a hint rests on the failed file");
        assert_eq!(take_all(&handoff).await, up_to(6));
        for keep in [Keep::All, Keep::Synced] {
            let again = open(&memory.crash(keep));
            assert_eq!(take_all(&again).await, up_to(6), "{keep:?}");
            assert_eq!(stats(&again).quarantined, 0);
        }
    }
}

#[tokio::test]
async fn a_full_disk_refuses_hints_but_not_their_delivery() {
    for room in [0, 30, 100, 500] {
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        let (handoff, _) = open_with(Arc::new(disk.clone()), config());
        fill(&handoff, 1..=30).await;

        disk.only("/handoff/3/0");
        // Files opened before are planned for as well, so open again.
        drop(handoff);
        let (handoff, _) = open_with(Arc::new(disk.clone()), config());

        disk.set_room(Some(room));
        let mut stored = 30;
        let error = loop {
            match append(&handoff, stored + 1).await {
                Ok(_) => stored += 1,
                Err(error) => break error,
            }
        };
        assert!(matches!(error, HandoffError::DiskFull) && error.definite(), "{error}");
        assert!(disk.injected().full > 0);

        assert_eq!(stats(&open(&memory.crash(Keep::All))).accepted, stored, "it appeared");
        let found = take_all(&handoff).await;
        assert_eq!(found, up_to(stored));
        deliver(&handoff, &found).await;
        assert_eq!(stats(&handoff).pending, 0, "a full disk kept the queue from draining");

        disk.set_room(None);
        fill(&handoff, stored + 1..=stored + 20).await;
        let again = open(&memory.crash(Keep::Synced));
        let last: Vec<u64> = (stored + 1..=stored + 20).collect();
        assert!(take_all(&again).await.ends_with(&last));
    }
}
