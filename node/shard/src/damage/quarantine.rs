//! Keeps copies of invalid batches and damaged blocks for the operator, until their shard is dropped.
//!
//! Invariant: a copy is durable before the store forgets the original.

use std::{fs, path::Path};

use crate::{
    disk::{self, SystemDisk},
    error::ShardError,
    format::directory,
};

/// The name of the subdirectory in the shard's directory.
const NAME: &str = "quarantine";

/// Writes `bytes` to `quarantine/NAME`, and the reason to `quarantine/NAME.why`. Returns false if the copy already
/// exists.
pub(crate) fn keep(shard: &Path, name: &str, bytes: &[u8], why: &str) -> Result<bool, ShardError> {
    let dir = shard.join(NAME);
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

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), ShardError> {
    let path = dir.join(name);
    disk::replace(&SystemDisk, &path, bytes).map_err(directory::io_error("write", &path))
}
