//! Finds the [deletions](crate::deletions) of a shard, and reports how far it is purged.
//!
//! Invariant: the deletions of a shard are asked for anew by each read and each new run, and their
//! time range includes every row that the shard may hold.

use quorate_protocol::id::ShardId;

use super::slot::ShardStateSlot;
use crate::{
    ShardStore, StoreState,
    deletions::{DeletionSource, ShardDeletions, Unpurged},
    error::ShardGone,
};

impl ShardStore {
    /// Tells the store where it finds the deletions of its shards. Only the first call counts.
    pub fn apply_deletions(&self, source: DeletionSource) {
        self.inner.deletion_source.get_or_init(|| source);
    }

    /// The series and bytes that a purge will free in a shard, or `None` if no deletion is pending.
    /// The numbers are 0 until the purge has examined the shard. This call does no I/O.
    pub fn unpurged(&self, shard: ShardId) -> Option<Unpurged> {
        let slot = self.inner.slot(shard).filter(|slot| slot.stored().runs > 0)?;
        let deletions = self.inner.deletions(shard).ok()??;
        self.inner.open.marks.has_pending(shard, &deletions).then(|| slot.unpurged())
    }

    /// The shards that still hold deleted values because their purge has failed or cannot begin,
    /// each with the cause.
    pub fn failed_purges(&self) -> Vec<(ShardId, String)> {
        let slots = self.inner.slots_snapshot();
        let cause = |slot: &ShardStateSlot| {
            if slot.health.has_damaged_blocks() {
                Some("it has damaged blocks, which must be repaired first".to_owned())
            } else {
                slot.purge_failure().clone()
            }
        };
        let failed = slots.iter().filter_map(|slot| Some((slot.id, cause(slot)?)));
        failed.filter(|(shard, _)| self.unpurged(*shard).is_some()).collect()
    }
}

impl StoreState {
    /// The deletions of a shard's database, if it has any.
    pub(crate) fn deletions(&self, shard: ShardId) -> Result<Option<ShardDeletions>, ShardGone> {
        let mut found = self.deletion_source.get().map_or(Ok(None), |source| source(shard))?;
        // Widen the times to the latest row that the shard may hold. The map was read first, so a
        // run that begins too late to be counted here knows all deletions in that map.
        if let Some(ShardDeletions { times, .. }) = &mut found
            && let Some(slot) = self.slot(shard)
        {
            times.end = times.end.max(slot.latest_possible().saturating_add(1));
        }
        Ok(found)
    }

    /// The deletions that a new run with rows up to the time `latest` must leave out. The caller
    /// holds the shard's write lock. After a start the map may be behind the mark, which then falls
    /// back to the last deletion that the run respects.
    pub(crate) fn deletions_for_run(
        &self,
        slot: &ShardStateSlot,
        latest: i64,
    ) -> Option<ShardDeletions> {
        let shard = slot.id;
        slot.note_begun(latest);
        self.open.marks.lower_for_run(shard, || self.deletions(shard).ok().flatten())
    }
}
