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
        let opened = Handoff::open(config, "/handoff".into(), 5, shared, Executor::Inline);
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
        let repairable = repairable.iter().copied().collect();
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
