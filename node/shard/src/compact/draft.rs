//! Replaces the file of a shard by a new one, for a dense pass or a purge.
//!
//! LMDB never shrinks a file, so only a new file gives space back. The new file begins as a
//! *draft*: a complete environment in a subdirectory of the shard, which no reader sees. It is
//! synced, and one rename makes it live.
//!
//! Invariants: after a crash at any point, the shard has either its old file or its new one. A
//! leftover draft is removed when the shard is opened. The caller holds the shard's
//! [`MergeGuard`](crate::store::slot::MergeGuard).

use std::{
    fs::{self, File},
    path::Path,
    sync::MutexGuard,
    thread,
};

use super::{cursor::CursorError, merge::mark_run_damaged};
use crate::{
    StoreState,
    build::work::WriteJob,
    config::Config,
    deletions::HeldPurgeMark,
    disk::{self, SystemDisk},
    error::ShardError,
    fault::Step,
    format::directory::{self, DRAFT_DIRECTORY},
    lmdb,
    store::{handle::OpenShard, pool::PinnedShard, slot::ShardStateSlot},
};

/// The name of the old file in that subdirectory, after the draft has replaced it.
const REPLACED_FILE: &str = "old.mdb";
const DATA_FILE: &str = "data.mdb";
/// The size of a draft's transactions, as a multiple of [`Config::txn_bytes`]. They can be larger
/// because each costs a sync, and only the small merges that run in between wait for them.
pub(crate) const DRAFT_TXN_FACTOR: usize = 4;

/// Creates an empty draft of a shard. Its runs get `format`, or the shard's format if that is
/// newer.
pub(super) fn create(shard: &OpenShard, format: u32) -> Result<OpenShard, ShardError> {
    let format = shard.raise_format(format)?;
    directory::remove_draft(&shard.path)?;
    let path = shard.path.join(DRAFT_DIRECTORY);
    fs::create_dir(&path).map_err(directory::io_error("create", &path))?;
    let txn_bytes = shard.config.txn_bytes.saturating_mul(DRAFT_TXN_FACTOR);
    OpenShard::open_draft(path, Config { txn_bytes, ..shard.config }, format)
}

/// Creates a draft that will get no runs. It uses the disk space that the node holds in reserve, if
/// there is any, so that it works on a full disk.
pub(super) fn create_from_reserve(source: WriteJob<'_>) -> Result<OpenShard, ShardError> {
    let WriteJob { store, shard, .. } = source;
    directory::remove_draft(&shard.path)?;
    let path = shard.path.join(DRAFT_DIRECTORY);
    if store.reserve.get().is_none_or(|reserve| reserve.take(&path).is_err()) {
        return create(shard, 1);
    }
    lmdb::initialize_in_place(&path)?;
    OpenShard::open_draft(path, shard.config, 1)
}

/// Closes a draft, and frees the preallocated space after the end of its file.
pub(super) fn close_and_trim(draft: OpenShard) -> Result<(), ShardError> {
    let path = draft.path.join(DATA_FILE);
    drop(draft);
    let file = File::options().write(true).open(&path);
    file.and_then(|file| file.set_len(file.metadata()?.len()))
        .map_err(directory::io_error("truncate", &path))
}

/// Removes a draft that could not be written. If the cause is a damaged block, its run is marked as
/// damaged, and the call succeeds.
pub(super) fn abandon(job: WriteJob<'_>, error: CursorError) -> Result<(), ShardError> {
    match error {
        CursorError::DamagedBlock(block) => {
            directory::remove_draft(&job.shard.path)?;
            mark_run_damaged(job, &block)
        }
        CursorError::Shard(error) => {
            // A test that simulates a crash leaves the draft behind. If the removal fails, the
            // draft is removed when the shard is next opened.
            if !matches!(error, ShardError::Interrupted) {
                let _ = directory::remove_draft(&job.shard.path);
            }
            Err(error)
        }
    }
}

/// Makes the complete and closed draft of a shard durable.
pub(super) fn sync(job: WriteJob<'_>) -> Result<(), ShardError> {
    let draft = job.shard.path.join(DRAFT_DIRECTORY);
    let file = draft.join(DATA_FILE);
    File::open(&file)
        .and_then(|file| file.sync_all())
        .map_err(directory::io_error("sync", &file))?;
    directory::sync(&draft)?;
    job.at(Step::DenseWritten)
}

/// Makes a synced draft the file of its shard, and then frees the old file. `mark` names the last
/// deletion that was applied to the draft, and `writer` is the shard's write lock. Returns false,
/// and removes the draft, if other threads keep the shard pinned (in use) for too long.
pub(super) fn install(
    store: &StoreState,
    slot: &ShardStateSlot,
    shard: PinnedShard<'_>,
    writer: MutexGuard<'_, ()>,
    mark: Option<HeldPurgeMark>,
) -> Result<bool, ShardError> {
    let path = shard.path.clone();
    drop(shard);
    let draft = path.join(DRAFT_DIRECTORY);

    let replaced = store.open.replace(slot.id, || {
        store.probe.at(Step::Replace)?;
        // The link keeps the old file alive. Otherwise the rename would free all of it while no
        // shard can be opened.
        let _ = fs::hard_link(path.join(DATA_FILE), draft.join(REPLACED_FILE));
        // A finished shard has no lock file. Without shared memory, the new file needs one, also
        // while the disk is full.
        lmdb::move_lock(&draft, &path);
        move_file(store, &draft, &path)?;
        store.open.marks.set(slot.id, mark);
        Ok(())
    })?;

    drop(writer);
    if !replaced {
        return directory::remove_draft(&path).map(|()| false);
    }

    directory::delete_gradually(&draft, &store.config, |pause| {
        slot.note_progress();
        // The reserve gets the first of the freed space, before waiting writes take it all.
        store.refill_reserve();
        if !store.cancel.is_cancelled() {
            thread::sleep(pause);
        }
    })?;
    Ok(true)
}

/// Moves the synced file of an environment into the directory of a closed shard, durably.
pub(crate) fn move_file(store: &StoreState, from: &Path, to: &Path) -> Result<(), ShardError> {
    let file = to.join(DATA_FILE);
    disk::install(&SystemDisk, &from.join(DATA_FILE), &file)
        .map_err(directory::io_error("replace", &file))?;
    Ok(store.probe.at(Step::Replaced)?)
}
