//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The shard store keeps the rows of a Quorate node's shards, each in a log-structured merge tree
//! (LSM tree) inside LMDB. Programs use `quorate-node` instead of this crate, so only the settings
//! and errors that `quorate-node` exposes are documented here.
//!
//! These words are used throughout the store, and also in settings and metrics:
//!
//! - A batch is *fresh* while it is durable in the journal but the store holds it only in memory,
//!   as in a memtable.
//! - A *fold* is the flush of that memtable: it writes the fresh batches of a shard to its file as
//!   a sorted *run*.
//! - A *merge* is a size-tiered compaction: it makes one run out of several.
//! - A *dense pass* is the final, full compaction of a shard whose time range is over. It writes a
//!   new, smaller file.
//! - A *purge* copies a shard into a new file without the values that deletions cover. Reads hide
//!   them until then.
//! - An *ingest* writes rows that were fetched from another owner (replica) of the shard as a run,
//!   bypassing the journal.
//! - A shard is *poisoned* if it takes no writes after a failed sync or because its files are
//!   damaged. After it has lost data, it is *lacking* until repair has fetched everything again.
//!
//! A module uses only those that come after it here, and `layers.rs` tests that.
//!
//! | module | job |
//! |---|---|
//! | `recovery` | opens the store, and recovers each shard |
//! | `idle` | closes unused shards |
//! | `image` | sends and receives the file of a finished shard |
//! | `delete_copy`, `retention`, `strays` | delete a moved copy, dropped shards, and rows after a shard's end |
//! | `damage` | removes corrupt data, so that repair can fetch it again |
//! | `compact` | merges, dense passes, purges, and the threads that run them |
//! | `verify` | finds corrupt data |
//! | `read` | scans, selections, lists of names, and digests |
//! | `write` | folds and ingests |
//! | `build` | builds a run, for `write` and `compact` |
//! | `healing` | guarantees the repair of a lost copy a share of the node's time |
//! | `store` | the state and health of each shard in memory, and the open files |
//! | `memtable` | the fresh batches, their budget and their index |
//! | `check` | the checks of a shard's file |
//! | `deletions` | the deletions of a shard, and how far it is purged |
//! | `request` | what a read wants, and how long it may work |
//! | `format` | files and tables |
//!
//! Formats: `docs/spec/shards.md`, section 17.
//!
//! Each read has a blocking form, and an asynchronous form with the suffixes `_begin` and `_page`:
//!
//! - `scan(shard, ScanFilter) -> Scan`, an iterator of `ScanItem`;
//! - `digest(shard, DigestFilter) -> Vec<BucketDigest>`;
//! - `verify(shard) -> VerifyReport`, and `verify_dir(path)` for a directory that no process has
//!   open.
//!
//! Invariants:
//!
//! - Every scan that begins after a batch was accepted sees the batch, until its values are deleted
//!   or its shard is dropped.
//! - `ShardStore::applied_through` advances only over journal records that are in a committed run
//!   or in quarantine. The journal may therefore delete all records up to that sequence number.
//! - The store delays the acknowledgement of a batch only while it pushes the batch onto a queue in
//!   memory.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    hash::{BuildHasherDefault, DefaultHasher},
    path::PathBuf,
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use dashmap::DashMap;
use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_node_disk::{
    disk_watch::{self, Call, DiskWatch},
    lmdb,
    losses::{self, Losses},
};
use quorate_protocol::{
    batch::EncodedBatch,
    boxed,
    id::{Sequence, ShardId, Version},
};
use quorate_segment::{
    disk,
    executor::{self, Executor, Stopped},
};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

mod build;
mod check;
mod compact;
mod config;
mod counters;
mod damage;
mod delete_copy;
mod deletions;
mod error;
#[doc(hidden)]
pub mod fault;
mod format;
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod healing;
mod idle;
mod image;
#[cfg(test)]
mod layers;
mod memtable;
mod read;
mod recovery;
mod request;
#[doc(hidden)]
pub mod retention;
mod store;
mod strays;
mod verify;
mod write;

