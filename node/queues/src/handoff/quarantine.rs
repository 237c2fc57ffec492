//! The dead-letter queue for hints: it keeps quarantined hints with their reason, in files that
//! operators can inspect and retry.
//!
//! Invariant: a hint is synced here before the accounts say that it is quarantined. A crash in
//! between leaves it in both places, and its sequence shows this. Files only grow and are numbered.
//! `retry.rs` takes hints out of a file by replacing the whole file at once.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::id::{Sequence, ShardId};
use serde::Serialize;

use super::census::InQuarantine;
use super::outcome::Terminal;
use super::queue::ANY_ACK;
use crate::disk::{self, Disk, DiskFile, Open};
use crate::segment::header::{self, Header, Kind, Parsed};
use crate::segment::record::RecordMeta;
use crate::segment::tail::{self, Tail};
use crate::segment::writer::FlushError;
use crate::segment::{Found, Reader, Writer, name, proof};

/// The name of the quarantine's directory, inside the directory of its queue.
pub(super) const DIRECTORY: &str = "quarantine";
/// The extension of a file that will replace another.
pub(super) const REPLACEMENT_EXTENSION: &str = "new";
/// The prefix of the names of segments that could not be read at all.
pub(super) const UNREADABLE_PREFIX: &str = "unreadable-";
/// The length of the fields before the batch in a record: the hint's sequence and the code of its
/// reason.
const RECORD_PREFIX_BYTES: usize = 16;

/// A quarantined hint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Quarantined {
    /// The hint's sequence. For several hints that were lost together, it is the first.
    pub sequence: Sequence,
    /// The shard; 0 where it is not known.
    pub shard: ShardId,
    /// When it was appended, nanoseconds since the Unix epoch; 0 where it is not known.
    pub appended_at: u64,
    /// Whether it may be the only copy of a write at level `any`, as far as that is known.
    pub any_ack: bool,
    /// Why the hint is quarantined.
    pub reason: Terminal,
    /// The batch, or the raw bytes of the file where they were damaged.
    #[serde(skip)]
    pub bytes: Bytes,
}

/// An item of a quarantine file.
#[derive(Debug)]
pub(super) enum QuarantineItem {
    /// A hint.
    Hint(Quarantined),
    /// Unreadable bytes, and the number of hints that they held.
    Damaged { records: u64, bytes: Bytes },
    /// A hint with a reason that only a later version knows.
    Newer,
}

/// How far a file has been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QuarantineCursor {
    offset: u64,
    /// The sequence of the next record in the file.
    record: u64,
}

impl Default for QuarantineCursor {
    fn default() -> Self {
        Self { offset: header::LENGTH, record: 1 }
    }
}

/// The writing end of one queue's quarantine.
#[derive(Debug)]
pub(super) struct QuarantineWriter {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    /// The id of the queue's target.
    owner: u64,
    salt: u64,
    /// A file that reaches this size is followed by a new one.
    file_bytes: u64,
    writer: Option<Writer>,
    /// The number of the next file. It is `None` until the directory has been listed.
    next_number: Option<u64>,
    next_record: u64,
    /// The hints in the file that is being written.
    written: InQuarantine,
}

