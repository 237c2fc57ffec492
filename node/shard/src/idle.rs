//! Closes the unused shards that take much memory, so that an idle node gives it back.
//!
//! Invariant: a shard that is read or written at least once a minute stays open, unless it is open
//! for writing although its time range is over. Its next read then opens it for reading only. Small
//! read-only shards stay open even if they are never used.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::{StoreState, lmdb, store::registry::UnusedShard};

/// The time between two *sweeps*, the regular searches for unused shards.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The number of sweep intervals without use after which a writable or large shard is closed.
/// Together they exceed a minute, so that a shard that is written once a minute keeps its series
/// cache.
const UNUSED_SWEEPS: u32 = 9;
/// One in this many sweeps also looks for shards whose file was removed.
const PRESENCE_SWEEPS: u64 = 6;

/// Sweeps the pool, and refills the reserve of disk space, until the store is closed.
pub(crate) async fn close_unused(store: Arc<StoreState>) {
    let mut sweeps = 0_u64;
    while store.cancel.run_until_cancelled(sleep(SWEEP_INTERVAL)).await.is_some() {
        store.repair_threads.end_idle().await;
        let inner = Arc::clone(&store);
        sweeps += 1;
        let sweep = move || {
            if sweeps.is_multiple_of(PRESENCE_SWEEPS) {
                inner.stop_removed();
            }
            inner.sweep();
            inner.refill_reserve();
        };
        if store.executor.run(sweep).await.is_err() {
            return;
        }
    }
}

impl StoreState {
    /// Ages the caches of reads, and closes the shards that have been unused for long enough.
    fn sweep(&self) {
        if let Some(reads) = self.read_memory.get() {
            reads.lend_to_windows();
            reads.windows.age(SWEEP_INTERVAL);
            reads.names.age(SWEEP_INTERVAL);
        }
        let mut unused = self.open.sweep();
        unused.retain(|unused| self.is_due(unused));
        if unused.is_empty() {
            return;
        }
        for unused in &unused {
            self.open.close_idle(unused.id);
        }
        lmdb::release_memory();
    }

    /// Whether an unused shard should be closed now.
    fn is_due(&self, unused: &UnusedShard) -> bool {
        let is_over = || self.slot(unused.id).is_some_and(|slot| slot.backlog.is_over());
        let is_costly = unused.is_writable || unused.is_large;
        // If a shard gets little data, closing it between its folds would write as much as the
        // folds do.
        let awaits_fold =
            || self.slot(unused.id).is_some_and(|slot| slot.fresh().first().is_some());
        (is_costly && unused.sweeps >= UNUSED_SWEEPS && !awaits_fold())
            || (unused.is_writable && is_over())
    }
}
