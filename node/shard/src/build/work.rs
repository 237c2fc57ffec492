//! The context of a job that writes to a shard, such as a fold or a compaction. It commits the
//! job's transactions, pauses between them, and deletes the blocks of runs that are not live.
//!
//! Invariant: a failed sync of a shard's file *poisons* the shard, which then takes no writes. A
//! failed sync of a *draft*, the new file of a dense pass or a purge, only fails that job, because
//! no reader sees a draft.

use std::{
    sync::{LazyLock, atomic::Ordering},
    thread,
    time::Duration,
};

use heed::RwTxn;
use quorate_protocol::id::ShardId;
use tokio::time::Instant;

use crate::{
    StoreState,
    disk_watch::Call,
    error::ShardError,
    executor::Executor,
    fault::{Fault, Step},
    format::{block::EncodingDensity, state::SortedRun, tables::ShardTables},
    lmdb::EnvError,
    memtable::share,
    store::{backlog::merges_are_behind, handle::OpenShard, slot::ShardStateSlot},
};

/// A pause sleeps in steps of this length, so that closing the store waits no longer than that.
const SLEEP_STEP: Duration = Duration::from_millis(5);

/// The default of `fold_threads`. More than eight threads would only wait for the transactions.
static THREADS: LazyLock<usize> = LazyLock::new(|| {
    thread::available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, 8)
});

/// How a job shares the thread with the merges that must not wait. A long compaction runs them
/// between its transactions ([`StoreState::merge_small_runs_first`]).
#[derive(Clone, Copy)]
pub(crate) enum JobMode<'a> {
    /// The job runs no other merges.
    Plain,
    /// Other threads wait for the job, so it also never yields the CPU.
    Urgent,
    /// A long compaction, which runs merges of small runs. In its own shard they leave out the
    /// `busy` runs, which it is rewriting.
    Long { busy: &'a [SortedRun] },
    /// Like `Long`, for a merge that is itself small. It runs only merges of tiny runs.
    SmallMerge { busy: &'a [SortedRun] },
    /// A dense pass, which runs merges of small runs only for other shards. New runs in its own
    /// shard make the pass fail anyway.
    DensePass,
}

/// One fold, ingest or compaction of a shard.
#[derive(Clone, Copy)]
pub(crate) struct WriteJob<'a> {
    pub(crate) store: &'a StoreState,
    pub(crate) slot: &'a ShardStateSlot,
    /// The open shard, or the draft of a dense pass or a purge.
    pub(crate) shard: &'a OpenShard,
    /// The pause after each transaction, in percent of the time that the transaction took. It
    /// leaves the disk to the journal, whose syncs acknowledge writes.
    pub(crate) pause: u32,
    pub(crate) mode: JobMode<'a>,
}

impl<'a> WriteJob<'a> {
    pub(crate) const fn new(
        store: &'a StoreState,
        slot: &'a ShardStateSlot,
        shard: &'a OpenShard,
    ) -> Self {
        Self { store, slot, shard, pause: 0, mode: JobMode::Plain }
    }

    /// The same work while other threads wait for it: it does not pause, yield, or run other
    /// merges.
    pub(crate) const fn urgently(self) -> Self {
        Self { pause: 0, mode: JobMode::Urgent, ..self }
    }

    /// The same work as a long compaction that is rewriting the runs `busy`.
    pub(crate) const fn long(self, busy: &'a [SortedRun]) -> Self {
        Self { mode: JobMode::Long { busy }, ..self }
    }

    /// The number of threads that a compaction may spread over, at least 1.
    pub(crate) fn threads(&self) -> usize {
        self.threads_within(self.store.config.merge_bytes())
    }

    /// The number of threads for work that has `bytes` of memory, at least 1.
    pub(crate) fn threads_within(&self, bytes: u64) -> usize {
        let config = &self.store.config;
        match config.fold_threads {
            0 if self.store.executor == Executor::Inline => 1,
            0 => (bytes / config.thread_bytes()).clamp(1, *THREADS as u64) as usize,
            threads => threads,
        }
    }

    /// The pause in percent, which is 0 while merges are behind.
    pub(crate) fn pause(&self) -> u32 {
        if self.has_merge_backlog() { 0 } else { self.pause }
    }

