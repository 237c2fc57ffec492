//! A direct-mapped cache of pages for the small blocks of an open set.
//!
//! Blocks lie in the order of their keys. With many short series, one system call therefore serves
//! hundreds of columns.

use std::{fmt, sync::Mutex};

use quorate_memory::MutexExt;

use crate::{
    Error,
    store::{ByteLocation, FileStore},
};

const PAGE_BYTES: u64 = 8 << 10;
const CACHED_PAGES: usize = 128;

/// A larger read gains little from the cache.
const MAX_CACHED_BYTES: usize = 512;

#[derive(Default)]
struct CachedFilePage {
    /// The number of the table, and the offset in it.
    origin: Option<(usize, u64)>,
    bytes: Vec<u8>,
}

pub(crate) struct FilePageCache {
    slots: Box<[Mutex<CachedFilePage>]>,
}

impl FilePageCache {
    pub(crate) fn new() -> Self {
        Self { slots: (0..CACHED_PAGES).map(|_| Mutex::default()).collect() }
    }

    /// Fills `buffer` from the place of the table with the number `table`. The range must lie
    /// within that place.
    pub(crate) fn read_at(
        &self,
        store: &FileStore,
        table: usize,
        place: &ByteLocation,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), Error> {
        let page_number = offset / PAGE_BYTES;
        let page_start = page_number * PAGE_BYTES;
        let start = (offset - page_start) as usize;
        if buffer.len() > MAX_CACHED_BYTES || start + buffer.len() > PAGE_BYTES as usize {
            return store.read_at(place, offset, buffer);
        }

        // Each table has two slots, so that tables which are read in step do not evict each other.
        let mut page = self.slots[(table * 2 + (page_number % 2) as usize) % CACHED_PAGES].locked();
        if page.origin != Some((table, page_start)) {
            page.origin = None;
            page.bytes.resize((place.len() - page_start).min(PAGE_BYTES) as usize, 0);
            store.read_at(place, page_start, &mut page.bytes)?;
            page.origin = Some((table, page_start));
        }

        buffer.copy_from_slice(&page.bytes[start..start + buffer.len()]);
        Ok(())
    }
}

impl fmt::Debug for FilePageCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Pages").finish_non_exhaustive()
    }
}
