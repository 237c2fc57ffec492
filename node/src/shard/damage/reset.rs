//! Shards that start again with an empty file, because their old one is damaged or gone.
//!
//! Invariants: such a shard says that it lacks data ([`ShardStore::lacks`]), from before anybody can read it
//! until everything is back, also after restarts. It takes writes meanwhile. Damaged files are moved away only
//! if the caller knows that other owners have the shard ([`crate::repair::anew`]). The journal's records that were
//! not folded go into the new file.

use std::{
    path::PathBuf,
    sync::{MutexGuard, PoisonError},
};

use quorate_protocol::id::ShardId;
use tokio::sync::watch;

use crate::{
    losses::Owner,
    shard::{
        Inner, ShardStore,
        error::ShardError,
        format::{directory, markers},
        store::slot::Slot,
    },
};

impl ShardStore {
    /// Whether the shard lacks what it had.
    pub(crate) fn lacks(&self, shard: ShardId) -> bool {
        self.inner.slot(shard).is_some_and(|slot| slot.is_lacking())
    }

    /// All shards that do.
    pub(crate) fn lacking(&self) -> Vec<ShardId> {
        let slots = self.inner.slots_snapshot();
        slots.iter().filter(|slot| slot.is_lacking()).map(|slot| slot.id).collect()
    }

    /// Counts the times that a shard has begun to lack data since the store was opened.
    pub(crate) fn lost(&self) -> watch::Receiver<u64> {
        self.inner.lost.subscribe()
    }

    /// Waits until damaged files or blocks were found. Only one task may wait.
    pub(crate) async fn damage_found(&self) {
        self.inner.damage_found.notified().await;
    }

    /// Shards whose files were found damaged, and which are stopped for it.
    pub(crate) fn damaged(&self) -> Vec<ShardId> {
        let slots = self.inner.slots_snapshot();
        slots.iter().filter(|slot| slot.is_damaged()).map(|slot| slot.id).collect()
    }

    /// Puts the files of such a shard aside and goes on with an empty one; where they are now.
    ///
    /// # Errors
    /// It is none of those, or its directory cannot be renamed: it stays stopped then.
    pub(crate) async fn begin_anew(&self, shard: ShardId) -> Result<PathBuf, ShardError> {
        let inner = self.inner.clone();
        self.inner.executor.run(move || inner.begin_anew(shard)).await?
    }

    /// The shard has everything back that it had.
    ///
    /// # Errors
    /// That could not be written down: it goes on as one that lacks something.
    pub(crate) async fn made_whole(&self, shard: ShardId) -> Result<(), ShardError> {
        let inner = self.inner.clone();
        let Some(slot) = inner.slot(shard).filter(|slot| slot.is_lacking()) else {
            return Ok(());
        };
        let losses = slot.losses();
        self.inner.executor.run(move || inner.made_whole(&slot, losses)).await?
    }

    /// The directories that were moved away, as far as was known when somebody last looked.
    pub(crate) fn aside(&self) -> Vec<(ShardId, PathBuf)> {
        self.inner.aside().clone()
    }

    /// Looks which of them are still there.
    pub(crate) async fn look_aside(&self) {
        let inner = self.inner.clone();
        let look = move || {
            let mut all = inner.aside().clone();
            all.retain(|(_, path)| path.symlink_metadata().is_err());
            inner.aside().retain(|one| !all.contains(one));
        };
        // It fails only when the node stops.
        let _ = self.inner.executor.run(look).await;
    }
}

impl Inner {
    pub(crate) fn aside(&self) -> MutexGuard<'_, Vec<(ShardId, PathBuf)>> {
        self.aside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The shard lacks data from now on.
    pub(crate) fn note_lacking(&self, slot: &Slot) {
        slot.set_lacking(true);
        self.lost.send_modify(|count| *count += 1);
    }

    /// Marks a shard in which a damaged block was found, and asks for the removal of such blocks ([`super::excise`]).
    pub(crate) fn note_damaged_blocks(&self, shard: ShardId) {
        self.losses.note(Owner::Here, Some(shard), None);
        if let Some(slot) = self.slot(shard) {
            slot.set_damaged_blocks(true);
            self.damage_found.notify_one();
        }
    }

    /// Names shards that have stored rows and are not named yet, as those of an earlier version. If that cannot be,
    /// the next start does it.
    pub(crate) fn create_stored_markers(&self, shards: &[ShardId]) {
        let name = |shard: &ShardId| markers::create_stored(&self.open.marker(*shard));
        let named: Result<bool, ShardError> =
            shards.iter().try_fold(false, |new, shard| Ok(name(shard)? || new));
        let done = named.and_then(|new| if new { self.open.sync_markers() } else { Ok(()) });
        if let Err(error) = done {
            tracing::warn!(%error, "the loss of a shard's directory may go unnoticed");
        }
    }

    /// Deletes the directories of a dropped shard that were moved away.
    pub(crate) fn delete_aside(&self, shard: ShardId) -> Result<(), ShardError> {
        let mut of_it = self.aside().clone();
        of_it.retain(|(of, _)| *of == shard);
        for (_, path) in of_it {
            directory::delete_gradually(&path, &self.config, std::thread::sleep)?;
            self.aside().retain(|(_, one)| *one != path);
        }
        Ok(())
    }

    fn begin_anew(&self, shard: ShardId) -> Result<PathBuf, ShardError> {
        let slot = self.slot(shard).filter(|slot| slot.is_damaged());
        let slot = slot.ok_or(ShardError::Gone(shard))?;
        // A merge that has the shard pinned may need the right to write before it ends. No other merge can begin.
        drop(slot.begin_merge());
        // Whoever drops the shard waits.
        let _writer = slot.lock_writes_unchecked();
        if slot.fresh().is_gone() {
            return Err(ShardError::Gone(shard));
        }
        markers::note_lacking(&self.open.marker(shard))?;
        let aside = self.open.move_away(shard)?;
        self.aside().push((shard, aside.clone()));
        slot.reset();
        self.losses.note(Owner::Here, Some(shard), None);
        self.work_wanted.notify_one();
        Ok(aside)
    }

    /// Does nothing if the shard has lost more since it had counted `losses`.
    fn made_whole(&self, slot: &Slot, losses: u64) -> Result<(), ShardError> {
        let shard = slot.id;
        // No run becomes live meanwhile.
        let _writer = slot.lock_writes()?;
        if !slot.is_lacking() || slot.losses() != losses {
            return Ok(());
        }
        let pin = self.open.pin(shard)?;
        let stores = pin.map_or(Ok(false), |open| open.state().map(|state| !state.runs.is_empty()));
        markers::note_whole(&self.open.marker(shard), stores?)?;
        slot.set_lacking(false);
        Ok(())
    }
}
