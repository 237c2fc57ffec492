//! The *backlog* of a shard: the compactions that it waits for. Each job that changes the shard's
//! runs updates it. The scheduler finds its work by it, and folds slow down while it is large.
//!
//! Invariant: the backlog only decides when work is done, and never what a shard holds. So all its
//! atomics are relaxed, and a value may be out of date until the next fold.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use super::{handle::OpenShard, slot::ShardStateSlot};
use crate::{StoreState, config::Config, error::ShardError, format::state::SortedRun};

/// A run is pruned when one in this many of its values is replaced.
pub(crate) const REPLACED_DIVISOR: u64 = 4;
/// Pruning is overdue, and folds slow down, when a shard has grown since it was last sampled by
/// more than its size divided by this.
const OVERDUE_GROWTH_DIVISOR: u64 = 5;
/// A smaller shard counts as having this size, because its replaced values take little space.
const MIN_SHARD_BYTES: u64 = 8 << 20;
/// Runs up to the size of the shard, or to [`Config::merge_limit_bytes`] if that is less, divided
/// by this are left to merges. Even the default `max_runs` of them are only a quarter of the shard.
const TINY_RUN_DIVISOR: u64 = 256;

/// The flags and counters by which the scheduler finds the compactions of one shard.
#[derive(Debug)]
pub(crate) struct CompactionBacklog {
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
    /// Whether a sample has ever shown that the shard's rows are being overwritten.
    pub(crate) is_overwritten: AtomicBool,
    /// Whether pruning, the removal of overwritten rows from runs, has fallen behind the writes.
    pub(crate) is_overdue: AtomicBool,
    /// No compaction has begun since the start; see [`crate::compact::oversized`].
    pub(crate) is_unreviewed: AtomicBool,
    /// An oversized block was seen, and the next compaction must look for it.
    pub(crate) has_oversized: AtomicBool,
}

