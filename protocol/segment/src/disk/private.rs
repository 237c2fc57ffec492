//! The real disk for files that hold points, which only their user may read.
//!
//! Invariants: a new file or directory is private from its first moment, whatever the umask. An
//! existing directory keeps its mode, because it may be the user's own. A mode that cannot be
//! changed is no error. On Windows, files inherit the rights of their directory.

use std::fs::{self, DirBuilder};
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::{Disk, DiskFile, Entry, Open, SystemDisk, system};

/// Like [`SystemDisk`], but no other user can read the files and directories that it creates.
#[derive(Clone, Copy, Debug, Default)]
pub struct PrivateDisk;

impl Disk for PrivateDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        #[cfg_attr(not(unix), expect(unused_mut, reason = "only Unix has modes"))]
        let mut options = system::options(how);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        Ok(Arc::new(options.open(path)?))
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        // The parents may be meant for others too.
        path.parent().map_or(Ok(()), fs::create_dir_all)?;

        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(path)
    }

    fn read_directory(&self, path: &Path) -> io::Result<Vec<Entry>> {
        SystemDisk.read_directory(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        SystemDisk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        SystemDisk.rename(from, to)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        SystemDisk.sync_directory(path)
    }

    fn available(&self, path: &Path) -> io::Result<u64> {
        SystemDisk.available(path)
    }
}

/// Takes the rights of other users away from the entries of `directory` whose names `is_own`
/// accepts. Earlier releases have created them with the usual mode. Links are not followed.
pub fn make_entries_private(directory: &Path, is_own: impl Fn(&str) -> bool) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if is_own(&entry.file_name().to_string_lossy()) {
            let _ = make_private(&entry.path());
        }
    }
}

#[cfg(unix)]
fn make_private(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::PermissionsExt;

    let metadata = fs::symlink_metadata(path)?;
    let mode = metadata.permissions().mode();
    if metadata.is_symlink() || mode & 0o077 == 0 {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode & !0o077))
}

#[cfg(not(unix))]
const fn make_private(_: &Path) -> io::Result<()> {
    Ok(())
}
