//! The layout of a backup directory, and the reading and removal of its files. [`draft`] writes the
//! files.
//!
//! Invariants: only one process at a time adds or removes files, and no process removes the files
//! of snapshots while another reads them. A file whose name a backup would not write is never read
//! or removed. Only the owning user can read the files that are created here, because they include
//! all points and the hashes of tokens.
//!
//! The manifest of an incomplete snapshot has a file extension that earlier versions do not know.
//! Those versions would otherwise mistake the snapshot for a complete one, and prune the snapshots
//! that still have the lost values.

mod draft;
mod lock;

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io::{self, Read},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
};

use quorate_protocol::id::{ClusterId, ShardId};
use rustix::io::Errno;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

pub(crate) use self::draft::DraftFile;
use self::lock::BackupLock;
use crate::{
    error::Error,
    format::{CHECKSUM_MISMATCH, FileName, ShardFileIndex, SnapshotManifest},
};

const SNAPSHOTS_DIR: &str = "snapshots";
const DATA_DIR: &str = "data";
/// The subdirectory for files that are being written.
const PARTIAL_DIR: &str = "partial";
const LOCK_FILE: &str = "lock";
/// Exists while a process writes to a directory whose file system has no locks.
const LOCK_MARKER_FILE: &str = "lock.held";
/// The extensions of the manifests of complete and of incomplete snapshots.
const COMPLETE_EXTENSION: &str = "manifest";
const INCOMPLETE_EXTENSION: &str = "incomplete";
/// The prefix of the empty marker file that names the cluster of this backup.
const CLUSTER_MARKER_PREFIX: &str = "cluster-";
/// Files are read in pieces of this size.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// An open backup, with the locks that its user needs. All methods but [`Self::run`] block.
#[derive(Debug)]
pub(crate) struct BackupDirectory {
    root: PathBuf,
    /// The number of drafts so far.
    draft_count: AtomicU64,
    _locks: Vec<BackupLock>,
}

/// Runs blocking work on another thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|_| Error::Stopped)?
}

impl BackupDirectory {
    fn new(root: &Path, locks: Vec<BackupLock>) -> Arc<Self> {
        Arc::new(Self { root: root.to_owned(), draft_count: AtomicU64::new(0), _locks: locks })
    }

    /// Opens a backup without writing to it, so it may be on a read-only medium.
    pub(crate) fn for_reading(root: &Path) -> Result<Arc<Self>, Error> {
        Ok(Self::new(root, vec![BackupLock::reader(root)?]))
    }

    pub(crate) fn for_pruning(root: &Path) -> Result<Arc<Self>, Error> {
        let directory =
            Self::new(root, vec![BackupLock::remover(root)?, BackupLock::writer(root)?]);
        directory.clear_partial()?;
        Ok(directory)
    }

    /// Opens the backup of a cluster. A missing or empty directory becomes a new backup.
    pub(crate) fn for_backup(root: &Path, cluster: ClusterId) -> Result<Arc<Self>, Error> {
        let marker = format!("{CLUSTER_MARKER_PREFIX}{:032x}", cluster.0);
        create(root)?;
        // The first check keeps the lock file out of a foreign directory. The second one, under the
        // lock, is authoritative.
        check_owner(root, &marker)?;
        let directory = Self::new(root, vec![BackupLock::writer(root)?]);
        check_owner(root, &marker)?;

        let marker = root.join(marker);
        if !marker.exists() {
            sync_parents(root)?;
        }
        lock::open_or_create(&marker)?;
        sync(root)?;

        [DATA_DIR, PARTIAL_DIR, SNAPSHOTS_DIR]
            .into_iter()
            .try_for_each(|name| create(&root.join(name)))?;
        sync(root)?;
        directory.clear_partial()?;
        Ok(directory)
    }

