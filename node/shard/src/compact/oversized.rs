//! Fixes the *oversized* blocks that release 0.1.5 stored and then mistook for damaged ones. An
//! oversized block has more cells (rows times fields) than a new block may have.
//!
//! Readers now accept such a block, so only two things are left to do: to clear the marks that call
//! it damaged, and to rewrite its run for older readers and for transfers. A compaction does both
//! before its own work, which could remove the block and so hide the cause of the marks. It looks
//! for such blocks if the shard had marks of damage when the node started, or if a verification has
//! seen such a block.
//!
//! Invariants: marks are cleared only after the whole shard was verified. A copy leaves the
//! quarantine only if a live run has the same bytes. A block that is only in quarantine is
//! reported, and stays there.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
};

use quorate_memory::MutexExt;
use quorate_protocol::{boxed, id::ShardId};
use tokio::sync::Notify;

use crate::{
    ShardStore, StoreState,
    build::work::WriteJob,
    compact::merge,
    error::ShardError,
    fault::Step,
    format::{
        block::BlockView,
        quarantine,
        run::{self, BlockKey},
        state::{self, SortedRun},
    },
    store::slot::ShardStateSlot,
    verify,
};

/// The findings about oversized blocks that the node has to act on.
#[derive(Debug, Default)]
pub(crate) struct OversizedFindings {
    /// The shards whose only known damage were oversized blocks.
    cleared_shards: Mutex<BTreeSet<ShardId>>,
    /// The oversized blocks that are only in quarantine.
    quarantined_blocks: Mutex<BTreeSet<(ShardId, PathBuf)>>,
    /// Notified when either set has gained an entry.
    changed: Notify,
}

#[doc(hidden)]
impl ShardStore {
    /// Waits until [`Self::take_cleared`] or [`Self::removed_oversized`] may have something new.
    /// Only one task may wait.
    #[boxed]
    pub async fn oversized_found(&self) {
        self.inner.oversized.changed.notified().await;
    }

    /// The shards that were found intact since the last call, and whose files show no other cause
    /// for a repair mark than oversized blocks.
    pub fn take_cleared(&self) -> BTreeSet<ShardId> {
        std::mem::take(&mut self.inner.oversized.cleared_shards.locked())
    }

    /// The oversized blocks that an earlier release has moved to quarantine, as of the last
    /// refresh.
    pub fn removed_oversized(&self) -> BTreeSet<(ShardId, PathBuf)> {
        self.inner.oversized.quarantined_blocks.locked().clone()
    }

    /// Forgets the quarantined blocks whose files the operator has removed.
    #[boxed]
    pub async fn refresh_removed_oversized(&self) {
        let inner = Arc::clone(&self.inner);
        let mut gone = self.removed_oversized();
        let refresh = move || {
            gone.retain(|(_, path)| !path.exists());
            inner.oversized.quarantined_blocks.locked().retain(|one| !gone.contains(one));
        };
        // It fails only when the node stops.
        let _ = self.inner.executor.run(refresh).await;
    }
}

/// Whether [`fix_blocks`] would read the shard.
pub(crate) fn is_due(store: &StoreState, slot: &ShardStateSlot) -> bool {
    let is_marked =
        || slot.health.has_damaged_blocks() || store.losses.suspicion(slot.id).is_some();
    slot.backlog.has_oversized.load(Relaxed)
        || (slot.backlog.is_unreviewed.load(Relaxed) && is_marked())
}

