//! Records the location at which a data directory was in use, so that a copy of the directory can
//! be recognised as a copy.
//!
//! `place.json` holds that location. A directory that must give way to another process of the same
//! node, its *twin*, writes `twin.json`, and serves nothing while that file exists. `taken-over`
//! tells a waiting process that an operator has released the directory. `LOCK` names the last
//! process that used the directory.
//!
//! Invariants: the node records the location only after it has checked that no other process runs
//! as the same node. A directory at another location was copied or moved, which alone does not stop
//! the node from starting. Only an operator removes `twin.json`.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use quorate_protocol::shell;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{DataDir, DataError, LOCK, checksummed_json};
use crate::disk::{self, SystemDisk};

pub(crate) const PLACE_FILE: &str = "place.json";
pub(crate) const TWIN_FILE: &str = "twin.json";
pub(crate) const RELEASE_FILE: &str = "taken-over";
/// The prefix of the line in `LOCK` that holds the start id, which identifies one process of the
/// node. Every release removes that line when it takes the lock.
const START_ID_PREFIX: &str = "start ";
/// The entries of a data directory that no other directory may share.
const EXCLUSIVE_ENTRIES: [&str; 7] =
    ["identity.json", "meta", "meta.copy", "journal", "shards", "stored", "handoff"];
/// The deepest file of a store is `shards/N/dense/data.mdb`.
const STORE_DEPTH: usize = 3;

/// Where a data directory is, and how its node is dialled there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DirectoryLocation {
    /// The canonical path.
    pub(crate) path: String,
    /// The directory's inode. Different container volumes are mounted at the same path, so only the
    /// inode and the creation time tell them apart.
    inode: u64,
    created_ns: Option<u64>,
    advertise: String,
    /// Whether the advertised address was known to differ from the address on which the node
    /// listens. When a whole machine is cloned, this is the only field that changes.
    is_advertised_elsewhere: bool,
}

impl DirectoryLocation {
    /// The current location of a data directory. The fields for the advertised address are left
    /// empty.
    pub(crate) fn of(data: &Path) -> io::Result<Self> {
        let found = fs::metadata(data)?;
        let created = found.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(Self {
            inode: found.ino(),
            created_ns: created.and_then(|age| u64::try_from(age.as_nanos()).ok()),
            ..Self::named(&data.canonicalize()?)
        })
    }

    /// A location of which only the path is known. It has no inode, so it matches no real
    /// directory.
    pub(crate) fn named(path: &Path) -> Self {
        Self { path: path.to_string_lossy().into_owned(), ..Self::default() }
    }

    /// This place with the node's advertised address.
    pub(crate) fn advertising(self, advertise: &str, is_elsewhere: bool) -> Self {
        Self { advertise: advertise.to_owned(), is_advertised_elsewhere: is_elsewhere, ..self }
    }

    /// Reads the location that `place.json` records. Returns `None` if the file is damaged or
    /// missing, as it is after an earlier release.
    pub(crate) fn recorded(data: &Path) -> Option<Self> {
        read(&data.join(PLACE_FILE)).ok()
    }

    pub(crate) fn save(&self, data: &Path) -> io::Result<()> {
        write(&data.join(PLACE_FILE), self)
    }

    /// Whether both locations are the same directory, even if their paths differ.
    pub(crate) fn is_same_directory(&self, other: &Self) -> bool {
        let births = self.created_ns.zip(other.created_ns);
        self.inode == other.inode && births.is_none_or(|(own, theirs)| own == theirs)
    }

    /// Whether the directory or its advertised address has changed since `recorded` was saved. A
    /// host name that no longer resolves does not count as a change.
    pub(crate) fn is_away_from(&self, recorded: &Self) -> bool {
        !self.is_same_directory(recorded)
            || self.path != recorded.path
            || self.advertise != recorded.advertise
            || (self.is_advertised_elsewhere && !recorded.is_advertised_elsewhere)
    }
}

