//! Hints keep to their share of the disk, unless they may be the only copy of their points.

use quorate_protocol::code::Code;

use super::*;

const KIB: u64 = 1 << 10;
const SHARD: ShardId = ShardId(1);

/// Queues on a disk that reports its free space as a test wants, and never fills.
struct Holder {
    disk: FaultDisk,
    handoff: Handoff,
    marks: Marks,
}

impl Holder {
    fn open(memory: MemoryDisk, config: HandoffConfig, low_space_bytes: u64) -> Self {
        let disk = FaultDisk::new(Arc::new(memory));
        disk.only("no file has this name");
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());

        let marks = Marks::open("/marks/marks".into(), 3, Arc::clone(&shared), Executor::Inline);
        let opened = Handoff::open(
            config,
            "/handoff".into(),
            5,
            shared,
            Executor::Inline,
            Losses::default(),
        );
        let (handoff, _) = opened.unwrap();
        handoff.limit_to_share(low_space_bytes);
        Self { disk, handoff, marks: marks.unwrap() }
    }

    fn disk_bytes(&self) -> u64 {
        self.handoff.shared.disk_bytes()
    }

    /// Sets the bytes that would be free without the hints.
    async fn set_available(&self, bytes: u64) {
        self.disk.set_room(Some(bytes.saturating_sub(self.disk_bytes())));
        self.handoff.measure_share().await;
    }

    /// Appends a hint whose only point has this time.
    async fn append(&self, time: u8, is_only_copy: bool) -> Result<Sequence, HandoffError> {
        let batch = Bytes::from(vec![time; 200]);
        self.handoff.append(TARGET, SHARD, batch, is_only_copy, 1).await
    }

    async fn shed(&self, repairable: &[ShardId]) -> u64 {
        let repairable = |_, hint: &HintRecord| repairable.contains(&hint.shard);
        let range_of =
            |batch: &[u8]| batch.first().map(|time| (i64::from(*time), i64::from(*time)));
        self.handoff.shed(TARGET, &repairable, &self.marks, range_of).await.unwrap()
    }
}

#[tokio::test]
async fn hints_take_half_of_the_spare_space_or_an_eighth_of_a_small_disk() {
    for (low_space_bytes, share) in [(16 * KIB, 24 * KIB), (2 << 30, 8 * KIB)] {
        // A segment of the usual size would not fit.
        let holder = Holder::open(MemoryDisk::new(), HandoffConfig::default(), low_space_bytes);
        let mut refusal = None;
        for _ in 0..200 {
            holder.set_available(64 * KIB).await;
            refusal = holder.append(1, false).await.err();
        }

        assert_eq!(refusal.map(|error| error.code()), Some(Code::QueueFull));
        assert_eq!(holder.disk_bytes(), share);
        let full = holder.handoff.full_queues();
        assert!(matches!(full[..], [(TARGET, HandoffError::ShareFull { .. })]), "{full:?}");

        holder.set_available(1 << 20).await;
        assert!(holder.handoff.full_queues().is_empty());
        holder.append(1, false).await.unwrap();
    }
}

#[tokio::test]
async fn an_only_copy_exceeds_the_share_and_lets_no_other_hint_in() {
    let holder = Holder::open(MemoryDisk::new(), config(), 0);
    holder.set_available(0).await;

    for time in 0..20 {
        holder.append(time, true).await.unwrap();
        holder.append(time, false).await.unwrap_err();
    }
    assert_eq!(holder.handoff.pending(TARGET), 20);
}

#[tokio::test]
async fn the_oldest_hints_become_marks_when_the_share_shrinks() {
    let memory = MemoryDisk::new();
    let holder = Holder::open(memory.clone(), config(), 0);
    let only_copy = 10;
    for time in 1..=100 {
        holder.append(time, time == only_copy).await.unwrap();
    }
    let before = holder.disk_bytes();
    holder.set_available(2 * before).await;
    assert!(!holder.handoff.exceeds_share());

    holder.set_available(before).await;
    assert!(holder.handoff.exceeds_share());
    assert_eq!(holder.shed(&[]).await, 0, "no other owner has the points");
    let ended = holder.shed(&[SHARD]).await;
    assert!((before / 2 - KIB..=before / 2).contains(&holder.disk_bytes()));
    assert_eq!(holder.handoff.totals().expired, ended);

    // After a power cut, each point has its hint or lies within the mark.
    let holder = Holder::open(memory.crash(Keep::Synced), config(), 0);
    let pending = holder.handoff.peek(TARGET, usize::MAX, usize::MAX).await.unwrap();
    let kept: BTreeSet<u8> = pending.iter().map(|hint| hint.bytes[0]).collect();
    let [mark] = holder.marks.list()[..] else { panic!("{:?}", holder.marks.list()) };
    assert!(kept.contains(&only_copy) && kept.contains(&100) && !kept.contains(&1), "{kept:?}");
    for time in (1..=100).filter(|time| !kept.contains(time)) {
        assert!((mark.from..=mark.to).contains(&i64::from(time)), "{time} is not in {mark:?}");
    }
}

/// A queue of 100 hints in which every segment has one that cannot be spared: an only copy, or a
/// hint of a shard without another owner. Returns the batches of these.
async fn fill_mixed(holder: &Holder) -> BTreeSet<Bytes> {
    let mut needed = BTreeSet::new();
    for time in 1..=100 {
        holder.append(time, false).await.unwrap();

        let batch = Bytes::from(vec![time; 8]);
        let is_only_copy = time % 2 == 0;
        let shard = if is_only_copy { SHARD } else { ShardId(2) };
        holder.handoff.append(TARGET, shard, batch.clone(), is_only_copy, 7).await.unwrap();
        needed.insert(batch);
    }
    needed
}

