//! Finds the series of one cached batch by their labels, as remote write 1.0 encodes them, or by
//! the attributes of OTLP. A hit skips parsing, checking and sorting them, which is more than half
//! of the work of a request.
//!
//! Invariants:
//!
//! - The slot of a series is valid only in the batch that created it.
//! - Labels are told apart by a SipHash of 128 bits with a random key, so no sender can make two
//!   series collide. The labels themselves would almost double the memory.
//! - A full index keeps its series and learns no others. Prometheus sends its series in a cycle, so
//!   a cache that evicted old series for new ones would never hit. The other series leave the batch
//!   again after each use.
//! - An index with many series that are no longer written is dropped, and learned anew.

use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;
use quorate_client::Batch;
use quorate_protocol::batch::{ColumnRef, SeriesCheckpoint, SeriesRef};
use siphasher::sip128::SipHasher13;

use super::active_series::ActiveSeries;

/// The memory that a measurement takes in a batch apart from its series, in bytes.
const MEASUREMENT_BYTES: usize = 2 << 10;

/// Where the samples of a series go in a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeriesSlot {
    /// The index of the series' measurement in the batch.
    pub(crate) measurement: u32,
    pub(crate) series: SeriesRef,
    pub(crate) field: ColumnRef,
}

/// How many series of a request the cache knew, and what became of the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CacheLookups {
    pub(crate) hits: u64,
    pub(crate) learned: u64,
    /// The series that were parsed without being learned, because the cache was full, busy or off.
    pub(crate) bypassed: u64,
}

impl CacheLookups {
    /// Adds the counts to the metric.
    pub(crate) fn report(self) {
        let outcomes = [("hit", self.hits), ("learned", self.learned), ("bypassed", self.bypassed)];
        for (outcome, series) in outcomes.into_iter().filter(|(_, series)| *series > 0) {
            metrics::counter!("quorate_gateway_series_cache_total", "outcome" => outcome)
                .increment(series);
        }
    }
}

/// The keyed hash of a series' labels. It is no `u128`, whose alignment would waste memory.
pub(crate) type LabelsHash = (u64, u64);

#[derive(Debug)]
struct CachedSeries {
    hash: LabelsHash,
    /// The length of the encoded labels.
    label_bytes: u32,
    slot: SeriesSlot,
}

/// The slots of the series in one batch, by their labels.
#[derive(Debug, Default)]
pub(crate) struct SeriesIndex {
    /// Maximum bytes of this index and its batch together; 0 turns caching off.
    max_bytes: usize,
    hasher: SipHasher13,
    /// The series in the order in which they were learned, and their positions by hash.
    series: Vec<CachedSeries>,
    positions: HashTable<u32>,
    /// The position of the series that is expected next: the one after the last one found.
    next: usize,
    /// The series of the batch when it was last within the limit, and how many of them this index
    /// had.
    checkpoint: SeriesCheckpoint,
    series_at_checkpoint: usize,
    /// The bytes of this index and its batch after their last use.
    bytes: usize,
    is_full: bool,
    /// Detects when many of the cached series are no longer written.
    active_series: ActiveSeries,
}

impl SeriesIndex {
    /// An empty index that may take `max_bytes` together with its batch.
    pub(crate) fn new(max_bytes: usize) -> Self {
        let random = RandomState::new();
        let hasher = SipHasher13::new_with_keys(random.hash_one(0), random.hash_one(1));
        Self { max_bytes, hasher, ..Self::default() }
    }

    /// An empty index with the same size limit.
    pub(crate) fn emptied(&self) -> Self {
        Self::new(self.max_bytes)
    }

    /// Changes the size limit. A full index learns again if the limit has risen.
    pub(crate) const fn set_max_bytes(&mut self, max_bytes: usize) {
        self.is_full &= max_bytes <= self.max_bytes;
        self.max_bytes = max_bytes;
    }

    /// Whether this index is in use at all.
    pub(crate) const fn is_on(&self) -> bool {
        self.max_bytes > 0
    }

    /// Whether this index has stopped learning, because it has reached its size limit.
    pub(crate) const fn is_full(&self) -> bool {
        self.is_full
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    /// The bytes of this index and its batch after their last use.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn find(&mut self, labels: &[u8]) -> Option<SeriesSlot> {
        if self.is_empty() {
            return None;
        }

        let hash = self.hash(labels);
        if self.series.get(self.next).is_none_or(|expected| expected.hash != hash) {
            self.next = self.position(hash)?;
        }

        self.next += 1;
        Some(self.series[self.next - 1].slot)
    }

    /// The length of the labels that probably come next. The prediction works because each scrape
    /// of a target has its series in the same order.
    #[inline]
    pub(crate) fn expected_length(&self) -> Option<usize> {
        self.series.get(self.next).map(|expected| expected.label_bytes as usize)
    }

    /// Adds a series, unless the index is full or has it already. Returns whether it is cached.
    pub(crate) fn learn(&mut self, labels: &[u8], slot: SeriesSlot) -> bool {
        if !self.is_on() || self.is_full {
            return false;
        }

        // A long series comes here again for each batch that it continues in.
        let hash = self.hash(labels);
        if self.position(hash).is_some() {
            return true;
        }

        // Both fit into u32, because the sizes of a request and of the cache do.
        let position = self.series.len() as u32;
        let label_bytes = labels.len() as u32;
        self.series.push(CachedSeries { hash, label_bytes, slot });
        self.positions.insert_unique(hash.0, position, |at| self.series[*at as usize].hash.0);
        true
    }

    /// Removes the rows of this index's batch, and the series for which there is no capacity.
    /// Returns whether both are worth using again.
    pub(crate) fn recycle(&mut self, batch: &mut Batch) -> bool {
        if !self.is_on() {
            return false;
        }

        // Learning stops short of the limit, because the buffers of the batch still grow a little.
        if !self.is_full {
            self.bytes = self.measure_bytes(batch);
            self.is_full = self.bytes > self.max_bytes - self.max_bytes / 9;
            if self.is_full {
                self.forget_newest();
            } else if self.series.len() > self.series_at_checkpoint {
                self.checkpoint = batch.series_checkpoint();
                self.series_at_checkpoint = self.series.len();
            }
        }

        let is_current = self.active_series.is_current_with(batch, &self.checkpoint);
        batch.roll_back(&self.checkpoint);
        if self.is_full {
            self.bytes = self.measure_bytes(batch);
        }
        if self.bytes > self.max_bytes {
            batch.free_buffers();
            self.bytes = self.measure_bytes(batch);
        }
        is_current && self.bytes <= self.max_bytes
    }

    /// Forgets the series that were learned after the checkpoint.
    fn forget_newest(&mut self) {
        let series_at_checkpoint = self.series_at_checkpoint;
        self.series.truncate(series_at_checkpoint);
        self.positions.retain(|at| (*at as usize) < series_at_checkpoint);
    }

    fn position(&self, hash: LabelsHash) -> Option<usize> {
        let is_same = |at: &u32| self.series[*at as usize].hash == hash;
        self.positions.find(hash.0, is_same).map(|at| *at as usize)
    }

    pub(crate) fn hash(&self, labels: &[u8]) -> LabelsHash {
        self.hasher.hash(labels).as_u64()
    }

    fn measure_bytes(&self, batch: &Batch) -> usize {
        // Vectors that grow by doubling have spare capacity, but a large one never touches it.
        let index_bytes = size_of_val(&self.series[..]) + self.positions.allocation_size();
        let flags = self.series.len();
        index_bytes
            + flags
            + batch.approximate_bytes()
            + MEASUREMENT_BYTES * batch.measurements().len()
    }
}
