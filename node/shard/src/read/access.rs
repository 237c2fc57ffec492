//! Gives a read access to the file of its shard, one transaction at a time.
//!
//! Invariants: a read pins its shard only for one transaction, which takes some milliseconds. It
//! fails if the shard is dropped or loses data meanwhile.
//!
//! A query begins with [lookups](AccessPattern::Lookup), which read only the pages that it needs.
//! If the reads of a shard keep waiting for single pages, they get the kernel's read-around.

use std::{path::Path, sync::Arc};

use heed::RoTxn;
use quorate_protocol::{
    deletion::{Cover, Deletion},
    id::{DeletionId, Sequence, ShardId},
    point::key::unescape_measurement,
};

use super::{block_cache::UnreadableBlock, memory::ReadMemory};
use crate::{
    ShardStore, StoreState,
    deletions::ShardDeletions,
    error::ShardError,
    fault::Step,
    format::{quarantine, run::BlockKey, state::SortedRun, tables::ShardTables},
    lmdb::{AccessPattern, DiskWaits},
    memtable::{FreshBatch, index::IndexLimits},
    request::{scope::ScanScope, time_slice::TimeSlice},
    store::{handle::OpenShard, outline::StoredOutline, slot::ShardStateSlot},
};

/// One read transaction of a shard, with the state that a read needs during it.
#[derive(Clone, Copy)]
pub(super) struct ShardSnapshot<'a> {
    pub(super) id: ShardId,
    pub(super) shard: &'a OpenShard,
    pub(super) txn: &'a RoTxn<'a>,
    pub(super) tables: &'a ShardTables,
    /// The live runs.
    pub(super) runs: &'a [SortedRun],
    /// The deletions that may cover values of these runs.
    pub(super) pending: Option<PendingDeletions<'a>>,
    pub(super) time_slice: &'a TimeSlice,
    pub(super) memory: &'a ReadMemory,
}

/// The deletions of a shard, of which those after `purged` are *pending*: their values may still be
/// in the file, so a read must hide them.
#[derive(Clone, Copy)]
pub(super) struct PendingDeletions<'a> {
    deletions: &'a ShardDeletions,
    purged: DeletionId,
}

impl<'a> PendingDeletions<'a> {
    /// Whether a pending deletion may cover a stored value that a read wants.
    pub(super) fn may_hide_wanted_values(&self, scope: &ScanScope) -> bool {
        let wanted = scope.measurement.as_deref().map(unescape_measurement);
        self.deletions.pending(self.purged).map(Deletion::predicate).any(|predicate| {
            let names = predicate.measurement.as_deref().zip(wanted.as_deref());
            predicate.overlaps(self.deletions.policy, scope.times.start, scope.times.end)
                && names.is_none_or(|(deleted, wanted)| deleted == wanted)
        })
    }

    /// The deletions to apply to the stored rows of a series, unless none of them is pending.
    pub(super) fn cover(&self, key: &[u8]) -> Option<Cover<'a>> {
        Some(self.deletions.cover(key, self.purged)).filter(|cover| !cover.is_empty())
    }
}

/// The shard of a read, as it was when the read was admitted.
#[derive(Clone)]
pub struct Access {
    pub(super) store: Arc<StoreState>,
    pub(super) id: ShardId,
    /// The shard's state in memory, or `None` if the shard has no data.
    pub(super) slot: Option<Arc<ShardStateSlot>>,
    /// The deletions that the node knew when the read began.
    pub(super) deletions: Option<ShardDeletions>,
    /// How often the shard had lost data when the read began.
    losses: u64,
    /// Whether the read has asked for the first pages of a cold shard, which it does only once.
    has_prefetched: bool,
    /// The time slice in which the read works.
    pub(super) time_slice: TimeSlice,
}

impl ShardStore {
    /// Admits a read of a shard. The read fails if the shard is dropped or loses data from now on.
    pub fn access(&self, shard: ShardId) -> Result<Access, ShardError> {
        Access::new(&self.inner, shard)
    }
}

/// Changes whenever a name of a fresh batch may have gone although the outline has stayed. That
/// happens if a deletion covers only fresh rows, and if a fold of such rows stores nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Removals {
    /// The last journal record that is folded.
    folded: Sequence,
    /// The newest deletion, if the shard has fresh batches.
    deletion: Option<DeletionId>,
}

impl Access {
    pub(super) fn new(store: &Arc<StoreState>, id: ShardId) -> Result<Self, ShardError> {
        if store.is_dropped(id) {
            return Err(ShardError::Gone(id));
        }
        let deletions = store.deletions(id).map_err(|_| ShardError::Gone(id))?;
        let slot = store.slot(id);
        let losses = slot.as_ref().map_or(0, |slot| slot.health.losses());
        let store = Arc::clone(store);
        let time_slice = TimeSlice::default();
        Ok(Self { store, id, slot, deletions, losses, has_prefetched: false, time_slice })
    }

