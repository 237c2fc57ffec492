//! What a spool has on its disk, as those see it who read and those who write.
//!
//! Invariants: a record can be read only when it is synced; each is handed out once, in order; what cannot be read
//! is told, and never stops what lies behind it. The writing side is `log`, which alone adds and removes segments.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Mutex, MutexGuard, PoisonError},
};

use quorate_segment::{
    Damage, Found, Header, Reader,
    disk::{DiskFile, Open},
    header, name,
};
use tokio::sync::{Notify, oneshot};

use super::{
    SpoolStats,
    directory::Directory,
    entry::{Entry, Totals},
};

/// Failed reads of one segment after which the rest of it is given up.
const READ_ATTEMPTS: u32 = 3;

/// A file of records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Segment {
    pub(super) header: Header,
    /// The end of what is synced.
    pub(super) end: u64,
    /// Whether something in it could not be read: it is kept then.
    pub(super) damaged: bool,
}

/// Whoever has this hears that the points of a record were written without it; or, if the other side is dropped,
/// that they were not.
pub(crate) type Written = oneshot::Receiver<()>;

/// Shared by the log and the drain.
#[derive(Debug)]
pub(super) struct Catalog {
    state: Mutex<Contents>,
    /// Told when there is more to read.
    pub(super) more: Notify,
}

#[derive(Debug)]
struct Contents {
    segments: VecDeque<Segment>,
    /// Behind the last synced record.
    next_sequence: u64,
    /// Records whose points are still on their way without them.
    in_flight: BTreeMap<u64, Written>,
    /// Points up to the last synced record.
    points: u64,
    /// Points up to the last record that was read.
    read: u64,
    /// Points that were handed out and have not ended.
    out: u64,
    /// Bytes of files that are kept aside.
    aside: u64,
    refused: u64,
    damaged: u64,
}

/// Where reading goes on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    number: u64,
    offset: u64,
    /// What is expected next.
    pub(super) sequence: u64,
    /// What comes before this has ended.
    floor: u64,
    /// Reads that have failed at this place.
    pub(super) failures: u32,
}

impl Cursor {
    pub(super) const fn new(floor: u64) -> Self {
        Self { number: 0, offset: header::LENGTH, sequence: 0, floor, failures: 0 }
    }

    const fn at(self, segment: &Segment) -> Self {
        let Header { number, first_sequence: sequence, .. } = segment.header;
        Self { number, offset: header::LENGTH, sequence, failures: 0, ..self }
    }
}

/// A record that was handed out.
#[derive(Debug)]
pub(super) struct StoredEntry {
    pub(super) sequence: u64,
    pub(super) entry: Entry,
}