impl CompactionBacklog {
    pub(super) const fn new() -> Self {
        Self {
            time_range_ended: AtomicBool::new(false),
            idle_ticks: AtomicU32::new(0),
            has_new_run: AtomicBool::new(true),
            mergeable_runs: AtomicUsize::new(0),
            examined_bytes: AtomicU64::new(0),
            is_overwritten: AtomicBool::new(false),
            is_overdue: AtomicBool::new(false),
            is_unreviewed: AtomicBool::new(true),
            has_oversized: AtomicBool::new(false),
        }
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

    /// Counts an idle tick, and returns the number of earlier ones.
    pub(super) fn count_idle_tick(&self) -> u32 {
        self.idle_ticks.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn idle_ticks(&self) -> u32 {
        self.idle_ticks.load(Ordering::Relaxed)
    }

    /// Whether the shard may have runs to merge.
    pub(crate) fn is_unmerged(&self) -> bool {
        self.has_new_run.load(Ordering::Relaxed)
    }

    /// Like [`Self::is_unmerged`], and clears the flag.
    pub(crate) fn take_unmerged(&self) -> bool {
        self.has_new_run.swap(false, Ordering::Relaxed)
    }

    /// The number of live runs that can be merged.
    pub(crate) fn mergeable(&self) -> usize {
        self.mergeable_runs.load(Ordering::Relaxed)
    }

    pub(crate) fn set_mergeable(&self, runs: usize) {
        self.mergeable_runs.store(runs, Ordering::Relaxed);
    }
}

impl StoreState {
    /// Records that a run was added, so the shard is not idle and may need a merge.
    pub(crate) fn record_new_run(&self, slot: &ShardStateSlot) -> Result<(), ShardError> {
        slot.backlog.set_folded();
        self.note_changed(slot)
    }

    /// Like [`Self::note_stored`], for a caller that has not pinned the shard. It also closes
    /// writable shards if they take too much memory.
    pub(crate) fn note_changed(&self, slot: &ShardStateSlot) -> Result<(), ShardError> {
        let shard = self.open.pin(slot.id)?;
        shard.map_or(Ok(()), |shard| self.note_stored(slot, &shard))?;
        self.open.close_surplus();
        Ok(())
    }

    /// Updates the shard's size and its number of mergeable runs in memory.
    pub(crate) fn note_stored(
        &self,
        slot: &ShardStateSlot,
        shard: &OpenShard,
    ) -> Result<(), ShardError> {
        slot.set_stored(shard.stored()?);
        note_backlog(&self.config, slot, &shard.state()?.runs);
        Ok(())
    }
}

/// Records how many runs wait to be merged, and whether *pruning*, the rewrite of a run without its
/// overwritten rows, is overdue.
fn note_backlog(config: &Config, slot: &ShardStateSlot, runs: &[SortedRun]) {
    let mergeable = runs.iter().filter(|run| may_merge(run, config.merge_limit_bytes));
    slot.backlog.set_mergeable(mergeable.count());

    let is_overdue = is_overdue(config, slot, runs);
    slot.backlog.is_overdue.store(is_overdue, Ordering::Relaxed);
    if is_overdue {
        slot.backlog.set_unmerged();
    }
}

/// Whether the shard has so many unmerged runs that its folds will soon have to wait, or its
/// pruning is overdue.
pub(crate) fn merges_are_behind(config: &Config, slot: &ShardStateSlot) -> bool {
    slot.backlog.mergeable() > config.max_runs / 2
        || slot.backlog.is_overdue.load(Ordering::Relaxed)
}

/// Whether a run can ever be merged.
pub(crate) const fn may_merge(run: &SortedRun, limit: u64) -> bool {
    !run.damaged && run.bytes <= limit
}

pub(crate) fn total_bytes(runs: &[SortedRun]) -> u64 {
    runs.iter().map(|run| run.bytes).sum()
}

/// Whether pruning has fallen behind: the shard's rows are known to be overwritten, and it has
/// grown much since a sample last found nothing to prune.
pub(crate) fn is_overdue(config: &Config, slot: &ShardStateSlot, runs: &[SortedRun]) -> bool {
    slot.backlog.is_overwritten.load(Ordering::Relaxed)
        && has_outgrown(config, slot, runs)
        && prune_candidates(config, runs).next().is_some()
}

/// Whether the shard has grown by more than `OVERDUE_GROWTH_DIVISOR` allows without a new sample.
pub(crate) fn has_outgrown(config: &Config, slot: &ShardStateSlot, runs: &[SortedRun]) -> bool {
    let examined = slot.backlog.examined_bytes.load(Ordering::Relaxed);
    total_bytes(runs) > examined + counted_bytes(config, examined) / OVERDUE_GROWTH_DIVISOR
}

/// The size that a shard of `bytes` counts as.
fn counted_bytes(config: &Config, bytes: u64) -> u64 {
    bytes.max(MIN_SHARD_BYTES.min(config.merge_limit_bytes))
}

/// The runs that are worth a sample for pruning.
pub(crate) fn prune_candidates<'a>(
    config: &Config,
    runs: &'a [SortedRun],
) -> impl Iterator<Item = &'a SortedRun> {
    let bytes = counted_bytes(config, total_bytes(runs));
    let tiny = bytes.min(config.merge_limit_bytes) / TINY_RUN_DIVISOR;
    runs.iter().filter(move |run| !run.damaged && run.bytes > tiny && is_covered(run, runs))
}

/// Whether other runs have enough rows within the times of a run to justify a sample, assuming that
/// their rows are spread evenly. The runs of an appending load only touch at their ends, so they
/// are never sampled.
fn is_covered(run: &SortedRun, runs: &[SortedRun]) -> bool {
    let length = |first: i64, last: i64| u128::from(last.abs_diff(first)) + 1;
    let within = |other: &SortedRun| {
        let shared = length(other.min_time.max(run.min_time), other.max_time.min(run.max_time));
        u128::from(other.rows) * shared / length(other.min_time, other.max_time)
    };
    let rows: u128 = runs.iter().filter(|other| overlaps(run, other)).map(within).sum();
    rows > u128::from(run.rows / (2 * REPLACED_DIVISOR))
}

/// Whether `other` may have replaced rows of `run`.
pub(crate) const fn overlaps(run: &SortedRun, other: &SortedRun) -> bool {
    other.id != run.id
        && !other.damaged
        && other.min_time <= run.max_time
        && run.min_time <= other.max_time
}
