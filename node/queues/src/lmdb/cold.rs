//! The methods of an [`Environment`] for a *cold* file, whose pages are not in the page cache. They
//! let a caller read only the pages that it needs, and ask for them in advance.
//!
//! Invariant: none of them begins a transaction or changes the file.

use super::{
    AccessPattern, DiskWaits, EnvError, Environment, FileReader, RecentReads, files, map, page,
};

impl<const N: usize> Environment<N> {
    /// Asks for the pages that all lookups need, if the file has left the page cache. Returns
    /// whether it has, or had a moment ago.
    #[doc(hidden)]
    pub fn prefetch_if_cold(&self) -> bool {
        self.with(|opened| Ok(self.map.prefetch_if_cold(&opened.env))).unwrap_or(false)
    }

    /// Runs `body`, which makes this many scattered lookups within the running transaction. Many of
    /// them get read-around, because each would otherwise wait for a single page.
    #[doc(hidden)]
    pub fn scattered_lookups<T>(&self, count: usize, body: impl FnOnce() -> T) -> T {
        let are_many = count as u64 > map::TOLERATED_FAULTS;
        let _read_around = are_many.then(|| self.map.enter(AccessPattern::Bulk));
        body()
    }

    /// Records the waits of a read for the disk, if it has had any.
    #[doc(hidden)]
    pub fn note_waits(&self, mut waits: DiskWaits) {
        if waits.has_waited() {
            self.map.note_waits(&waits);
        }
    }

    /// Calls `visit`, if reads have waited for the disk a moment ago.
    #[doc(hidden)]
    pub fn with_recent_reads(&self, visit: &mut dyn FnMut(&mut RecentReads)) {
        self.map.with_recent_reads(visit);
    }

    /// Asks for all pages of the tables, without those of large values.
    #[doc(hidden)]
    pub fn prefetch_tables(&self) -> Result<(), EnvError> {
        self.with(|opened| {
            self.map.prefetch_trees(&opened.env);
            Ok(())
        })
    }

    /// Opens the file for reading without the map. Call this before the transaction whose values it
    /// will read.
    #[doc(hidden)]
    pub fn file_reader(&self) -> Result<FileReader<'_>, EnvError> {
        let file =
            self.with(|opened| opened.env.try_clone_inner_file().map_err(|e| self.wrap(e)))?;
        Ok(FileReader::new(&self.map, file, self.path.join(files::DATA_FILE)))
    }

    /// Checks that the running write transaction may delete these values of earlier commits. LMDB
    /// frees the pages that the header of a large value names, so a damaged one would cost other
    /// data. No value may have replaced a longer one, whose pages it would keep.
    #[doc(hidden)]
    pub fn check_freeable(&self, values: &[&[u8]]) -> Result<(), EnvError> {
        // A fault for each header would read around it, and so read the values too.
        self.map.prefetch_headers(values);
        let checked = values.iter().try_for_each(|value| self.check_header(value));
        checked.map_err(|why| EnvError::Damaged { path: self.path.join(files::DATA_FILE), why })
    }

    fn check_header(&self, value: &[u8]) -> Result<(), String> {
        let Some(pages) = self.map.own_pages(value) else { return Ok(()) };
        // SAFETY: the value begins directly after the header of its page, so the header is mapped
        // too.
        let header = unsafe {
            let start = value.as_ptr().sub(page::PAGE_HEADER_BYTES);
            std::slice::from_raw_parts(start, page::PAGE_HEADER_BYTES)
        };
        self.map.check_header(header, &pages)
    }
}
