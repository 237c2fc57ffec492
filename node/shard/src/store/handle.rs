//! The handle of one open shard: its LMDB environment, and the caches that live as long as it is
//! open.
//!
//! The *state record* in the file lists the live runs. A *summary* is a small file that a clean
//! close leaves, so that the next start need not open the shard. An *outline* has the time range
//! and the first series keys of the shard, with which reads can skip it.
//!
//! Invariant: an open shard has a readable state record, and no blocks of runs that a crash has
//! left unfinished. A shard that was closed cleanly is opened for reading only, and none of its
//! files changes until its first write.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use heed::{RoTxn, RwTxn};
use quorate_memory::MutexExt;

use super::{
    outline::StoredOutline,
    series_cache::{SeriesCache, SeriesCacheContext},
    versions::VersionCache,
};
use crate::{
    config::Config,
    error::ShardError,
    format::{
        block::{RowGroup, SharedRunParts, VersionTable},
        checksum, directory,
        run::{self, BlockKey, RunEntries},
        series,
        state::{self, SortedRun, StateRecord},
        summary::{self, FileStamp, PurgeMark, ShardSummary, StoredSize},
        tables::{FILE_GONE_REASON, ShardEnv, ShardTables, TABLE_NAMES, new_page_checksums},
    },
    lmdb::{
        AccessPattern, EnvError, EnvLimits, Environment, PageChecksums, Prefetcher,
        is_uninitialized, remove_lock,
    },
};

/// The directory of a shard that has passed [`crate::check::precheck::check_closed`].
pub(crate) struct CheckedDirectory {
    pub(crate) path: PathBuf,
    /// Whether the shard is known to have rows, so that a missing file is an error.
    pub(crate) is_stored: bool,
    /// The checksums of that check, as of the last commit since.
    pub(crate) checksums: Arc<PageChecksums>,
}

/// An open shard.
pub(crate) struct OpenShard {
    pub(crate) env: ShardEnv,
    pub(crate) path: PathBuf,
    pub(crate) config: Config,
    /// The format that the shard's format marker file is known to name durably, or 0 until a run is
    /// written after the shard was opened.
    format: Mutex<u32>,
    /// Whether this is a *draft*, a new file that will replace the file of a shard.
    is_draft: bool,
    /// The id of the next run. Runs that were never finished use up ids too.
    next_run: AtomicU32,
    /// The runs that are being written. They are not live yet, but must not be deleted as garbage.
    runs_being_written: Mutex<BTreeSet<u32>>,
    /// The version tables of the runs that were read so far, with `None` for a run without a
    /// readable table. `version_cache` owns the tables, and may evict them.
    versions: Mutex<BTreeMap<u32, Option<Weak<VersionTable>>>>,
    version_cache: Arc<VersionCache>,
    /// The number of series, as of the last call of [`Self::stored`].
    series_count: AtomicU64,
    /// The cache of series ids. A fold holds the lock during all of its work.
    pub(crate) series: Mutex<SeriesCache>,
    /// The number of the shard's last fold, counted over the folds of all shards.
    pub(crate) folded: AtomicU64,
    /// The length and the modification time that the file had before it was opened.
    stamp: Option<FileStamp>,
    /// Identifies this *opening*, the time from opening the shard's file to closing it, among all
    /// others in this process.
    opening: u64,
    /// The number of write transactions of this opening that have ended.
    finished_writes: AtomicU64,
    /// The last outline, with the number of writes that it covers.
    outline: Mutex<Option<(u64, Arc<StoredOutline>)>>,
}

/// Protects a run from garbage collection while it is being written.
pub(crate) struct RunGuard<'a> {
    shard: &'a OpenShard,
    run: u32,
}

impl RunGuard<'_> {
    pub(crate) const fn run(&self) -> u32 {
        self.run
    }
}

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        self.shard.runs_being_written.locked().remove(&self.run);
    }
}

fn limits(config: &Config) -> EnvLimits {
    let bytes = |bytes| usize::try_from(bytes).unwrap_or(usize::MAX);
    EnvLimits {
        map_bytes: bytes(config.map_bytes),
        max_map_bytes: match config.max_map_bytes {
            0 => usize::MAX,
            limit => bytes(limit),
        },
        readers: config.readers,
    }
}

