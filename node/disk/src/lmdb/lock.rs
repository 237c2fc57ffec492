//! Gives an environment its lock file, in which LMDB registers readers, and keeps a process from
//! opening a path twice.
//!
//! LMDB writes the lock file through a memory map, where a full disk or a bad sector kills the
//! process with SIGBUS. Preallocation does not help on a copy-on-write file system such as btrfs,
//! which needs new space for every write. Only one process uses an environment, so the lock file is
//! kept in memory instead. LMDB expects it beside `data.mdb`, and therefore opens a
//! [`LockStagingDir`], which has a link to that file.
//!
//! Invariants: a lock file has its space before LMDB maps it. A stage exists only while an
//! environment is being opened.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    hash::{BuildHasher, RandomState},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, symlink},
    path::{Path, PathBuf},
    sync::{Mutex, Once},
};

use quorate_memory::MutexExt;

use super::files::DATA_FILE;
use crate::{
    disk::is_full,
    platform::{HAS_SHARED_MEMORY, allocate},
};

/// The file system in memory that Linux distributions and container engines provide.
pub(super) const SHARED_MEMORY: &str = "/dev/shm";
const LOCK_FILE: &str = "lock.mdb";
const LOCK_DRAFT: &str = "lock.new";

/// The canonical paths of the open environments. heed has such a list too, but it sees only their
/// stages.
static OPEN: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// The right to have one environment open. It must be dropped after that environment.
pub(super) struct EnvPathClaim {
    path: PathBuf,
}

impl EnvPathClaim {
    pub(super) fn take(path: &Path) -> heed::Result<Self> {
        let path = path.canonicalize()?;
        if !OPEN.locked().insert(path.clone()) {
            return Err(heed::Error::EnvAlreadyOpened);
        }
        Ok(Self { path })
    }

    /// Prepares a lock file in `memory`, or else beside the data, and calls `open` with the
    /// directory that has it.
    pub(super) fn with_lock_file<T>(
        &self,
        memory: &Path,
        readers: u32,
        open: impl FnOnce(&Path) -> heed::Result<T>,
    ) -> heed::Result<T> {
        if HAS_SHARED_MEMORY {
            match LockStagingDir::create(memory, &self.path, readers) {
                Ok(stage) => return open(&stage.directory),
                Err(error) => warn_of_lock_files_on_disk(memory, &error),
            }
        }

        renew_on_disk(&self.path, readers)?;
        open(&self.path)
    }
}

impl Drop for EnvPathClaim {
    fn drop(&mut self) {
        OPEN.locked().remove(&self.path);
    }
}

/// Warns once in a process that `memory` cannot hold the lock files.
fn warn_of_lock_files_on_disk(memory: &Path, error: &io::Error) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!(
            %error,
            help = format!("make {} a writable tmpfs", memory.display()),
            "cannot use {} for LMDB lock files, so they stay on the data disk; on btrfs or ZFS, \
             a full disk can then crash the node with SIGBUS",
            memory.display()
        );
    });
}

/// A private directory in memory, with a new lock file and a link to the data file. LMDB keeps both
/// files open, so the directory is removed when this is dropped.
struct LockStagingDir {
    directory: PathBuf,
}

impl LockStagingDir {
    fn create(memory: &Path, environment: &Path, readers: u32) -> io::Result<Self> {
        // Other users and containers may share the file system, so the name must not be
        // predictable.
        let random = RandomState::new().hash_one(environment);
        let directory = memory.join(format!("quorate-{random:016x}"));
        DirBuilder::new().mode(0o700).create(&directory)?;
        let stage = Self { directory };

        symlink(environment.join(DATA_FILE), stage.directory.join(DATA_FILE))?;
        create_lock(&stage.directory.join(LOCK_FILE), readers)?;
        Ok(stage)
    }
}

