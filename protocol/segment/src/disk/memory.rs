//! A file system in memory that simulates crashes and power cuts.
//!
//! Invariant: this file system distinguishes synced data from data that was only written.
//! [`MemoryDisk::crash`] builds a state that a machine could find after a crash. If only the
//! process was killed, everything written is there. After a power cut, any part of the unsynced
//! data may be gone, including directory entries. Directories count as durable once created. This
//! disk is also much faster than a real one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_memory::MutexExt;

use super::{Disk, DiskFile, Entry, Open};

/// Chooses which of the written but unsynced bytes survive a simulated crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// All unsynced bytes survive, as when only the process is killed.
    All,
    /// Only synced data survives. All unsynced bytes and all unsynced directory entries are lost.
    Synced,
    /// This many unsynced bytes survive, namely those that were written first.
    First(usize),
    /// This many unsynced bytes survive, namely those that were written last. That can happen
    /// because caches write back in any order.
    Last(usize),
    /// A random subset of the unsynced sectors survives, chosen by this seed. The other sectors
    /// keep their old bytes. A sector that was written several times may have any of its states.
    /// The unsynced directory entries either all survive, or are all lost.
    Sectors(u64),
}

/// The size of a sector in bytes. A disk writes a sector either completely or not at all.
const SECTOR_BYTES: usize = 512;

/// Chooses at random which unsynced changes survive a power cut. The random generator is
/// SplitMix64.
struct PowerCutRng {
    state: u64,
    /// The probability that an unsynced sector survives, in eighths.
    survival_eighths: u64,
}

impl PowerCutRng {
    fn new(seed: u64) -> Self {
        let mut dice = Self { state: seed, survival_eighths: 0 };
        dice.survival_eighths = 1 + dice.next() % 7;
        dice
    }

    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn keeps(&mut self) -> bool {
        self.next() % 8 < self.survival_eighths
    }

    /// Returns the content of a file after the power cut.
    fn cut(&mut self, content: &MemoryFileContent) -> Vec<u8> {
        let mut image = content.synced.clone();
        let mut cached = content.synced.clone();
        for (_, change) in &content.pending {
            change.apply(&mut cached);
            match change {
                UnsyncedChange::Length(_) if self.keeps() => change.apply(&mut image),
                UnsyncedChange::Length(_) => {}
                UnsyncedChange::Write(offset, bytes) => {
                    let from = *offset as usize;
                    let to = *offset as usize + bytes.len();
                    for at in (from / SECTOR_BYTES * SECTOR_BYTES..to)
                        .step_by(SECTOR_BYTES)
                        .filter(|_| self.keeps())
                    {
                        let sector = cached.iter().skip(at).take(SECTOR_BYTES).copied().collect();
                        UnsyncedChange::Write(at as u64, sector).apply(&mut image);
                    }
                }
            }
        }
        image
    }
}

/// A simulated disk that keeps its files in memory. Clones share the same files.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    tree: Arc<Mutex<MemoryFileTree>>,
    clock: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct MemoryFileTree {
    directories: BTreeSet<PathBuf>,
    live: BTreeMap<PathBuf, Arc<MemoryFile>>,
    synced: BTreeMap<PathBuf, Arc<MemoryFile>>,
}

#[derive(Debug)]
struct MemoryFile {
    content: Mutex<MemoryFileContent>,
    clock: Arc<AtomicU64>,
}

#[derive(Clone, Debug, Default)]
struct MemoryFileContent {
    live: Vec<u8>,
    synced: Vec<u8>,
    pending: Vec<(u64, UnsyncedChange)>,
}

#[derive(Clone, Debug)]
enum UnsyncedChange {
    Write(u64, Vec<u8>),
    Length(u64),
}

impl UnsyncedChange {
    fn size(&self) -> usize {
        match self {
            Self::Write(_, bytes) => bytes.len(),
            Self::Length(_) => 0,
        }
    }

    fn apply(&self, content: &mut Vec<u8>) {
        match self {
            Self::Length(length) => content.resize(*length as usize, 0),
            Self::Write(offset, bytes) => {
                let from = *offset as usize;
                let to = from + bytes.len();
                if content.len() < to {
                    content.resize(to, 0);
                }
                if let Some(place) = content.get_mut(from..to) {
                    place.copy_from_slice(bytes);
                }
            }
        }
    }

    fn part(&self, first: usize, last: usize) -> Self {
        match self {
            Self::Length(length) => Self::Length(*length),
            Self::Write(offset, bytes) => Self::Write(
                offset + first as u64,
                bytes.get(first..last).unwrap_or_default().to_vec(),
            ),
        }
    }
}

