//! The memtable of a shard. It keeps the *fresh* batches, which are durable in the journal but not
//! yet in the shard's file, as they arrived, until a fold writes them to the file.
//!
//! Invariants: entries ascend by their sequence number in the journal. An accepted batch stays
//! visible here until the shard's file has committed it as folded. All entries of the node share
//! one budget of bytes, and an entry's bytes are given back only when it has left its shard.
//!
//! The [`throttle`] slows writers down before the budget is used up. Reads build an [`index`] of
//! the batches, which lists the [`pieces`] of each series. [`hashes`] is the set of their series.

pub(super) mod hashes;
pub(super) mod index;
pub(super) mod pieces;
mod throttle;

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_memory::{Counter, MutexExt, Purpose, Share};
use quorate_protocol::{
    batch::{BlockIndex, EncodedBatch, EncodedMeasurement, KnownSeries},
    id::{DatabaseId, Sequence},
};
use tokio::time::Instant;

use self::{index::FreshIndex, throttle::WriteThrottle};
use crate::config::Config;

/// The memory of an entry besides the bytes of its batch and the index of its blocks.
pub(crate) const ENTRY_BYTES: u64 = 192;

/// A batch with up to this many measurements is searched without an index, because building one
/// would cost more than it saves before the next fold.
const MAX_UNINDEXED_BLOCKS: u32 = 32;

/// Fresh batches are worth a fold if their weight exceeds `fold_bytes` divided by this. Folding
/// less would make runs too small.
const EARLY_FOLD_DIVISOR: u64 = 8;
/// A row counts as at least this many bytes, because a read has to process it however well it
/// compresses.
const ROW_BYTES: u64 = 32;
/// A large load has ended once its writes have paused for a tick of the compaction scheduler
/// divided by this.
const LOAD_PAUSE_DIVISOR: u32 = 20;
/// The pause must also be this many times as long as the recent gaps between writes, so that the
/// wait for the next scrape does not look like the end of a load.
const GAPS_IN_A_PAUSE: u32 = 4;
/// A gap of more ticks than this separates two loads, and says nothing about the pace of either.
const MAX_GAP_TICKS: u32 = 15;

/// Whether batches of this total [weight](FreshBatch::weight) may be folded before they are due.
pub(crate) const fn is_worth_a_fold(config: &Config, weight: u64) -> bool {
    weight > config.fold_bytes / EARLY_FOLD_DIVISOR
}

/// The memory budget for the fresh batches of all shards.
#[derive(Debug)]
pub(crate) struct MemtableBudget {
    counter: Counter,
    /// The bytes of accepted batches that were folded or dropped since the start.
    folded: AtomicU64,
    /// The level to which the memory in use must fall before a refused batch fits, or `u64::MAX`.
    retry_level_bytes: AtomicU64,
    throttle: WriteThrottle,
}

/// A percentage of a limit. Percentages above 100 count as 100.
pub(crate) const fn share(limit: u64, percent: u64) -> u64 {
    let percent = if percent > 100 { 100 } else { percent };
    limit / 100 * percent + limit % 100 * percent / 100
}

