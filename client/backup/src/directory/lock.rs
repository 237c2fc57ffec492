//! The locks of a backup directory. A backup may run concurrently with readers, but a prune runs
//! alone.
//!
//! Invariants: a lock is released when it is dropped, and a file system lock is also released when
//! its process ends. If the file system has no locks, writers still exclude each other by creating
//! a lock file. Readers then take no lock, because a concurrent prune can only make them fail.

use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use quorate_segment::lock::{self, Sharing};

use super::{LOCK_FILE, LOCK_MARKER_FILE, SNAPSHOTS_DIR, is_unsupported};
use crate::error::Error;

#[derive(Debug)]
pub(super) enum BackupLock {
    /// The file system has locked a file.
    System { _lock: lock::Lock },
    /// This process has created this file.
    Held(PathBuf),
    /// The file system has no locks.
    Unavailable,
}

impl BackupLock {
    /// Excludes other writers. It locks a file, because only those locks reach other hosts over
    /// NFS.
    pub(super) fn writer(root: &Path) -> Result<Self, Error> {
        let file = open_or_create(&root.join(LOCK_FILE))?;
        let held = root.join(LOCK_MARKER_FILE);
        let how = Sharing::Exclusive;
        match Self::take(root, file, how, "a backup or a prune")? {
            Self::Unavailable => {
                match File::options().write(true).create_new(true).mode(0o600).open(&held) {
                    Ok(_) => Ok(Self::Held(held)),
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                        Err(Error::Held(held))
                    }
                    Err(error) => Err(Error::at(&held)(error)),
                }
            }
            // Another host may have mounted the directory without locks.
            _ if held.exists() => Err(Error::Held(held)),
            lock => Ok(lock),
        }
    }

    pub(super) fn reader(root: &Path) -> Result<Self, Error> {
        Self::take(root, snapshots(root)?, Sharing::Shared, "a prune")
    }

    /// Excludes readers.
    pub(super) fn remover(root: &Path) -> Result<Self, Error> {
        let by = "a restore, a verification or a prune";
        Self::take(root, snapshots(root)?, Sharing::Exclusive, by)
    }

    fn take(root: &Path, file: File, how: Sharing, by: &'static str) -> Result<Self, Error> {
        match lock::Lock::of(file, how) {
            Ok(Some(lock)) => Ok(Self::System { _lock: lock }),
            Ok(None) => Err(Error::InUse { path: root.to_owned(), by }),
            Err(error) if is_unsupported(&error) => Ok(Self::Unavailable),
            Err(error) => Err(Error::at(root)(error)),
        }
    }
}

impl Drop for BackupLock {
    fn drop(&mut self) {
        if let Self::Held(path) = self {
            // If the file stays, the next writer says how to remove it.
            let _ = fs::remove_file(path);
        }
    }
}

fn snapshots(root: &Path) -> Result<File, Error> {
    File::open(root.join(SNAPSHOTS_DIR)).map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => Error::NoBackup(root.to_owned()),
        _ => Error::at(root)(error),
    })
}

/// Opens a file for writing, without changing it if it exists.
pub(super) fn open_or_create(path: &Path) -> Result<File, Error> {
    File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
        .map_err(Error::at(path))
}