impl OpenShard {
    /// Opens the environment of a shard. `outline` is the outline that the shard had when it was
    /// closed.
    pub(crate) fn open(
        CheckedDirectory { path, is_stored, checksums }: CheckedDirectory,
        config: Config,
        opening: u64,
        outline: Option<Arc<StoredOutline>>,
        caches: &SeriesCacheContext,
        version_cache: Arc<VersionCache>,
    ) -> Result<Self, ShardError> {
        directory::remove_draft(&path)?;

        // A valid summary shows that the shard was closed cleanly, so it is opened for reading
        // only.
        let stamp = FileStamp::of(&path).ok();
        let env = if summary::read(&path).is_some() {
            Environment::open_lazily(&path, limits(&config), TABLE_NAMES, checksums)?
        } else {
            let data = path.join("data.mdb");
            let had_rows = directory::is_filled(&path) || is_stored;
            if had_rows && (!data.exists() || is_uninitialized(&data)) {
                return Err(ShardError::BadDirectory { path, why: FILE_GONE_REASON });
            }
            Environment::open_audited(&path, limits(&config), TABLE_NAMES, checksums)?
        };

        if env.is_writable() {
            summary::remove(&path);
        }

        let shard = Self::of(env, path, config, opening)?;
        let next = shard.env.read_as(AccessPattern::Lookup, |txn, tables| {
            series::next_id(txn, tables).map_err(|error| shard.env.wrap(error))
        })?;
        if shard.env.is_writable() && !shard.state()?.runs.is_empty() {
            directory::note_filled(&shard.path);
        }

        // If no series has an id yet, the empty cache is complete.
        let series = Mutex::new(caches.cache(next == 1));
        let outline = Mutex::new(outline.map(|outline| (0, outline)));
        Ok(Self { stamp, series, outline, version_cache, ..shard })
    }

    /// Closes the environment. If `trusted` says that no sync has failed, it leaves a valid summary
    /// and returns the outline.
    pub(crate) fn close(
        self,
        trusted: bool,
        purged: Option<PurgeMark>,
    ) -> Option<Arc<StoredOutline>> {
        if !trusted {
            return None;
        }
        let summary = ShardSummary { purged, ..self.summary().ok()? };
        let outline = self.outline().ok();
        let is_finished =
            self.env.is_writable() && self.state().ok()?.runs.iter().any(|run| run.dense);
        let Self { env, path, stamp, .. } = self;
        drop(env);
        // A lock file takes as much disk space as the rows of a small shard, so a finished shard
        // drops it. Other shards keep it, so that they open on a full disk.
        if is_finished {
            remove_lock(&path);
        }
        if summary::read(&path) != Some(summary) {
            let _ = summary::write(&path, summary, stamp);
        }
        outline
    }

    /// Whether this is a draft, which no reader sees.
    pub(crate) const fn is_draft(&self) -> bool {
        self.is_draft
    }

    /// Opens an environment without the checks for a lost file and without a series cache, as the
    /// draft of a dense pass needs it. A draft has no marker, so it keeps the `format` that its
    /// shard has.
    pub(crate) fn open_draft(
        path: PathBuf,
        config: Config,
        format: u32,
    ) -> Result<Self, ShardError> {
        let env =
            Environment::open_audited(&path, limits(&config), TABLE_NAMES, new_page_checksums())?;
        Ok(Self { format: Mutex::new(format), is_draft: true, ..Self::of(env, path, config, 0)? })
    }

    /// Durably raises the format in the marker to at least `wanted`, and returns the format that it
    /// names.
    pub(crate) fn raise_format(&self, wanted: u32) -> Result<u32, ShardError> {
        let mut format = self.format.locked();
        if *format < wanted && !self.is_draft {
            *format = directory::raise(&self.path, wanted)?;
        }
        Ok(*format)
    }

    /// Creates the handle for an open environment, and deletes the runs that were left unfinished.
    fn of(
        env: Environment<{ TABLE_NAMES.len() }>,
        path: PathBuf,
        config: Config,
        opening: u64,
    ) -> Result<Self, ShardError> {
        let shard = Self {
            env: ShardEnv::new(env),
            path,
            config,
            format: Mutex::new(0),
            is_draft: false,
            next_run: AtomicU32::new(1),
            runs_being_written: Mutex::default(),
            versions: Mutex::default(),
            version_cache: VersionCache::new(0),
            series_count: AtomicU64::new(0),
            series: Mutex::new(SeriesCache::new(0, &quorate_memory::Counter::new(0), false)),
            folded: AtomicU64::new(0),
            opening,
            stamp: None,
            finished_writes: AtomicU64::new(0),
            outline: Mutex::default(),
        };

        let state = shard.state()?;
        while shard.has_dead(None)? {
            shard.delete_dead(None)?;
        }

        let last = state.runs.last().map_or(0, |run| run.id);
        shard.next_run.store(last.saturating_add(1), Ordering::Relaxed);
        Ok(shard)
    }