    /// Whether the merges of this shard are behind, or those of another one that needs the thread.
    fn has_merge_backlog(&self) -> bool {
        merges_are_behind(&self.store.config, self.slot)
            || self.store.has_merge_backlog.load(Ordering::Relaxed)
    }

    /// Pauses after a transaction, so that other writers get the disk. The pause ends early when
    /// the store closes.
    fn pause_after_transaction(&self, began: Instant) {
        let pause = self.pause();
        let mut left = began.elapsed().saturating_mul(pause) / 100;
        while !left.is_zero() && !self.store.cancel.is_cancelled() {
            let some = left.min(SLEEP_STEP);
            thread::sleep(some);
            left -= some;
        }
    }

    /// Yields the CPU. Work calls this after each batch or block, about every 100 µs. A thread that
    /// wakes up might otherwise wait some milliseconds for the end of this thread's time slice.
    /// Never call it in a write transaction, which a fold may be waiting for.
    ///
    /// It does not yield while folds or merges are behind, because the kernel may then take away
    /// the rest of the time slice. It does not yield in a dense pass, which might never end on a
    /// busy machine, or while other threads wait for this work, as they do when the store closes.
    pub(crate) fn yield_cpu(&self) {
        self.slot.note_progress();
        if self.may_yield() {
            thread::yield_now();
        }
    }

    fn may_yield(&self) -> bool {
        let is_urgent = matches!(self.mode, JobMode::Urgent);
        let waited_for = is_urgent || self.slot.is_waited_for() || self.store.cancel.is_cancelled();
        !waited_for && !self.shard.is_draft() && !self.is_behind() && !self.has_merge_backlog()
    }

    /// Whether writes would soon have to wait for folds, or folds for merges.
    fn is_behind(&self) -> bool {
        let StoreState { config, budget, .. } = self.store;
        budget.used() >= share(budget.limit(), config.slow_fresh_percent) / 2
            || merges_are_behind(config, self.slot)
    }

    /// The encodings for a run that is not dense.
    pub(crate) fn density(&self) -> EncodingDensity {
        if self.is_behind() { EncodingDensity::Cheap } else { EncodingDensity::Balanced }
    }

    /// Gives the shard the format of new runs, before one is written. Returns whether the shard has
    /// format 2, which the draft of a purge may lack.
    pub(crate) fn raise_format(&self) -> Result<bool, ShardError> {
        Ok(self.shard.raise_format(self.store.new_format())? >= 2)
    }

    /// Reports a step to the probe, through which tests inject faults.
    pub(crate) fn at(&self, step: Step) -> Result<(), ShardError> {
        Ok(self.store.probe.at(step)?)
    }

    /// Fails if the shard was dropped or the store is closing.
    pub(crate) fn check_cancelled(&self) -> Result<(), ShardError> {
        if self.slot.fresh().is_gone() {
            return Err(ShardError::Gone(self.slot.id));
        }
        if self.store.cancel.is_cancelled() {
            return Err(ShardError::Closed);
        }
        Ok(())
    }

    /// Converts the error of a write, and poisons the shard if its sync failed.
    fn convert_write_error(&self, error: EnvError) -> ShardError {
        match error {
            EnvError::Sync { .. } if !self.shard.is_draft() => self.store.poison(self.slot, &error),
            other => other.into(),
        }
    }

    /// Runs a write while the disk watchdog times it.
    fn run_watched<T>(&self, write: impl FnOnce() -> Result<T, EnvError>) -> Result<T, ShardError> {
        let failed = |error: std::io::Error| EnvError::Sync {
            path: self.shard.path.clone(),
            source: error.into(),
        };
        let disk = &self.store.disk;
        let written =
            disk.simulate_failure().map_err(failed).and_then(|()| disk.time(Call::Bulk, write));
        written.map_err(|error| self.convert_write_error(error))
    }

