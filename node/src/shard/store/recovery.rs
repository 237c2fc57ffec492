//! Finding out what shards hold: when the store opens, or later where that was not possible.
//!
//! Opening believes a shard's summary and opens what has none that can be believed. A shard whose directory
//! is missing or empty although it has stored rows ([`crate::shard::format::markers`]) begins anew. One that is damaged
//! is poisoned, and may begin anew later ([`crate::shard::damage::reset`]). One that could not be opened for a reason that
//! may pass (descriptors, memory, room, permissions) is *unread*: whoever scans it opens it, and whoever
//! folds it, the background at every tick among them, takes note of what is found.
//!
//! Invariant: a shard takes a record in live only if its `applied` is known and lies below it; a
//! shard that is unread or poisoned at the start takes none, whatever sequences the journal gives
//! out. From this follows that what is skipped was folded, and that the journal keeps what was not:
//! - All that the journal replays for an unread shard counts as fresh, which holds
//!   [`ShardStore::applied_through`] back and answers scans together with what is stored. Once
//!   `applied` is read, what it covers is forgotten: it was taken in by an earlier start, which knew
//!   `applied`.
//! - [`ShardStore::found_applied`] does not count the unread, so that a journal which has lost its
//!   end may give sequences again that such a shard has applied. So `applied` is first lowered,
//!   durably, to the last record that the store was offered: all that the shard ever takes in
//!   comes behind that. Too low is never wrong: a record that is folded twice changes nothing.
//! - [`ShardStore::highest_version`] counts what is stored from then on. The node saves the highest
//!   version before it gives up the journal's records, and so does not depend on it.

use std::{
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use quorate_protocol::id::{Sequence, ShardId, Version};
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{handle::OpenShard, pool::OpenShards, slot::Slot};
use crate::{
    executor::Executor,
    lmdb,
    losses::{Losses, Owner},
    shard::{
        Config, Inner, ShardError, ShardStore, SlotEntry, Slots,
        build::work::Work,
        counters::Counters,
        fault::{NoProbe, Probe, Step},
        format::{
            directory,
            markers::{self, Markers},
            state,
            summary::{self, Summary},
        },
        write::{fresh::Budget, stall::Stalls},
    },
};

impl ShardStore {
    /// Opens the store in `dir`, which is created if it is missing. Opens only the shards that were
    /// open when the store ended without [`Self::close`]; of the others it reads two small files.
    ///
    /// # Errors
    /// A shard of a newer format, or a directory that cannot be listed. A damaged shard is poisoned;
    /// one that cannot be opened now is tried again.
    pub fn open(config: Config, dir: &Path, executor: Executor) -> Result<Self, ShardError> {
        Self::open_keyed(config, dir, executor, 0)
    }

    /// As [`Self::open`]; `key` is a random number that nobody else knows, for the hashes by which
    /// series are found in memory: whoever knows it might choose tags that make two series one.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_keyed(
        config: Config,
        dir: &Path,
        executor: Executor,
        key: u64,
    ) -> Result<Self, ShardError> {
        Self::open_as(config, [dir, dir], executor, Arc::new(NoProbe), key, false)
    }

    /// As [`Self::open_keyed`], with what is known of shards ([`outside`]) in the directory `names`, which outlives `dir`.
    /// `after_crash`: the process has ended in a way that an unreadable file may explain; what was open then is read
    /// through before LMDB sees it.
    pub(crate) fn open_named(
        config: Config,
        [dir, names]: [&Path; 2],
        executor: Executor,
        key: u64,
        after_crash: bool,
    ) -> Result<Self, ShardError> {
        Self::open_as(config, [dir, names], executor, Arc::new(NoProbe), key, after_crash)
    }

    /// As [`Self::open`]; `probe` watches every step, for tests.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_probed(
        config: Config,
        dir: &Path,
        executor: Executor,
        probe: Arc<dyn Probe>,
    ) -> Result<Self, ShardError> {
        Self::open_as(config, [dir, dir], executor, probe, 0, false)
    }

    fn open_as(
        config: Config,
        [dir, names]: [&Path; 2],
        executor: Executor,
        probe: Arc<dyn Probe>,
        key: u64,
        after_crash: bool,
    ) -> Result<Self, ShardError> {
        let mut ids = directory::list(dir)?;
        // All markers first: with a newer format anywhere, nothing is touched anywhere.
        for id in &ids {
            if let Err(error @ ShardError::NewerFormat { .. }) =
                directory::check(&directory::path(dir, *id))
            {
                return Err(error);
            }
        }
        let Markers { named, aside } = markers::list(names, dir)?;
        ids.extend(named.keys());
        ids.sort_unstable();
        ids.dedup();
        let open = OpenShards::new(dir, names, config, key);
        let budget = Budget::new(config.fresh_bytes);
        let slots = Slots::default();
        let mut highest = Version(0);
        let mut found_applied = Sequence(0);
        let (losses, mut unnamed) = (Losses::default(), Vec::new());
        for id in ids {
            let slot = Slot::new(id, Arc::clone(&budget));
            let mut lacks = named.get(&id).copied();
            slot.set_suspect(summary::is_outdated(&open.path(id)));
            match find(&open, dir, id, after_crash) {
                Ok(Some(found)) => {
                    highest = highest.max(found.highest_version);
                    found_applied = found_applied.max(found.applied);
                    slot.fresh().folded(found.applied);
                    slot.set_stored(found.stored);
                    slot.set_damaged_blocks(found.stored.damaged);
                    if lacks.is_none() && found.stored.runs > 0 {
                        unnamed.push(id);
                    }
                }
                Ok(None) if lacks.is_none() => continue,
                Ok(None) => {
                    tracing::error!(shard = %id, "the directory of a shard is gone or empty; the shard begins anew");
                    markers::note_lacking(&open.marker(id))?;
                    lacks = Some(true);
                }
                // Its damage costs no other shard anything, and the journal keeps its records.
                Err(error) if error.is_permanent() => {
                    stop(&open, &losses, &slot, &error);
                    if error.is_damage() {
                        unnamed.push(id);
                    }
                }
                Err(error) => {
                    tracing::warn!(shard = %id, %error, "cannot open the shard; trying again");
                    slot.set_unread();
                }
            }
            if lacks == Some(true) {
                // Its mark may have ended just before the node did.
                losses.note(Owner::Here, Some(id), None);
                slot.set_lacking(true);
            }
            slots.insert(id, SlotEntry::Live(Arc::new(slot)));
        }
        let inner = Inner {
            config,
            executor,
            probe,
            open,
            slots,
            in_order: Mutex::default(),
            budget,
            stalls: Stalls::default(),
            counters: Counters::default(),
            losses,
            lost: watch::Sender::new(0),
            damage_found: Notify::new(),
            aside: Mutex::new(aside),
            finished: Mutex::default(),
            accepted: AtomicU64::new(0),
            highest_version: AtomicU64::new(highest.0),
            found_applied,
            released: watch::Sender::new(Sequence(0)),
            work_wanted: Notify::new(),
            cancel: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        // Of an earlier version, which did not name its shards.
        inner.create_stored_markers(&unnamed);
        Ok(Self { inner: Arc::new(inner) })
    }
}

