//! Keeps a second copy of the metadata's file while this node is the only voter, because no member
//! could then restore the metadata. [`super::copy_verdict`] decides when a start may use the copy.
//!
//! The copy begins as a duplicate of the file, and then runs each transaction after the original
//! has committed it. So a change costs the same in both, and their commits have the same ids.
//!
//! Invariants: before a commit is reported, the copy has it too, or is durably removed. So a copy
//! that cannot be written never holds a change up. Damage of the original never removes the copy.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use heed::RwTxn;
use quorate_memory::MutexExt;
use quorate_segment::disk::{self, Disk, SystemDisk, directory_of};

use super::{
    Meta, MetaError,
    error::StoreError,
    inspect::votes_alone,
    machine::MEMBERSHIP_KEY,
    start::{IDENTITY_KEY, MetaIdentity},
    store::{MAX_READERS, MetaStore, TABLES},
};
use crate::lmdb::{self, Audit, EnvError, EnvLimits, Environment, Table};

const DATA_FILE: &str = "data.mdb";
/// The copy's map begins with this size, and grows on demand.
const FIRST_MAP_BYTES: usize = 1 << 20;
/// A new copy leaves at least this much of the disk free.
const SPARE_BYTES: u64 = 1 << 20;
/// The size of one read while the file is duplicated.
const PIECE_BYTES: usize = 64 << 10;

/// Records the id of the last commit outside both files, in a place that a release without copies
/// erases when it starts.
#[doc(hidden)]
pub type CommitWitness = Box<dyn FnMut(u64) -> io::Result<()> + Send>;

/// Whether the node has a second copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum CopyStatus {
    /// The node is not the only voter.
    #[default]
    NotNeeded,
    Kept,
    /// The copy is needed, but could not be made.
    Missing {
        is_disk_full: bool,
        cause: String,
    },
}

/// The state of the copy's directory.
enum CopyFiles {
    Absent,
    /// It has every reported commit.
    Current(Box<Environment<3>>),
    /// It may lack a commit, and must be removed before the next one is reported.
    Stale,
}

/// The second copy of a store. Its lock also keeps the original from being written.
pub(super) struct SecondCopy {
    original_dir: PathBuf,
    dir: PathBuf,
    limits: EnvLimits,
    witness: CommitWitness,
    files: CopyFiles,
}

impl Meta {
    /// Keeps a second copy of `original_dir`, the directory of this store, in `dir` whenever this
    /// node is the only voter. A copy that differs from the store is replaced. This call blocks.
    ///
    /// # Errors
    /// [`MetaError::Store`] if a stale copy cannot be removed.
    pub fn keep_copy(
        &self,
        original_dir: &Path,
        dir: &Path,
        witness: CommitWitness,
    ) -> Result<(), MetaError> {
        let store = self.store()?;
        let max_map_bytes = usize::try_from(self.config.map_size).unwrap_or(usize::MAX);
        let map_bytes = FIRST_MAP_BYTES.min(max_map_bytes);
        let mut copy = SecondCopy {
            original_dir: original_dir.to_owned(),
            dir: dir.to_owned(),
            limits: EnvLimits { map_bytes, max_map_bytes, readers: MAX_READERS },
            witness,
            files: CopyFiles::Absent,
        };

        let mut slot = store.copy.locked();
        if dir.try_exists().map_err(StoreError::from)? {
            copy.files = copy.open_if_equal();
        }
        Ok(slot.insert(copy).maintain(&store, true)?)
    }

    /// Whether the node has a second copy, from which a restart would restore damaged metadata.
    pub fn has_copy(&self) -> bool {
        self.stall.copy_status() == CopyStatus::Kept
    }

    /// Whether the node has a second copy or tries to make one, because it is the only voter.
    pub fn needs_copy(&self) -> bool {
        self.stall.copy_status() != CopyStatus::NotNeeded
    }
}

impl MetaStore {
    /// Tries again to make a copy that is missing. This call blocks.
    pub(super) fn retry_copy(&self) -> Result<(), StoreError> {
        self.copy.locked().as_mut().map_or(Ok(()), |copy| copy.maintain(self, true))
    }
}