    /// Calls the blocking methods on another thread. The locks last until `work` has ended, even if
    /// the caller is gone.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let directory = Arc::clone(self);
        blocking(move || work(&directory)).await
    }

    pub(crate) fn path(&self, name: FileName) -> PathBuf {
        self.root.join(DATA_DIR).join(name.to_string())
    }

    fn manifest_path(&self, number: u64, extension: &str) -> PathBuf {
        self.root.join(SNAPSHOTS_DIR).join(manifest_name(number, extension))
    }

    /// Both files exist if an earlier version has reused the number of an incomplete snapshot. The
    /// first path takes precedence.
    fn manifest_paths(&self, number: u64) -> [PathBuf; 2] {
        [COMPLETE_EXTENSION, INCOMPLETE_EXTENSION]
            .map(|extension| self.manifest_path(number, extension))
    }

    /// The numbers of the snapshots, ascending.
    pub(crate) fn snapshots(&self) -> Result<Vec<u64>, Error> {
        let number = |name: String| {
            let number = name.split_once('.')?.0.parse().ok()?;
            let is_named = |extension| manifest_name(number, extension) == name;
            (is_named(COMPLETE_EXTENSION) || is_named(INCOMPLETE_EXTENSION)).then_some(number)
        };
        let numbers = names(&self.root.join(SNAPSHOTS_DIR))?.into_iter().filter_map(number);
        let sorted: BTreeSet<_> = numbers.collect();
        Ok(sorted.into_iter().collect())
    }

    /// All images, rows files and indexes.
    pub(crate) fn files(&self) -> Result<BTreeSet<FileName>, Error> {
        Ok(names(&self.root.join(DATA_DIR))?
            .iter()
            .filter_map(|name| FileName::parse(name))
            .collect())
    }

    pub(crate) fn manifest(&self, number: u64) -> Result<SnapshotManifest, Error> {
        let read = |path: &Path| fs::read(path).map_err(Error::reading(path));
        let [complete, incomplete] = self.manifest_paths(number);
        if complete.exists() || !incomplete.exists() {
            return SnapshotManifest::unseal(&read(&complete)?, &complete, true);
        }
        SnapshotManifest::unseal(&read(&incomplete)?, &incomplete, false)
    }

    pub(crate) fn index(&self, name: FileName) -> Result<ShardFileIndex, Error> {
        let path = self.path(name);
        let file = fs::read(&path).map_err(Error::reading(&path))?;
        self.verify_checksum(name, xxh3_128(&file))?;
        ShardFileIndex::unseal(&file, &path)
    }

    /// Checks that the files of an index exist and have their lengths, without reading them.
    pub(crate) fn check_lengths(
        &self,
        shard: ShardId,
        index: &ShardFileIndex,
    ) -> Result<(), Error> {
        index.files(shard).into_iter().try_for_each(|(name, bytes)| self.check_length(name, bytes))
    }

    pub(crate) fn check_length(&self, name: FileName, bytes: u64) -> Result<(), Error> {
        match self.length(name)? {
            found if found == bytes => Ok(()),
            found => Err(Error::damaged(
                &self.path(name),
                format!("has {found} bytes instead of {bytes}"),
            )),
        }
    }

    pub(crate) fn length(&self, name: FileName) -> Result<u64, Error> {
        let path = self.path(name);
        Ok(fs::metadata(&path).map_err(Error::reading(&path))?.len())
    }

    pub(crate) fn open(&self, name: FileName) -> Result<File, Error> {
        let path = self.path(name);
        File::open(&path).map_err(Error::reading(&path))
    }

    /// Reads a whole file, and compares it with the checksum in its name. `read` is called with the
    /// size of each piece.
    pub(crate) fn check(&self, name: FileName, mut read: impl FnMut(u64)) -> Result<(), Error> {
        let file = self.open(name)?;
        let mut hash = Xxh3::new();
        loop {
            let chunk = self.chunk(name, &file)?;
            if chunk.is_empty() {
                return self.verify_checksum(name, hash.digest128());
            }
            hash.update(&chunk);
            read(chunk.len() as u64);
        }
    }

    /// Reads the next piece of an open file. It is empty at the end.
    pub(crate) fn chunk(&self, name: FileName, file: &File) -> Result<Vec<u8>, Error> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        let read = file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk);
        read.map(|_| chunk).map_err(Error::reading(&self.path(name)))
    }

    /// Fails unless the checksum of what was read is the one in the name.
    pub(crate) fn verify_checksum(&self, name: FileName, checksum: u128) -> Result<(), Error> {
        if checksum == name.checksum {
            Ok(())
        } else {
            Err(Error::damaged(&self.path(name), CHECKSUM_MISMATCH))
        }
    }

    pub(crate) fn remove(&self, name: FileName) -> Result<(), Error> {
        remove(&self.path(name))
    }

    /// Removes snapshots durably, so that none can return after its files are gone.
    pub(crate) fn remove_snapshots(&self, numbers: &[u64]) -> Result<(), Error> {
        let paths = numbers.iter().flat_map(|number| self.manifest_paths(*number));
        paths
            .filter(|path| !matches!(path.try_exists(), Ok(false)))
            .try_for_each(|path| remove(&path))?;
        sync(&self.root.join(SNAPSHOTS_DIR))
    }

    /// Removes the drafts of a run that was killed.
    fn clear_partial(&self) -> Result<(), Error> {
        let partial = self.root.join(PARTIAL_DIR);
        let drafts = names(&partial)?.into_iter().filter(|name| name.parse::<u64>().is_ok());
        drafts.map(|name| partial.join(name)).try_for_each(|path| remove(&path))
    }
}