impl MemoryDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a copy of the disk as it would be after a crash, with the unsynced data that `keep`
    /// chooses. `self` is not changed.
    #[must_use]
    pub fn crash(&self, keep: Keep) -> Self {
        let after = Self::new();
        let tree = self.tree.locked();
        let mut dice =
            if let Keep::Sectors(seed) = keep { Some(PowerCutRng::new(seed)) } else { None };
        let has_names = dice.as_mut().map_or(keep != Keep::Synced, PowerCutRng::keeps);
        let names = if has_names { &tree.live } else { &tree.synced };

        let mut pending: Vec<(u64, PathBuf, UnsyncedChange)> = Vec::new();
        let mut images = BTreeMap::new();
        for (path, file) in names {
            let content = file.content.locked();
            if let Some(dice) = &mut dice {
                images.insert(path.clone(), dice.cut(&content));
                continue;
            }
            images.insert(path.clone(), content.synced.clone());
            pending.extend(content.pending.iter().map(|(at, c)| (*at, path.clone(), c.clone())));
        }

        pending.sort_by_key(|(at, ..)| *at);
        let total: usize = pending.iter().map(|(.., change)| change.size()).sum();
        let kept = match keep {
            Keep::All => 0..total,
            Keep::Synced | Keep::Sectors(_) => 0..0,
            Keep::First(count) => 0..count.min(total),
            Keep::Last(count) => total.saturating_sub(count)..total,
        };

        let mut position = 0;
        for (_, path, change) in &pending {
            let size = change.size();
            let first = kept.start.saturating_sub(position).min(size);
            let last = kept.end.saturating_sub(position).min(size);
            let whole = size == 0 && keep != Keep::Synced;
            if let Some(image) = images.get_mut(path).filter(|_| first < last || whole) {
                change.part(first, last).apply(image);
            }
            position += size;
        }

        {
            let mut fresh = after.tree.locked();
            fresh.directories.clone_from(&tree.directories);
            for (path, image) in images {
                let content =
                    MemoryFileContent { live: image.clone(), synced: image, pending: Vec::new() };
                let file =
                    MemoryFile { content: Mutex::new(content), clock: Arc::clone(&after.clock) };
                fresh.live.insert(path, Arc::new(file));
            }
            fresh.synced = fresh.live.clone();
        }
        after
    }

    /// Returns a copy of the disk as it would be after syncs have failed and the process was then
    /// killed. `self` is not changed.
    ///
    /// Everything written can still be read, but unsynced data is only in the page cache, which
    /// considers it clean. So a later sync does not make that data durable, unless it is written
    /// again.
    #[must_use]
    pub fn kill(&self) -> Self {
        let after = Self::new();
        {
            let tree = self.tree.locked();
            let mut fresh = after.tree.locked();
            fresh.directories.clone_from(&tree.directories);
            let copy = |file: &Arc<MemoryFile>| {
                let content =
                    MemoryFileContent { pending: Vec::new(), ..file.content.locked().clone() };
                Arc::new(MemoryFile {
                    content: Mutex::new(content),
                    clock: Arc::clone(&after.clock),
                })
            };
            for (path, file) in &tree.live {
                fresh.live.insert(path.clone(), copy(file));
            }
            for (path, file) in &tree.synced {
                // After an unsynced rename, a file has its old name in `synced` and its new name in
                // `live`. Both names must refer to the same copy.
                let same = tree.live.iter().find(|(_, other)| Arc::ptr_eq(file, other));
                let same = same.and_then(|(path, _)| fresh.live.get(path).cloned());
                fresh.synced.insert(path.clone(), same.unwrap_or_else(|| copy(file)));
            }
        }
        after
    }

    /// The bytes of a file as a reader sees them now.
    #[must_use]
    pub fn content(&self, path: &Path) -> Option<Vec<u8>> {
        self.tree.locked().live.get(path).map(|file| file.content.locked().live.clone())
    }

    /// Replaces the content of a file, as if it were written and synced. Tests use this to damage a
    /// file.
    pub fn replace(&self, path: &Path, bytes: Vec<u8>) {
        let content = MemoryFileContent { live: bytes.clone(), synced: bytes, pending: Vec::new() };
        let file = MemoryFile { content: Mutex::new(content), clock: Arc::clone(&self.clock) };
        let file = Arc::new(file);
        let mut tree = self.tree.locked();
        tree.live.insert(path.to_owned(), Arc::clone(&file));
        tree.synced.insert(path.to_owned(), file);
    }

    /// All paths, sorted.
    #[must_use]
    pub fn paths(&self) -> Vec<PathBuf> {
        self.tree.locked().live.keys().cloned().collect()
    }
}

