//! Merges the blocks of one key by time. Of several values for one time, the one from the latest
//! table counts.
//!
//! A heap holds the next block of each table. A block is decoded only when its first time is
//! reached, and is handed over whole if it ends before any other begins. Only blocks that overlap
//! are held decoded, and those of a whole set share a budget of memory.

mod deleted;
mod load;

use std::{
    cmp::{self, Reverse},
    collections::BinaryHeap,
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
};

use self::deleted::DeletedRanges;
use crate::{
    Block, Damage, Error, OpenSet,
    input::MalformedBytes,
    report::{DamageReport, DisplayTimeRange, KeyName},
    series,
    table::{BlockIndexEntry, TableContentKind, reader::EntryReader},
};

/// A merged block ends when it has about this weight, which is that of 1,000 numbers.
const MERGED_BYTES: usize = 16_000;

/// Beyond this budget, a column keeps only a slice of each overlapping block, and decodes the block
/// again for the next slice.
const MAX_HELD_BYTES: usize = if cfg!(test) { 4 << 10 } else { 6 << 20 };
const SLICES_PER_BLOCK: usize = 16;
const MIN_SLICE_VALUES: usize = 64;

/// The record of a key in one table.
#[derive(Debug)]
pub(crate) struct KeyRecord {
    pub(crate) table: usize,
    pub(crate) entries: EntryReader,
}

/// The values of one field of one series. It does not depend on the cursor that has made it.
#[derive(Debug)]
pub struct Column {
    set: Arc<OpenSet>,
    key: Vec<u8>,
    series_bytes: usize,
    /// In the order of their tables.
    records: Vec<KeyRecord>,
    wanted: RangeInclusive<i64>,
    has_begun: bool,
    deleted: DeletedRanges,
    pending: BinaryHeap<PendingBlock>,
    /// The time of the last value that was returned.
    last_returned_time: Option<i64>,
    report: DamageReport,
}

impl Column {
    pub(crate) fn new(set: Arc<OpenSet>, key: Vec<u8>, records: Vec<KeyRecord>) -> Self {
        Self {
            set,
            series_bytes: series::find_separator(&key).unwrap_or(key.len()),
            key,
            records,
            wanted: i64::MIN..=i64::MAX,
            has_begun: false,
            deleted: DeletedRanges::default(),
            pending: BinaryHeap::new(),
            last_returned_time: None,
            report: DamageReport::default(),
        }
    }

    /// The whole key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// The part of the key before the first `#!~#`, which
    /// [`SeriesName::parse`](crate::SeriesName::parse) takes.
    #[must_use]
    pub fn series(&self) -> &[u8] {
        &self.key[..self.series_bytes]
    }

    /// The name of the field. It has no escapes.
    #[must_use]
    pub fn field(&self) -> &[u8] {
        self.key.get(self.series_bytes + series::FIELD_SEPARATOR.len()..).unwrap_or_default()
    }

    /// Leaves out all values outside `times`, and does not read their blocks. Call it before the
    /// first block is read.
    pub fn restrict(&mut self, times: RangeInclusive<i64>) {
        self.wanted = *self.wanted.start().max(times.start())..=*self.wanted.end().min(times.end());
    }

    /// Replaces `block` with the next values that count, and returns false if there are none.
    ///
    /// A block is not empty, and its times are later than all before. The type may change between
    /// blocks. Damaged blocks are skipped.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or has changed.
    pub fn next_block(&mut self, block: &mut Block) -> Result<bool, Error> {
        if !self.has_begun {
            self.has_begun = true;
            self.begin()?;
        }

        block.reset(block.values.value_type());
        while let Some(mut next) = self.pending.pop() {
            match next.held.take() {
                // The caller's block serves as the buffer, so that values which overlap nothing are
                // never copied.
                None if block.times.is_empty() => {
                    if self.decode(&next, block)? && self.is_alone(block) {
                        self.last_returned_time = block.times.last().copied();
                        return Ok(true);
                    }
                    self.push_decoded(next, std::mem::take(block));
                }
                None => {
                    let mut decoded = Block::default();
                    self.decode(&next, &mut decoded)?;
                    self.push_decoded(next, decoded);
                }
                Some(held) => {
                    if !self.merge(next, held, block) {
                        break;
                    }

                    // Ending here lets the next block take the fast path.
                    let is_next_encoded = self
                        .pending
                        .peek()
                        .is_some_and(|next| next.held.is_none() && next.is_first_visit);
                    if is_next_encoded && block.memory_bytes() >= MERGED_BYTES / 4 {
                        break;
                    }
                }
            }
        }

        Ok(!block.times.is_empty())
    }

