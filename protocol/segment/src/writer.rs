//! Appends groups of records to one segment.
//!
//! Invariant: [`Writer::flush`] succeeds only after every pushed record was written and synced.
//! When the disk is full it rolls the group back, so that no part of it can appear. After any other
//! failure the state of the file is unknown, and the writer must not be used again. The committer
//! of the journal or of the hint queues owns the writer. If the salt asks for
//! [proofs](crate::proof), each record says how far the file was synced when the record was pushed.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::header::{self, Header, Kind};
use super::record::{self, RecordMeta};
use super::{proof, trailer};
use crate::disk::{Disk, DiskFile, Open, is_full};

/// Payloads below this are copied together: cheaper than a part of their own in a system call.
const COPY_THRESHOLD_BYTES: usize = 4096;
/// The largest buffer that is kept from group to group.
const MAX_KEPT_BUFFER_BYTES: usize = 1 << 20;

/// Why a group was not stored.
#[derive(Debug)]
pub enum FlushError {
    /// No room; nothing of the group remains and the writer can be used again.
    Full,
    /// The group may or may not be on the disk, and the writer must not be used again.
    Failed(io::Error),
}

/// The end of a segment that is being written.
#[derive(Debug)]
pub struct Writer {
    file: Arc<dyn DiskFile>,
    header: Header,
    seed: u32,
    /// Where the next group goes.
    position: u64,
    /// The bytes of the group, except for the payloads in `shared_payloads`.
    buffer: Vec<u8>,
    /// Payloads that are written from where they are, each with its place in the buffer.
    shared_payloads: Vec<(usize, Bytes)>,
    /// Bytes of the group.
    group_bytes: usize,
    /// Something was written since the last sync.
    unsynced: bool,
    /// The file's capacity is not allocated, and must be before the next write.
    needs_allocation: bool,
    /// The end of the records that are synced.
    synced_offset: u64,
    proof: ProofMarkState,
}

/// The state of the proof mark behind the last record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProofMarkState {
    /// This writer has nothing to prove.
    Needless,
    /// Everything is synced, and nothing in the file says so. The mark must be written at this
    /// time.
    Due(Instant),
    /// The mark is written, but not synced.
    Written,
}

impl Writer {
    /// Creates the file (its directory must still be synced) and writes the header, which the
    /// first flush makes durable.
    ///
    /// # Errors
    /// Any I/O error; a partly made file is removed again where possible.
    pub fn create(disk: &dyn Disk, path: &Path, header: Header) -> io::Result<Self> {
        let mut writer = Self::create_small(disk, path, header)?;
        if header.capacity == 0 {
            return Ok(writer);
        }
        if let Err(error) = writer.file.allocate(header.capacity) {
            drop(writer);
            // The first error is the one to report; a leftover holds no record.
            let _ = disk.remove(path);
            return Err(error);
        }
        writer.needs_allocation = false;
        Ok(writer)
    }

    /// As [`create`](Self::create), but takes the room of its capacity only before the first write.
    ///
    /// # Errors
    /// As [`create`](Self::create).
    pub fn create_small(disk: &dyn Disk, path: &Path, header: Header) -> io::Result<Self> {
        let file = disk.open(path, Open::CreateNew)?;
        let made = file.write_at(0, &header.encode());
        if let Err(error) = made {
            drop(file);
            // The first error is the one to report; a leftover has no valid header.
            let _ = disk.remove(path);
            return Err(error);
        }
        let cut = header.capacity > 0;
        Ok(Self { needs_allocation: cut, ..Self::resume(file, header, header::LENGTH) })
    }

    /// Goes on in an existing file at `position`, behind which there must be nothing but zeros or
    /// what the header's seed makes unreadable. The records before it must be durable.
    #[must_use]
    pub fn resume(file: Arc<dyn DiskFile>, header: Header, position: u64) -> Self {
        let seed = header.seed();
        Self {
            file,
            header,
            seed,
            position,
            buffer: Vec::new(),
            shared_payloads: Vec::new(),
            group_bytes: 0,
            unsynced: false,
            needs_allocation: false,
            synced_offset: position,
            proof: ProofMarkState::Needless,
        }
    }

    /// The file, for readers of what is committed.
    #[must_use]
    pub fn file(&self) -> &Arc<dyn DiskFile> {
        &self.file
    }

    /// What the segment says about itself.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The end of what is written.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The checksum from which those of the records continue.
    #[must_use]
    pub fn seed(&self) -> u32 {
        self.seed
    }

    /// Whether something was written since the last sync.
    #[must_use]
    pub fn unsynced(&self) -> bool {
        self.unsynced
    }

