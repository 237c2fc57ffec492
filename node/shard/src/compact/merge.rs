//! Merges, which are size-tiered compactions: when a shard has enough runs of similar size, they
//! become one run.
//!
//! A merge first writes the blocks of the new run. Then one transaction makes that run live in
//! place of the old runs; only this transaction delays the shard's folds. Finally the merge deletes
//! the old blocks, so that their pages can be reused.
//!
//! Invariants: a merge keeps exactly the values with the highest version, so it changes no answer.
//! A run with a damaged block is never merged. A merge of large runs, or a dense pass, runs merges
//! of small runs between its transactions, also for its own shard. Otherwise folds would reach
//! `max_runs`, and writes would stall until the long compaction ends. A merge of small runs does
//! the same for tiny runs: with little memory or a slow disk, it too outlasts many folds.

use quorate_protocol::id::ShardId;

use super::{
    cursor::CursorError,
    oversized, prune, ranges,
    refusals::{self, CompactionKind},
};
use crate::{
    StoreState,
    build::{
        work::{JobMode, WriteJob, log_failure},
        writer::{self, FinishedRun, SortedRunWriter},
    },
    config::Config,
    error::ShardError,
    executor::Executor,
    fault::Step,
    format::{
        run::StoredBlock,
        state::{self, SortedRun},
    },
    read::access::report_damage,
    store::{
        backlog::{may_merge, merges_are_behind},
        slot::{MergeGuard, ShardStateSlot},
    },
};

/// The upper size of the smallest tier, in bytes. Each further tier is four times as large.
const TIER_BYTES: u64 = 256 << 10;
/// A run is small up to [`Config::merge_limit_bytes`] divided by this. Merges of small runs wait
/// for no other compaction. A run is tiny up to the size of a small one divided by this again.
const SMALL_RUN_DIVISOR: u64 = 16;

impl StoreState {
    /// Runs one merge, unless another compaction of the shard is running.
    pub(crate) fn merge(&self, slot: &ShardStateSlot) -> Result<bool, ShardError> {
        let pause = pause(&self.config, self.executor);
        let merge_guard = slot.try_begin_merge()?;
        merge_guard.map_or(Ok(false), |merge_guard| self.merge_by(slot, merge_guard, pause))
    }

    /// Like [`Self::merge`], but waits for a running compaction, and does not pause.
    pub(crate) fn merge_now(&self, slot: &ShardStateSlot) -> Result<bool, ShardError> {
        self.merge_by(slot, slot.begin_merge()?, 0)
    }

    fn merge_by(
        &self,
        slot: &ShardStateSlot,
        merge_guard: MergeGuard<'_>,
        pause: u32,
    ) -> Result<bool, ShardError> {
        let Some(shard) = self.open.pin(slot.id)? else {
            return Ok(false);
        };
        let job = WriteJob { pause, ..WriteJob::new(self, slot, &shard) };
        let merged = oversized::fix_blocks(job).and_then(|()| merge(job, MergeScope::All));
        refusals::note(slot, CompactionKind::Merge, &merged);
        let merged = merged?;
        self.note_stored(slot, &shard)?;
        drop(merge_guard);
        Ok(merged)
    }

    /// Merges small runs of all shards whose folds would soon have to wait, if `job` is a long
    /// compaction. Each job calls this between its transactions. A failed merge is tried again
    /// after the next fold of its shard.
    pub(crate) fn merge_small_runs_first(&self, job: &WriteJob<'_>) {
        let (_, small) = limits(&self.config);
        let (busy, limit) = match job.mode {
            JobMode::Plain | JobMode::Urgent => return,
            JobMode::Long { busy } => (busy, small),
            JobMode::SmallMerge { busy } => (busy, small / SMALL_RUN_DIVISOR),
            JobMode::DensePass => (&[][..], small),
        };
        let skips_own = matches!(job.mode, JobMode::DensePass);

        for slot in self.slots_snapshot().iter() {
            let is_own = slot.id == job.slot.id;
            if !merges_are_behind(&self.config, slot) || (is_own && skips_own) {
                continue;
            }
            // The long compaction already holds the guard of its own shard.
            let merge_guard = if is_own { Ok(None) } else { slot.try_begin_merge() };
            if !is_own && !matches!(merge_guard, Ok(Some(_))) {
                continue;
            }
            let busy = if is_own { busy } else { &[] };
            let merged = self.merge_small(slot, MergeScope::Small { busy, limit });
            let merged = merged.map_err(|error| self.stop_if_damaged(slot, error));
            drop(merge_guard);
            let failed = merged.is_err();
            if log_failure(slot.id, merged) {
                self.work_wanted.notify_one();
            } else if failed {
                // Hide the backlog until the next fold counts it again. Otherwise the merge would
                // be retried after every transaction.
                slot.backlog.set_mergeable(0);
            }
        }
    }

