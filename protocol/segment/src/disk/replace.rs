//! Replaces a small file as a whole.
//!
//! Invariant: a crash leaves the old content or the new one. When [`replace`] has succeeded, it leaves the new one.

use std::io;
use std::path::{Path, PathBuf};

use super::{Disk, Open};

/// The file in which [`replace`] prepares the content of `path`. A crash may leave it behind.
#[must_use]
pub fn draft_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

/// Creates or replaces a file, atomically and durably. If its draft exists already, the file gets the draft's permissions.
///
/// # Errors
/// Any I/O error. The file then has its old content or the new one.
pub fn replace(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let draft = draft_of(path);
    let file = disk.open(&draft, Open::Create)?;
    let written = file
        .set_length(0)
        .and_then(|()| file.write_at(0, bytes))
        .and_then(|()| file.sync_data())
        .and_then(|()| disk.rename(&draft, path));
    if let Err(error) = written {
        // A partial file would waste space on a disk that may be full.
        let _ = disk.remove(&draft);
        return Err(error);
    }
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    disk.sync_directory(directory.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Keep, MemoryDisk};

    #[test]
    fn the_new_content_survives_a_power_cut_whatever_draft_was_left() {
        let (disk, path) = (MemoryDisk::new(), Path::new("/data/identity.json"));
        disk.replace(path, b"old".to_vec());
        disk.replace(&draft_of(path), b"a longer draft that a crash has left".to_vec());
        replace(&disk, path, b"new").unwrap();
        let after = disk.crash(Keep::Synced);
        assert_eq!(
            (after.content(path), after.paths()),
            (Some(b"new".to_vec()), vec![path.into()])
        );
    }
}