fn manifest_name(number: u64, extension: &str) -> String {
    format!("{number:06}.{extension}")
}

/// Fails unless a directory is empty, or has this marker.
fn check_owner(root: &Path, marker: &str) -> Result<(), Error> {
    let names = names(root)?;
    let is_marker =
        |name: &&String| name.starts_with(CLUSTER_MARKER_PREFIX) && name.len() == marker.len();
    match names.iter().find(is_marker) {
        Some(found) if found == marker => Ok(()),
        Some(_) => Err(Error::OtherCluster(root.to_owned())),
        None if names
            .iter()
            .all(|name| [LOCK_FILE, LOCK_MARKER_FILE, "lost+found"].contains(&name.as_str())) =>
        {
            Ok(())
        }
        None => Err(Error::Foreign(root.to_owned())),
    }
}

/// The names in a directory. A missing one has none, because a copy through object storage loses
/// empty directories.
fn names(directory: &Path) -> Result<Vec<String>, Error> {
    let name = |entry: io::Result<fs::DirEntry>| -> io::Result<String> {
        Ok(entry?.file_name().to_string_lossy().into_owned())
    };
    match fs::read_dir(directory).and_then(|entries| entries.map(name).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        other => other.map_err(Error::at(directory)),
    }
}

fn create(directory: &Path) -> Result<(), Error> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(Error::at(directory))
}

fn remove(file: &Path) -> Result<(), Error> {
    fs::remove_file(file).map_err(Error::at(file))
}

/// Makes the names in a directory durable. Many network and FUSE file systems have no such call,
/// and decide themselves when a name is durable.
fn sync(directory: &Path) -> Result<(), Error> {
    let file = File::open(directory).map_err(Error::at(directory))?;
    match file.sync_all() {
        Err(error) if !is_unsupported(&error) => Err(Error::at(directory)(error)),
        _ => Ok(()),
    }
}

/// Makes the path of a new backup durable. An interrupted run or the user may have created any part
/// of it, so this syncs all parents on the same file system.
fn sync_parents(root: &Path) -> Result<(), Error> {
    let root = root.canonicalize().map_err(Error::at(root))?;
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    for parent in root.ancestors().skip(1).take_while(|parent| device(parent) == device(&root)) {
        match sync(parent) {
            // A user may be allowed to pass through a directory, but not to open it.
            Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {}
            other => other?,
        }
    }
    Ok(())
}

/// Whether the error of a sync or a lock means that the file system lacks the call.
fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOLCK | Errno::BADF)
    )
}
