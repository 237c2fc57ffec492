//! Crash recovery for a log: finds the end of its last segment, and removes an unfinished (torn)
//! write from there.
//!
//! Invariants: a fault before the last [proof](crate::proof) is damage, and is left in place for
//! the log's readers. A fault after that proof is an unfinished write. [`Tail::settle`] leaves a
//! segment that is durable, ends with a proof, and has no unfinished write, so that later starts
//! and earlier releases reach the same verdict. A crash during recovery does not change the verdict
//! either. A log uses this module when it is opened, before it begins another segment.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::disk::{self, Disk, DiskFile, is_full};
use crate::header::{self, Header, Kind};
use crate::reader::{Found, Reader, is_blank};
use crate::record::{self, Record};
use crate::renew::renew;
use crate::{name, proof};

/// The prefix of the names of the files that hold unfinished writes.
const UNFINISHED_PREFIX: &str = "unfinished-";
/// The most files of unfinished writes in one directory, and the most bytes that they have
/// together.
const KEPT_FILES: usize = 16;
const KEPT_BYTES: u64 = 16 << 20;
/// Bytes that are erased at once.
const ERASE_BYTES: usize = 256 << 10;

/// The end of a segment.
#[derive(Debug)]
pub struct Tail {
    header: Header,
    /// The end of the records that count, intact or damaged.
    pub end: u64,
    /// The sequence after theirs.
    pub next_sequence: u64,
    /// The bytes of an unfinished write, which begin at `end`. The range is empty if there is none.
    pub unfinished: Range<u64>,
    /// Whether a record begins at `end` that was never finished, also in a segment without proofs.
    pub is_torn: bool,
    /// Whether the segment ends before records that are known to have been synced.
    is_short: bool,
    /// Whether only a mark and zeros follow `end`.
    is_blank: bool,
    /// Whether every record has a proof.
    has_proofs: bool,
    ends_with_proof: bool,
    /// The offsets of end marks that the disk has not stored, although it has the rest of their
    /// records.
    lost_end_marks: Vec<u64>,
}

/// Where copies of unfinished writes go.
#[derive(Clone, Copy, Debug)]
pub struct Quarantine<'a> {
    /// The file system.
    pub disk: &'a dyn Disk,
    /// The directory, which is created when it is needed.
    pub directory: &'a Path,
    /// A lower bound of bytes than the usual one, or `u64::MAX`.
    pub max_bytes: u64,
}

/// The number in the name of a copy of an unfinished write.
#[must_use]
pub fn number_of_copy(file: &str) -> Option<u64> {
    file.strip_prefix(UNFINISHED_PREFIX).and_then(name::parse)
}

impl Tail {
    /// Reads a segment to its end, and changes nothing. The caller knows from elsewhere that the
    /// records before the sequence `durable` were synced.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn read(file: &dyn DiskFile, header: &Header, durable: u64) -> io::Result<Self> {
        let mut reader = Reader::new(file, header)?;
        let mut faults = Vec::new();
        let mut lost_end_marks = Vec::new();
        let (offset, torn, blank) = loop {
            match reader.next_found()? {
                Found::Record(_) => lost_end_marks.extend(reader.wrong_end_mark()?),
                Found::Damaged(damage) => faults.push((damage.range.start, damage.first_sequence)),
                Found::End { offset, torn, blank } => break (offset, torn, blank),
            }
        };

        // The last proof is known only now, and the reader does not look for a mark where no record
        // would fit.
        reader.is_proof_at(offset)?;
        let proven = reader.proven();
        let last = (offset, reader.next_sequence());
        let is_unproven = |(at, sequence): &(u64, u64)| *at >= proven && *sequence >= durable;
        let (end, next_sequence) = faults.into_iter().find(is_unproven).unwrap_or(last);
        lost_end_marks.retain(|at| (proven..end).contains(at));

        let has_proofs = proven < u64::MAX;
        let written = if blank || !has_proofs {
            offset
        } else if header.kind == Kind::Journal && header.capacity > 0 {
            // A journal reuses its files, so only a record's header tells new bytes from old ones.
            offset + reader.header()?.map_or(0, |torn| record::total(u64::from(torn.length)))
        } else {
            Reader::limit_of(file.length()?, header)
        };

