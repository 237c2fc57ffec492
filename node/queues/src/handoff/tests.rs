//! The hint queues as sessions and the delivery see them: order, exact accounts and limits.

mod aside;
mod faults;
mod flipped;
mod many;
mod operators;
mod outage;
mod power_cuts;
mod purge;
mod room;
mod share;
mod tally;
mod torn;
mod versions;

use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::disk::{FaultDisk, Keep, MemoryDisk, Open, SystemDisk};
use crate::executor::Executor;
use crate::segment::header::Header;
use crate::segment::name;

const TARGET: NodeId = NodeId(3);
const SECOND: u64 = 1_000_000_000;

fn config() -> HandoffConfig {
    HandoffConfig { segment_bytes: 1024, ..HandoffConfig::default() }
}

fn open_with(disk: Arc<dyn Disk>, config: HandoffConfig) -> (Handoff, OpenReport) {
    Handoff::open(config, PathBuf::from("/handoff"), 5, disk, Executor::Inline, Losses::default())
        .unwrap()
}

fn open(disk: &MemoryDisk) -> Handoff {
    open_with(Arc::new(disk.clone()), config()).0
}

fn batch(sequence: u64) -> Bytes {
    Bytes::from(vec![sequence as u8; 20 + (sequence % 40) as usize])
}

async fn append(handoff: &Handoff, sequence: u64) -> Result<Sequence, HandoffError> {
    let shard = ShardId(sequence % 4);
    handoff.append(TARGET, shard, batch(sequence), false, sequence * SECOND).await
}

async fn fill(handoff: &Handoff, sequences: std::ops::RangeInclusive<u64>) {
    for sequence in sequences {
        assert_eq!(append(handoff, sequence).await.unwrap(), Sequence(sequence));
    }
}

fn check(records: &[HintRecord]) {
    for record in records {
        let sequence = record.sequence.0;
        assert_eq!(record.bytes, batch(sequence), "altered data was handed out");
        assert_eq!(record.shard, ShardId(sequence % 4));
        assert_eq!(record.appended_at, sequence * SECOND);
    }
}

/// Hands out everything, in small steps.
async fn take_all(handoff: &Handoff) -> Vec<u64> {
    let mut sequences = Vec::new();
    loop {
        let records = handoff.peek(TARGET, 7, 200).await.unwrap();
        if records.is_empty() {
            return sequences;
        }
        check(&records);
        sequences.extend(records.iter().map(|record| record.sequence.0));
    }
}

async fn deliver(handoff: &Handoff, sequences: &[u64]) {
    let ends = sequences.iter().map(|sequence| (Sequence(*sequence), Terminal::Delivered));
    handoff.complete_all(TARGET, ends.collect()).await.unwrap();
}

fn stats(handoff: &Handoff) -> QueueStats {
    let stats = handoff.stats().remove(&TARGET).unwrap_or_default();
    let ended = stats.delivered + stats.quarantined + stats.expired + stats.discarded;
    assert_eq!(stats.accepted, stats.pending + ended, "{stats:?}");
    stats
}

/// Whether everything is to be tried, not only a sample.
fn soak() -> bool {
    std::env::var_os("QUORATE_SOAK").is_some()
}

fn up_to(last: u64) -> Vec<u64> {
    (1..=last).collect()
}

fn segment(number: u64) -> PathBuf {
    Path::new("/handoff/3").join(name::of(number))
}

fn segments(disk: &MemoryDisk) -> Vec<PathBuf> {
    let ours = |path: &PathBuf| {
        path.parent() == Some(Path::new("/handoff/3"))
            && name::parse(&path.file_name().unwrap().to_string_lossy()).is_some()
    };
    disk.paths().into_iter().filter(ours).collect()
}

