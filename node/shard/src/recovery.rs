//! Recovers the state of each shard when the store opens, or later if the shard cannot be read
//! then.
//!
//! A shard that was closed cleanly has a *summary* file with the facts that a start needs, such as
//! `applied`, the last journal record that the shard has folded. A *marker* file outside the
//! shard's directory says that the shard has rows.
//!
//! The store trusts a valid summary, and opens only the shards without one. There are three kinds
//! of trouble:
//!
//! - A shard whose directory is missing or empty although its marker says that it has rows is
//!   reset.
//! - A damaged shard is poisoned, and may be reset later ([`crate::damage::reset`]).
//! - A shard that cannot be opened for a transient reason (descriptors, memory, space, permissions)
//!   is *unread*. Each scan tries to open it. Each fold does too, at least once per tick, and
//!   finishes the recovery ([`crate::write::unread`]).
//!
//! Invariant: a shard takes a live write only if its `applied` is known and lies below the write's
//! sequence. A shard that is unread or poisoned at the start takes none. So every skipped record
//! was folded, and the journal keeps all others:
//!
//! - All records that the journal replays for an unread shard count as fresh. They hold
//!   [`ShardStore::applied_through`] back, and scans merge them with the stored rows. Once
//!   `applied` is read, the records up to it are discarded, because an earlier run of the node has
//!   folded them.
//! - [`ShardStore::found_applied`] ignores unread shards, so a journal that has lost its end may
//!   reuse sequences that such a shard has applied. Therefore `applied` is first lowered, durably,
//!   to the last record that the store was offered. All later writes come after that. A value that
//!   is too low is harmless, because folding a record twice changes nothing.
//! - [`ShardStore::highest_version`] includes the shard's stored rows only from then on. The node
//!   does not depend on that, because it saves the highest version before it releases journal
//!   records.

mod replay;

use std::{
    path::Path,
    sync::{Arc, Mutex, OnceLock, atomic::AtomicU64},
};

use quorate_protocol::id::{Sequence, ShardId, Version};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    ShardStore, SlotEntry, SlotsByShard, StoreState,
    compact::oversized::OversizedFindings,
    config::Config,
    counters::StoreCounters,
    deletions::HeldPurgeMark,
    disk_watch::DiskWatch,
    error::ShardError,
    executor::Executor,
    fault::{NoProbe, Probe},
    format::{
        block::MAX_CELLS,
        directory,
        markers::{self, ShardMarkers},
        summary::{self, ShardSummary},
    },
    healing::HealingTimeShare,
    losses::{Losses, Owner},
    memtable::MemtableBudget,
    read::repair_worker::RepairThreads,
    store::{damage::stop, pool::OpenShards, slot::ShardStateSlot},
    write::{memory::FoldMemory, stall::FoldStalls},
};

/// The directories of a store.
#[derive(Clone, Copy)]
struct StoreDirectories<'a> {
    /// The directory that holds the shards.
    dir: &'a Path,
    /// The directory that holds the shards' marker files. It may be the same as `dir`.
    marker_directory: &'a Path,
}

impl ShardStore {
    /// Opens the store in `dir`, which is created if it is missing. It opens only the shards that
    /// were open when the store ended without [`Self::close`]. For each other shard it reads two
    /// small files.
    ///
    /// # Errors
    /// A shard has a newer format, or the directory cannot be listed. Other trouble is no error: a
    /// damaged shard is poisoned, and a shard that cannot be opened now is tried again later.
    pub fn open(config: Config, dir: &Path, executor: Executor) -> Result<Self, ShardError> {
        Self::open_probed(config, dir, executor, Arc::new(NoProbe))
    }

    /// Like [`Self::open`], with the [`markers`] in the separate directory `names`. `key` is a
    /// secret random number for the hashes by which series are found in memory. An attacker who
    /// knew it could choose tags that make two series collide.
    pub fn open_named(
        config: Config,
        [dir, names]: [&Path; 2],
        executor: Executor,
        disk: DiskWatch,
        key: u64,
    ) -> Result<Self, ShardError> {
        Self::open_as(
            config,
            StoreDirectories { dir, marker_directory: names },
            executor,
            disk,
            Arc::new(NoProbe),
            key,
        )
    }