/// The batches of the small hints of [`fill_mixed`] that are pending, and unchanged.
async fn small_hints(holder: &Holder) -> BTreeSet<Bytes> {
    let mut pending = holder.handoff.peek(TARGET, usize::MAX, usize::MAX).await.unwrap();
    pending.retain(|hint| hint.bytes.len() == 8);
    for hint in &pending {
        assert_eq!((hint.any_ack, hint.appended_at), (hint.bytes[0] % 2 == 0, 7));
    }
    pending.into_iter().map(|hint| hint.bytes).collect()
}

#[tokio::test]
async fn a_few_needed_hints_pin_no_segment() {
    let memory = MemoryDisk::new();
    let holder = Holder::open(memory.clone(), config(), 2 << 30);
    let needed = fill_mixed(&holder).await;
    let before = holder.disk_bytes();

    // The share is too small even for the needed hints.
    holder.set_available(0).await;
    assert_eq!(holder.shed(&[SHARD]).await, 100);
    assert!(holder.disk_bytes() < before / 2, "{} of {before}", holder.disk_bytes());
    assert_eq!(stats(&holder.handoff).pending, 100);

    let accepted = stats(&holder.handoff).accepted;
    assert_eq!(holder.shed(&[SHARD]).await, 0);
    assert_eq!(stats(&holder.handoff).accepted, accepted, "the needed hints were written again");

    let holder = Holder::open(memory.crash(Keep::Synced), config(), 0);
    assert_eq!(small_hints(&holder).await, needed);
}

#[tokio::test]
async fn no_crash_and_no_full_disk_loses_a_hint_that_is_requeued() {
    for step in 0..70 {
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        let (handoff, _) = open_with(Arc::new(disk.clone()), config());
        let holder = Holder { handoff, ..Holder::open(MemoryDisk::new(), config(), 0) };
        let needed = fill_mixed(&holder).await;

        holder.handoff.shared.share.store(0, std::sync::atomic::Ordering::Relaxed);
        if step < 40 {
            disk.stop_after(step);
        } else if step < 60 {
            disk.set_room(Some((step - 40) * 100));
        } else {
            disk.fail_sync(step - 59);
        }
        let repairable = |_, hint: &HintRecord| hint.shard == SHARD;
        let shed = holder.handoff.shed(TARGET, &repairable, &holder.marks, |_| None).await;
        assert!(shed.is_err() || step >= 40, "step {step} has met no fault");

        let holder = Holder::open(memory.crash(Keep::Synced), config(), 0);
        assert_eq!(small_hints(&holder).await, needed, "step {step}");
    }
}

#[tokio::test]
async fn an_old_hint_stays_until_it_can_be_spared_and_holds_up_no_other() {
    let holder = Holder::open(MemoryDisk::new(), config(), 0);
    fill_mixed(&holder).await;
    let term = config().max_age_seconds * SECOND + 10;
    let expire = async |now, repairable: &[ShardId]| {
        let repairable = |_, hint: &HintRecord| repairable.contains(&hint.shard);
        holder.handoff.expire(now, &repairable, &holder.marks, |_| None).await.unwrap()
    };

    let first = expire(term, &[SHARD]).await;
    assert_eq!(first, Expiry { expired: 100, quarantined: 50, renewed: 50 });
    assert_eq!(stats(&holder.handoff).pending, 50);
    assert_eq!(expire(term + SECOND, &[SHARD]).await, Expiry::default());

    assert_eq!(expire(2 * term, &[ShardId(2)]).await.expired, 50);
    assert_eq!(holder.marks.list().len(), 2);
}

#[tokio::test]
async fn an_old_hint_stays_until_its_mark_is_durable() {
    let mut holder = Holder::open(MemoryDisk::new(), config(), 0);
    let disk = FaultDisk::new(Arc::new(MemoryDisk::new()));
    let shared = Arc::new(disk.clone());
    holder.marks = Marks::open("/marks/marks".into(), 3, shared, Executor::Inline).unwrap();
    holder.append(1, false).await.unwrap();
    let term = config().max_age_seconds * SECOND + 10;

    disk.fail_sync(1);
    holder.handoff.expire(term, &|_, _| true, &holder.marks, |_| None).await.unwrap_err();
    assert_eq!(stats(&holder.handoff).pending, 1);

    // The mark of a hint whose times are unknown covers all times.
    assert_eq!(
        holder.handoff.expire(term, &|_, _| true, &holder.marks, |_| None).await.unwrap().expired,
        1
    );
    let [mark] = holder.marks.list()[..] else { panic!("{:?}", holder.marks.list()) };
    assert_eq!((mark.from, mark.to), (i64::MIN, i64::MAX));
}

#[tokio::test]
async fn a_segment_with_a_damaged_hint_is_not_shed() {
    let memory = MemoryDisk::new();
    let holder = Holder::open(memory.clone(), config(), 2 << 30);
    for time in 1..=20 {
        holder.append(time, false).await.unwrap();
    }
    memory.open(&segment(1), Open::Existing).unwrap().write_at(128 + 60, &[0xff]).unwrap();

    // The damaged hint may have been an only copy, and its remains belong in the quarantine.
    holder.set_available(0).await;
    assert!(holder.shed(&[SHARD]).await > 0);
    assert!(segments(&memory).contains(&segment(1)));
}
