//! The journal: the node's write-ahead log, which all shards share. It uses group commit, so a
//! single sync makes a whole group of concurrent writes durable.
//!
//! The node appends one record for each batch that it accepts. The shard store is the [`Sink`] that
//! receives the records. Once the store has flushed records into LMDB, they are *released*, which
//! means that the journal may delete them.
//!
//! Invariants: [`Journal::append`] answers only after the record was written, checksummed and
//! synced, and after the sink has seen it. The one exception is [`Durability::Interval`], with
//! which the sync may come after the answer. `Appended::buffered` is then true. The sink sees
//! records in the order of their sequence numbers, without gaps.

mod batch_checksum;
mod bounds;
mod config;
mod durability;
mod error;
mod log;
mod recovery;
mod skipped;
mod spare;
mod trim;

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    boxed,
    id::{Sequence, ShardId},
};
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::disk::Disk;
use crate::executor::Executor;
use crate::poison::Poison;
use crate::segment::commit::{Committer, Limits, SubmitError, TrySubmitError};
use batch_checksum::ChecksumSeed;
use bounds::JournalBounds;
use log::{JournalLog, JournalRequest};
use spare::{SpareSegments, SurplusSegments};

pub use bounds::BoundsFile;
pub use config::{JournalConfig, JournalHome};
pub use durability::{Durability, DurabilityError};
pub use error::{JournalError, JournalOpenError};

/// A record that the journal has committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The shard the batch belongs to.
    pub shard: ShardId,
    /// The record's sequence number in the journal.
    pub sequence: Sequence,
    /// The encoded batch, exactly as it was appended.
    pub payload: Bytes,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The sequence number that the record was given.
    pub sequence: Sequence,
    /// Whether the record is written but not synced yet, so that a power cut may still lose it.
    pub buffered: bool,
}

/// The receiver of committed records. The shard store implements it to make the records visible to
/// reads.
pub trait Sink: Send + Sync + 'static {
    /// Receives records in sequence order, before their appends return. The records are synced, or
    /// with [`Durability::Interval`] only written. Appends wait for this call, so it must be quick,
    /// and must not call back into the journal.
    fn committed(&self, records: &[Committed]);

    /// Reports that all records up to `through` are now synced. They were already passed to
    /// [`committed`](Self::committed). The appends that waited for this sync return only after this
    /// call.
    fn synced(&self, _through: Sequence) {}
}

/// The report of the recovery that [`Journal::open`] performs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Recovery {
    /// The number of segment files that were read.
    pub segments: u64,
    /// The number of intact records that were passed to the `recovered` callback.
    pub records: u64,
    /// The total payload size of the intact records, in bytes.
    pub bytes: u64,
    /// The highest sequence number that is known to be used. New records get higher numbers.
    pub highest: Sequence,
    /// The number of records that were lost to corruption. Their bytes are in `quarantine/`.
    pub damaged_records: u64,
    /// The first 1,000 damaged byte ranges.
    pub damage: Vec<JournalDamage>,
    /// The number of segment files with an unreadable header. They were moved to `quarantine/`.
    pub unreadable_segments: u64,
    /// Whether the last segment ended in an unfinished (torn) write. That does not count as damage.
    pub torn: bool,
    /// The files in the directory that do not belong to the journal. Recovery leaves them
    /// untouched.
    pub unknown_files: Vec<String>,
}

/// A byte range of a segment file that could not be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JournalDamage {
    /// The number of the segment file.
    pub segment: u64,
    /// The offset of the range in the segment file, in bytes.
    pub offset: u64,
    /// The length of the range in bytes.
    pub length: u64,
    /// The shard of the damaged record, if the record's header is intact.
    pub shard: Option<ShardId>,
    /// The sequence number of the last intact record before the range.
    pub after: Sequence,
    /// The number of records that the range held.
    pub records: u64,
}