impl MemtableBudget {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self {
            counter: Counter::new(usize::try_from(limit).unwrap_or(usize::MAX)),
            folded: AtomicU64::new(0),
            retry_level_bytes: AtomicU64::new(u64::MAX),
            throttle: WriteThrottle::new(),
        })
    }

    pub(crate) fn used(&self) -> u64 {
        self.counter.used() as u64
    }

    pub(crate) const fn limit(&self) -> u64 {
        self.counter.limit() as u64
    }

    /// Whether shards should be folded before they are large or old enough.
    pub(crate) fn is_short(&self) -> bool {
        self.used() > (self.limit() / 2).min(self.retry_level_bytes.load(Ordering::Relaxed))
    }

    /// Reserves memory for a batch if the total stays within `percent` of the limit. A batch that
    /// is larger than that is admitted when the budget is empty. The upper half of the budget is
    /// used only while the process has free memory.
    pub(crate) fn admit(&self, bytes: u64, percent: u64) -> Option<Admission> {
        let limit = share(self.limit(), percent);

        // `then` is the memory that would be in use with this batch.
        let has_room =
            |then| then <= self.limit() / 2 || quorate_memory::can_allocate(Purpose::Write, bytes);
        let fits = |then: u64| then == bytes || (then <= limit && has_room(then));
        let taken = self.counter.take_if(bytes as usize, |then| fits(then as u64));
        if taken.is_none() {
            // Ask for folds until the batch would fit, but only down to a sixteenth of the limit.
            // Steady writes never let the budget become empty, so waiting for that would cause
            // endless tiny folds.
            self.retry_level_bytes
                .fetch_min(limit.saturating_sub(bytes).max(limit / 16), Ordering::Relaxed);
        }
        taken.map(|share| Admission { _share: share })
    }

    /// Releases the bytes of batches that were folded or dropped.
    pub(crate) fn fold(&self, bytes: u64) {
        self.counter.release(bytes as usize);
        self.folded.fetch_add(bytes, Ordering::Relaxed);
        if self.used() <= self.retry_level_bytes.load(Ordering::Relaxed) {
            self.retry_level_bytes.store(u64::MAX, Ordering::Relaxed);
        }
        self.throttle.freed();
    }

    pub(crate) fn folded(&self) -> u64 {
        self.folded.load(Ordering::Relaxed)
    }

    /// The queue of writes that wait for memory.
    pub(crate) const fn throttle(&self) -> &WriteThrottle {
        &self.throttle
    }
}

/// Memory that is reserved for a batch while it is being journaled. Keep it until the batch has
/// been accepted or has failed. An accepted batch is counted separately.
#[derive(Debug)]
pub struct Admission {
    _share: Share,
}

/// A batch and its position in the journal.
#[derive(Debug)]
pub(crate) struct FreshBatch {
    pub(crate) sequence: Sequence,
    pub(crate) batch: EncodedBatch,
    /// The first read of a measurement builds this index.
    blocks: OnceLock<BlockIndex>,
    /// The parsed layouts of the large measurements that reads have used. Each takes at most a few
    /// percent of the size of its block.
    large: Mutex<Vec<Arc<EncodedMeasurement>>>,
    /// The number of keys and rows that reads have decoded and not kept.
    decoded: AtomicU64,
}

impl FreshBatch {
    /// The size in bytes from which a measurement of a batch counts as large.
    pub(crate) fn large(config: &Config) -> usize {
        (config.fold_limit_bytes / 16).min(4096) as usize
    }

    /// Returns the batch's measurement with this escaped name, or all of its measurements for
    /// `None`. An invalid batch has none; the fold will put it into quarantine.
    pub(crate) fn measurements(
        &self,
        name: Option<&[u8]>,
        large: usize,
    ) -> Vec<Arc<EncodedMeasurement>> {
        let Some(name) = name else {
            // A repair reads all measurements, and must not copy a batch that a fold would refuse
            // to other nodes.
            let is_valid = self.batch.check(None, &KnownSeries::new(0)).is_ok();
            let blocks = self.batch.blocks().filter(|_| is_valid);
            return blocks.filter_map(|block| self.measurement(block, large)).collect();
        };
        self.block(name).and_then(|block| self.measurement(block, large)).into_iter().collect()
    }

    /// The block of the measurement with this escaped name, if the batch has it.
    pub(crate) fn block(&self, name: &[u8]) -> Option<&[u8]> {
        if self.batch.header().measurements <= MAX_UNINDEXED_BLOCKS {
            return self.batch.block(name);
        }
        self.blocks.get_or_init(|| BlockIndex::new(&self.batch)).find(&self.batch, name)
    }

    /// Parses the layout of one measurement's block in this batch. The result is cached if the
    /// block has at least `large` bytes.
    pub(crate) fn measurement(
        &self,
        block: &[u8],
        large: usize,
    ) -> Option<Arc<EncodedMeasurement>> {
        let mut known = self.large.locked();
        if let Some(known) =
            known.iter().find(|measurement| measurement.block().as_ptr() == block.as_ptr())
        {
            return Some(Arc::clone(known));
        }
        let found = Arc::new(EncodedMeasurement::new(self.batch.bytes().slice_ref(block)).ok()?);
        if block.len() >= large {
            known.push(Arc::clone(&found));
        }
        Some(found)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.batch.bytes().len() as u64
    }

