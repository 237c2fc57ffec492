//! Appends records to a spool, which is a writer's queue on disk, with group commit. It also
//! removes the segment files whose records have all been sent.
//!
//! Invariants: a record is acknowledged, and becomes readable, only after it is synced. A file is
//! never appended to after a failed write or sync. A record that is refused for lack of space
//! leaves no trace. A [`Committer`](quorate_segment::commit::Committer) runs this log, and passes
//! it one group of requests at a time.

use std::{io, path::PathBuf, sync::Arc, time::Instant};

use quorate_protocol::{code::Code, shell};
use quorate_segment::{
    FlushError, Header, Kind, RecordMeta, Writer, commit::Log, disk::is_full, header, lock::Lock,
    name, proof, record,
};

use super::{
    catalog::{DirectWriteAck, SpoolCatalog},
    directory::{OpenedSpoolFiles, SpoolDirectory},
    entry::{SpoolEntry, SpoolTotals},
    renewals::SpoolRenewals,
    room::SpoolDiskSpace,
};
use crate::error::Explanation;

/// Why points could not be spooled.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum KeepError {
    /// The spool has reached `max_bytes`.
    #[error("the spool {} is full: {bytes} of {limit} bytes", .directory.display())]
    Full { directory: PathBuf, bytes: u64, limit: u64 },
    /// The file system has too little free space.
    #[error("too little space on the disk of the spool {}", .0.display())]
    DiskFull(PathBuf),
    /// The disk has failed. Unlike after the other errors, the record may be on disk, and the next
    /// process may send it.
    #[error("the spool {} cannot be written: {}", .0.display(), .1)]
    Io(PathBuf, Arc<io::Error>),
    /// The spool is closed.
    #[error("the spool is closed")]
    Closed,
}

impl KeepError {
    pub(crate) const fn code(&self) -> Code {
        match self {
            Self::Full { .. } => Code::Busy,
            Self::DiskFull(_) => Code::DiskFull,
            Self::Io(..) => Code::Io,
            Self::Closed => Code::ShuttingDown,
        }
    }

    pub(crate) fn explanation(&self) -> Explanation {
        let remedy = match self {
            Self::Full { .. } => {
                "raise max_bytes, or delete files from the spool's 'refused' directory"
            }
            Self::DiskFull(_) => "free disk space, for example in the spool's 'refused' directory",
            Self::Io(..) => "check the disk of the spool",
            Self::Closed => return self.to_string().into(),
        };
        Explanation::with_remedy(self.to_string(), remedy)
    }
}

/// A request to the log.
pub(super) enum SpoolLogRequest {
    /// Appends these points. If the writer is also sending them directly, `in_flight` reports
    /// whether that succeeded.
    Keep { entry: SpoolEntry, place: u64, in_flight: Option<DirectWriteAck> },
    /// Reports that the records before this sequence number need no more sending, and may be
    /// removed.
    Ended(u64),
    /// Saves these lines in `refused/`.
    Refused(Vec<u8>),
    /// Saves the file that says how the versions of records were replaced after clock corrections.
    Renewed(SpoolRenewals),
}

/// A record that is not synced yet.
struct UnsyncedRecord {
    /// The record's index in the commit group.
    index: usize,
    sequence: u64,
    totals_before: SpoolTotals,
    in_flight: Option<DirectWriteAck>,
}

pub(super) struct SpoolLog {
    directory: Arc<SpoolDirectory>,
    catalog: Arc<SpoolCatalog>,
    max_bytes: u64,
    salt: u64,
    /// The writer of the current segment, or `None` until there is something to append.
    writer: Option<Writer>,
    /// The length in bytes at which the current segment is full.
    segment_bytes: u64,
    highest_place: u64,
    next_number: u64,
    next_sequence: u64,
    next_refused: u64,
    totals: SpoolTotals,
    /// Keeps the directory locked for as long as the log exists.
    _lock: Option<Lock>,
}

impl Log for SpoolLog {
    type Item = SpoolLogRequest;
    type Output = Result<(), KeepError>;