impl QuarantineWriter {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        queue: &Path,
        owner: u64,
        salt: u64,
        file_bytes: u64,
    ) -> Self {
        Self {
            disk,
            directory: queue.join(DIRECTORY),
            owner,
            salt,
            file_bytes,
            writer: None,
            next_number: None,
            next_record: 1,
            written: InQuarantine::default(),
        }
    }

    /// Adds hints, durably.
    pub(super) fn keep(&mut self, hints: &[Quarantined]) -> Result<(), FlushError> {
        self.open_file().map_err(failed)?;
        let Some(writer) = self.writer.as_mut() else {
            return Ok(());
        };
        push(writer, self.next_record, hints);
        let result = writer.flush();
        match &result {
            Ok(()) => {
                writer.prove();
                self.next_record += hints.len() as u64;
                self.written += InQuarantine::of(hints);
            }
            Err(_) => self.writer = None,
        }
        result
    }

    /// The number of the file that is being written, and the hints in it.
    pub(super) fn written(&self) -> Option<(u64, InQuarantine)> {
        Some((self.writer.as_ref()?.header().number, self.written))
    }

    /// Makes sure that a file below the size limit is open for writing.
    fn open_file(&mut self) -> io::Result<()> {
        if self.writer.as_ref().is_some_and(|writer| writer.position() < self.file_bytes) {
            return Ok(());
        }
        self.disk.create_directory(&self.directory)?;
        let number = match self.next_number {
            Some(number) => number,
            None => {
                let entries = self.disk.read_directory(&self.directory)?;
                entries.iter().filter_map(|entry| name::parse(&entry.name)).max().unwrap_or(0) + 1
            }
        };
        self.next_number = Some(number + 1);
        let path = self.directory.join(name::of(number));
        self.writer = Some(Writer::create(&*self.disk, &path, self.header(number))?);
        self.next_record = 1;
        self.written = InQuarantine::default();
        self.disk.sync_directory(&self.directory)
    }

    fn header(&self, number: u64) -> Header {
        Header {
            kind: Kind::Quarantine,
            owner: self.owner,
            number,
            first_sequence: 1,
            capacity: 0,
            salt: proof::salt(self.salt),
        }
    }

    /// Closes a file if it is being written, because only a closed file may be replaced.
    pub(super) fn leave(&mut self, number: u64) {
        if self.writer.as_ref().is_some_and(|writer| writer.header().number == number) {
            self.writer = None;
        }
    }

    /// Replaces a file with these hints, durably. After a power cut the file has either all of its
    /// old hints or only these.
    pub(super) fn replace(&self, number: u64, hints: &[Quarantined]) -> Result<(), FlushError> {
        let path = self.directory.join(name::of(number));
        if hints.is_empty() {
            self.disk.remove(&path).map_err(failed)?;
            return self.disk.sync_directory(&self.directory).map_err(failed);
        }
        let new = path.with_extension(REPLACEMENT_EXTENSION);
        match self.disk.remove(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        let mut writer = Writer::create(&*self.disk, &new, self.header(number)).map_err(failed)?;
        push(&mut writer, 1, hints);
        writer.flush()?;
        writer.prove();
        disk::rename(&*self.disk, &new, &path).map_err(failed)
    }
}

/// Clears an unfinished write from the newest file of a queue's quarantine. Its hints are still
/// pending in the queue.
///
/// # Errors
/// Any I/O error.
pub(super) fn settle(disk: &dyn Disk, queue: &Path) -> io::Result<()> {
    let Some(number) = numbers(disk, queue)?.pop() else { return Ok(()) };
    let directory = &queue.join(DIRECTORY);
    let file = disk.open(&directory.join(name::of(number)), Open::Existing)?;
    let Parsed::Header(header) = Header::read(&*file)? else { return Ok(()) };
    let quarantine = tail::Quarantine { disk, directory, max_bytes: u64::MAX };
    Tail::read(&*file, &header, 0)?.settle(&*file, quarantine).map(drop)
}

fn failed(error: io::Error) -> FlushError {
    if disk::is_full(&error) { FlushError::Full } else { FlushError::Failed(error) }
}

fn push(writer: &mut Writer, first_record: u64, hints: &[Quarantined]) {
    for (hint, sequence) in hints.iter().zip(first_record..) {
        let flags = if hint.any_ack { ANY_ACK } else { 0 };
        let meta = RecordMeta { sequence, shard: hint.shard.0, stamp: hint.appended_at, flags };
        writer.push(&meta, &payload_of(hint));
    }
}

