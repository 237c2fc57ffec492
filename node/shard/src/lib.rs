//! The shard store keeps the rows of a Quorate node's shards, each in a log-structured merge tree (LSM tree) inside LMDB.
//! Programs use `quorate-node` instead of this crate, and only the settings and errors that it names are shown here.
//!
//! These words are used throughout the store, and also in settings and metrics:
//!
//! - A batch is *fresh* while it is synced in the journal but only in memory here, as in a memtable.
//! - A *fold* is the flush of that memtable: it writes the fresh batches of a shard to its file as a sorted *run*.
//! - A *merge* is a size-tiered compaction: it makes one run out of several.
//! - A *dense pass* is the final, full compaction of a shard whose time range is over. It writes a new, smaller file.
//! - A *purge* copies a shard into a new file without the values that deletions cover. Reads hide them until then.
//! - An *ingest* writes rows of another owner as a run, without the journal.
//! - A shard is *poisoned* if it takes no writes after a failed sync or because its files are damaged. It is *lacking*
//!   from a loss of data until repair has fetched everything again.
//!
//! | module | job |
//! |---|---|
//! | `store` | the state of each shard in memory, the open files, and recovery at the start |
//! | `format` | files and tables |
//! | `write` | admission of batches, folds and ingests |
//! | `deletions` | the deletions of a shard, and how far it is purged |
//! | `compact` | merges, dense passes, purges, and the threads that run them |
//! | `build` | builds a run, for `write` and `compact` |
//! | `read` | scans, selections, lists of names, and digests |
//! | `verify`, `damage` | find damage, and remove it so that repair can follow |
//! | `healing` | the share of the node that the repair of a lost copy is guaranteed |
//! | `image` | sends and receives the file of a finished shard |
//! | `retention` | deletes dropped shards |
//!
//! Formats: `docs/spec/shards.md`, section 17.
//!
//! Each read has a blocking form, and an asynchronous form with the suffixes `_begin` and `_page`:
//!
//! - `scan(shard, ScanFilter) -> Scan`, an iterator of `ScanItem`;
//! - `aggregate(shard, AggregateFilter) -> Aggregation`, an iterator of `AggregateItem`;
//! - `digest(shard, DigestFilter) -> Vec<BucketDigest>`;
//! - `verify(shard) -> VerifyReport`, and `verify_dir(path)` for a directory that no process has open.
//!
//! Invariants: every scan that begins after a batch was accepted sees the batch, until it is deleted or dropped.
//! `ShardStore::applied_through` never passes a record that is not in a committed run (or in quarantine), so the
//! journal may forget everything below it. An acknowledgement only waits for the batch to be pushed onto a queue in
//! memory.

use std::{
    collections::BTreeSet,
    hash::{BuildHasherDefault, DefaultHasher},
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering},
    },
};

use dashmap::DashMap;
use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_node_base::{
    disk_watch::{self, Call, DiskWatch},
    lmdb,
    losses::{self, Losses},
};
use quorate_protocol::{
    batch::EncodedBatch,
    boxed,
    cold::ColdSort,
    id::{Sequence, ShardId, Version},
};
use quorate_segment::{
    disk,
    executor::{self, Executor, Stopped},
};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

mod build;
mod compact;
mod config;
mod counters;
mod damage;
mod deletions;
mod error;
#[doc(hidden)]
pub mod fault;
mod format;
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod healing;
mod image;
mod read;
#[doc(hidden)]
pub mod retention;
#[cfg(test)]
#[path = "../../../tests/harness/small_disk.rs"]
#[allow(unreachable_pub, reason = "it is public where it comes from")]
mod small_disk;
#[cfg(test)]
#[path = "../../../protocol/tests/spec/mod.rs"]
mod spec;
mod store;
mod strays;
mod verify;
mod write;

use self::{
    compact::{reserve::Reserve, scheduler},
    counters::Counters,
    fault::Probe,
    healing::Share,
    read::{memory::ReadMemory, repair_worker::RepairThreads},
    store::{pool::OpenShards, slot::Slot},
    write::{fold, fresh::Budget, memory::FoldMemory, stall::Stalls},
};