impl SecondCopy {
    /// Repeats a transaction that `store` has just committed.
    ///
    /// # Errors
    /// The copy can be neither written nor removed. The commit must not be reported then.
    pub(super) fn follow(
        &mut self,
        store: &MetaStore,
        body: &mut dyn FnMut(&mut RwTxn<'_>, &[Table; 3]) -> heed::Result<()>,
    ) -> Result<(), StoreError> {
        if let CopyFiles::Current(env) = &self.files
            && let Err(error) = env.write(body)
        {
            tracing::warn!(%error, "cannot write the second copy of the metadata; it is made anew");
            self.files = CopyFiles::Stale;
        }

        // Making a copy reads the whole file, so a timer repeats a failed attempt, and no commit.
        let has_failed = matches!(store.stall.copy_status(), CopyStatus::Missing { .. });
        self.maintain(store, !has_failed)
    }

    /// Removes a copy that is stale or needless, and makes a missing one if `may_create` allows it.
    fn maintain(&mut self, store: &MetaStore, may_create: bool) -> Result<(), StoreError> {
        // Raft's own reads report damage of the original.
        let Ok((commit, is_needed)) = commit_and_need(store) else {
            return self.remove_if_stale(store);
        };

        // The ids differ if a commit whose sync has failed has reached the original all the same.
        if let CopyFiles::Current(env) = &self.files {
            let copied = env.read(|txn, _| Ok::<_, EnvError>(txn.id() as u64));
            if !is_needed || copied.ok() != Some(commit) {
                self.files = CopyFiles::Stale;
            }
        }
        self.remove_if_stale(store)?;

        // The witness is told only now, because it vouches for any copy that exists.
        let witnessed = (self.witness)(commit);
        if !is_needed {
            store.stall.set_copy_status(CopyStatus::NotNeeded);
        } else if may_create {
            let kept = witnessed.map_err(StoreError::from).and_then(|()| self.provide(store));
            store.stall.set_copy_status(kept.map_or_else(missing, |()| CopyStatus::Kept));
        }
        self.remove_if_stale(store)
    }

    /// Makes the copy unless it exists, and reserves space for it.
    fn provide(&mut self, store: &MetaStore) -> Result<(), StoreError> {
        if matches!(self.files, CopyFiles::Absent) {
            store.disk.check_precondition()?;
            let mut original = File::open(self.original_dir.join(DATA_FILE))?;
            if self.free_bytes()? < original.metadata()?.len() + SPARE_BYTES {
                return Err(io::Error::from(io::ErrorKind::StorageFull).into());
            }

            // The caller removes what a failed attempt leaves behind.
            self.files = CopyFiles::Stale;
            self.duplicate(&mut original)?;
            let env = Environment::open(&self.dir, self.limits, TABLES)?;
            self.files = CopyFiles::Current(Box::new(env));
        }

        // The reserve must not take the last free space, which the other stores need more.
        if let CopyFiles::Current(env) = &self.files
            && self.free_bytes().is_ok_and(|free| free / 2 >= store.reserve)
            && let Err(error) = env.reserve(store.reserve)
        {
            tracing::debug!(%error, "cannot reserve disk space for the copy of the metadata");
        }
        Ok(())
    }

    /// Writes the copy's file, which gets its name only when it is whole and durable.
    fn duplicate(&self, original: &mut File) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        SystemDisk.sync_directory(directory_of(&self.dir))?;
        let path = self.dir.join(DATA_FILE);
        let draft_path = disk::draft_of(&path);
        let mut draft =
            File::options().write(true).create_new(true).mode(0o600).open(&draft_path)?;

        // `io::copy` would let btrfs and XFS keep both files in the same sectors.
        let mut piece = vec![0; PIECE_BYTES];
        while let length @ 1.. = original.read(&mut piece)? {
            draft.write_all(&piece[..length])?;
        }
        draft.sync_all()?;
        disk::install(&SystemDisk, &draft_path, &path)
    }

    /// Opens the copy that an earlier process has left, if it has the original's commit and
    /// records.
    fn open_if_equal(&self) -> CopyFiles {
        let content = |dir: &Path| -> Result<_, EnvError> {
            Ok((lmdb::last_commit(dir)?, Audit::begin(dir)?.read_all()?))
        };
        let open = || -> Result<_, EnvError> {
            let is_equal = content(&self.dir)? == content(&self.original_dir)?;
            is_equal.then(|| Environment::open(&self.dir, self.limits, TABLES)).transpose()
        };

        let cause = match open() {
            Ok(Some(env)) => return CopyFiles::Current(Box::new(env)),
            Ok(None) => "it is damaged or out of date".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(cause, "discarding the second copy of the metadata");
        CopyFiles::Stale
    }

    fn remove_if_stale(&mut self, store: &MetaStore) -> Result<(), StoreError> {
        if !matches!(self.files, CopyFiles::Stale) {
            return Ok(());
        }
        store.disk.check_precondition()?;
        remove_copy(&self.dir)?;
        self.files = CopyFiles::Absent;
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let space = rustix::fs::statvfs(directory_of(&self.dir))?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }
}

/// The id of the last commit of `store`, and whether its node is the only voter.
fn commit_and_need(store: &MetaStore) -> Result<(u64, bool), StoreError> {
    store.read(|tables, txn| {
        let identity: Option<MetaIdentity> = tables.get_in(txn, IDENTITY_KEY)?;
        let members = tables.get_in(txn, MEMBERSHIP_KEY)?.unwrap_or_default();
        let is_alone = identity.is_some_and(|identity| votes_alone(&members, identity.node));
        Ok((txn.id() as u64, is_alone))
    })
}

/// The status after a failed attempt to make the copy.
fn missing(error: StoreError) -> CopyStatus {
    let is_disk_full = match &error {
        StoreError::Directory(error) => disk::is_full(error),
        error => matches!(error, StoreError::Env(EnvError::Full { .. })),
    };
    let cause = if is_disk_full { "the disk is full".to_owned() } else { error.to_string() };
    CopyStatus::Missing { is_disk_full, cause }
}

/// Removes the directory of a copy durably, if there is one.
///
/// # Errors
/// The copy may still exist.
pub fn remove_copy(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        // A failing disk may be unable to delete a file, but no start uses it under another name.
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            disk::rename(&SystemDisk, dir, &disk::draft_of(dir))
        }
        _ => SystemDisk.sync_directory(directory_of(dir)),
    }
}