use self::{
    compact::{reserve::DiskReserve, scheduler},
    counters::StoreCounters,
    fault::Probe,
    healing::HealingTimeShare,
    memtable::{MemtableBudget, share},
    read::{memory::ReadMemory, repair_worker::RepairThreads},
    store::{page_cache::PageCacheEstimate, pool::OpenShards, slot::ShardStateSlot},
    write::{fold, memory::FoldMemory, stall::FoldStalls},
};

#[doc(hidden)]
pub use self::{
    check::report::{MAX_PROBLEMS, Problem, ProblemKind, VerifyReport},
    config::MAX_INGEST_BYTES,
    counters::{ShardSize, Stats},
    deletions::{DeletionSource, ShardDeletions, Unpurged},
    error::{AdmitError, ScanError, ShardGone},
    format::directory::FORMAT,
    image::{ImageHome, Incoming},
    memtable::Admission,
    read::{
        access::Access,
        admission::{Class, Seat},
        digest::{BucketDigest, DigestFilter, Digesting},
        evaluate::Selecting,
        first_pages::{FirstPage, FirstPages, Wanted},
        list::{Listing, name_cache::ListQuestion, union::UnionListing},
        memory::{Lease, condition_bytes},
        repair_scan::RepairScan,
        scan::{Scan, ScanItem, SeriesParts},
        time_range::Progress,
    },
    request::{
        SeriesRows,
        filter::{ScanFilter, TagFilter, TagTest},
        time_slice::TimeSlice,
    },
    store::limits::further_shard_files,
    verify::{
        Verification,
        background::{Checkpoint, Pass, ShardCheck},
        verify_dir,
    },
    write::cardinality::LookupError,
};
pub use self::{
    config::Config,
    error::{EnvError, ShardError},
};

/// The storage engine for all shards of a node. Clones share the same store.
#[derive(Clone)]
#[doc(hidden)]
pub struct ShardStore {
    inner: Arc<StoreState>,
}

/// The state that all modules of the store share.
struct StoreState {
    config: Config,
    executor: Executor,
    disk: DiskWatch,
    /// The hook through which tests inject faults.
    probe: Arc<dyn Probe>,
    /// The pool of shards whose files are open.
    open: OpenShards,
    /// The in-memory state (slot) of every shard, whether or not its files are open.
    slots: SlotsByShard,
    /// The entries of `slots` for the shards that were not dropped, sorted by id. The list is
    /// cached so that the scheduler does not sort all shards each time it looks for work. Each
    /// change of `slots` clears the cache.
    sorted_slots: Mutex<Option<Arc<[Arc<ShardStateSlot>]>>>,
    /// The memory budget for the fresh batches of all shards.
    budget: Arc<MemtableBudget>,
    read_memory: OnceLock<ReadMemory>,
    page_cache: Mutex<Option<PageCacheEstimate>>,
    fold_memory: FoldMemory,
    /// Limits the number of concurrent verifications.
    verification_permits: Arc<Semaphore>,
    /// The shards whose folds fail or hang.
    stalls: FoldStalls,
    repair_threads: RepairThreads,
    /// Tracks the share of time that is guaranteed to the repair of lost copies.
    healing_share: HealingTimeShare,
    counters: StoreCounters,
    /// Preallocated disk space that lets a purge empty a shard while the disk is full.
    reserve: OnceLock<DiskReserve>,
    deletion_source: OnceLock<DeletionSource>,
    /// The unreadable or quarantined data for which the node has not scheduled a repair yet.
    losses: Losses,
    /// The number of times that any shard has lost data since the store was opened.
    loss_count: watch::Sender<u64>,
    /// Notified when damaged files or blocks were found.
    damage_found: Notify,
    /// The directories of damaged shards that were moved aside and kept for the operator.
    damaged_directories: Mutex<Vec<(ShardId, PathBuf)>>,
    /// The shards whose dense pass has completed since the last call of
    /// [`ShardStore::take_finished`].
    finished_shards: Mutex<BTreeSet<ShardId>>,
    /// The sequence number of the last journal record that was passed to [`ShardStore::accept`].
    accepted: AtomicU64,
    highest_version: AtomicU64,
    /// Whether new runs have format 1, so that tests can make the files of earlier releases.
    #[cfg(test)]
    writes_format_1: AtomicBool,
    /// The maximum number of cells in a new block. Only tests lower it.
    max_block_cells: AtomicUsize,
    /// Tracks the blocks that were found to have too many cells, so that the node can act on them.
    /// Release 0.1.5 wrote such blocks.
    oversized: compact::oversized::OversizedFindings,
    /// The highest sequence number that any shard had folded when the store was opened.
    found_applied: Sequence,
    /// Publishes the sequence number up to which the journal may delete its records.
    released: watch::Sender<Sequence>,
    /// Wakes the scheduler of folds and compactions.
    work_wanted: Notify,
    /// Whether the merges of any shard are behind, as of the scheduler's last search for a job.
    has_merge_backlog: AtomicBool,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

/// The entry of a shard in [`SlotsByShard`].
enum SlotEntry {
    /// The shard exists, and this is its state in memory.
    Live(Arc<ShardStateSlot>),
    /// The shard was dropped since the store was opened, so late records for it are refused.
    Dropped,
}

/// The in-memory state of each shard, by id. The hasher is fixed, so that simulations with the same
/// seed behave the same.
type SlotsByShard = DashMap<ShardId, SlotEntry, BuildHasherDefault<DefaultHasher>>;

impl ShardStore {
    /// Returns the number of poisoned shards, which take no writes after a failed sync or damage.
    /// Also returns the error of the poisoned shard with the lowest id.
    pub fn stopped(&self) -> Option<(usize, ShardError)> {
        let slots = self.inner.slots_snapshot();
        let mut stopped: Vec<&Arc<ShardStateSlot>> =
            slots.iter().filter(|slot| slot.health.poisoned().is_some()).collect();
        stopped.sort_by_key(|slot| slot.id);
        Some((stopped.len(), stopped.first()?.health.poisoned()?))
    }

