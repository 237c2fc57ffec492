//! Opens the hint queues when a node starts. It reads headers, accounts and the tails of live
//! segments, and nothing else.
//!
//! Each target node has a queue in a directory of its own. The hints have rising *sequences*, and
//! are stored in numbered files, the *segments*. A hint is *pending* until it *ends*, for example
//! by being delivered or by expiring. The *accounts* record which hints have ended, and their
//! *floor* is the lowest pending sequence. The *ledger* stores the accounts in two files, the
//! *slots*, which it uses alternately.
//!
//! Wherever hints may have been lost, this module reports that to `losses`, without a shard or a
//! time range, because it knows neither. The node later makes repair marks for the target.
//!
//! Invariant: opening succeeds as far as possible. A damaged file goes to the quarantine of its
//! queue. A queue whose directory cannot be used, and a file that belongs to no queue, are reported
//! and left alone. Removals that an earlier process did not finish are finished. An unfinished
//! write is no damage, and its intact hints are appended again.

use std::io;
use std::path::Path;
use std::sync::Arc;

use quorate_protocol::id::NodeId;
use serde::Serialize;

use super::HandoffError;
use super::ledger::{HintLedger, is_slot};
use super::log::{HandoffLog, HandoffOutcome};
use super::quarantine::{self, DIRECTORY as QUARANTINE};
use super::queue::{Cursor, HintQueue, HintSegment, QueueState};
use crate::disk::{Disk, DiskFile, Open, is_full};
use crate::handoff_error::refused;
use crate::losses::Owner;
use crate::segment::header::{self, Header, Kind, Parsed};
use crate::segment::tail::{Quarantine, Tail};
use crate::segment::{Found, Reader, Record, Writer, name, trailer};

/// The findings of opening the queues.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OpenReport {
    /// Queues in service.
    pub queues: u64,
    /// The number of pending hints.
    pub pending: u64,
    /// Segment files with an unreadable header; moved to their queue's `quarantine/`.
    pub unreadable_segments: u64,
    /// Files and directories that are not ours (or of a later version); left alone.
    pub unknown_files: Vec<String>,
    /// Queues that could not be opened, with the reason; they refuse hints until a restart.
    pub failed: Vec<(NodeId, String)>,
}

/// The target that a queue's directory is named after. Only the form that `create` makes counts: no
/// sign and no leading zeros.
pub(super) fn target_of(name: &str) -> Option<NodeId> {
    name.parse::<u64>().ok().filter(|id| id.to_string() == name).map(NodeId)
}

/// The result of scanning the last segment.
struct LastSegment {
    /// The writer to continue with, if only zeros follow the last record.
    writer: Option<Writer>,
    next_sequence: u64,
    /// The intact hints of an unfinished write.
    intact: Vec<Record>,
}

impl HandoffLog {
    /// Opens every queue in the directory.
    pub(super) fn recover(&mut self) -> Result<OpenReport, HandoffError> {
        let directory = self.directory.clone();
        self.disk.create_directory(&directory)?;
        let mut report = OpenReport::default();
        for entry in self.disk.read_directory(&directory)? {
            let Some(target) = target_of(&entry.name).filter(|_| entry.directory) else {
                if entry.name != crate::marks::FILE {
                    report.unknown_files.push(entry.name);
                }
                continue;
            };
            match self.recover_queue(target, &directory.join(&entry.name), &mut report) {
                Ok(pending) => {
                    report.queues += 1;
                    report.pending += pending;
                }
                Err(error) => {
                    self.losses.note(Owner::At(target), None, None);
                    self.unopened_queues.insert(target);
                    report.failed.push((target, error.to_string()));
                }
            }
        }
        Ok(report)
    }

