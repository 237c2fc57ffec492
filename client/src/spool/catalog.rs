//! Lists the segments (log files) of a spool, and reads their records. A spool is a writer's queue
//! on disk, and each record has the points of one batch.
//!
//! Invariants: only synced records are readable, and each is returned once, in order. Unreadable
//! records are reported, and never block later records. Only `log` adds and removes segments.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Mutex,
};

use quorate_memory::MutexExt;
use quorate_segment::{
    Damage, Found, Header, Reader,
    disk::{DiskFile, Open},
    header, name, proof,
};
use tokio::sync::{Notify, oneshot};

use super::{
    SpoolStats,
    directory::SpoolDirectory,
    entry::{SpoolEntry, SpoolTotals, place_of},
};

/// After this many failed reads, the rest of a segment is skipped.
const READ_ATTEMPTS: u32 = 3;

/// A file of records.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpoolSegment {
    pub(super) header: Header,
    /// The offset up to which the file is synced.
    pub(super) end: u64,
    /// Whether part of the file was unreadable. A damaged file is kept instead of removed.
    pub(super) damaged: bool,
}

/// Learns that the cluster has stored the points of a record. A writer may spool points while its
/// own attempt to send them is still in flight. If the channel closes without a message, the spool
/// must send the points itself.
pub(crate) type DirectWriteAck = oneshot::Receiver<()>;

/// The spool's segments and counters. `SpoolLog` updates them as it appends records. The task that
/// sends records to the cluster reads them through this type.
#[derive(Debug)]
pub(super) struct SpoolCatalog {
    state: Mutex<SpoolCatalogState>,
    /// Notified when new records become readable.
    pub(super) records_available: Notify,
}

#[derive(Debug)]
struct SpoolCatalogState {
    segments: VecDeque<SpoolSegment>,
    /// The sequence after the last synced record.
    next_sequence: u64,
    /// The records whose points the writer is also sending to the cluster itself, by sequence
    /// number.
    in_flight: BTreeMap<u64, DirectWriteAck>,
    /// The running total of points, up to the last synced record.
    points: u64,
    /// The running total of points, up to the last record that was read.
    read: u64,
    /// The number of points that were read from the spool, and are neither stored in the cluster
    /// nor saved as refused yet.
    points_in_flight: u64,
    /// Bytes of damaged segments and refused points.
    set_aside_bytes: u64,
    refused: u64,
    damaged: u64,
}

/// The position at which reading continues.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpoolCursor {
    number: u64,
    offset: u64,
    /// The sequence of the next expected record.
    pub(super) sequence: u64,
    /// Records before this sequence number were already sent, and are skipped.
    first_unsent: u64,
    /// Consecutive failed reads at this position.
    pub(super) failures: u32,
}

impl SpoolCursor {
    pub(super) const fn new(floor: u64) -> Self {
        Self { number: 0, offset: header::LENGTH, sequence: 0, first_unsent: floor, failures: 0 }
    }

    const fn at(self, segment: &SpoolSegment) -> Self {
        let Header { number, first_sequence: sequence, .. } = segment.header;
        Self { number, offset: header::LENGTH, sequence, failures: 0, ..self }
    }
}

/// A record that was read from the spool.
#[derive(Debug)]
pub(super) struct StoredEntry {
    pub(super) sequence: u64,
    pub(super) place: u64,
    pub(super) entry: SpoolEntry,
}

impl SpoolCatalog {
    pub(super) fn new(
        segments: Vec<SpoolSegment>,
        next_sequence: u64,
        points: u64,
        aside: u64,
    ) -> Self {
        let state = SpoolCatalogState {
            segments: segments.into(),
            next_sequence,
            in_flight: BTreeMap::new(),
            points,
            read: 0,
            points_in_flight: 0,
            set_aside_bytes: aside,
            refused: 0,
            damaged: 0,
        };
        Self { state: Mutex::new(state), records_available: Notify::new() }
    }

    /// The total size of all files in bytes, including the short marker after each segment's
    /// records that shows how far it was synced.
    pub(super) fn bytes(&self) -> u64 {
        let state = self.state.locked();
        state.set_aside_bytes
            + state.segments.iter().map(|segment| segment.end + proof::MARK).sum::<u64>()
    }