/// The current statistics of a journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JournalStats {
    /// The total size of all segment files in bytes, including the spare ones.
    pub bytes: u64,
    /// The number of segments that are still in use, because their records are not all stored
    /// elsewhere yet.
    pub segments: u64,
    /// The number of segment files whose records are no longer needed, and which are kept for
    /// reuse.
    pub spare_segments: u64,
    /// The sequence number of the newest record.
    pub last_sequence: Sequence,
    /// The last sequence number in the oldest segment that is closed for appends. Calling
    /// `Journal::release` with this number frees that segment.
    pub oldest_end: Option<Sequence>,
    /// The last sequence number that the [`BoundsFile`] records as synced.
    pub bound: Sequence,
    /// The number of syncs since the journal was opened.
    pub syncs: u64,
    /// The number of records appended since the journal was opened.
    pub records: u64,
}

/// The write-ahead log of a node.
#[derive(Debug)]
pub struct Journal {
    committer: Committer<JournalLog>,
    /// Set after a failed write or sync. It stops all further appends.
    poison: Poison,
    stats: Arc<Mutex<JournalStats>>,
    max_record_bytes: usize,
    busy_retry_ms: u32,
    /// The checksum seed of the active segment, so that each appending task can compute its own
    /// checksum.
    checksum_seed: Arc<ChecksumSeed>,
    durability: Durability,
    /// Wakes [`Self::keep_synced`] when a record was acknowledged without a sync.
    sync_wanted: Arc<Notify>,
    /// The segment files that wait to be deleted, because their records are stored elsewhere and
    /// there are enough spare files.
    surplus_segments: SurplusSegments,
    disk: Arc<dyn Disk>,
    executor: Executor,
}

impl Journal {
    /// Opens the journal: passes every intact record to `recovered` in order, and then starts
    /// accepting appends. This call blocks on disk I/O.
    ///
    /// A [`BoundsFile`] records the range of sequence numbers that must exist. With one, the call
    /// also detects records that are missing at the start or the end of the journal.
    ///
    /// # Errors
    /// Returns a [`JournalOpenError`] if the journal cannot be opened. Damage inside the files is
    /// not an error: the [`Recovery`] reports it.
    pub fn open(
        config: JournalConfig,
        home: JournalHome,
        bounds_file: Option<BoundsFile>,
        disk: Arc<dyn Disk>,
        executor: Executor,
        sink: Arc<dyn Sink>,
        recovered: &mut dyn FnMut(Committed),
    ) -> Result<(Self, Recovery), JournalOpenError> {
        let poison = Poison::new("the journal");
        let stats = Arc::new(Mutex::new(JournalStats::default()));
        let limits = Limits { group_bytes: config.group_bytes, queue_bytes: config.queue_bytes };
        let max_record_bytes = config.max_record_bytes.min(crate::segment::record::MAX_PAYLOAD);
        let path = home.directory.clone();
        let busy_retry_ms = config.busy_retry_ms;
        let durability = home.durability;
        let checksum_seed = Arc::new(ChecksumSeed::default());
        let sync_wanted = Arc::new(Notify::new());
        let surplus_segments = SurplusSegments::default();
        let journal_disk = Arc::clone(&disk);

        let mut log = JournalLog {
            spares: SpareSegments::new(config.spare_segments, surplus_segments.clone()),
            config,
            home,
            disk,
            sink,
            poison: poison.clone(),
            stats: Arc::clone(&stats),
            active: None,
            sealed: VecDeque::new(),
            next_sequence: 1,
            next_number: 1,
            seed: Arc::clone(&checksum_seed),
            bounds: JournalBounds::default(),
            bounds_file,
            unsynced: 0,
            sync_wanted: Arc::clone(&sync_wanted),
        };

        let recovery = log.recover(recovered)?;
        log.publish();
        let committer = Committer::start(log, executor, "journal", limits)
            .map_err(|source| JournalOpenError::Io { path, source })?;

        let journal = Self {
            committer,
            poison,
            stats,
            max_record_bytes,
            busy_retry_ms,
            checksum_seed,
            durability,
            sync_wanted,
            surplus_segments,
            disk: journal_disk,
            executor,
        };
        Ok((journal, recovery))
    }

    /// Appends a batch, and returns once the batch is synced and the sink has received it. With
    /// [`Durability::Interval`], the batch may only be written and not yet synced. Dropping the
    /// future does not cancel the append.
    ///
    /// # Errors
    /// Returns a [`JournalError`]. [`JournalError::definite`] says whether the batch is certainly
    /// not stored.
    pub async fn append(&self, shard: ShardId, batch: Bytes) -> Result<Appended, JournalError> {
        self.append_record(shard, batch, false).await
    }