impl Drop for LockStagingDir {
    fn drop(&mut self) {
        // This removes the link, and not its target. A directory that stays takes a few KiB until
        // the next boot.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// The space that a lock file needs.
#[doc(hidden)]
pub fn lock_bytes(readers: u32) -> u64 {
    // Each reader slot takes 64 bytes. Add room for the header, and round up to whole pages.
    (u64::from(readers) * 64 + 1024).next_multiple_of(4096)
}

fn create_lock(path: &Path, readers: u32) -> io::Result<()> {
    let file = File::create(path)?;
    // The file's length stays 0, because LMDB derives the number of slots from it.
    allocate(&file, 0, lock_bytes(readers))
}

/// Replaces the lock file beside the data. If the disk is full, the old file is used if it can be
/// written. LMDB then initialises it again, because no other process has it open.
fn renew_on_disk(path: &Path, readers: u32) -> io::Result<()> {
    let lock = path.join(LOCK_FILE);
    let draft = path.join(LOCK_DRAFT);
    let error = match create_lock(&draft, readers).and_then(|()| fs::rename(&draft, &lock)) {
        Err(error) if is_full(&error) => error,
        renewed => return renewed,
    };

    // A failed removal is harmless, because the new file has no disk space.
    let _ = fs::remove_file(&draft);
    let Ok(old) = File::options().write(true).open(&lock) else { return Err(error) };
    let metadata = old.metadata()?;
    if metadata.blocks() * 512 < lock_bytes(readers) {
        return Err(error);
    }

    // Under copy-on-write, this fails with an error where a write through the map would kill the
    // process.
    let length = metadata.len().min(lock_bytes(readers));
    old.write_all_at(&vec![0; length as usize], 0)
}

/// Moves the lock file of one closed environment to another that has none. If that fails, the other
/// needs shared memory or free space to open.
#[doc(hidden)]
pub fn move_lock(from: &Path, to: &Path) {
    if !to.join(LOCK_FILE).exists() {
        let _ = fs::rename(from.join(LOCK_FILE), to.join(LOCK_FILE));
    }
}

/// Removes the lock file of an environment that nobody has open. If that fails, the file only takes
/// some room.
pub fn remove_lock(path: &Path) {
    let _ = fs::remove_file(path.join(LOCK_FILE));
}

#[cfg(test)]
mod tests {
    use quorate_test_support::small_disk::SmallDisk;

    use super::*;
    use crate::lmdb;

    const READERS: u32 = 16;

    fn open(data: &Path, memory: &Path) -> heed::Result<()> {
        let open_in = |directory: &Path| lmdb::open(directory, 1 << 20, 1, READERS).map(drop);
        EnvPathClaim::take(data)?.with_lock_file(memory, READERS, open_in)
    }

    #[test]
    fn a_stage_leaves_the_data_file_and_nothing_else() {
        let data = tempfile::tempdir().unwrap();
        let memory = tempfile::tempdir().unwrap();
        open(data.path(), memory.path()).unwrap();

        assert!(fs::metadata(data.path().join(DATA_FILE)).unwrap().len() > 0);
        assert_eq!(fs::read_dir(data.path()).unwrap().count(), 1);
        assert_eq!(fs::read_dir(memory.path()).unwrap().count(), 0);
    }

    #[test]
    fn without_shared_memory_the_lock_file_lies_beside_the_data_and_serves_on_a_full_disk() {
        let Some(disk) = SmallDisk::mount(1 << 20) else { return };
        let missing = disk.path().join("missing");
        fs::write(disk.path().join(LOCK_FILE), [0x5a; 9000]).unwrap();
        open(disk.path(), &missing).unwrap();

        disk.leave(0);
        open(disk.path(), &missing).unwrap();

        remove_lock(disk.path());
        disk.leave(0);
        let refused = open(disk.path(), &missing).unwrap_err();
        assert!(lmdb::disk_full(&refused), "{refused}");
    }

    #[test]
    fn a_path_has_one_claim_under_any_of_its_names() {
        let root = tempfile::tempdir().unwrap();
        let alias = root.path().join("alias");
        symlink(root.path(), &alias).unwrap();

        let claim = EnvPathClaim::take(root.path()).unwrap();
        assert!(matches!(EnvPathClaim::take(&alias), Err(heed::Error::EnvAlreadyOpened)));
        drop(claim);
        assert!(EnvPathClaim::take(&alias).is_ok());
    }
}
