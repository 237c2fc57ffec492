//! Resets a shard to an empty file when its old file is damaged or gone.
//!
//! Invariants: a shard that was reset reports that it lacks data ([`ShardStore::lacks`]), from
//! before the first read until repair has fetched everything, also across restarts. It takes writes
//! meanwhile. The caller moves damaged files away only if it knows that other owners have the
//! shard. Journal records that were not folded go into the new file.

use std::{path::PathBuf, sync::MutexGuard};

use quorate_memory::MutexExt;
use quorate_protocol::{boxed, id::ShardId};
use tokio::sync::watch;

use crate::{
    ShardStore, StoreState,
    error::ShardError,
    format::{directory, markers},
    losses::Owner,
    store::slot::ShardStateSlot,
};

impl ShardStore {
    /// Whether the shard has lost data that repair has not fetched again.
    pub fn lacks(&self, shard: ShardId) -> bool {
        self.inner.slot(shard).is_some_and(|slot| slot.health.is_lacking())
    }

    /// All shards that lack data.
    pub fn lacking(&self) -> Vec<ShardId> {
        let slots = self.inner.slots_snapshot();
        slots.iter().filter(|slot| slot.health.is_lacking()).map(|slot| slot.id).collect()
    }

    /// Counts how often a shard has begun to lack data since the store was opened.
    pub fn lost(&self) -> watch::Receiver<u64> {
        self.inner.loss_count.subscribe()
    }

    /// Waits until damaged files or blocks were found. Only one task may wait.
    #[boxed]
    pub async fn damage_found(&self) {
        self.inner.damage_found.notified().await;
    }

    /// The shards that are stopped because their files are damaged.
    pub fn damaged(&self) -> Vec<ShardId> {
        let slots = self.inner.slots_snapshot();
        slots.iter().filter(|slot| slot.health.is_damaged()).map(|slot| slot.id).collect()
    }

    /// Resets a damaged shard to an empty one if its directory is gone or empty, so that there are
    /// no files to keep. Returns whether it did.
    ///
    /// # Errors
    /// As [`Self::reset_damaged`].
    #[doc(hidden)]
    #[boxed]
    pub async fn reset_removed(&self, shard: ShardId) -> Result<bool, ShardError> {
        let inner = self.inner.clone();
        let reset = move || {
            if directory::is_removed(&inner.open.path(shard)) {
                inner.reset_damaged(shard).map(|_| true)
            } else {
                Ok(false)
            }
        };
        self.inner.executor.run(reset).await?
    }

    /// Moves the files of a damaged shard away and continues with an empty shard. Returns the new
    /// path of the old files, or the old one if they were gone.
    ///
    /// # Errors
    /// The shard is not damaged, or its directory cannot be renamed. A damaged shard then stays
    /// stopped.
    #[boxed]
    pub async fn reset_damaged(&self, shard: ShardId) -> Result<PathBuf, ShardError> {
        let inner = self.inner.clone();
        self.inner.executor.run(move || inner.reset_damaged(shard)).await?
    }

    /// Records that repair has fetched everything that the shard had lost.
    ///
    /// # Errors
    /// The marker could not be written. The shard still counts as lacking.
    #[boxed]
    pub async fn mark_refilled(&self, shard: ShardId) -> Result<(), ShardError> {
        let inner = self.inner.clone();
        let Some(slot) = inner.slot(shard).filter(|slot| slot.health.is_lacking()) else {
            return Ok(());
        };
        let losses = slot.health.losses();
        self.inner.executor.run(move || inner.mark_refilled(&slot, losses)).await?
    }

    /// The damaged directories that were moved away, as of the last refresh.
    pub fn moved_directories(&self) -> Vec<(ShardId, PathBuf)> {
        self.inner.moved_directories().clone()
    }

    /// Forgets the moved directories that the operator has deleted.
    #[boxed]
    pub async fn refresh_moved_directories(&self) {
        let inner = self.inner.clone();
        let refresh = move || {
            // Find the deleted directories in a copy of the list, so that no lock is held during
            // I/O.
            let mut all = inner.moved_directories().clone();
            all.retain(|(_, path)| path.symlink_metadata().is_err());
            inner.moved_directories().retain(|one| !all.contains(one));
        };
        // It fails only when the node stops.
        let _ = self.inner.executor.run(refresh).await;
    }
}

impl StoreState {
    pub(crate) fn moved_directories(&self) -> MutexGuard<'_, Vec<(ShardId, PathBuf)>> {
        self.damaged_directories.locked()
    }

    /// Stops the shards whose file was removed. Reads of an open shard would never notice that.
    pub(crate) fn stop_removed(&self) {
        if self.open.check_writable().is_err() {
            return;
        }
        let loss = |slot: &ShardStateSlot| {
            (slot.stored().runs > 0).then(|| self.open.check_present(slot.id).err()).flatten()
        };
        for slot in self.slots_snapshot().iter().filter(|slot| loss(slot).is_some()) {
            // The node holds this lock while it removes a file itself.
            if let Ok(_writer) = slot.lock_writes()
                && let Some(error) = loss(slot)
            {
                self.stop_damaged(slot, &error);
            }
        }
    }

    /// Deletes the damaged directories of a dropped shard.
    pub(crate) fn delete_moved_directories(&self, shard: ShardId) -> Result<(), ShardError> {
        let mut directories = self.moved_directories().clone();
        directories.retain(|(of, _)| *of == shard);
        for (_, path) in directories {
            directory::delete_gradually(&path, &self.config, std::thread::sleep)?;
            self.moved_directories().retain(|(_, one)| *one != path);
        }
        Ok(())
    }

    fn reset_damaged(&self, shard: ShardId) -> Result<PathBuf, ShardError> {
        self.open.check_writable()?;
        let slot = self.slot(shard).filter(|slot| slot.health.is_damaged());
        let slot = slot.ok_or(ShardError::Gone(shard))?;
        // Wait for a running merge first, because it may need the write lock before it ends. No new
        // merge can begin.
        drop(slot.begin_merge());
        // The lock makes a concurrent drop of the shard wait.
        let _writer = slot.lock_writes_unchecked();
        if slot.fresh().is_gone() {
            return Err(ShardError::Gone(shard));
        }
        markers::note_lacking(&self.open.marker(shard))?;
        let aside = self.open.move_away(shard)?;
        self.moved_directories().extend(aside.clone().map(|path| (shard, path)));
        slot.reset();
        self.losses.note(Owner::Here, Some(shard), None);
        self.work_wanted.notify_one();
        Ok(aside.unwrap_or_else(|| self.open.path(shard)))
    }

    /// Ends the shard's state of lacking data, unless it has lost more since its counter of losses
    /// had the value `losses`.
    fn mark_refilled(&self, slot: &ShardStateSlot, losses: u64) -> Result<(), ShardError> {
        let shard = slot.id;
        // The lock keeps new runs from becoming live.
        let _writer = slot.lock_writes()?;
        if !slot.health.is_lacking() || slot.health.losses() != losses {
            return Ok(());
        }
        let pin = self.open.pin(shard)?;
        let stores = pin.map_or(Ok(false), |open| open.state().map(|state| !state.runs.is_empty()));
        markers::note_repaired(&self.open.marker(shard), stores?)?;
        slot.health.set_lacking(false);
        Ok(())
    }
}
