//! Finishes the recovery of an *unread* shard, which the start could not open, before anything is
//! written to it.
//!
//! Invariant: the shard stays unread until its `applied` is durably at or below the last record
//! that the store was offered. [`crate::recovery`] gives the reasons.

use std::sync::atomic::Ordering;

use crate::{
    StoreState,
    build::work::WriteJob,
    error::ShardError,
    fault::Step,
    format::{state, summary::ShardSummary},
    store::{handle::OpenShard, slot::ShardStateSlot},
};

impl StoreState {
    /// Recovers a shard that is still unread. Returns whether it was unread.
    ///
    /// # Errors
    /// The shard still cannot be read, or it is damaged and now poisoned.
    pub(crate) fn recover_unread(&self, slot: &ShardStateSlot) -> Result<bool, ShardError> {
        if !slot.health.is_unread() {
            return Ok(false);
        }
        let _writer = slot.lock_writes()?;
        if !slot.health.is_unread() {
            return Ok(false);
        }
        let pinned = self.open.pin(slot.id);
        let found =
            pinned.and_then(|pin| pin.map(|shard| self.recover_summary(slot, &shard)).transpose());
        match found {
            Ok(Some(found)) => {
                slot.fresh().folded(found.applied);
                slot.set_stored(found.stored);
                if found.stored.runs > 0 {
                    self.open.create_stored_markers(&[slot.id]);
                }
                self.highest_version.fetch_max(found.highest_version.0, Ordering::Relaxed);
            }
            // The shard has no format marker, so it has never stored anything.
            Ok(None) => {}
            Err(error) if error.is_permanent() => return Err(self.stop_damaged(slot, &error)),
            Err(error) => return Err(error),
        }
        slot.health.set_read();
        tracing::info!(shard = %slot.id, "opened the shard after it had failed to open at startup");
        Ok(true)
    }

    /// Returns the summary of a shard, after lowering its `applied` to the last record that the
    /// store was offered.
    fn recover_summary(
        &self,
        slot: &ShardStateSlot,
        shard: &OpenShard,
    ) -> Result<ShardSummary, ShardError> {
        let offered = self.accepted();
        let mut state = shard.state()?;
        if state.applied > offered {
            state.applied = offered;
            let record = state.encode();
            WriteJob::new(self, slot, shard)
                .commit(Step::Flip, |txn, tables| tables.state.put(txn, state::KEY, &record))?;
        }
        shard.summary()
    }
}
