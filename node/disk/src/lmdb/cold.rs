//! The methods of an [`Environment`] for a *cold* file, whose pages are not in the page cache. They
//! let a caller read only the pages that it needs, and ask for them in advance.
//!
//! Invariant: none of them begins a transaction or changes the file.

use super::{AccessPattern, DiskWaits, EnvError, Environment, FileReader, RecentReads, files, map};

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

    /// Opens the file for reading without the map. Call this before the transaction whose values it
    /// will read.
    #[doc(hidden)]
    pub fn file_reader(&self) -> Result<FileReader<'_>, EnvError> {
        let file =
            self.with(|opened| opened.env.try_clone_inner_file().map_err(|e| self.wrap(e)))?;
        Ok(FileReader::new(&self.map, file, self.path.join(files::DATA_FILE)))
    }
}
