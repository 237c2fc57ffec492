//! Verifies shards that have no checksum, or whose file was changed while the node was stopped.
//!
//! Invariant: a shard gets a checksum only after a complete verification without a problem. Writes
//! continue meanwhile. The caller decides when this happens.

use std::sync::Arc;

use quorate_protocol::{boxed, id::ShardId};

use crate::{
    ShardStore, build::work::WriteJob, error::ShardError, fault::Step, format::checksum,
    store::slot::ShardStateSlot,
};

impl ShardStore {
    /// The shards that need `Self::certify`: those whose file has changed while the node was
    /// stopped, and those without a checksum. Shards with known damage wait for their repair.
    pub fn unverified(&self) -> Vec<ShardId> {
        let is_unverified = |slot: &&Arc<ShardStateSlot>| {
            let stored = slot.stored();
            let is_old = stored.runs > 0 && !stored.has_checksum;
            (is_old || slot.health.is_suspect())
                && slot.health.poisoned().is_none()
                && !slot.health.has_damaged_blocks()
        };
        self.inner.slots_snapshot().iter().filter(is_unverified).map(|slot| slot.id).collect()
    }

    /// Verifies a shard. An intact shard gets a checksum if it has none.
    ///
    /// # Errors
    /// The shard cannot be read or written.
    #[boxed]
    pub async fn certify(&self, shard: ShardId) -> Result<(), ShardError> {
        let store = self.clone();
        self.run_verification(move || store.certify_now(shard)).await?
    }

    fn certify_now(&self, shard: ShardId) -> Result<(), ShardError> {
        let inner = &*self.inner;
        let slot = inner.slot(shard).ok_or(ShardError::Gone(shard))?;
        let mut verification = self.verify_begin(shard);
        let report = loop {
            if inner.cancel.is_cancelled() {
                return Err(ShardError::Closed);
            }
            if let Some(report) = verification.step_and_act(self)? {
                break report;
            }
        };
        slot.health.set_suspect(false);
        if !report.is_good() || slot.stored().has_checksum {
            return Ok(());
        }
        let _writer = slot.lock_writes()?;
        let Some(open) = inner.open.pin(shard)? else { return Ok(()) };
        WriteJob::new(inner, &slot, &open).urgently().commit(Step::Flip, checksum::create)?;
        tracing::info!(%shard, "verified the shard and stored a checksum for its tables");
        inner.note_stored(&slot, &open)
    }
}
