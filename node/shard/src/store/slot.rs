//! The *slot* of a shard: its state in memory, which exists whether or not its file is open. It has
//! the shard's fresh batches, its locks, its [health](super::health) and its
//! [backlog](super::backlog).
//!
//! Invariants: a thread holds the write lock to change the state record, which lists the live runs,
//! or to drop the shard. A fold or an ingest holds it during all of its work, and a compaction only
//! for its final commit. A thread holds the [`MergeGuard`] to remove runs. A thread that waits for
//! that guard keeps no shard open and holds no lock, so the holder always finishes. The lock of
//! `fresh` is held only to push or copy references, never during I/O.

use std::sync::{
    Arc, Condvar, Mutex, MutexGuard,
    atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering},
};

use quorate_memory::{MutexExt, ignore_poison};
use quorate_protocol::id::ShardId;

use super::{backlog::CompactionBacklog, health::ShardHealth};
use crate::{
    check::report::VerifiedCopy,
    deletions::Unpurged,
    error::ShardError,
    format::summary::StoredSize,
    memtable::{Memtable, MemtableBudget, hashes::FreshHashes},
};

/// A shard's state in memory.
#[derive(Debug)]
pub(crate) struct ShardStateSlot {
    pub(crate) id: ShardId,
    pub(crate) health: ShardHealth,
    pub(crate) backlog: CompactionBacklog,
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
    /// Whether a compaction is running.
    merging: Mutex<bool>,
    /// Signals the end of a compaction.
    compaction_ended: Condvar,
    /// The number of times that the shard has received rows without the journal since the start.
    pub(crate) arrivals: AtomicU64,
    /// The size of the stored data, as of the last write to the file.
    stored: Mutex<StoredSize>,
    /// The latest time of any run that was begun since the start.
    latest_begun: AtomicI64,
    /// The last verification that found the shard intact, if another node asked for it.
    verified_copy: Mutex<Option<VerifiedCopy>>,
    /// The size of the shard's files, with the state of its stored data when they were measured;
    /// see [`super::disk_usage`].
    on_disk: Mutex<Option<(RestingState, u64)>>,
    /// The deleted data that the last purge has found and not freed yet.
    unpurged: Mutex<Unpurged>,
    /// Why the last purge has failed, if it has.
    purge_failure: Mutex<Option<String>>,
    /// The errors of the last merge and the last dense pass, if they have produced an unreadable
    /// block.
    refusals: Mutex<[Option<String>; 2]>,
    /// The hashes of the fresh series. They are used only while the limit on series is reached.
    fresh_hashes: Mutex<FreshHashes>,
    /// Grows with each batch, block and transaction that a fold or a compaction finishes.
    progress: AtomicU64,
}

/// The state of a shard that nothing writes to. Its files keep their size while this stays equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RestingState {
    pub(super) stored: StoredSize,
    pub(super) is_open: bool,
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
            health: ShardHealth::new(id),
            backlog: CompactionBacklog::new(),
            fresh: Mutex::new(Memtable::new(budget)),
            waiting_threads: AtomicUsize::new(0),
            write_lock: Mutex::default(),
            next: Mutex::default(),
            read_fold: Arc::default(),
            merging: Mutex::default(),
            compaction_ended: Condvar::new(),
            arrivals: AtomicU64::new(0),
            stored: Mutex::default(),
            latest_begun: AtomicI64::new(i64::MIN),
            verified_copy: Mutex::default(),
            on_disk: Mutex::default(),
            unpurged: Mutex::default(),
            purge_failure: Mutex::default(),
            refusals: Mutex::default(),
            fresh_hashes: Mutex::default(),
            progress: AtomicU64::new(0),
        }
    }

    pub(crate) fn fresh(&self) -> MutexGuard<'_, Memtable> {
        self.fresh.locked()
    }

    /// Updates and returns the hashes of the shard's fresh series.
    pub(crate) fn fresh_hashes(&self) -> MutexGuard<'_, FreshHashes> {
        let mut known = self.fresh_hashes.locked();
        known.update(&self.fresh);
        known
    }

    /// Frees the hashes after a fold, which has made them outdated. It does nothing if another
    /// thread is using them.
    pub(crate) fn forget_fresh_hashes(&self) {
        if let Ok(mut known) = self.fresh_hashes.try_lock() {
            *known = FreshHashes::default();
        }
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
        self.health.poisoned().map_or(Ok(()), Err)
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

    /// Makes the shard usable again, after its damaged files were moved away.
    pub(crate) fn reset(&self) {
        self.forget_files();
        self.health.reset();
    }

    /// Records that the shard's copy is being deleted. It is empty and intact afterwards.
    pub(crate) fn set_forgotten(&self) {
        self.forget_files();
        self.health.set_copy_deleted();
    }

    /// Clears what is known about the shard's files.
    fn forget_files(&self) {
        self.set_stored(StoredSize::default());
        self.backlog.set_mergeable(0);
        *self.refusals() = Default::default();
    }

    /// Whether the shard's copy was deleted, and the shard has received nothing since.
    pub(crate) fn is_vacant(&self) -> bool {
        self.fresh().first().is_none() && self.health.is_copy_deleted()
    }

    /// Counts a tick. Returns true once, when a shard whose time range is over has had no fold and
    /// no fresh data for `ticks` ticks. The shard is then a candidate for a dense pass.
    pub(crate) fn is_quiet(&self, ticks: u32) -> bool {
        if !self.backlog.is_over() || self.fresh().first().is_some() {
            return false;
        }
        self.backlog.count_idle_tick() == ticks
    }

    /// Whether the shard has stayed idle since [`Self::is_quiet`] returned true for the same
    /// `ticks`.
    pub(crate) fn stays_quiet(&self, ticks: u32) -> bool {
        self.backlog.idle_ticks() > ticks && self.fresh().first().is_none()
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
        let is_unread = self.health.is_unread();
        let stored = self.stored();

        // If the latest stored time is unknown, a shard that may have runs may hold any time.
        let unknown = if is_unread || stored.runs > 0 { i64::MAX } else { i64::MIN };
        stored.latest.unwrap_or(unknown).max(self.latest_begun.load(Ordering::SeqCst))
    }

    pub(crate) fn proof(&self) -> MutexGuard<'_, Option<VerifiedCopy>> {
        self.verified_copy.locked()
    }

    pub(super) fn on_disk(&self) -> MutexGuard<'_, Option<(RestingState, u64)>> {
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

    pub(crate) fn set_stored(&self, stored: StoredSize) {
        *self.stored.locked() = stored;
        // The shard has a file again, which a purge may leave without runs.
        self.health.set_has_file();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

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
