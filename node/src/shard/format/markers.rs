//! What a node knows of a shard outside the shard's directory, and keeps if the directory is lost.
//!
//! Invariants: `N.stored` is durable before the first run of shard N is live, and is removed only with the
//! shard. So if the directory is missing or empty while this file exists, data was lost. The file is called
//! `N.lacking` from before the shard starts again until everything is back. A node keeps these names in a directory of
//! their own, so that they also outlive the directory of all shards. `N.damaged`, beside the shards, is a directory that the
//! node has moved away and never opens. Earlier versions ignore all of these. Callers pass the path of a name without
//! its ending.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use quorate_protocol::id::ShardId;

use super::directory::{io_error, sync};
use crate::shard::error::ShardError;

const STORED: &str = "stored";
const LACKING: &str = "lacking";
const DAMAGED: &str = "damaged";

/// What is known of all shards of a store.
#[derive(Debug, Default)]
pub(crate) struct Markers {
    /// The shards that have stored rows, and whether they lack what they had.
    pub(crate) named: BTreeMap<ShardId, bool>,
    /// Damaged directories that were moved away.
    pub(crate) aside: Vec<(ShardId, PathBuf)>,
}

/// Reads the names, and which damaged directories stand beside those of the shards in `root`.
pub(crate) fn list(names: &Path, root: &Path) -> Result<Markers, ShardError> {
    if !names.exists() {
        // A full disk may have no room for it: the node starts all the same.
        let made = fs::create_dir_all(names).map_err(io_error("create", names));
        if let Err(error) = made.and_then(|()| sync_beside(names)) {
            tracing::warn!(%error, "the loss of a shard's directory may go unnoticed");
        }
    }
    let mut outside = Markers::default();
    let known = if names.exists() { entries(names)? } else { Vec::new() };
    for (id, kind, _) in known {
        match &kind[..] {
            STORED => {
                outside.named.entry(id).or_insert(false);
            }
            LACKING => {
                outside.named.insert(id, true);
            }
            _ => {}
        }
    }
    let aside = entries(root)?.into_iter().filter(|(_, kind, _)| kind.starts_with(DAMAGED));
    outside.aside = aside.map(|(id, _, path)| (id, path)).collect();
    outside.aside.sort_unstable();
    Ok(outside)
}

/// What is called like a shard with an ending: the shard, the ending, the path.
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

/// Whether the shard of this name has stored rows, and lacks none that it had.
pub(crate) fn is_stored(name: &Path) -> bool {
    name.with_extension(STORED).exists()
}

/// Notes that the shard of this name stores rows, durably.
pub(crate) fn note_stored(name: &Path) -> Result<(), ShardError> {
    if create_stored(name)? { sync_beside(name) } else { Ok(()) }
}

/// The same for many, whose names are synced together; whether it is new.
pub(crate) fn create_stored(name: &Path) -> Result<bool, ShardError> {
    let stored = name.with_extension(STORED);
    if stored.exists() || name.with_extension(LACKING).exists() {
        return Ok(false);
    }
    let created = File::create(&stored).or_else(|error| match stored.parent() {
        // Somebody has deleted the directory of all names. It is no more than a precaution, and holds up nobody.
        Some(names) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir_all(names)?;
            File::create(&stored)
        }
        _ => Err(error),
    });
    created.map(|_| true).map_err(io_error("create", &stored))
}

/// Notes that the shard of this name lacks what it had, durably.
pub(crate) fn note_lacking(name: &Path) -> Result<(), ShardError> {
    let (stored, lacking) = (name.with_extension(STORED), name.with_extension(LACKING));
    // A rename needs no room on a full disk.
    match fs::rename(&stored, &lacking) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if let Some(names) = lacking.parent() {
                fs::create_dir_all(names).map_err(io_error("create", names))?;
            }
            File::create(&lacking).map_err(io_error("create", &lacking))?;
        }
        done => done.map_err(io_error("rename", &stored))?,
    }
    sync_beside(name)
}

/// Notes that it has everything back; `stores`: which is more than nothing.
pub(crate) fn note_whole(name: &Path, stores: bool) -> Result<(), ShardError> {
    let lacking = name.with_extension(LACKING);
    if stores {
        let stored = name.with_extension(STORED);
        fs::rename(&lacking, stored).map_err(io_error("rename", &lacking))?;
    } else {
        remove(&lacking)?;
    }
    sync_beside(name)
}

/// Forgets a shard that is dropped. If a crash brings the name back without the directory, the shard is dropped again.
pub(crate) fn forget(name: &Path) -> Result<(), ShardError> {
    remove(&name.with_extension(STORED))?;
    remove(&name.with_extension(LACKING))
}

/// Gives a damaged directory, which nobody has open, a name by which it is kept.
pub(crate) fn move_away(directory: &Path) -> Result<PathBuf, ShardError> {
    let mut aside = directory.with_extension(DAMAGED);
    let mut number = 1;
    while aside.symlink_metadata().is_ok() {
        number += 1;
        aside = directory.with_extension(format!("{DAMAGED}-{number}"));
    }
    fs::rename(directory, &aside).map_err(io_error("rename", directory))?;
    sync_beside(directory)?;
    Ok(aside)
}

fn remove(path: &Path) -> Result<(), ShardError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done.map_err(io_error("remove", path)),
    }
}

/// Makes a name durable.
fn sync_beside(path: &Path) -> Result<(), ShardError> {
    path.parent().map_or(Ok(()), sync)
}