#[tokio::test]
async fn hints_are_handed_out_in_order_once_and_booked_out_of_order() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    fill(&handoff, 1..=60).await;
    assert_eq!(take_all(&handoff).await, up_to(60));
    assert!(!handoff.ready(TARGET));
    assert!(segments(&disk).len() > 3, "everything fitted into one segment");
    let mut rest = up_to(60);
    rest.retain(|sequence| sequence % 5 != 0);
    rest.reverse();
    deliver(&handoff, &rest).await;
    assert_eq!((stats(&handoff).pending, stats(&handoff).delivered), (12, 48));
    let again = open(&disk);
    let expected: Vec<u64> = (1..=12).map(|index| index * 5).collect();
    assert_eq!(stats(&again).oldest_appended_at, Some(5 * SECOND));
    assert_eq!(take_all(&again).await, expected, "after a restart only what had not ended");
    deliver(&again, &expected).await;
    assert_eq!((stats(&again).pending, stats(&again).delivered, stats(&again).bytes), (0, 60, 0));
    assert!(segments(&disk).len() <= 1, "{:?}", segments(&disk));
    fill(&again, 61..=62).await;
    assert_eq!(take_all(&again).await, [61, 62]);
}

#[tokio::test]
async fn a_hint_ends_once() {
    let handoff = open(&MemoryDisk::new());
    fill(&handoff, 1..=3).await;
    let early = handoff.complete(TARGET, Sequence(1), Terminal::Delivered).await;
    assert!(matches!(early, Err(HandoffError::NotPending { .. })), "never handed out");
    take_all(&handoff).await;
    handoff.complete(TARGET, Sequence(1), Terminal::Delivered).await.unwrap();
    let reason = Terminal::Discarded(DiscardReason::ShardGone);
    let twice =
        handoff.complete_all(TARGET, vec![(Sequence(1), reason), (Sequence(2), reason)]).await;
    assert!(matches!(twice, Err(HandoffError::NotPending { sequence: Sequence(1), .. })));
    let stats = stats(&handoff);
    assert_eq!((stats.delivered, stats.discarded, stats.pending), (1, 1, 1));
    let expected = Reason { terminal: reason, shard: ShardId(2), count: 1 };
    assert_eq!(stats.reasons, [expected]);
    let nobody = handoff.complete(NodeId(9), Sequence(1), reason).await;
    assert!(matches!(nobody, Err(HandoffError::NoQueue(NodeId(9)))));
}

#[tokio::test]
async fn what_is_put_back_comes_first_again() {
    let handoff = open(&MemoryDisk::new());
    let mut changes = handoff.changed();
    fill(&handoff, 1..=30).await;
    assert!(changes.has_changed().unwrap());
    let first = handoff.peek(TARGET, 10, usize::MAX).await.unwrap();
    assert_eq!(first.len(), 10);
    changes.mark_unchanged();
    handoff.put_back(TARGET, &[Sequence(4), Sequence(9), Sequence(77)]);
    assert!(changes.has_changed().unwrap());
    let next = handoff.peek(TARGET, 4, usize::MAX).await.unwrap();
    check(&next);
    let sequences: Vec<_> = next.iter().map(|record| record.sequence.0).collect();
    assert_eq!(sequences, [4, 9, 11, 12]);
    deliver(&handoff, &[1, 2, 3]).await;
    handoff.rewind(TARGET);
    assert_eq!(take_all(&handoff).await, (4..=30).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_record_larger_than_the_budget_or_a_segment_still_passes() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    let large = Bytes::from(vec![1; 5000]);
    fill(&handoff, 1..=1).await;
    handoff.append(TARGET, ShardId(1), large.clone(), false, 0).await.unwrap();
    fill(&handoff, 3..=3).await;
    let handoff = open(&disk);
    let one = handoff.peek(TARGET, 10, 100).await.unwrap();
    let two = handoff.peek(TARGET, 10, 100).await.unwrap();
    let three = handoff.peek(TARGET, 10, 100).await.unwrap();
    assert_eq!((one.len(), two.len(), three.len()), (1, 1, 1));
    assert_eq!(two[0].bytes, large);
    let small = HandoffConfig { max_record_bytes: 4999, ..config() };
    let (handoff, _) = open_with(Arc::new(MemoryDisk::new()), small);
    let refused = handoff.append(TARGET, ShardId(1), large, false, 0).await;
    assert!(matches!(refused, Err(HandoffError::TooLarge { bytes: 5000, limit: 4999 })));
}

#[tokio::test]
async fn segments_are_read_in_the_order_of_their_numbers() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    fill(&handoff, 1..=1700).await;
    assert!(segments(&disk).len() > 100, "{}", segments(&disk).len());
    assert_eq!(take_all(&open(&disk)).await, up_to(1700));
}

