//! A purge frees the space and the series of deleted values, both in shards that are still written
//! and in finished ones.
//!
//! A deletion *covers* the values that it deletes. The purge first looks for covered values: in the
//! shard's outline (its time range and measurements), then among the series keys, and then in the
//! blocks of the series that a deletion applies to ([`find_deleted`]). If there are any, it copies
//! the shard into a new file ([`draft`]): first the [`runs`], while folds continue, and then the
//! [`tables`] of series, while folds wait. All deletions that are pending at that time share the
//! copy. A shard of which nothing remains gets an [`empty`] file instead, which works on a full
//! disk.
//!
//! Invariants: a purge changes no answer, because reads already hide the values that it removes.
//! The shard's *purge mark* names the last deletion that was applied to its file. It is raised only
//! after the covered values are gone, so the purge after a crash simply begins again. A shard
//! without covered values is not written, and a shard that was closed is closed again. Series keep
//! their ids, so blocks without covered values are copied as they are.

mod empty;
mod find_deleted;
mod runs;
mod tables;

use std::{sync::MutexGuard, time::Duration};

use quorate_protocol::{deletion::Deletion, point::key::escape_measurement};

use self::{find_deleted::DeletionFilter, runs::RunCopier};
use super::{cursor::CursorError, draft, oversized};
use crate::{
    StoreState,
    build::work::WriteJob,
    deletions::{HeldPurgeMark, ShardDeletions, Unpurged},
    error::ShardError,
    format::series::{self, SeriesId},
    store::{handle::OpenShard, outline::StoredOutline, slot::ShardStateSlot},
};

/// The most rounds in which a purge copies runs while folds add new ones. It copies the rest while
/// folds wait.
pub(crate) const MAX_COPY_ROUNDS: usize = 8;
/// After a purge, the next purge of the shard waits for this many times as long as it took. A
/// stream of deletions thus shares few rewrites, however large the shard is.
const REST_FACTOR: u32 = 4;
const MAX_REST: Duration = Duration::from_mins(10);
/// The minimum wait after a failure, such as a full disk.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// How long a shard waits for its next purge.
pub(super) fn rest(took: Duration, has_failed: bool) -> Duration {
    let rest = took.saturating_mul(REST_FACTOR).min(MAX_REST);
    if has_failed { rest.max(REST_AFTER_FAILURE) } else { rest }
}

impl StoreState {
    /// Whether a shard may hold covered values, and can be purged. A damaged shard waits for its
    /// repair.
    pub(crate) fn needs_purge(&self, slot: &ShardStateSlot) -> bool {
        let Ok(Some(deletions)) = self.deletions(slot.id) else { return false };
        self.open.marks.has_pending(slot.id, &deletions)
            && slot.health.poisoned().is_none()
            && !slot.health.is_unread()
            && !slot.health.has_damaged_blocks()
    }

    /// Purges a shard of all deletions that the node knows, unless another compaction of the shard
    /// is running. Returns whether it has rewritten the shard.
    pub(crate) fn purge(&self, slot: &ShardStateSlot) -> Result<bool, ShardError> {
        let Some(_merge_guard) = slot.try_begin_merge()? else { return Ok(false) };
        let Ok(Some(deletions)) = self.deletions(slot.id) else { return Ok(false) };
        let was_open = self.open.is_open(slot.id);
        let purged = purge(self, slot, &deletions);
        self.refill_reserve();
        let failure = purged.as_ref().err().filter(|error| !matches!(error, ShardError::Closed));
        *slot.purge_failure() = failure.map(ToString::to_string);
        let is_rewritten = purged?;
        if is_rewritten {
            metrics::counter!("quorate_shard_purges_total").increment(1);
            slot.set_unpurged(Unpurged::default());
            self.note_changed(slot)?;
            slot.backlog.set_unmerged();
        }
        if !was_open {
            self.close_unwritten(slot);
        }
        Ok(is_rewritten)
    }
}

