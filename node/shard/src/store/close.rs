//! Closes a shard after one-time work on it, such as a purge or a verification.
//!
//! Invariant: a shard that is in use, or has fresh batches, stays open.

use std::sync::Arc;

use quorate_protocol::{boxed, id::ShardId};

use super::slot::ShardStateSlot;
use crate::{ShardStore, StoreState, executor::Stopped};

impl ShardStore {
    /// Closes a shard after one-time work on it; see [`StoreState::close_unwritten`].
    #[boxed]
    pub async fn close_unwritten(&self, shard: ShardId) -> Result<(), Stopped> {
        let Some(slot) = self.inner.slot(shard) else { return Ok(()) };
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.close_unwritten(&slot)).await
    }
}

impl StoreState {
    /// Closes a shard at once, unless it is in use or has rows to fold. A shard that is open for
    /// writing takes up to 2 MiB, so work that passes through many shards cannot leave them to the
    /// next sweep of [`crate::idle`].
    pub(crate) fn close_unwritten(&self, slot: &ShardStateSlot) {
        if slot.fresh().first().is_none() {
            self.open.close_idle(slot.id);
        }
    }
}