#[tokio::test]
async fn expired_hints_leave_marks_and_the_queue_goes_on() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let path = Path::new("/handoff").join(marks::FILE);
    let marks = Marks::open(path, 1, shared, Executor::Inline).unwrap();
    let range = |bytes: &[u8]| Some((bytes.len() as i64, 1000));
    let age = config().max_age_seconds * SECOND;

    fill(&handoff, 1..=2).await;
    handoff.append(TARGET, ShardId(3), batch(3), true, 3 * SECOND).await.unwrap();
    fill(&handoff, 4..=5).await;

    assert_eq!(
        handoff.expire(age + SECOND, &|_, _| true, &marks, range).await.unwrap(),
        Expiry::default()
    );
    let expiry = handoff.expire(age + 4 * SECOND + 1, &|_, _| true, &marks, range).await.unwrap();
    assert_eq!(expiry, Expiry { expired: 3, quarantined: 1, renewed: 0 });
    let mark = marks.list()[1];
    let shards = marks.list().len();
    assert_eq!((mark.shard, mark.owner, mark.from, shards), (ShardId(1), TARGET, 21, 3));
    assert_eq!(mark.reason, MarkReason::HintExpired);

    let kept = handoff.quarantined(TARGET).unwrap();
    assert_eq!(kept.len(), 1);
    assert_eq!((kept[0].sequence, &kept[0].bytes), (Sequence(3), &batch(3)));
    assert_eq!(kept[0].reason, Terminal::Quarantined(QuarantineReason::TooOld));

    assert_eq!(handoff.expire(u64::MAX, &|_, _| true, &marks, range).await.unwrap().expired, 1);
    assert!(segments(&disk).is_empty(), "the files of an empty queue remain");

    // Purge, then append: the next hints are neither lost nor misnumbered.
    fill(&handoff, 6..=8).await;
    assert_eq!(take_all(&handoff).await, [6, 7, 8]);
    let again = open(&disk);
    assert_eq!(take_all(&again).await, [6, 7, 8]);
    let stats = stats(&again);
    assert_eq!((stats.accepted, stats.expired, stats.quarantined, stats.pending), (8, 4, 1, 3));
}

#[tokio::test]
async fn expiry_leaves_hints_in_flight_alone() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let marks = Marks::open("/handoff/marks".into(), 1, shared, Executor::Inline).unwrap();
    fill(&handoff, 1..=10).await;
    assert_eq!(handoff.peek(TARGET, 3, usize::MAX).await.unwrap().len(), 3);
    let expiry = handoff.expire(u64::MAX, &|_, _| true, &marks, |_| None).await.unwrap();
    assert_eq!(expiry.expired, 7);
    deliver(&handoff, &[1, 2, 3]).await;
    assert_eq!((stats(&handoff).delivered, stats(&handoff).expired), (3, 7));
    assert_eq!((marks.list()[0].from, marks.list()[0].to), (i64::MIN, i64::MAX));
}

#[tokio::test]
async fn full_queues_refuse_and_take_again_after_a_drain() {
    let limits = HandoffConfig { max_bytes: 4096, max_total_bytes: 6144, ..config() };
    let disk = MemoryDisk::new();
    let (handoff, _) = open_with(Arc::new(disk.clone()), limits);
    let mut stored = 0;
    let error = loop {
        match append(&handoff, stored + 1).await {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, HandoffError::QueueFull { target: TARGET, limit: 4096, .. }));
    let other = loop {
        if let Err(error) = handoff.append(NodeId(8), ShardId(1), batch(1), false, 0).await {
            break error;
        }
    };
    assert!(matches!(other, HandoffError::TotalFull { bytes: 6144, limit: 6144 }), "{other}");
    assert!(stats(&handoff).disk_bytes <= 4096);
    let found = take_all(&handoff).await;
    assert_eq!(found, up_to(stored));
    deliver(&handoff, &found).await;
    fill(&handoff, stored + 1..=stored + 3).await;
    handoff.append(NodeId(8), ShardId(1), batch(1), false, 0).await.unwrap();
    assert_eq!(handoff.targets(), [TARGET, NodeId(8)]);
    assert_eq!(handoff.totals().pending, handoff.pending(TARGET) + handoff.pending(NodeId(8)));
}

