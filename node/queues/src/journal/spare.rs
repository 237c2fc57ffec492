//! Recycles segments: released segment files are kept as *spares* for reuse.
//!
//! Invariant: a spare segment is called `spare-<number>` until its new header is synced. So a crash
//! always leaves either a spare or a segment with a valid header. The old content cannot be read
//! under the new header. Surplus spares are only renamed here: removing a large file takes as long
//! as a hundred syncs, so the caller removes them outside the commits.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use quorate_memory::MutexExt;

use crate::disk::{Disk, Open};
use crate::segment::header::{self, Header};
use crate::segment::{Writer, name};

const SPARE_FILE_PREFIX: &str = "spare-";

/// The spares of a journal's directory.
#[derive(Debug)]
pub(super) struct SpareSegments {
    paths: VecDeque<PathBuf>,
    limit: usize,
    surplus: SurplusSegments,
}

/// Released files that are to be removed.
#[derive(Clone, Debug, Default)]
pub(super) struct SurplusSegments(Arc<Mutex<Vec<PathBuf>>>);

impl SurplusSegments {
    /// Whether no file waits to be removed.
    pub(super) fn is_empty(&self) -> bool {
        self.0.locked().is_empty()
    }

    /// Removes the waiting files. This call blocks.
    pub(super) fn remove(&self, disk: &dyn Disk) {
        let paths = std::mem::take(&mut *self.0.locked());
        for path in paths {
            if let Err(error) = disk.remove(&path) {
                // The next start finds the file again, as a spare.
                let path = path.display();
                tracing::warn!(
                    %error,
                    %path,
                    "cannot remove a journal segment that is no longer needed"
                );
            }
        }
    }
}

/// Whether a file name is a spare's.
pub(super) fn is_spare(file: &str) -> bool {
    file.strip_prefix(SPARE_FILE_PREFIX).and_then(name::parse).is_some()
}

impl SpareSegments {
    pub(super) fn new(limit: usize, surplus: SurplusSegments) -> Self {
        Self { paths: VecDeque::new(), limit, surplus }
    }

    pub(super) fn count(&self) -> usize {
        self.paths.len()
    }

    /// Adopts a spare of an earlier run. A surplus file, or one of another size, is removed.
    pub(super) fn adopt(&mut self, disk: &dyn Disk, path: PathBuf, bytes: u64) -> io::Result<()> {
        let length = disk.open(&path, Open::Read)?.length()?;
        if self.paths.len() < self.limit && length == bytes {
            self.paths.push_back(path);
            Ok(())
        } else {
            disk.remove(&path)
        }
    }

    /// Takes a segment out of the journal. It becomes a spare if `keep` is set and a spare is
    /// needed.
    pub(super) fn give_back(&mut self, disk: &dyn Disk, path: &Path, keep: bool) -> io::Result<()> {
        let file = path.file_name().map(|file| file.to_string_lossy()).unwrap_or_default();
        let spare = path.with_file_name(format!("{SPARE_FILE_PREFIX}{file}"));
        disk.rename(path, &spare)?;
        if keep && self.paths.len() < self.limit {
            self.paths.push_back(spare);
        } else {
            self.surplus.0.locked().push(spare);
        }
        Ok(())
    }

    /// Removes all spares.
    pub(super) fn clear(&mut self, disk: &dyn Disk) -> io::Result<()> {
        while let Some(path) = self.paths.front() {
            disk.remove(path)?;
            self.paths.pop_front();
        }
        Ok(())
    }

    /// Makes a spare the segment at `path`; `None` if there is none.
    pub(super) fn reuse(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        header: Header,
    ) -> io::Result<Option<Writer>> {
        let Some(spare) = self.paths.pop_front() else {
            return Ok(None);
        };
        let file = disk.open(&spare, Open::Existing)?;
        file.write_at(0, &header.encode())?;
        file.sync_data()?;
        disk.rename(&spare, path)?;
        if let Some(directory) = path.parent() {
            disk.sync_directory(directory)?;
        }
        Ok(Some(Writer::resume(file, header, header::LENGTH)))
    }
}
