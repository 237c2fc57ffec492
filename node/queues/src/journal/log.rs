//! The writer behind the journal's group commit: it writes and syncs records, and rotates and
//! releases segments.
//!
//! Invariant: records get their sequences in the order of the file, and only when they are synced,
//! or written if the operator chose an interval. So a power cut can lose only the end of the
//! journal. The first failed write or sync poisons the journal; a full disk does not. The committer
//! calls this module with one group at a time.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use metrics::{counter, gauge};
use quorate_memory::MutexExt;
use quorate_protocol::id::{Sequence, ShardId};

use tokio::sync::Notify;

use super::batch_checksum::{ChecksumSeed, SeededChecksum};
use super::bounds::{BoundsFile, JournalBounds};
use super::spare::SpareSegments;
use super::{
    Appended, Committed, Durability, JournalConfig, JournalError, JournalHome, JournalStats, Sink,
};
use crate::disk::{Disk, is_full};
use crate::poison::Poison;
use crate::segment::commit::Log;
use crate::segment::header::{Header, Kind};
use crate::segment::record::RecordMeta;
use crate::segment::writer::{FlushError, Writer, capacity_for};
use crate::segment::{name, proof};

/// A request to the committer.
pub(super) enum JournalRequest {
    Append {
        shard: ShardId,
        batch: Bytes,
        /// The batch's checksum and the seed it was continued from, which may be an earlier
        /// segment's.
        checksum: SeededChecksum,
        /// Whether the record is answered after its sync, whatever the durability of the journal.
        durable: bool,
    },
    /// Sync the written records.
    Sync,
    /// The records up to this sequence are stored elsewhere, so their segments may go.
    Release(Sequence),
    /// Free the unused space, unless there are records after this sequence.
    Trim(Sequence),
}

/// A segment that is not written any more.
pub(super) struct SealedSegment {
    pub(super) path: PathBuf,
    /// Its first sequence, unless it has already got the header of its next use.
    pub(super) first: Option<u64>,
    /// The sequence of its last record, or the one before its first if it has none.
    pub(super) last: u64,
    pub(super) bytes: u64,
    /// Whether the segment holds no record, not even a damaged one.
    pub(super) empty: bool,
}

/// The state of the committer, which performs the journal's group commits.
pub(super) struct JournalLog {
    pub(super) config: JournalConfig,
    pub(super) home: JournalHome,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) sink: Arc<dyn Sink>,
    pub(super) poison: Poison,
    pub(super) stats: Arc<Mutex<JournalStats>>,
    /// The segment that takes appends. It is `None` until the disk has space to create one.
    pub(super) active: Option<Writer>,
    /// The closed segments that are not released yet, oldest first.
    pub(super) sealed: VecDeque<SealedSegment>,
    /// Released segment files that are kept for reuse.
    pub(super) spares: SpareSegments,
    pub(super) next_sequence: u64,
    /// The number of the next segment file.
    pub(super) next_number: u64,
    /// The checksum seed of the active segment, shared with the tasks that append.
    pub(super) seed: Arc<ChecksumSeed>,
    /// The range of sequences that the journal must have, which `bounds_file` stores.
    pub(super) bounds: JournalBounds,
    pub(super) bounds_file: Option<BoundsFile>,
    /// Bytes that were answered and not synced.
    pub(super) unsynced: usize,
    /// Notified when a record must be synced within the interval.
    pub(super) sync_wanted: Arc<Notify>,
}

/// Records pushed but not flushed, with their places in the group.
type UnflushedRecords = Vec<(usize, Committed)>;

impl Log for JournalLog {
    type Item = JournalRequest;
    type Output = Result<Appended, JournalError>;