/// Stops a shard because of an error that lasts, and notes that it may lack anything.
fn stop(open: &OpenShards, losses: &Losses, slot: &Slot, error: &ShardError) -> ShardError {
    let cause = damage_advice(error, &open.path(slot.id));
    losses.note(Owner::Here, Some(slot.id), None);
    open.distrust(slot.id);
    let stopped = slot.set_poison(&cause);
    if error.is_damage() {
        // Reading it may end the process, or give rows that nobody wrote.
        open.block(slot.id, &cause);
        slot.set_damaged();
    }
    stopped
}

/// Why a shard whose files are damaged takes no writes, and what helps.
fn damage_advice(error: &ShardError, path: &Path) -> String {
    let why = match error {
        ShardError::BadDirectory { why, .. } => (*why).to_owned(),
        other => other.to_string(),
    };
    format!(
        "its files are damaged ({why}); the node restores the shard by itself once all of its other owners are up. If \
         the shard has no other owner, stop the node, move {} away, start it, and load a backup with 'quorate write'",
        path.display()
    )
}

/// What a shard holds; `None` if it has no marker yet.
fn find(
    open: &OpenShards,
    dir: &Path,
    id: ShardId,
    after_crash: bool,
) -> Result<Option<Summary>, ShardError> {
    let path = directory::path(dir, id);
    if let Some(found) = summary::read(&path) {
        directory::check(&path)?;
        if found.stored.runs > 0 {
            directory::note_filled(&path);
        }
        return Ok(Some(found));
    }
    if after_crash && path.join("data.mdb").exists() {
        lmdb::read_through(&path, 0, u64::MAX)?;
    }
    open.pin(id)?.map(|shard| shard.summary()).transpose()
}

impl Inner {
    /// Reads a shard that is still unread; whether it was.
    ///
    /// # Errors
    /// It still cannot be read, or is damaged and poisoned now.
    pub(crate) fn recover_unread(&self, slot: &Slot) -> Result<bool, ShardError> {
        if !slot.is_unread() {
            return Ok(false);
        }
        let _writer = slot.lock_writes()?;
        if !slot.is_unread() {
            return Ok(false);
        }
        let pinned = self.open.pin(slot.id);
        let found = pinned.and_then(|pin| pin.map(|shard| self.found(slot, &shard)).transpose());
        match found {
            Ok(Some(found)) => {
                slot.fresh().folded(found.applied);
                slot.set_stored(found.stored);
                if found.stored.runs > 0 {
                    self.create_stored_markers(&[slot.id]);
                }
                self.highest_version.fetch_max(found.highest_version.0, Ordering::Relaxed);
            }
            // It has never had a marker: nothing was ever stored.
            Ok(None) => {}
            Err(error) if error.is_permanent() => return Err(self.stop_damaged(slot, &error)),
            Err(error) => return Err(error),
        }
        slot.set_read();
        tracing::info!(shard = %slot.id, "the shard could be opened after all");
        Ok(true)
    }

    /// Stops a shard whose files are damaged, and notes that it may lack anything.
    pub(crate) fn stop_damaged(&self, slot: &Slot, error: &ShardError) -> ShardError {
        let stopped = stop(&self.open, &self.losses, slot, error);
        self.lost.send_modify(|count| *count += 1);
        self.damage_found.notify_one();
        stopped
    }

    /// Stops the shard if an error shows that its files are damaged. Returns the error for the caller.
    pub(crate) fn stop_if_damaged(&self, slot: &Slot, error: ShardError) -> ShardError {
        // After a failed sync, LMDB reports errors about files that the next start recovers.
        let is_news = slot.poisoned().is_none() || error.is_unreadable();
        if error.is_damage() && is_news { self.stop_damaged(slot, &error) } else { error }
    }

    /// What a shard holds, its `applied` not beyond what the store was offered.
    fn found(&self, slot: &Slot, shard: &OpenShard) -> Result<Summary, ShardError> {
        let (offered, mut state) = (self.accepted(), shard.state()?);
        if state.applied > offered {
            state.applied = offered;
            let record = state.encode();
            Work::new(self, slot, shard)
                .commit(Step::Flip, |txn, [.., states]| states.put(txn, state::KEY, &record))?;
        }
        shard.summary()
    }
}