    /// The damaged or missing data that the store has found. The node schedules a repair for each
    /// of these losses.
    pub fn losses(&self) -> &Losses {
        &self.inner.losses
    }

    /// Starts the background tasks for folds and compaction on the current runtime. They run until
    /// [`Self::close`].
    pub fn start(&self) {
        let inner = &self.inner;
        scheduler::start(inner);
        inner.tasks.spawn(idle::close_unused(Arc::clone(inner)).boxed());
    }

    /// Stops the background tasks and closes all shards. Fresh batches are not folded, because the
    /// journal has them. Scans that are still open fail with [`ShardError::Closed`].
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

    /// Reserves memory for a batch of `bytes` before it is journaled. Keep the returned reservation
    /// until [`Self::accept`] has taken the batch.
    ///
    /// # Errors
    /// Fails if the memory for fresh batches is used up, or if the shard does not accept writes.
    pub fn admit(&self, shard: ShardId, bytes: u64) -> Result<Admission, AdmitError> {
        self.admit_up_to(shard, bytes, 100)
    }

    /// Like [`Self::admit`] for a live write, which waits in a queue while folds fall behind; see
    /// [`slow_fresh_percent`](Config::slow_fresh_percent).
    ///
    /// # Errors
    /// No memory became free within [`fresh_wait_ms`](Config::fresh_wait_ms), or the shard
    /// takes no writes.
    pub async fn admit_live(&self, shard: ShardId, bytes: u64) -> Result<Admission, AdmitError> {
        let inner = &self.inner;
        self.check_writable(shard, bytes)?;
        let slow = share(inner.budget.limit(), inner.config.slow_fresh_percent);
        let wait = Duration::from_millis(inner.config.fresh_wait_ms);
        let mut admission = pin!(inner.budget.throttle().admit(&inner.budget, bytes, slow));
        // A batch that is large compared with the budget may have to wait while no fold is due.
        let admission = poll_fn(|cx| {
            let polled = admission.as_mut().poll(cx);
            if polled.is_pending() && inner.budget.is_short() {
                inner.work_wanted.notify_one();
            }
            polled
        });
        match timeout(wait, admission).await {
            Ok(admitted) => {
                // The shard may have stopped taking writes during the wait.
                self.check_writable(shard, bytes)?;
                Ok(admitted)
            }
            // After the timeout, the write may still take free memory out of turn.
            Err(_) => self.admit(shard, bytes),
        }
    }