    fn commit(&mut self, group: Vec<JournalRequest>) -> Vec<Self::Output> {
        // Each placeholder is replaced when its item is answered.
        let mut outputs: Vec<Self::Output> = Vec::new();
        outputs.resize_with(group.len(), || Err(JournalError::Closed));
        let done = || Ok(Appended { sequence: Sequence(0), buffered: false });
        let mut pending = UnflushedRecords::new();
        let mut released = None;
        let mut trim = None;
        let mut sync = self.home.durability == Durability::Commit;

        for (index, item) in group.into_iter().enumerate() {
            match item {
                JournalRequest::Release(upto) => {
                    released = released.max(Some(upto));
                    answer(&mut outputs, index, done());
                }
                JournalRequest::Trim(upto) => {
                    trim = trim.max(Some(upto));
                    answer(&mut outputs, index, done());
                }
                JournalRequest::Sync => {
                    sync = true;
                    answer(&mut outputs, index, done());
                }
                JournalRequest::Append { shard, batch, checksum, durable } => {
                    sync |= durable;
                    if let Err(error) = self.make_room(batch.len(), &mut pending, &mut outputs) {
                        answer(&mut outputs, index, Err(error));
                        continue;
                    }
                    if let Some(record) = self.push(shard, batch, checksum) {
                        pending.push((index, record));
                    }
                }
            }
        }

        self.flush(&mut pending, &mut outputs, sync);
        if let Some(upto) = released {
            self.release(upto);
        }
        if let Some(upto) = trim {
            self.trim(upto);
        }

        if let (Some(file), Some(active)) = (&mut self.bounds_file, &self.active) {
            file.save_periodically(&*self.disk, self.bounds, active.header().first_sequence);
        }
        self.publish();
        outputs
    }

    fn proof_due(&self) -> Option<Instant> {
        self.active.as_ref().filter(|_| !self.poison.is_set())?.proof_due()
    }

    fn prove(&mut self) {
        self.active.iter_mut().filter(|_| !self.poison.is_set()).for_each(Writer::prove);
    }

    fn close(&mut self) {
        // A failure here has poisoned the journal, and was logged.
        let _ = self.sync();
        self.active.iter_mut().filter(|_| !self.poison.is_set()).for_each(Writer::close);
        self.save_bounds();
    }
}

fn answer<T>(outputs: &mut [T], index: usize, output: T) {
    if let Some(place) = outputs.get_mut(index) {
        *place = output;
    }
}

impl JournalLog {
    /// Makes sure that the active segment takes `length` bytes more.
    fn make_room(
        &mut self,
        length: usize,
        pending: &mut UnflushedRecords,
        outputs: &mut [<Self as Log>::Output],
    ) -> Result<(), JournalError> {
        self.poison.check()?;
        if self.active.as_ref().is_some_and(|active| active.fits(length)) {
            return Ok(());
        }
        // A full segment is always synced, so that a power cut can lose only the end of the
        // journal.
        self.flush(pending, outputs, true);
        self.poison.check()?;
        self.rotate(length)
    }

    /// Gives a record its sequence, and adds it to the next flush of the active segment.
    fn push(
        &mut self,
        shard: ShardId,
        payload: Bytes,
        checksum: SeededChecksum,
    ) -> Option<Committed> {
        let active = self.active.as_mut()?;
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        let meta = RecordMeta { sequence, shard: shard.0, stamp: 0, flags: 0 };
        active.push_shared(&meta, &payload, checksum.under(active.seed(), &payload));
        Some(Committed { shard, sequence: Sequence(sequence), payload })
    }

