//! Wraps a [`Disk`] so that the disk watchdog times its calls.
//!
//! Invariant: a call whose duration grows with the size of a file is timed as `Call::Bulk`. A
//! healthy disk may take long for those calls, so the watchdog does not mistake them for a stall.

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

/// A sync of more bytes than this is timed as `Call::Bulk`, because it may take long even on a
/// healthy disk.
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
    /// Wraps `disk`, so that this watchdog times its calls.
    pub fn around(&self, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(WatchedDisk { disk, watch: self.clone() })
    }
}

impl WatchedDisk {
    /// Runs and times a call that changes a file by its path. The call fails without running if the
    /// watchdog's `Precondition` forbids changes to the directory.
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
        // Syncing an unchanged directory is instant even on a slow disk. So this is timed as
        // `Call::File` and not as `Call::Sync`, which keeps it out of the samples of sync latency.
        self.watch.time(Call::File, || self.disk.sync_directory(path))
    }

    /// This call is not timed. Even an idle node checks its free space, and timing that would wake
    /// the sleeping watchdog.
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
