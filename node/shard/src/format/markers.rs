//! Marker files outside a shard's directory, by which the node notices that the directory was lost.
//!
//! A shard is *lacking* from the loss of its data until repair has fetched it again from other
//! nodes.
//!
//! Invariants: the marker `N.stored` is durable before the first run of shard N is live, and is
//! removed only with the shard. So if the directory is missing or empty while the marker exists,
//! data was lost. The marker is renamed to `N.lacking` before the shard is reset, and keeps that
//! name until repair has fetched everything.
//!
//! Markers have their own directory, so that they also outlive the directory of all shards.
//! `N.damaged`, next to the shards, is a damaged directory that the node has moved away and never
//! opens. The first release ignores all of these files. Callers pass the path of a marker without
//! its extension.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use quorate_protocol::id::ShardId;

use super::directory::{io_error, sync};
use crate::error::ShardError;

const STORED_EXTENSION: &str = "stored";
const LACKING_EXTENSION: &str = "lacking";
const DAMAGED: &str = "damaged";

/// The markers of all shards of a store.
#[derive(Debug, Default)]
pub(crate) struct ShardMarkers {
    /// The shards that have a marker, and whether each is lacking.
    pub(crate) lacking_by_shard: BTreeMap<ShardId, bool>,
    /// Damaged directories that were moved away.
    pub(crate) damaged_directories: Vec<(ShardId, PathBuf)>,
}

/// Reads the markers in `names`, and lists the damaged directories in `root`.
pub(crate) fn list(names: &Path, root: &Path) -> Result<ShardMarkers, ShardError> {
    if !names.exists() {
        // The node starts even if a full disk has no space for the directory.
        let made = fs::create_dir_all(names).map_err(io_error("create", names));
        if let Err(error) = made.and_then(|()| sync_parent(names)) {
            tracing::warn!(%error, "cannot create the directory of marker files; the loss of a shard's directory may go \
                 unnoticed");
        }
    }
    let mut outside = ShardMarkers::default();
    let known = if names.exists() { entries(names)? } else { Vec::new() };
    for (id, kind, _) in known {
        match &kind[..] {
            STORED_EXTENSION => {
                outside.lacking_by_shard.entry(id).or_insert(false);
            }
            LACKING_EXTENSION => {
                outside.lacking_by_shard.insert(id, true);
            }
            _ => {}
        }
    }
    let aside = entries(root)?.into_iter().filter(|(_, kind, _)| kind.starts_with(DAMAGED));
    outside.damaged_directories = aside.map(|(id, _, path)| (id, path)).collect();
    outside.damaged_directories.sort_unstable();
    Ok(outside)
}

/// Lists the entries whose name is a shard id with an extension. Returns the shard, the extension
/// and the path of each.
fn entries(directory: &Path) -> Result<Vec<(ShardId, String, PathBuf)>, ShardError> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(io_error("list", directory))? {
        let entry = entry.map_err(io_error("list", directory))?;
        let name = entry.file_name();
        let Some((id, kind)) = name.to_str().and_then(|name| name.split_once('.')) else {
            continue;
        };
        if let Ok(id) = id.parse() {
            found.push((ShardId(id), kind.to_owned(), entry.path()));
        }
    }
    Ok(found)
}

/// Whether the shard has stored rows and is not lacking.
pub(crate) fn is_stored(name: &Path) -> bool {
    name.with_extension(STORED_EXTENSION).exists()
}

/// Records durably that the shard has stored rows.
pub(crate) fn note_stored(name: &Path) -> Result<(), ShardError> {
    if create_stored(name)? { sync_parent(name) } else { Ok(()) }
}

/// Like [`note_stored`] without the sync, so that a caller can sync many markers at once. Returns
/// whether the marker is new.
pub(crate) fn create_stored(name: &Path) -> Result<bool, ShardError> {
    let stored = name.with_extension(STORED_EXTENSION);
    if stored.exists() || name.with_extension(LACKING_EXTENSION).exists() {
        return Ok(false);
    }
    let created = File::create(&stored).or_else(|error| match stored.parent() {
        // The directory of the markers was deleted. Markers are only a precaution, so that must not
        // stop a fold.
        Some(names) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir_all(names)?;
            File::create(&stored)
        }
        _ => Err(error),
    });
    created.map(|_| true).map_err(io_error("create", &stored))
}

/// Records durably that the shard has lost data.
pub(crate) fn note_lacking(name: &Path) -> Result<(), ShardError> {
    let stored = name.with_extension(STORED_EXTENSION);
    let lacking = name.with_extension(LACKING_EXTENSION);
    // A rename needs no free space, so it works on a full disk.
    match fs::rename(&stored, &lacking) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if let Some(names) = lacking.parent() {
                fs::create_dir_all(names).map_err(io_error("create", names))?;
            }
            File::create(&lacking).map_err(io_error("create", &lacking))?;
        }
        done => done.map_err(io_error("rename", &stored))?,
    }
    sync_parent(name)
}

/// Records durably that repair has fetched everything. `stores` says whether the shard has rows.
pub(crate) fn note_repaired(name: &Path, stores: bool) -> Result<(), ShardError> {
    let lacking = name.with_extension(LACKING_EXTENSION);
    if stores {
        let stored = name.with_extension(STORED_EXTENSION);
        fs::rename(&lacking, stored).map_err(io_error("rename", &lacking))?;
    } else {
        remove(&lacking)?;
    }
    sync_parent(name)
}

/// Removes the markers of a dropped shard. If a crash brings a marker back without its directory,
/// the shard is dropped again.
pub(crate) fn forget(name: &Path) -> Result<(), ShardError> {
    remove(&name.with_extension(STORED_EXTENSION))?;
    remove(&name.with_extension(LACKING_EXTENSION))
}

/// Renames the damaged directory of a closed shard to an unused name, and returns the new path.
pub(crate) fn move_away(directory: &Path) -> Result<PathBuf, ShardError> {
    let mut aside = directory.with_extension(DAMAGED);
    let mut number = 1;
    while aside.symlink_metadata().is_ok() {
        number += 1;
        aside = directory.with_extension(format!("{DAMAGED}-{number}"));
    }
    fs::rename(directory, &aside).map_err(io_error("rename", directory))?;
    sync_parent(directory)?;
    Ok(aside)
}

fn remove(path: &Path) -> Result<(), ShardError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done.map_err(io_error("remove", path)),
    }
}

/// Syncs the parent directory of a path.
fn sync_parent(path: &Path) -> Result<(), ShardError> {
    path.parent().map_or(Ok(()), sync)
}