/// Applies the pending deletions to the shard's file, and raises its purge mark. Returns whether
/// the file was replaced.
fn purge(
    store: &StoreState,
    slot: &ShardStateSlot,
    deletions: &ShardDeletions,
) -> Result<bool, ShardError> {
    if oversized::is_due(store, slot)
        && let Some(shard) = store.open.pin(slot.id)?
    {
        oversized::fix_blocks(WriteJob::new(store, slot, &shard))?;
    }

    let mark = deletions.mark().map(HeldPurgeMark::new);
    // A running fold may not know these deletions. Every fold that begins after this lock does.
    let writer = slot.lock_writes()?;
    let pending = pending(store, slot, deletions);
    let pinned = if pending.set.is_empty() { None } else { store.open.pin(slot.id)? };
    let Some(shard) = pinned else {
        store.open.marks.set(slot.id, mark);
        return Ok(false);
    };
    let runs = shard.state()?.runs;
    let next = next_series(&shard)?;
    drop(writer);

    let job = WriteJob::new(store, slot, &shard).long(&runs);
    let deletion_filter = DeletionFilter::new(job, &pending, next)?;
    let written = deletion_filter.examine(&runs).and_then(|found| {
        slot.set_unpurged(found.unpurged);
        if found.unpurged == Unpurged::default() {
            return Ok(None);
        }
        if found.is_everything {
            // A damaged key could have made a series look deleted.
            shard.check_again()?;
            if let Some(writer) = empty::write(job, slot, &runs)? {
                return Ok(Some(writer));
            }
        }
        write(job, slot, &deletion_filter).map(Some)
    });

    // A written draft comes with the write lock. Without covered values, only the mark advances.
    match written {
        Ok(Some(writer)) => draft::install(store, slot, shard, writer, mark),
        Ok(None) => {
            store.open.marks.set(slot.id, mark);
            Ok(false)
        }
        Err(error) => draft::abandon(job, error).map(|()| false),
    }
}

/// Rewrites a shard without the values that `unwanted` covers, and keeps its purge mark. Returns
/// false if the call must be repeated.
pub(crate) fn rewrite_without(
    store: &StoreState,
    slot: &ShardStateSlot,
    unwanted: &ShardDeletions,
) -> Result<bool, ShardError> {
    let _merge_guard = slot.begin_merge()?;
    let Some(shard) = store.open.pin(slot.id)? else { return Ok(true) };
    let runs = shard.state()?.runs;
    let next = next_series(&shard)?;
    let job = WriteJob::new(store, slot, &shard).long(&runs);
    let deletion_filter = DeletionFilter::new(job, unwanted, next)?;
    match write(job, slot, &deletion_filter) {
        Ok(writer) => draft::install(store, slot, shard, writer, store.open.marks.get(slot.id)),
        Err(error) => draft::abandon(job, error).map(|()| false),
    }
}

fn next_series(shard: &OpenShard) -> Result<SeriesId, ShardError> {
    let env = &shard.env;
    Ok(env.read(|txn, tables| series::next_id(txn, tables).map_err(|error| env.wrap(error)))?)
}

/// The deletions that the shard has not been purged of, except for those that its outline shows to
/// cover nothing.
fn pending(store: &StoreState, slot: &ShardStateSlot, all: &ShardDeletions) -> ShardDeletions {
    let purged = store.open.marks.purged(slot.id, all);
    let outline = store.open.outline(slot.id);
    let may_cover = |deletion: &Deletion| {
        all.is_reached_by(deletion)
            && outline.as_ref().is_none_or(|outline| reaches(deletion, outline))
    };
    ShardDeletions { set: all.set.subset(purged, may_cover).into(), ..all.clone() }
}

/// Whether a shard with this outline may have rows of the deletion's times and measurement.
fn reaches(deletion: &Deletion, outline: &StoredOutline) -> bool {
    let predicate = deletion.predicate();
    let may_have = |name: &bytes::Bytes| {
        let mut escaped = Vec::new();
        escape_measurement(&mut escaped, name);

        // `Some(None)` means that the shard certainly lacks the measurement.
        outline.first_key(Some(&escaped)) != Some(None)
    };
    outline.overlaps(&(predicate.from..predicate.to))
        && predicate.measurement.as_ref().is_none_or(may_have)
}

/// Writes the shard without its covered values into a draft. Returns the shard's write lock, so
/// that no fold can make the draft outdated.
fn write<'a>(
    source: WriteJob<'_>,
    slot: &'a ShardStateSlot,
    deletion_filter: &DeletionFilter<'_>,
) -> Result<MutexGuard<'a, ()>, CursorError> {
    // The copy would give damaged tables a valid checksum.
    source.shard.check_again()?;
    let draft = draft::create(source.shard, 1)?;
    let job = WriteJob::new(source.store, slot, &draft);

    // Copy the runs while folds continue, and then the runs that those folds have added.
    let mut copier = RunCopier::new(source.shard, deletion_filter);
    for _ in 0..MAX_COPY_ROUNDS {
        let state = source.shard.state()?;
        if !copier.catch_up(job.long(&state.runs), &state)? {
            break;
        }
    }
    let writer = slot.lock_writes()?;

    let job = job.urgently();
    let state = source.shard.state()?;
    copier.catch_up(job, &state)?;
    tables::copy(source.shard, job, &copier.emptied_series())?;
    copier.finish(job, state)?;
    drop(draft);
    draft::sync(source)?;
    Ok(writer)
}
