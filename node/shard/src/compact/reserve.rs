//! The disk space that a node holds back, so that a purge can empty a shard while the disk is full.
//!
//! The reserve consists of *spares*. A spare is a directory with two empty, preallocated files,
//! which become the data file and the lock file of a *draft*, the new LMDB environment that a purge
//! writes. Their space never returns to the file system in between, where waiting folds, the
//! journal or another program would take it first. There are several spares, because those writers
//! may also take the space that a purge has freed before the spare is replaced.
//!
//! Invariants: the reserve holds no data, so it is never synced, and may be deleted at any time.
//! Only empty files leave it.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Mutex,
};

use quorate_memory::MutexExt;

use crate::{ShardStore, StoreState, lmdb};

const RESERVE_DIRECTORY: &str = "reserve";
const SPARE_COUNT: usize = 6;
/// The size of a spare's data file. An empty shard takes seven pages of up to 64 KiB each.
const DATA_BYTES: u64 = 512 << 10;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// One file of a spare. In a draft, it gets the extension `mdb`.
struct SpareFile {
    name: &'static str,
    bytes: u64,
}

/// The spares of a store.
pub(crate) struct DiskReserve {
    /// A thread holds the lock while it changes the directory.
    directory: Mutex<PathBuf>,
    files: [SpareFile; 2],
}

impl ShardStore {
    /// Preallocates a few MiB for purges on a full disk, and keeps that reserve from now on. This
    /// call blocks.
    pub fn keep_reserve(&self) {
        self.inner.reserve.get_or_init(|| DiskReserve::new(&self.inner));
        self.inner.refill_reserve();
    }
}

impl StoreState {
    /// Replaces the spares that are missing, as far as the disk has space. The call blocks.
    pub(crate) fn refill_reserve(&self) {
        if let Some(reserve) = self.reserve.get()
            && let Err(error) = reserve.refill(self)
        {
            tracing::debug!(%error, "cannot reserve disk space for removing deleted values");
        }
    }
}

impl DiskReserve {
    fn new(store: &StoreState) -> Self {
        let shards = store.open.root();
        let markers = store.open.marker_directory();
        let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
        // Prefer the directory of the shards' marker files, so that the shards' own directory holds
        // only data. But a spare cannot be renamed to another file system.
        let parent = if device(markers) == device(shards) { markers } else { shards };
        let files = [
            SpareFile { name: "data", bytes: DATA_BYTES },
            SpareFile { name: "lock", bytes: lmdb::lock_bytes(store.config.readers) },
        ];
        Self { directory: Mutex::new(parent.join(RESERVE_DIRECTORY)), files }
    }

    /// Moves a spare to the path of a new draft. The draft does not exist after an error.
    pub(super) fn take(&self, draft: &Path) -> io::Result<()> {
        let directory = self.directory.locked();
        let spare = spare_files(&directory).find(|spare| self.is_ready(spare));
        fs::rename(spare.ok_or(io::ErrorKind::NotFound)?, draft)?;
        let renamed = self.files.iter().try_for_each(|file| {
            let path = draft.join(file.name);
            fs::rename(&path, path.with_extension("mdb"))
        });
        if renamed.is_err() {
            fs::remove_dir_all(draft)?;
        }
        renamed
    }

    /// Whether both files of a spare are empty and have their space allocated.
    fn is_ready(&self, spare: &Path) -> bool {
        self.files.iter().all(|file| {
            fs::metadata(spare.join(file.name)).is_ok_and(|metadata| {
                metadata.len() == 0 && metadata.blocks() * BLOCK_BYTES >= file.bytes
            })
        })
    }

    fn refill(&self, store: &StoreState) -> io::Result<()> {
        let directory = self.directory.locked();
        for spare in spare_files(&directory).filter(|spare| !self.is_ready(spare)) {
            store.disk.check_precondition()?;
            create_directory(&directory)?;
            create_directory(&spare)?;
            if let Err(error) = self.allocate(&spare) {
                // An incomplete spare is of no use.
                fs::remove_dir_all(&spare)?;
                return Err(error);
            }
            if !self.is_ready(&spare) {
                return Err(io::Error::other("the file system does not preallocate"));
            }
        }
        Ok(())
    }

    fn allocate(&self, spare: &Path) -> io::Result<()> {
        for SpareFile { name, bytes } in &self.files {
            // A file with content is never truncated, because a power cut may have left it as a
            // second name of a shard's file.
            let file = File::options().create(true).append(true).open(spare.join(name))?;
            if file.metadata()?.len() > 0 {
                return Err(io::Error::other("a preallocated spare file is not empty"));
            }
            lmdb::allocate(&file, 0, *bytes)?;
        }
        Ok(())
    }
}

fn spare_files(directory: &Path) -> impl Iterator<Item = PathBuf> {
    (0..SPARE_COUNT).map(|number| directory.join(number.to_string()))
}

/// Creates a directory unless it exists. A missing parent is an error, because the node must notice
/// that loss.
fn create_directory(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}
