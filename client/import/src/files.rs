//! InfluxDB's files as the source of an import: a data directory, or a backup.
//!
//! A *set of shards* is the shards of one policy whose times overlap, which are read together.
//!
//! Invariants: the files are read only on threads that may block, and that work stops soon after
//! its future is dropped. Memory grows with the schema and the shards, and not with the series or
//! the values.

use std::{
    collections::VecDeque,
    env, mem,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use quorate_influx_files::{
    Directories, Error as FileError, Meta, OpenSet, ShardSet, Source, UnknownShards,
};
use quorate_memory::MutexExt;
use tokio::task::spawn_blocking;

use crate::{
    error::Error,
    options::{Event, ImportOptions, Phase},
};

/// The number of recently used sets of shards that stay open. Few suffice, because portions come in
/// the order of their sets.
const RECENT_SETS: usize = 3;
/// The number of additional sets that stay open because sorting their WAL was expensive.
const COSTLY_SETS: usize = 4;

/// The files of a stopped InfluxDB 1.x: its data directory, or a backup. They are only read.
#[derive(Debug)]
pub struct InfluxFiles {
    source: Source,
    merges_runs: bool,
}

impl InfluxFiles {
    /// Recognises what a path holds, and reads its metadata. The path may be the directory that has
    /// `meta`, `data` and `wal`, a portable or legacy backup, or the manifest of one run of a
    /// backup.
    ///
    /// This blocks while it lists the files.
    ///
    /// # Errors
    /// [`Error::Files`] if the path holds something else, or a part of it cannot be read.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        Ok(Self::from_source(Source::open(path.as_ref())?))
    }

    /// Like [`Self::open`], for an InfluxDB whose three directories are configured apart.
    ///
    /// # Errors
    /// [`Error::Files`] if one of the directories holds something else, or cannot be read.
    pub fn open_directories(
        meta: impl Into<PathBuf>,
        data: impl Into<PathBuf>,
        wal: impl Into<PathBuf>,
    ) -> Result<Self, Error> {
        Self::from_directories(meta.into(), data.into(), wal.into(), UnknownShards::LeaveOut)
    }

    /// Like [`Self::open`], but also reads the shards that no metadata knows, with the database and
    /// policy of their paths. The metadata may be lost, and the path may be the directory `engine`
    /// of InfluxDB 2. Data that was dropped in InfluxDB can return this way.
    ///
    /// # Errors
    /// [`Error::Files`] if the path holds something else, or a part of it cannot be read.
    pub fn recover(path: impl AsRef<Path>) -> Result<Self, Error> {
        Ok(Self::from_source(Source::open_with(path.as_ref(), UnknownShards::Recover)?))
    }

    /// Like [`Self::recover`], for an InfluxDB whose three directories are configured apart.
    ///
    /// # Errors
    /// [`Error::Files`] if one of the directories holds something else, or cannot be read.
    pub fn recover_directories(
        meta: impl Into<PathBuf>,
        data: impl Into<PathBuf>,
        wal: impl Into<PathBuf>,
    ) -> Result<Self, Error> {
        Self::from_directories(meta.into(), data.into(), wal.into(), UnknownShards::Recover)
    }

    fn from_directories(
        meta: PathBuf,
        data: PathBuf,
        wal: PathBuf,
        unknown: UnknownShards,
    ) -> Result<Self, Error> {
        let source = Source::open_directories_with(&Directories { meta, data, wal }, unknown)?;
        Ok(Self::from_source(source))
    }

    /// Takes files that the caller has opened and examined.
    #[doc(hidden)]
    #[must_use]
    pub const fn from_source(source: Source) -> Self {
        Self { source, merges_runs: false }
    }

    /// Reads all runs of a backup that have the same shard, as partial runs need. Points that were
    /// deleted between them can return, so the import refuses such a backup by default.
    #[must_use]
    pub fn merging_runs(self, merges_runs: bool) -> Self {
        Self { merges_runs, ..self }
    }

    /// A hash of the names and sizes of the files.
    #[doc(hidden)]
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.source.digest()
    }
}

/// The files of one import, with the sets of shards that are open.
#[derive(Debug)]
pub(crate) struct SourceFiles {
    pub(crate) source: Source,
    /// The directory for unpacked archives and sorted WALs.
    scratch: PathBuf,
    /// The most recently used set comes first.
    slots: Mutex<VecDeque<Arc<OpenSetSlot>>>,
}

/// The cache entry for one set of shards. Its lock makes concurrent readers wait, so that the set
/// is opened only once.
#[derive(Debug, Default)]
struct OpenSetSlot {
    digest: u64,
    open: Mutex<Option<Arc<OpenSet>>>,
    is_costly: AtomicBool,
}

