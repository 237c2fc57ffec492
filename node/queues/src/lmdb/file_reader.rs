//! Reads the file of an open environment with `read(2)`, for work that visits all of it once, such
//! as a verification or a backup.
//!
//! Invariants: a bad sector is an error here, while an access through the map would kill the
//! process. Nothing that is read here gets mapped. The kernel evicts only unmapped pages on advice,
//! so such work can give back its pages and leave those of queries alone.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt, path::PathBuf};

use super::{
    EnvError,
    map::FileMap,
    page::PAGE_HEADER_BYTES,
    prefetch::{joined, prefetch_ranges},
};
use crate::platform::page_cache;

/// The most bytes that one read of [`FileReader::read_ranges`] takes.
const PIECE_BYTES: u64 = 256 << 10;

/// The file of an open environment; see [`Environment::file_reader`](super::Environment).
pub struct FileReader<'a> {
    map: &'a FileMap,
    file: File,
    path: PathBuf,
    buffer: Vec<u8>,
    /// The offsets of all that was read.
    read: Vec<Range<u64>>,
}

impl<'a> FileReader<'a> {
    pub(super) const fn new(map: &'a FileMap, file: File, path: PathBuf) -> Self {
        Self { map, file, path, buffer: Vec::new(), read: Vec::new() }
    }

    /// Asks for values of the running transaction that will be read soon.
    pub fn prefetch(&self, values: &mut dyn Iterator<Item = &[u8]>) {
        prefetch_ranges(&self.file, values.filter_map(|value| self.map.own_pages(value)));
    }

    /// Returns the bytes of a value of the running transaction. If the value has pages of its own,
    /// they are read from the file, and their header is checked. The value must never have replaced
    /// a longer one, whose pages it would keep.
    ///
    /// # Errors
    /// [`EnvError::Damaged`] or [`EnvError::Unreadable`].
    pub fn read_value<'b>(&'b mut self, value: &'b [u8]) -> Result<&'b [u8], EnvError> {
        let Some(pages) = self.map.own_pages(value) else { return Ok(value) };
        self.read.push(pages.clone());

        let length = PAGE_HEADER_BYTES + value.len();
        let checked = if self.fill(pages.start, length)? {
            self.map.check_header(&self.buffer, &pages)
        } else {
            Err("it is truncated".to_owned())
        };
        checked.map_err(|why| EnvError::Damaged { path: self.path.clone(), why })?;
        Ok(&self.buffer[PAGE_HEADER_BYTES..length])
    }

    /// Reads ranges of the file, only to find bad sectors.
    ///
    /// # Errors
    /// [`EnvError::Unreadable`].
    pub fn read_ranges(&mut self, ranges: &[Range<u64>]) -> Result<(), EnvError> {
        prefetch_ranges(&self.file, ranges.iter().cloned());
        self.read.extend_from_slice(ranges);
        for range in ranges {
            for start in range.clone().step_by(PIECE_BYTES as usize) {
                self.fill(start, PIECE_BYTES.min(range.end - start) as usize)?;
            }
        }
        Ok(())
    }

    /// Reads bytes into the start of the buffer. Returns false if the file ends before them.
    fn fill(&mut self, at: u64, length: usize) -> Result<bool, EnvError> {
        self.buffer.resize(length.max(self.buffer.len()), 0);
        match self.file.read_exact_at(&mut self.buffer[..length], at) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(source) => Err(EnvError::Unreadable { path: self.path.clone(), at, source }),
        }
    }

    /// The end of the furthest bytes that were read.
    #[must_use]
    pub fn furthest_offset(&self) -> u64 {
        self.read.iter().map(|range| range.end).max().unwrap_or(0)
    }

    /// Removes all that was read from the page cache, except for the pages that queries have used.
    pub fn evict(self) {
        for range in joined(self.read, 0) {
            page_cache::evict(&self.file, range);
        }
    }
}

/// Fills `buffer` from an environment's file, and reads no further bytes from the disk. With
/// `evicts`, it then removes them from the page cache, except for the pages that queries have used.
pub fn read_once(file: &File, buffer: &mut [u8], at: u64, evicts: bool) -> io::Result<()> {
    let offsets = at..at.saturating_add(buffer.len() as u64);
    prefetch_ranges(file, [offsets.clone()]);
    file.read_exact_at(buffer, at)?;
    if evicts {
        page_cache::evict(file, offsets);
    }
    Ok(())
}