#[tokio::test]
async fn a_false_note_of_the_position_loses_nothing() {
    let disk = MemoryDisk::new();
    let handoff = open(&disk);
    fill(&handoff, 1..=8).await;
    take_all(&handoff).await;
    deliver(&handoff, &[1, 2]).await;
    let bytes = disk.content(&segment(1)).unwrap();
    let crate::segment::header::Parsed::Header(header) = Header::parse(&bytes) else {
        panic!("no header");
    };
    let place = bytes.len() - 8;
    let noted = u32::from_le_bytes(bytes[place..place + 4].try_into().unwrap());
    assert!(noted > 128, "the position was not noted");
    for offset in (0..1100).chain([u32::MAX]) {
        let mut wrong = bytes.clone();
        wrong[place..].copy_from_slice(&crate::segment::trailer::encode(header.seed(), offset));
        let changed = disk.crash(Keep::All);
        changed.replace(&segment(1), wrong);
        assert_eq!(take_all(&open(&changed)).await, (3..=8).collect::<Vec<_>>(), "{offset}");
    }
}

#[test]
fn figures_are_printed_as_scripts_expect_them() {
    let stats = QueueStats { accepted: 3, delivered: 2, pending: 1, ..QueueStats::default() };
    let json = serde_json::to_value(&stats).unwrap();
    for (key, value) in [("accepted", 3), ("delivered", 2), ("pending", 1), ("expired", 0)] {
        assert_eq!(json[key], value, "{json}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_hints_on_a_real_disk_are_drained_beside_appends() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("handoff");
    let disk: Arc<dyn Disk> = Arc::new(SystemDisk);
    let config = HandoffConfig { segment_bytes: 8192, ..HandoffConfig::default() };
    let opened = || {
        let disk = Arc::clone(&disk);
        Handoff::open(config.clone(), path.clone(), 1, disk, Executor::Thread, Losses::default())
            .unwrap()
    };
    let handoff = Arc::new(opened().0);

    let writers: Vec<_> = (0..8)
        .map(|_| {
            let handoff = Arc::clone(&handoff);
            tokio::spawn(async move {
                for _ in 0..50 {
                    let payload = Bytes::from_static(&[7; 300]);
                    handoff.append(TARGET, ShardId(1), payload, false, 1).await.unwrap();
                }
            })
        })
        .collect();

    let delivery = tokio::spawn({
        let handoff = Arc::clone(&handoff);
        async move {
            let mut changed = handoff.changed();
            let mut seen = 0;
            while seen < 400 {
                let records = handoff.peek(TARGET, 64, 1 << 20).await.unwrap();
                if records.is_empty() {
                    changed.changed().await.unwrap();
                    continue;
                }
                for record in &records {
                    seen += 1;
                    assert_eq!(record.sequence.0, seen);
                }
                let ends = records.iter().map(|record| (record.sequence, Terminal::Delivered));
                handoff.complete_all(TARGET, ends.collect()).await.unwrap();
            }
        }
    });

    for writer in writers {
        writer.await.unwrap();
    }
    delivery.await.unwrap();
    handoff.close().await;
    assert!(matches!(append(&handoff, 1).await, Err(HandoffError::Closed)));

    let (again, report) = opened();
    assert_eq!((report.queues, report.pending), (1, 0));
    let totals = again.totals();
    assert_eq!((totals.accepted, totals.delivered, totals.pending), (400, 400, 0));
}