    /// Bytes of the segments.
    pub(super) fn used(&self) -> u64 {
        self.state.locked().segments.iter().map(|segment| segment.end).sum()
    }

    pub(super) fn stats(&self) -> SpoolStats {
        let bytes = self.bytes();
        let state = self.state.locked();
        SpoolStats {
            points: state.points.saturating_sub(state.read) + state.points_in_flight,
            bytes,
            refused: state.refused,
            damaged: state.damaged,
        }
    }

    /// Adds the segment that takes the next records.
    pub(super) fn add(&self, header: Header) {
        self.state.locked().segments.push_back(SpoolSegment {
            header,
            end: header::LENGTH,
            damaged: false,
        });
    }

    /// Records that the last segment is synced up to `end`.
    pub(super) fn synced(
        &self,
        end: u64,
        next_sequence: u64,
        totals: SpoolTotals,
        in_flight: impl Iterator<Item = (u64, DirectWriteAck)>,
    ) {
        let mut state = self.state.locked();
        if let Some(last) = state.segments.back_mut() {
            last.end = end;
        }
        state.next_sequence = next_sequence;
        state.points = totals.points;
        state.in_flight.extend(in_flight);
        drop(state);
        self.records_available.notify_one();
    }

    /// Removes the segments whose records all lie before `floor`. Returns them, and the first
    /// remaining segment.
    pub(super) fn release(&self, floor: u64) -> (Vec<SpoolSegment>, Option<SpoolSegment>) {
        let mut state = self.state.locked();
        let mut gone = Vec::new();
        while state.sequences_end(0).is_some_and(|end| end <= floor) {
            gone.extend(state.segments.pop_front());
        }
        (gone, state.segments.front().copied())
    }

    /// Adds the size of a new damaged or refused file to the spool's total.
    pub(super) fn kept(&self, bytes: u64) {
        self.state.locked().set_aside_bytes += bytes;
    }

    /// Sets the measured size of damaged and refused files.
    pub(super) fn set_aside(&self, bytes: u64) {
        self.state.locked().set_aside_bytes = bytes;
    }

    /// Takes the receiver for the result of the writer's own attempt to send this record's points,
    /// if there is such an attempt.
    pub(super) fn in_flight(&self, sequence: u64) -> Option<DirectWriteAck> {
        self.state.locked().in_flight.remove(&sequence)
    }

    /// Updates the counters after the cluster has stored or permanently refused all points of a
    /// record. The record had `points` points, of which `refused` were refused.
    pub(super) fn ended(&self, points: u32, refused: u32) {
        let mut state = self.state.locked();
        state.points_in_flight = state.points_in_flight.saturating_sub(u64::from(points));
        state.refused += u64::from(refused);
    }

    /// Reads the next records, of about `limit` bytes together. Returns at least one record if any
    /// is available.
    pub(super) fn read(
        &self,
        directory: &SpoolDirectory,
        cursor: &mut SpoolCursor,
        limit: usize,
    ) -> Vec<StoredEntry> {
        let mut stored = Vec::new();
        let mut bytes = 0;
        while bytes < limit {
            let found = {
                let state = self.state.locked();
                let index =
                    state.segments.partition_point(|segment| segment.header.number < cursor.number);
                state
                    .segments
                    .get(index)
                    .copied()
                    .zip(state.sequences_end(index))
                    .map(|(segment, end)| (segment, end, index + 1 == state.segments.len()))
            };
            let Some((segment, end, is_last)) = found else { break };
            if segment.header.number != cursor.number {
                *cursor = cursor.at(&segment);
            }

            if cursor.sequence < end {
                let path = directory.path.join(name::of(segment.header.number));
                let file = match directory.disk.open(&path, Open::Read) {
                    // An error such as "too many open files" does not mean that this file is
                    // damaged.
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        tracing::error!(%error, path = %path.display(), "cannot open a file of the spool; will retry");
                        cursor.failures = 1;
                        break;
                    }
                    file => file,
                };

                let read = file.and_then(|file| {
                    self.read_segment(&*file, &segment, end, cursor, |next| {
                        bytes += next.entry.encoded_len();
                        stored.push(next);
                        bytes < limit
                    })
                });
                if read.is_ok() {
                    cursor.failures = 0;
                }
                match read {
                    Ok(SegmentReadEnd::Paused) => break,
                    Ok(SegmentReadEnd::Over) => {}
                    Err(error) => {
                        cursor.failures += 1;
                        tracing::error!(%error, path = %path.display(), "cannot read a file of the spool; check the disk");
                        if cursor.failures < READ_ATTEMPTS {
                            break;
                        }
                    }
                }
            }

            // Records that the segment should contain, but does not, are lost.
            if cursor.sequence < end {
                self.lost(&segment, end - cursor.sequence);
                cursor.sequence = end;
            }

            if is_last {
                break;
            }
            let number = segment.header.number + 1;
            *cursor = SpoolCursor { number, offset: header::LENGTH, failures: 0, ..*cursor };
        }