fn missing(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

impl Disk for MemoryDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut tree = self.tree.locked();
        if let Some(file) = tree.live.get(path) {
            if how == Open::CreateNew {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            let file: Arc<MemoryFile> = Arc::clone(file);
            return Ok(file);
        }
        let parent = path.parent().is_none_or(|parent| tree.directories.contains(parent));
        if matches!(how, Open::Existing | Open::Read) || !parent {
            return Err(missing(path));
        }
        let file =
            Arc::new(MemoryFile { content: Mutex::default(), clock: Arc::clone(&self.clock) });
        tree.live.insert(path.to_owned(), Arc::clone(&file));
        Ok(file)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        let mut tree = self.tree.locked();
        tree.directories.extend(path.ancestors().map(Path::to_owned));
        Ok(())
    }

    fn read_directory(&self, path: &Path) -> io::Result<Vec<Entry>> {
        let tree = self.tree.locked();
        if !tree.directories.contains(path) {
            return Err(missing(path));
        }
        let inside = |child: &&PathBuf| child.parent() == Some(path);
        let name = |child: &PathBuf| {
            child.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let files = tree.live.keys().filter(inside);
        let directories = tree.directories.iter().filter(inside);
        let mut entries: Vec<_> = files
            .map(|child| Entry { name: name(child), directory: false })
            .chain(directories.map(|child| Entry { name: name(child), directory: true }))
            .collect();
        entries.sort();
        Ok(entries)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.tree.locked().live.remove(path).map(drop).ok_or_else(|| missing(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut tree = self.tree.locked();
        let file = tree.live.remove(from).ok_or_else(|| missing(from))?;
        tree.live.insert(to.to_owned(), file);
        Ok(())
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        let mut tree = self.tree.locked();
        let MemoryFileTree { live, synced, .. } = &mut *tree;
        synced.retain(|child, _| child.parent() != Some(path));
        let inside = live.iter().filter(|(child, _)| child.parent() == Some(path));
        synced.extend(inside.map(|(child, file)| (child.clone(), Arc::clone(file))));
        Ok(())
    }

    fn available(&self, _path: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

impl MemoryFile {
    fn change(&self, change: UnsyncedChange) {
        let mut content = self.content.locked();
        change.apply(&mut content.live);
        content.pending.push((self.clock.fetch_add(1, Ordering::Relaxed), change));
    }
}

impl DiskFile for MemoryFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.change(UnsyncedChange::Write(offset, bytes.to_vec()));
        Ok(())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let content = self.content.locked();
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(content.live.len());
        let rest = content.live.get(from..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        if let (Some(to), Some(from)) = (buffer.get_mut(..count), rest.get(..count)) {
            to.copy_from_slice(from);
        }
        Ok(count)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut content = self.content.locked();
        let MemoryFileContent { synced, pending, .. } = &mut *content;
        pending.drain(..).for_each(|(_, change)| change.apply(synced));
        Ok(())
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.content.locked().live.len() as u64)
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.change(UnsyncedChange::Length(length));
        Ok(())
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        if self.length()? < length {
            self.set_length(length)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with_unsynced() -> (MemoryDisk, PathBuf) {
        let disk = MemoryDisk::new();
        disk.create_directory(Path::new("/d")).unwrap();
        let path = PathBuf::from("/d/f");
        let file = disk.open(&path, Open::CreateNew).unwrap();
        file.write_at(0, b"synced").unwrap();
        file.sync_data().unwrap();
        disk.sync_directory(Path::new("/d")).unwrap();
        file.write_at(6, b"tail").unwrap();
        disk.open(Path::new("/d/new"), Open::CreateNew).unwrap();
        (disk, path)
    }

    #[test]
    fn a_power_cut_forgets_what_was_not_synced() {
        let (disk, path) = disk_with_unsynced();
        assert_eq!(disk.content(&path).unwrap(), b"syncedtail");
        assert_eq!(disk.crash(Keep::Synced).content(&path).unwrap(), b"synced");
        assert_eq!(disk.crash(Keep::Synced).paths(), std::slice::from_ref(&path));
        assert_eq!(disk.crash(Keep::All).content(&path).unwrap(), b"syncedtail");
        assert_eq!(disk.crash(Keep::All).paths().len(), 2);
        assert_eq!(disk.crash(Keep::First(2)).content(&path).unwrap(), b"syncedta");
        assert_eq!(disk.crash(Keep::Last(2)).content(&path).unwrap(), b"synced\0\0il");
    }

    #[test]
    fn a_power_cut_keeps_any_subset_of_the_sectors_and_old_bytes_in_the_others() {
        let disk = MemoryDisk::new();
        let path = Path::new("/f");
        disk.replace(path, vec![1; 3 * SECTOR_BYTES]);
        disk.open(path, Open::Existing).unwrap().write_at(0, &[2; 3 * SECTOR_BYTES]).unwrap();
        let sectors = |seed| -> Vec<u8> {
            let image = disk.crash(Keep::Sectors(seed)).content(path).unwrap();
            assert!(
                image
                    .chunks(SECTOR_BYTES)
                    .all(|sector| sector == [1; SECTOR_BYTES] || sector == [2; SECTOR_BYTES])
            );
            image.into_iter().step_by(SECTOR_BYTES).collect()
        };
        assert_eq!((0..100).map(sectors).collect::<BTreeSet<_>>().len(), 8);
        assert_eq!(sectors(5), sectors(5));
    }

    #[test]
    fn an_unsynced_rename_is_undone() {
        let (disk, path) = disk_with_unsynced();
        disk.rename(&path, Path::new("/d/g")).unwrap();
        assert_eq!(disk.crash(Keep::Synced).paths(), [path]);
        assert_eq!(disk.read_directory(Path::new("/d")).unwrap().len(), 2);
    }
}