    /// Reserves memory for a batch that hinted handoff delivers, and returns the reservation as
    /// [`Self::admit`] does. Hints may use only a part of the memory, so that live writes have the
    /// rest. See [`Config::hint_fresh_percent`].
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub fn admit_hint(&self, shard: ShardId, bytes: u64) -> Result<Admission, AdmitError> {
        self.admit_up_to(shard, bytes, self.inner.config.hint_fresh_percent)
    }

    /// Reserves `bytes` for a batch, within `percent` of the memory budget for fresh batches.
    fn admit_up_to(
        &self,
        shard: ShardId,
        bytes: u64,
        percent: u64,
    ) -> Result<Admission, AdmitError> {
        self.check_writable(shard, bytes)?;
        self.inner.budget.admit(bytes, percent).ok_or_else(|| {
            self.inner.work_wanted.notify_one();
            self.inner.out_of_memory_error(bytes)
        })
    }

    /// Refuses a write if the shard is dropped, poisoned or not recovered yet, or if its folds are
    /// stalled while memory is short.
    fn check_writable(&self, shard: ShardId, bytes: u64) -> Result<(), AdmitError> {
        if self.inner.is_dropped(shard) {
            return Err(AdmitError::Gone(shard));
        }
        if let Some(slot) = self.inner.slot(shard) {
            if slot.health.poisoned().is_some() {
                return Err(AdmitError::Poisoned(shard));
            }
            if slot.health.is_unread() {
                let retry_after_ms = self.inner.config.busy_retry_ms;
                return Err(AdmitError::Unread { shard, retry_after_ms });
            }
        }
        self.inner.check_stall(shard, bytes)
    }

