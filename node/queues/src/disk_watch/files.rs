//! Wraps a [`Disk`] so that the disk watchdog times its calls.
//!
//! Invariant: a call whose time grows with the size of a file counts as bulk work, so that it is not taken for a stall.

use std::{
    io::{self, IoSlice},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use super::{Call, DiskWatch};
use crate::disk::{Disk, DiskFile, Entry, Open};

/// A sync of more bytes than this is bulk work.
const SMALL_BYTES: usize = 4 << 20;

#[derive(Debug)]
struct WatchedDisk {
    disk: Arc<dyn Disk>,
    watch: DiskWatch,
}

#[derive(Debug)]
struct WatchedFile {
    file: Arc<dyn DiskFile>,
    watch: DiskWatch,
    unsynced_bytes: AtomicUsize,
}

impl DiskWatch {
    /// The same disk, under this watch.
    pub fn around(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(WatchedDisk { disk, watch: self.clone() })
    }
}

impl WatchedDisk {
    /// Times a call that changes a file by its name, if the precondition allows that.
    fn change<T>(&self, call: Call, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.watch.time(call, || self.watch.check_precondition().and_then(|()| change()))
    }
}

impl Disk for WatchedDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let open = || self.disk.open(path, how);
        let file = match how {
            Open::Read => self.watch.time(Call::File, open)?,
            _ => self.change(Call::File, open)?,
        };
        Ok(Arc::new(WatchedFile { file, watch: self.watch.clone(), unsynced_bytes: 0.into() }))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.change(Call::File, || self.disk.create_directory(path))
    }

    fn read_directory(&self, path: &Path) -> io::Result<Vec<Entry>> {
        self.watch.time(Call::File, || self.disk.read_directory(path))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(Call::Bulk, || self.disk.remove(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(Call::File, || self.disk.rename(from, to))
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.watch.simulate_failure()?;
        // A directory that has not changed is synced at once on any disk, so this is no sample.
        self.watch.time(Call::File, || self.disk.sync_directory(path))
    }

    /// An idle node asks this too, which must not wake the watch.
    fn available(&self, path: &Path) -> io::Result<u64> {
        self.disk.available(path)
    }
}

impl DiskFile for WatchedFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.unsynced_bytes.fetch_add(bytes.len(), Relaxed);
        self.watch.time(Call::File, || self.file.write_at(offset, bytes))
    }

    fn write_parts_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        self.unsynced_bytes.fetch_add(parts.iter().map(|part| part.len()).sum(), Relaxed);
        self.watch.time(Call::File, || self.file.write_parts_at(offset, parts))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.watch.time(Call::File, || self.file.read_at(offset, buffer))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.watch.simulate_failure()?;
        let is_small = self.unsynced_bytes.swap(0, Relaxed) <= SMALL_BYTES;
        self.watch.time(if is_small { Call::Sync } else { Call::Bulk }, || self.file.sync_data())
    }

    fn length(&self) -> io::Result<u64> {
        self.watch.time(Call::File, || self.file.length())
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.watch.time(Call::Bulk, || self.file.set_length(length))
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.watch.time(Call::Bulk, || self.file.allocate(length))
    }
}