    /// Opens one queue and takes it into service. Returns the number of its pending hints.
    fn recover_queue(
        &mut self,
        target: NodeId,
        directory: &Path,
        report: &mut OpenReport,
    ) -> Result<u64, HandoffError> {
        let disk = Arc::clone(&self.disk);
        // `books` has the stored accounts, or is `None` if neither slot is intact.
        let (mut ledger, books) =
            HintLedger::open(Arc::clone(&disk), directory, target.0, self.salt)?;
        let (mut segments, next_number) = self.list(target, directory, report)?;
        let mut accounts = books.clone().unwrap_or_default();
        if let (None, Some(first)) = (&books, segments.first()) {
            // It is now unknown which hints had ended, and whether there were earlier ones.
            self.losses.note(Owner::At(target), None, None);
            accounts.restart_at(first.header.first_sequence);
        }

        // The last segment may have hints that the stored accounts do not know yet. The scan adds
        // them, and sets `end` to the sequence after the last hint on the disk.
        let mut writer = None;
        let mut intact = Vec::new();
        let mut end = accounts.floor();
        if let Some(last) = segments.last_mut() {
            let found = scan(&*disk, directory, last, accounts.next())?;
            accounts.accept(found.next_sequence);
            last.file = found.writer.as_ref().map(|writer| Arc::clone(writer.file()));
            writer = found.writer;
            intact = found.intact;
            end = found.next_sequence;
        }

        // Pending hints from `end` on were accepted, but are not on the disk. Report the loss now,
        // because readers end these hints only when they reach them, which may be days from now.
        if !accounts.pending_in(end..accounts.next()).is_empty() {
            tracing::error!(
                target_node = %target,
                help = "check the disk",
                "the newest hints of a queue are missing from the disk"
            );
            self.losses.note(Owner::At(target), None, None);
        }
        if let Err(error) = quarantine::settle(&*disk, directory) {
            tracing::warn!(%error, target_node = %target, "cannot read the quarantined hints of a queue");
        }

        if books.is_none()
            && let Err(error) = ledger.create()
        {
            // If the queue has no segment file and the disk is full, there is nothing to open, and
            // that is no failure. The first hint that finds room creates the queue.
            let blank = segments.is_empty() && next_number == 1;
            return if blank && is_full(&error) { Ok(0) } else { Err(error.into()) };
        }

        // A new slot is begun, so that the bytes after a torn record in the old one no longer
        // matter.
        ledger.switch_slot(&accounts).map_err(refused)?;
        let mut state = QueueState::new(accounts);
        state.segments = segments.into();
        state.cursor = first_pending(&*disk, directory, &state);
        self.adopt(
            HintQueue::new(target, directory.to_owned(), state),
            ledger,
            writer,
            next_number,
        );
        self.collect(target)?;
        self.keep_intact(target, &intact);
        Ok(self.tail(target)?.queue.state().accounts.pending())
    }

    /// Appends the intact hints of an unfinished write. They were never acknowledged, so the queue
    /// opens even if that fails.
    fn keep_intact(&mut self, target: NodeId, hints: &[Record]) {
        let mut outputs = vec![Ok(HandoffOutcome::default()); hints.len()];
        let pushed = hints.iter().enumerate().try_for_each(|(index, hint)| {
            self.push(target, hint.meta, &hint.payload, index, &mut outputs)
        });
        if let Some(tail) = self.tails.get_mut(&target) {
            tail.flush(&mut outputs);
            if let Some(writer) = &mut tail.writer {
                writer.prove();
            }
            tail.opened_at = tail.next_sequence;
        }
        if let Some(error) = pushed.err().or_else(|| outputs.into_iter().find_map(Result::err)) {
            tracing::warn!(%error, target_node = %target, "dropped the unacknowledged hints of \
                an interrupted write, because rewriting them failed");
        }
    }

    /// The segments of a queue by number, and the next number.
    fn list(
        &self,
        target: NodeId,
        directory: &Path,
        report: &mut OpenReport,
    ) -> Result<(Vec<HintSegment>, u64), HandoffError> {
        // A new segment must not get the number of one in quarantine, which it might replace there.
        // The caller warns of a quarantine that cannot be read.
        let kept = quarantine::unreadable(&*self.disk, directory).unwrap_or_default();
        let mut next_number = kept.iter().max().map_or(1, |number| number.saturating_add(1));

        let mut segments: Vec<HintSegment> = Vec::new();
        for entry in self.disk.read_directory(directory)? {
            let number = name::parse(&entry.name).filter(|_| !entry.directory);
            let Some(number) = number else {
                if !is_slot(&entry.name) && entry.name != QUARANTINE {
                    report.unknown_files.push(format!("{target}/{}", entry.name));
                }
                continue;
            };

            next_number = next_number.max(number.saturating_add(1));
            let path = directory.join(&entry.name);
            let file = self.disk.open(&path, Open::Read)?;
            match Header::read(&*file)? {
                Parsed::Header(header)
                    if (header.kind, header.owner, header.number)
                        == (Kind::Hints, target.0, number) =>
                {
                    let bytes = file.length()?;
                    let end = Reader::limit_of(bytes, &header);
                    let suspect = quarantine::is_reserved(&*self.disk, directory, number);
                    segments.push(HintSegment { header, end, bytes, file: None, suspect });
                }
                Parsed::Blank => self.disk.remove(&path)?,
                Parsed::Newer(_) => {
                    report.unknown_files.push(format!("{target}/{}", entry.name));
                }
                Parsed::Header(_) | Parsed::Damaged => {
                    quarantine::keep_unreadable(&*self.disk, directory, number)?;
                    report.unreadable_segments += 1;
                    self.losses.note(Owner::At(target), None, None);
                }
            }
        }

        segments.sort_by_key(|segment| segment.header.number);
        Ok((segments, next_number))
    }
}