#[doc(hidden)]
pub use self::{
    compact::convert::Conversion,
    counters::{ShardSize, Stats},
    deletions::{DeletionSource, ShardDeletions, Unpurged},
    error::{AdmitError, ScanError, ShardGone},
    format::directory::FORMAT,
    image::{ImageHome, Incoming},
    read::{
        access::Access,
        admission::{Class, Seat},
        aggregate::{AggregateFilter, AggregateItem, Aggregation},
        digest::{BucketDigest, DigestFilter, Digesting},
        evaluate::Selecting,
        filter::{ScanFilter, TagFilter, TagTest},
        first_pages::{FirstPage, FirstPages, Wanted},
        list::{Listing, name_cache::ListQuestion, union::UnionListing},
        memory::{Lease, condition_bytes},
        repair_scan::RepairScan,
        scan::{BUNDLES_MINOR, Scan, ScanItem, SeriesParts, SeriesRows},
        time_range::Progress,
        time_slice::TimeSlice,
    },
    store::limits::further_shard_files,
    verify::{
        MAX_PROBLEMS, Problem, ProblemKind, Verification, VerifyReport,
        background::{Checkpoint, Pass, ShardCheck},
        verify_dir,
    },
    write::{cardinality::LookupError, fresh::Admission, ingest::MAX_INGEST_BYTES},
};
pub use self::{
    config::Config,
    error::{EnvError, ShardError},
};

/// Unused. It stays for `quorate_node::config::TABLES`, which a release has.
#[doc(hidden)]
pub const CONFIG_SOURCE: &str = include_str!("config.rs");

/// The shards of a node. Clones share the same store.
#[derive(Clone)]
#[doc(hidden)]
pub struct ShardStore {
    inner: Arc<Inner>,
}

/// The state that all parts of the store share.
struct Inner {
    config: Config,
    executor: Executor,
    disk: DiskWatch,
    probe: Arc<dyn Probe>,
    open: OpenShards,
    slots: Slots,
    /// The live slots, sorted by id. The list is cached so that the scheduler does not sort all shards each time it
    /// looks for work. Each change of `slots` clears it.
    in_order: Mutex<Option<Arc<[Arc<Slot>]>>>,
    budget: Arc<Budget>,
    reads: OnceLock<ReadMemory>,
    fold_memory: FoldMemory,
    /// Limits the verifications that work at once.
    verifications: Arc<Semaphore>,
    stalls: Stalls,
    repair_threads: RepairThreads,
    share: Share,
    counters: Counters,
    reserve: OnceLock<Reserve>,
    deletion_source: OnceLock<DeletionSource>,
    /// Data that could not be read or was put into quarantine, until it has a repair mark.
    losses: Losses,
    /// Counts how often a shard has lost data since the store was opened.
    lost: watch::Sender<u64>,
    /// Notified when damaged files or blocks were found.
    damage_found: Notify,
    /// Damaged directories that were moved away.
    aside: Mutex<Vec<(ShardId, PathBuf)>>,
    /// Shards whose dense pass has ended, until [`ShardStore::take_finished`] takes them.
    finished: Mutex<BTreeSet<ShardId>>,
    /// The last journal record that was offered to a shard.
    accepted: AtomicU64,
    highest_version: AtomicU64,
    /// The format that new runs get.
    format: AtomicU32,
    /// The most cells of a new block. Only tests lower it.
    most_cells: AtomicUsize,
    oversized: damage::oversized::Findings,
    /// The last journal record that any shard had folded when the store was opened.
    found_applied: Sequence,
    released: watch::Sender<Sequence>,
    work_wanted: Notify,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

/// The entry of a shard in [`Slots`].
enum SlotEntry {
    /// The shard takes batches.
    Live(Arc<Slot>),
    /// The shard was dropped since the store was opened, so late records for it are refused.
    Dropped,
}

/// Shards by id. The hasher is fixed, so that simulations with the same seed behave the same.
type Slots = DashMap<ShardId, SlotEntry, BuildHasherDefault<DefaultHasher>>;

impl ShardStore {
    /// The number of poisoned shards, and the error of the one with the lowest id.
    pub fn stopped(&self) -> Option<(usize, ShardError)> {
        let slots = self.inner.slots_snapshot();
        let mut stopped: Vec<&Arc<Slot>> =
            slots.iter().filter(|slot| slot.poisoned().is_some()).collect();
        stopped.cold_sort_by_key(|slot| slot.id);
        Some((stopped.len(), stopped.first()?.poisoned()?))
    }

