//! Reads the *image* of a shard for a backup or for another node. An image is the whole LMDB file
//! of a *finished* shard, which has had its dense pass. [`receive`] installs such a file.
//!
//! Invariants: reading an image takes no lock and keeps no state, so it delays no fold, compaction
//! or deletion. Instead it validates optimistically, with a *stamp* that identifies one state of
//! the file. The stamp changes with every commit and when the file is replaced, and it is compared
//! after each read. So all pieces that are returned for one stamp belong to one file, which was
//! verified.

mod receive;

use std::{fs::File, io, os::unix::fs::MetadataExt, path::PathBuf, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    id::{ShardId, Version},
    message::{IMAGE_PIECE, Image, ImageStamp},
};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

pub use self::receive::{ImageHome, Incoming};
use super::{
    ShardStore, StoreState,
    format::directory::{self, io_error},
    store::slot::ShardStateSlot,
};
use crate::{
    check::{image::BlockCheck, report::VerifyReport},
    error::{ScanError, ShardError},
    lmdb,
    read::digest::DigestFilter,
};

const DATA_FILE: &str = "data.mdb";
/// The number of bytes that are read at once for the checksum of a file.
const HASHED_PIECE_BYTES: u64 = 1 << 20;

impl ShardStore {
    /// The format that a reader of the shard's file must support. It never decreases. If the
    /// shard's format marker cannot be read, this returns the newest format.
    #[boxed]
    pub async fn format(&self, shard: ShardId) -> u32 {
        let path = self.inner.open.path(shard);
        let marked = self.inner.run_read(move || directory::format(&path)).await;
        marked.ok().and_then(Result::ok).map_or(directory::FORMAT, |format| format.unwrap_or(1))
    }

    /// Verifies and describes the file of a shard that has had its dense pass. Returns `None` if
    /// the shard has had no dense pass, if the file lacks some of the shard's rows or may hold
    /// deleted rows, or if it changes meanwhile.
    ///
    /// # Errors
    /// The file is damaged, which also starts its repair.
    #[boxed]
    pub async fn describe_image(&self, shard: ShardId) -> Result<Option<Image>, ScanError> {
        let store = self.clone();
        let described = self.run_verification(move || store.describe_now(shard)).await;
        described.map_err(ShardError::from)?
    }

    fn describe_now(&self, shard: ShardId) -> Result<Option<Image>, ScanError> {
        let inner = &self.inner;
        let slot = inner.slot(shard).filter(|_| self.unpurged(shard).is_none());
        let Some(slot) = slot else { return Ok(None) };
        let Some((stamp, highest_version)) = inner.finished_file(&slot)? else { return Ok(None) };

        // Examine the file without a lock, and look at the errors only after the stamp was
        // compared.
        let checked = inner.check_file(&slot);
        let digests = self.digest(shard, DigestFilter::default());
        // A file that has changed meanwhile explains any failure.
        if inner.finished_file(&slot)? != Some((stamp, highest_version)) {
            return Ok(None);
        }

        let ((bytes, checksum), report) = checked?;
        if report.oversized > 0 {
            // No receiver would accept the file, so the shard is transferred as rows until it is
            // rewritten.
            inner.note_oversized(&slot);
            return Ok(None);
        }
        if !report.is_good() {
            inner.note_damaged_blocks(shard);
            let path = inner.open.path(shard);
            let why = "a block is damaged";
            return Err(ShardError::BadDirectory { path, why }.into());
        }
        let (values, digest) = digests?.first().map_or((0, 0), |all| (all.cells, all.digest));
        Ok(Some(Image { stamp, bytes, checksum, values, digest, highest_version }))
    }

    /// Reads a piece of an image.
    ///
    /// # Errors
    /// [`ShardError::ImageChanged`] if the file no longer has this stamp.
    #[boxed]
    pub async fn read_image(
        &self,
        shard: ShardId,
        stamp: ImageStamp,
        (offset, length): (u64, u32),
    ) -> Result<Bytes, ShardError> {
        let path = self.inner.open.path(shard).join(DATA_FILE);
        let inner = Arc::clone(&self.inner);
        let read = move || {
            let file = File::open(&path).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => ShardError::ImageChanged(shard),
                _ => io_error("open", &path)(error),
            })?;
            let mut piece = vec![0; length.min(IMAGE_PIECE) as usize];
            let read = lmdb::read_once(&file, &mut piece, offset, inner.evicts_after_last_pass());
            // A file that was replaced is truncated, so it may have no stamp at all.
            if !stamp_of(&file).is_ok_and(|now| now == stamp) {
                return Err(ShardError::ImageChanged(shard));
            }
            read.map(|()| piece.into()).map_err(io_error("read", &path))
        };
        self.run_repair(read).await?
    }
}