    /// The approximate memory that LMDB keeps while the shard is open for writing: its lists, and
    /// the pages of its largest transaction. New series change pages all over the tables.
    pub(super) fn writer_bytes(&self) -> u64 {
        (384 << 10) + self.series_count.load(Ordering::Relaxed).saturating_mul(64).min(2 << 20)
    }

    /// The size of the stored data.
    pub(crate) fn stored(&self) -> Result<StoredSize, ShardError> {
        self.env.read_as(AccessPattern::Lookup, |txn, tables| {
            let state = self.state_in(txn, tables)?;
            let series = series::count(txn, tables).map_err(|e| self.env.wrap(e))?;
            self.series_count.store(series, Ordering::Relaxed);
            Ok(StoredSize {
                series,
                runs: state.runs.len() as u64,
                bytes: state.runs.iter().map(|run| run.bytes).sum(),
                damaged: state.runs.iter().any(|run| run.damaged),
                has_checksum: checksum::stored(txn, tables)
                    .map_err(|e| self.env.wrap(e))?
                    .is_some(),
                latest: state.runs.iter().map(|run| run.max_time).max(),
            })
        })
    }

    /// The summary that the next start needs, without the purge mark, which the file does not have.
    pub(crate) fn summary(&self) -> Result<ShardSummary, ShardError> {
        let state = self.state()?;
        let stored = self.stored()?;
        Ok(ShardSummary {
            applied: state.applied,
            highest_version: state.highest_version,
            stored,
            purged: None,
        })
    }

    /// The outline, if it was made after the last write.
    pub(crate) fn known_outline(&self) -> Option<Arc<StoredOutline>> {
        let (writes, outline) = self.outline.locked().clone()?;
        (writes == self.finished_writes.load(Ordering::Acquire)).then_some(outline)
    }

    /// The outline, which is made from the tables if it is not known.
    pub(crate) fn outline(&self) -> Result<Arc<StoredOutline>, ShardError> {
        if let Some(outline) = self.known_outline() {
            return Ok(outline);
        }
        // The count is read first, so that a write during the transaction makes the outline
        // outdated.
        let writes = self.finished_writes.load(Ordering::Acquire);
        self.env.prefetch_if_cold();
        let outline = Arc::new(self.env.read_as(AccessPattern::Lookup, |txn, tables| {
            let runs = self.state_in(txn, tables)?.runs;
            StoredOutline::of(txn, tables, &runs)
                .map_err(|error| ShardError::from(self.env.wrap(error)))
        })?);
        *self.outline.locked() = Some((writes, Arc::clone(&outline)));
        Ok(outline)
    }

    /// The number of this opening. Series ids and run ids are valid only within one opening,
    /// because a dense pass may rewrite a closed shard. If a shard was only read, and nothing has
    /// touched it since it was closed, its next opening keeps the number.
    pub(crate) const fn opening(&self) -> u64 {
        self.opening
    }

