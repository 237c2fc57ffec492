//! A ring buffer of the newest batches of one shard, for any number of readers. The module is pure.
//!
//! Invariants: entries ascend by sequence. Every record of the shard after `begins` is in the ring,
//! or was evicted from it by newer records. A reader is only a position, so it costs nothing, and
//! the ring counts exactly how many records the reader has missed.

use std::collections::VecDeque;

use quorate_protocol::{batch::EncodedBatch, id::Sequence};

/// The memory of an entry besides its batch, in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 192;

/// A batch and its sequence in the journal.
#[derive(Clone, Debug)]
pub(super) struct FeedEntry {
    pub(super) sequence: Sequence,
    pub(super) batch: EncodedBatch,
}

impl FeedEntry {
    pub(super) fn cost(&self) -> u64 {
        self.batch.bytes().len() as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// Where a reader begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FeedStart {
    /// The reader's next entry, counted from the ring's first entry ever.
    pub(super) cursor: u64,
    /// The reader gets every record after this one.
    pub(super) sequence: Sequence,
    /// The newest record.
    pub(super) last: Sequence,
    /// Whether records after the wanted one may be missing.
    pub(super) gap: bool,
}

#[derive(Debug)]
pub(super) struct BatchRing {
    entries: VecDeque<FeedEntry>,
    /// The number of entries that were evicted.
    evicted: u64,
    bytes: u64,
    limit: u64,
    begins: Sequence,
}

impl BatchRing {
    /// An empty ring for the records after `begins`.
    pub(super) const fn new(begins: Sequence, limit: u64) -> Self {
        Self { entries: VecDeque::new(), evicted: 0, bytes: 0, limit, begins }
    }

    /// Adds a batch, unless it is here already.
    pub(super) fn push(&mut self, entry: FeedEntry) {
        if entry.sequence > self.last() {
            self.bytes += entry.cost();
            self.entries.push_back(entry);
            self.shrink();
        }
    }

    /// The sequence of the oldest entry.
    pub(super) fn first(&self) -> Option<Sequence> {
        self.entries.front().map(|first| first.sequence)
    }

    /// Removes the oldest entry, and returns its bytes.
    pub(super) fn evict(&mut self) -> u64 {
        let Some(first) = self.entries.pop_front() else { return 0 };
        self.bytes -= first.cost();
        self.evicted += 1;
        self.begins = first.sequence;
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
        first.cost()
    }

    /// Evicts entries with sequences up to `through`, while the ring holds more than `bytes`.
    pub(super) fn expire(&mut self, through: Sequence, bytes: u64) {
        while self.bytes > bytes && self.first().is_some_and(|first| first <= through) {
            self.evict();
        }
    }

    /// Puts earlier entries in front of those that have arrived since the ring was created.
    pub(super) fn begin_with(&mut self, mut before: Self) {
        // If entries were evicted already, records may be missing between the two rings.
        if self.evicted == 0 {
            for entry in self.entries.drain(..) {
                before.push(entry);
            }
            *self = before;
        }
    }

    /// Drops the entries up to `through`, because records up to there may have been lost.
    pub(super) fn distrust(&mut self, through: Sequence) {
        while let Some(first) = self.entries.front()
            && first.sequence <= through
        {
            self.bytes -= first.cost();
            self.evicted += 1;
            self.entries.pop_front();
        }
        self.begins = self.begins.max(through);
    }

