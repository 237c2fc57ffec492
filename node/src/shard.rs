//! The shard store: fresh batches in memory, folded into runs in LMDB, and merged when they are read.
//!
//! Reading order:
//!
//! - a shard in memory: `fresh`, `slot`;
//! - a shard on disk: `directory`, `env`, `open`, `state`, `series`, `run`, `block`, `checksum`;
//! - writing: `fold` (with `gather` and `enrol`), `ingest` for rows of another owner, `merge` and `dense` (with `cursor` and `interleave`),
//!   all through `assemble` and `writer`; `background` decides when;
//! - the start: `recovery`; `anew` for shards whose files are damaged or gone, and `excise` for damaged blocks;
//! - reading: `read` and `filter` for scans, `aggregate` and `digest` for summaries, `verify` for checks; `retention` deletes.
//!
//! Formats: `SPEC.md`, section 17.
//!
//! Each read has a blocking form and one for tasks (`_begin` and `_page`):
//!
//! - `scan(shard, ScanFilter) -> Scan`, an iterator of [`ScanItem`];
//! - `aggregate(shard, AggregateFilter) -> Aggregation`, an iterator of [`AggregateItem`];
//! - `digest(shard, DigestFilter) -> Vec<BucketDigest>`;
//! - `verify(shard) -> VerifyReport`, and `verify_dir(path)` for a directory that nobody has open.
//!
//! Invariants: every scan that begins after a batch was accepted sees the batch, until its shard is dropped.
//! [`ShardStore::applied_through`] never passes a record that is not in a committed run (or in quarantine), so
//! the journal may forget everything below it. An acknowledgement waits for nothing here except one push.