    /// Locks the cache of series ids, for a fold.
    pub(crate) fn series_cache(&self) -> MutexGuard<'_, SeriesCache> {
        self.series.locked()
    }

    /// Reserves the id of a new run.
    pub(crate) fn begin_run(&self) -> RunGuard<'_> {
        let run = self.next_run.fetch_add(1, Ordering::Relaxed);
        self.runs_being_written.locked().insert(run);
        RunGuard { shard: self, run }
    }

    pub(crate) fn is_building(&self, run: u32) -> bool {
        self.runs_being_written.locked().contains(&run)
    }

    /// Whether there are blocks of a dead run, which is neither live nor being written. `among`
    /// limits the search to some runs.
    pub(crate) fn has_dead(&self, among: Option<&[SortedRun]>) -> Result<bool, ShardError> {
        self.env.read_as(AccessPattern::Lookup, |txn, tables| {
            let state = self.state_in(txn, tables)?;
            let is_kept = |run| self.is_kept(&state, among, run);
            Ok(run::has_dead(txn, &tables.runs, &is_kept).map_err(|error| self.env.wrap(error))?)
        })
    }

    /// Whether a run must not be deleted: it is live, is being written, or is not listed in
    /// `among`.
    fn is_kept(&self, state: &StateRecord, among: Option<&[SortedRun]>, run: u32) -> bool {
        let is_other = among.is_some_and(|among| among.iter().all(|candidate| candidate.id != run));
        is_other || state.is_live(run) || self.is_building(run)
    }

    /// Commits a transaction, and keeps the checksum valid. `body` must record its changes in it.
    pub(crate) fn write<T>(
        &self,
        mut body: impl FnMut(&mut RwTxn<'_>, &ShardTables) -> heed::Result<T>,
    ) -> Result<T, EnvError> {
        // The first write makes the summary outdated.
        if !self.env.is_writable() {
            summary::remove(&self.path);
        }
        let written = self.env.write(|txn, tables| {
            checksum::carry_over(txn, tables)?;
            body(txn, tables)
        });
        self.finished_writes.fetch_add(1, Ordering::Release);
        written
    }

    /// Deletes as many blocks of dead runs as fit into one transaction.
    pub(crate) fn delete_dead(&self, among: Option<&[SortedRun]>) -> Result<(), EnvError> {
        let mut file = self.env.file_reader()?;
        let keys = self.env.read(|txn, tables| -> Result<_, EnvError> {
            let wrap = |error| self.env.wrap(error);
            // If the record is damaged, no run is known to be dead.
            let Some(state) = state::read(txn, tables).map_err(wrap)? else {
                return Ok(Vec::new());
            };
            let is_kept = |run| self.is_kept(&state, among, run);
            let dead = run::dead_blocks(txn, &tables.runs, &is_kept, self.config.txn_bytes);
            let (keys, blocks): (Vec<_>, Vec<_>) = dead.map_err(wrap)?.into_iter().unzip();
            file.prepare_deletion(&blocks)?;
            Ok(keys)
        })?;

        self.write(|txn, tables| {
            // A run may have become live meanwhile, so the state within this transaction decides.
            let Some(state) = state::read(txn, tables)? else { return Ok(()) };
            let dead = keys.iter().filter(|key| !self.is_kept(&state, among, key.run));
            run::delete(txn, tables, dead.map(|key| key.encode()))
        })
    }

    /// The version table of a live run, if it has a readable one. Tables are cached.
    pub(crate) fn versions_in(
        &self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        run: u32,
    ) -> heed::Result<Option<VersionTable>> {
        match self.versions.locked().get(&run).map(|known| known.as_ref().map(Weak::upgrade)) {
            // The run is known to have no readable table.
            Some(None) => return Ok(None),
            Some(Some(Some(table))) => return Ok(Some(VersionTable::clone(&table))),
            // The table was evicted from the cache, or was never read.
            Some(Some(None)) | None => {}
        }
        let value = tables.runs.get(txn, &BlockKey::versions(run).encode())?;
        let value = value.inspect(|value| Prefetcher::default().fetch(value));
        // If the table is damaged, the blocks that need it count as damaged.
        let table = value.and_then(|value| VersionTable::decode(value).ok());
        let shared = table.clone().map(Arc::new);
        self.versions.locked().insert(run, shared.as_ref().map(Arc::downgrade));
        if let Some(shared) = shared {
            self.version_cache.keep(shared);
        }
        Ok(table)
    }

    /// [`Self::versions_in`] in a transaction of its own.
    pub(crate) fn versions(&self, run: u32) -> Result<Option<VersionTable>, EnvError> {
        self.env.read(|txn, tables| {
            self.versions_in(txn, tables, run).map_err(|error| self.env.wrap(error))
        })
    }

    /// Runs `read` with the data that the blocks of a run share, in a transaction of its own.
    /// `table` is the run's version table.
    pub(crate) fn with_shared<T>(
        &self,
        run: u32,
        table: Option<&VersionTable>,
        read: impl FnOnce(SharedRunParts<'_>) -> T,
    ) -> Result<T, EnvError> {
        self.env.read(|txn, tables| {
            Ok(read(SharedRunParts {
                table,
                entries: &RunEntries { txn, runs: &tables.runs, run },
            }))
        })
    }

    /// [`run::decode`] in a transaction of its own.
    pub(crate) fn decode(
        &self,
        key: BlockKey,
        block: &[u8],
        table: Option<&VersionTable>,
    ) -> Result<Option<Vec<RowGroup>>, EnvError> {
        self.with_shared(key.run, table, |shared| run::decode(key, block, shared))
    }

    /// Removes the version tables of runs that are no longer live from the cache.
    pub(crate) fn forget_versions(&self, state: &StateRecord) {
        self.versions.locked().retain(|run, _| state.is_live(*run));
    }

    /// The state record.
    pub(crate) fn state(&self) -> Result<StateRecord, ShardError> {
        self.env.read_as(AccessPattern::Lookup, |txn, tables| self.state_in(txn, tables))
    }

    /// The state record as a transaction sees it.
    pub(crate) fn state_in(
        &self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
    ) -> Result<StateRecord, ShardError> {
        state::read(txn, tables).map_err(|error| self.env.wrap(error))?.ok_or_else(|| {
            let why = "its state record is damaged";
            ShardError::BadDirectory { path: self.path.clone(), why }
        })
    }
}