/// Tells blocking work to stop when the future that waits for it is dropped.
struct StopOnDrop(Arc<AtomicBool>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl SourceFiles {
    /// Examines the shards that no metadata knows. Fails if InfluxDB runs on the files, or if the
    /// import would write among them.
    pub(crate) async fn new(
        files: InfluxFiles,
        options: &ImportOptions,
    ) -> Result<Arc<Self>, Error> {
        let InfluxFiles { mut source, merges_runs } = files;
        let scratch = match options.state.as_deref().and_then(Path::parent) {
            Some(directory) if directory.as_os_str().is_empty() => PathBuf::from("."),
            Some(directory) => directory.to_owned(),
            None => env::temp_dir(),
        };

        if source.contains(&scratch) {
            return Err(Error::Options(format!(
                "the import would write its state and temporary files to {}, which is among \
                 InfluxDB's files; name a file in another directory with --state",
                scratch.display()
            )));
        }

        let options = options.clone();
        let stop = Arc::new(AtomicBool::new(false));
        let _guard = StopOnDrop(Arc::clone(&stop));
        let examine = move || {
            source.check_stopped()?;
            source.check_unchanged()?;

            let mut has_begun = false;
            let mut advance = |bytes, total_bytes| {
                if !mem::replace(&mut has_begun, true) {
                    options.emit(Event::Began(Phase::Reading, total_bytes));
                }
                options.emit(Event::Advanced(bytes));
            };
            source.examine_unknown(&|name| options.selects(name), &mut advance, &scratch, &stop)?;
            if !merges_runs {
                source.check_runs(&|name| options.selects(name))?;
            }
            Ok(Arc::new(Self { source, scratch, slots: Mutex::default() }))
        };
        spawn_blocking(examine).await?
    }

    pub(crate) fn meta(&self) -> &Meta {
        self.source.meta()
    }

    /// Fails if InfluxDB runs on the files, or if they have changed since they were listed.
    pub(crate) async fn check_at_rest(self: &Arc<Self>) -> Result<(), Error> {
        let files = Arc::clone(self);
        let check = move || {
            files.source.check_stopped()?;
            files.source.check_unchanged()
        };
        Ok(spawn_blocking(check).await??)
    }

    /// Runs work that reads the files. The work must poll its flag, which asks it to stop.
    pub(crate) async fn read<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&AtomicBool) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let files = Arc::clone(self);
        let stop = Arc::new(AtomicBool::new(false));
        let _guard = StopOnDrop(Arc::clone(&stop));

        let explained = move || match work(&stop) {
            // A file may have vanished or shrunk because InfluxDB has compacted it. If the files
            // have changed, that is reported instead.
            Err(Error::Files(error)) if !stop.load(Ordering::Relaxed) => {
                Err(files.source.check_unchanged().err().unwrap_or(error).into())
            }
            outcome => outcome,
        };
        spawn_blocking(explained).await?
    }

    /// Opens a set of shards, unless it is still open. This blocks.
    pub(crate) fn open(
        &self,
        set: &ShardSet,
        stop: &AtomicBool,
    ) -> Result<Arc<OpenSet>, FileError> {
        let slot = self.slot(set.digest());
        let mut open = slot.open.locked();
        if let Some(open) = &*open {
            return Ok(Arc::clone(open));
        }

        let opened = set.open(&self.scratch, stop)?;
        slot.is_costly.store(opened.has_sorted_wal(), Ordering::Relaxed);
        *open = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// Returns the slot of a set, and evicts the least recently used ones (LRU).
    fn slot(&self, digest: u64) -> Arc<OpenSetSlot> {
        let mut slots = self.slots.locked();
        let position = slots.iter().position(|slot| slot.digest == digest);
        let known = position.and_then(|position| slots.remove(position));
        let slot =
            known.unwrap_or_else(|| Arc::new(OpenSetSlot { digest, ..OpenSetSlot::default() }));
        slots.push_front(Arc::clone(&slot));

        let recent = RECENT_SETS.min(slots.len());
        let older = slots.split_off(recent);
        let costly = older.into_iter().filter(|slot| slot.is_costly.load(Ordering::Relaxed));
        slots.extend(costly.take(COSTLY_SETS));
        slot
    }
}

/// Fails if blocking work was asked to stop.
pub(crate) fn check_stop(stop: &AtomicBool) -> Result<(), FileError> {
    if stop.load(Ordering::Relaxed) { Err(FileError::Stopped) } else { Ok(()) }
}