    /// Writes the pushed records, passes them to the sink, and answers their callers. It syncs
    /// first if that is requested, or if too many bytes are unsynced.
    fn flush(
        &mut self,
        pending: &mut UnflushedRecords,
        outputs: &mut [<Self as Log>::Output],
        sync: bool,
    ) {
        if pending.is_empty() {
            if sync {
                // No caller is waiting, so the next append reports a failure.
                let _ = self.sync();
            }
            return;
        }
        let Some(active) = self.active.as_mut() else {
            return;
        };

        let bytes = active.pushed();
        let sync = sync || self.unsynced + bytes > self.config.queue_bytes;
        let result = if sync { active.flush() } else { active.write() };
        let (places, records): (Vec<usize>, Vec<Committed>) = pending.drain(..).unzip();
        let failure = match result {
            Ok(()) => {
                let mut stats = self.stats.locked();
                stats.syncs += u64::from(sync);
                stats.records += records.len() as u64;
                drop(stats);
                counter!("quorate_journal_syncs_total").increment(u64::from(sync));
                counter!("quorate_journal_records_total").increment(records.len() as u64);
                counter!("quorate_journal_written_bytes_total").increment(bytes as u64);

                // The first record that is answered before its sync starts the timer of the
                // background sync.
                let first = self.unsynced == 0;
                self.unsynced = if sync { 0 } else { self.unsynced + bytes };
                if first && !sync {
                    self.sync_wanted.notify_one();
                }

                self.sink.committed(&records);
                if sync {
                    self.note_synced();
                }
                for (index, record) in places.into_iter().zip(records) {
                    let appended = Appended { sequence: record.sequence, buffered: !sync };
                    answer(outputs, index, Ok(appended));
                }
                return;
            }
            Err(FlushError::Full) => {
                // Nothing of the group remains, so its sequences can be given again.
                self.next_sequence -= records.len() as u64;
                JournalError::DiskFull
            }
            Err(FlushError::Failed(error)) => self.failed(error),
        };

        for index in places {
            answer(outputs, index, Err(failure.clone()));
        }
    }

    /// Records that everything written so far is synced, and tells the sink.
    fn note_synced(&mut self) {
        self.bounds.synced = self.next_sequence - 1;
        self.sink.synced(Sequence(self.bounds.synced));
    }

    /// Saves the bounds durably. Returns false if that has failed.
    pub(super) fn save_bounds(&mut self) -> bool {
        let Some(file) = &mut self.bounds_file else { return true };
        file.save(&*self.disk, self.bounds)
            .inspect_err(|error| tracing::warn!(%error, "cannot save the journal's sync position"))
            .is_ok()
    }

    /// Records durably that the records up to `upto` are released, so that no later start reports
    /// them as lost. Returns whether their segments may be removed.
    pub(super) fn announce_release(&mut self, upto: u64) -> bool {
        self.bounds.released = self.bounds.released.max(upto);

        // If the bounds cannot be saved, their file is removed instead. A full disk needs the space
        // of the segments all the more.
        self.save_bounds() || self.bounds_file.iter().all(|file| file.remove(&*self.disk).is_ok())
    }

    /// Poisons the journal after a failed write or sync, and returns the error for the callers.
    fn failed(&self, error: std::io::Error) -> JournalError {
        self.poison.set(&error);
        counter!("quorate_journal_failures_total").increment(1);
        let unsynced = self.unsynced;
        tracing::error!(%error, unsynced, "the journal failed; writes are refused until a restart");
        JournalError::Io(Arc::new(error))
    }

    /// Syncs the records that were answered before their sync.
    pub(super) fn sync(&mut self) -> Result<(), JournalError> {
        if self.unsynced == 0 || self.poison.is_set() {
            return Ok(());
        }
        let result = self.active.as_mut().map_or(Ok(()), Writer::sync);
        match result {
            Ok(()) => {
                self.unsynced = 0;
                self.stats.locked().syncs += 1;
                counter!("quorate_journal_syncs_total").increment(1);
                // Every pushed record has been flushed at this point.
                self.note_synced();
                Ok(())
            }
            Err(FlushError::Full) => Err(self.failed(std::io::ErrorKind::StorageFull.into())),
            Err(FlushError::Failed(error)) => Err(self.failed(error)),
        }
    }

    /// Makes `writer` the active segment. Returns the previous one.
    pub(super) fn install(&mut self, writer: Writer) -> Option<Writer> {
        self.seed.set(writer.seed());
        self.active.replace(writer)
    }

    /// Seals the active segment and opens the next one.
    pub(super) fn rotate(&mut self, length: usize) -> Result<(), JournalError> {
        match self.open_segment(length) {
            Ok(writer) => {
                if let Some(old) = self.install(writer) {
                    self.sealed.push_back(SealedSegment {
                        path: self.home.directory.join(name::of(old.header().number)),
                        first: Some(old.header().first_sequence),
                        last: self.next_sequence - 1,
                        bytes: old.header().capacity,
                        empty: self.next_sequence == old.header().first_sequence,
                    });
                }
                Ok(())
            }
            Err(error) if is_full(&error) => Err(JournalError::DiskFull),
            Err(error) => {
                self.poison.set(&error);
                Err(JournalError::Io(Arc::new(error)))
            }
        }
    }