        let mut state = self.state.locked();
        if state.segments.is_empty() || cursor.sequence >= state.next_sequence {
            // Everything is read. Setting the count here also accounts for the points in unreadable
            // records at the end.
            state.read = state.points;
        }
        drop(state);
        stored
    }

    /// Passes the records of one segment to `take`, until it returns false.
    fn read_segment(
        &self,
        file: &dyn DiskFile,
        segment: &SpoolSegment,
        end: u64,
        cursor: &mut SpoolCursor,
        mut take: impl FnMut(StoredEntry) -> bool,
    ) -> io::Result<SegmentReadEnd> {
        let offset = cursor.offset;
        let sequence = cursor.sequence;
        let mut reader = Reader::within(file, &segment.header, offset, segment.end, sequence);
        loop {
            // Only leftovers of a failed append can follow the last record.
            if cursor.sequence >= end {
                return Ok(SegmentReadEnd::Over);
            }

            let found = reader.next_found()?;
            let record = match found {
                Found::Record(record) if record.meta.sequence < end => record,
                Found::Damaged(Damage { records, .. }) => {
                    self.lost(segment, records);
                    cursor.offset = reader.position();
                    // The next segment starts at `end`, even if the damage seems to reach further.
                    cursor.sequence = reader.next_sequence().min(end);
                    continue;
                }
                // Leftovers of a failed append are ignored.
                Found::Record(_) | Found::End { .. } => return Ok(SegmentReadEnd::Over),
            };

            cursor.offset = reader.position();
            cursor.sequence = reader.next_sequence();
            let sequence = record.meta.sequence;
            let Some((entry, before)) = SpoolEntry::decode(&record.payload) else {
                self.lost(segment, 1);
                continue;
            };

            let has_ended = sequence < cursor.first_unsent;
            let mut state = self.state.locked();
            state.read = before.with(&entry).points;
            state.points_in_flight += if has_ended { 0 } else { u64::from(entry.points) };
            drop(state);
            if !has_ended && !take(StoredEntry { sequence, place: place_of(&record.meta), entry }) {
                return Ok(SegmentReadEnd::Paused);
            }
        }
    }

    /// Reports unreadable records, and marks their segment as damaged.
    fn lost(&self, segment: &SpoolSegment, records: u64) {
        let number = segment.header.number;
        tracing::error!(
            segment = number,
            records,
            "skipped damaged records of a spool; their points are not sent"
        );
        metrics::counter!("quorate_client_spool_damaged_records_total").increment(records);
        let mut state = self.state.locked();
        state.damaged += records;
        let segments = state.segments.iter_mut();
        segments.filter(|of| of.header.number == number).for_each(|of| of.damaged = true);
    }
}

/// How reading a segment has ended.
enum SegmentReadEnd {
    /// The caller has enough records; the segment may have more.
    Paused,
    /// The segment has no more records, at least for now.
    Over,
}

impl SpoolCatalogState {
    /// Returns the sequence number that follows the last record of the segment at `index`.
    fn sequences_end(&self, index: usize) -> Option<u64> {
        self.segments.get(index)?;
        let next = self.segments.get(index + 1);
        Some(next.map_or(self.next_sequence, |next| next.header.first_sequence))
    }
}
