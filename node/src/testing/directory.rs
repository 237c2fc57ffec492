//! The temporary directory of a cluster for tests.
//!
//! Invariants: the directory is removed when its owner is dropped, and the owner holds a lock on it
//! until then. The operating system releases the lock however a process ends. So a directory that
//! can be locked was left behind, and the next cluster removes it.

use std::{
    env,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use quorate_transport::env::Env;

use super::ClusterError;

const PREFIX: &str = "quorate-testing-";
/// The attempts to remove a directory, and the pause between them. A thread that is just ending may
/// create one more file.
const REMOVE_ATTEMPTS: usize = 20;
const REMOVE_RETRY_PAUSE: Duration = Duration::from_millis(10);

pub(super) struct LockedTempDir {
    path: PathBuf,
    /// Closing this handle releases the lock.
    _lock: File,
}

impl LockedTempDir {
    /// Creates a temporary directory, and removes those that earlier processes left behind.
    pub(super) fn new() -> Result<Self, ClusterError> {
        let parent = env::temp_dir();
        remove_abandoned(&parent);
        Self::within(&parent).map_err(|source| ClusterError::Folder { parent, source })
    }

    fn within(parent: &Path) -> io::Result<Self> {
        let entropy = Env::system().entropy;
        loop {
            let path = parent.join(format!("{PREFIX}{:016x}", entropy.next_u64()));
            // The directory holds private keys.
            DirBuilder::new().mode(0o700).create(&path)?;
            if let Some(lock) = lock(&path)? {
                return Ok(Self { path, _lock: lock });
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for LockedTempDir {
    fn drop(&mut self) {
        for _ in 0..REMOVE_ATTEMPTS {
            match fs::remove_dir_all(&self.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    thread::sleep(REMOVE_RETRY_PAUSE)
                }
                _ => return,
            }
        }
        let left = self.path.display();
        tracing::warn!("{left} is left behind; the next cluster for tests removes it");
    }
}

/// Locks a new directory. Returns `None` if another process has taken it for an abandoned one
/// first.
fn lock(path: &Path) -> io::Result<Option<File>> {
    let directory = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    match directory.try_lock() {
        Ok(()) if !path.exists() => Ok(None),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        // This file system cannot lock directories, so no other process can take this one for
        // abandoned.
        Ok(()) | Err(_) => Ok(Some(directory)),
    }
}

/// Removes the directories that no process owns any more.
fn remove_abandoned(parent: &Path) {
    let Ok(entries) = fs::read_dir(parent) else { return };
    for entry in entries.flatten() {
        let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if !is_directory || !entry.file_name().to_string_lossy().starts_with(PREFIX) {
            continue;
        }
        // A directory that cannot be opened or removed belongs to another user.
        let Ok(directory) = File::open(entry.path()) else { continue };
        if directory.try_lock().is_ok() {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_goes_with_its_owner_and_one_that_was_left_behind_with_the_next() {
        let parent = tempfile::tempdir().unwrap();
        let left = parent.path().join(format!("{PREFIX}left"));
        fs::create_dir_all(left.join("n1/journal")).unwrap();
        let other = parent.path().join("quorate-test-other");
        fs::create_dir(&other).unwrap();

        let owned = LockedTempDir::within(parent.path()).unwrap();
        fs::write(owned.path().join("file"), "content").unwrap();
        remove_abandoned(parent.path());
        assert!(!left.exists(), "it was left behind");
        assert!(owned.path().join("file").exists(), "its owner has it");
        assert!(other.exists(), "it is somebody else's");

        let path = owned.path().to_owned();
        drop(owned);
        assert!(!path.exists());
    }
}
