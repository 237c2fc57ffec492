//! Crash recovery of the journal: it reads every intact record in order, copies damaged bytes to
//! quarantine, and starts a new segment.
//!
//! Invariant: no acknowledged record is skipped silently, and none within the
//! [bounds](super::bounds) is missed silently. Only the last segment can have an unfinished write,
//! whose intact records move to the new segment. Damaged bytes go to `quarantine/` and are never
//! served. Data that the previous process left only in the page cache is written again and synced
//! before anything depends on it. Files of another node or of a newer format are refused and not
//! touched. Recovery runs once, in [`Journal::open`].
//!
//! [`Journal::open`]: super::Journal::open

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use quorate_protocol::id::{NodeId, Sequence, ShardId};

use super::bounds::JournalBounds;
use super::log::{JournalLog, SealedSegment};
use super::skipped::SegmentEnd;
use super::spare::is_spare;
use super::{Committed, Durability, JournalDamage, JournalError, JournalOpenError, Recovery};
use crate::disk::{self, DiskFile, Open, is_full};
use crate::segment::header::{self, Header, Kind, Parsed};
use crate::segment::tail::{Quarantine, Tail};
use crate::segment::{Damage, FlushError, Found, Reader, Record, RecordMeta, name, proof, record};

/// The most damaged ranges that are described. All of them are counted.
const MAX_DESCRIBED_RANGES: usize = 1000;
const QUARANTINE_DIRECTORY: &str = "quarantine";

fn failed(path: &Path) -> impl FnOnce(io::Error) -> JournalOpenError {
    let path = path.to_owned();
    move |source| JournalOpenError::Io { path, source }
}

/// How far the journal has been read.
#[derive(Default)]
struct ReplayProgress {
    /// The highest sequence so far; `None` before the first segment.
    last: Option<u64>,
    /// The ends of the last segment with records, and of the empty segments after it. If the list
    /// is empty, a gap before the next segment is not reported.
    ends: Vec<SegmentEnd>,
}

/// The extent that the journal must have, according to the bounds file and the shards.
struct ExpectedExtent {
    /// The journal has all records after this one.
    released: Option<u64>,
    /// The journal was synced up to this record, so no crash explains an earlier end.
    synced: u64,
}

impl JournalLog {
    /// Reads all segments, and opens a new one for the next records.
    pub(super) fn recover(
        &mut self,
        recovered: &mut dyn FnMut(Committed),
    ) -> Result<Recovery, JournalOpenError> {
        let directory = self.home.directory.clone();
        self.disk.create_directory(&directory).map_err(failed(&directory))?;
        let mut recovery = Recovery::default();
        let numbers = self.list(&mut recovery)?;

        // All headers are read first, so that a foreign or newer journal is refused before any
        // change.
        let mut segments = Vec::new();
        for number in &numbers {
            let path = directory.join(name::of(*number));
            let file = self.disk.open(&path, Open::Read).map_err(failed(&path))?;
            let parsed = Header::read(&*file).map_err(failed(&path))?;
            let is_reused = self.is_reused(&*file, *number, parsed).map_err(failed(&path))?;
            let parsed = if is_reused { None } else { Some(self.check(&path, *number, parsed)?) };
            segments.push((*number, parsed, path));
        }
        let headers: Vec<_> = segments
            .iter()
            .filter_map(|(_, parsed, _)| match parsed {
                Some(Parsed::Header(header)) => Some(*header),
                _ => None,
            })
            .collect();

        // Report the records that are missing before the oldest segment.
        let expected = self.load_expected_bounds(headers.last());
        if let (Some(released), Some(oldest)) = (expected.released, headers.first()) {
            note_missing(&mut recovery, oldest.number, released + 1..oldest.first_sequence);
        }

        // Read the segments in order. `intact` gets the intact records of an unfinished write in
        // the last one.
        let mut progress = ReplayProgress::default();
        let mut intact = Vec::new();
        for (number, parsed, path) in segments {
            self.next_number = self.next_number.max(number + 1);
            match parsed {
                Some(Parsed::Header(header)) => {
                    let mut end = u64::MAX;
                    if headers.last() == Some(&header) {
                        let tail;
                        (tail, intact) = self
                            .clear_unfinished_write(&path, &header, expected.synced)
                            .map_err(failed(&path))?;
                        end = tail.end + proof::MARK;
                        recovery.torn = tail.is_torn && tail.next_sequence > expected.synced;
                    }
                    self.read_segment(
                        &path,
                        &header,
                        end,
                        &mut progress,
                        &mut recovery,
                        recovered,
                    )?;
                }
                Some(Parsed::Blank) => self.disk.remove(&path).map_err(failed(&path))?,
                Some(Parsed::Damaged | Parsed::Newer(_)) => {
                    self.quarantine_segment(&path, &mut recovery)?
                }

                // This is a recycled segment (see `is_reused`). Its records were released, so they
                // are not missing. The file stays as evidence of that until the segments before it
                // go.
                None => {
                    let bytes = self.disk.open(&path, Open::Read).and_then(|file| file.length());
                    let bytes = bytes.map_err(failed(&path))?;
                    let last = progress.last.unwrap_or(0);
                    self.sealed.push_back(SealedSegment {
                        path,
                        first: None,
                        last,
                        bytes,
                        empty: false,
                    });
                    progress.ends.clear();
                }
            }
        }

        self.judge_end(&progress, &expected, &mut recovery).map_err(failed(&directory))?;
        self.start(&intact)?;
        for record in self.append_again(intact).map_err(failed(&directory))? {
            recovery.records += 1;
            recovery.bytes += record.payload.len() as u64;
            recovered(record);
        }

        recovery.highest = Sequence(self.next_sequence - 1);
        self.begin_bounds(&recovery);
        Ok(recovery)
    }