/// Reads the last segment to its end, and clears an unfinished write away. The accounts show that
/// the hints before the sequence `accepted` were synced.
fn scan(
    disk: &dyn Disk,
    directory: &Path,
    segment: &mut HintSegment,
    accepted: u64,
) -> io::Result<LastSegment> {
    let file = disk.open(&directory.join(name::of(segment.header.number)), Open::Existing)?;
    let tail = Tail::read(&*file, &segment.header, accepted)?;
    let can_resume = tail.can_resume() && segment.bytes >= segment.header.capacity;
    // Make the segment's valid records durable, because their hints count as accepted from now on.
    // The bytes of an unfinished write go to the quarantine.
    let directory = &directory.join(QUARANTINE);
    let intact = tail.settle(&*file, Quarantine { disk, directory, max_bytes: u64::MAX })?;
    segment.bytes = file.length()?;
    segment.end = tail.end;
    let writer = can_resume.then(|| Writer::resume(file, segment.header, tail.end));
    Ok(LastSegment { writer, next_sequence: tail.next_sequence, intact })
}

/// The position from which hints are handed out: the lowest pending record, or a position before
/// it.
fn first_pending(disk: &dyn Disk, directory: &Path, state: &QueueState) -> Cursor {
    // Find the first segment whose sequences reach the floor, or else take the last one. Segments
    // are numbered from 1, so a cursor with the number 0 lies before all of them.
    let floor = state.accounts.floor();
    let index = (0..state.segments.len()).find(|index| state.sequences_end(*index) > floor);
    let index = index.unwrap_or(state.segments.len().saturating_sub(1));
    let Some(segment) = state.segments.get(index) else {
        return Cursor { number: 0, offset: header::LENGTH, sequence: floor };
    };
    let header = &segment.header;
    let start =
        Cursor { number: header.number, offset: header::LENGTH, sequence: header.first_sequence };
    let Ok(file) = disk.open(&directory.join(name::of(header.number)), Open::Read) else {
        return start;
    };

    // Start at the read position that the segment's trailer has saved, and skip the ended records
    // after it.
    let mut cursor = saved_read_position(&*file, header, segment.end, floor).unwrap_or(start);
    // Sequences before the first segment have no file any more.
    if floor < cursor.sequence {
        return Cursor { number: 0, offset: header::LENGTH, sequence: floor };
    }
    let mut reader = Reader::within(&*file, header, cursor.offset, segment.end, cursor.sequence);
    while let Ok(Found::Record(record)) = reader.next_found()
        && record.meta.sequence < floor
    {
        cursor.offset = reader.position();
        cursor.sequence = record.meta.sequence + 1;
    }
    cursor
}

/// Returns the read position that was saved in a segment's trailer, if its record is at or before
/// `floor`. A trailer that is ahead of the accounts would skip pending hints.
fn saved_read_position(
    file: &dyn DiskFile,
    header: &Header,
    end: u64,
    floor: u64,
) -> Option<Cursor> {
    let offset = trailer::read(file, header).ok()?;
    let mut reader = Reader::within(file, header, offset, end, header.first_sequence);
    let sequence = reader.header().ok()??.meta.sequence;
    (sequence <= floor).then_some(Cursor { number: header.number, offset, sequence })
}

#[cfg(test)]
mod tests {
    use quorate_test_support::spec::vectors;

    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn reading_goes_on_where_the_specification_says() {
        let mut seen = 0;
        for vector in vectors("segment-read") {
            let Parsed::Header(header) = Header::parse(&vector.bytes) else { panic!("no header") };
            assert_eq!(header.capacity, vector.bytes.len() as u64, "{}", vector.name);
            let disk = MemoryDisk::new();
            disk.replace(Path::new("/s"), vector.bytes.clone());
            let file = disk.open(Path::new("/s"), Open::Read).unwrap();
            let Tail { next_sequence, end, .. } = Tail::read(&*file, &header, 0).unwrap();
            assert_eq!(next_sequence, 3, "{}", vector.name);
            let start = (header::LENGTH, header.first_sequence);
            let at = |floor| {
                let noted = saved_read_position(&*file, &header, end, floor);
                let (offset, sequence) =
                    noted.map_or(start, |noted| (noted.offset, noted.sequence));
                format!("offset={offset} sequence={sequence}")
            };
            assert_eq!(at(2), vector.one("next"), "{}", vector.name);
            assert_eq!(at(1), "offset=128 sequence=1", "{}: ahead of the books", vector.name);
            seen += 1;
        }
        assert_eq!(seen, 3);
    }
}