    /// Accepts a batch that is durable in the journal. The journal's sink calls this in the order
    /// of sequences, after the sync and before the acknowledgement. Recovery calls it for every
    /// record in the journal. Records that are already folded are skipped.
    ///
    /// # Errors
    /// Fails if the shard was dropped. The caller may then discard the record.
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
            let was_too_small = !fresh.is_worth_a_fold(&inner.config);
            let is_pushed = fresh.push(sequence, batch, &inner.config);
            // A shard with enough fresh data is folded when its writes pause. So once it has that
            // much, the scheduler must wake up to watch for the pause.
            let became_worth_folding = was_too_small && fresh.is_worth_a_fold(&inner.config);
            is_pushed.then(|| became_worth_folding || fresh.bytes() >= inner.config.fold_bytes)
        });
        // This must follow the push, because `applied_through` assumes that all records up to
        // `accepted` were pushed.
        inner.accepted.fetch_max(sequence.0, Ordering::Release);
        let Some(wake_scheduler) = pushed else {
            return Err(ShardGone(shard));
        };
        inner.highest_version.fetch_max(version.0, Ordering::Relaxed);
        if wake_scheduler || inner.budget.used() > inner.budget.limit() / 2 {
            inner.work_wanted.notify_one();
        }
        Ok(())
    }

    /// Returns the journal sequence number up to which the journal may delete its records. Every
    /// accepted record up to this number is folded, is in quarantine, or belongs to a dropped
    /// shard.
    #[must_use]
    pub fn applied_through(&self) -> Sequence {
        self.inner.applied_through()
    }

    /// A watch channel that receives each new value of [`Self::applied_through`].
    #[must_use]
    pub fn released(&self) -> watch::Receiver<Sequence> {
        self.inner.released.subscribe()
    }

    /// The highest journal sequence number that any shard had folded when the store was opened. A
    /// journal that has lost its files must number its new records above this. Otherwise a shard
    /// would take a new record for one that it has already folded, and skip it.
    ///
    /// Shards that could not be read at the start are not included. To make up for that, such a
    /// shard lowers its own number of the last folded record before it accepts a write.
    #[must_use]
    pub fn found_applied(&self) -> Sequence {
        self.inner.found_applied
    }

    /// The highest version of any row that this store has ever accepted. It includes the rows from
    /// before the last restart once the journal has been replayed and every shard has been read.
    #[must_use]
    pub fn highest_version(&self) -> Version {
        Version(self.inner.highest_version.load(Ordering::Relaxed))
    }

    /// Folds all fresh batches of the shard.
    ///
    /// # Errors
    /// Fails if a batch could not be written to a run. The batch then stays in memory.
    #[boxed]
    pub async fn flush(&self, shard: ShardId) -> Result<(), ShardError> {
        self.repeat_step(shard, StoreState::fold).await
    }

    /// Merges runs of the shard until no size tier (a class of runs of similar size) has enough
    /// runs for another merge. It first waits for any running compaction to end.
    ///
    /// # Errors
    /// Fails if a merge fails. The runs that were to be merged then stay in use.
    #[boxed]
    pub async fn settle(&self, shard: ShardId) -> Result<(), ShardError> {
        self.repeat_step(shard, StoreState::merge_now).await
    }

    /// Runs `step` on the shard repeatedly, on the blocking executor, until it returns false.
    async fn repeat_step(
        &self,
        shard: ShardId,
        step: fn(&StoreState, &ShardStateSlot) -> Result<bool, ShardError>,
    ) -> Result<(), ShardError> {
        let inner = Arc::clone(&self.inner);
        let Some(slot) = inner.slot(shard) else { return Ok(()) };
        let work = move || {
            while step(&inner, &slot)? {}
            Ok(())
        };
        self.inner.executor.run(work).await?
    }

    /// Removes a shard from the store and deletes its directory. Records and reads that come later
    /// are refused.
    ///
    /// # Errors
    /// Fails if the directory could not be removed. The store tries again when it is next opened.
    #[boxed]
    pub async fn drop_shard(&self, shard: ShardId) -> Result<(), ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.drop_shard(shard)).await?
    }

    /// The shards that have data on this node, in ascending order of id.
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
        let size = |slot: &Arc<ShardStateSlot>| {
            let stored = slot.stored();
            ShardSize {
                shard: slot.id,
                series: stored.series,
                runs: stored.runs,
                bytes: stored.bytes,
                fresh_bytes: slot.fresh().bytes(),
                damaged: stored.damaged,
                poisoned: slot.health.poisoned().is_some(),
            }
        };
        slots.iter().filter(|slot| !slot.is_vacant()).map(size).collect()
    }

    /// Returns the sequence number of the last journal record that the shard has folded, and the
    /// later batches, which are still in memory, in order.
    #[must_use]
    pub fn unfolded(&self, shard: ShardId) -> (Sequence, Vec<(Sequence, EncodedBatch)>) {
        let Some(slot) = self.inner.slot(shard) else {
            return (Sequence(0), Vec::new());
        };
        // If the shard could not be read, it is unknown which records it has folded.
        if slot.health.is_unread() {
            return (self.inner.accepted(), Vec::new());
        }
        let (applied, entries) = {
            let fresh = slot.fresh();
            (fresh.applied(), fresh.behind(Sequence(0)))
        };
        let batches = entries.iter().map(|entry| (entry.sequence, entry.batch.clone()));
        (applied, batches.collect())
    }

    /// The current statistics of the store.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let slots = self.inner.slots_snapshot();
        Stats {
            shards: slots.len(),
            open: self.inner.open.len(),
            poisoned: slots.iter().filter(|slot| slot.health.poisoned().is_some()).count(),
            unread: slots.iter().filter(|slot| slot.health.is_unread()).count(),
            fresh_bytes: self.inner.budget.used(),
            quarantined_batches: self.inner.counters.quarantined_batches(),
            bad_blocks: self.inner.counters.bad_blocks(),
        }
    }
}

impl StoreState {
    /// The format of new runs.
    #[cfg_attr(not(test), allow(clippy::unused_self, reason = "only tests have a choice"))]
    fn new_format(&self) -> u32 {
        #[cfg(test)]
        if self.writes_format_1.load(Ordering::Relaxed) {
            return 1;
        }
        FORMAT
    }