        Ok(Self {
            header: *header,
            end,
            next_sequence,
            unfinished: end..written,
            is_torn: torn || end < written,
            is_short: next_sequence < durable,
            is_blank: blank && end == offset,
            has_proofs,
            ends_with_proof: reader.is_proof_at(end)?,
            lost_end_marks,
        })
    }

    /// Whether a writer may append at the end.
    #[must_use]
    pub const fn can_resume(&self) -> bool {
        self.is_blank && self.has_proofs && !self.is_short
    }

    /// Makes the records that count durable, proves that, and moves an unfinished write to
    /// `quarantine`. Returns the intact records of that write, which the caller appends to its log
    /// again.
    ///
    /// # Errors
    /// Any I/O error, except a full disk.
    pub fn settle(
        &self,
        file: &dyn DiskFile,
        quarantine: Quarantine<'_>,
    ) -> io::Result<Vec<Record>> {
        let intact = self.intact(file)?;
        if !self.unfinished.is_empty() {
            let Range { start: offset, end } = self.unfinished;
            let segment = self.header.number;
            let intact_records = intact.len();
            // Nobody was promised these bytes, so a copy that fails does not stop the start.
            let copy = match quarantine.keep(file, offset..end) {
                Ok(path) => path.display().to_string(),
                Err(error) => format!("none in {}: {error}", quarantine.directory.display()),
            };
            let cause = if self.is_short {
                "a write that was already synced is truncated by file damage"
            } else {
                "a crash has left an unfinished write"
            };
            tracing::warn!(
                segment,
                offset,
                intact_records,
                copy,
                "{cause}; it was set aside, and its intact records are kept"
            );
        }

        let end_mark = record::end_mark(self.header.seed()).to_le_bytes();
        unless_full(self.lost_end_marks.iter().try_for_each(|at| file.write_at(*at, &end_mark)))?;
        renew(file, self.end + if self.ends_with_proof { proof::MARK } else { 0 })?;
        unless_full(self.seal(file))?;
        Ok(intact)
    }

    fn intact(&self, file: &dyn DiskFile) -> io::Result<Vec<Record>> {
        let Range { start, end } = self.unfinished;
        let mut reader = Reader::within(file, &self.header, start, end, self.next_sequence);
        let mut records = Vec::new();
        loop {
            match reader.next_found()? {
                Found::Record(record) => records.push(record),
                Found::Damaged(_) => {}
                Found::End { .. } => return Ok(records),
            }
        }
    }

    /// Writes the mark before it erases anything, because the unfinished write may hold the only
    /// proof of earlier damage.
    fn seal(&self, file: &dyn DiskFile) -> io::Result<()> {
        let is_used = self.end > header::LENGTH || !self.unfinished.is_empty();
        if self.has_proofs && is_used && !self.ends_with_proof {
            file.write_at(self.end, &proof::mark(self.header.seed(), self.end))?;
            file.sync_data()?;
        }
        if self.unfinished.is_empty() {
            return Ok(());
        }
        for at in (self.end + proof::MARK..self.unfinished.end).step_by(ERASE_BYTES) {
            let mut piece = read(file, at..self.unfinished.end.min(at + ERASE_BYTES as u64))?;
            if !is_blank(&piece) {
                piece.fill(0);
                file.write_at(at, &piece)?;
            }
        }
        file.sync_data()
    }
}

impl Quarantine<'_> {
    /// Copies as much of a range as the bound allows, and removes the oldest copies to make room.
    fn keep(&self, file: &dyn DiskFile, range: Range<u64>) -> io::Result<PathBuf> {
        let max_bytes = self.max_bytes.min(KEPT_BYTES);
        let mut bytes = read(file, range.start..range.end.min(range.start + max_bytes))?;
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        self.disk.create_directory(self.directory)?;
        let entries = self.disk.read_directory(self.directory)?;
        let numbers: Vec<u64> =
            entries.iter().filter_map(|entry| number_of_copy(&entry.name)).collect();
        let path = |number| self.directory.join(format!("{UNFINISHED_PREFIX}{}", name::of(number)));
        let mut total = bytes.len() as u64;
        for (number, files) in numbers.iter().rev().zip(2..) {
            total += self.disk.open(&path(*number), disk::Open::Read)?.length()?;
            if files > KEPT_FILES || total > max_bytes {
                self.disk.remove(&path(*number))?;
            }
        }
        let copy = path(numbers.last().map_or(1, |last| last.saturating_add(1)));
        disk::replace(self.disk, &copy, &bytes).map(|()| copy)
    }
}

fn read(file: &dyn DiskFile, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(range.end - range.start).unwrap_or(0)];
    let count = file.read_at(range.start, &mut bytes)?;
    bytes.truncate(count);
    Ok(bytes)
}

/// A file system that copies on write may have no room even for bytes that replace others. The log
/// must open all the same.
fn unless_full(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if is_full(&error) => {
            tracing::warn!(%error, "cannot record the synced offset of a log file; check the disk");
            Ok(())
        }
        other => other,
    }
}

#[cfg(test)]
mod tests;
