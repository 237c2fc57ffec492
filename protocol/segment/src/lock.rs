//! A file lock that lets only one process at a time use a directory.
//!
//! Invariant: the lock is released when it is dropped, or when its process ends in any way. The
//! operating system manages the lock, so the lock file does not go through the traits of
//! [`crate::disk`].

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Write},
    path::Path,
};

#[cfg(unix)]
pub use self::state_file::StateFileLock;

#[cfg(unix)]
mod state_file;

/// A file that stays locked for as long as this value lives.
#[derive(Debug)]
pub struct Lock {
    file: File,
}

/// Why a file cannot be locked.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// The lock is already held.
    #[error("in use by {}", .0.map_or_else(|| "another process".to_owned(), |id| format!("process {id}")))]
    Held(Option<u32>),
    /// The operating system returned an error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Lock {
    /// Locks the file, which is made if it is missing, and leaves the id of this process in it.
    ///
    /// # Errors
    /// [`LockError`]; nothing is waited for.
    pub fn take(path: &Path) -> Result<Self, LockError> {
        let Some(lock) = lock(path)? else {
            return Err(LockError::Held(holder(path)));
        };
        // The id is only for a message, and a full disk must not keep anybody out.
        let _ = lock.file.set_len(0).and_then(|()| writeln!(&lock.file, "{}", std::process::id()));
        Ok(lock)
    }
}

/// Who else may lock a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// Nobody.
    Exclusive,
    /// Others who share it.
    Shared,
}

#[cfg(unix)]
impl Lock {
    /// Locks an open file or directory, and does not write to it. Returns `None` if another lock is
    /// in the way.
    ///
    /// # Errors
    /// If the operating system refuses, for example because the file system has no locks.
    pub fn of(file: File, sharing: Sharing) -> io::Result<Option<Self>> {
        let locked = match sharing {
            Sharing::Exclusive => file.try_lock(),
            Sharing::Shared => file.try_lock_shared(),
        };
        match locked {
            Ok(()) => Ok(Some(Self { file })),
            Err(std::fs::TryLockError::WouldBlock) => Ok(None),
            Err(std::fs::TryLockError::Error(error)) => Err(error),
        }
    }

    /// The locked file.
    #[must_use]
    pub const fn file(&self) -> &File {
        &self.file
    }
}

#[cfg(unix)]
impl Drop for Lock {
    /// Closing is not enough: a process that another thread is starting has a copy of every open
    /// file until it runs its program, and the lock lasts as long as any copy.
    fn drop(&mut self) {
        let _ = self.file.unlock();
    }
}

/// The process that holds the lock, if it has written its id into the file.
fn holder(path: &Path) -> Option<u32> {
    let mut text = String::new();
    File::open(path).ok()?.read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// Locks the file, unless somebody else has.
#[cfg(unix)]
fn lock(path: &Path) -> io::Result<Option<Lock>> {
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    Lock::of(file, Sharing::Exclusive)
}

/// Locks the file by opening it, unless somebody else has it open for writing.
#[cfg(windows)]
fn lock(path: &Path) -> io::Result<Option<Lock>> {
    use std::os::windows::fs::OpenOptionsExt;
    const READ: u32 = 1;
    const SHARING_VIOLATION: i32 = 32;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).share_mode(READ);
    match options.open(path) {
        Ok(file) => Ok(Some(Lock { file })),
        Err(error) if error.raw_os_error() == Some(SHARING_VIOLATION) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn a_child_process_does_not_keep_a_lock_that_was_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("LOCK");
        let held = Lock::take(&path).unwrap();
        // What a child has between fork and exec.
        let _inherited = held.file.try_clone().unwrap();
        drop(held);
        Lock::take(&path).unwrap();
    }

    #[test]
    fn one_at_a_time_and_the_holder_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("LOCK");
        let held = Lock::take(&path).unwrap();
        let refused = Lock::take(&path).unwrap_err();
        assert_eq!(refused.to_string(), format!("in use by process {}", std::process::id()));
        drop(held);
        Lock::take(&path).unwrap();
        assert!(matches!(Lock::take(&folder.path().join("no/LOCK")), Err(LockError::Io(_))));
    }
}