    /// Runs the blocking work of a read while the disk watchdog times it.
    async fn run_read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.disk.read(self.executor, work).await
    }

    fn slot(&self, shard: ShardId) -> Option<Arc<ShardStateSlot>> {
        match self.slots.get(&shard).as_deref() {
            Some(SlotEntry::Live(slot)) => Some(Arc::clone(slot)),
            Some(SlotEntry::Dropped) | None => None,
        }
    }

    fn is_dropped(&self, shard: ShardId) -> bool {
        matches!(self.slots.get(&shard).as_deref(), Some(SlotEntry::Dropped))
    }

    /// Returns the shard's slot, and creates it if the shard is new. Returns `None` if the shard
    /// was dropped.
    fn slot_or_new(&self, shard: ShardId) -> Option<Arc<ShardStateSlot>> {
        if let Some(slot) = self.slot(shard) {
            return Some(slot);
        }
        let new_slot = || ShardStateSlot::new(shard, Arc::clone(&self.budget));
        let entry =
            self.slots.entry(shard).or_insert_with(|| SlotEntry::Live(Arc::new(new_slot())));
        let slot = match &*entry {
            SlotEntry::Live(slot) => Some(Arc::clone(slot)),
            SlotEntry::Dropped => None,
        };
        drop(entry);
        self.discard_sorted_slots();
        slot
    }

    /// Clears the cached list of slots. Call this after each change of `slots`, not before, so that
    /// a list that was built during the change is cleared too.
    fn discard_sorted_slots(&self) {
        *self.sorted_slots.locked() = None;
    }

    fn slots_snapshot(&self) -> Arc<[Arc<ShardStateSlot>]> {
        let mut sorted_slots = self.sorted_slots.locked();
        Arc::clone(sorted_slots.get_or_insert_with(|| self.collect_sorted_slots().into()))
    }

    fn collect_sorted_slots(&self) -> Vec<Arc<ShardStateSlot>> {
        let live = self.slots.iter().filter_map(|entry| match &*entry {
            SlotEntry::Live(slot) => Some(Arc::clone(slot)),
            SlotEntry::Dropped => None,
        });
        let mut live: Vec<_> = live.collect();
        live.sort_by_key(|slot| slot.id);
        live
    }

    fn accepted(&self) -> Sequence {
        Sequence(self.accepted.load(Ordering::Acquire))
    }

    fn applied_through(&self) -> Sequence {
        // Read `accepted` before the shards, so that a record that is accepted in between does not
        // count as folded.
        let accepted = self.accepted();
        let slots = self.slots_snapshot();
        let oldest_unfolded = slots.iter().filter_map(|slot| slot.fresh().first()).min();
        match oldest_unfolded {
            Some(first) => accepted.min(Sequence(first.0.saturating_sub(1))),
            None => accepted,
        }
    }

    /// Notifies the subscribers of [`ShardStore::released`] if more journal records can now be
    /// deleted.
    fn publish_released(&self) {
        let through = self.applied_through();
        self.released.send_if_modified(|released| {
            let has_advanced = through > *released;
            *released = through.max(*released);
            has_advanced
        });
    }

    fn fold(&self, slot: &ShardStateSlot) -> Result<bool, ShardError> {
        let _running = self.disk.begin(Call::Bulk);
        self.stalls.watch(slot.id, || self.try_fold(slot))
    }

    fn try_fold(&self, slot: &ShardStateSlot) -> Result<bool, ShardError> {
        if self.recover_unread(slot)? {
            self.publish_released();
            return Ok(true);
        }
        let folded = fold::fold(self, slot)?;
        if folded {
            self.publish_released();
            // Sample one run, to estimate whether it is worth rewriting without its overwritten
            // rows. An error can be ignored: it only leaves the estimate unknown, and a rewrite
            // reports a damaged run itself.
            let _ = compact::prune::look_for_overwrites(self, slot);
            self.record_new_run(slot)?;
        }
        Ok(folded)
    }

    fn drop_shard(&self, shard: ShardId) -> Result<(), ShardError> {
        let entry = self.slots.insert(shard, SlotEntry::Dropped);
        self.discard_sorted_slots();
        if let Some(SlotEntry::Live(slot)) = entry {
            slot.fresh().drop_all();
            // Take the write lock only to wait for a running fold. Later folds see that the shard
            // is dropped. The lock must be released at once: removing the shard waits for any merge
            // that is using its files, and that merge may need the lock to finish.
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
