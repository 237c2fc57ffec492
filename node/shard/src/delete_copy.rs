//! Deletes this node's copy of a shard that other nodes still own. Unlike a dropped shard, it may
//! come back later.
//!
//! Invariants: the caller's condition `is_unwanted` is checked while no batch can arrive and no
//! read can reach the file. So every batch that is accepted after the condition has ceased to hold
//! is kept. Reads that began earlier fail instead of returning too few rows. The journal may bring
//! batches of the shard back at the next start; they are then deleted again.

use std::sync::Arc;

use quorate_protocol::id::{Sequence, ShardId};

use crate::{ShardStore, StoreState, error::ShardError};

impl ShardStore {
    /// The last journal record that a shard has taken.
    pub fn last_record(&self, shard: ShardId) -> Sequence {
        self.inner.slot(shard).map_or(Sequence(0), |slot| slot.fresh().last())
    }

    /// Empties a shard and deletes its files, if `is_unwanted` holds and the shard has no record
    /// after `last`. Returns whether it did.
    ///
    /// # Errors
    /// The files could not be removed.
    pub async fn forget(
        &self,
        shard: ShardId,
        last: Sequence,
        is_unwanted: impl FnOnce() -> bool + Send + 'static,
    ) -> Result<bool, ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.forget(shard, last, is_unwanted)).await?
    }
}

impl StoreState {
    fn forget(
        &self,
        shard: ShardId,
        last: Sequence,
        is_unwanted: impl FnOnce() -> bool,
    ) -> Result<bool, ShardError> {
        let Some(slot) = self.slot(shard) else { return Ok(false) };
        // A poisoned shard refuses the guard, but no compaction of it can begin either.
        let _compaction = slot.begin_merge();
        let _writer = slot.lock_writes_unchecked();
        let removed = self.open.remove_if(shard, || {
            let mut fresh = slot.fresh();
            let may = !fresh.is_gone() && fresh.last() <= last && is_unwanted();
            if may {
                // Discard the fresh batches, by treating them as folded.
                fresh.folded(last);
                slot.set_forgotten();
            }
            may
        })?;
        if removed {
            self.delete_moved_directories(shard)?;
            self.publish_released();
        }
        Ok(removed)
    }
}
