//! The state file of an import, which lists the *portions* that were copied, so that a later run
//! can skip them. A portion is the values of one measurement in a range of time.
//!
//! The file is an append-only log: a header, and then the key of one portion in each line. A key is
//! a hash of the portion's source, its target, InfluxDB's counts for it, and the cluster's content
//! after the copy.
//!
//! A value may be changed and changed back, so only the keys of a portion's last copy may count.
//! Each copy therefore has a line that counts it, and its keys include that number.
//!
//! Invariant: a key is appended only after the cluster has acknowledged all of its portion. A lost
//! or torn key only makes a later run copy that portion again, so the file needs no lock, and only
//! its header needs a sync.

use std::{
    collections::HashSet,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    path::{Path, PathBuf},
};

use quorate_segment::disk::{self, SystemDisk};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::Error;

const HEADER: &str = "quorate-import 1";

/// The portions that earlier runs have copied. The default remembers nothing.
#[derive(Debug, Default)]
pub(crate) struct ImportStateFile {
    copied: HashSet<u64>,
    file: Option<(PathBuf, File)>,
}

impl ImportStateFile {
    /// Reads the file, or creates it and its directory.
    pub(crate) fn open(path: &Path) -> Result<Self, Error> {
        Self::read(path).map_err(|source| Error::State { path: path.to_owned(), source })
    }

    /// Fails if the file exists and [`Self::open`] would refuse it. This changes nothing.
    pub(crate) fn check(path: &Path) -> Result<(), Error> {
        match File::options().read(true).append(true).open(path).and_then(|file| is_new(&file)) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(Error::State { path: path.to_owned(), source })
            }
            _ => Ok(()),
        }
    }

    fn read(path: &Path) -> io::Result<Self> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        if path.symlink_metadata().is_err() {
            disk::replace(&SystemDisk, path, HEADER.as_bytes())?;
        }
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        if is_new(&file)? {
            file.write_all(HEADER.as_bytes())?;
        }
        let mut copied = HashSet::new();
        for line in BufReader::new(&file).split(b'\n') {
            copied.extend(u64::from_str_radix(&String::from_utf8_lossy(&line?), 16).ok());
        }
        Ok(Self { copied, file: Some((path.to_owned(), file)) })
    }

    pub(crate) fn has(&self, key: u64) -> bool {
        self.copied.contains(&key)
    }

    /// The number of the last copy that earlier runs have made of the portion at this place.
    pub(crate) fn copies(&self, place: u64) -> u64 {
        let mut copies = 0;
        while self.has(numbered(place, copies + 1)) {
            copies += 1;
        }
        copies
    }

    /// Ends the validity of an earlier copy of the portion at this place, because this run begins
    /// to overwrite it.
    pub(crate) fn begin_copy(&self, place: u64) -> Result<(), Error> {
        if self.copies(place) == 0 { Ok(()) } else { self.record_copy(place, &[]) }
    }

    /// Records this run's copy of the portion at this place, with its keys.
    pub(crate) fn record_copy(&self, place: u64, keys: &[u64]) -> Result<(), Error> {
        let count = numbered(place, self.copies(place) + 1);
        self.record(&[&[count], keys].concat())
    }

    fn record(&self, keys: &[u64]) -> Result<(), Error> {
        let Some((path, file)) = &self.file else { return Ok(()) };

        // The newline comes first, so that a torn line does not spoil the next one.
        let mut file = file;
        let lines: Vec<_> = keys.iter().map(|key| format!("\n{key:016x}")).collect();
        file.write_all(lines.concat().as_bytes())
            .map_err(|source| Error::State { path: path.clone(), source })
    }
}

/// Combines a key with the number of a copy. Versions that count no copies have the number 0.
pub(crate) fn numbered(key: u64, copy: u64) -> u64 {
    if copy == 0 { key } else { xxh3_64_with_seed(&copy.to_be_bytes(), key) }
}

/// Reads and checks the header. Returns true if the file is empty, and so has no header yet.
fn is_new(file: &File) -> io::Result<bool> {
    let mut header = Vec::new();
    file.take(HEADER.len() as u64).read_to_end(&mut header)?;
    if header.is_empty() || header == HEADER.as_bytes() {
        return Ok(header.is_empty());
    }
    Err(io::Error::other("it is not the state file of an import"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_line_loses_only_its_own_portion() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("new/state");
        let keys = [u64::MAX, u64::MAX - 1, 7];
        let state = ImportStateFile::open(&path).unwrap();
        state.record(&keys[..2]).unwrap();
        let text = fs::read(&path).unwrap();
        fs::write(&path, &text[..text.len() - 3]).unwrap();
        ImportStateFile::open(&path).unwrap().record(&keys[2..]).unwrap();
        let state = ImportStateFile::open(&path).unwrap();
        assert_eq!(keys.map(|key| state.has(key)), [true, false, true]);
    }

    #[test]
    fn another_file_is_left_alone() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "cpu usage=1\n").unwrap();
        assert!(matches!(ImportStateFile::open(file.path()), Err(Error::State { .. })));
        assert!(matches!(ImportStateFile::check(file.path()), Err(Error::State { .. })));
        assert_eq!(fs::read(&file).unwrap(), b"cpu usage=1\n");
    }
}
