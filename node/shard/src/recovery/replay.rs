//! Folds shards while the journal is replayed at the start. The journal may hold more than fits
//! into memory, if the budget for fresh batches was lowered.
//!
//! Invariant: these folds run before the store knows any deletions, so they may write deleted
//! values. They therefore reset the purge marks of their shards, which say how far deletions were
//! applied; see [`crate::deletions`]. The records of a shard that cannot be folded stay in memory,
//! as they do in a running node.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::id::ShardId;

use crate::{ShardStore, build::work::log_failure, store::slot::ShardStateSlot};

impl ShardStore {
    /// Whether fresh batches exceed their budget, so that [`Self::fold_replayed`] may fold.
    #[doc(hidden)]
    #[must_use]
    pub fn is_over_budget(&self) -> bool {
        self.inner.budget.used() > self.inner.budget.limit()
    }

    /// Folds the largest shards if fresh batches exceed their budget. The call blocks. `failed`
    /// collects the shards that are not tried again.
    pub fn fold_replayed(&self, failed: &mut BTreeSet<ShardId>) {
        let store = &self.inner;
        while self.is_over_budget() {
            let slots = store.slots_snapshot();
            let may_fold = |slot: &&Arc<ShardStateSlot>| {
                !failed.contains(&slot.id) && !slot.health.is_unread()
            };
            let largest = slots.iter().filter(may_fold).max_by_key(|slot| slot.fresh().bytes());
            // If other shards hold the memory, a fold for each record would make countless runs and
            // free nothing.
            let enough = store.budget.limit() / 4 / slots.len().max(1) as u64;
            let Some(slot) = largest.filter(|slot| slot.fresh().bytes() > enough) else { return };
            if !log_failure(slot.id, store.fold(slot)) {
                failed.insert(slot.id);
            }

            // No background merges run yet, so merge here if the shard has too many runs.
            while !self.has_room(slot.id) && log_failure(slot.id, store.merge_now(slot)) {}
        }
    }
}
