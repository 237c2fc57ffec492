//! Remembers which lists of series a node has recently validated in incoming parts, so that it need
//! not validate the same list again.
//!
//! The cache's key is a *section*: the first bytes of an encoded measurement, which hold its name
//! and the tags of all its series. A writer that sends the same series again repeats these bytes.
//!
//! Invariant: the series of a cached section are valid and belong to the shard, because identical
//! bytes passed these checks before. The cache is bounded in bytes, and a section that is not in it
//! is simply checked again.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::batch::{
    DecodeError,
    codec::{Reader, packed},
    misses::CacheMissStreak,
};

/// The minimum number of series for using the cache. Shorter lists are faster to check than to look
/// up.
const MIN_CACHED_SERIES: usize = 16;
/// The approximate overhead of a cache entry, in bytes.
const ENTRY_BYTES: usize = 128;

/// The position of a shard in its group, which decides the series hashes that belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ShardSlot {
    shards: u64,
    index: u64,
}

impl Default for ShardSlot {
    /// The position of the shard in a group that has only one. Every series belongs to that shard.
    fn default() -> Self {
        Self { shards: 1, index: 0 }
    }
}

impl ShardSlot {
    pub(super) const fn new(shards: usize, index: usize) -> Self {
        Self { shards: shards as u64, index: index as u64 }
    }

    pub(super) fn has(self, hash: u64) -> bool {
        hash.checked_rem(self.shards) == Some(self.index)
    }
}

/// The encoded name and tags of a measurement's series, with their checksum.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeriesSection<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) sum: u32,
}

impl<'a> SeriesSection<'a> {
    /// Finds the section (the name and tags) at the start of the encoded measurement `block`.
    /// `reader` must be positioned at the tags. Returns `None` if the section has too few series to
    /// be worth caching, or is malformed.
    pub(super) fn find(block: &'a [u8], reader: &Reader<'a>, series: usize) -> Option<Self> {
        if series < MIN_CACHED_SERIES {
            return None;
        }
        let mut reader = reader.clone();
        Self::pass(&mut reader, series).ok()?;
        let bytes = block.get(..block.len() - reader.remaining())?;
        Some(Self { bytes, sum: crc32fast::hash(bytes) })
    }

    /// Skips the encoded tags of `series` series.
    pub(super) fn pass(reader: &mut Reader<'_>, series: usize) -> Result<(), DecodeError> {
        for _ in 0..reader.count(4)? {
            reader.bytes()?;
            for _ in 0..reader.count(2)? {
                reader.bytes()?;
            }
            packed::check(reader, series)?;
        }
        Ok(())
    }

    /// The rest of the encoded measurement `block`, after its name and tags.
    pub(super) fn behind(&self, block: &'a [u8]) -> &'a [u8] {
        block.get(self.bytes.len()..).unwrap_or_default()
    }
}

#[derive(Clone, Debug)]
struct ValidatedSection {
    bytes: Arc<[u8]>,
    /// The total length of the section's series keys, in bytes.
    key_bytes: usize,
}

#[derive(Debug, Default)]
struct ValidatedSections {
    by_sum: HashMap<(u32, ShardSlot), ValidatedSection>,
    /// The keys of `by_sum` in no particular order, for choosing a random entry to evict.
    sums: Vec<(u32, ShardSlot)>,
    bytes: usize,
}

/// A size-limited cache of the series lists of parts that have passed their check.
#[derive(Debug)]
pub struct KnownSeries {
    capacity_bytes: usize,
    entries: Mutex<ValidatedSections>,
    misses: CacheMissStreak<4096>,
}

impl KnownSeries {
    /// Creates an empty cache of at most `capacity_bytes` bytes. With 0, nothing is cached.
    #[must_use]
    pub fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, entries: Mutex::default(), misses: CacheMissStreak::default() }
    }

    /// Returns the cache key for the encoded measurement `block`, which is its name and tags (see
    /// [`SeriesSection::find`]). Returns `None` if the cache should be bypassed, because the
    /// measurement has few series or recent lookups have kept missing.
    pub(super) fn section<'a>(
        &self,
        block: &'a [u8],
        reader: &Reader<'a>,
        series: usize,
    ) -> Option<SeriesSection<'a>> {
        let is_tried = series >= MIN_CACHED_SERIES && self.misses.is_worth_trying();
        is_tried.then(|| SeriesSection::find(block, reader, series))?
    }

    fn entries(&self) -> MutexGuard<'_, ValidatedSections> {
        // Poisoning can be ignored, because no code panics while it holds this lock.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks up a section, which is an encoded list of series. On a hit, returns the total length
    /// of its series keys.
    pub(super) fn find(&self, section: &SeriesSection<'_>, place: ShardSlot) -> Option<usize> {
        let entry = self.entries().by_sum.get(&(section.sum, place)).cloned()?;
        (*entry.bytes == *section.bytes).then(|| self.misses.reset())?;
        Some(entry.key_bytes)
    }

    /// Caches an encoded list of series that is valid, and whose series all belong to the shard at
    /// `place`.
    pub(super) fn add(&self, section: &SeriesSection<'_>, place: ShardSlot, key_bytes: usize) {
        let size = section.bytes.len() + ENTRY_BYTES;
        // A single part must not take up the whole cache.
        if size > self.capacity_bytes / 4 {
            return;
        }
        let sum = (section.sum, place);
        let entry = ValidatedSection { bytes: section.bytes.into(), key_bytes };
        let mut entries = self.entries();
        entries.bytes += size;
        match entries.by_sum.insert(sum, entry) {
            Some(old) => entries.bytes -= old.bytes.len() + ENTRY_BYTES,
            None => entries.sums.push(sum),
        }
        // Evict pseudo-randomly. Writers repeat their lists of series in a cycle. If the cycle were
        // slightly larger than the cache, FIFO eviction would give no hit at all.
        let mut draw = section.sum as usize;
        while entries.bytes > self.capacity_bytes && !entries.sums.is_empty() {
            let at = draw % entries.sums.len();
            let victim = entries.sums.swap_remove(at);
            if let Some(gone) = entries.by_sum.remove(&victim) {
                entries.bytes -= gone.bytes.len() + ENTRY_BYTES;
            }
            draw = draw.wrapping_mul(31).wrapping_add(7);
        }
    }
}