    /// Reads the bounds file, and combines it with the sequence that the shards have applied.
    /// `newest` is the header of the newest segment.
    fn load_expected_bounds(&mut self, newest: Option<&Header>) -> ExpectedExtent {
        let found = self.bounds_file.as_ref().and_then(|file| file.read(&*self.disk));
        self.bounds = found.unwrap_or_default();

        // The bounds hold in full only if the process that wrote them also wrote the newest
        // segment.
        let current =
            found.filter(|bounds| newest.is_some_and(|header| header.salt == bounds.salt));
        let was_buffered =
            current.map_or(self.home.durability != Durability::Commit, |bounds| bounds.is_buffered);

        // A record that a shard has folded into its file was synced, unless the journal passed
        // records to the shards before their sync. That exception applies only to segments with
        // sync proofs, which 0.1.5 and earlier did not write.
        let is_proof = newest.is_some_and(|header| !was_buffered || !proof::is_in(header));
        let folded = if is_proof { self.home.applied.0 } else { 0 };
        ExpectedExtent {
            released: current.map(|bounds| bounds.released),
            synced: self.bounds.synced.max(folded),
        }
    }

    /// Sets the next sequence. If the journal ends earlier than that, the gap is reported as damage
    /// when its records were synced, and is otherwise recorded as expected.
    fn judge_end(
        &mut self,
        progress: &ReplayProgress,
        expected: &ExpectedExtent,
        recovery: &mut Recovery,
    ) -> io::Result<()> {
        let last = progress.last.unwrap_or(self.bounds.released);
        self.next_sequence = last.max(expected.synced).max(self.home.applied.0) + 1;
        let missing = last + 1..self.next_sequence;
        if last < expected.synced {
            note_missing(recovery, self.next_number - 1, missing);
        } else if !missing.is_empty() && progress.last.is_some() {
            let records = missing.end - missing.start;
            tracing::warn!(
                records,
                "journal records that were not synced yet were lost in a power cut"
            );
            self.record_expected_gap(&progress.ends)?;
        }
        Ok(())
    }

    /// Sets and saves the bounds with which this process begins.
    fn begin_bounds(&mut self, recovery: &Recovery) {
        // On a full disk there is no new segment, so no header records the next sequence yet.
        let synced =
            if self.active.is_some() { self.next_sequence - 1 } else { self.bounds.synced };

        // The node may stop before it has made a repair mark for a loss. So the lost records do not
        // count as released, and the next start finds the loss too.
        let lost_after = recovery.damage.first().map_or(u64::MAX, |damage| damage.after.0);
        self.bounds = JournalBounds {
            released: self.before_segment(0).min(lost_after),
            synced,
            salt: proof::salt(self.home.salt),
            is_buffered: self.home.durability != Durability::Commit,
        };
        self.save_bounds();
    }

    /// Whether this is a released segment that was being recycled: it has its next header already,
    /// but a power cut has undone its renaming.
    fn is_reused(&self, file: &dyn DiskFile, number: u64, parsed: Parsed) -> io::Result<bool> {
        let Parsed::Header(header) = parsed else { return Ok(false) };
        Ok((header.kind, header.owner) == (Kind::Journal, self.home.node.0)
            && header.number > number
            && matches!(Reader::new(file, &header)?.next_found()?, Found::End { .. }))
    }

