//! Power cuts that keep any subset of the unsynced sectors of a queue, its quarantine or the repair
//! marks.

use super::*;
use crate::losses::Losses;
use crate::segment::header::Parsed;
use crate::segment::tail::Tail;
use crate::segment::{RecordMeta, Writer};

fn config() -> HandoffConfig {
    HandoffConfig { segment_bytes: 8192, ..HandoffConfig::default() }
}

/// Appends records to a segment as a group does before its sync.
fn write_unsynced(
    disk: &MemoryDisk,
    path: &Path,
    records: impl Iterator<Item = (RecordMeta, Bytes)>,
) {
    let file = disk.open(path, Open::Existing).unwrap();
    let Parsed::Header(header) = Header::read(&*file).unwrap() else { panic!("no header") };
    let tail = Tail::read(&*file, &header, 0).unwrap();
    let mut writer = Writer::resume(file, header, tail.end);
    for ((meta, payload), sequence) in records.zip(tail.next_sequence..) {
        writer.push(&RecordMeta { sequence, ..meta }, &payload);
    }
    writer.write().unwrap();
}

fn hint(number: u64) -> (RecordMeta, Bytes) {
    let meta = RecordMeta { sequence: 0, shard: number % 4, stamp: number * SECOND, flags: 1 };
    (meta, batch(number))
}

/// Opens the queue, and returns the numbers of its hints. It fails if anything counts as damage.
async fn sound_hints(disk: &MemoryDisk) -> Vec<u64> {
    let files = Arc::new(disk.clone());
    let losses = Losses::default();
    let opened =
        Handoff::open(config(), "/handoff".into(), 6, files, Executor::Inline, losses.clone());
    let (handoff, report) = opened.unwrap();
    let hints = handoff.peek(TARGET, usize::MAX, usize::MAX).await.unwrap();
    assert_eq!(report.pending, hints.len() as u64, "{report:?}");
    assert!(losses.waiting().is_empty());
    let verified = &handoff.verify().await.unwrap()[1];
    assert_eq!((verified.found, verified.unknown), (0, 0), "{verified:?}");
    let number = |hint: &HintRecord| {
        let number = hint.appended_at / SECOND;
        assert_eq!((&hint.bytes, hint.any_ack), (&batch(number), number > 10));
        number
    };
    hints.iter().map(number).collect()
}

#[tokio::test]
async fn an_unfinished_group_is_no_damage_and_its_intact_hints_are_delivered() {
    let disk = MemoryDisk::new();
    fill(&open_with(Arc::new(disk.clone()), config()).0, 1..=10).await;
    write_unsynced(&disk, &segment(1), (11..=50).map(hint));
    let mut with_gaps = 0;
    for seed in 0..40 {
        let cut = disk.crash(Keep::Sectors(seed));
        let stopped = Stopped::read("/handoff".into(), Arc::new(cut.clone())).unwrap();
        assert_eq!(stopped.verify(TARGET).damaged, 0, "seed {seed}");
        let found = sound_hints(&cut).await;
        assert!(found.starts_with(&up_to(10)) && found.is_sorted(), "seed {seed}: {found:?}");
        assert_eq!(sound_hints(&cut.crash(Keep::Synced)).await, found, "seed {seed}");
        with_gaps += u64::from(found != up_to(found.len() as u64));
    }
    assert!(with_gaps > 10, "{with_gaps}");
}

#[tokio::test]
async fn an_unfinished_write_to_the_quarantine_is_no_damage() {
    let disk = MemoryDisk::new();
    let handoff = open_with(Arc::new(disk.clone()), config()).0;
    fill(&handoff, 1..=3).await;
    take_all(&handoff).await;
    let refused = Terminal::Quarantined(QuarantineReason::Refused(9));
    handoff.complete(TARGET, Sequence(1), refused).await.unwrap();
    let path = Path::new("/handoff/3/quarantine").join(name::of(1));
    let payload = [2, u64::from(refused.code()), 0, 0].map(u64::to_le_bytes).concat();
    write_unsynced(&disk, &path, (0..30).map(|_| (RecordMeta::default(), payload.clone().into())));
    for seed in 0..20 {
        assert_eq!(sound_hints(&disk.crash(Keep::Sectors(seed))).await, [2, 3], "seed {seed}");
    }
}

#[tokio::test]
async fn the_remains_of_a_failed_group_cost_no_hint_of_the_next_file() {
    let memory = MemoryDisk::new();
    let disk = FaultDisk::new(Arc::new(memory.clone()));
    let handoff = open_with(Arc::new(disk.clone()), config()).0;
    fill(&handoff, 1..=3).await;
    disk.fail_sync(1);
    handoff.append(TARGET, ShardId(1), vec![7; 3000].into(), false, 0).await.unwrap_err();
    fill(&handoff, 4..=6).await;
    for seed in 0..20 {
        assert_eq!(sound_hints(&memory.crash(Keep::Sectors(seed))).await, up_to(6), "seed {seed}");
    }
}

#[tokio::test]
async fn unfinished_repair_marks_are_no_damage_but_a_flipped_bit_in_the_last_one_is() {
    let disk = MemoryDisk::new();
    let path = Path::new("/handoff/marks");
    let open =
        |disk: MemoryDisk| Marks::open(path.into(), 1, Arc::new(disk), Executor::Inline).unwrap();
    let mark = Mark { shard: ShardId(1), owner: TARGET, reason: MarkReason::Asked, from: 1, to: 2 };
    open(disk.clone()).add(mark).await.unwrap();
    let flipped = disk.crash(Keep::All);
    let mut bytes = disk.content(path).unwrap();
    bytes[128 + 50] ^= 1;
    flipped.replace(path, bytes);
    assert!(open(flipped).was_damaged());
    write_unsynced(&disk, path, (0..30).map(hint));
    for seed in 0..20 {
        let marks = open(disk.crash(Keep::Sectors(seed)));
        assert!(marks.list().contains(&mark) && !marks.was_damaged(), "seed {seed}");
    }
}
