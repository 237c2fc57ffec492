//! The hash with which a source and a set of shards are recognised in a later run.

use std::time::{SystemTime, UNIX_EPOCH};

use xxhash_rust::xxh3::Xxh3Default;

use crate::store::ListedFile;

/// A hash that is the same on all hosts and in all versions, because callers store it.
#[derive(Default)]
pub(crate) struct StableHasher(Xxh3Default);

impl StableHasher {
    pub(crate) fn add_number(&mut self, number: u64) {
        self.0.update(&number.to_be_bytes());
    }

    /// Adds the last part of a file's path, and its size.
    pub(crate) fn add_file(&mut self, file: &ListedFile) {
        let name = file.path.file_name().unwrap_or_default().as_encoded_bytes();

        self.add_number(name.len() as u64);
        self.0.update(name);
        self.add_number(file.size);
    }

    pub(crate) fn add_time(&mut self, time: Option<SystemTime>) {
        let since_epoch =
            time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        self.0.update(&since_epoch.as_nanos().to_be_bytes());
    }

    pub(crate) fn finish(&self) -> u64 {
        self.0.digest()
    }
}