    /// The limits within which this read uses the index of fresh batches.
    pub(super) fn index_limits(&self) -> IndexLimits<'_> {
        IndexLimits {
            budget: &self.store.reads().indexed,
            large: FreshBatch::large(&self.store.config),
            time_slice: &self.time_slice,
        }
    }

    /// The deletions that may cover stored values now.
    pub(super) fn pending(&self) -> Option<PendingDeletions<'_>> {
        let deletions = self.deletions.as_ref()?;
        let purged = self.store.open.marks.purged(self.id, deletions);
        (purged < deletions.set.newest()).then_some(PendingDeletions { deletions, purged })
    }

    /// Whether a list of names needs only the keys of the stored and the fresh series: the shard is
    /// intact, and has no pending deletion within the scope. Call this before reading the outline,
    /// because a purge changes the outline first.
    pub(super) fn is_settled(&self, scope: &ScanScope) -> bool {
        let Some(slot) = &self.slot else { return false };
        let is_gone = slot.fresh().is_gone();
        !is_gone
            && slot.health.losses() == self.losses
            && !slot.health.is_lacking()
            && !slot.health.is_unread()
            && slot.health.poisoned().is_none()
            && !self.pending().is_some_and(|pending| pending.may_hide_wanted_values(scope))
    }

    /// The journal record of the newest fresh batch, or `None` if there is no such batch.
    pub(super) fn last_fresh(&self) -> Option<Sequence> {
        let fresh = self.slot.as_ref()?.fresh();
        fresh.first().map(|_| fresh.last())
    }

    /// The latest events that may have removed names of fresh batches.
    pub(super) fn removals(&self) -> Removals {
        let folded = self.slot.as_ref().map(|slot| slot.fresh().applied()).unwrap_or_default();
        let deletions = self.deletions.as_ref().filter(|_| self.last_fresh().is_some());
        Removals { folded, deletion: deletions.map(|deletions| deletions.set.newest()) }
    }

    /// The outline (time range and first keys) of the stored rows, if it is known without any I/O.
    pub(super) fn known_outline(&self) -> Option<Arc<StoredOutline>> {
        self.store.open.outline(self.id)
    }

    /// The outline of the stored rows, or `None` if the shard was never folded. This call blocks.
    pub(super) fn outline(&self) -> Result<Option<Arc<StoredOutline>>, ShardError> {
        let Some(slot) = &self.slot else { return Ok(None) };
        if let Some(outline) = self.known_outline() {
            return Ok(Some(outline));
        }
        let pinned = self.store.open.pin(self.id);
        let outline = pinned.and_then(|pin| pin.map(|shard| shard.outline()).transpose());
        outline.map_err(|error| self.store.stop_if_damaged(slot, error))
    }

    /// Opens the shard, and asks for the pages that every read of it needs. This call blocks.
    pub(super) fn prefetch(&self) {
        if self.slot.is_some()
            && let Ok(Some(shard)) = self.store.open.pin(self.id)
        {
            shard.env.prefetch_if_cold();
        }
    }

    /// Only the end of a time slice bounds the faults of one transaction, so a read without one,
    /// such as that of a repair, never uses lookups.
    fn pattern(&self, shard: &OpenShard) -> AccessPattern {
        let mut is_walked = false;
        shard.env.with_recent_reads(&mut |recent| is_walked = recent.need_read_around);
        if self.time_slice.is_timed() && !is_walked {
            AccessPattern::Lookup
        } else {
            AccessPattern::Bulk
        }
    }

    /// Fails if the shard has lost data since the read was admitted.
    pub(super) fn check_losses(&self) -> Result<(), ShardError> {
        let has_lost = self.slot.as_ref().is_some_and(|slot| slot.health.losses() != self.losses);
        if has_lost { Err(ShardError::LostRows(self.id)) } else { Ok(()) }
    }

    /// Runs `body` in one read transaction. Returns `None` if the shard was never folded.
    pub(super) fn read<T>(
        &mut self,
        body: impl FnOnce(ShardSnapshot<'_>) -> heed::Result<T>,
    ) -> Result<Option<T>, ShardError> {
        let Some(slot) = &self.slot else { return Ok(None) };
        self.store.probe.at(Step::ScanPage)?;
        if slot.fresh().is_gone() {
            return Err(ShardError::Gone(self.id));
        }

        // An error that shows damage also stops the shard.
        let stop = |error| self.store.stop_if_damaged(slot, error);

        let mut result = None;
        if let Some(pin) = self.store.open.pin(self.id).map_err(stop)? {
            let shard: &OpenShard = &pin;
            if !std::mem::replace(&mut self.has_prefetched, true) {
                shard.env.prefetch_if_cold();
            }

            let waits = DiskWaits::watch();

            let id = self.id;
            let pending = self.pending();
            let time_slice = &self.time_slice;
            let memory = self.store.reads();

            let read = shard.env.read_as(self.pattern(shard), |txn, tables| {
                let runs = &shard.state_in(txn, tables)?.runs;
                let read = body(ShardSnapshot {
                    id,
                    shard,
                    txn,
                    tables,
                    runs,
                    pending,
                    time_slice,
                    memory,
                });
                read.map_err(|error| ShardError::from(shard.env.wrap(error)))
            });
            result = Some(read.map_err(stop)?);
            shard.env.note_waits(waits);
        }

        self.check_losses().map(|()| result)
    }

    /// Reports a damaged block that the read has met.
    pub(super) fn report(&self, block: &UnreadableBlock) -> Result<(), ShardError> {
        // Pin the shard, so that the quarantine cannot recreate the directory of a shard that is
        // being dropped.
        let Some(shard) = self.store.open.pin(self.id)? else { return Ok(()) };
        report_damage(&self.store, self.id, &shard.path, block.key, &block.bytes)
    }
}

/// Reports a damaged block. The first report of a block also copies it to quarantine and counts it.
pub(crate) fn report_damage(
    store: &StoreState,
    id: ShardId,
    shard: &Path,
    key: BlockKey,
    bytes: &[u8],
) -> Result<(), ShardError> {
    // Report the loss every time, because an earlier repair mark may have been lost in a crash.
    store.note_damaged_blocks(id);
    let name = quarantine::block_name(key);
    if quarantine::keep(shard, &name, bytes, "its checksum or its format is wrong")? {
        tracing::error!(shard = %shard.display(), name, "a stored block is damaged");
        store.counters.bad_block();
    }
    Ok(())
}