    fn commit(&mut self, group: Vec<SpoolLogRequest>) -> Vec<Self::Output> {
        let mut outputs: Vec<Self::Output> = Vec::with_capacity(group.len());
        let mut pushed = Vec::new();
        let mut ended = None;
        for (index, item) in group.into_iter().enumerate() {
            let output = match item {
                SpoolLogRequest::Keep { entry, place, in_flight } => {
                    let room = self.make_room(&entry, &mut pushed, &mut outputs);
                    let record = room.and_then(|()| {
                        self.push(index, &entry, place, in_flight).ok_or(KeepError::Closed)
                    });
                    record.map(|record| pushed.push(record))
                }
                SpoolLogRequest::Ended(floor) => {
                    ended = ended.max(Some(floor));
                    Ok(())
                }
                SpoolLogRequest::Refused(text) => self.keep_refused(&text),
                SpoolLogRequest::Renewed(renewals) => {
                    self.directory.save_renewals(&renewals).map_err(|error| self.failed(error))
                }
            };
            outputs.push(output);
        }

        self.flush(&mut pushed, &mut outputs);
        if let Some(floor) = ended {
            self.release(floor);
        }
        outputs
    }

    fn proof_due(&self) -> Option<Instant> {
        self.writer.as_ref()?.proof_due()
    }

    fn prove(&mut self) {
        if let Some(writer) = &mut self.writer {
            writer.prove();
        }
    }

    fn close(&mut self) {
        if let Some(writer) = &mut self.writer {
            writer.close();
        }
    }
}

impl SpoolLog {
    pub(super) fn new(
        directory: Arc<SpoolDirectory>,
        catalog: Arc<SpoolCatalog>,
        opened: OpenedSpoolFiles,
        max_bytes: u64,
        salt: u64,
    ) -> Self {
        let OpenedSpoolFiles {
            lock, next_number, next_sequence, next_refused, totals, last, ..
        } = opened;
        Self {
            directory,
            catalog,
            max_bytes,
            salt,
            writer: None,
            segment_bytes: 0,
            highest_place: last.highest_place,
            next_number,
            next_sequence,
            next_refused,
            totals,
            _lock: lock,
        }
    }

    fn failed(&self, error: io::Error) -> KeepError {
        if is_full(&error) {
            return KeepError::DiskFull(self.directory.path.clone());
        }
        self.broken(error)
    }

    fn broken(&self, error: io::Error) -> KeepError {
        let directory = self.directory.path.clone();
        tracing::error!(%error, directory = %directory.display(), "cannot write to the spool; check the disk and its free space");
        KeepError::Io(directory, Arc::new(error))
    }

    /// Makes sure that there is a segment to append to, and enough space for one more record.
    fn make_room(
        &mut self,
        entry: &SpoolEntry,
        pushed: &mut Vec<UnsyncedRecord>,
        outputs: &mut [<Self as Log>::Output],
    ) -> Result<(), KeepError> {
        let waiting = self.writer.as_ref().map_or(0, |writer| writer.pushed() as u64);
        let mut bytes = self.catalog.bytes() + waiting;
        // The record may start a new segment, which needs space for a header and for the marker
        // that shows how far it was synced.
        let needed = header::LENGTH + proof::MARK + record::total(entry.encoded_len() as u64);
        if bytes + needed > self.max_bytes
            && let Ok(aside) = self.directory.measure_set_aside_bytes()
        {
            // Measure the files again, because an operator may have deleted damaged or refused
            // ones.
            self.catalog.set_aside(aside);
            bytes = self.catalog.bytes() + waiting;
        }
        if bytes + needed > self.max_bytes {
            let directory = self.directory.path.clone();
            let limit = self.max_bytes;
            return Err(KeepError::Full { directory, bytes, limit });
        }

        let limit = self.segment_bytes;
        let has_room = |writer: &Writer| writer.position() + (writer.pushed() as u64) < limit;
        if self.writer.as_ref().is_some_and(has_room) {
            return Ok(());
        }

        self.flush(pushed, outputs);
        let free = self.directory.free();
        let used = self.catalog.used();
        let segment = SpoolDiskSpace { max_bytes: self.max_bytes, free, used }.next_segment();
        let segment = segment.ok_or_else(|| KeepError::DiskFull(self.directory.path.clone()))?;
        self.segment_bytes = segment;
        self.begin_segment().map_err(|error| self.failed(error))
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        // A failed creation may still leave the new file behind, so the previous segment must take
        // no more records.
        self.writer = None;
        // A failed attempt also uses up its number, so that its leftover file is never mistaken for
        // a later segment.
        let number = self.next_number;
        self.next_number += 1;
        let header = Header {
            kind: Kind::Journal,
            owner: 0,
            number,
            first_sequence: self.next_sequence,
            capacity: 0,
            salt: proof::salt(self.salt),
        };
        let SpoolDirectory { path, disk, .. } = &*self.directory;
        let writer = Writer::create(&**disk, &path.join(name::of(number)), header)?;
        disk.sync_directory(path)?;
        self.catalog.add(header);
        self.writer = Some(writer);
        Ok(())
    }