    /// Clears an unfinished write from the last segment, and returns its intact records.
    fn clear_unfinished_write(
        &self,
        path: &Path,
        header: &Header,
        synced: u64,
    ) -> io::Result<(Tail, Vec<Record>)> {
        let file = self.disk.open(path, Open::Existing)?;
        let tail = Tail::read(&*file, header, synced.saturating_add(1))?;
        let directory = &self.home.directory.join(QUARANTINE_DIRECTORY);
        let intact =
            tail.settle(&*file, Quarantine { disk: &*self.disk, directory, max_bytes: u64::MAX })?;
        self.disk.sync_directory(&self.home.directory)?;
        Ok((tail, intact))
    }

    /// Records in these segments that the gap before `next_sequence` is expected (see
    /// `skipped.rs`).
    fn record_expected_gap(&self, ends: &[SegmentEnd]) -> io::Result<()> {
        match ends.iter().try_for_each(|end| end.record_gap_until(&*self.disk, self.next_sequence))
        {
            // The node must start on a full disk, even if its next start then reports the gap.
            Err(error) if is_full(&error) => Ok(()),
            other => other,
        }
    }

    /// Appends the intact records of an unfinished write to the new segment. They were never
    /// acknowledged as durable, so a full disk drops them.
    fn append_again(&mut self, intact: Vec<Record>) -> io::Result<Vec<Committed>> {
        let Some(active) = self.active.as_mut().filter(|_| !intact.is_empty()) else {
            return Ok(Vec::new());
        };
        let mut records = Vec::new();
        for (Record { meta, payload, .. }, sequence) in intact.into_iter().zip(self.next_sequence..)
        {
            active.push(&RecordMeta { sequence, ..meta }, &payload);
            records.push(Committed {
                shard: ShardId(meta.shard),
                sequence: Sequence(sequence),
                payload,
            });
        }
        match active.flush() {
            Ok(()) => active.prove(),
            Err(FlushError::Full) => records.clear(),
            Err(FlushError::Failed(error)) => return Err(error),
        }
        self.next_sequence += records.len() as u64;
        Ok(records)
    }

