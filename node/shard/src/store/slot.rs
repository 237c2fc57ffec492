//! The *slot* of a shard: its state in memory, which exists whether or not its file is open. It has
//! the shard's fresh batches, its locks, and the flags by which the scheduler finds work.
//!
//! Invariants: a thread holds the write lock to change the state record, which lists the live runs,
//! or to drop the shard. A fold or an ingest holds it during all of its work, and a compaction only
//! for its final commit. A thread holds the [`MergeGuard`] to remove runs. A thread that waits for
//! that guard keeps no shard open and holds no lock, so the holder always finishes. The lock of
//! `fresh` is held only to push or copy references, never during I/O. A *poisoned* shard takes no
//! writes, and stays poisoned until the next start, unless it is reset.

use std::sync::{
    Arc, Condvar, Mutex, MutexGuard,
    atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Ordering},
};

use quorate_memory::{MutexExt, ignore_poison};
use quorate_protocol::id::ShardId;

use crate::{
    deletions::Unpurged,
    error::ShardError,
    verify::remaining_copy::VerifiedCopy,
    write::{
        cardinality::FreshHashes,
        fresh::{Memtable, MemtableBudget},
    },
};

/// The size of a shard's stored data, as it is cached in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredSize {
    /// Series in its tables.
    pub(crate) series: u64,
    /// Live runs.
    pub(crate) runs: u64,
    /// Bytes of their blocks.
    pub(crate) bytes: u64,
    /// Whether a run has a damaged block.
    pub(crate) damaged: bool,
    /// Whether the tables have a checksum.
    pub(crate) has_checksum: bool,
    /// The latest time in the runs. It is `None` without runs, and if the summary of an earlier
    /// release did not say.
    pub(crate) latest: Option<i64>,
}

/// A shard's state in memory.
#[derive(Debug)]
pub(crate) struct ShardStateSlot {
    pub(crate) id: ShardId,
    /// The batches that are in the journal but not yet in the shard's file.
    fresh: Mutex<Memtable>,
    write_lock: Mutex<()>,
    /// The thread that will get `write_lock` next holds this lock, which makes the write lock fair.
    /// Otherwise consecutive folds would take it again before a waiting ingest or merge of low
    /// priority has woken up.
    next: Mutex<()>,
    /// The thread that folds for a read holds this lock.
    pub(crate) read_fold: Arc<tokio::sync::Mutex<()>>,
    /// The number of threads that wait for the write lock or for a fold.
    waiting_threads: AtomicUsize,
    /// Why the shard takes no writes, if it is poisoned.
    poison: Mutex<Option<Arc<str>>>,
    /// Whether `poison` has a cause. The scheduler asks this of every shard for each job, so it
    /// must take no lock.
    is_poisoned: AtomicBool,
    /// The shard is poisoned because its files are damaged.
    damaged: AtomicBool,
    /// Damaged blocks were found, and are still in their runs.
    damaged_blocks: AtomicBool,
    /// The file has changed while the node was stopped, and was not verified since.
    suspect: AtomicBool,
    /// How often the shard has lost data since the start.
    loss_count: AtomicU64,
    /// The shard has lost data that repair has not fetched again.
    lacking: AtomicBool,
    /// The shard's files could not be opened since the start; see [`super::recovery`].
    never_opened: AtomicBool,
    /// The shard's copy was deleted, and it has no new file; see [`super::delete_copy`].
    copy_deleted: AtomicBool,
    /// Whether a compaction is running.
    merging: Mutex<bool>,
    /// Signals the end of a compaction.
    compaction_ended: Condvar,
    /// The shard's time range is over, so only late rows can arrive.
    time_range_ended: AtomicBool,
    /// The number of scheduler ticks for which the shard has been idle since its last fold. They
    /// count only once its time range is over.
    idle_ticks: AtomicU32,
    /// A run was added since the last search for runs to merge.
    has_new_run: AtomicBool,
    /// The number of live runs that can be merged, as of the last write to the file.
    mergeable_runs: AtomicUsize,
    /// The size of the runs when they were last found to have few replaced rows, or their smallest
    /// size since.
    pub(crate) examined_bytes: AtomicU64,
    /// The number of times that the shard has received rows without the journal since the start.
    pub(crate) arrivals: AtomicU64,
    /// Whether a sample has ever shown that the shard's rows are being overwritten.
    pub(crate) is_overwritten: AtomicBool,
    /// Whether pruning, the removal of overwritten rows from runs, has fallen behind the writes.
    pub(crate) is_overdue: AtomicBool,
    /// The size of the stored data, as of the last write to the file.
    stored: Mutex<StoredSize>,
    /// The latest time of any run that was begun since the start.
    latest_begun: AtomicI64,
    /// The last verification that found the shard intact, if another node asked for it.
    verified_copy: Mutex<Option<VerifiedCopy>>,
    /// The size of the shard's files, with the state of its stored data when they were measured;
    /// see [`super::disk_usage`].
    on_disk: Mutex<Option<(StoredSize, u64)>>,
    /// The deleted data that the last purge has found and not freed yet.
    unpurged: Mutex<Unpurged>,
    /// Why the last purge has failed, if it has.
    purge_failure: Mutex<Option<String>>,
    /// The errors of the last merge and the last dense pass, if they have produced an unreadable
    /// block.
    refusals: Mutex<[Option<String>; 2]>,
    /// No compaction has begun since the start; see [`crate::damage::oversized`].
    pub(crate) is_unreviewed: AtomicBool,
    /// An oversized block was seen, and the next compaction must look for it.
    pub(crate) has_oversized: AtomicBool,
    /// The hashes of the fresh series. They are used only while the limit on series is reached.
    pub(crate) unfolded: Mutex<FreshHashes>,
    /// Grows with each batch, block and transaction that a fold or a compaction finishes.
    progress: AtomicU64,
}