    /// Merges small runs of one shard. It does nothing if no more shards can be opened, because the
    /// caller has one pinned and might wait for itself.
    fn merge_small(
        &self,
        slot: &ShardStateSlot,
        scope: MergeScope<'_>,
    ) -> Result<bool, ShardError> {
        let Some(shard) = self.open.pin_without_waiting(slot.id)? else {
            return Ok(false);
        };
        let merged = merge(WriteJob::new(self, slot, &shard), scope)?;
        self.note_stored(slot, &shard)?;
        Ok(merged)
    }
}

/// The pause of background merges, in percent. It is 0 with the inline executor, whose thread must
/// not sleep.
pub(crate) fn pause(config: &Config, executor: Executor) -> u32 {
    if executor == Executor::Inline { 0 } else { config.merge_pause_percent }
}

/// Which runs may be merged.
#[derive(Clone, Copy)]
enum MergeScope<'a> {
    All,
    /// Only runs of up to `limit` bytes, except those that other compactions are rewriting.
    Small {
        busy: &'a [SortedRun],
        limit: u64,
    },
}

/// Prunes a run, or else merges the runs of the smallest tier that has enough of them. Returns
/// whether it did either. Folds of the shard continue meanwhile. The caller holds the
/// [`MergeGuard`].
fn merge(job: WriteJob<'_>, scope: MergeScope<'_>) -> Result<bool, ShardError> {
    let (limit, small) = limits(&job.store.config);

    let (runs, busy, limit) = match scope {
        MergeScope::All => {
            // Delete the garbage of failed work.
            job.long(&[]).clean(None)?;
            let runs = job.shard.state()?.runs;
            if let Some(run) = prune::pick(job, &runs)? {
                // After a failure, merges get their turn until the shard has grown again.
                let pruned = prune_run(job, run).inspect_err(|_| prune::postpone(job.slot, &runs));
                return pruned.map(|()| true);
            }
            (runs, &[][..], limit)
        }
        MergeScope::Small { busy, limit } => {
            let mut runs = job.shard.state()?.runs;
            runs.retain(|run| busy.iter().all(|old| old.id != run.id));
            (runs, busy, limit)
        }
    };

    let picked = pick(&runs, job.store.config.merge_runs, limit);
    if picked.is_empty() {
        return Ok(false);
    }

    let largest = picked.iter().map(|run| run.bytes).max().unwrap_or(0);
    let all_busy = [busy, &picked].concat();
    let mode = if largest > small {
        JobMode::Long { busy: &all_busy }
    } else if largest > small / SMALL_RUN_DIVISOR {
        JobMode::SmallMerge { busy: &all_busy }
    } else {
        JobMode::Plain
    };
    let job = WriteJob { mode, ..job };
    if replace(job, &picked, write(job, &picked))? {
        metrics::counter!("quorate_shard_merges_total").increment(1);
        // A small merge deletes only its own old runs. The long compaction deletes the rest, which
        // may be large.
        job.clean(matches!(scope, MergeScope::Small { .. }).then_some(&picked[..]))?;
    }

    Ok(true)
}

/// Rewrites a run without the rows that were overwritten.
fn prune_run(job: WriteJob<'_>, run: SortedRun) -> Result<(), ShardError> {
    if rewrite(job, run, prune::write)? {
        metrics::counter!("quorate_shard_pruned_runs_total").increment(1);
        WriteJob { pause: 0, ..job }.long(&[run]).clean(None)?;
    }
    Ok(())
}

/// Rewrites a run with the same rows, which splits its sparse blocks again by the current limits.
/// Returns false if it has a damaged block.
pub(crate) fn split_blocks_again(job: WriteJob<'_>, run: SortedRun) -> Result<bool, ShardError> {
    let is_done = rewrite(job, run, |job, run| {
        let writer = SortedRunWriter::for_rest(job, job.shard, run)?;
        Ok(ranges::merge(job, &[*run], writer)?.finish()?)
    })?;
    job.long(&[]).clean(None).map(|()| is_done)
}

/// Replaces one run of any size, as [`replace`] does. It does not pause, because the file grows
/// until it ends.
fn rewrite(
    job: WriteJob<'_>,
    run: SortedRun,
    write: for<'a> fn(WriteJob<'a>, &SortedRun) -> Result<FinishedRun<'a>, CursorError>,
) -> Result<bool, ShardError> {
    let old = [run];
    let job = WriteJob { pause: 0, ..job }.long(&old);
    replace(job, &old, write(job, &run))
}

