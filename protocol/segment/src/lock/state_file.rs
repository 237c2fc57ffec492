//! Ensures that only one process uses a state file, such as that of a load. Unlike a plain
//! [`Lock`], it leaves no file behind.
//!
//! Invariants: a lock counts only if the locked file is still the one at the path. So a file that
//! its holder has removed neither blocks nor admits another process. The operating system releases
//! the lock when the process ends.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use super::{Lock, Sharing};

/// An exclusive lock, held until this value is dropped.
#[derive(Debug)]
pub struct StateFileLock {
    path: PathBuf,
    _lock: Lock,
}

impl StateFileLock {
    /// Locks the file `PATH.lock`. Returns `None` if another holder has that lock.
    ///
    /// # Errors
    /// The file cannot be created or locked.
    pub fn take(path: &Path) -> io::Result<Option<Self>> {
        let mut name = path.as_os_str().to_owned();
        name.push(".lock");
        let path = PathBuf::from(name);
        loop {
            let file = File::options().write(true).create(true).truncate(false).open(&path)?;
            let Some(lock) = Lock::of(file, Sharing::Exclusive)? else { return Ok(None) };
            // The previous holder may have removed the file since it was opened here. Then the loop
            // tries again.
            if has_name(lock.file(), &path)? {
                return Ok(Some(Self { path, _lock: lock }));
            }
        }
    }
}

impl Drop for StateFileLock {
    fn drop(&mut self) {
        // The file is removed while it is still locked. A file that stays behind blocks no later
        // holder.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Whether `file` is still the file at `path`.
fn has_name(file: &File, path: &Path) -> io::Result<bool> {
    match std::fs::metadata(path) {
        Ok(named) => {
            let own = file.metadata()?;
            Ok((named.dev(), named.ino()) == (own.dev(), own.ino()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_holder_at_a_time_and_no_file_stays() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        for _ in 0..2 {
            let held = StateFileLock::take(&path).unwrap().unwrap();
            assert!(StateFileLock::take(&path).unwrap().is_none());
            drop(held);
            assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
        }
        // A killed holder leaves its file behind.
        std::fs::write(directory.path().join("state.lock"), "").unwrap();
        assert!(StateFileLock::take(&path).unwrap().is_some());
    }

    #[test]
    fn a_file_that_lost_its_name_is_no_lock() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state.lock");
        let old = File::create(&path).unwrap();
        assert!(has_name(&old, &path).unwrap());
        std::fs::remove_file(&path).unwrap();
        assert!(!has_name(&old, &path).unwrap());
        let new = File::create(&path).unwrap();
        assert!(has_name(&new, &path).unwrap() && !has_name(&old, &path).unwrap());
    }

    /// Threads take and release the lock in any order, and no two hold it at once.
    #[test]
    fn removing_the_file_lets_nobody_in() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        let inside = AtomicUsize::new(0);
        let taken = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    while taken.load(Ordering::SeqCst) < 2_000 {
                        let Some(lock) = StateFileLock::take(&path).unwrap() else { continue };
                        assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                        taken.fetch_add(1, Ordering::SeqCst);
                        inside.fetch_sub(1, Ordering::SeqCst);
                        drop(lock);
                    }
                });
            }
        });
    }
}
