//! Updates frequently changing small files in place. Replacing a file makes ext4 write about
//! fifteen pages, which wears out flash storage such as SD cards.
//!
//! Invariant: a crash leaves the old content or the new one. A file is overwritten in place only if
//! it keeps its length and lies within one sector, which a disk writes atomically. LMDB's commits
//! rely on the same property.

use std::{collections::BTreeSet, io, sync::Mutex};

use quorate_memory::MutexExt;
use serde::Serialize;

use super::{DataDir, DataError, checksummed_json};
use crate::disk::Open;

const SECTOR_BYTES: usize = 512;

/// The files whose last update by this process has succeeded. The directory entry of any other file
/// may not be durable yet.
pub(super) type DurableFileNames = Mutex<BTreeSet<&'static str>>;

impl DataDir {
    /// Like [`Self::write_json`], but in place where that is safe. Calls for one file must not
    /// overlap.
    pub(crate) fn update_json<T: Serialize>(
        &self,
        name: &'static str,
        value: &T,
    ) -> Result<(), DataError> {
        let text = checksummed_json::encode(value).map_err(|error| self.failed(error.into()))?;
        let settled = || self.settled.locked();
        // The name is put back only after a success, so the update after a failure replaces the
        // file.
        let is_settled = settled().remove(name);
        if !is_settled || !self.overwrite(name, &text).map_err(|error| self.failed(error))? {
            self.replace(&self.join(name), &text)?;
        }
        settled().insert(name);
        Ok(())
    }

    /// Overwrites a file durably. Returns `false` if it must be replaced instead.
    fn overwrite(&self, name: &str, text: &[u8]) -> io::Result<bool> {
        let Ok(file) = self.disk.open(&self.join(name), Open::Existing) else { return Ok(false) };
        let fits = text.len() <= SECTOR_BYTES && file.length()? == text.len() as u64;
        // A write that fails may have changed a part of the file, so it is replaced at once.
        if !fits || file.write_at(0, text).is_err() {
            return Ok(false);
        }
        file.sync_data().map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt, sync::Arc};

    use super::*;
    use crate::disk::{FaultDisk, SystemDisk};

    #[test]
    fn only_a_settled_file_of_one_sector_and_the_same_length_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultDisk::new(Arc::new(SystemDisk));
        let data = DataDir::open(dir.path(), Arc::new(disk.clone())).unwrap();
        let value = |text: &str| BTreeMap::from([("text".to_owned(), text.to_owned())]);
        let is_in_place = |text: &str| {
            let inode = || fs::metadata(data.join("file")).unwrap().ino();
            let before = inode();
            data.update_json("file", &value(text)).unwrap();
            let read: BTreeMap<String, String> = data.read_json("file").unwrap().unwrap();
            assert_eq!(read["text"], text);
            inode() == before
        };
        data.write_json("file", &value("a")).unwrap();
        let long = "x".repeat(SECTOR_BYTES);
        let found = ["b", "c", long.as_str(), long.as_str(), "d", "e"].map(is_in_place);
        assert_eq!(found, [false, true, false, false, false, true]);
        disk.fail_write(1, 20);
        assert!(!is_in_place("f"));
        disk.fail_sync(1);
        assert!(data.update_json("file", &value("g")).is_err());
        assert!(!is_in_place("h"));
    }
}