/// Another process that runs as the same node. A data directory records it in `twin.json` when it
/// gives way to that process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DuplicateProcess {
    /// The address at which that process is expected.
    pub(crate) addr: String,
    /// Whether this directory has served at its location, and the node has since moved to another
    /// directory.
    pub(crate) is_displaced: bool,
}

impl DuplicateProcess {
    /// Reads `twin.json`, which exists if this data directory has given way to another process of
    /// the same node. A damaged file still returns `Some`, with an empty address, so that the
    /// directory keeps serving nothing.
    pub(crate) fn remembered(data: &Path) -> Option<Self> {
        let file = data.join(TWIN_FILE);
        file.exists().then(|| read(&file).unwrap_or_default())
    }

    pub(crate) fn save(&self, data: &Path) -> io::Result<()> {
        write(&data.join(TWIN_FILE), self)
    }

    /// Deletes `twin.json`, for a directory that was emptied.
    pub(crate) fn forget(data: &Path) -> io::Result<()> {
        match fs::remove_file(data.join(TWIN_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Lets the directory serve again, and tells a process that waits. Returns whether `twin.json`
    /// existed.
    pub(crate) fn release(data: &Path) -> io::Result<bool> {
        let release = data.join(RELEASE_FILE);
        match fs::rename(data.join(TWIN_FILE), &release) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // A process may wait although the file is gone. Without the signal, it only needs a
                // restart.
                let _ = fs::write(&release, "");
                Ok(false)
            }
            renamed => renamed.map(|()| true),
        }
    }

    /// Whether an operator has released the directory since [`Self::clear_release`].
    ///
    /// A missing `twin.json` does not prove that: `rsync --delete` removes it while the directory
    /// is half copied.
    pub(crate) fn is_released(data: &Path) -> bool {
        data.join(RELEASE_FILE).exists()
    }

    /// Deletes the signal of an earlier `release`. If that fails, a waiting process only repeats
    /// its start needlessly.
    pub(crate) fn clear_release(data: &Path) {
        let _ = fs::remove_file(data.join(RELEASE_FILE));
    }

    /// The message for an operator that says why a data directory serves nothing, and what to do.
    pub(crate) fn advice(&self, data: &Path) -> String {
        let path = std::path::absolute(data).unwrap_or_else(|_| data.to_owned());
        let path = path.to_string_lossy();

        let cause = if self.is_displaced {
            format!(
                "the node of {path} has moved to {}, where it has run with a copy of this \
                 directory, so this directory no longer serves. If the move was intended, stop \
                 this process, and disable its service",
                self.addr
            )
        } else {
            format!(
                "{path} is a copy of a node that was running elsewhere, so it does not serve, \
                 even after that process ends. To experiment, stop this copy, and follow \"Trying \
                 something on a copy\" in the manual"
            )
        };

        format!(
            "{cause}. If this directory is to replace the other one for good, stop the other process, and run 'quorate \
             take-over {}'",
            shell::option("--data", &path)
        )
    }
}

fn read<T: DeserializeOwned>(file: &Path) -> io::Result<T> {
    Ok(checksummed_json::decode(&fs::read(file)?)?)
}

/// Replaces `place.json` or `twin.json`. Both describe the real directory, so they bypass a
/// simulated disk, as `LOCK` does.
fn write(file: &Path, value: &impl Serialize) -> io::Result<()> {
    disk::replace(&SystemDisk, file, &checksummed_json::encode(value)?)
}

/// Reads from `LOCK` the id of the last node process that used the directory. Returns `None` if an
/// earlier release or a tool has locked the directory since, because that removes the id.
pub(crate) fn last_start(data: &Path) -> Option<u128> {
    let text = fs::read_to_string(data.join(LOCK)).ok()?;
    let digits = text.lines().find_map(|line| line.strip_prefix(START_ID_PREFIX))?;
    u128::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 32)
}

/// Whether both paths lead to one file, also through links and mounts.
pub fn is_same_file(one: &Path, other: &Path) -> bool {
    let file_id = |path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    file_id(one).is_some_and(|found| Some(found) == file_id(other))
}