    /// Takes the damage that reading has found since the last call.
    pub fn take_damage(&mut self) -> Vec<Damage> {
        self.report.take_damage(KeyName(&self.key))
    }

    fn begin(&mut self) -> Result<(), Error> {
        // The table of deletions is the last one.
        let first_deletion = self.records.partition_point(|record| {
            self.set.tables[record.table].content != TableContentKind::Deletions
        });
        self.deleted = DeletedRanges::read(&self.set, &mut self.records[first_deletion..])?;
        self.records.truncate(first_deletion);

        self.pending.reserve_exact(self.records.len());
        (0..self.records.len()).try_for_each(|record| self.queue_next_entry(record))
    }

    /// Puts the next block of a part into the heap, skipping those without a wanted value.
    fn queue_next_entry(&mut self, record: usize) -> Result<(), Error> {
        let KeyRecord { table, entries } = &mut self.records[record];

        // A damaged entry may have any times, so one that is too late does not end the search.
        while let Some(entry) = entries.next(&self.set.store, &self.set.tables[*table])? {
            let is_wanted = entry.first <= *self.wanted.end() && entry.last >= *self.wanted.start();

            if is_wanted && !self.deleted.covers(*table, entry.first, entry.last) {
                self.pending.push(PendingBlock {
                    time: entry.first,
                    record,
                    entry,
                    is_first_visit: true,
                    held: None,
                });
                break;
            }
        }

        Ok(())
    }

    /// Replaces `block` with the values of a pending block that count, and returns whether there
    /// are any.
    fn decode(&mut self, pending: &PendingBlock, block: &mut Block) -> Result<bool, Error> {
        if pending.is_first_visit {
            self.queue_next_entry(pending.record)?;
        }

        let record = &self.records[pending.record];
        let table = &self.set.tables[record.table];
        let mut result = load::load(&self.set, record, pending.entry, block)?;
        if self.last_returned_time.is_some_and(|reached| reached >= pending.time) {
            result = result.and(Err(MalformedBytes("the index lists the block out of order")));
        }

        if let Err(MalformedBytes(reason)) = result {
            self.report.damage(format_args!(
                "a block of {} is damaged ({reason}), so the values of {} {} are left out",
                table.name,
                KeyName(&self.key),
                DisplayTimeRange(pending.entry.first..=pending.entry.last)
            ));
            block.reset(block.values.value_type());
            return Ok(false);
        }

        self.deleted.remove_from(record.table, block);
        block.trim(pending.time.max(*self.wanted.start()), *self.wanted.end());

        let count = block.times.len();
        let bounds = &self.set.bounds[record.table];
        block.trim(*bounds.times.start(), *bounds.times.end());
        if block.times.len() < count && pending.is_first_visit && !bounds.has_other_times {
            self.report.damage(format_args!(
                "{} has values of {} {}, and those outside the times of its shard group are left out; an import with \
                 --recover-shards copies them",
                table.name,
                KeyName(&self.key),
                DisplayTimeRange(pending.entry.first..=pending.entry.last)
            ));
        }

        Ok(!block.times.is_empty())
    }

    /// Whether a block ends before any pending one begins.
    fn is_alone(&self, block: &Block) -> bool {
        self.pending.peek().is_none_or(|next| block.times.last() < Some(&next.time))
    }