/// Fixes the oversized blocks of a shard, if it may have any. The caller holds the shard's merge
/// guard.
pub(crate) fn fix_blocks(job: WriteJob<'_>) -> Result<(), ShardError> {
    let WriteJob { store, slot, shard, .. } = job;
    let runs = if is_due(store, slot) { oversized_runs(job)? } else { Vec::new() };
    if slot.backlog.is_unreviewed.load(Relaxed) || !runs.is_empty() {
        // `kept` are the quarantined copies of blocks that are still in their runs, so the copies
        // are not needed. `others` counts the files that may stand for real losses.
        let (kept, others) = classify_copies(job)?;
        if !runs.is_empty() && verify::is_intact(job)? {
            clear_marks(job)?;
            if others == 0 && !slot.health.is_lacking() {
                store.oversized.cleared_shards.locked().insert(slot.id);
                store.oversized.changed.notify_one();
            }
        }
        if let Err(error) = kept.iter().try_for_each(|copy| quarantine::remove(copy)) {
            tracing::warn!(shard = %slot.id, %error, "cannot remove the quarantined copy of a block that turned out to be intact");
        }
    }
    // The blocks can be read, so a rewrite that fails is left to the next verification, and other
    // compactions go on.
    slot.backlog.is_unreviewed.store(false, Relaxed);
    slot.backlog.has_oversized.store(false, Relaxed);
    for id in runs {
        // A small merge may have replaced the run meanwhile.
        let Some(run) = shard.state()?.run(id).copied() else { continue };
        if !run.damaged && merge::split_blocks_again(job, run)? {
            tracing::info!(shard = %slot.id, run = id, "oversized blocks were rewritten");
            store.note_stored(slot, shard)?;
        }
    }
    Ok(())
}

fn is_oversized(block: &[u8]) -> bool {
    BlockView::parse(block).is_ok_and(|view| view.is_oversized())
}

/// The ids of the live runs that have an oversized block.
fn oversized_runs(job: WriteJob<'_>) -> Result<Vec<u32>, ShardError> {
    let env = &job.shard.env;
    let runs = job.shard.state()?.runs;
    let mut found = Vec::new();
    for SortedRun { id, .. } in &runs {
        let mut after = BlockKey::before_blocks(*id);
        while let Some((key, block)) = env.read(|txn, tables| {
            run::block_after(txn, &tables.runs, after).map_err(|error| env.wrap(error))
        })? {
            if is_oversized(&block) {
                found.push(*id);
                break;
            }
            after = key;
            job.check_cancelled()?;
            job.yield_cpu();
            job.store.merge_small_runs_first(&job.long(&runs));
        }
    }
    Ok(found)
}

/// Classifies the files in the shard's quarantine. Returns the copies of oversized blocks that are
/// still in their runs, and the number of all other files. An oversized block that is only in
/// quarantine is reported to the node.
fn classify_copies(job: WriteJob<'_>) -> Result<(Vec<PathBuf>, usize), ShardError> {
    let WriteJob { store, slot, shard, .. } = job;
    let mut kept = Vec::new();
    let mut others = 0;
    // A quarantine that cannot be read must not keep the shard from being compacted.
    let Ok(copies) = quarantine::list(&shard.path) else { return Ok((kept, 1)) };
    let read = |path: &Path| fs::read(path).ok().filter(|copy| is_oversized(copy));
    for (path, key) in copies {
        let Some((key, copy)) = key.and_then(|key| Some((key, read(&path)?))) else {
            others += 1;
            continue;
        };
        let is_stored = shard.env.read(|txn, tables| {
            let stored =
                tables.runs.get(txn, &key.encode()).map_err(|error| shard.env.wrap(error))?;
            Ok::<_, ShardError>(stored == Some(&copy))
        })?;
        if is_stored && shard.state()?.is_live(key.run) {
            kept.push(path);
        } else {
            others += 1;
            store.oversized.quarantined_blocks.locked().insert((slot.id, path));
            store.oversized.changed.notify_one();
        }
    }
    Ok((kept, others))
}

/// Clears the marks of damage of a shard that is intact.
fn clear_marks(job: WriteJob<'_>) -> Result<(), ShardError> {
    let WriteJob { store, slot, shard, .. } = job;
    let writer = slot.lock_writes()?;
    let mut state = shard.state()?;
    for run in &mut state.runs {
        run.damaged = false;
    }
    let record = state.encode();
    job.urgently().commit(Step::Flip, |txn, tables| tables.state.put(txn, state::KEY, &record))?;
    drop(writer);
    slot.health.set_damaged_blocks(false);
    store.note_stored(slot, shard)
}