impl Catalog {
    pub(super) fn new(segments: Vec<Segment>, next_sequence: u64, points: u64, aside: u64) -> Self {
        let state = Contents {
            segments: segments.into(),
            next_sequence,
            in_flight: BTreeMap::new(),
            points,
            read: 0,
            out: 0,
            aside,
            refused: 0,
            damaged: 0,
        };
        Self { state: Mutex::new(state), more: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, Contents> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bytes of all files.
    pub(super) fn bytes(&self) -> u64 {
        let state = self.state();
        state.aside + state.segments.iter().map(|segment| segment.end).sum::<u64>()
    }

    pub(super) fn stats(&self) -> SpoolStats {
        let bytes = self.bytes();
        let state = self.state();
        SpoolStats {
            points: state.points.saturating_sub(state.read) + state.out,
            bytes,
            refused: state.refused,
            damaged: state.damaged,
        }
    }

    /// A new segment takes the next records.
    pub(super) fn add(&self, header: Header) {
        self.state().segments.push_back(Segment { header, end: header::LENGTH, damaged: false });
    }

    /// The last segment is synced up to here.
    pub(super) fn synced(
        &self,
        end: u64,
        next_sequence: u64,
        sum: Totals,
        in_flight: impl Iterator<Item = (u64, Written)>,
    ) {
        let mut state = self.state();
        if let Some(last) = state.segments.back_mut() {
            last.end = end;
        }
        state.next_sequence = next_sequence;
        state.points = sum.points;
        state.in_flight.extend(in_flight);
        drop(state);
        self.more.notify_one();
    }

    /// Takes out the segments of which everything before `floor` is all there is. Those, and the first that stays.
    pub(super) fn release(&self, floor: u64) -> (Vec<Segment>, Option<Segment>) {
        let mut state = self.state();
        let mut gone = Vec::new();
        while state.sequences_end(0).is_some_and(|end| end <= floor) {
            gone.extend(state.segments.pop_front());
        }
        (gone, state.segments.front().copied())
    }

    /// A file of this length is kept aside.
    pub(super) fn kept(&self, bytes: u64) {
        self.state().aside += bytes;
    }

    /// So many bytes are kept aside now.
    pub(super) fn set_aside(&self, bytes: u64) {
        self.state().aside = bytes;
    }

    /// Whether the points of a record are on their way without it.
    pub(super) fn in_flight(&self, sequence: u64) -> Option<Written> {
        self.state().in_flight.remove(&sequence)
    }

    /// The points of a record have ended, so many of them refused.
    pub(super) fn ended(&self, points: u32, refused: u32) {
        let mut state = self.state();
        state.out = state.out.saturating_sub(u64::from(points));
        state.refused += u64::from(refused);
    }

    /// Hands out the next records, of about `most` bytes together but one at least; none if there are none yet.
    pub(super) fn read(
        &self,
        directory: &Directory,
        cursor: &mut Cursor,
        limit: usize,
    ) -> Vec<StoredEntry> {
        let (mut stored, mut bytes) = (Vec::new(), 0);
        while bytes < limit {
            let found = {
                let state = self.state();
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
                    // Too many open files, say: that tells nothing about this one.
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        tracing::error!(%error, path = %path.display(), "a spool cannot be read yet");
                        cursor.failures = 1;
                        break;
                    }
                    file => file,
                };
                let read = file.and_then(|file| {
                    self.read_segment(&*file, &segment, end, cursor, |next| {
                        bytes += next.entry.lines.len();
                        stored.push(next);
                        bytes < limit
                    })
                });
                if read.is_ok() {
                    cursor.failures = 0;
                }
                match read {
                    Ok(Ended::Paused) => break,
                    Ok(Ended::Over) => {}
                    Err(error) => {
                        cursor.failures += 1;
                        tracing::error!(%error, path = %path.display(), "a spool cannot be read");
                        if cursor.failures < READ_ATTEMPTS {
                            break;
                        }
                    }
                }
            }
            // What should have been there and was not.
            if cursor.sequence < end {
                self.lost(&segment, end - cursor.sequence);
                cursor.sequence = end;
            }
            if is_last {
                break;
            }
            let number = segment.header.number + 1;
            *cursor = Cursor { number, offset: header::LENGTH, failures: 0, ..*cursor };
        }
        let mut state = self.state();
        if state.segments.is_empty() || cursor.sequence >= state.next_sequence {
            // Also what the last records would have told, if they can be read no more.
            state.read = state.points;
        }
        drop(state);
        stored
    }

    /// Hands out the records of one segment, until `take` has enough.
    fn read_segment(
        &self,
        file: &dyn DiskFile,
        segment: &Segment,
        end: u64,
        cursor: &mut Cursor,
        mut take: impl FnMut(StoredEntry) -> bool,
    ) -> io::Result<Ended> {
        let (offset, sequence) = (cursor.offset, cursor.sequence);
        let mut reader = Reader::within(file, &segment.header, offset, segment.end, sequence);
        loop {
            // Behind its last record there is at most what a failed append has left.
            if cursor.sequence >= end {
                return Ok(Ended::Over);
            }
            let found = reader.next_found()?;
            let record = match found {
                Found::Record(record) if record.meta.sequence < end => record,
                Found::Damaged(Damage { records, .. }) => {
                    self.lost(segment, records);
                    cursor.offset = reader.position();
                    // The next segment begins with `end`, whatever was lost behind it.
                    cursor.sequence = reader.next_sequence().min(end);
                    continue;
                }
                // What a failed append has left counts for nothing.
                Found::Record(_) | Found::End { .. } => return Ok(Ended::Over),
            };
            (cursor.offset, cursor.sequence) = (reader.position(), reader.next_sequence());
            let sequence = record.meta.sequence;
            let Some((entry, before)) = Entry::decode(&record.payload) else {
                self.lost(segment, 1);
                continue;
            };
            let has_ended = sequence < cursor.floor;
            let mut state = self.state();
            state.read = before.with(&entry).points;
            state.out += if has_ended { 0 } else { u64::from(entry.points) };
            drop(state);
            if !has_ended && !take(StoredEntry { sequence, entry }) {
                return Ok(Ended::Paused);
            }
        }
    }

    /// Records of a segment cannot be read.
    fn lost(&self, segment: &Segment, records: u64) {
        let number = segment.header.number;
        tracing::error!(segment = number, records, "damaged records of a spool are passed over");
        metrics::counter!("quorate_client_spool_damaged_records_total").increment(records);
        let mut state = self.state();
        state.damaged += records;
        let segments = state.segments.iter_mut();
        segments.filter(|of| of.header.number == number).for_each(|of| of.damaged = true);
    }
}

/// How reading a segment has ended.
enum Ended {
    /// There may be more in it.
    Paused,
    /// There is not, or not yet.
    Over,
}

impl Contents {
    /// Behind the last sequence of a segment.
    fn sequences_end(&self, index: usize) -> Option<u64> {
        self.segments.get(index)?;
        let next = self.segments.get(index + 1);
        Some(next.map_or(self.next_sequence, |next| next.header.first_sequence))
    }
}
