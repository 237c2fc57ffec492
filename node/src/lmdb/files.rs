//! The files of an LMDB environment, as far as LMDB leaves them to us.
//!
//! Invariants: `lock.mdb` has its blocks before LMDB maps it, and is a new file at each opening. LMDB writes it
//! through memory, where a full disk or a bad sector would end the process. A `data.mdb` without any commit is
//! removed, because LMDB would refuse it for ever.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::Path,
};

use rustix::{fs::FallocateFlags, io::Errno};

use super::EnvError;
use crate::disk::is_full;

/// The file with everything that was committed.
pub(super) const DATA: &str = "data.mdb";
const LOCK: &str = "lock.mdb";
const LOCK_DRAFT: &str = "lock.new";

/// LMDB's two pages of meta data, at their smallest.
const META_BYTES: u64 = 2 * 4096;

/// Whether a `data.mdb` is shorter than LMDB's first write to it, which a full disk or the end of the process
/// may have cut: nothing was ever committed to it.
pub(crate) fn is_uninitialized(data: &Path) -> bool {
    fs::metadata(data).is_ok_and(|meta| meta.len() < META_BYTES)
}

/// Removes a stillborn `data.mdb`. Returns whether LMDB will make a new one.
pub(super) fn remove_uninitialized(path: &Path) -> io::Result<bool> {
    let data = path.join(DATA);
    if is_uninitialized(&data) {
        fs::remove_file(&data)?;
    }
    Ok(!data.exists())
}

/// Makes names created in a directory durable.
pub(super) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Replaces the file in which readers register. Without room for another one the old file will do, if it has
/// its blocks: LMDB begins it anew, since nobody else has it.
pub(super) fn renew_lock(path: &Path, readers: u32) -> io::Result<()> {
    // A slot takes 64 bytes; some more for what comes before them, in whole pages.
    let bytes = (u64::from(readers) * 64 + 1024).next_multiple_of(4096);
    let (lock, draft) = (path.join(LOCK), path.join(LOCK_DRAFT));
    let renewed = (|| {
        let file = File::create(&draft)?;
        // Its length, which tells LMDB the number of slots, stays 0.
        allocate(&file, 0, bytes)?;
        fs::rename(&draft, &lock)
    })();
    match renewed {
        Err(error) if is_full(&error) => {
            // A draft without blocks takes none.
            let _ = fs::remove_file(&draft);
            let has_room = fs::metadata(&lock).is_ok_and(|meta| meta.blocks() * 512 >= bytes);
            if has_room { Ok(()) } else { Err(error) }
        }
        other => other,
    }
}

/// Gives a part of a file its blocks, also behind its end, and changes neither its length nor its content.
/// File systems that cannot do this are left as they are.
pub(super) fn allocate(file: &File, from: u64, bytes: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, from, bytes) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        done => Ok(done?),
    }
}

/// Bytes that are read at once.
const PIECE: usize = 1 << 20;

/// Reads up to `most` bytes of the environment's file from `at` on, and returns where to go on; `None` at the end
/// of the file. Where LMDB's memory would end the process, `read(2)` says what is wrong.
///
/// # Errors
/// [`EnvError::Unreadable`].
pub(crate) fn read_through(path: &Path, at: u64, most: u64) -> Result<Option<u64>, EnvError> {
    let path = path.join(DATA);
    let failed = |at, source| EnvError::Unreadable { path: path.clone(), at, source };
    let file = File::open(&path).map_err(|source| failed(at, source))?;
    let (mut piece, mut next) = (vec![0; PIECE], at);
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
