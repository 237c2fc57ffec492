//! Reads the file of an open environment with `read(2)`, for work that visits all of it once, such
//! as a verification or a backup.
//!
//! Invariants: nothing that is read here gets mapped. The kernel evicts only unmapped pages on
//! advice, so such work can give back its pages and leave those of queries alone. The only write is
//! that of a large value's damaged header, whose content follows from the checked leaf.

use std::{fs::File, io, ops::Range, os::unix::fs::FileExt, path::PathBuf};

use super::{
    EnvError,
    map::FileMap,
    page::{self, PAGE_HEADER_BYTES},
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

    /// Returns the bytes of a value of the running read transaction. If the value has pages of its
    /// own, they are read from the file, and their header is repaired if it is damaged.
    ///
    /// # Errors
    /// [`EnvError::Damaged`] or [`EnvError::Unreadable`].
    pub fn read_value<'b>(&'b mut self, value: &'b [u8]) -> Result<&'b [u8], EnvError> {
        let Some(pages) = self.map.own_pages(value) else { return Ok(value) };
        self.read.push(pages.clone());

        let length = PAGE_HEADER_BYTES + value.len();
        if !self.fill(pages.start, length)? {
            return Err(self.damaged("it is truncated".to_owned()));
        }
        self.repair_header(&pages, PAGE_HEADER_BYTES)?;
        Ok(&self.buffer[PAGE_HEADER_BYTES..length])
    }

    /// Makes values of the running read transaction safe to delete. LMDB frees the pages that the
    /// header of a large value names, so a damaged one would cost other data.
    ///
    /// # Errors
    /// [`EnvError::Damaged`]: a header is damaged, and cannot be written.
    pub fn prepare_deletion(&mut self, values: &[&[u8]]) -> Result<(), EnvError> {
        let page_bytes = self.map.page_bytes();
        let large: Vec<_> = values.iter().filter_map(|value| self.map.own_pages(value)).collect();
        prefetch_ranges(
            &self.file,
            large.iter().map(|pages| pages.start..pages.start + page_bytes as u64),
        );

        for pages in &large {
            if self.fill(pages.start, PAGE_HEADER_BYTES).unwrap_or(false) {
                self.repair_header(pages, PAGE_HEADER_BYTES)?;
            } else {
                // The page is lost anyway, and a bad sector can be written only as a whole.
                self.buffer.fill(0);
                self.repair_header(pages, page_bytes)?;
            }
        }
        Ok(())
    }

    /// Writes the header of a large value again, filled up to `length` with zeros, unless the
    /// buffer begins with the right one.
    fn repair_header(&self, pages: &Range<u64>, length: usize) -> Result<(), EnvError> {
        let page_bytes = self.map.page_bytes() as u64;
        let first = (pages.start / page_bytes) as usize;
        let count = ((pages.end - pages.start) / page_bytes) as u32;
        if page::large_pages(&self.buffer, first) == Some(count as usize) {
            return Ok(());
        }

        let mut header = page::large_header(first, count);
        header.resize(length, 0);
        let write = |file: File| file.write_all_at(&header, pages.start).and(file.sync_data());
        File::options().write(true).open(&self.path).and_then(write).map_err(|error| {
            self.damaged(format!("page {first} is malformed, and cannot be written: {error}"))
        })?;

        tracing::warn!(
            file = %self.path.display(),
            page = first,
            help = "check the disk",
            "the header of a page was damaged, and has been written again"
        );
        Ok(())
    }

    fn damaged(&self, why: String) -> EnvError {
        EnvError::Damaged { path: self.path.clone(), why }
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