    /// The damaged or missing data that the store has found. The node turns these losses into repair marks.
    pub fn losses(&self) -> &Losses {
        &self.inner.losses
    }

    /// Starts the background tasks for folds and compaction on the current runtime. They run until [`Self::close`].
    pub fn start(&self) {
        let inner = &self.inner;
        scheduler::start(inner);
        inner.tasks.spawn(store::idle::close_unused(Arc::clone(inner)).boxed());
    }

    /// Stops the background tasks and closes all shards. Fresh batches are not folded, because the journal has them.
    /// Scans that are still open fail with [`ShardError::Closed`].
    #[boxed]
    pub async fn close(&self) {
        self.inner.cancel.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        self.inner.repair_threads.end_idle().await;
        let inner = Arc::clone(&self.inner);
        // Closing waits for running reads, each of which takes some milliseconds.
        if self.inner.executor.run(move || inner.open.close()).await.is_err() {
            tracing::warn!("the runtime ended before all shards were closed");
        }
    }

    /// Reserves memory for a batch of `bytes` before it is journaled. Keep the result until the batch is accepted.
    ///
    /// # Errors
    /// There is no memory now, or the shard takes no writes.
    pub fn admit(&self, shard: ShardId, bytes: u64) -> Result<Admission, AdmitError> {
        self.admit_up_to(shard, bytes, 100)
    }

    /// Like [`Self::admit`], for a hint. Hints leave memory for live writes; see [`Config::hint_fresh_percent`].
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub fn admit_hint(&self, shard: ShardId, bytes: u64) -> Result<Admission, AdmitError> {
        self.admit_up_to(shard, bytes, self.inner.config.hint_fresh_percent)
    }

    fn admit_up_to(
        &self,
        shard: ShardId,
        bytes: u64,
        percent: u64,
    ) -> Result<Admission, AdmitError> {
        self.takes_writes(shard, bytes)?;
        self.inner.budget.admit(bytes, percent).ok_or_else(|| {
            self.inner.work_wanted.notify_one();
            self.inner.no_room(bytes)
        })
    }

    fn takes_writes(&self, shard: ShardId, bytes: u64) -> Result<(), AdmitError> {
        if self.inner.is_dropped(shard) {
            return Err(AdmitError::Gone(shard));
        }
        if let Some(slot) = self.inner.slot(shard) {
            if slot.poisoned().is_some() {
                return Err(AdmitError::Poisoned(shard));
            }
            if slot.is_unread() {
                let retry_after_ms = self.inner.config.busy_retry_ms;
                return Err(AdmitError::Unread { shard, retry_after_ms });
            }
        }
        self.inner.check_stall(shard, bytes)
    }

    /// Accepts a batch that is durable in the journal. The journal's sink calls this in the order of sequences, after
    /// the sync and before the acknowledgement. Recovery calls it for every record in the journal. Records that are
    /// already folded are skipped.
    ///
    /// # Errors
    /// The shard was dropped; the record may be forgotten.
    pub fn accept(
        &self,
        shard: ShardId,
        sequence: Sequence,
        batch: EncodedBatch,
    ) -> Result<(), ShardGone> {
        let inner = &self.inner;
        let version = batch.header().part.version;
        let slot = inner.slot_or_new(shard);
        let pushed = slot.as_ref().and_then(|slot| {
            let mut fresh = slot.fresh();
            let was_little = fresh.paused_since(&inner.config).is_none();
            let is_pushed = fresh.push(sequence, batch);
            // From then on, the scheduler watches for a pause of the writes.
            let has_become_much = was_little && fresh.paused_since(&inner.config).is_some();
            is_pushed.then(|| has_become_much || fresh.bytes() >= inner.config.fold_bytes)
        });
        // This must follow the push, because `applied_through` assumes that all records up to `accepted` were pushed.
        inner.accepted.fetch_max(sequence.0, Ordering::Release);
        let Some(may_fold) = pushed else {
            return Err(ShardGone(shard));
        };
        inner.highest_version.fetch_max(version.0, Ordering::Relaxed);
        if may_fold || inner.budget.used() > inner.budget.limit() / 2 {
            inner.work_wanted.notify_one();
        }
        Ok(())
    }

    /// The highest sequence such that every accepted record up to it is folded, is in quarantine, or belongs to a
    /// dropped shard. The journal may release these records.
    #[must_use]
    pub fn applied_through(&self) -> Sequence {
        self.inner.applied_through()
    }

