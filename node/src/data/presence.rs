//! Detects that the data directory of a running node was renamed, replaced or emptied, and also
//! that it has come back.
//!
//! Invariant: once the directory was seen to be gone, this process no longer changes any file
//! through its path. So it leaves nothing in the directory's place, and a start on the returned
//! directory finds what a crash would have left.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use super::{DataDir, DataError, LOCK};
use crate::disk_watch::Precondition;

/// A directory counts as emptied if it lacks this file, and also its lock or its metadata. The next
/// start repairs the loss of only one of them.
const IDENTITY_FILE: &str = "identity.json";
const METADATA_PATH: &str = "meta";

/// The device and the inode of a file.
type FileId = (u64, u64);

/// The directory that a node has opened.
#[derive(Debug)]
pub(crate) struct DirectoryPresence {
    path: PathBuf,
    directory: FileId,
    lock: FileId,
    was_gone: AtomicBool,
}

fn file_id(path: &Path) -> io::Result<FileId> {
    fs::metadata(path).map(|found| (found.dev(), found.ino()))
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

impl DirectoryPresence {
    /// Whether the directory is certainly gone now. Other errors are left to the disk watch.
    fn is_gone(&self) -> bool {
        let lacks = |name| file_id(&self.path.join(name)).is_err_and(|error| is_missing(&error));
        match file_id(&self.path) {
            Ok(found) => {
                found != self.directory
                    || (lacks(IDENTITY_FILE) && (lacks(LOCK) || lacks(METADATA_PATH)))
            }
            Err(error) => is_missing(&error),
        }
    }

    /// Whether the same files that the node opened are back in place. A copy of them does not
    /// count, because it may still be incomplete.
    pub(crate) fn has_own_files(&self) -> bool {
        let has_lock = file_id(&self.path.join(LOCK)).is_ok_and(|found| found == self.lock);
        has_lock && !self.is_gone()
    }
}

impl Precondition for DirectoryPresence {
    fn check(&self) -> io::Result<()> {
        if !self.was_gone.load(Ordering::Relaxed) && !self.is_gone() {
            return Ok(());
        }
        self.was_gone.store(true, Ordering::Relaxed);
        Err(io::Error::other("the data directory was renamed or emptied"))
    }
}

impl DataDir {
    /// Begins to watch the directory, which must have its stores by now.
    pub(crate) fn watch_presence(&mut self) -> Result<(), DataError> {
        let lock = self.lock.file().metadata().map_err(|error| self.failed(error))?;
        let presence = Arc::new(DirectoryPresence {
            path: self.path.clone(),
            directory: file_id(&self.path).map_err(|error| self.failed(error))?,
            lock: (lock.dev(), lock.ino()),
            was_gone: AtomicBool::new(false),
        });
        self.watch.require(presence.clone());
        self.presence = Some(presence);
        Ok(())
    }

    pub(crate) fn presence(&self) -> Option<Arc<DirectoryPresence>> {
        self.presence.clone()
    }

    /// Whether the directory has been gone at some time since the start. The answer comes from
    /// memory.
    pub(crate) fn was_gone(&self) -> bool {
        self.presence.as_ref().is_some_and(|presence| presence.was_gone.load(Ordering::Relaxed))
    }

    /// Like [`Self::was_gone`], but checks the disk first.
    pub(crate) async fn is_gone(self: &Arc<Self>) -> bool {
        let _ = self.run(|data| Ok(data.watch.check_precondition())).await;
        self.was_gone()
    }
}