    /// The segment numbers in the directory, ascending; adopts spares on the way.
    fn list(&mut self, recovery: &mut Recovery) -> Result<Vec<u64>, JournalOpenError> {
        let directory = self.home.directory.clone();
        let mut numbers = Vec::new();
        for entry in self.disk.read_directory(&directory).map_err(failed(&directory))? {
            let path = directory.join(&entry.name);
            if let (Some(number), false) = (name::parse(&entry.name), entry.directory) {
                numbers.push(number);
            } else if is_spare(&entry.name) {
                let bytes = self.config.segment_bytes;
                self.spares.adopt(&*self.disk, path.clone(), bytes).map_err(failed(&path))?;
            } else if entry.name != QUARANTINE_DIRECTORY {
                recovery.unknown_files.push(entry.name);
            }
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Refuses a segment of another node or of a newer format. A header that does not match its
    /// file counts as damaged.
    fn check(&self, path: &Path, number: u64, parsed: Parsed) -> Result<Parsed, JournalOpenError> {
        match parsed {
            Parsed::Newer(found) => Err(JournalOpenError::NewerFormat {
                path: path.to_owned(),
                found,
                known: header::VERSION,
            }),
            Parsed::Header(header) if header.kind != Kind::Journal || header.number != number => {
                Ok(Parsed::Damaged)
            }
            Parsed::Header(header) if header.owner != self.home.node.0 => {
                Err(JournalOpenError::OtherNode {
                    path: path.to_owned(),
                    found: NodeId(header.owner),
                    expected: self.home.node,
                })
            }
            other => Ok(other),
        }
    }

    /// Passes the intact records before the offset `limit` to `recovered`, notes damage and gaps,
    /// and adds the segment to the sealed ones.
    fn read_segment(
        &mut self,
        path: &Path,
        header: &Header,
        limit: u64,
        progress: &mut ReplayProgress,
        recovery: &mut Recovery,
        recovered: &mut dyn FnMut(Committed),
    ) -> Result<(), JournalOpenError> {
        let file = self.disk.open(path, Open::Read).map_err(failed(path))?;
        recovery.segments += 1;

        let first = header.first_sequence;
        let before = header.first_sequence.saturating_sub(1);
        if let Some((last, end)) = progress.last.zip(progress.ends.last())
            && last < before
            && !end.has_gap_until(&*self.disk, first).map_err(failed(&end.path))?
        {
            note_missing(recovery, header.number, last + 1..first);
        }

        let mut seen = progress.last.unwrap_or(before).max(before);
        let bytes = file.length().map_err(failed(path))?;
        let mut reader = Reader::within(&*file, header, header::LENGTH, limit.min(bytes), first);
        let end = loop {
            match reader.next_found().map_err(failed(path))? {
                Found::Record(record) => {
                    if record.meta.sequence > seen {
                        seen = record.meta.sequence;
                        recovery.records += 1;
                        recovery.bytes += record.payload.len() as u64;
                        recovered(Committed {
                            shard: ShardId(record.meta.shard),
                            sequence: Sequence(seen),
                            payload: record.payload,
                        });
                    }
                }
                Found::Damaged(damage) => {
                    seen = seen.max((damage.first_sequence + damage.records).saturating_sub(1));
                    note(recovery, header.number, &damage);
                    self.copy_to_quarantine(&*file, header.number, &damage)
                        .map_err(failed(path))?;
                }
                Found::End { offset, .. } => break offset,
            }
        };

        let empty = seen == before;
        self.sealed.push_back(SealedSegment {
            path: path.to_owned(),
            first: Some(first),
            last: seen,
            bytes,
            empty,
        });
        progress.last = Some(seen);
        if !empty {
            progress.ends.clear();
        }
        progress.ends.push(SegmentEnd { path: path.to_owned(), seed: header.seed(), offset: end });
        Ok(())
    }

    fn quarantine(&self) -> io::Result<PathBuf> {
        let directory = self.home.directory.join(QUARANTINE_DIRECTORY);
        self.disk.create_directory(&directory)?;
        Ok(directory)
    }

    /// Copies damaged bytes, once: the same damage is found again at every start until its
    /// segment is released.
    fn copy_to_quarantine(
        &self,
        file: &dyn DiskFile,
        number: u64,
        damage: &Damage,
    ) -> io::Result<()> {
        if damage.range.is_empty() {
            return Ok(());
        }
        let directory = self.quarantine()?;
        let path = directory.join(format!("{}-{}", name::of(number), damage.range.start));
        if self.disk.open(&path, Open::Read).is_ok() {
            return Ok(());
        }
        let mut bytes =
            vec![0; usize::try_from(damage.range.end - damage.range.start).unwrap_or(0)];
        let copied = file.read_at(damage.range.start, &mut bytes).and_then(|count| {
            disk::replace(&*self.disk, &path, bytes.get(..count).unwrap_or_default())
        });
        if let Err(error) = copied {
            // The original stays where it is until its segment is released.
            tracing::warn!(%error, path = %path.display(), "cannot copy damaged journal records to quarantine");
        }
        Ok(())
    }

    /// Moves a segment whose header is unreadable out of the way.
    fn quarantine_segment(
        &self,
        path: &Path,
        recovery: &mut Recovery,
    ) -> Result<(), JournalOpenError> {
        let directory = self.quarantine().map_err(failed(path))?;
        let file = path.file_name().unwrap_or_default();
        disk::rename(&*self.disk, path, &directory.join(file)).map_err(failed(path))?;
        recovery.unreadable_segments += 1;
        Ok(())
    }

    /// Opens the segment for new records, with room for `first`, and then releases the empty
    /// segments. Their headers had to preserve the sequence until the new one exists.
    fn start(&mut self, first: &[Record]) -> Result<(), JournalOpenError> {
        let directory = self.home.directory.clone();
        let bytes = first
            .iter()
            .map(|first_record| record::total(first_record.payload.len() as u64) as usize)
            .sum();
        match self.rotate(bytes) {
            // The next append tries again.
            Err(JournalError::DiskFull) => return Ok(()),
            Err(JournalError::Io(error)) => {
                let source = io::Error::new(error.kind(), error.to_string());
                return Err(JournalOpenError::Io { path: directory, source });
            }
            _ => {}
        }
        if let Some(active) = &self.active {
            active.file().sync_data().map_err(failed(&directory))?;
        }
        let (empty, sealed) = self.sealed.drain(..).partition(|segment| segment.empty);
        self.sealed = sealed;
        self.give_back(empty);
        Ok(())
    }
}

/// Reports records of which no bytes are left.
fn note_missing(recovery: &mut Recovery, segment: u64, sequences: Range<u64>) {
    if !sequences.is_empty() {
        let records = sequences.end - sequences.start;
        let first_sequence = sequences.start;
        note(recovery, segment, &Damage { range: 0..0, records, first_sequence, header: None });
    }
}

fn note(recovery: &mut Recovery, segment: u64, damage: &Damage) {
    recovery.damaged_records += damage.records;
    if recovery.damage.len() < MAX_DESCRIBED_RANGES {
        recovery.damage.push(JournalDamage {
            segment,
            offset: damage.range.start,
            length: damage.range.end.saturating_sub(damage.range.start),
            shard: damage.header.map(|header| ShardId(header.meta.shard)),
            after: Sequence(damage.first_sequence.saturating_sub(1)),
            records: damage.records,
        });
    }
}