/// The numbers of a queue's quarantine files, ascending; none if there is no quarantine.
///
/// # Errors
/// Any I/O error except a missing directory.
pub(super) fn numbers(disk: &dyn Disk, queue: &Path) -> io::Result<Vec<u64>> {
    let entries = match disk.read_directory(&queue.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    Ok(entries.iter().filter_map(|entry| name::parse(&entry.name)).collect())
}

/// The numbers of the segments in a queue's quarantine that could not be read at all.
///
/// # Errors
/// Any I/O error except a missing directory.
pub(super) fn unreadable(disk: &dyn Disk, queue: &Path) -> io::Result<Vec<u64>> {
    let entries = match disk.read_directory(&queue.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let files = entries.iter().filter(|entry| !entry.directory);
    let names = files.filter_map(|entry| entry.name.strip_prefix(UNREADABLE_PREFIX));
    Ok(names.filter_map(name::parse).collect())
}

fn unreadable_path(queue: &Path, number: u64) -> PathBuf {
    queue.join(DIRECTORY).join(format!("{UNREADABLE_PREFIX}{}", name::of(number)))
}

/// Moves a segment of a queue into its quarantine, durably.
pub(super) fn keep_unreadable(disk: &dyn Disk, queue: &Path, number: u64) -> io::Result<()> {
    disk.create_directory(&queue.join(DIRECTORY))?;
    disk::rename(disk, &queue.join(name::of(number)), &unreadable_path(queue, number))
}

/// Puts an empty file into the place that a segment will take in quarantine. That file tells a
/// later process to keep the segment, even if its own reads succeed.
pub(super) fn reserve(disk: &dyn Disk, queue: &Path, number: u64) -> io::Result<()> {
    let directory = queue.join(DIRECTORY);
    disk.create_directory(&directory)?;
    disk.sync_directory(queue)?;
    disk.open(&unreadable_path(queue, number), Open::Create)?;
    disk.sync_directory(&directory)
}

/// Whether [`reserve`] was called for a segment.
pub(super) fn is_reserved(disk: &dyn Disk, queue: &Path, number: u64) -> bool {
    let file = disk.open(&unreadable_path(queue, number), Open::Read);
    file.and_then(|file| file.length()).is_ok_and(|length| length == 0)
}

/// Removes the unreadable segments with these numbers from a queue's quarantine, durably.
///
/// # Errors
/// The first I/O error.
pub(super) fn remove(disk: &dyn Disk, queue: &Path, numbers: &[u64]) -> io::Result<()> {
    numbers.iter().try_for_each(|number| disk.remove(&unreadable_path(queue, *number)))?;
    if numbers.is_empty() { Ok(()) } else { disk.sync_directory(&queue.join(DIRECTORY)) }
}

/// Reads a file from `at` on, until `each` returns false. Returns whether it reached the end. A
/// missing file, or a file of another kind, counts as empty.
///
/// # Errors
/// Any other I/O error.
pub(super) fn read_file(
    disk: &dyn Disk,
    queue: &Path,
    number: u64,
    at: &mut QuarantineCursor,
    each: &mut dyn FnMut(QuarantineItem) -> bool,
) -> io::Result<bool> {
    let file = match disk.open(&queue.join(DIRECTORY).join(name::of(number)), Open::Read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        other => other?,
    };
    let header = match Header::read(&*file)? {
        Parsed::Header(header) if header.kind == Kind::Quarantine => header,
        _ => return Ok(true),
    };

    let limit = Reader::limit_of(file.length()?, &header);
    let mut reader = Reader::within(&*file, &header, at.offset, limit, at.record);
    loop {
        let kept = match reader.next_found()? {
            Found::Record(record) => {
                at.record = record.meta.sequence + 1;
                hint_of(record.meta, &record.payload)
                    .map_or(QuarantineItem::Newer, QuarantineItem::Hint)
            }
            Found::Damaged(damage) => {
                at.record = at.record.max(damage.first_sequence + damage.records);
                QuarantineItem::Damaged {
                    records: damage.records.max(1),
                    bytes: raw(&*file, damage.range)?,
                }
            }
            Found::End { .. } => return Ok(true),
        };

        at.offset = reader.position();
        if !each(kept) {
            return Ok(false);
        }
    }
}

/// The bytes of a range, as far as they can be read.
pub(super) fn raw(file: &dyn DiskFile, range: Range<u64>) -> io::Result<Bytes> {
    // A range lies inside the file, which is as large as the segment size or its one record.
    let end = range.end.min(file.length()?);
    let mut bytes = vec![0; usize::try_from(end.saturating_sub(range.start)).unwrap_or(0)];
    let count = file.read_at(range.start, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes.into())
}

/// Reads a queue's quarantine, calling `each` per hint; unreadable parts are skipped.
///
/// # Errors
/// Any I/O error except a missing directory, which is an empty quarantine.
pub(super) fn read(
    disk: &dyn Disk,
    queue: &Path,
    each: &mut dyn FnMut(Quarantined),
) -> io::Result<()> {
    for number in numbers(disk, queue)? {
        read_file(disk, queue, number, &mut QuarantineCursor::default(), &mut |kept| {
            if let QuarantineItem::Hint(hint) = kept {
                each(hint);
            }
            true
        })?;
    }
    Ok(())
}

/// The stored form of a hint.
fn payload_of(hint: &Quarantined) -> Vec<u8> {
    let mut payload = Vec::with_capacity(RECORD_PREFIX_BYTES + hint.bytes.len());
    payload.extend_from_slice(&hint.sequence.0.to_le_bytes());
    payload.extend_from_slice(&u64::from(hint.reason.code()).to_le_bytes());
    payload.extend_from_slice(&hint.bytes);
    payload
}

/// Reads the stored form. Returns `None` for a hint that a later version has quarantined.
pub(super) fn hint_of(meta: RecordMeta, payload: &Bytes) -> Option<Quarantined> {
    let (words, _) = payload.get(..RECORD_PREFIX_BYTES)?.as_chunks::<8>();
    let [sequence, code] = words else { return None };
    let reason = Terminal::from_code(u32::try_from(u64::from_le_bytes(*code)).ok()?)?;
    Some(Quarantined {
        sequence: Sequence(u64::from_le_bytes(*sequence)),
        shard: ShardId(meta.shard),
        appended_at: meta.stamp,
        any_ack: meta.flags & ANY_ACK != 0,
        reason,
        bytes: payload.slice(RECORD_PREFIX_BYTES..),
    })
}

#[cfg(test)]
mod tests {
    use super::super::outcome::QuarantineReason;
    use super::*;
    use crate::disk::{Keep, MemoryDisk};

    #[test]
    fn what_is_kept_is_durable_and_reads_back_across_files_and_restarts() {
        let disk = MemoryDisk::new();
        let queue = Path::new("/h/3");
        disk.create_directory(queue).unwrap();
        let hint = |sequence: u64| Quarantined {
            sequence: Sequence(sequence),
            shard: ShardId(sequence % 3),
            appended_at: sequence * 100,
            any_ack: sequence.is_multiple_of(2),
            reason: Terminal::Quarantined(QuarantineReason::Refused(7)),
            bytes: Bytes::from(vec![sequence as u8; sequence as usize]),
        };
        let all: Vec<_> = [5, 3, 9, 30, 31, 32, 1].map(hint).into();
        for part in all.chunks(2) {
            let mut quarantine = QuarantineWriter::new(Arc::new(disk.clone()), queue, 3, 1, 200);
            for hint in part {
                quarantine.keep(std::slice::from_ref(hint)).unwrap();
            }
        }
        for keep in [Keep::All, Keep::Synced] {
            let mut found = Vec::new();
            read(&disk.crash(keep), queue, &mut |hint| found.push(hint)).unwrap();
            assert_eq!(found, all, "{keep:?}");
        }
        read(&disk, Path::new("/h/4"), &mut |_| panic!("an empty quarantine")).unwrap();
    }
    #[test]
    fn hints_are_kept_as_specified() {
        for vector in quorate_test_support::spec::vectors("quarantined") {
            let payload = Bytes::from(vector.bytes.clone());
            let hint = hint_of(RecordMeta::default(), &payload).unwrap();
            assert_eq!(hint.sequence.0, vector.number::<u64>("sequence"));
            assert_eq!(u64::from(hint.reason.code()), vector.number::<u64>("code"));
            let hex: String = hint.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(vector.one("bytes"), hex);
            assert_eq!(payload_of(&hint), vector.bytes);
        }
    }
}