/// Makes a new run live in place of old ones. Returns false if a damaged block has kept it from
/// being written.
fn replace(
    job: WriteJob<'_>,
    old: &[SortedRun],
    written: Result<FinishedRun<'_>, CursorError>,
) -> Result<bool, ShardError> {
    let finished = match written {
        Ok(finished) => finished,
        // The next fold or merge deletes the unfinished run.
        Err(CursorError::DamagedBlock(block)) => {
            return mark_run_damaged(job, &block).map(|()| false);
        }
        Err(CursorError::Shard(error)) => return Err(error),
    };

    {
        let _writer = job.slot.lock_writes()?;
        // Read the state again: folds have added runs meanwhile, and small merges have replaced
        // others.
        let mut state = job.shard.state()?;
        state.runs.retain(|run| old.iter().all(|old| old.id != run.id));
        state.add(finished.run);
        let record = state.encode();
        job.urgently().commit(Step::Flip, |txn, tables| {
            writer::store(txn, tables, &finished.blocks)?;
            tables.state.put(txn, state::KEY, &record)
        })?;
    }

    drop(finished);
    job.at(Step::Flipped)?;
    Ok(true)
}

/// Writes all rows of some runs as one new run, which is not live yet.
fn write<'a>(job: WriteJob<'a>, picked: &[SortedRun]) -> Result<FinishedRun<'a>, CursorError> {
    let writer = SortedRunWriter::for_runs(job, job.density(), job.shard, picked)?;
    Ok(ranges::merge(job, picked, writer)?.finish()?)
}

/// The size of the largest run that is ever merged, and of the largest small run, in bytes.
const fn limits(config: &Config) -> (u64, u64) {
    (config.merge_limit_bytes, config.merge_limit_bytes / SMALL_RUN_DIVISOR)
}

/// Picks the runs to merge, from the smallest tier that has at least `min_runs` runs.
fn pick(runs: &[SortedRun], min_runs: usize, limit: u64) -> Vec<SortedRun> {
    // Tier 0 has the runs below `TIER_BYTES`, tier 1 those below four times that, and so on.
    let tier =
        |run: &SortedRun| (run.bytes / TIER_BYTES).checked_ilog(4).map_or(0, |tier| tier + 1);
    let candidates = || runs.iter().filter(|run| may_merge(run, limit));
    let mut tiers: Vec<u32> = candidates().map(tier).collect();
    tiers.sort_unstable();
    let full = tiers.chunk_by(|a, b| a == b).find(|chunk| chunk.len() >= min_runs.max(2));
    let Some(full) = full.and_then(|chunk| chunk.first()) else {
        return Vec::new();
    };
    // A merge holds a block of each run in memory, so it takes at most twice the usual number.
    candidates().filter(|run| tier(run) == *full).take(2 * min_runs.max(2)).copied().collect()
}

/// Marks the run of a damaged block, so that compaction keeps its intact blocks and does not try it
/// again.
pub(crate) fn mark_run_damaged(job: WriteJob<'_>, block: &StoredBlock) -> Result<(), ShardError> {
    let WriteJob { store, slot, shard, .. } = job;
    let id: ShardId = slot.id;
    tracing::error!(
        shard = %id,
        run = block.key.run,
        "found a damaged block; compactions skip its sorted run until the shard is repaired"
    );
    report_damage(store, id, &shard.path, block.key, &block.bytes)?;
    let _writer = slot.lock_writes()?;
    let mut state = shard.state()?;
    for run in state.runs.iter_mut().filter(|run| run.id == block.key.run) {
        run.damaged = true;
    }
    let record = state.encode();
    job.urgently().commit(Step::Flip, |txn, tables| tables.state.put(txn, state::KEY, &record))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(id: u32, bytes: u64) -> SortedRun {
        SortedRun {
            id,
            damaged: false,
            dense: false,
            is_format_2: false,
            blocks: 1,
            rows: 1,
            bytes,
            min_time: 0,
            max_time: 0,
        }
    }

    #[test]
    fn the_smallest_full_tier_is_picked_and_damaged_or_huge_runs_are_not() {
        let ids = |runs: &[SortedRun]| {
            let picked = pick(runs, 3, 64 << 20);
            picked.iter().map(|run| run.id).collect::<Vec<_>>()
        };
        let small = 1 << 10;
        let large = 8 << 20;
        let mut runs = vec![run(1, large), run(2, large), run(3, small), run(4, small)];
        assert!(ids(&runs).is_empty());
        runs.push(run(5, large + 1));
        assert_eq!(ids(&runs), [1, 2, 5]);
        runs.push(run(6, small));
        assert_eq!(ids(&runs), [3, 4, 6]);
        runs[2].damaged = true;
        runs[4].bytes = 1 << 30;
        assert!(ids(&runs).is_empty());
    }
}
