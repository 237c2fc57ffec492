//! Remembers series that were checked recently, by their bytes.
//!
//! Invariant: series that are found here have passed all rules of series keys and belong to the same shard,
//! because the very same bytes did so before. The bytes of a *section* are those of a measurement's block up to
//! its last tag; a sender that writes the same series again repeats them. Bounded in bytes; what does not fit is
//! checked again.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::batch::{
    DecodeError,
    codec::{Reader, packed},
    misses::Misses,
};

/// Fewer series are checked sooner than found.
const LEAST_SERIES: usize = 16;
/// What an entry takes besides its bytes, roughly.
const ENTRY_BYTES: usize = 128;

/// A shard among those of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ShardSlot {
    shards: u64,
    index: u64,
}

impl Default for ShardSlot {
    /// The only one: every series belongs there.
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

/// The name and the tags of a measurement's series, as they stand in a part.
#[derive(Clone, Copy, Debug)]
pub(super) struct Section<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) sum: u32,
}

impl<'a> Section<'a> {
    /// The section at the beginning of `block`, whose tags begin where `reader` stands; none if it is
    /// too small or has no end.
    pub(super) fn find(block: &'a [u8], reader: &Reader<'a>, series: usize) -> Option<Self> {
        if series < LEAST_SERIES {
            return None;
        }
        let mut reader = reader.clone();
        Self::pass(&mut reader, series).ok()?;
        let bytes = block.get(..block.len() - reader.remaining())?;
        Some(Self { bytes, sum: crc32fast::hash(bytes) })
    }

    /// Passes over the tags of `series` series.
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

    /// What follows it in its block.
    pub(super) fn behind(&self, block: &'a [u8]) -> &'a [u8] {
        block.get(self.bytes.len()..).unwrap_or_default()
    }
}

#[derive(Clone, Debug)]
struct Entry {
    bytes: Arc<[u8]>,
    /// What its keys take together.
    key_bytes: usize,
}

#[derive(Debug, Default)]
struct Entries {
    by_sum: HashMap<(u32, ShardSlot), Entry>,
    /// The keys of the map, in no order: where victims are drawn.
    sums: Vec<(u32, ShardSlot)>,
    bytes: usize,
}

/// Remembers the series of parts that were checked, within a number of bytes.
#[derive(Debug)]
pub struct KnownSeries {
    headroom: usize,
    entries: Mutex<Entries>,
    misses: Misses<4096>,
}

impl KnownSeries {
    /// Remembers nothing yet, and never more than `headroom` bytes; with 0 nothing at all.
    #[must_use]
    pub fn new(headroom: usize) -> Self {
        Self { headroom, entries: Mutex::default(), misses: Misses::default() }
    }

    /// Like [`Section::find`], unless the section is unlikely to be known now or later.
    pub(super) fn section<'a>(
        &self,
        block: &'a [u8],
        reader: &Reader<'a>,
        series: usize,
    ) -> Option<Section<'a>> {
        let is_tried = series >= LEAST_SERIES && self.misses.is_worth_trying();
        is_tried.then(|| Section::find(block, reader, series))?
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        // Never left half changed: nothing that holds it panics.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the keys of the section take, if its bytes are known.
    pub(super) fn find(&self, section: &Section<'_>, place: ShardSlot) -> Option<usize> {
        let entry = self.entries().by_sum.get(&(section.sum, place)).cloned()?;
        (*entry.bytes == *section.bytes).then(|| self.misses.reset())?;
        Some(entry.key_bytes)
    }

    /// Remembers a section that was checked for this place.
    pub(super) fn add(&self, section: &Section<'_>, place: ShardSlot, key_bytes: usize) {
        let size = section.bytes.len() + ENTRY_BYTES;
        // One sender must not take all of the room with one part.
        if size > self.headroom / 4 {
            return;
        }
        let sum = (section.sum, place);
        let entry = Entry { bytes: section.bytes.into(), key_bytes };
        let mut entries = self.entries();
        entries.bytes += size;
        match entries.by_sum.insert(sum, entry) {
            Some(old) => entries.bytes -= old.bytes.len() + ENTRY_BYTES,
            None => entries.sums.push(sum),
        }
        // Which one goes is as good as drawn: in turn, sections that come round one time too late would
        // never be found.
        let mut draw = section.sum as usize;
        while entries.bytes > self.headroom && !entries.sums.is_empty() {
            let at = draw % entries.sums.len();
            let victim = entries.sums.swap_remove(at);
            if let Some(gone) = entries.by_sum.remove(&victim) {
                entries.bytes -= gone.bytes.len() + ENTRY_BYTES;
            }
            draw = draw.wrapping_mul(31).wrapping_add(7);
        }
    }
}