    /// The bytes that the entry counts for in the budget. The index of its blocks counts from the
    /// start, so that a read need not ask for memory to build it.
    fn memory(&self) -> u64 {
        let blocks = u64::from(self.batch.header().measurements);
        self.bytes() + ENTRY_BYTES + blocks * BlockIndex::BYTES_PER_BLOCK as u64
    }

    pub(crate) fn rows(&self) -> u64 {
        u64::from(self.batch.header().rows)
    }

    /// The cost of reading the batch, in bytes.
    pub(crate) fn weight(&self) -> u64 {
        self.bytes().max(ROW_BYTES * self.rows())
    }

    /// Counts keys and rows that a read has decoded only for itself.
    pub(crate) fn count_decoded(&self, items: u64) {
        self.decoded.fetch_add(items, Ordering::Relaxed);
    }

    pub(crate) fn decoded(&self) -> u64 {
        self.decoded.load(Ordering::Relaxed)
    }
}

/// The fresh data of one shard.
#[derive(Debug)]
pub(crate) struct Memtable {
    entries: VecDeque<Arc<FreshBatch>>,
    bytes: u64,
    /// The bytes that the entries count for in the budget.
    memory: u64,
    /// The last record that is folded.
    applied: Sequence,
    /// The sum of the entries' weights.
    weight: u64,
    rows: u64,
    /// When the newest entry arrived, if any has.
    pushed_at: Option<Instant>,
    /// The longest time before the arrival of an entry, since the last fold.
    longest_gap: Duration,
    /// The weight of the entries that the last fold took.
    folded_weight: u64,
    /// Whether a list of all measurements has visited entries since the last fold.
    was_listed: bool,
    /// Whether the shard was dropped, and so takes no more batches.
    is_dropped: bool,
    budget: Arc<MemtableBudget>,
    /// The index of the entries, which reads build.
    index: Arc<FreshIndex>,
}