    fn push(
        &mut self,
        index: usize,
        entry: &SpoolEntry,
        place: u64,
        in_flight: Option<DirectWriteAck>,
    ) -> Option<UnsyncedRecord> {
        let writer = self.writer.as_mut()?;
        let sequence = self.next_sequence;
        let before = self.totals;
        self.highest_place = self.highest_place.max(place);
        let meta = RecordMeta { sequence, shard: self.highest_place, stamp: place, flags: 0 };
        writer.push(&meta, &entry.encode(before));
        self.next_sequence += 1;
        self.totals = before.with(entry);
        Some(UnsyncedRecord { index, sequence, totals_before: before, in_flight })
    }

    /// Syncs the pushed records and makes them readable. On failure, sets the error as their
    /// output.
    fn flush(&mut self, pushed: &mut Vec<UnsyncedRecord>, outputs: &mut [<Self as Log>::Output]) {
        let Some(writer) = self.writer.as_mut() else { return };
        let Some(first) = pushed.first() else { return };
        let sequence = first.sequence;
        let before = first.totals_before;
        let error = match writer.flush() {
            Ok(()) => {
                let in_flight = pushed.drain(..);
                let in_flight = in_flight.filter_map(|one| Some((one.sequence, one.in_flight?)));
                self.catalog.synced(writer.position(), self.next_sequence, self.totals, in_flight);
                return;
            }
            Err(FlushError::Full) => KeepError::DiskFull(self.directory.path.clone()),
            // Even if a lack of space was the cause, the records were not taken back.
            Err(FlushError::Failed(error)) => {
                self.writer = None;
                self.broken(error)
            }
        };
        // The flush has failed, so none of these records counts. Reset the sequence number and the
        // totals, so that the next records reuse the numbers. After an I/O error, those records go
        // into a new file.
        self.next_sequence = sequence;
        self.totals = before;
        for UnsyncedRecord { index, .. } in pushed.drain(..) {
            if let Some(output) = outputs.get_mut(index) {
                *output = Err(error.clone());
            }
        }
    }

    /// Removes finished segments, and records the progress within the first remaining segment.
    fn release(&mut self, floor: u64) {
        let (gone, first) = self.catalog.release(floor);
        for segment in gone {
            let number = segment.header.number;
            if self.writer.as_ref().is_some_and(|writer| writer.header().number == number) {
                self.writer = None;
            }
            let SpoolDirectory { path, disk, .. } = &*self.directory;
            let removed = if segment.damaged {
                self.catalog.kept(segment.end);
                self.directory.keep_damaged(number)
            } else {
                disk.remove(&path.join(name::of(number)))
            };
            if let Err(error) = removed {
                // The file stays behind. The next writer that opens the spool sends its points
                // again, which is harmless.
                tracing::warn!(%error, directory = %path.display(), "a file of a spool cannot be removed");
            }
        }
        if let Some(first) = first
            && let Err(error) = self.directory.note(&first.header, floor)
        {
            tracing::debug!(%error, "cannot save the replay position of a spool");
        }
    }

    fn keep_refused(&mut self, text: &[u8]) -> Result<(), KeepError> {
        let number = self.next_refused;
        self.next_refused += 1;
        let path = self.directory.keep_refused(number, text).map_err(|error| self.failed(error))?;
        self.catalog.kept(text.len() as u64);
        let file = path.to_string_lossy();
        let arguments = shell::arguments(&[&self.directory.database, &file], "");
        tracing::warn!(
            "the cluster refuses points of a spool, which {file} lists with the reasons. Once \
             those are fixed, 'quorate write {arguments}' writes them"
        );
        Ok(())
    }
}