    fn shrink(&mut self) {
        while self.bytes > self.limit {
            self.evict();
        }
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    fn last(&self) -> Sequence {
        self.entries.back().map_or(self.begins, |last| last.sequence)
    }

    /// The start of a reader that wants the records after `after`, or only future records.
    pub(super) fn start(&self, after: Option<Sequence>) -> FeedStart {
        let last = self.last();
        let sequence = after.unwrap_or(last).max(self.begins);
        let read = self.entries.partition_point(|entry| entry.sequence <= sequence);
        let gap = after.is_some_and(|after| after < self.begins);
        FeedStart { cursor: self.evicted + read as u64, sequence, last, gap }
    }

    /// Returns the number of entries that a reader has missed, and its next entry up to `durable`.
    pub(super) fn next(&self, cursor: &mut u64, durable: Sequence) -> (u64, Option<&FeedEntry>) {
        let missed = self.evicted.saturating_sub(*cursor);
        *cursor += missed;
        // The number of entries in memory fits into `usize`.
        let entry = self.entries.get((*cursor - self.evicted) as usize);
        let entry = entry.filter(|entry| entry.sequence <= durable);
        *cursor += u64::from(entry.is_some());
        (missed, entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::feed::tests::batch;

    fn entry(sequence: u64) -> FeedEntry {
        FeedEntry { sequence: Sequence(sequence), batch: batch(1, sequence) }
    }

    fn read(ring: &BatchRing, cursor: &mut u64) -> (u64, Vec<u64>) {
        let mut missed = 0;
        let mut found = Vec::new();
        loop {
            let (more, entry) = ring.next(cursor, Sequence(u64::MAX));
            missed += more;
            match entry {
                Some(entry) => found.push(entry.sequence.0),
                None => return (missed, found),
            }
        }
    }

    #[test]
    fn what_went_before_it_was_read_is_counted_for_each_reader() {
        let cost = entry(1).cost();
        let mut ring = BatchRing::new(Sequence(10), cost * 3);
        let mut slow = ring.start(None).cursor;
        let mut quick = ring.start(None).cursor;
        for sequence in 11..=18 {
            ring.push(entry(sequence));
            ring.push(entry(sequence));
            assert_eq!(read(&ring, &mut quick), (0, vec![sequence]));
            assert!(ring.bytes() <= cost * 3);
        }
        assert_eq!(read(&ring, &mut slow), (5, vec![16, 17, 18]));
        assert_eq!(read(&ring, &mut slow), (0, vec![]));
        ring.push(entry(19));
        while ring.evict() > 0 {}
        assert_eq!((read(&ring, &mut slow), ring.bytes()), ((1, vec![]), 0));
    }

    #[test]
    fn a_gap_is_said_unless_everything_behind_the_place_is_here() {
        let mut ring = BatchRing::new(Sequence(10), entry(1).cost() * 2);
        let gap = |ring: &BatchRing, after| ring.start(Some(Sequence(after))).gap;
        assert!(gap(&ring, 9) && !gap(&ring, 10) && !ring.start(None).gap);
        for sequence in [12, 15, 20] {
            ring.push(entry(sequence));
        }
        // 12 went: behind it is everything, behind 11 is not.
        assert!(gap(&ring, 11) && !gap(&ring, 12));
        let start = ring.start(Some(Sequence(11)));
        assert_eq!((start.sequence, start.last), (Sequence(12), Sequence(20)));
        let mut cursor = ring.start(Some(Sequence(15))).cursor;
        assert_eq!(read(&ring, &mut cursor), (0, vec![20]));
    }

    #[test]
    fn what_was_there_before_comes_first_unless_some_of_the_rest_is_gone() {
        let cost = entry(1).cost();
        let mut before = BatchRing::new(Sequence(3), cost * 10);
        for sequence in [4, 5] {
            before.push(entry(sequence));
        }
        let mut since = BatchRing::new(Sequence(0), cost * 2);
        for sequence in [5, 6] {
            since.push(entry(sequence));
        }
        since.begin_with(before);
        let start = since.start(Some(Sequence(3)));
        let mut cursor = start.cursor;
        assert_eq!((start.gap, read(&since, &mut cursor)), (false, (0, vec![4, 5, 6])));

        let mut since = BatchRing::new(Sequence(0), cost * 2);
        for sequence in [5, 6, 7] {
            since.push(entry(sequence));
        }
        since.begin_with(BatchRing::new(Sequence(3), cost * 10));
        assert!(since.start(Some(Sequence(3))).gap && !since.start(Some(Sequence(5))).gap);
    }

    #[test]
    fn only_old_entries_expire_and_some_of_them_stay() {
        let mut ring = BatchRing::new(Sequence(0), 1 << 20);
        for sequence in 1..=9 {
            ring.push(entry(sequence));
        }
        ring.expire(Sequence(3), 0);
        assert_eq!(ring.first(), Some(Sequence(4)));
        ring.expire(Sequence(9), entry(1).cost() * 2);
        assert_eq!(ring.first(), Some(Sequence(8)));
    }

    #[test]
    fn nothing_is_read_before_it_is_durable() {
        let mut ring = BatchRing::new(Sequence(0), 1 << 20);
        let mut cursor = ring.start(None).cursor;
        ring.push(entry(5));
        assert!(ring.next(&mut cursor, Sequence(4)).1.is_none());
        assert_eq!(
            ring.next(&mut cursor, Sequence(5)).1.map(|entry| entry.sequence),
            Some(Sequence(5))
        );
    }
}