impl StoreState {
    /// The stamp and the highest version of a shard's file, if it has a dense run and all rows of
    /// the shard.
    fn finished_file(
        &self,
        slot: &ShardStateSlot,
    ) -> Result<Option<(ImageStamp, Version)>, ShardError> {
        if let Some(poisoned) = slot.health.poisoned() {
            return Err(poisoned);
        }
        // Fresh batches are looked at first, because a concurrent fold moves rows from them into
        // the file.
        if slot.fresh().first().is_some()
            || slot.health.is_lacking()
            || slot.health.has_damaged_blocks()
        {
            return Ok(None);
        }
        let pinned = self.open.pin(slot.id).map_err(|error| self.stop_if_damaged(slot, error));
        let Some(shard) = pinned? else { return Ok(None) };
        let path = shard.path.join(DATA_FILE);
        let stamp = File::open(&path).and_then(|file| stamp_of(&file));
        let stamp = stamp.map_err(io_error("read", &path))?;
        let state = shard.state().map_err(|error| self.stop_if_damaged(slot, error))?;
        let is_finished =
            state.runs.iter().any(|run| run.dense) && state.runs.iter().all(|run| !run.damaged);
        Ok(is_finished.then_some((stamp, state.highest_version)))
    }

    /// Checks a shard's file as its receiver will, so that no backup keeps a file that cannot be
    /// restored. Damaged tables are an error. The shard is pinned anew for each page, so that a
    /// compaction can replace the file. Also returns the length and the checksum of the file.
    ///
    /// The checksum of the file follows the check of its blocks, which lie in about the order of
    /// their keys. So the disk is read once, however small the page cache is.
    fn check_file(&self, slot: &ShardStateSlot) -> Result<((u64, u128), VerifyReport), ShardError> {
        let pin = || self.open.pin(slot.id)?.ok_or(ShardError::Gone(slot.id));
        let stop = |error| self.stop_if_damaged(slot, error);
        let mut file = FileHasher::open(self.open.path(slot.id).join(DATA_FILE))?;
        file.evicts = self.evicts_between_passes(file.length);
        let tables = pin()?.check_for_image();
        tables.map_err(stop)?;

        let mut blocks = BlockCheck::new();
        loop {
            if self.cancel.is_cancelled() {
                return Err(ShardError::Closed);
            }
            let report = blocks.step(&pin()?.env);
            match report.map_err(stop)? {
                None => file.hash_up_to(blocks.furthest_offset())?,
                Some(report) => return Ok((file.finish()?, report)),
            }
        }
    }
}

/// Computes a stamp that changes with the file. Each commit changes a meta page. The inode
/// distinguishes a replacement from the file that it replaces, and the modification time reveals
/// pages that an unfinished commit has written.
fn stamp_of(file: &File) -> io::Result<ImageStamp> {
    let mut state = lmdb::last_commits(file)?;
    let found = file.metadata()?;
    let numbers = [found.ino(), found.len(), found.mtime() as u64, found.mtime_nsec() as u64];
    state.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
    Ok(xxh3_64(&state).to_le_bytes())
}

/// Computes the XXH3-128 of a file, piece by piece.
struct FileHasher {
    file: File,
    path: PathBuf,
    length: u64,
    /// Whether the pieces leave the page cache once they are hashed.
    evicts: bool,
    hasher: Xxh3Default,
    hashed_bytes: u64,
}

impl FileHasher {
    fn open(path: PathBuf) -> Result<Self, ShardError> {
        let file = File::open(&path).map_err(io_error("open", &path))?;
        let length = file.metadata().map_err(io_error("read", &path))?.len();
        Ok(Self { file, path, length, evicts: false, hasher: Xxh3Default::new(), hashed_bytes: 0 })
    }

    /// Hashes the rest of the file, and returns its length and its checksum.
    fn finish(mut self) -> Result<(u64, u128), ShardError> {
        self.hash_up_to(self.length)?;
        Ok((self.length, self.hasher.digest128()))
    }

    /// Hashes all further pieces that end at or before an offset.
    fn hash_up_to(&mut self, offset: u64) -> Result<(), ShardError> {
        let mut piece = Vec::new();
        loop {
            let end = self.length.min(self.hashed_bytes + HASHED_PIECE_BYTES);
            if end == self.hashed_bytes || end > offset {
                return Ok(());
            }
            piece.resize((end - self.hashed_bytes) as usize, 0);
            lmdb::read_once(&self.file, &mut piece, self.hashed_bytes, self.evicts)
                .map_err(io_error("read", &self.path))?;
            self.hasher.update(&piece);
            self.hashed_bytes = end;
        }
    }
}