    /// Puts a decoded block back into the heap.
    fn push_decoded(&mut self, pending: PendingBlock, mut block: Block) {
        let Some(&time) = block.times.first() else { return };

        let mut length = block.times.len();
        if self.set.held_bytes.load(Ordering::Relaxed) > MAX_HELD_BYTES {
            length = length.min((length / SLICES_PER_BLOCK).max(MIN_SLICE_VALUES));
        }
        if let Some(&rest) = block.times.get(length) {
            self.pending.push(PendingBlock {
                time: rest,
                is_first_visit: false,
                held: None,
                ..pending
            });
        }

        // A few values must not keep the buffers of a whole block.
        if length < block.times.len() || length < block.times.capacity() / 2 {
            let mut slice = Block::default();
            slice.reset(block.values.value_type());
            slice.extend_from(&block, 0..length);
            block = slice;
        }

        self.set.held_bytes.fetch_add(block.memory_bytes(), Ordering::Relaxed);
        self.pending.push(PendingBlock {
            time,
            held: Some(Box::new(HeldBlock { block, position: 0 })),
            ..pending
        });
    }

    /// Moves values from the earliest block to `output`, until another block has its turn. Returns
    /// false if `output` takes no more.
    fn merge(
        &mut self,
        mut pending: PendingBlock,
        mut held: Box<HeldBlock>,
        output: &mut Block,
    ) -> bool {
        let value_type = held.block.values.value_type();
        if output.times.is_empty() {
            output.reset(value_type);
        }

        let is_overwritten = self.last_returned_time.is_some_and(|reached| reached >= pending.time);
        let fits = output.values.value_type() == value_type && output.memory_bytes() < MERGED_BYTES;

        if is_overwritten {
            held.position += 1;
        } else if fits {
            // The first value wins even if another block has its time, because the heap has put it
            // first.
            let later = &held.block.times[held.position + 1..];
            let count = match self.pending.peek() {
                Some(other) => later.iter().take_while(|&&time| time < other.time).count(),
                None => later.len(),
            };

            let end = held.position + 1 + count;
            output.extend_from(&held.block, held.position..end);
            held.position = end;
            self.last_returned_time = output.times.last().copied();
        }

        if let Some(&time) = held.block.times.get(held.position) {
            pending.time = time;
            pending.held = Some(held);
            self.pending.push(pending);
        } else {
            self.set.held_bytes.fetch_sub(held.block.memory_bytes(), Ordering::Relaxed);
        }

        is_overwritten || fits
    }
}

impl Drop for Column {
    fn drop(&mut self) {
        for held in self.pending.iter().filter_map(|pending| pending.held.as_ref()) {
            self.set.held_bytes.fetch_sub(held.block.memory_bytes(), Ordering::Relaxed);
        }
    }
}

/// A block that has values left.
#[derive(Debug)]
struct PendingBlock {
    /// No value that is left is earlier. In a decoded block, this is the time of the next one.
    time: i64,
    record: usize,
    entry: BlockIndexEntry,
    /// False for the rest of a block that was cut into slices.
    is_first_visit: bool,
    held: Option<Box<HeldBlock>>,
}

#[derive(Debug)]
struct HeldBlock {
    block: Block,
    position: usize,
}

impl PendingBlock {
    /// The greatest rank is next. At one time, all blocks are decoded first, and then the one that
    /// wins leads.
    fn rank(&self) -> impl Ord + use<> {
        (Reverse(self.time), self.held.is_none(), self.record, self.entry.offset)
    }
}

impl Ord for PendingBlock {
    fn cmp(&self, other: &Self) -> cmp::Ordering {
        self.rank().cmp(&other.rank())
    }
}

impl PartialOrd for PendingBlock {
    fn partial_cmp(&self, other: &Self) -> Option<cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PendingBlock {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for PendingBlock {}
