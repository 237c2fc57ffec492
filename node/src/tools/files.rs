//! Distinguishes Quorate's files from other files in the same directories, and deletes only
//! Quorate's.
//!
//! Invariant: a directory entry is deleted only if a `Rule` says that Quorate has created it, or if
//! it is a directory that contains only such entries.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Access, access},
    io::Errno,
    process::geteuid,
};

/// A function that decides whether Quorate has created the file or directory at a path.
pub type Rule = fn(&Path) -> Owner;

/// Who has created a file or directory.
#[derive(Clone, Copy, Debug)]
pub enum Owner {
    /// Quorate has made the entry and everything in it.
    Quorate,
    /// Another program or a person has created the entry.
    Other,
    /// The entry is a directory that may hold both Quorate's and other files. The rule decides for
    /// each entry in it.
    Mixed(Rule),
}

impl Owner {
    /// Returns `Quorate` if `is_own` is true, and `Other` otherwise.
    #[must_use]
    pub const fn own_if(is_own: bool) -> Self {
        if is_own { Self::Quorate } else { Self::Other }
    }
}

/// The entries of some directories, divided into Quorate's own and all others.
#[derive(Debug, Default)]
pub struct Files {
    /// Quorate's files and directories, in the order in which they are deleted.
    pub own: Vec<PathBuf>,
    /// The entries that do not belong to Quorate, and are not deleted.
    pub others: Vec<PathBuf>,
}

impl Files {
    /// Uses `rule` to divide the entries of a directory into Quorate's own and all others. A
    /// missing directory counts as empty.
    pub fn sort(directory: &Path, rule: &dyn Fn(&Path) -> Owner) -> io::Result<Self> {
        let mut files = Self::default();
        for path in entries(directory)? {
            match rule(&path) {
                Owner::Quorate => files.own.push(path),
                Owner::Mixed(rule) if path.is_dir() => match Self::sort(&path, &rule)? {
                    // A directory with only Quorate's entries is deleted as a whole. A link stays,
                    // and only Quorate's entries behind it go.
                    inner if inner.others.is_empty() && !path.is_symlink() => files.own.push(path),
                    inner => {
                        if path.is_symlink() {
                            files.others.push(path);
                        }
                        files.append(inner);
                    }
                },
                Owner::Mixed(_) | Owner::Other => files.others.push(path),
            }
        }
        Ok(files)
    }

    /// Adds the entries of `later`. Its files will be deleted after those that `self` already
    /// lists.
    pub fn append(&mut self, later: Self) {
        self.own.extend(later.own);
        self.others.extend(later.others);
    }

    /// Checks that this user can delete all of Quorate's files.
    pub fn check_deletable(&self) -> io::Result<()> {
        self.own.iter().try_for_each(|path| check_deletable(path))
    }

    /// Deletes Quorate's files, without following symbolic links. A directory that is a mount point
    /// cannot be removed, so it is only emptied.
    pub fn delete(&self) -> io::Result<()> {
        for path in &self.own {
            let is_directory = path.is_dir() && !path.is_symlink();
            match if is_directory { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && is_directory => {}
                deleted => deleted.map_err(at(path))?,
            }
        }
        Ok(())
    }
}

fn check_deletable(path: &Path) -> io::Result<()> {
    const STICKY_BIT: u32 = 0o1000;
    let parent = path.parent().unwrap_or(path);
    access(parent, Access::WRITE_OK | Access::EXEC_OK).map_err(|errno| at(parent)(errno.into()))?;

    // In a sticky directory, only root and the owners of the directory and of the entry may delete.
    let around = fs::metadata(parent).map_err(at(parent))?;
    let found = fs::symlink_metadata(path).map_err(at(path))?;
    let me = geteuid().as_raw();
    if around.mode() & STICKY_BIT != 0 && ![0, around.uid(), found.uid()].contains(&me) {
        return Err(at(path)(Errno::PERM.into()));
    }
    if found.is_dir() {
        return entries(path)?.iter().try_for_each(|entry| check_deletable(entry));
    }
    // `Errno::PERM` means that the file is immutable, and `Errno::ROFS` that it is mounted
    // read-only. Both prevent deleting it. Other errors are ignored, because a file's own
    // permission bits do not matter for deleting it.
    match access(path, Access::WRITE_OK) {
        Err(error @ (Errno::PERM | Errno::ROFS)) if found.is_file() => Err(at(path)(error.into())),
        _ => Ok(()),
    }
}

/// Returns the file name of `path` without the suffix `.new`. A file has that suffix while it is
/// being written, until it is renamed to its final name.
#[must_use]
pub fn final_name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.strip_suffix(".new").unwrap_or(name)
}

/// Returns the sorted paths of a directory's entries. A missing directory counts as empty.
pub(super) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths: Vec<_> = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.and_then(|all| all.map(|entry| Ok(entry?.path())).collect()),
    }
    .map_err(at(directory))?;
    paths.sort_unstable();
    Ok(paths)
}

/// Returns a function that adds `path` to an error's message.
fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
