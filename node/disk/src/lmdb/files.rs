//! Creates and replaces the files of an LMDB environment, in the cases that LMDB does not handle
//! safely.
//!
//! Invariants: a `data.mdb` gets its name only when its meta pages are durable, and its first
//! commit only when that name is durable. A file that an older version has left without meta pages
//! is replaced, because LMDB would refuse it for ever.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
};

use super::{EnvError, page, prefetch::prefetch_ranges};
use crate::disk::{self, Disk, SystemDisk};

/// The file that has all committed data.
pub(super) const DATA_FILE: &str = "data.mdb";

/// The minimum size of LMDB's two meta pages.
const META_BYTES: u64 = 2 * 4096;

/// Whether a `data.mdb` is shorter than LMDB's first write to it. Versions up to 0.1.5 can leave
/// such a file after a full disk or a crash, and nothing was ever committed to it.
pub fn is_uninitialized(data: &Path) -> bool {
    let Ok(length) = fs::metadata(data).map(|meta| meta.len()) else { return false };
    // With larger pages, that write can also end after the first meta page. This page then has no
    // commit.
    let lacks_second_page = || {
        let mut bytes = [0; page::META_BYTES];
        File::open(data).ok()?.read_exact_at(&mut bytes, 0).ok()?;
        page::MetaPage::parse(&bytes)
            .filter(|meta| meta.transaction == 0 && length < 2 * meta.page_bytes as u64)
    };
    length < META_BYTES || (length < 16 * META_BYTES && lacks_second_page().is_some())
}

/// Asks for the meta pages of a file before they are read. The kernel would otherwise take that
/// read for the start of a sequential one.
pub(super) fn prefetch_meta_pages(file: &File) {
    prefetch_ranges(file, std::iter::once(0..META_BYTES));
}

/// Creates `data.mdb`, unless there is an initialised one, and returns whether it has. `initialize`
/// makes a durable file at the path that it gets.
///
/// LMDB does not sync the meta pages of a file that it creates. A power cut can thus leave zeros in
/// their place, and nothing would tell such a file from a damaged one.
pub(super) fn create_data(
    path: &Path,
    initialize: fn(&Path) -> heed::Result<()>,
) -> heed::Result<bool> {
    let data = path.join(DATA_FILE);
    if data.try_exists()? && !is_uninitialized(&data) {
        return Ok(false);
    }
    let draft = disk::draft_of(&data);
    if draft.try_exists()? {
        fs::remove_file(&draft)?;
    }
    initialize(&draft)?;
    disk::install(&SystemDisk, &draft, &data)?;
    Ok(true)
}

/// Makes the name of an existing `data.mdb` durable.
pub(super) fn sync_name(path: &Path) -> heed::Result<()> {
    Ok(SystemDisk.sync_directory(path)?)
}

/// With fewer free bytes than this on the file system, a failed write is attributed to a full disk.
const LITTLE_ROOM: u64 = 1 << 20;

/// Whether the file system is almost full. A wrong answer is harmless, because the failed
/// transaction is repeated from the last commit and writes all of its pages again.
pub(super) fn no_room(path: &Path) -> bool {
    let room = |stat: rustix::fs::StatVfs| stat.f_bavail.saturating_mul(stat.f_frsize);
    rustix::fs::statvfs(path).is_ok_and(|stat| room(stat) < LITTLE_ROOM)
}

/// The size of one read, in bytes.
const READ_BYTES: usize = 1 << 20;

/// Reads about `most` bytes of the environment's file from offset `at`. Returns the next offset, or
/// `None` at the end of the file. This finds bad sectors in the pages that no table uses too.
///
/// # Errors
/// [`EnvError::Unreadable`].
pub fn read_through(path: &Path, at: u64, most: u64) -> Result<Option<u64>, EnvError> {
    let path = path.join(DATA_FILE);
    let failed = |at, source| EnvError::Unreadable { path: path.clone(), at, source };
    let file = File::open(&path).map_err(|source| failed(at, source))?;
    let mut piece = vec![0; READ_BYTES];
    let mut next = at;
    while next < at.saturating_add(most) {
        match file.read_at(&mut piece, next) {
            Ok(0) => return Ok(None),
            Ok(read) => next += read as u64,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(source) => return Err(failed(next, source)),
        }
    }
    Ok(Some(next))
}
