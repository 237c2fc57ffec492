//! The hint queue of one target as its readers see it: the segment files, the cursor at the next
//! unread record, and the records that were handed out for delivery.
//!
//! Invariant: only synced records are handed out, each to one reader at a time, and in order except
//! for those that `pick.rs` takes from further ahead. A record is in flight, set aside, handed
//! back, ended, or else ahead of the cursor. The committer publishes records after each sync, and
//! the delivery takes them. The lock is held for bookkeeping only, never during disk reads or
//! awaits.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::id::{NodeId, Sequence, ShardId};

use super::accounts::HintAccounts;
use super::census::QuarantineCounts;
use super::remaining::LastHints;
use super::stats::QueueStats;
use crate::disk::{Disk, DiskFile, Open};
use crate::segment::header::{self, Header};
use crate::segment::{Reader, name};

/// The flag of a record that may be the only copy of a write at level `any`.
pub(super) const ANY_ACK: u32 = 1;

/// A hint, handed out for delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HintRecord {
    /// Its place in the queue.
    pub sequence: Sequence,
    /// The shard the batch belongs to.
    pub shard: ShardId,
    /// When it was appended, nanoseconds since the Unix epoch.
    pub appended_at: u64,
    /// Whether it may be the only copy of a write at level `any`.
    pub any_ack: bool,
    /// The batch as it arrived.
    pub bytes: Bytes,
}

/// The location of a record, and the facts that are needed to record its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordLocation {
    /// The number of the segment.
    pub(super) number: u64,
    pub(super) offset: u64,
    pub(super) length: u64,
    pub(super) shard: u64,
    /// When the hint was appended, in ns since the Unix epoch.
    pub(super) stamp: u64,
    pub(super) any_ack: bool,
}

/// Records that cannot be read; to be quarantined by the committer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UnreadableHints {
    /// The number of the segment.
    pub(super) number: u64,
    /// The damaged range of the segment file. It is empty if the bytes are missing.
    pub(super) bytes: Range<u64>,
    pub(super) sequences: Range<u64>,
    pub(super) shard: u64,
    pub(super) any_ack: bool,
}

/// One segment file.
#[derive(Clone, Debug)]
pub(super) struct HintSegment {
    pub(super) header: Header,
    /// The end of the synced records. For a sealed segment that was not read yet, it is the upper
    /// bound.
    pub(super) end: u64,
    /// The size of the file.
    pub(super) bytes: u64,
    /// Open while it is written or read.
    pub(super) file: Option<Arc<dyn DiskFile>>,
    /// Whether reads have failed. Such a segment is kept for inspection instead of being removed.
    pub(super) suspect: bool,
}

/// The next record to hand out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cursor {
    /// The number of the segment.
    pub(super) number: u64,
    pub(super) offset: u64,
    pub(super) sequence: u64,
}

#[derive(Debug)]
pub(super) struct QueueState {
    pub(super) accounts: HintAccounts,
    /// The segments in the order of their numbers.
    pub(super) segments: VecDeque<HintSegment>,
    pub(super) cursor: Cursor,
    /// The hints that were handed out and wait for their outcome, by sequence.
    pub(super) in_flight: BTreeMap<u64, RecordLocation>,
    /// The hints that the delivery has set aside. Only expiry may take them.
    pub(super) aside: BTreeMap<u64, RecordLocation>,
    /// The hints that were handed back. They are handed out again before those at the cursor.
    pub(super) handed_back: BTreeMap<u64, RecordLocation>,
    /// The unreadable records that the committer has not quarantined yet.
    pub(super) lost: Vec<UnreadableHints>,
    /// Reads that failed in a row at the cursor.
    pub(super) read_failures: u32,
    pub(super) last_hints: LastHints,
    /// Set if a limit has refused a hint: the bytes of the segment that it needed, or 0.
    pub(super) refused_segment: Option<u64>,
    /// The counts of the hints in quarantine.
    pub(super) quarantine_counts: QuarantineCounts,
}