    /// Bytes the file takes.
    #[must_use]
    pub fn allocated(&self) -> u64 {
        if self.needs_allocation { self.position } else { self.header.capacity.max(self.position) }
    }

    /// Bytes pushed but not flushed.
    #[must_use]
    pub fn pushed(&self) -> usize {
        self.group_bytes
    }

    /// Whether a payload of `length` bytes still fits behind what was pushed.
    #[must_use]
    pub fn fits(&self, length: usize) -> bool {
        let end = self.position + self.group_bytes as u64 + record::total(length as u64);
        self.header.capacity == 0 || end <= records_end(&self.header)
    }

    /// Adds a record to the group; returns where it will start.
    pub fn push(&mut self, meta: &RecordMeta, payload: &[u8]) -> u64 {
        let before = self.buffer.len();
        record::encode(self.seed, &self.with_proof(meta), payload, &mut self.buffer);
        self.grow(self.buffer.len() - before)
    }

    /// As [`push`](Self::push), but copies nothing of a payload that is not small. `checksum` must
    /// be the payload's, continued from [`seed`](Self::seed).
    pub fn push_shared(&mut self, meta: &RecordMeta, payload: &Bytes, checksum: u32) -> u64 {
        let before = self.buffer.len();
        record::encode_head(
            self.seed,
            &self.with_proof(meta),
            payload.len(),
            checksum,
            &mut self.buffer,
        );
        if payload.len() < COPY_THRESHOLD_BYTES {
            self.buffer.extend_from_slice(payload);
        } else {
            self.shared_payloads.push((self.buffer.len(), payload.clone()));
        }
        record::encode_tail(self.seed, payload.len(), &mut self.buffer);
        let elsewhere = if payload.len() < COPY_THRESHOLD_BYTES { 0 } else { payload.len() };
        self.grow(self.buffer.len() - before + elsewhere)
    }

    fn with_proof(&self, meta: &RecordMeta) -> RecordMeta {
        let unsynced = self.position + self.group_bytes as u64 - self.synced_offset;
        let proof = if proof::is_in(&self.header) { proof::flags(unsynced) } else { 0 };
        RecordMeta { flags: meta.flags | proof, ..*meta }
    }

    fn grow(&mut self, bytes: usize) -> u64 {
        let offset = self.position + self.group_bytes as u64;
        self.group_bytes += bytes;
        offset
    }

    /// Forgets the pushed group.
    pub fn discard(&mut self) {
        self.buffer.clear();
        self.shared_payloads.clear();
        self.group_bytes = 0;
    }

    /// Writes the group without a sync: for notes whose loss is harmless until the next one.
    ///
    /// # Errors
    /// See [`FlushError`].
    pub fn write(&mut self) -> Result<(), FlushError> {
        self.put(false)
    }

    /// Writes and syncs the group.
    ///
    /// # Errors
    /// See [`FlushError`].
    pub fn flush(&mut self) -> Result<(), FlushError> {
        self.put(true)
    }

    /// Makes durable what was written without a sync.
    ///
    /// # Errors
    /// See [`FlushError`].
    pub fn sync(&mut self) -> Result<(), FlushError> {
        if self.unsynced {
            self.file.sync_data().map_err(FlushError::Failed)?;
            self.unsynced = false;
            self.note_synced();
        }
        Ok(())
    }

    fn note_synced(&mut self) {
        self.synced_offset = self.position;
        if proof::is_in(&self.header) && self.position > header::LENGTH {
            self.proof = ProofMarkState::Due(Instant::now() + proof::PAUSE);
        }
    }

    /// When [`prove`](Self::prove) must be called, unless a record is written first.
    #[doc(hidden)]
    #[must_use]
    pub fn proof_due(&self) -> Option<Instant> {
        match self.proof {
            ProofMarkState::Due(due) => Some(due),
            ProofMarkState::Needless | ProofMarkState::Written => None,
        }
    }

    /// Writes the mark of the last sync if no record has followed it. The mark is not synced.
    #[doc(hidden)]
    pub fn prove(&mut self) {
        if self.proof_due().is_some() {
            // The records are durable without the mark, and the next write reports a disk that has
            // failed.
            let written = self.file.write_at(self.position, &proof::mark(self.seed, self.position));
            self.proof =
                if written.is_ok() { ProofMarkState::Written } else { ProofMarkState::Needless };
        }
    }

    /// Makes the proof of the last sync durable, at a stop.
    #[doc(hidden)]
    pub fn close(&mut self) {
        self.prove();
        if self.proof == ProofMarkState::Written
            && let Err(error) = self.file.sync_data()
        {
            tracing::warn!(%error, "cannot record the synced offset of a log file; check the disk");
        }
    }