use std::{
    collections::BTreeSet,
    hash::{BuildHasherDefault, DefaultHasher},
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use dashmap::DashMap;
use quorate_protocol::{
    aggregate::Windows,
    batch::EncodedBatch,
    id::{Sequence, ShardId, Version},
};
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

mod build;
mod compact;
mod config;
mod counters;
mod damage;
mod error;
pub mod fault;
mod format;
mod read;
pub mod retention;
mod store;
mod verify;
mod write;

use self::{
    compact::scheduler,
    counters::Counters,
    fault::Probe,
    store::{pool::OpenShards, slot::Slot},
    write::{fold, fresh::Budget, stall::Stalls},
};
pub use self::{
    config::Config,
    counters::{ShardSize, Stats},
    error::{AdmitError, EnvError, ScanError, ShardError, ShardGone},
    format::directory::FORMAT,
    read::{
        aggregate::{AggregateFilter, AggregateItem, Aggregation},
        digest::{BucketDigest, DigestFilter, Digesting},
        filter::{ScanFilter, TagFilter, TagTest},
        scan::{Scan, ScanItem, SeriesRows},
    },
    verify::{MAX_PROBLEMS, Problem, ProblemKind, Verification, VerifyReport, verify_dir},
    write::{cardinality::LookupError, fresh::Admission, ingest::MAX_INGEST_BYTES},
};
pub(crate) use self::{
    read::{repair_scan::RepairScan, time_range::Progress},
    verify::background::{Checkpoint as Place, Pass, ShardCheck as Walk},
};
use crate::{executor::Executor, losses::Losses};

/// The shards of a node. Clones are the same store.
#[derive(Clone)]
pub struct ShardStore {
    inner: Arc<Inner>,
}

/// What all parts of the store share.
struct Inner {
    config: Config,
    executor: Executor,
    probe: Arc<dyn Probe>,
    open: OpenShards,
    slots: Slots,
    /// The live ones in order, once somebody has needed them: looking for work must not cost a sort of all
    /// shards each time. None after each change of `slots`.
    in_order: Mutex<Option<Arc<[Arc<Slot>]>>>,
    budget: Arc<Budget>,
    stalls: Stalls,
    counters: Counters,
    /// What could not be read, or is in quarantine.
    losses: Losses,
    /// Counts the times that a shard has lost data since the store was opened.
    lost: watch::Sender<u64>,
    /// Notified when damaged files or blocks were found.
    damage_found: Notify,
    /// Damaged directories that were moved away.
    aside: Mutex<Vec<(ShardId, PathBuf)>>,
    /// Shards whose dense pass has ended, until [`ShardStore::take_finished`] takes them.
    finished: Mutex<BTreeSet<ShardId>>,
    /// The last record of the journal that was offered to a shard.
    accepted: AtomicU64,
    highest_version: AtomicU64,
    /// The last record any shard had folded when the store was opened.
    found_applied: Sequence,
    released: watch::Sender<Sequence>,
    work_wanted: Notify,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

/// What the store knows of a shard.
enum SlotEntry {
    /// It takes batches.
    Live(Arc<Slot>),
    /// Dropped since the store was opened: late records for it are refused.
    Dropped,
}

/// Shards by id. The hasher is fixed: nothing may depend on a random order.
type Slots = DashMap<ShardId, SlotEntry, BuildHasherDefault<DefaultHasher>>;

impl ShardStore {
    /// How many shards take no writes until somebody has seen to them, and why the first does.
    pub(crate) fn stopped(&self) -> Option<(usize, ShardError)> {
        let slots = self.inner.slots_snapshot();
        let mut stopped: Vec<&Arc<Slot>> =
            slots.iter().filter(|slot| slot.poisoned().is_some()).collect();
        stopped.sort_unstable_by_key(|slot| slot.id);
        Some((stopped.len(), stopped.first()?.poisoned()?))
    }

    /// What was found damaged or gone here, and since it was opened: for repair marks.
    pub(crate) fn losses(&self) -> &Losses {
        &self.inner.losses
    }

    /// Starts folding and merging on the current runtime, until [`Self::close`].
    pub fn start(&self) {
        let inner = &self.inner;
        scheduler::start(inner);
    }

    /// Stops the tasks and closes all environments. What is fresh stays in the journal. Scans that
    /// are still alive fail with [`ShardError::Closed`].
    pub async fn close(&self) {
        self.inner.cancel.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
        let inner = Arc::clone(&self.inner);
        // Closing waits for reads that are running, each of which takes some milliseconds.
        if self.inner.executor.run(move || inner.open.close()).await.is_err() {
            tracing::warn!("the runtime ended before all shards were closed");
        }
    }

    /// Room for a batch of `bytes` before it is journaled; keep it until the batch is accepted.
    ///
    /// # Errors
    /// There is no room now, or the shard takes no writes any more.
    pub fn admit(&self, shard: ShardId, bytes: u64) -> Result<Admission, AdmitError> {
        self.admit_up_to(shard, bytes, 100)
    }

    /// As [`Self::admit`] for a hint, which must leave room for live writes:
    /// [`Config::hint_fresh_percent`].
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

    /// Takes in a batch that is durable in the journal: the sink of the journal calls this in order
    /// of sequence, after the sync and before the acknowledgement; so does recovery, for every
    /// record there is. Records that are folded already are skipped.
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
            fresh.push(sequence, batch).then(|| fresh.bytes())
        });
        // Only now: `applied_through` takes everything up to here for pushed.
        inner.accepted.fetch_max(sequence.0, Ordering::Release);
        let Some(bytes) = pushed else {
            return Err(ShardGone(shard));
        };
        inner.highest_version.fetch_max(version.0, Ordering::Relaxed);
        if bytes >= inner.config.fold_bytes || inner.budget.used() > inner.budget.limit() / 2 {
            inner.work_wanted.notify_one();
        }
        Ok(())
    }

    /// The highest sequence such that every accepted record up to it is folded, quarantined, or of
    /// a dropped shard: the journal may release what is not above it.
    #[must_use]
    pub fn applied_through(&self) -> Sequence {
        self.inner.applied_through()
    }

    /// Follows [`Self::applied_through`].
    #[must_use]
    pub fn released(&self) -> watch::Receiver<Sequence> {
        self.inner.released.subscribe()
    }

    /// The last record any shard had folded when the store was opened: a journal that lost its
    /// files must not give such a sequence again, since the shard would skip it. A shard that could
    /// not be read then is not counted, and sees to that itself before it takes anything in.
    #[must_use]
    pub fn found_applied(&self) -> Sequence {
        self.inner.found_applied
    }

    /// The highest version of any row that was ever accepted here, restarts included (once the
    /// journal was replayed and every shard was read).
    #[must_use]
    pub fn highest_version(&self) -> Version {
        Version(self.inner.highest_version.load(Ordering::Relaxed))
    }

    /// Folds everything the shard has fresh.
    ///
    /// # Errors
    /// A batch could not be made durable in a run; it stays fresh.
    pub async fn flush(&self, shard: ShardId) -> Result<(), ShardError> {
        self.repeat(shard, Inner::fold).await
    }

    /// Merges runs of the shard as long as a tier has enough of them, after whoever rewrites it now.
    ///
    /// # Errors
    /// A merge failed; the old runs are still live.
    pub async fn settle(&self, shard: ShardId) -> Result<(), ShardError> {
        self.repeat(shard, Inner::merge_now).await
    }

    /// Repeats a step on a shard until it says that nothing is left to do.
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
    /// The directory could not be removed; it is tried again when the store is opened.
    pub async fn drop_shard(&self, shard: ShardId) -> Result<(), ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.drop_shard(shard)).await?
    }

    /// Begins a scan that sees everything accepted until now, and perhaps some of what comes later.
    /// A shard without data has no rows. Blocks, while it iterates too.
    ///
    /// # Errors
    /// The shard was dropped.
    pub fn scan(&self, shard: ShardId, filter: ScanFilter) -> Result<Scan, ShardError> {
        self.scan_known(shard, filter, None)
    }

    /// A scan that may say what is known of rows instead of yielding them.
    fn scan_known(
        &self,
        shard: ShardId,
        filter: ScanFilter,
        windows: Option<Windows>,
    ) -> Result<Scan, ShardError> {
        let mut scan = self.new_scan(shard, filter, windows)?;
        scan.add_fresh(Sequence(u64::MAX), usize::MAX)?;
        Ok(scan)
    }

    /// The same without its fresh rows.
    fn new_scan(
        &self,
        shard: ShardId,
        filter: ScanFilter,
        windows: Option<Windows>,
    ) -> Result<Scan, ShardError> {
        if self.inner.is_dropped(shard) {
            return Err(ShardError::Gone(shard));
        }
        Ok(Scan::new(Arc::clone(&self.inner), self.inner.slot(shard), filter, windows))
    }

    /// [`Self::scan`] for tasks. It folds first if the wanted fresh rows exceed [`Config::scan_fresh_bytes`].
    ///
    /// # Errors
    /// As [`Self::scan`].
    pub async fn scan_begin(&self, shard: ShardId, filter: ScanFilter) -> Result<Scan, ShardError> {
        self.begin_folded(shard, filter, None, None).await
    }

    /// The next items of a scan, about a page of them, for tasks. None: the scan is over.
    ///
    /// # Errors
    /// The runtime is stopping.
    pub async fn scan_page(&self, mut scan: Scan) -> Result<(Scan, Vec<ScanItem>), ShardError> {
        let _awaited = scan.awaited();
        let next = self.inner.executor.run(move || {
            let page = scan.next_page();
            (scan, page)
        });
        Ok(next.await?)
    }

    /// The shards that have data here, ascending.
    #[must_use]
    pub fn shards(&self) -> Vec<ShardId> {
        self.inner.slots_snapshot().iter().map(|slot| slot.id).collect()
    }

    /// The shards whose files are damaged or unreadable: nothing of them is read or written here.
    #[must_use]
    pub fn unreadable(&self) -> Vec<ShardId> {
        self.inner.open.unreadable()
    }

    /// How much the store has of each shard, ascending.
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
        slots.iter().map(size).collect()
    }

    /// The batches of a shard that are as they came, ascending, and the record up to which there are
    /// none: all that stand behind it are here.
    #[must_use]
    pub fn unfolded(&self, shard: ShardId) -> (Sequence, Vec<(Sequence, EncodedBatch)>) {
        let Some(slot) = self.inner.slot(shard) else {
            return (Sequence(0), Vec::new());
        };
        // Of a shard that could not be read nobody knows what is folded.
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

    /// How the store is.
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
        self.reorder();
        slot
    }

    /// Behind each change of `slots`, so that an order which was made meanwhile does not stay.
    fn reorder(&self) {
        *self.in_order.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn slots_snapshot(&self) -> Arc<[Arc<Slot>]> {
        let mut in_order = self.in_order.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(in_order.get_or_insert_with(|| self.sorted().into()))
    }

    fn sorted(&self) -> Vec<Arc<Slot>> {
        let live = self.slots.iter().filter_map(|known| match &*known {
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
        // First this, then the shards: a record accepted in between must not count as folded.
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
            self.note_run(slot)?;
        }
        Ok(folded)
    }

    fn drop_shard(&self, shard: ShardId) -> Result<(), ShardError> {
        let known = self.slots.insert(shard, SlotEntry::Dropped);
        self.reorder();
        if let Some(SlotEntry::Live(slot)) = known {
            slot.fresh().drop_all();
            // Only to let a fold end that has begun: whoever comes now finds the shard gone, and a
            // merge that has it pinned may wait for this right itself.
            drop(slot.lock_writes_unchecked());
        }
        self.open.remove(shard)?;
        self.delete_aside(shard)?;
        self.publish_released();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
