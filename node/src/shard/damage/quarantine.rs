//! Keeps copies of invalid batches and damaged blocks for the operator, until their shard is dropped.
//!
//! Invariant: a copy is durable before the store forgets the original.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
};

use crate::shard::{error::ShardError, format::directory};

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
    directory::sync(&dir)?;
    Ok(true)
}

fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), ShardError> {
    let draft = dir.join(format!("{name}.new"));
    let mut file = File::create(&draft).map_err(directory::io_error("create", &draft))?;
    file.write_all(bytes)
        .and_then(|()| file.sync_all())
        .map_err(directory::io_error("write", &draft))?;
    fs::rename(&draft, dir.join(name)).map_err(directory::io_error("rename", &draft))
}
