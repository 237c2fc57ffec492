//! Finds and removes *stray* rows, whose times lie at or after the end of their shard's group. A
//! group is a time partition, and may be ended earlier than planned.
//!
//! A node can hold such rows if it was unreachable when the group was ended, or if its directory is
//! an old copy.
//!
//! Invariants: the removal touches no earlier row. It reuses the code of a purge, but does not
//! raise the purge mark, which says how far real deletions were applied. The caller must first have
//! written the rows to their present groups (the node's `tasks::strays`).

use std::sync::Arc;

use quorate_protocol::{
    boxed,
    deletion::{Deletion, DeletionRequest, Deletions, Predicate},
    id::{DatabaseId, DeletionId, GroupId, MetaIndex, PolicyId, Sequence, ShardId, Version},
    select::Condition,
};

use super::{ShardStore, StoreState, compact::purge, store::slot::ShardStateSlot};
use crate::{deletions::ShardDeletions, error::ShardError};

impl ShardStore {
    /// Whether a shard is known to have stored rows at or after `end`. It does no I/O.
    pub fn has_strays(&self, shard: ShardId, end: i64) -> bool {
        self.inner.slot(shard).is_some_and(|slot| slot.stored().latest >= Some(end))
    }

    /// Like [`Self::has_strays`], but it first folds such rows, and opens a shard whose latest time
    /// is unknown.
    #[boxed]
    pub async fn find_strays(&self, shard: ShardId, end: i64) -> Result<bool, ShardError> {
        let Some(slot) = self.inner.slot(shard) else { return Ok(false) };
        if is_unknown(&slot) || has_fresh_strays(&slot, end) {
            let inner = Arc::clone(&self.inner);
            self.inner.executor.run(move || inner.store_strays(&slot, end)).await??;
        }
        Ok(self.has_strays(shard, end))
    }

    /// Rewrites a shard without its rows at or after `end`. Returns false if that must be repeated.
    #[boxed]
    pub async fn remove_strays(&self, shard: ShardId, end: i64) -> Result<bool, ShardError> {
        let inner = Arc::clone(&self.inner);
        let slot = inner.slot(shard).ok_or(ShardError::Gone(shard))?;
        let Some(strays) = everything_from(end) else { return Ok(false) };
        let remove = move || {
            let is_removed = purge::rewrite_without(&inner, &slot, &strays)?;
            slot.backlog.set_unmerged();
            let _writer = slot.lock_writes()?;
            inner.note_changed(&slot).map(|()| is_removed)
        };
        self.run_as_fold(remove).await?
    }
}

impl StoreState {
    /// Folds the shard until no stray row is left in memory, and updates its cached latest time.
    fn store_strays(&self, slot: &ShardStateSlot, end: i64) -> Result<(), ShardError> {
        let was_open = self.open.is_open(slot.id);
        while (slot.health.is_unread() || has_fresh_strays(slot, end)) && self.fold(slot)? {}
        let writer = slot.lock_writes()?;
        self.note_changed(slot)?;
        drop(writer);
        if !was_open {
            self.close_unwritten(slot);
        }
        Ok(())
    }
}

/// Whether the latest time of the shard's stored rows is unknown.
fn is_unknown(slot: &ShardStateSlot) -> bool {
    let stored = slot.stored();
    slot.health.is_unread() || (stored.runs > 0 && stored.latest.is_none())
}

fn has_fresh_strays(slot: &ShardStateSlot, end: i64) -> bool {
    !slot.fresh().within(end, i64::MAX, Sequence(u64::MAX)).is_empty()
}

/// Builds a deletion of all values from the time `from` on, for the purge. It never enters the map.
fn everything_from(from: i64) -> Option<ShardDeletions> {
    let tags = Condition::default();
    let to = i64::MAX;
    let predicate = Predicate { policy: None, measurement: None, field: None, tags, from, to };
    let deletion = Deletion {
        id: DeletionId(1),
        request: DeletionRequest { nonce: 0, database: DatabaseId(0), predicate, drops: false },
        version: Version(u64::MAX),
        retired: Vec::new(),
        index: MetaIndex(0),
        at_ns: 0,
        next_group: GroupId(u64::MAX),
    };
    let mut set = Deletions::default();
    set.insert(deletion).ok()?;
    Some(ShardDeletions { set: set.into(), policy: PolicyId::default(), times: from..to })
}
