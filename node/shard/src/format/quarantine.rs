//! Keeps copies of invalid batches and damaged blocks for the operator, until their shard is
//! dropped.
//!
//! Invariant: a copy is durable before the store forgets the original.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{
    disk::{self, SystemDisk},
    error::ShardError,
    format::{directory, run::BlockKey},
};

/// The name of the subdirectory in the shard's directory.
const DIRECTORY_NAME: &str = "quarantine";

/// Writes `bytes` to `quarantine/NAME`, and the reason to `quarantine/NAME.why`. Returns false if
/// the copy already exists.
pub(crate) fn keep(shard: &Path, name: &str, bytes: &[u8], why: &str) -> Result<bool, ShardError> {
    let dir = shard.join(DIRECTORY_NAME);
    let path = dir.join(name);
    if path.exists() {
        return Ok(false);
    }
    fs::create_dir_all(&dir).map_err(directory::io_error("create", &dir))?;
    directory::sync(shard)?;
    write(&dir, &format!("{name}.why"), format!("{why}\n").as_bytes())?;
    write(&dir, name, bytes)?;
    Ok(true)
}

/// The name of the copy of a block.
pub(crate) fn block_name(key: BlockKey) -> String {
    format!("{:010}-{:020}-{}.block", key.run, key.series, key.start)
}

/// The files in a shard's quarantine, each with its key if it is a block.
pub(crate) fn list(shard: &Path) -> Result<Vec<(PathBuf, Option<BlockKey>)>, ShardError> {
    let dir = shard.join(DIRECTORY_NAME);
    let paths = match fs::read_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(|all| all.map(|entry| Ok(entry?.path())).collect()),
    };
    let mut paths: Vec<PathBuf> = paths.map_err(directory::io_error("list", &dir))?;
    paths.retain(|path| {
        path.extension().is_some_and(|extension| extension == "block" || extension == "batch")
    });
    let key = |path: &Path| {
        let mut numbers = path.file_name()?.to_str()?.strip_suffix(".block")?.splitn(3, '-');
        let run = numbers.next()?.parse().ok()?;
        let series = numbers.next()?.parse().ok()?;
        Some(BlockKey { run, series, start: numbers.next()?.parse().ok()? })
    };
    Ok(paths.iter().map(|path| (path.clone(), key(path))).collect())
}

/// Removes the copy of a block, and its reason.
pub(crate) fn remove(copy: &Path) -> Result<(), ShardError> {
    // The reason is removed first, because it would mean nothing without its copy. The operator may
    // have deleted it already.
    let _ = fs::remove_file(copy.with_extension("block.why"));
    fs::remove_file(copy).map_err(directory::io_error("remove", copy))?;
    copy.parent().map_or(Ok(()), directory::sync)
}

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), ShardError> {
    let path = dir.join(name);
    disk::replace(&SystemDisk, &path, bytes).map_err(directory::io_error("write", &path))
}