    /// Frees the space that no record uses. The next write allocates it again.
    ///
    /// # Errors
    /// Any I/O error; the file is then as long as it was, and usable.
    pub fn shrink(&mut self) -> io::Result<()> {
        if self.header.capacity > 0 && !self.needs_allocation {
            self.file.set_length(self.position)?;
            self.needs_allocation = true;
            if !self.unsynced {
                self.note_synced();
            }
        }
        Ok(())
    }

    fn put(&mut self, sync: bool) -> Result<(), FlushError> {
        let result = self.write_group().and_then(|()| if sync { self.sync() } else { Ok(()) });
        if result.is_ok() {
            self.position += self.group_bytes as u64;
            if sync {
                self.note_synced();
            }
        }
        self.discard();
        // Keeps the allocation, unless an unusual record made it unusually large.
        if self.buffer.capacity() > MAX_KEPT_BUFFER_BYTES {
            self.buffer = Vec::new();
        }
        result
    }

    fn write_group(&mut self) -> Result<(), FlushError> {
        if self.needs_allocation {
            match self.file.allocate(self.header.capacity) {
                Ok(()) => self.needs_allocation = false,
                Err(error) if is_full(&error) => return Err(FlushError::Full),
                Err(error) => return Err(FlushError::Failed(error)),
            }
        }

        let written = if self.shared_payloads.is_empty() {
            self.file.write_at(self.position, &self.buffer)
        } else {
            let mut parts = Vec::with_capacity(2 * self.shared_payloads.len() + 1);
            let mut rest = self.buffer.as_slice();
            let mut from = 0;
            for (place, payload) in &self.shared_payloads {
                let (before, after) = rest.split_at((place - from).min(rest.len()));
                parts.extend([IoSlice::new(before), IoSlice::new(payload)]);
                rest = after;
                from = *place;
            }
            parts.push(IoSlice::new(rest));
            self.file.write_parts_at(self.position, &mut parts)
        };

        self.unsynced = true;
        self.proof = ProofMarkState::Needless;
        match written {
            Ok(()) => Ok(()),
            Err(error) if is_full(&error) => self.take_back(),
            Err(error) => Err(FlushError::Failed(error)),
        }
    }

    /// Cuts off what a failed write left, durably: a crash must not bring it back.
    fn take_back(&mut self) -> Result<(), FlushError> {
        self.needs_allocation = self.header.capacity > 0;
        self.file.set_length(self.position).map_err(FlushError::Failed)?;
        self.sync()?;
        Err(FlushError::Full)
    }
}

/// Where records must end in a segment of fixed capacity.
fn records_end(header: &Header) -> u64 {
    let reserved = if header.kind == Kind::Hints { trailer::LENGTH } else { 0 };
    let mark = if proof::is_in(header) { proof::MARK } else { 0 };
    header.capacity.saturating_sub(reserved + mark)
}

/// The capacity of a new segment: the usual one, or what one large payload needs.
#[must_use]
pub fn capacity_for(usual: u64, payload: usize) -> u64 {
    usual.max(header::LENGTH + record::total(payload as u64) + proof::MARK + trailer::LENGTH)
}

#[cfg(test)]
mod tests {
    use super::super::reader::{Found, Reader};
    use super::*;
    use crate::disk::{FaultDisk, Keep, MemoryDisk};

    const HEADER: Header = Header {
        kind: Kind::Hints,
        owner: 1,
        number: 1,
        first_sequence: 1,
        capacity: 4096,
        salt: 9,
    };

    fn meta(sequence: u64) -> RecordMeta {
        RecordMeta { sequence, shard: 5, stamp: 0, flags: 0 }
    }

    fn setup() -> (MemoryDisk, FaultDisk, Writer) {
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        disk.create_directory(Path::new("/d")).unwrap();
        let writer = Writer::create(&disk, Path::new("/d/s"), HEADER).unwrap();
        disk.sync_directory(Path::new("/d")).unwrap();
        (memory, disk, writer)
    }

    fn sequences(disk: &MemoryDisk) -> Vec<u64> {
        let file = disk.open(Path::new("/d/s"), Open::Read).unwrap();
        let mut reader = Reader::new(&*file, &HEADER).unwrap();
        let mut found = Vec::new();
        loop {
            match reader.next_found().unwrap() {
                Found::Record(record) => found.push(record.meta.sequence),
                Found::Damaged(damage) => panic!("{damage:?}"),
                Found::End { .. } => return found,
            }
        }
    }