    /// Appends a batch, and returns once the batch is synced. Unlike [`append`](Self::append), it
    /// waits for the sync under every durability setting. Use it for batches that the sender
    /// deletes once they are acknowledged.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub async fn append_durable(
        &self,
        shard: ShardId,
        batch: Bytes,
    ) -> Result<Appended, JournalError> {
        self.append_record(shard, batch, true).await
    }

    /// Queues a batch for the next group commit, and waits for the result. With `durable`, it waits
    /// for the sync even with [`Durability::Interval`].
    async fn append_record(
        &self,
        shard: ShardId,
        batch: Bytes,
        durable: bool,
    ) -> Result<Appended, JournalError> {
        let bytes = batch.len();
        let limit = self.max_record_bytes;
        if bytes > limit {
            return Err(JournalError::TooLarge { bytes, limit });
        }
        self.poison.check()?;
        let checksum = self.checksum_seed.checksum(&batch);
        let item = JournalRequest::Append { shard, batch, checksum, durable };
        match self.committer.try_submit(item, bytes).await {
            Err(TrySubmitError::Full) => {
                Err(JournalError::Busy { retry_after_ms: self.busy_retry_ms })
            }
            Err(TrySubmitError::Submit(error)) => self.flatten_result(Err(error)),
            Ok(output) => output,
        }
    }

    /// Tells the journal that all records up to `upto` are stored elsewhere. Segments that hold no
    /// newer record are reused or removed.
    ///
    /// # Errors
    /// [`JournalError::Closed`] after [`close`](Self::close).
    #[boxed]
    pub async fn release(&self, upto: Sequence) -> Result<(), JournalError> {
        self.flatten_result(self.committer.submit(JournalRequest::Release(upto), 0).await)?;
        if !self.surplus_segments.is_empty() {
            let surplus = self.surplus_segments.clone();
            let disk = Arc::clone(&self.disk);
            // If the runtime has shut down, the surplus files stay on disk, and the next start
            // finds them.
            let _ = self.executor.run(move || surplus.remove(&*disk)).await;
        }
        Ok(())
    }

    /// Frees the disk space of an idle journal. It does nothing unless `release` was called for all
    /// records, and no record is newer than `upto`.
    ///
    /// # Errors
    /// [`JournalError::Closed`] after [`close`](Self::close).
    #[boxed]
    pub async fn trim(&self, upto: Sequence) -> Result<(), JournalError> {
        self.flatten_result(self.committer.submit(JournalRequest::Trim(upto), 0).await).map(drop)
    }

    /// Runs the background sync that [`Durability::Interval`] depends on: records that were
    /// acknowledged before their sync are synced within the interval. It runs until the journal is
    /// closed or poisoned.
    #[boxed]
    pub async fn keep_synced(&self) {
        let Durability::Interval(interval) = self.durability else {
            return;
        };
        loop {
            self.sync_wanted.notified().await;
            sleep(interval).await;
            let synced = self.flatten_result(self.committer.submit(JournalRequest::Sync, 0).await);
            if synced.is_err() || self.poison.is_set() {
                return;
            }
        }
    }

    /// Flattens the nested result of a request to the committer, which performs the group commits.
    /// If the committer has died, this also poisons the journal, so that it accepts no more
    /// appends.
    fn flatten_result(
        &self,
        result: Result<Result<Appended, JournalError>, SubmitError>,
    ) -> Result<Appended, JournalError> {
        match result {
            Ok(output) => output,
            Err(SubmitError::Closed) => Err(JournalError::Closed),
            Err(SubmitError::Died) => {
                self.poison.set(SubmitError::Died);
                Err(JournalError::Io(Arc::new(io::Error::other(SubmitError::Died))))
            }
        }
    }

    /// The flag that is set when a write or a sync has failed. The journal then accepts no appends
    /// until a restart.
    #[must_use]
    pub fn poison(&self) -> &Poison {
        &self.poison
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> JournalStats {
        *self.stats.locked()
    }

    /// Commits the pending appends and closes the journal. Later appends fail with
    /// [`JournalError::Closed`].
    #[boxed]
    pub async fn close(&self) {
        self.committer.close().await;
    }
}

#[cfg(test)]
mod tests;