/// One target's queue.
#[derive(Debug)]
pub(super) struct HintQueue {
    pub(super) target: NodeId,
    pub(super) directory: PathBuf,
    state: Mutex<QueueState>,
    /// Held by the one reader that is handing out.
    reading: Mutex<()>,
}

impl HintQueue {
    pub(super) fn new(target: NodeId, directory: PathBuf, state: QueueState) -> Self {
        Self { target, directory, state: Mutex::new(state), reading: Mutex::new(()) }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.locked()
    }

    /// Takes the right to hand out records and to move the cursor.
    pub(super) fn reading(&self) -> MutexGuard<'_, ()> {
        self.reading.locked()
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.directory.join(name::of(number))
    }

    /// Whether [`hand_out`](Self::hand_out) has something to give.
    pub(super) fn ready(&self) -> bool {
        let state = self.state();
        !state.handed_back.is_empty() || state.cursor.sequence < state.accounts.next()
    }

    /// Makes records in flight available again.
    pub(super) fn put_back(&self, sequences: impl IntoIterator<Item = u64>) {
        let mut state = self.state();
        for sequence in sequences {
            if let Some(place) = state.in_flight.remove(&sequence) {
                state.handed_back.insert(sequence, place);
            }
        }
    }

    /// Sets records in flight aside.
    pub(super) fn set_aside(&self, sequences: impl IntoIterator<Item = u64>) {
        let mut state = self.state();
        for sequence in sequences {
            if let Some(place) = state.in_flight.remove(&sequence) {
                state.aside.insert(sequence, place);
            }
        }
    }

    /// Makes records that are still set aside available again.
    pub(super) fn resume(&self, sequences: impl IntoIterator<Item = u64>) {
        let mut state = self.state();
        for sequence in sequences {
            if let Some(place) = state.aside.remove(&sequence) {
                state.handed_back.insert(sequence, place);
            }
        }
    }

    /// Makes all records that are in flight or set aside available again.
    pub(super) fn rewind(&self) {
        let mut state = self.state();
        let mut in_flight = std::mem::take(&mut state.in_flight);
        let mut aside = std::mem::take(&mut state.aside);
        state.handed_back.append(&mut in_flight);
        state.handed_back.append(&mut aside);
    }

    /// The figures, without the age of the oldest hint.
    pub(super) fn figures(&self) -> QueueStats {
        let state = self.state();
        let mut stats = QueueStats::of(&state.accounts);
        stats.disk_bytes = state.disk_bytes();
        stats.bytes = state.pending_bytes();
        stats
    }

    /// The figures; may read one record header for the age of the oldest hint.
    pub(super) fn stats(&self, disk: &dyn Disk) -> QueueStats {
        let mut stats = self.figures();
        if stats.pending > 0 {
            stats.oldest_appended_at = self.oldest(disk);
        }
        stats
    }

    /// When the oldest pending hint was appended, if that can be read.
    fn oldest(&self, disk: &dyn Disk) -> Option<u64> {
        let (segment, cursor) = {
            let state = self.state();
            if let Some(place) = state.place(state.accounts.floor()) {
                return Some(place.stamp);
            }
            let mut cursor = state.cursor;
            let before = |segment: &HintSegment| segment.header.number < cursor.number;
            let segment = state.segments.get(state.segments.partition_point(before))?.clone();
            let Header { number, first_sequence: sequence, .. } = segment.header;
            if number > cursor.number {
                // No record of this segment was handed out yet.
                cursor = Cursor { number, offset: header::LENGTH, sequence };
            }
            (segment, cursor)
        };
        let file = self.open(disk, &segment, Open::Existing).ok()?;
        let Cursor { offset, sequence, .. } = cursor;
        let mut reader = Reader::within(&*file, &segment.header, offset, segment.end, sequence);
        Some(reader.header().ok()??.meta.stamp)
    }

    /// Whether a segment has been removed, so that a failure to open it is no error.
    pub(super) fn is_gone(&self, number: u64, error: &std::io::Error) -> bool {
        error.kind() == std::io::ErrorKind::NotFound && self.state().segment(number).is_none()
    }

    /// The file of a segment, which is opened in this `mode` unless it is open.
    pub(super) fn open(
        &self,
        disk: &dyn Disk,
        segment: &HintSegment,
        mode: Open,
    ) -> std::io::Result<Arc<dyn DiskFile>> {
        match &segment.file {
            Some(file) => Ok(Arc::clone(file)),
            None => disk.open(&self.path(segment.header.number), mode),
        }
    }
}

