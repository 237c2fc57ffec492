//! The journal: the node's write-ahead log, which all shards share. It uses group commit, so one
//! sync makes all writes durable that have arrived together.
//!
//! Sessions append records. The shard store is the [`Sink`] that receives them, and it releases
//! them once it has flushed them into LMDB.
//!
//! Invariants: [`Journal::append`] answers only after the record was written, checksummed and
//! synced, and after the sink has seen it. Only with [`Durability::Interval`] may the sync come
//! later, and the answer then says so. The sink sees records in the order of their sequence
//! numbers, without gaps.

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
use batch_checksum::Seed;
use bounds::Bounds;
use log::{Item, JournalLog};
use spare::{Spares, Surplus};

pub use bounds::BoundsFile;
pub use config::{JournalConfig, JournalHome};
pub use durability::{Durability, DurabilityError};
pub use error::{JournalError, JournalOpenError};

/// A durable record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The shard the batch belongs to.
    pub shard: ShardId,
    /// The record's sequence in the journal.
    pub sequence: Sequence,
    /// The batch as it arrived.
    pub payload: Bytes,
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The record's place in the journal.
    pub sequence: Sequence,
    /// Whether the record is written but not synced yet, so that a power cut may still lose it.
    pub buffered: bool,
}

/// Makes durable records visible to reads.
pub trait Sink: Send + Sync + 'static {
    /// Receives records in the order of their sequences, before their writers are answered. They are synced, or with
    /// [`Durability::Interval`] only written. Writers wait for this call, so it must be quick, and must not call the
    /// journal.
    fn committed(&self, records: &[Committed]);

    /// Everything up to `through`, which [`committed`](Self::committed) has shown, is synced. Called
    /// before the writers are answered whose records were synced with it.
    fn synced(&self, _through: Sequence) {}
}

/// The findings of [`Journal::open`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Recovery {
    /// Segment files read.
    pub segments: u64,
    /// Intact records handed to the callback.
    pub records: u64,
    /// Their payload bytes.
    pub bytes: u64,
    /// The highest sequence that is known to be used. The next one is higher.
    pub highest: Sequence,
    /// Records that were lost to damage; their bytes are in `quarantine/`.
    pub damaged_records: u64,
    /// The damaged ranges, the first 1,000 of them.
    pub damage: Vec<JournalDamage>,
    /// Segment files whose header is unreadable; moved to `quarantine/`.
    pub unreadable_segments: u64,
    /// Whether the last segment ended in an unfinished write. That is no damage.
    pub torn: bool,
    /// Files that are not the journal's; left alone.
    pub unknown_files: Vec<String>,
}

/// A range of the journal that could not be read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JournalDamage {
    /// The segment number.
    pub segment: u64,
    /// First byte.
    pub offset: u64,
    /// Number of bytes.
    pub length: u64,
    /// The shard, where the record's header is intact.
    pub shard: Option<ShardId>,
    /// The last intact sequence before the range.
    pub after: Sequence,
    /// The number of records that the range held.
    pub records: u64,
}

/// Live figures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct JournalStats {
    /// Bytes of all segment files, spares included.
    pub bytes: u64,
    /// Segments with records that are not released.
    pub segments: u64,
    /// Released segments kept for reuse.
    pub spare_segments: u64,
    /// The last sequence given.
    pub last_sequence: Sequence,
    /// The last sequence of the oldest segment that is not written any more.
    pub oldest_end: Option<Sequence>,
    /// The last sequence that the [`BoundsFile`] covers.
    pub bound: Sequence,
    /// Syncs since the start.
    pub syncs: u64,
    /// Records since the start.
    pub records: u64,
}

/// The journal of a node.
#[derive(Debug)]
pub struct Journal {
    committer: Committer<JournalLog>,
    poison: Poison,
    stats: Arc<Mutex<JournalStats>>,
    max_record_bytes: usize,
    busy_retry_ms: u32,
    seed: Arc<Seed>,
    durability: Durability,
    sync_wanted: Arc<Notify>,
    surplus: Surplus,
    disk: Arc<dyn Disk>,
    executor: Executor,
}

impl Journal {
    /// Recovers what is there, handing every intact record to `recovered` in order, and starts
    /// committing. Blocks on the disk.
    ///
    /// # Errors
    /// [`JournalOpenError`]; damage inside the files is not an error but in the [`Recovery`].
    pub fn open(
        config: JournalConfig,
        home: JournalHome,
        disk: Arc<dyn Disk>,
        executor: Executor,
        sink: Arc<dyn Sink>,
        recovered: &mut dyn FnMut(Committed),
    ) -> Result<(Self, Recovery), JournalOpenError> {
        Self::open_with_bounds(config, home, None, disk, executor, sink, recovered)
    }

