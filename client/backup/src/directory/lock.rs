//! The locks of a backup. A backup may run beside readers, but a prune runs alone.
//!
//! Invariant: a lock ends when it is dropped, or with its process, and changes no file.

use std::{fs::File, io::ErrorKind, os::unix::fs::OpenOptionsExt, path::Path};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

use super::{LOCK, SNAPSHOTS};
use crate::error::Error;

#[derive(Debug)]
pub(super) struct Lock(File);

impl Lock {
    /// Excludes other writers. It locks a file, because only those locks reach other hosts over NFS.
    pub(super) fn writer(root: &Path) -> Result<Self, Error> {
        let file = open_or_create(&root.join(LOCK))?;
        Self::take(root, file, FlockOperation::NonBlockingLockExclusive, "a backup or a prune")
    }

    pub(super) fn reader(root: &Path) -> Result<Self, Error> {
        Self::take(root, snapshots(root)?, FlockOperation::NonBlockingLockShared, "a prune")
    }

    /// Excludes readers.
    pub(super) fn remover(root: &Path) -> Result<Self, Error> {
        let by = "a restore, a verification or a prune";
        Self::take(root, snapshots(root)?, FlockOperation::NonBlockingLockExclusive, by)
    }

    fn take(root: &Path, file: File, how: FlockOperation, by: &'static str) -> Result<Self, Error> {
        match flock(&file, how) {
            Ok(()) => Ok(Self(file)),
            Err(Errno::WOULDBLOCK) => Err(Error::InUse { path: root.to_owned(), by }),
            Err(error) => Err(Error::at(root)(error.into())),
        }
    }
}

impl Drop for Lock {
    /// Closing is not enough, because a child process that is being started has a copy of the file.
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

fn snapshots(root: &Path) -> Result<File, Error> {
    File::open(root.join(SNAPSHOTS)).map_err(|error| match error.kind() {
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
