//! Writes the files of a backup atomically: each is written as a temporary *draft*, synced, and
//! then renamed.
//!
//! Invariants: a file gets its final name only when its content is durable. A manifest gets its
//! name only when the names of all other files are durable. Dropping a draft removes its temporary
//! file.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use quorate_protocol::id::ShardId;
use xxhash_rust::xxh3::Xxh3;

use super::{
    BackupDirectory, COMPLETE_EXTENSION, DATA_DIR, INCOMPLETE_EXTENSION, PARTIAL_DIR,
    SNAPSHOTS_DIR, is_unsupported, lock::open_or_create, sync,
};
use crate::{
    error::Error,
    format::{DataFileKind, FileFingerprint, ShardFileIndex, SnapshotManifest},
};

/// A draft is synced after this many bytes, so that no long burst of writes delays a node on the
/// same disk.
const SYNC_BYTES: u64 = 8 << 20;

/// A file that is being written. Its methods block.
pub(crate) struct DraftFile {
    directory: Arc<BackupDirectory>,
    path: PathBuf,
    file: File,
    hash: Box<Xxh3>,
    bytes: u64,
}

impl DraftFile {
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.file.write_all(bytes).map_err(Error::at(&self.path))?;
        self.hash.update(bytes);
        let before = self.bytes;
        self.bytes += bytes.len() as u64;
        if before / SYNC_BYTES < self.bytes / SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Moves the file into `data/`. A file of the same name has the same content, unless it is
    /// damaged, so it is replaced.
    pub(crate) fn publish(
        self,
        shard: ShardId,
        kind: DataFileKind,
    ) -> Result<FileFingerprint, Error> {
        let fingerprint = FileFingerprint { bytes: self.bytes, checksum: self.hash.digest128() };
        self.rename(&self.directory.path(fingerprint.name(shard, kind)))?;
        Ok(fingerprint)
    }

    fn rename(&self, to: &Path) -> Result<(), Error> {
        self.sync()?;
        fs::rename(&self.path, to).map_err(Error::at(to))
    }

    fn sync(&self) -> Result<(), Error> {
        self.file.sync_data().map_err(|source| {
            if is_unsupported(&source) {
                Error::NoSync { path: self.directory.root.clone(), source }
            } else {
                Error::at(&self.path)(source)
            }
        })
    }
}

impl Drop for DraftFile {
    fn drop(&mut self) {
        // After a rename there is no such file. If the removal fails, the next run tries again.
        let _ = fs::remove_file(&self.path);
    }
}

impl BackupDirectory {
    pub(crate) fn draft(self: &Arc<Self>) -> Result<DraftFile, Error> {
        let number = self.draft_count.fetch_add(1, Ordering::Relaxed);
        let path = self.root.join(PARTIAL_DIR).join(number.to_string());
        let file = open_or_create(&path)?;
        Ok(DraftFile {
            directory: Arc::clone(self),
            path,
            file,
            hash: Box::new(Xxh3::new()),
            bytes: 0,
        })
    }

    /// Writes the index of a shard for the snapshot `number`, and returns its checksum.
    pub(crate) fn write_index(
        self: &Arc<Self>,
        shard: ShardId,
        number: u64,
        index: &ShardFileIndex,
    ) -> Result<u128, Error> {
        Ok(self.draft_of(index.seal())?.publish(shard, DataFileKind::Index(number))?.checksum)
    }

    /// Completes a snapshot.
    pub(crate) fn write_manifest(
        self: &Arc<Self>,
        number: u64,
        manifest: &SnapshotManifest,
    ) -> Result<(), Error> {
        sync(&self.root.join(DATA_DIR))?;
        let extension =
            if manifest.lost.is_empty() { COMPLETE_EXTENSION } else { INCOMPLETE_EXTENSION };
        let draft = self.draft_of(manifest.seal())?;
        draft.rename(&self.manifest_path(number, extension))?;
        sync(&self.root.join(SNAPSHOTS_DIR))
    }

    fn draft_of(self: &Arc<Self>, sealed: std::io::Result<Vec<u8>>) -> Result<DraftFile, Error> {
        let mut draft = self.draft()?;
        draft.write(&sealed.map_err(Error::at(&self.root))?)?;
        Ok(draft)
    }
}