    /// Commits one transaction.
    pub(crate) fn commit<T>(
        &self,
        step: Step,
        body: impl FnMut(&mut RwTxn<'_>, &ShardTables) -> heed::Result<T>,
    ) -> Result<T, ShardError> {
        match self.store.probe.at(step) {
            Ok(()) => {}
            Err(Fault::SyncFailed) if !self.shard.is_draft() => {
                return Err(self.store.poison(self.slot, &"a test made the sync fail"));
            }
            Err(stop) => return Err(stop.into()),
        }
        let began = Instant::now();
        let done = self.run_watched(|| self.shard.write(body))?;
        self.end(began);
        Ok(done)
    }

    /// Ends a transaction with a pause, and with the small merges that must not wait.
    fn end(&self, began: Instant) {
        self.slot.note_progress();
        self.pause_after_transaction(began);
        self.store.merge_small_runs_first(self);
    }

    /// Deletes the blocks of dead runs, which are neither live nor being written. `among` limits
    /// this to some runs. If the store closes first, later work deletes the rest.
    pub(crate) fn clean(&self, among: Option<&[SortedRun]>) -> Result<(), ShardError> {
        self.shard.forget_versions(&self.shard.state()?);
        while self.shard.has_dead(among)? {
            self.check_cancelled()?;
            let began = Instant::now();
            self.run_watched(|| self.shard.delete_dead(among))?;
            self.at(Step::Deleted)?;
            self.end(began);
        }
        Ok(())
    }
}

/// Logs the error of a job. Returns whether the job did any work.
pub(crate) fn log_failure(shard: ShardId, done: Result<bool, ShardError>) -> bool {
    match done {
        Ok(done) => done,
        Err(ShardError::Gone(_) | ShardError::Closed) => false,
        Err(error) => {
            tracing::warn!(%shard, %error, "a compaction of the shard failed; will retry");
            metrics::counter!("quorate_shard_failed_folds_total").increment(1);
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, tests::support::*};

    #[test]
    fn others_go_first_unless_folds_or_merges_are_behind_or_the_pass_is_dense() {
        let dir = scratch();
        let config = Config { fresh_bytes: 4_000, slow_fresh_percent: 50, max_runs: 2, ..tiny() };
        let store = open(config, dir.path());
        let mut journal = Journal::default();
        let mut write = |version| {
            let batch = batch(SHARD, version, &[cell(1, version as i64, 0, 1)]);

            journal.append(&store, SHARD, batch);
        };

        write(1);
        let slot = store.inner.slot(SHARD).unwrap();
        let shard = store.inner.open.pin_or_create(SHARD).unwrap();
        let job = WriteJob::new(&store.inner, &slot, &shard);

        assert!(job.may_yield());
        let elsewhere = scratch();
        let draft = OpenShard::open_draft(elsewhere.path().to_owned(), config, 1).unwrap();
        assert!(!WriteJob { shard: &draft, ..job }.may_yield());
        assert!(!job.urgently().may_yield(), "others wait for it");

        slot.backlog.set_mergeable(2);
        assert!(!job.may_yield(), "merges are behind");
        slot.backlog.set_mergeable(1);
        assert!(job.may_yield());

        store.inner.has_merge_backlog.store(true, Ordering::Relaxed);
        assert!(!job.may_yield(), "the merges of another shard are behind");
        assert_eq!(WriteJob { pause: 100, ..job }.pause(), 0);
        store.inner.has_merge_backlog.store(false, Ordering::Relaxed);

        let mut version = 1;
        while store.inner.budget.used() < 1_000 {
            assert!(job.may_yield());
            version += 1;
            write(version);
        }
        assert!(!job.may_yield(), "folds are behind");

        store.inner.budget.fold(store.inner.budget.used());
        assert!(job.may_yield());

        store.inner.cancel.cancel();
        assert!(!job.may_yield(), "the store closes");
    }

    #[test]
    fn a_rest_ends_when_the_store_closes() {
        let dir = scratch();
        let store = open(tiny(), dir.path());
        Journal::default().append(&store, SHARD, batch(SHARD, 1, &[cell(1, 1, 0, 1)]));
        store.inner.cancel.cancel();
        let (rested, over) = std::sync::mpsc::channel();
        thread::spawn(move || {
            let slot = store.inner.slot(SHARD).unwrap();
            let shard = store.inner.open.pin_or_create(SHARD).unwrap();
            let job = WriteJob { pause: 360_000, ..WriteJob::new(&store.inner, &slot, &shard) };
            job.pause_after_transaction(Instant::now() - Duration::from_secs(1));
            rested.send(()).unwrap();
        });
        over.recv_timeout(Duration::from_secs(60)).unwrap();
    }
}