/// Finds a file or subdirectory of the stores in `data` that the data directory `other` uses too,
/// for example through a link.
pub fn shared_store(data: &Path, other: &Path) -> Option<PathBuf> {
    EXCLUSIVE_ENTRIES
        .iter()
        .find_map(|name| shared_file(&data.join(name), &other.join(name), STORE_DEPTH))
}

/// Searches both trees, up to `depth` levels down, for an entry that is the same file in both.
fn shared_file(own: &Path, other: &Path, depth: usize) -> Option<PathBuf> {
    if is_same_file(own, other) {
        return Some(own.to_owned());
    }
    let depth = depth.checked_sub(1).filter(|_| other.is_dir())?;
    let mut entries = fs::read_dir(own).ok()?.flatten();
    entries.find_map(|entry| shared_file(&entry.path(), &other.join(entry.file_name()), depth))
}

impl DataDir {
    /// Fails if this data directory is a copy that shares files with its original, for example
    /// through a link. The node would otherwise write into the original.
    pub(crate) fn check_unshared(&self) -> Result<(), DataError> {
        let Some(recorded) = DirectoryLocation::recorded(&self.path) else { return Ok(()) };
        let original = PathBuf::from(recorded.path);
        if is_same_file(&self.path, &original) || !original.join("identity.json").exists() {
            return Ok(());
        }
        match shared_store(&self.path, &original) {
            Some(store) => Err(DataError::Shared { path: self.path.clone(), original, store }),
            None => Ok(()),
        }
    }

    /// Writes the id of this process into `LOCK`, so that commands can tell it from another process
    /// that runs as the same node. Errors are ignored, because a full disk must not stop the start.
    pub(crate) fn note_start(&self, start: u128) {
        let _ = self.write_start_line(&format!("{START_ID_PREFIX}{start:032x}\n"));
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::symlink, sync::Arc};

    use super::*;

    #[test]
    fn only_a_changed_directory_or_address_is_away() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        fs::create_dir(&data).unwrap();
        let place = |addr, is_elsewhere| {
            DirectoryLocation::of(&data).unwrap().advertising(addr, is_elsewhere)
        };
        place("n1:1", false).save(&data).unwrap();
        let recorded = DirectoryLocation::recorded(&data).unwrap();
        assert!(!place("n1:1", false).is_away_from(&recorded));
        assert!(place("n1:2", false).is_away_from(&recorded));
        assert!(place("n1:1", true).is_away_from(&recorded), "the clone of a machine");
        assert!(!recorded.is_away_from(&place("n1:1", true)), "a name that does not resolve");

        fs::rename(&data, root.path().join("old")).unwrap();
        fs::create_dir(&data).unwrap();
        assert!(place("n1:1", false).is_away_from(&recorded), "another volume at the same path");
        assert!(
            DirectoryLocation::of(&root.path().join("old")).unwrap().is_same_directory(&recorded)
        );
    }

    #[test]
    fn a_copy_with_a_link_into_its_original_is_refused() {
        for shared in ["journal", "shards", "shards/7", "shards/7/dense/data.mdb"] {
            let root = tempfile::tempdir().unwrap();
            let [original, copy] = ["original", "copy"].map(|name| root.path().join(name));
            for data in [&original, &copy] {
                fs::create_dir_all(data.join("shards/7/dense")).unwrap();
                for file in ["identity.json", "journal", "shards/7/dense/data.mdb"] {
                    fs::write(data.join(file), "").unwrap();
                }
                DirectoryLocation::of(&original).unwrap().save(data).unwrap();
            }
            let check = |data| DataDir::open(data, Arc::new(SystemDisk)).unwrap().check_unshared();
            check(&copy).unwrap();
            fs::rename(copy.join(shared), root.path().join("away")).unwrap();
            symlink(original.join(shared), copy.join(shared)).unwrap();
            let Err(DataError::Shared { store, .. }) = check(&copy) else { panic!("{shared}") };
            assert_eq!(store, copy.join(shared));
            check(&original).unwrap();
        }
    }
}