    fn open_segment(&mut self, length: usize) -> std::io::Result<Writer> {
        let capacity = capacity_for(self.config.segment_bytes, length);
        let (path, header) = self.next_header(capacity);
        if capacity == self.config.segment_bytes
            && let Some(writer) = self.spares.reuse(&*self.disk, &path, header)?
        {
            return Ok(writer);
        }
        let writer = Writer::create(&*self.disk, &path, header)?;
        self.disk.sync_directory(&self.home.directory)?;
        Ok(writer)
    }

    /// The path and the header of the next segment.
    pub(super) fn next_header(&mut self, capacity: u64) -> (PathBuf, Header) {
        // A number is used up even if the attempt fails, because the file that it left must not be
        // reused.
        let number = self.next_number;
        self.next_number += 1;
        let header = Header {
            kind: Kind::Journal,
            owner: self.home.node.0,
            number,
            first_sequence: self.next_sequence,
            capacity,
            salt: proof::salt(self.home.salt),
        };
        (self.home.directory.join(name::of(number)), header)
    }

    /// The segments that may go once the shards have stored their records, oldest first.
    fn releasable(&self) -> impl Iterator<Item = &SealedSegment> {
        // A start on a full disk opens no segment. The newest one then stays, or the next start
        // would find the journal gone.
        let spared = usize::from(self.active.is_none());
        self.sealed.iter().take(self.sealed.len().saturating_sub(spared))
    }

    /// Removes or recycles the segments whose records are all at or before `upto`. Records that
    /// were lost before the oldest remaining segment count as released too, so that the next start
    /// does not report them again.
    fn release(&mut self, upto: Sequence) {
        let released = self.releasable().take_while(|segment| segment.last <= upto.0).count();
        let gone = self.before_segment(released);
        let is_new = released > 0 || self.bounds.released < gone;
        if is_new && self.announce_release(upto.0.max(gone)) {
            let released = self.sealed.drain(..released).collect();
            self.give_back(released);
        }
    }

    /// The sequence before the first one in the segments from `sealed[position]` on, including the
    /// active segment.
    pub(super) fn before_segment(&self, position: usize) -> u64 {
        let sealed = self.sealed.iter().skip(position).find_map(|segment| segment.first);
        let active = self.active.as_ref().map(|active| active.header().first_sequence);
        sealed.or(active).unwrap_or(self.next_sequence).saturating_sub(1)
    }

    /// Turns released segments into spares, or queues their files for removal.
    pub(super) fn give_back(&mut self, segments: VecDeque<SealedSegment>) {
        for segment in segments {
            let keep = segment.bytes == self.config.segment_bytes;
            if let Err(error) = self.spares.give_back(&*self.disk, &segment.path, keep) {
                // The next start finds the file again, and its records are applied already.
                let path = segment.path.display();
                tracing::warn!(
                    %error,
                    %path,
                    "cannot remove a journal segment that is no longer needed"
                );
            }
        }
    }

    /// Updates the statistics and the metrics.
    pub(super) fn publish(&self) {
        let active = self.active.as_ref().map_or(0, Writer::allocated);
        let sealed: u64 = self.sealed.iter().map(|segment| segment.bytes).sum();
        let spare = self.spares.count() as u64;
        let mut stats = self.stats.locked();
        stats.bytes = active + sealed + spare * self.config.segment_bytes;
        stats.segments = self.sealed.len() as u64 + u64::from(active > 0);
        stats.spare_segments = spare;
        stats.last_sequence = Sequence(self.next_sequence - 1);
        stats.oldest_end = self.releasable().next().map(|segment| Sequence(segment.last));
        stats.bound = Sequence(self.bounds_file.as_ref().map_or(0, BoundsFile::synced));
        gauge!("quorate_journal_size_bytes").set(stats.bytes as f64);
        gauge!("quorate_journal_segments").set(stats.segments as f64);
    }
}
