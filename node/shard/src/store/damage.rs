//! Records the damage that any module finds in a shard, and tells the node about it.
//!
//! Invariant: this module only changes the shard's [health](super::health) and reports losses. It
//! changes no file. [`crate::damage`] later removes what is damaged.

use std::{fmt::Display, path::Path, sync::atomic::Ordering::Relaxed};

use quorate_protocol::id::ShardId;

use super::{pool::OpenShards, slot::ShardStateSlot};
use crate::{
    StoreState,
    error::ShardError,
    format::directory,
    losses::{Losses, Owner},
};

impl StoreState {
    /// Stops all writes to a shard until a restart has recovered it.
    pub(crate) fn poison(&self, slot: &ShardStateSlot, cause: &dyn Display) -> ShardError {
        self.open.mark_poisoned(slot.id);
        let advice = "check the disk, then restart the node";
        slot.health.set_poison(&format!("a sync failed ({cause}); help: {advice}"))
    }

    /// Stops a shard whose files are damaged, and reports that it may lack any of its data.
    pub(crate) fn stop_damaged(&self, slot: &ShardStateSlot, error: &ShardError) -> ShardError {
        let stopped = stop(&self.open, &self.losses, slot, error);
        self.loss_count.send_modify(|count| *count += 1);
        self.damage_found.notify_one();
        stopped
    }

    /// Stops the shard if an error shows that its files are damaged. Returns the error for the
    /// caller.
    pub(crate) fn stop_if_damaged(&self, slot: &ShardStateSlot, error: ShardError) -> ShardError {
        // After a failed sync, LMDB reports errors about files that the next start recovers.
        let is_news = slot.health.poisoned().is_none() || error.is_unreadable();
        if error.is_damage() && is_news { self.stop_damaged(slot, &error) } else { error }
    }

    /// Marks the shard as lacking, in memory.
    pub(crate) fn note_lacking(&self, slot: &ShardStateSlot) {
        slot.health.set_lacking(true);
        self.loss_count.send_modify(|count| *count += 1);
    }

    /// Records that a damaged block was found in a shard, and requests its removal
    /// ([`crate::damage::remove_blocks`]).
    pub(crate) fn note_damaged_blocks(&self, shard: ShardId) {
        self.losses.note(Owner::Here, Some(shard), None);
        if let Some(slot) = self.slot(shard) {
            slot.health.set_damaged_blocks(true);
            self.damage_found.notify_one();
        }
    }

    /// Requests a compaction that fixes the shard's oversized blocks.
    pub(crate) fn note_oversized(&self, slot: &ShardStateSlot) {
        slot.backlog.has_oversized.store(true, Relaxed);
        slot.backlog.set_unmerged();
        self.work_wanted.notify_one();
    }
}

/// Stops a shard because of a permanent error, and reports that it may lack any of its data.
pub(crate) fn stop(
    open: &OpenShards,
    losses: &Losses,
    slot: &ShardStateSlot,
    error: &ShardError,
) -> ShardError {
    let cause = damage_advice(error, &open.path(slot.id));
    losses.note(Owner::Here, Some(slot.id), None);
    open.mark_poisoned(slot.id);
    let stopped = slot.health.set_poison(&cause);
    if error.is_damage() {
        // Nothing more is read from the files, or written to them.
        open.block(slot.id, &cause);
        slot.health.set_damaged();
    }
    stopped
}

/// Tells the operator why a shard with damaged files takes no writes, and what happens next.
fn damage_advice(error: &ShardError, path: &Path) -> String {
    if directory::is_removed(path) {
        return format!(
            "its directory {} is gone or empty, so the shard starts empty and is rebuilt from its \
             other replicas, if it has any",
            path.display()
        );
    }
    let why = match error {
        ShardError::BadDirectory { why, .. } => (*why).to_owned(),
        other => other.to_string(),
    };
    format!(
        "its files are damaged ({why}); the node rebuilds the shard once all its other replicas \
         are up; help: if it has none, stop the node, move {} away, start it, and load a backup \
         with 'quorate write'",
        path.display()
    )
}