/// The exclusive right to compact a shard.
pub(crate) struct MergeGuard<'a>(&'a ShardStateSlot);

impl Drop for MergeGuard<'_> {
    fn drop(&mut self) {
        *self.0.merging.locked() = false;
        self.0.compaction_ended.notify_all();
    }
}

/// Counts a thread as waiting for the shard, until it is dropped.
pub(crate) struct WaitGuard<'a>(&'a AtomicUsize);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ShardStateSlot {
    pub(crate) fn new(id: ShardId, budget: Arc<MemtableBudget>) -> Self {
        Self {
            id,
            fresh: Mutex::new(Memtable::new(budget)),
            waiting_threads: AtomicUsize::new(0),
            write_lock: Mutex::default(),
            next: Mutex::default(),
            read_fold: Arc::default(),
            poison: Mutex::default(),
            is_poisoned: AtomicBool::new(false),
            damaged: AtomicBool::new(false),
            damaged_blocks: AtomicBool::new(false),
            suspect: AtomicBool::new(false),
            loss_count: AtomicU64::new(0),
            lacking: AtomicBool::new(false),
            never_opened: AtomicBool::new(false),
            copy_deleted: AtomicBool::new(false),
            merging: Mutex::default(),
            compaction_ended: Condvar::new(),
            time_range_ended: AtomicBool::new(false),
            idle_ticks: AtomicU32::new(0),
            has_new_run: AtomicBool::new(true),
            mergeable_runs: AtomicUsize::new(0),
            examined_bytes: AtomicU64::new(0),
            arrivals: AtomicU64::new(0),
            is_overwritten: AtomicBool::new(false),
            is_overdue: AtomicBool::new(false),
            stored: Mutex::default(),
            latest_begun: AtomicI64::new(i64::MIN),
            verified_copy: Mutex::default(),
            on_disk: Mutex::default(),
            unpurged: Mutex::default(),
            purge_failure: Mutex::default(),
            refusals: Mutex::default(),
            is_unreviewed: AtomicBool::new(true),
            has_oversized: AtomicBool::new(false),
            unfolded: Mutex::default(),
            progress: AtomicU64::new(0),
        }
    }

