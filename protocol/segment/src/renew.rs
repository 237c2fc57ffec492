//! Makes data durable that an earlier process may have left only in the page cache.
//!
//! A killed process leaves unsynced writes behind. After a failed sync, the operating system
//! considers those pages clean: they can be read, but no later sync writes them. This module
//! therefore writes them again.
//!
//! Invariant: after [`renew`], everything that can be read from the file is on the disk. A log
//! calls it for its last segment when the log is opened, before anything relies on that segment's
//! records. Earlier segments were synced before the last one was begun.

use std::io;

use crate::disk::{DiskFile, is_full};

/// Bytes that are written at once.
const WRITE_BYTES: usize = 1 << 20;

/// Writes the first `length` bytes again, as they are, and syncs them.
///
/// # Errors
/// Any I/O error, except a full disk: without room to rewrite the data, the file is only synced.
pub fn renew(file: &dyn DiskFile, length: u64) -> io::Result<()> {
    match write_again(file, length) {
        Err(error) if is_full(&error) => {
            tracing::warn!(%error, "the disk is too full to rewrite the tail of a log file; syncing the file without rewriting it");
        }
        other => other?,
    }
    file.sync_data()
}

fn write_again(file: &dyn DiskFile, length: u64) -> io::Result<()> {
    let piece = WRITE_BYTES.min(usize::try_from(length).unwrap_or(WRITE_BYTES));
    let mut buffer = vec![0; piece];
    let mut at = 0;
    while at < length {
        let left = usize::try_from(length - at).unwrap_or(WRITE_BYTES).min(WRITE_BYTES);
        let count = file.read_at(at, buffer.get_mut(..left).unwrap_or_default())?;
        if count == 0 {
            return Ok(());
        }
        file.write_at(at, buffer.get(..count).unwrap_or_default())?;
        at += count as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::{Disk, Keep, MemoryDisk, Open};

    #[test]
    fn what_only_the_cache_had_outlives_a_power_cut() {
        let disk = MemoryDisk::new();
        disk.create_directory(Path::new("/d")).unwrap();
        let path = Path::new("/d/f");
        let bytes: Vec<u8> = (0..WRITE_BYTES + 5_000).map(|at| (at % 251) as u8).collect();
        let file = disk.open(path, Open::CreateNew).unwrap();
        disk.sync_directory(Path::new("/d")).unwrap();
        file.write_at(0, &bytes).unwrap();
        let after = disk.kill();
        let file = after.open(path, Open::Existing).unwrap();
        file.sync_data().unwrap();
        assert_eq!(after.crash(Keep::Synced).content(path).unwrap(), b"", "a sync was enough");
        renew(&*file, bytes.len() as u64).unwrap();
        assert!(after.crash(Keep::Synced).content(path).unwrap() == bytes);
    }
}
