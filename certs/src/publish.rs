//! Writes files into a directory, each one atomically.
//!
//! Invariant: a file appears under its name only when all its bytes are on the disk, and it has its
//! final permissions from the start. Without [`Existing::Replace`], an existing file is never
//! touched, even if another process is writing at the same time. `authority` uses this module.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_segment::disk::{self, Disk, SystemDisk};

use crate::advised::Advised;

/// What to do about files that are already there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// Leave them and fail.
    Refuse,
    /// Replace them (`--force`).
    Replace,
}

/// One file to write.
pub(crate) struct NewFile<'a> {
    /// Its name within the directory.
    pub(crate) name: &'a str,
    /// Its whole content.
    pub(crate) content: &'a str,
    /// Whether only its owner may read it (mode 0600 instead of 0644). Where files have no modes,
    /// the rights of the directory hold.
    pub(crate) secret: bool,
}

impl<'a> NewFile<'a> {
    pub(crate) fn secret(name: &'a str, content: &'a str) -> Self {
        Self { name, content, secret: true }
    }

    pub(crate) fn public(name: &'a str, content: &'a str) -> Self {
        Self { name, content, secret: false }
    }
}

/// Why nothing, or not everything, was written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[error("{}", self.message())]
pub enum PublishError {
    /// A file of that name is there.
    Exists(PathBuf),
    /// The file system returned an error.
    Io {
        /// What was being written.
        file: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

impl Advised for PublishError {
    fn facts(&self) -> String {
        match self {
            Self::Exists(file) => format!("{} already exists", file.display()),
            Self::Io { file, source } => format!("cannot write {}: {source}", file.display()),
        }
    }

    fn remedy(&self) -> Option<String> {
        matches!(self, Self::Exists(_)).then(|| "--force replaces it".to_owned())
    }
}

/// Writes all `files` into `dir`, which is made if need be, in the order given.
///
/// Everything is written and synced under temporary names first, so a full disk is noticed before
/// any name is taken. The first file is what two racing callers compete for.
pub(crate) fn publish(
    dir: &Path,
    files: &[NewFile<'_>],
    existing: Existing,
) -> Result<(), PublishError> {
    let failed = |file: &Path| {
        let file = file.to_owned();
        move |source| PublishError::Io { file, source }
    };

    fs::create_dir_all(dir).map_err(failed(dir))?;
    if existing == Existing::Refuse {
        for file in files {
            let path = dir.join(file.name);
            match fs::symlink_metadata(&path) {
                Ok(_) => return Err(PublishError::Exists(path)),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(failed(&path)(e)),
            }
        }
    }

    let mut staged = Vec::with_capacity(files.len());
    for file in files {
        let path = dir.join(file.name);
        staged.push((StagedTempFile::write(dir, file).map_err(failed(&path))?, path));
    }

    for (staged, path) in staged {
        match existing {
            Existing::Replace => staged.replace(&path).map_err(failed(&path))?,
            Existing::Refuse => staged.link(&path).map_err(|e| match e.kind() {
                io::ErrorKind::AlreadyExists => PublishError::Exists(path.clone()),
                _ => failed(&path)(e),
            })?,
        }
    }

    // The directory itself may be new in its parent.
    for dir in [dir, disk::directory_of(dir)] {
        SystemDisk.sync_directory(dir).map_err(failed(dir))?;
    }
    Ok(())
}

/// A synced file under a temporary name, which goes away with this value.
struct StagedTempFile(PathBuf);

impl StagedTempFile {
    fn write(dir: &Path, new: &NewFile<'_>) -> io::Result<Self> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let mode = if new.secret { 0o600 } else { 0o644 };
        // A crashed process with this id may have left some names behind; it cannot have left all.
        for _ in 0..1000 {
            let n = NEXT.fetch_add(1, Ordering::Relaxed);
            let path = dir.join(format!(".{}.{}-{n}.tmp", new.name, process::id()));
            match disk::write_draft(&path, new.content.as_bytes(), mode) {
                Ok(()) => return Ok(Self(path)),
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(e),
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }

    /// Takes the final name. A link, unlike a rename, fails if the name exists.
    fn link(&self, path: &Path) -> io::Result<()> {
        fs::hard_link(&self.0, path)
    }

    fn replace(&self, path: &Path) -> io::Result<()> {
        disk::rename(&SystemDisk, &self.0, path)
    }
}

impl Drop for StagedTempFile {
    fn drop(&mut self) {
        // Gone already after a rename; otherwise nothing depends on it.
        let _ = fs::remove_file(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    fn files(content: &str) -> [NewFile<'_>; 2] {
        ["a", "b"].map(|name| NewFile::public(name, content))
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn one_of_many_racing_writers_wins_whole() {
        let dir = tempfile::tempdir().unwrap();
        let contents: Vec<String> = (0..8).map(|i| i.to_string()).collect();
        let won: Vec<bool> = thread::scope(|scope| {
            let tasks: Vec<_> = contents
                .iter()
                .map(|c| scope.spawn(|| publish(dir.path(), &files(c), Existing::Refuse).is_ok()))
                .collect();
            tasks.into_iter().map(|t| t.join().unwrap()).collect()
        });
        assert_eq!(won.iter().filter(|w| **w).count(), 1);
        let winner = &contents[won.iter().position(|w| *w).unwrap()];
        assert_eq!(names(dir.path()), ["a", "b"]);
        for name in ["a", "b"] {
            assert_eq!(&fs::read_to_string(dir.path().join(name)).unwrap(), winner);
        }
    }

    #[test]
    fn nothing_is_written_if_any_name_is_taken() {
        let dir = tempfile::tempdir().unwrap();
        // A dangling link is a taken name too: writing through it would create its target.
        std::os::unix::fs::symlink("nowhere", dir.path().join("b")).unwrap();
        let refused = publish(dir.path(), &files("x"), Existing::Refuse);
        assert!(matches!(refused, Err(PublishError::Exists(p)) if p.ends_with("b")));
        assert_eq!(names(dir.path()), ["b"]);
        publish(dir.path(), &files("x"), Existing::Replace).unwrap();
        assert_eq!(names(dir.path()), ["a", "b"]);
        assert!(!dir.path().join("nowhere").exists());
    }

    #[test]
    fn a_failure_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("b")).unwrap();
        let failed = publish(dir.path(), &files("x"), Existing::Replace);
        assert!(matches!(failed, Err(PublishError::Io { file, .. }) if file.ends_with("b")));
        assert_eq!(names(dir.path()), ["a", "b"]);
    }
}