    /// A channel that follows [`Self::applied_through`].
    #[must_use]
    pub fn released(&self) -> watch::Receiver<Sequence> {
        self.inner.released.subscribe()
    }

    /// The last record that any shard had folded when the store was opened. A journal that has lost its files must not
    /// reuse such a sequence, because the shard would skip the record. A shard that could not be read at the start is
    /// not counted; it lowers its own position before it takes a write.
    #[must_use]
    pub fn found_applied(&self) -> Sequence {
        self.inner.found_applied
    }

    /// The highest version of any row that this store has ever accepted. It covers earlier runs of the node once the
    /// journal has been replayed and every shard has been read.
    #[must_use]
    pub fn highest_version(&self) -> Version {
        Version(self.inner.highest_version.load(Ordering::Relaxed))
    }

    /// Folds all fresh batches of the shard.
    ///
    /// # Errors
    /// A batch could not be made durable in a run; it stays fresh.
    #[boxed]
    pub async fn flush(&self, shard: ShardId) -> Result<(), ShardError> {
        self.repeat(shard, Inner::fold).await
    }

    /// Merges runs of the shard until no size tier has enough of them. It first waits for a running compaction.
    ///
    /// # Errors
    /// A merge failed; the old runs are still live.
    #[boxed]
    pub async fn settle(&self, shard: ShardId) -> Result<(), ShardError> {
        self.repeat(shard, Inner::merge_now).await
    }

    /// Repeats a step on a shard until the step returns false.
    async fn repeat(
        &self,
        shard: ShardId,
        step: fn(&Inner, &Slot) -> Result<bool, ShardError>,
    ) -> Result<(), ShardError> {
        let inner = Arc::clone(&self.inner);
        let Some(slot) = inner.slot(shard) else { return Ok(()) };
        let work = move || {
            while step(&inner, &slot)? {}
            Ok(())
        };
        self.inner.executor.run(work).await?
    }

    /// Forgets a shard and deletes its directory. Records and reads that come later are refused.
    ///
    /// # Errors
    /// The directory could not be removed. The store tries again when it is next opened.
    #[boxed]
    pub async fn drop_shard(&self, shard: ShardId) -> Result<(), ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.drop_shard(shard)).await?
    }

    /// The shards that have data here, ascending.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardId> {
        let slots = self.inner.slots_snapshot();
        slots.iter().filter(|slot| !slot.is_vacant()).map(|slot| slot.id).collect()
    }

    /// The shards whose files are damaged or unreadable. This node neither reads nor writes them.
    #[must_use]
    pub fn unreadable(&self) -> Vec<ShardId> {
        self.inner.open.unreadable()
    }

    /// The size of each shard, ascending by id.
    #[must_use]
    pub fn sizes(&self) -> Vec<ShardSize> {
        let slots = self.inner.slots_snapshot();
        let size = |slot: &Arc<Slot>| {
            let stored = slot.stored();
            ShardSize {
                shard: slot.id,
                series: stored.series,
                runs: stored.runs,
                bytes: stored.bytes,
                fresh_bytes: slot.fresh().bytes(),
                damaged: stored.damaged,
                poisoned: slot.poisoned().is_some(),
            }
        };
        slots.iter().filter(|slot| !slot.is_vacant()).map(size).collect()
    }

    /// Returns a sequence, and all batches of the shard after that sequence in order. These are its fresh batches.
    #[must_use]
    pub fn unfolded(&self, shard: ShardId) -> (Sequence, Vec<(Sequence, EncodedBatch)>) {
        let Some(slot) = self.inner.slot(shard) else {
            return (Sequence(0), Vec::new());
        };
        // If the shard could not be read, it is unknown which records it has folded.
        if slot.is_unread() {
            return (self.inner.accepted(), Vec::new());
        }
        let (applied, entries) = {
            let fresh = slot.fresh();
            (fresh.applied(), fresh.behind(Sequence(0)))
        };
        let kept = entries.iter().map(|entry| (entry.sequence, entry.batch.clone()));
        (applied, kept.collect())
    }

    /// The counters of the store.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let slots = self.inner.slots_snapshot();
        Stats {
            shards: slots.len(),
            open: self.inner.open.len(),
            poisoned: slots.iter().filter(|slot| slot.poisoned().is_some()).count(),
            unread: slots.iter().filter(|slot| slot.is_unread()).count(),
            fresh_bytes: self.inner.budget.used(),
            quarantined_batches: self.inner.counters.quarantined_batches(),
            bad_blocks: self.inner.counters.bad_blocks(),
        }
    }
}

