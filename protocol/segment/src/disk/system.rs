//! The real disk, which uses the files of the operating system.
//!
//! Invariant: `sync_data` is a full `fdatasync`, and the sync of a directory is a real `fsync` on
//! systems that support it. If the file system cannot preallocate, files are just extended. The
//! code that differs between operating systems is in `unix` and `windows`.

use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

#[cfg(unix)]
use self::unix as native;
#[cfg(windows)]
use self::windows as native;
use super::{Disk, DiskFile, Entry, Open};

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

/// Files through the standard library.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemDisk;

/// The options that open a file in this way.
pub(super) fn options(how: Open) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true);
    match how {
        Open::Read => {}
        Open::Existing => {
            options.write(true);
        }
        Open::Create => {
            options.write(true).create(true).truncate(false);
        }
        Open::CreateNew => {
            options.write(true).create_new(true);
        }
    }
    options
}

impl Disk for SystemDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(options(how).open(path)?))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn read_directory(&self, path: &Path) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            entries.push(Entry {
                name: entry.file_name().to_string_lossy().into_owned(),
                directory: entry.file_type()?.is_dir(),
            });
        }
        entries.sort();
        Ok(entries)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        native::sync_directory(path)
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        native::available(path)
    }
}

impl DiskFile for File {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        native::write_at(self, offset, bytes)
    }

    fn write_parts_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        native::write_parts_at(self, offset, parts)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while let Some(rest) = buffer.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match native::read_at(self, offset + filled as u64, rest) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn sync_data(&self) -> io::Result<()> {
        Self::sync_data(self)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.set_len(length)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        if crate::platform::preallocate(self, length)? || self.metadata()?.len() >= length {
            return Ok(());
        }
        self.set_len(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_written_as_if_they_were_one() {
        let directory = tempfile::tempdir().unwrap();
        let file = SystemDisk.open(&directory.path().join("file"), Open::CreateNew).unwrap();
        let bytes: Vec<u8> = (0..5000u32).map(|at| at as u8).collect();
        // More parts than one call takes, empty ones among them.
        let mut parts: Vec<IoSlice<'_>> = vec![IoSlice::new(&[])];
        parts.extend(bytes.chunks(2).flat_map(|part| [IoSlice::new(part), IoSlice::new(&[])]));
        file.write_parts_at(7, &mut parts).unwrap();
        let mut back = vec![0; 5008];
        assert_eq!(DiskFile::read_at(&*file, 0, &mut back).unwrap(), 5007);
        assert_eq!(back[7..5007], bytes);
    }

    #[test]
    fn files_are_allocated_written_read_and_listed() {
        let directory = tempfile::tempdir().unwrap();
        let disk = SystemDisk;
        let nested = directory.path().join("a/b");
        disk.create_directory(&nested).unwrap();
        let path = nested.join("file");
        assert!(disk.open(&path, Open::Existing).is_err());
        let file = disk.open(&path, Open::CreateNew).unwrap();
        file.allocate(4096).unwrap();
        file.write_at(100, b"hello").unwrap();
        file.sync_data().unwrap();
        disk.sync_directory(&nested).unwrap();
        assert_eq!(file.length().unwrap(), 4096);
        let mut buffer = [1; 8];
        assert_eq!(DiskFile::read_at(&*file, 98, &mut buffer).unwrap(), 8);
        assert_eq!(&buffer, b"\0\0hello\0");
        assert_eq!(DiskFile::read_at(&*file, 4094, &mut buffer).unwrap(), 2);
        assert!(disk.open(&path, Open::CreateNew).is_err());
        let moved = nested.join("moved");
        disk.rename(&path, &moved).unwrap();
        let names = disk.read_directory(&nested).unwrap();
        assert_eq!(names, [Entry { name: "moved".into(), directory: false }]);
        disk.remove(&moved).unwrap();
        assert!(disk.available(&nested).unwrap() > 0);
    }
}