    /// Like [`Self::open`]. With a file of bounds, it also notices that the first or the last records are gone.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_with_bounds(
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
        let seed = Arc::new(Seed::default());
        let sync_wanted = Arc::new(Notify::new());
        let surplus = Surplus::default();
        let remover = Arc::clone(&disk);
        let mut log = JournalLog {
            spares: Spares::new(config.spare_segments, surplus.clone()),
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
            seed: Arc::clone(&seed),
            bounds: Bounds::default(),
            bounds_file,
            unsynced: 0,
            sync_wanted: Arc::clone(&sync_wanted),
        };
        let recovery = log.recover(recovered)?;
        log.publish();
        let committer = Committer::start_in_place(log, executor, "journal", limits)
            .map_err(|source| JournalOpenError::Io { path, source })?;
        let journal = Self {
            committer,
            poison,
            stats,
            max_record_bytes,
            busy_retry_ms,
            seed,
            durability,
            sync_wanted,
            surplus,
            disk: remover,
            executor,
        };
        Ok((journal, recovery))
    }

    /// Stores a batch; answers when it is durable (with [`Durability::Interval`]: written) and the
    /// sink has seen it. Dropping the future does not take the batch back. On a runtime with
    /// several threads the commit may run inside this call, which blocks the calling task.
    ///
    /// # Errors
    /// [`JournalError`], each definite or not: see [`JournalError::definite`].
    pub async fn append(&self, shard: ShardId, batch: Bytes) -> Result<Appended, JournalError> {
        self.store(shard, batch, false).await
    }

    /// Like [`append`](Self::append), but always answers after the sync. This is for batches that the sender deletes
    /// after the answer.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub async fn append_durable(
        &self,
        shard: ShardId,
        batch: Bytes,
    ) -> Result<Appended, JournalError> {
        self.store(shard, batch, true).await
    }

    async fn store(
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
        let checksum = self.seed.checksum(&batch);
        let item = Item::Append { shard, batch, checksum, durable };
        match self.committer.try_submit(item, bytes).await {
            Err(TrySubmitError::Full) => {
                Err(JournalError::Busy { retry_after_ms: self.busy_retry_ms })
            }
            Err(TrySubmitError::Submit(error)) => self.answered(Err(error)),
            Ok(output) => output,
        }
    }

    /// Says that everything up to `upto` is stored elsewhere: segments that hold nothing newer are
    /// reused or removed.
    ///
    /// # Errors
    /// [`JournalError::Closed`] after [`close`](Self::close).
    #[boxed]
    pub async fn release(&self, upto: Sequence) -> Result<(), JournalError> {
        self.answered(self.committer.submit(Item::Release(upto), 0).await)?;
        if !self.surplus.is_empty() {
            let surplus = self.surplus.clone();
            let disk = Arc::clone(&self.disk);
            // Without a runtime the files stay, and the next start finds them.
            let _ = self.executor.run(move || surplus.remove(&*disk)).await;
        }
        Ok(())
    }

    /// Frees the disk space of an idle journal. It does nothing unless all records are released and none came after
    /// `upto`.
    ///
    /// # Errors
    /// [`JournalError::Closed`] after [`close`](Self::close).
    #[boxed]
    pub async fn trim(&self, upto: Sequence) -> Result<(), JournalError> {
        self.answered(self.committer.submit(Item::Trim(upto), 0).await).map(drop)
    }

    /// Syncs the records that were answered before their sync, within the interval. It runs until the journal is closed
    /// or poisoned. [`Durability::Interval`] depends on this task.
    #[boxed]
    pub async fn keep_synced(&self) {
        let Durability::Interval(every) = self.durability else {
            return;
        };
        loop {
            self.sync_wanted.notified().await;
            sleep(every).await;
            let synced = self.answered(self.committer.submit(Item::Sync, 0).await);
            if synced.is_err() || self.poison.is_set() {
                return;
            }
        }
    }

    fn answered(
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

    /// Set when a write or sync has failed: no write is accepted until a restart.
    #[must_use]
    pub fn poison(&self) -> &Poison {
        &self.poison
    }

    /// Live figures.
    #[must_use]
    pub fn stats(&self) -> JournalStats {
        *self.stats.locked()
    }

    /// Commits what was submitted and stops; later appends fail with [`JournalError::Closed`].
    #[boxed]
    pub async fn close(&self) {
        self.committer.close().await;
    }
}

#[cfg(test)]
mod tests;
