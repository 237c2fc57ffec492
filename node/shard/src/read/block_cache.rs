//! Caches the packed blocks that a scan has decoded.
//!
//! A packed block has many series, in the order of their ids. A scan reads series in the order of
//! their keys, so it may come back to a block many times. As long as it has never gone back, the
//! cache keeps only one block of each run.
//!
//! Invariants: an entry answers for a whole range of series ids in one run, including the ids that
//! have no rows. The entries take at most the configured memory, unless there is only one. Each
//! scan has its own cache, which grows beyond one block of each run only while the node has spare
//! memory.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use quorate_protocol::rows::Values;

use super::memory::{CACHE_BYTES, Lease};
use crate::format::{block::RowGroup, run::BlockKey, series::SeriesId};

/// The content of a run for the series from an entry's key up to `until`.
#[derive(Clone)]
pub(super) enum CachedBlock {
    /// The decoded rows. Some series of the range may have none.
    Group(Arc<RowGroup>),
    /// A block that could not be read.
    Damaged(Arc<UnreadableBlock>),
}

/// A block that could not be read.
#[derive(Debug)]
pub(crate) struct UnreadableBlock {
    pub(crate) key: BlockKey,
    pub(crate) bytes: Vec<u8>,
    /// The time of the first row of the run's next block of the same series, if there is one.
    pub(crate) end: Option<i64>,
}

struct BlockCacheEntry {
    /// The first series after the entry's range.
    until: SeriesId,
    packed: CachedBlock,
    bytes: usize,
    /// The value of `BlockCache::clock` at the last use.
    last_used: u64,
}

/// Decoded packed blocks by run and first series.
pub(super) struct BlockCache {
    entries: BTreeMap<(u32, SeriesId), BlockCacheEntry>,
    bytes: usize,
    max_bytes: usize,
    lease: Lease,
    /// Counts the uses of entries, so that the least recently used one can be evicted.
    clock: u64,
    /// The highest series that was asked for, or `None` once a lower one has followed.
    highest_requested: Option<SeriesId>,
}

impl BlockCache {
    pub(super) const fn new(max_bytes: usize, lease: Lease) -> Self {
        Self {
            entries: BTreeMap::new(),
            bytes: 0,
            max_bytes,
            lease,
            clock: 0,
            highest_requested: Some(0),
        }
    }

    /// The bytes that the cache had to take although there was no spare memory.
    pub(super) const fn overdraft(&self) -> usize {
        self.lease.overdraft()
    }

    /// The cached block that covers a series in a run.
    pub(super) fn get(&mut self, run: u32, series: SeriesId) -> Option<CachedBlock> {
        self.highest_requested =
            self.highest_requested.filter(|highest| *highest <= series).map(|_| series);
        let range = (Bound::Included((run, 0)), Bound::Included((run, series)));
        let (_, entry) = self.entries.range_mut(range).next_back()?;
        if series >= entry.until {
            return None;
        }
        self.clock += 1;
        entry.last_used = self.clock;
        Some(entry.packed.clone())
    }

    /// Adds a block to the cache of a scan that reads this many runs.
    pub(super) fn insert(
        &mut self,
        key: BlockKey,
        until: SeriesId,
        packed: CachedBlock,
        runs: usize,
    ) {
        let bytes = match &packed {
            CachedBlock::Group(group) => bytes_of(group),
            CachedBlock::Damaged(block) => block.bytes.len(),
        };

        // While the scan has only moved forward, it is unlikely to need the run's previous block.
        let passed = self.entries.range((key.run, 0)..(key.run, key.series)).next_back();
        if let Some(passed) =
            passed.map(|(key, _)| *key).filter(|_| self.highest_requested.is_some())
        {
            self.remove(passed);
        }
        self.clock += 1;
        let entry = BlockCacheEntry { until, packed, bytes, last_used: self.clock };
        if let Some(old) = self.entries.insert((key.run, key.series), entry) {
            self.bytes -= old.bytes;
        }
        self.bytes += bytes;

        // Evict while the cache exceeds its limit, or has more entries than runs without spare
        // memory to cover them.
        while (self.bytes > self.max_bytes && self.entries.len() > 1)
            || (self.entries.len() > runs
                && !self.lease.cover(self.bytes.saturating_sub(CACHE_BYTES)))
        {
            // A linear search is fine: there are few entries, because each takes some hundred
            // kilobytes.
            let oldest = self.entries.iter().min_by_key(|(_, entry)| entry.last_used);
            let Some(oldest) = oldest.map(|(key, _)| *key) else { break };
            self.remove(oldest);
        }
        self.lease.hold(self.bytes.saturating_sub(CACHE_BYTES));
    }

    fn remove(&mut self, key: (u32, SeriesId)) {
        self.bytes -= self.entries.remove(&key).map_or(0, |old| old.bytes);
    }

    /// Removes all entries. Series ids and run ids may have changed when a shard is opened again.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
        self.lease.cover(0);
    }
}

/// The approximate memory that a group takes, in bytes.
pub(super) fn bytes_of(group: &RowGroup) -> usize {
    let rows = group.times.len();
    let values = group.columns.iter().map(|column| match &column.values {
        Values::String(slots) => slots.iter().map(|slot| slot.len() + 32).sum(),
        Values::Boolean(_) => rows,
        _ => 8 * rows,
    });
    8 * (rows + group.versions.len()) + 16 * group.spans.len() + values.sum::<usize>()
}