    pub(crate) fn fresh(&self) -> MutexGuard<'_, Memtable> {
        self.fresh.locked()
    }

    /// Takes the shard's write lock.
    ///
    /// # Errors
    /// The shard was dropped or is poisoned.
    pub(crate) fn lock_writes(&self) -> Result<MutexGuard<'_, ()>, ShardError> {
        let _waiting = self.wait();
        let _next = self.next.locked();
        let guard = self.write_lock.locked();
        self.usable().map(|()| guard)
    }

    /// Records that this thread waits for work on the shard. That work then stops yielding the CPU.
    pub(crate) fn wait(&self) -> WaitGuard<'_> {
        self.waiting_threads.fetch_add(1, Ordering::Relaxed);
        WaitGuard(&self.waiting_threads)
    }

    /// Tells the watchdog that work on the shard is advancing.
    pub(crate) fn note_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    pub(crate) fn is_waited_for(&self) -> bool {
        self.waiting_threads.load(Ordering::Relaxed) > 0
    }

    fn usable(&self) -> Result<(), ShardError> {
        if self.fresh().is_gone() {
            return Err(ShardError::Gone(self.id));
        }
        self.poisoned().map_or(Ok(()), Err)
    }

    /// Begins a compaction, or returns `None` if one is running. Folds continue meanwhile, because
    /// they only add runs.
    ///
    /// # Errors
    /// The shard was dropped or is poisoned.
    pub(crate) fn try_begin_merge(&self) -> Result<Option<MergeGuard<'_>>, ShardError> {
        self.usable()?;
        let taken = std::mem::replace(&mut *self.merging.locked(), true);
        // Create the guard only on success, because dropping it would release the running
        // compaction's claim.
        Ok(if taken { None } else { Some(MergeGuard(self)) })
    }

    /// Begins a compaction, after waiting for a running one.
    ///
    /// # Errors
    /// The shard was dropped or poisoned, possibly during the wait.
    pub(crate) fn begin_merge(&self) -> Result<MergeGuard<'_>, ShardError> {
        let mut taken = self.merging.locked();
        while *taken {
            taken = ignore_poison(self.compaction_ended.wait(taken));
        }
        *taken = true;
        drop(taken);
        let merge_guard = MergeGuard(self);
        self.usable().map(|()| merge_guard)
    }

    /// Whether a compaction is running.
    pub(crate) fn is_merging(&self) -> bool {
        *self.merging.locked()
    }

    /// Takes the write lock of a shard that is dropped or poisoned, in order to remove its
    /// directory.
    pub(crate) fn lock_writes_unchecked(&self) -> MutexGuard<'_, ()> {
        self.write_lock.locked()
    }

    /// Poisons the shard, so that it takes no more writes. The first cause is kept.
    pub(crate) fn set_poison(&self, cause: &str) -> ShardError {
        let mut poison = self.poison.locked();
        let cause = Arc::clone(poison.get_or_insert_with(|| cause.into()));
        self.is_poisoned.store(true, Ordering::Release);
        drop(poison);
        tracing::error!(
            shard = %self.id,
            %cause,
            "the shard accepts no writes, and no longer flushes data from memory to its file"
        );
        metrics::counter!("quorate_shard_poisoned_total").increment(1);
        ShardError::Poisoned { shard: self.id, cause }
    }

    pub(crate) fn poisoned(&self) -> Option<ShardError> {
        if !self.is_poisoned.load(Ordering::Acquire) {
            return None;
        }
        let cause = self.poison.locked().clone()?;
        Some(ShardError::Poisoned { shard: self.id, cause })
    }

    /// Records that the files are damaged. The shard counts as lacking from now on, so that no read
    /// can see it empty right after its reset.
    pub(crate) fn set_damaged(&self) {
        self.set_lacking(true);
        self.damaged.store(true, Ordering::Release);
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Acquire)
    }

    /// Makes the shard usable again, after its damaged files were moved away.
    pub(crate) fn reset(&self) {
        self.set_stored(StoredSize::default());
        self.set_mergeable(0);
        self.set_damaged_blocks(false);
        *self.refusals() = Default::default();
        self.damaged.store(false, Ordering::Release);
        let mut poison = self.poison.locked();
        *poison = None;
        self.is_poisoned.store(false, Ordering::Release);
    }

    /// Records that the shard's copy is being deleted. It is empty and intact afterwards.
    pub(crate) fn set_forgotten(&self) {
        self.reset();
        self.set_read();
        self.set_lacking(false);
        self.loss_count.fetch_add(1, Ordering::AcqRel);
        self.copy_deleted.store(true, Ordering::Release);
    }

    /// Whether the shard's copy was deleted, and the shard has received nothing since.
    pub(crate) fn is_vacant(&self) -> bool {
        self.fresh().first().is_none() && self.copy_deleted.load(Ordering::Acquire)
    }

    pub(crate) fn set_damaged_blocks(&self, found: bool) {
        self.damaged_blocks.store(found, Ordering::Release);
    }

    pub(crate) fn has_damaged_blocks(&self) -> bool {
        self.damaged_blocks.load(Ordering::Acquire)
    }

    pub(crate) fn set_suspect(&self, suspect: bool) {
        self.suspect.store(suspect, Ordering::Relaxed);
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lacking(&self, lacking: bool) {
        self.lacking.store(lacking, Ordering::Release);
        self.loss_count.fetch_add(lacking.into(), Ordering::AcqRel);
    }

    /// How often the shard has lost data. Work that sees this number change has seen an incomplete
    /// shard.
    pub(crate) fn losses(&self) -> u64 {
        self.loss_count.load(Ordering::Acquire)
    }

    pub(crate) fn is_lacking(&self) -> bool {
        self.lacking.load(Ordering::Acquire)
    }

    /// Records that the shard's files could not be opened.
    pub(crate) fn set_unread(&self) {
        self.never_opened.store(true, Ordering::Release);
    }

    /// Records that the shard has been recovered after all.
    pub(crate) fn set_read(&self) {
        self.never_opened.store(false, Ordering::Release);
    }

    pub(crate) fn is_unread(&self) -> bool {
        self.never_opened.load(Ordering::Acquire)
    }

    /// Records that a fold has added a run.
    pub(crate) fn set_folded(&self) {
        self.idle_ticks.store(0, Ordering::Relaxed);
        self.set_unmerged();
    }

    pub(crate) fn set_unmerged(&self) {
        self.has_new_run.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_over(&self) {
        self.time_range_ended.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.time_range_ended.load(Ordering::Relaxed)
    }

    /// Makes the shard wait for another idle period, after a dense pass could not finish.
    pub(crate) fn restart_idle_count(&self) {
        self.idle_ticks.store(0, Ordering::Relaxed);
    }

    /// Counts a tick. Returns true once, when a shard whose time range is over has had no fold and
    /// no fresh data for `ticks` ticks. The shard is then a candidate for a dense pass.
    pub(crate) fn is_quiet(&self, ticks: u32) -> bool {
        if !self.is_over() || self.fresh().first().is_some() {
            return false;
        }
        self.idle_ticks.fetch_add(1, Ordering::Relaxed) == ticks
    }

    /// Whether the shard has stayed idle since [`Self::is_quiet`] returned true for the same
    /// `ticks`.
    pub(crate) fn stays_quiet(&self, ticks: u32) -> bool {
        self.idle_ticks.load(Ordering::Relaxed) > ticks && self.fresh().first().is_none()
    }

    /// Whether the shard may have runs to merge.
    pub(crate) fn is_unmerged(&self) -> bool {
        self.has_new_run.load(Ordering::Relaxed)
    }

    /// Like [`Self::is_unmerged`], and clears the flag.
    pub(crate) fn take_unmerged(&self) -> bool {
        self.has_new_run.swap(false, Ordering::Relaxed)
    }

    /// The size of the stored data.
    pub(crate) fn stored(&self) -> StoredSize {
        *self.stored.locked()
    }

    /// Records the latest time of a run before it is written.
    pub(crate) fn note_begun(&self, latest: i64) {
        self.latest_begun.fetch_max(latest, Ordering::SeqCst);
    }

    /// A time that no row exceeds, in any run that is live or being written.
    pub(crate) fn latest_possible(&self) -> i64 {
        let is_unread = self.is_unread();
        let stored = self.stored();

        // If the latest stored time is unknown, a shard that may have runs may hold any time.
        let unknown = if is_unread || stored.runs > 0 { i64::MAX } else { i64::MIN };
        stored.latest.unwrap_or(unknown).max(self.latest_begun.load(Ordering::SeqCst))
    }

    pub(crate) fn proof(&self) -> MutexGuard<'_, Option<VerifiedCopy>> {
        self.verified_copy.locked()
    }

    pub(super) fn on_disk(&self) -> MutexGuard<'_, Option<(StoredSize, u64)>> {
        self.on_disk.locked()
    }

    pub(crate) fn unpurged(&self) -> Unpurged {
        *self.unpurged.locked()
    }

    pub(crate) fn set_unpurged(&self, unpurged: Unpurged) {
        *self.unpurged.locked() = unpurged;
    }

    pub(crate) fn purge_failure(&self) -> MutexGuard<'_, Option<String>> {
        self.purge_failure.locked()
    }

    pub(crate) fn refusals(&self) -> MutexGuard<'_, [Option<String>; 2]> {
        self.refusals.locked()
    }

    /// The number of live runs that can be merged.
    pub(crate) fn mergeable(&self) -> usize {
        self.mergeable_runs.load(Ordering::Relaxed)
    }

    pub(crate) fn set_mergeable(&self, runs: usize) {
        self.mergeable_runs.store(runs, Ordering::Relaxed);
    }

    pub(crate) fn set_stored(&self, stored: StoredSize) {
        *self.stored.locked() = stored;
        // The shard has a file again, which a purge may leave without runs.
        self.copy_deleted.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_waits_for_the_right_to_write_gets_it_before_its_holder_does_again() {
        let slot = ShardStateSlot::new(ShardId(1), MemtableBudget::new(1));
        for _ in 0..50 {
            let fold = slot.lock_writes().unwrap();
            let has_ingested = AtomicBool::new(false);
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    let _ingest = slot.lock_writes().unwrap();
                    has_ingested.store(true, Ordering::Relaxed);
                });
                while slot.next.try_lock().is_ok() {
                    std::thread::sleep(std::time::Duration::from_millis(1));
                }
                drop(fold);
                let _fold = slot.lock_writes().unwrap();
                assert!(has_ingested.load(Ordering::Relaxed));
            });
        }
    }

    /// The guard releases the right when it is dropped, so it must be built only after the right
    /// has been taken.
    #[test]
    fn who_asks_in_vain_for_the_right_to_merge_takes_it_from_nobody() {
        let slot = ShardStateSlot::new(ShardId(1), MemtableBudget::new(1));
        let merge_guard = slot.try_begin_merge().unwrap();
        assert!(merge_guard.is_some());
        for _ in 0..2 {
            assert!(slot.try_begin_merge().unwrap().is_none());
        }
        drop(merge_guard);
        assert!(slot.try_begin_merge().unwrap().is_some());
    }
}