impl QueueState {
    /// A queue without segments.
    pub(super) fn new(accounts: HintAccounts) -> Self {
        let cursor = Cursor { number: 0, offset: header::LENGTH, sequence: accounts.next() };
        Self {
            accounts,
            segments: VecDeque::new(),
            cursor,
            in_flight: BTreeMap::new(),
            aside: BTreeMap::new(),
            handed_back: BTreeMap::new(),
            lost: Vec::new(),
            read_failures: 0,
            last_hints: LastHints::default(),
            refused_segment: None,
            quarantine_counts: QuarantineCounts::default(),
        }
    }

    pub(super) fn index(&self, number: u64) -> Option<usize> {
        self.segments.binary_search_by_key(&number, |segment| segment.header.number).ok()
    }

    pub(super) fn segment(&self, number: u64) -> Option<&HintSegment> {
        self.segments.get(self.index(number)?)
    }

    pub(super) fn segment_mut(&mut self, number: u64) -> Option<&mut HintSegment> {
        let index = self.index(number)?;
        self.segments.get_mut(index)
    }

    /// One past the last sequence of the segment at `index`.
    pub(super) fn sequences_end(&self, index: usize) -> u64 {
        let next = self.segments.get(index + 1);
        next.map_or(self.accounts.next(), |segment| segment.header.first_sequence)
    }

    /// Notes records whose bytes are missing, unless they have all ended. A segment whose hints
    /// were dropped is removed before the cursor reaches it.
    pub(super) fn lose_missing(&mut self, number: u64, sequences: Range<u64>) {
        if !self.accounts.pending_in(sequences.clone()).is_empty() {
            self.lost.push(UnreadableHints {
                number,
                bytes: 0..0,
                sequences,
                shard: 0,
                any_ack: false,
            });
        }
    }

    /// Where a record that was handed out lies.
    pub(super) fn place(&self, sequence: u64) -> Option<RecordLocation> {
        let held = self.in_flight.get(&sequence).or_else(|| self.aside.get(&sequence));
        held.or_else(|| self.handed_back.get(&sequence)).copied()
    }

    /// The next record to hand out again: one that was handed back, or, if `before` is given, an
    /// older one that is set aside.
    pub(super) fn next_redelivery(&self, before: Option<u64>) -> Option<(u64, RecordLocation)> {
        let old = before
            .and_then(|before| self.aside.iter().find(|(_, location)| location.stamp < before));
        let next = old.or_else(|| self.handed_back.first_key_value());
        next.map(|(sequence, place)| (*sequence, *place))
    }

    /// Takes the record that [`Self::next_redelivery`] has named, if it is still there.
    pub(super) fn take_again(&mut self, sequence: u64) -> Option<RecordLocation> {
        self.aside.remove(&sequence).or_else(|| self.handed_back.remove(&sequence))
    }

    /// The segment number and the offset of the lowest pending record, if they are known.
    pub(super) fn floor_position(&self) -> Option<(u64, u64)> {
        let floor = self.accounts.floor();
        match self.place(floor) {
            Some(place) => Some((place.number, place.offset)),
            None if floor >= self.cursor.sequence => Some((self.cursor.number, self.cursor.offset)),
            None => None,
        }
    }

    /// The bytes of the segment files.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// The bytes from the lowest pending record to the end of the queue. Ended records in between
    /// count too.
    pub(super) fn pending_bytes(&self) -> u64 {
        if self.accounts.pending() == 0 {
            return 0;
        }
        let (number, offset) = self.floor_position().unwrap_or((0, 0));
        let bytes = |segment: &HintSegment| {
            let start = if segment.header.number == number { offset } else { header::LENGTH };
            segment.end.saturating_sub(start)
        };
        self.segments.iter().filter(|segment| segment.header.number >= number).map(bytes).sum()
    }
}