impl Memtable {
    pub(crate) fn new(budget: Arc<MemtableBudget>) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            memory: 0,
            applied: Sequence(0),
            weight: 0,
            rows: 0,
            pushed_at: None,
            longest_gap: Duration::ZERO,
            folded_weight: 0,
            was_listed: false,
            is_dropped: false,
            budget,
            index: Arc::default(),
        }
    }

    /// Adds a batch, unless it is already here or folded. Returns false if the shard was dropped.
    pub(crate) fn push(
        &mut self,
        sequence: Sequence,
        batch: EncodedBatch,
        config: &Config,
    ) -> bool {
        if self.is_dropped {
            return false;
        }
        if sequence > self.last().max(self.applied) {
            let entry = Arc::new(FreshBatch {
                sequence,
                batch,
                blocks: OnceLock::new(),
                large: Mutex::default(),
                decoded: AtomicU64::new(0),
            });
            self.bytes += entry.bytes();
            self.memory += entry.memory();
            self.weight += entry.weight();
            self.rows += entry.rows();
            self.note_arrival(config);
            self.budget.counter.add(entry.memory() as usize);
            self.entries.push_back(entry);
        }
        true
    }

    fn note_arrival(&mut self, config: &Config) {
        let now = Instant::now();
        let gap = self.pushed_at.replace(now).map_or(Duration::ZERO, |before| now - before);
        if gap <= config.tick().saturating_mul(MAX_GAP_TICKS) {
            self.longest_gap = self.longest_gap.max(gap);
        }
    }

    /// The oldest entries, up to `limit` bytes but at least one.
    pub(crate) fn prefix(&self, limit: u64) -> Vec<Arc<FreshBatch>> {
        let mut bytes = 0;
        let fits = |entry: &&Arc<FreshBatch>| {
            let first = bytes == 0;
            bytes += entry.bytes();
            first || bytes <= limit
        };
        self.entries.iter().take_while(fits).map(Arc::clone).collect()
    }

    /// The newest record that is here or folded.
    pub(crate) fn last(&self) -> Sequence {
        self.entries.back().map_or(self.applied, |last| last.sequence)
    }

    /// The last record that is folded.
    pub(crate) const fn applied(&self) -> Sequence {
        self.applied
    }

    /// The entries after the journal record `through`.
    pub(crate) fn behind(&self, through: Sequence) -> Vec<Arc<FreshBatch>> {
        self.entries.iter().filter(|entry| entry.sequence > through).map(Arc::clone).collect()
    }

    /// The entries up to `last` whose time range overlaps `from..to`.
    pub(crate) fn within(&self, from: i64, to: i64, last: Sequence) -> Vec<Arc<FreshBatch>> {
        let overlaps = |entry: &&Arc<FreshBatch>| {
            let header = entry.batch.header();
            header.min_time < to && header.max_time >= from
        };
        let early = self.entries.iter().take_while(|entry| entry.sequence <= last);
        early.filter(overlaps).map(Arc::clone).collect()
    }

    pub(crate) const fn is_worth_a_fold(&self, config: &Config) -> bool {
        is_worth_a_fold(config, self.weight)
    }

    /// When the load that these entries belong to counts as ended, unless more entries arrive. The
    /// node is not busy then, and the first read after the load would otherwise pay for the fold.
    /// Returns `None` if the load is too small to be worth an early fold.
    pub(crate) fn load_ends(&self, config: &Config) -> Option<Instant> {
        let shortest_pause = if self.is_worth_a_fold(config) {
            config.tick() / LOAD_PAUSE_DIVISOR
        } else if is_worth_a_fold(config, self.folded_weight) {
            config.tick()
        } else {
            return None;
        };

        let pause = shortest_pause.max(self.longest_gap.saturating_mul(GAPS_IN_A_PAUSE));
        self.pushed_at?.checked_add(pause)
    }

    pub(crate) const fn note_listed(&mut self) {
        self.was_listed = true;
    }

    pub(crate) const fn was_listed(&self) -> bool {
        self.was_listed
    }

    pub(crate) fn index(&self) -> Arc<FreshIndex> {
        Arc::clone(&self.index)
    }

    /// Removes the entries up to the journal record `through`, which are folded. Returns the index,
    /// so that the caller can remove them from that too without delaying acknowledgements.
    pub(crate) fn folded(&mut self, through: Sequence) -> Arc<FreshIndex> {
        self.applied = self.applied.max(through);
        let weight_before = self.weight;
        while let Some(first) = self.entries.front()
            && first.sequence <= through
        {
            self.bytes -= first.bytes();
            self.memory -= first.memory();
            self.weight -= first.weight();
            self.rows -= first.rows();
            self.budget.fold(first.memory());
            self.entries.pop_front();
        }

        self.folded_weight = weight_before - self.weight;
        self.longest_gap = Duration::ZERO;
        self.was_listed = false;

        self.entries.shrink_to(2 * self.entries.len());
        if self.entries.is_empty() { std::mem::take(&mut self.index) } else { self.index() }
    }

    /// Removes all entries of a dropped shard, and refuses new ones.
    pub(crate) fn drop_all(&mut self) {
        self.is_dropped = true;
        let memory = std::mem::take(&mut self.memory);
        self.entries = VecDeque::new();
        self.index = Arc::default();
        self.bytes = 0;
        self.weight = 0;
        self.rows = 0;
        self.budget.fold(memory);
    }

    pub(crate) const fn is_gone(&self) -> bool {
        self.is_dropped
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn batches(&self) -> usize {
        self.entries.len()
    }

    pub(crate) const fn rows(&self) -> u64 {
        self.rows
    }

    pub(crate) const fn memory(&self) -> u64 {
        self.memory
    }

    /// The database of the entries, if there are any.
    pub(crate) fn database(&self) -> Option<DatabaseId> {
        self.entries.front().map(|entry| entry.batch.header().part.database)
    }

    /// The first record that is not folded.
    pub(crate) fn first(&self) -> Option<Sequence> {
        self.entries.front().map(|entry| entry.sequence)
    }
}