impl Inner {
    /// Runs the blocking work of a read under the watch of the disk.
    async fn run_read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.disk.read(self.executor, work).await
    }

    fn slot(&self, shard: ShardId) -> Option<Arc<Slot>> {
        match self.slots.get(&shard).as_deref() {
            Some(SlotEntry::Live(slot)) => Some(Arc::clone(slot)),
            Some(SlotEntry::Dropped) | None => None,
        }
    }

    fn is_dropped(&self, shard: ShardId) -> bool {
        matches!(self.slots.get(&shard).as_deref(), Some(SlotEntry::Dropped))
    }

    /// The shard's slot; `None` if it was dropped.
    fn slot_or_new(&self, shard: ShardId) -> Option<Arc<Slot>> {
        if let Some(slot) = self.slot(shard) {
            return Some(slot);
        }
        let new = || Slot::new(shard, Arc::clone(&self.budget));
        let known = self.slots.entry(shard).or_insert_with(|| SlotEntry::Live(Arc::new(new())));
        let slot = match &*known {
            SlotEntry::Live(slot) => Some(Arc::clone(slot)),
            SlotEntry::Dropped => None,
        };
        drop(known);
        self.discard_sorted_slots();
        slot
    }

    /// Must follow each change of `slots`, so that a list that was sorted during the change is discarded too.
    fn discard_sorted_slots(&self) {
        *self.in_order.locked() = None;
    }

    fn slots_snapshot(&self) -> Arc<[Arc<Slot>]> {
        let mut in_order = self.in_order.locked();
        Arc::clone(in_order.get_or_insert_with(|| self.sorted().into()))
    }

    fn sorted(&self) -> Vec<Arc<Slot>> {
        let live = self.slots.iter().filter_map(|known| match &*known {
            SlotEntry::Live(slot) => Some(Arc::clone(slot)),
            SlotEntry::Dropped => None,
        });
        let mut live: Vec<_> = live.collect();
        live.cold_sort_by_key(|slot| slot.id);
        live
    }

    fn accepted(&self) -> Sequence {
        Sequence(self.accepted.load(Ordering::Acquire))
    }

    fn applied_through(&self) -> Sequence {
        // Read `accepted` before the shards, so that a record that is accepted in between does not count as folded.
        let accepted = self.accepted();
        let slots = self.slots_snapshot();
        let waiting = slots.iter().filter_map(|slot| slot.fresh().first()).min();
        match waiting {
            Some(first) => accepted.min(Sequence(first.0.saturating_sub(1))),
            None => accepted,
        }
    }

    fn publish_released(&self) {
        let through = self.applied_through();
        self.released.send_if_modified(|released| {
            let grown = through > *released;
            *released = through.max(*released);
            grown
        });
    }

    fn fold(&self, slot: &Slot) -> Result<bool, ShardError> {
        let _running = self.disk.begin(Call::Bulk);
        self.stalls.watch(slot.id, || self.try_fold(slot))
    }

    fn try_fold(&self, slot: &Slot) -> Result<bool, ShardError> {
        if self.recover_unread(slot)? {
            self.publish_released();
            return Ok(true);
        }
        let folded = fold::fold(self, slot)?;
        if folded {
            self.publish_released();
            // A failed sample proves nothing, and pruning itself reports what is wrong with the run.
            let _ = compact::prune::look_for_overwrites(self, slot);
            self.note_run(slot)?;
        }
        Ok(folded)
    }

    fn drop_shard(&self, shard: ShardId) -> Result<(), ShardError> {
        let known = self.slots.insert(shard, SlotEntry::Dropped);
        self.discard_sorted_slots();
        if let Some(SlotEntry::Live(slot)) = known {
            slot.fresh().drop_all();
            // Wait for a running fold, and release the lock at once. Later folds find the shard gone, and a merge that
            // has the shard pinned may need the lock before it can end.
            drop(slot.lock_writes_unchecked());
        }
        self.open.remove(shard)?;
        self.delete_moved_directories(shard)?;
        self.publish_released();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
