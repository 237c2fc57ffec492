//! Reads byte ranges of a set's files, wherever they lie, with a bounded number of open files.

use std::{
    fs::File,
    io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::SystemTime,
};

use quorate_memory::MutexExt;

use crate::{Error, platform, scratch::ScratchFile};

/// A set closes the least recently used file when it has this many open.
const MAX_OPEN_FILES: usize = 32;

/// A file of the source, as it was when the source was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedFile {
    pub(crate) path: PathBuf,
    pub(crate) size: u64,
    pub(crate) modified: Option<SystemTime>,
}

/// Where the bytes of a file are.
#[derive(Clone, Debug)]
pub(crate) enum ByteLocation {
    Source(Arc<ListedFile>),
    Scratch(Range<u64>),
}

impl ByteLocation {
    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Source(listed) => listed.size,
            Self::Scratch(range) => range.end - range.start,
        }
    }
}

#[derive(Debug)]
pub(crate) struct FileStore {
    pub(crate) scratch: ScratchFile,
    /// The most recently used file is the last one.
    open_files: Mutex<Vec<(Arc<ListedFile>, Arc<File>)>>,
}

impl FileStore {
    pub(crate) fn new(scratch: ScratchFile) -> Self {
        Self { scratch, open_files: Mutex::default() }
    }

    /// Fills `buffer`. The caller has checked that the range lies within the place.
    pub(crate) fn read_at(
        &self,
        place: &ByteLocation,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), Error> {
        match place {
            ByteLocation::Scratch(range) => self.scratch.read_at(range.start + offset, buffer),
            ByteLocation::Source(listed) => self
                .open(listed)
                .and_then(|file| platform::read_at(&file, offset, buffer))
                .map_err(|source| Error::of_listed(&listed.path, source)),
        }
    }

    /// The error for bytes that were sound when they were first read, and are not now.
    pub(crate) fn changed_error(&self, place: &ByteLocation) -> Error {
        match place {
            ByteLocation::Source(listed) => Error::Changed { path: listed.path.clone() },
            ByteLocation::Scratch(_) => self.scratch.corruption_error(),
        }
    }

    fn open(&self, listed: &Arc<ListedFile>) -> io::Result<Arc<File>> {
        let mut open_files = self.open_files.locked();

        let position = open_files.iter().rposition(|(open, _)| Arc::ptr_eq(open, listed));
        let (listed, file) = match position {
            Some(position) => open_files.remove(position),
            None => (Arc::clone(listed), Arc::new(File::open(&listed.path)?)),
        };

        if open_files.len() == MAX_OPEN_FILES {
            open_files.remove(0);
        }
        open_files.push((listed, Arc::clone(&file)));
        Ok(file)
    }
}

/// A buffer for many small reads of one place, at offsets that mostly ascend.
#[derive(Debug)]
pub(crate) struct ReadAheadWindow {
    start: u64,
    bytes: Vec<u8>,
    read_ahead: usize,
}

impl ReadAheadWindow {
    pub(crate) fn new(read_ahead: usize) -> Self {
        Self { start: 0, bytes: Vec::new(), read_ahead }
    }

    /// Returns `length` bytes from `offset`, or fewer if the place ends before.
    #[inline]
    pub(crate) fn get(
        &mut self,
        store: &FileStore,
        place: &ByteLocation,
        offset: u64,
        length: usize,
    ) -> Result<&[u8], Error> {
        let available = place.len().saturating_sub(offset);
        let length = available.min(length as u64) as usize;

        if offset < self.start || offset + length as u64 > self.start + self.bytes.len() as u64 {
            self.start = offset;
            self.bytes.resize(available.min(length.max(self.read_ahead) as u64) as usize, 0);

            if !self.bytes.is_empty() {
                store
                    .read_at(place, offset, &mut self.bytes)
                    .inspect_err(|_| self.bytes.clear())?;
            }
        }

        let start = (offset - self.start) as usize;
        Ok(&self.bytes[start..start + length])
    }
}
