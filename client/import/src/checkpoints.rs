//! Records the results of the finished steps of an import, so that a killed run resumes where it
//! stopped. A *portion* is the values of one measurement in a range of time. A *step* is a smaller
//! unit of work, such as copying one slice of a portion.
//!
//! The state file records whole portions permanently. The file of this module lies beside it, holds
//! the steps of one unfinished import of files, and is removed when that import ends.
//!
//! Invariants: a step is recorded only after it is done, and its key covers all that its result
//! depends on. A lost or torn record only makes a later run repeat the step, so nothing is synced.
//! A kill loses at most one bounded step of the copy. During a container's first start, that also
//! holds for reading and comparing.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, BufRead, BufReader, Write},
    path::{Path, PathBuf},
    sync::Mutex,
};

use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD as BASE64};
use quorate_memory::MutexExt;
use quorate_protocol::encoding;
use serde::{Serialize, de::DeserializeOwned};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::error::Error;

/// The steps that earlier runs have finished. The default remembers nothing.
#[derive(Debug, Default)]
pub(crate) struct StepCheckpoints {
    path: Option<PathBuf>,
    /// The encoded results, by the keys of their steps.
    results_by_step: HashMap<u64, Vec<u8>>,
    /// The file is created with its first record, so that a dry run leaves none.
    file: Mutex<Option<File>>,
}

impl StepCheckpoints {
    /// Reads the records of the import with this `id` from the file beside the state file.
    pub(crate) fn read(state: &Path, id: u64) -> Result<Self, Error> {
        let mut path = state.as_os_str().to_owned();
        path.push(format!(".{id:016x}.unfinished"));
        let path = PathBuf::from(path);

        match read_records(&path) {
            Ok(earlier) => {
                Ok(Self { path: Some(path), results_by_step: earlier, file: Mutex::default() })
            }
            Err(source) => Err(Error::State { path, source }),
        }
    }

    /// The result that an earlier run has recorded for a step.
    pub(crate) fn get<T: DeserializeOwned>(&self, key: u64) -> Option<T> {
        encoding::from_bytes(self.results_by_step.get(&key)?).ok()
    }

    /// Records the result of a step for later runs.
    pub(crate) fn record(&self, key: u64, result: &impl Serialize) -> Result<(), Error> {
        let Some(path) = &self.path else { return Ok(()) };
        let encoded = encoding::to_vec(result).map_err(io::Error::other);
        let appended = encoded.and_then(|encoded| self.append(path, key, &encoded));
        appended.map_err(|source| Error::State { path: path.clone(), source })
    }

    fn append(&self, path: &Path, key: u64, encoded: &[u8]) -> io::Result<()> {
        let mut open = self.file.locked();
        let file = match &mut *open {
            Some(file) => file,
            None => {
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                open.insert(open_for_append(path)?)
            }
        };

        // The newline comes first, so that a torn line does not spoil the next one.
        let checksum = checksum(key, encoded);
        let line = format!("\n{key:016x} {checksum:016x} {}", BASE64.encode(encoded));
        file.write_all(line.as_bytes())
    }

    /// Removes the file, because the import has ended.
    pub(crate) fn remove(&self) {
        *self.file.locked() = None;
        if let Some(path) = &self.path {
            // Most imports have recorded nothing, and a file that stays does no harm.
            let _ = fs::remove_file(path);
        }
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    let file = match File::options().append(true).create_new(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            return File::options().append(true).open(path);
        }
        created => created?,
    };

    // In a container, root runs the import for the user who owns the directory, so the file is
    // given to that user. The error is ignored, because only root may change the owner, and no
    // other user needs to.
    #[cfg(unix)]
    if let Some(Ok(directory)) = path.parent().map(fs::metadata) {
        use std::os::unix::fs::{MetadataExt, fchown};
        let _ = fchown(&file, Some(directory.uid()), Some(directory.gid()));
    }
    Ok(file)
}

/// The checksum includes the version of the program, whose records may have another layout.
fn checksum(key: u64, encoded: &[u8]) -> u64 {
    xxh3_64_with_seed(encoded, key ^ xxh3_64(env!("CARGO_PKG_VERSION").as_bytes()))
}

fn read_records(path: &Path) -> io::Result<HashMap<u64, Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(HashMap::new()),
        file => file?,
    };

    let mut records = HashMap::new();
    for line in BufReader::new(file).split(b'\n') {
        records.extend(parse_record(&String::from_utf8_lossy(&line?)));
    }
    Ok(records)
}

fn parse_record(line: &str) -> Option<(u64, Vec<u8>)> {
    let mut words = line.split(' ');
    let key = u64::from_str_radix(words.next()?, 16).ok()?;
    let expected = u64::from_str_radix(words.next()?, 16).ok()?;
    let encoded = BASE64.decode(words.next()?).ok()?;
    (checksum(key, &encoded) == expected).then_some((key, encoded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_record_loses_only_its_own_step() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path().join("new/state");
        let first = StepCheckpoints::read(&state, 7).unwrap();
        first.record(1, &"one").unwrap();
        first.record(2, &"a longer result").unwrap();

        let path = first.path.unwrap();
        let text = fs::read(&path).unwrap();
        fs::write(&path, &text[..text.len() - 4]).unwrap();
        StepCheckpoints::read(&state, 7).unwrap().record(3, &"three").unwrap();

        let last = StepCheckpoints::read(&state, 7).unwrap();
        let results = [1, 2, 3].map(|key| last.get::<String>(key));
        assert_eq!(results, [Some("one".to_owned()), None, Some("three".to_owned())]);
        assert_eq!(StepCheckpoints::read(&state, 8).unwrap().get::<String>(1), None);

        last.remove();
        assert_eq!(fs::read_dir(directory.path().join("new")).unwrap().count(), 0);
    }
}