    /// Like [`Self::open`], with a `probe` that observes every step, for tests.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_probed(
        config: Config,
        dir: &Path,
        executor: Executor,
        probe: Arc<dyn Probe>,
    ) -> Result<Self, ShardError> {
        Self::open_as(
            config,
            StoreDirectories { dir, marker_directory: dir },
            executor,
            DiskWatch::default(),
            probe,
            0,
        )
    }

    fn open_as(
        config: Config,
        StoreDirectories { dir, marker_directory: names }: StoreDirectories<'_>,
        executor: Executor,
        disk: DiskWatch,
        probe: Arc<dyn Probe>,
        key: u64,
    ) -> Result<Self, ShardError> {
        let mut ids = directory::list(dir)?;
        // Check all format markers first, so that no shard is changed if any has a newer format.
        for id in &ids {
            if let Err(error @ ShardError::NewerFormat { .. }) =
                directory::check(&directory::path(dir, *id))
            {
                return Err(error);
            }
        }

        let ShardMarkers { lacking_by_shard: named, damaged_directories: aside } =
            markers::list(names, dir)?;
        ids.extend(named.keys());
        ids.sort_unstable();
        ids.dedup();

        let open = OpenShards::new(dir, names, disk.clone(), config, key);
        let budget = MemtableBudget::new(config.fresh_bytes);
        let slots = SlotsByShard::default();
        let mut highest = Version(0);
        let mut found_applied = Sequence(0);
        let losses = Losses::default();
        let mut without_marker = Vec::new();

        for id in ids {
            let slot = ShardStateSlot::new(id, Arc::clone(&budget));

            // `lacks` is `None` without a marker. Otherwise it says whether the shard has lost
            // data.
            let mut lacks = named.get(&id).copied();
            slot.health.set_suspect(summary::is_outdated(&open.path(id)));
            match read_summary(&open, dir, id) {
                Ok(Some(found)) => {
                    highest = highest.max(found.highest_version);
                    found_applied = found_applied.max(found.applied);
                    slot.fresh().folded(found.applied);
                    slot.set_stored(found.stored);
                    slot.health.set_damaged_blocks(found.stored.damaged);
                    open.marks.set(id, found.purged.map(HeldPurgeMark::saved));
                    if lacks.is_none() && found.stored.runs > 0 {
                        without_marker.push(id);
                    }
                }

                // The shard has never stored anything.
                Ok(None) if lacks.is_none() => continue,
                Ok(None) => {
                    tracing::error!(shard = %id, "the directory of a shard is gone or empty; the shard starts empty");
                    markers::note_lacking(&open.marker(id))?;
                    lacks = Some(true);
                }
                // The damage affects no other shard, and the journal keeps the records of this one.
                Err(error) if error.is_permanent() => {
                    stop(&open, &losses, &slot, &error);
                    if error.is_damage() {
                        without_marker.push(id);
                    }
                }
                Err(error) => {
                    tracing::warn!(shard = %id, %error, "cannot open the shard; will retry");
                    slot.health.set_unread();
                }
            }

            if lacks == Some(true) {
                // Report the loss again, because its repair mark may have ended just before the
                // node stopped.
                losses.note(Owner::Here, Some(id), None);
                slot.health.set_lacking(true);
            }

            slots.insert(id, SlotEntry::Live(Arc::new(slot)));
        }

        let inner = StoreState {
            config,
            executor,
            disk,
            probe,
            open,
            slots,
            sorted_slots: Mutex::default(),
            read_memory: OnceLock::new(),
            page_cache: Mutex::default(),
            budget,
            fold_memory: FoldMemory::new(&config),
            verification_permits: Arc::new(Semaphore::new(config.verifications())),
            stalls: FoldStalls::default(),
            repair_threads: RepairThreads::default(),
            healing_share: HealingTimeShare::new(&config),
            counters: StoreCounters::default(),
            reserve: OnceLock::new(),
            deletion_source: OnceLock::new(),
            losses,
            loss_count: watch::Sender::new(0),
            damage_found: Notify::new(),
            damaged_directories: Mutex::new(aside),
            finished_shards: Mutex::default(),
            accepted: AtomicU64::new(0),
            highest_version: AtomicU64::new(highest.0),
            #[cfg(test)]
            writes_format_1: false.into(),
            max_block_cells: MAX_CELLS.into(),
            oversized: OversizedFindings::default(),
            found_applied,
            released: watch::Sender::new(Sequence(0)),
            work_wanted: Notify::new(),
            has_merge_backlog: false.into(),
            cancel: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };

        // The first release wrote no markers.
        inner.open.create_stored_markers(&without_marker);
        Ok(Self { inner: Arc::new(inner) })
    }
}

/// Reads the summary of a shard, and opens the shard if necessary. Returns `None` if it has no
/// format marker yet.
fn read_summary(
    open: &OpenShards,
    dir: &Path,
    id: ShardId,
) -> Result<Option<ShardSummary>, ShardError> {
    let path = directory::path(dir, id);
    if !directory::check(&path)? {
        return Ok(None);
    }
    if let Some(found) = summary::read(&path) {
        if found.stored.runs > 0 {
            directory::note_filled(&path);
        }
        return Ok(Some(found));
    }
    open.pin(id)?.map(|shard| shard.summary()).transpose()
}