    #[test]
    fn a_full_disk_takes_the_group_back_and_recovers() {
        let (memory, disk, mut writer) = setup();
        writer.push(&meta(1), b"one");
        writer.flush().unwrap();
        disk.set_room(Some(70));
        writer.push(&meta(2), b"two");
        writer.push(&meta(3), b"three");
        assert!(matches!(writer.flush(), Err(FlushError::Full)));
        assert_eq!(sequences(&memory.crash(Keep::All)), [1], "an unacknowledged record appeared");
        assert_eq!(sequences(&memory.crash(Keep::Synced)), [1]);
        writer.push(&meta(2), b"again");
        assert!(matches!(writer.flush(), Err(FlushError::Full)));
        assert_eq!(disk.injected().full, 2);
        disk.set_room(None);
        writer.push(&meta(2), b"again");
        writer.flush().unwrap();
        assert_eq!(sequences(&memory.crash(Keep::Synced)), [1, 2]);
        assert_eq!(memory.content(Path::new("/d/s")).unwrap().len(), 4096);
    }

    #[test]
    fn shared_payloads_are_written_as_copied_ones_are() {
        let write = |shared: bool| {
            let memory = MemoryDisk::new();
            memory.create_directory(Path::new("/d")).unwrap();
            let header = Header { capacity: 1 << 20, kind: Kind::Journal, ..HEADER };
            let mut writer = Writer::create(&memory, Path::new("/d/s"), header).unwrap();
            for (sequence, length) in [
                (1, 0),
                (2, COPY_THRESHOLD_BYTES),
                (3, 5),
                (4, COPY_THRESHOLD_BYTES + 3),
                (5, 9000),
            ] {
                let payload = Bytes::from(vec![sequence as u8; length]);
                let sum = record::checksum(writer.seed(), &payload);
                let offset = if shared {
                    writer.push_shared(&meta(sequence), &payload, sum)
                } else {
                    writer.push(&meta(sequence), &payload)
                };
                assert_eq!(offset % record::ALIGNMENT, 0);
                if sequence == 3 {
                    writer.flush().unwrap();
                }
            }
            writer.flush().unwrap();
            assert!(!writer.unsynced());
            memory.crash(Keep::Synced).content(Path::new("/d/s"))
        };
        assert!(write(true) == write(false));
    }

    #[test]
    fn a_file_that_gave_its_room_back_takes_it_again_with_the_next_record() {
        let (memory, disk, mut writer) = setup();
        writer.push(&meta(1), b"one");
        writer.flush().unwrap();
        writer.shrink().unwrap();
        let length = || memory.content(Path::new("/d/s")).unwrap().len() as u64;
        assert_eq!((length(), writer.allocated()), (writer.position(), writer.position()));
        assert_eq!(sequences(&memory.crash(Keep::Synced)), [1]);
        disk.set_room(Some(0));
        writer.push(&meta(2), b"two");
        assert!(matches!(writer.flush(), Err(FlushError::Full)));
        disk.set_room(None);
        writer.push(&meta(2), b"two");
        writer.flush().unwrap();
        assert_eq!((length(), writer.allocated()), (4096, 4096));
        assert_eq!(sequences(&memory.crash(Keep::Synced)), [1, 2]);
    }

    #[test]
    fn a_group_is_durable_only_after_flush() {
        let (memory, _, mut writer) = setup();
        writer.push(&meta(1), b"one");
        writer.write().unwrap();
        assert!(writer.unsynced());
        assert!(sequences(&memory.crash(Keep::All)) == [1]);
        assert!(memory.crash(Keep::Synced).content(Path::new("/d/s")).unwrap().is_empty());
        writer.push(&meta(2), b"two");
        writer.flush().unwrap();
        assert_eq!(sequences(&memory.crash(Keep::Synced)), [1, 2]);
    }

    #[test]
    fn failures_are_reported_and_fit_is_exact() {
        let (_, disk, mut writer) = setup();
        disk.fail_write(1, 10);
        writer.push(&meta(1), b"one");
        assert!(matches!(writer.flush(), Err(FlushError::Failed(_))));
        disk.fail_sync(1);
        writer.push(&meta(1), b"one");
        assert!(matches!(writer.flush(), Err(FlushError::Failed(_))));
        assert_eq!((disk.injected().writes, disk.injected().syncs), (1, 1));
        let most = 4096 - 128 - 8 - 48;
        assert!(writer.fits(most));
        assert!(!writer.fits(most + 1));
        let header = Header { capacity: capacity_for(100, 1000), number: 2, ..HEADER };
        let writer = Writer::create(&disk, Path::new("/d/t"), header).unwrap();
        assert!(writer.fits(1000));
    }
}
