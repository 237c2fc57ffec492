//! The pool of open shards. It opens shards on demand, and closes those that the
//! [`OpenShardRegistry`] picks. A thread *pins* a shard to keep it open while it uses it.
//!
//! Invariants: a shard is pinned while it is used, and closed only when it is not pinned. A thread
//! that has pinned a shard must not wait for a second one, because with a small pool it might wait
//! for itself. Only [`OpenShards::pin_without_waiting`] is safe then. A shard's files are checked
//! before this process opens them for the first time. The lock of the pool is never held during
//! I/O: a thread [`ShardFileClaim`]s the one shard whose files it checks, opens, closes or
//! replaces, and other shards do not wait for it.

use std::{
    ops::Deref,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard, atomic::Ordering},
    time::Duration,
};

use quorate_memory::{MutexExt, ignore_poison};
use quorate_protocol::id::ShardId;

use super::{
    handle::{CheckedDirectory, OpenShard},
    limits::OpenShardLimits,
    outline::StoredOutline,
    registry::{OpenShardRegistry, PoolVacancy, UnusedShard},
    series_cache::SeriesCacheContext,
    versions::VersionCache,
};
use crate::{
    check::precheck,
    config::Config,
    deletions::PurgeMarks,
    disk_watch::DiskWatch,
    error::ShardError,
    format::{directory, markers, summary, tables::FILE_GONE_REASON},
    lmdb::PageChecksums,
};

/// How long new pins of a shard are held back, so that the existing pins can end before its file is
/// replaced. A read pins a shard for milliseconds.
const DRAIN_WAIT: Duration = Duration::from_millis(500);
/// How long the replacement then waits for a longer pin, such as that of a verification, without
/// delaying others.
const REPLACE_WAIT: Duration = Duration::from_secs(10);

type RegistryGuard<'a> = MutexGuard<'a, OpenShardRegistry>;

/// All open shards below one directory.
pub(crate) struct OpenShards {
    root: PathBuf,
    /// The directory of the [`markers`], the files by which the node notices a lost shard
    /// directory.
    marker_directory: PathBuf,
    disk: DiskWatch,
    config: Config,
    pub(crate) limits: OpenShardLimits,
    /// The state that the series caches of all open shards share.
    caches: SeriesCacheContext,
    versions: Arc<VersionCache>,
    /// How far each shard's file is purged.
    pub(crate) marks: PurgeMarks,
    registry: Mutex<OpenShardRegistry>,
    /// Signals the end of a pin or a claim.
    released: Condvar,
}

impl OpenShards {
    pub(crate) fn new(
        root: &Path,
        marker_directory: &Path,
        disk: DiskWatch,
        config: Config,
        cache_key: u64,
    ) -> Self {
        let caches = SeriesCacheContext::new(cache_key, config.series_cache_bytes);
        let registry = Mutex::default();
        let released = Condvar::new();
        let root = root.to_owned();
        let marker_directory = marker_directory.to_owned();
        let marks = PurgeMarks::default();
        let versions = VersionCache::new(config.version_bytes());
        let limits = OpenShardLimits::of(&config);
        Self {
            root,
            marker_directory,
            disk,
            config,
            limits,
            caches,
            versions,
            marks,
            registry,
            released,
        }
    }

    /// The directory of all shards.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The directory of a shard.
    pub(crate) fn path(&self, id: ShardId) -> PathBuf {
        directory::path(&self.root, id)
    }

    /// The path of a shard's marker, without its extension.
    pub(crate) fn marker(&self, id: ShardId) -> PathBuf {
        directory::path(&self.marker_directory, id)
    }

    /// The directory of the markers.
    pub(crate) fn marker_directory(&self) -> &Path {
        &self.marker_directory
    }

    /// Creates the missing markers of shards that have stored rows. A *marker* is a file outside
    /// the shard's directory, by which the node notices that the directory was lost. The first
    /// release wrote no markers. If this fails, the next start tries again.
    pub(crate) fn create_stored_markers(&self, shards: &[ShardId]) {
        let name = |shard: &ShardId| markers::create_stored(&self.marker(*shard));
        let named: Result<bool, ShardError> =
            shards.iter().try_fold(false, |new, shard| Ok(name(shard)? || new));
        let done = named.and_then(|new| if new { self.sync_markers() } else { Ok(()) });
        if let Err(error) = done {
            tracing::warn!(%error, "cannot create the marker files of shards; the loss of a shard's directory may go unnoticed");
        }
    }

    /// Makes new markers durable.
    pub(crate) fn sync_markers(&self) -> Result<(), ShardError> {
        directory::sync(&self.marker_directory)
    }

    /// Records that a fold of the shard begins.
    pub(crate) fn note_fold(&self, shard: &OpenShard) {
        shard.folded.store(self.caches.next_fold(), Ordering::Relaxed);
    }

    /// Empties the series cache of the shard that was folded least recently. Returns whether there
    /// was such a cache.
    pub(crate) fn evict_series_cache(&self) -> bool {
        let registry = self.lock();
        let mut idle = Vec::new();
        for shard in registry.shards() {
            // A running fold holds the lock of its cache.
            if let Ok(series) = shard.series.try_lock() {
                idle.push((shard.folded.load(Ordering::Relaxed), series));
            }
        }
        self.caches.evict_oldest(idle)
    }

    fn lock(&self) -> RegistryGuard<'_> {
        self.registry.locked()
    }

    /// Waits while a condition holds, for `limit` at most.
    fn wait_while<'a>(
        &self,
        mut registry: RegistryGuard<'a>,
        limit: Duration,
        condition: impl Fn(&OpenShardRegistry) -> bool,
    ) -> RegistryGuard<'a> {
        if condition(&registry) {
            registry.waiting += 1;
            let waited =
                self.released.wait_timeout_while(registry, limit, |registry| condition(registry));
            registry = ignore_poison(waited).0;
            registry.waiting -= 1;
        }
        registry
    }

    /// Takes the lock once no thread has claimed the shard.
    fn lock_unclaimed(&self, id: ShardId) -> RegistryGuard<'_> {
        self.wait_while(self.lock(), Duration::MAX, |registry| registry.is_claimed(id))
    }

    /// Wakes the waiting threads. Without any, it saves the system call.
    fn wake(&self, registry: RegistryGuard<'_>) {
        if registry.waiting > 0 {
            drop(registry);
            self.released.notify_all();
        }
    }

    /// Claims a shard that is not in use, and releases the lock. Returns the handle too, if the
    /// shard was open.
    fn claim(
        &self,
        mut registry: RegistryGuard<'_>,
        id: ShardId,
        will_open: bool,
    ) -> (ShardFileClaim<'_>, Option<OpenShard>) {
        let shard = registry.claim(id, will_open);
        (ShardFileClaim { id, of: self }, shard)
    }

    /// Waits until a shard is not in use, claims it, and closes it without saving a summary or its
    /// purge mark. Returns `None` after `limit`.
    fn evict(&self, id: ShardId, limit: Duration) -> Option<ShardFileClaim<'_>> {
        let mut registry = self.wait_while(self.lock(), limit, |registry| registry.is_in_use(id));
        if registry.is_in_use(id) {
            return None;
        }
        registry.outlines.remove(&id);
        let claim = self.claim(registry, id, false).0;
        self.marks.set(id, None);
        Some(claim)
    }

    /// Fails if the node's whole directory is gone. Its shards are not lost then, and nothing may
    /// take their place.
    pub(crate) fn check_writable(&self) -> Result<(), ShardError> {
        self.disk.check_precondition().map_err(directory::io_error("write to", &self.root))
    }

    /// Fails if a shard is known to have no file. The caller knows that it had one.
    pub(crate) fn check_present(&self, id: ShardId) -> Result<(), ShardError> {
        let path = self.path(id);
        match path.join("data.mdb").try_exists() {
            Ok(false) => Err(ShardError::BadDirectory { path, why: FILE_GONE_REASON }),
            Ok(true) | Err(_) => Ok(()),
        }
    }

    /// Pins the shard, and creates it if it does not exist.
    pub(crate) fn pin_or_create(&self, id: ShardId) -> Result<PinnedShard<'_>, ShardError> {
        self.check_writable()?;
        match self.pin(id)? {
            // A file that was removed still takes writes while it is open.
            Some(pin) => self.check_present(id).map(|()| pin),
            None => {
                directory::create(&self.root, &directory::path(&self.root, id))?;
                // Only [`Self::remove`] deletes a format marker, so the shard was dropped if it is
                // missing.
                self.pin(id)?.ok_or(ShardError::Gone(id))
            }
        }
    }

    /// Pins the shard, or returns `None` if it has no files. It waits while all open shards are
    /// pinned.
    pub(crate) fn pin(&self, id: ShardId) -> Result<Option<PinnedShard<'_>>, ShardError> {
        self.pin_waiting(id, true)
    }

    /// Pins the shard, or returns `None` if it has no files or all open shards are pinned.
    pub(crate) fn pin_without_waiting(
        &self,
        id: ShardId,
    ) -> Result<Option<PinnedShard<'_>>, ShardError> {
        self.pin_waiting(id, false)
    }

    fn pin_waiting(
        &self,
        id: ShardId,
        may_wait: bool,
    ) -> Result<Option<PinnedShard<'_>>, ShardError> {
        loop {
            let is_held = |registry: &OpenShardRegistry| {
                registry.is_claimed(id) || registry.draining.contains(&id)
            };
            let mut registry = self.wait_while(self.lock(), Duration::MAX, is_held);
            if let Some(shard) = registry.pin(id)? {
                return Ok(Some(PinnedShard { shard: Some(shard), of: self }));
            }

            // The shard is closed. Checking it, closing another shard and waiting all release the
            // lock, so the loop begins again after each of them.
            let Some(checksums) = registry.checked.get(&id).cloned() else {
                self.check(registry, id)?;
                continue;
            };
            let vacancy = registry.vacancy(&self.limits);
            match vacancy {
                PoolVacancy::Free => return self.open(registry, id, checksums),
                PoolVacancy::Close(other) => self.close_unpinned(registry, other),
                PoolVacancy::Taken if may_wait => {
                    let is_full = |registry: &OpenShardRegistry| {
                        registry.get(id).is_none() && registry.is_taken(&self.limits)
                    };
                    drop(self.wait_while(registry, Duration::MAX, is_full));
                }
                PoolVacancy::Taken => return Ok(None),
            }
        }
    }

    /// Checks the files of a shard before this process opens them for the first time.
    fn check(&self, registry: RegistryGuard<'_>, id: ShardId) -> Result<(), ShardError> {
        let _claim = self.claim(registry, id, false);
        let is_stored = markers::is_stored(&self.marker(id));
        let checksums = precheck::check_closed(&self.path(id), is_stored)?;
        self.lock().checked.insert(id, checksums);
        Ok(())
    }

    /// Opens and pins a shard for which the pool has a free place. Returns `None` if it has no
    /// files.
    fn open(
        &self,
        mut registry: RegistryGuard<'_>,
        id: ShardId,
        checksums: Arc<PageChecksums>,
    ) -> Result<Option<PinnedShard<'_>>, ShardError> {
        // A shard that was only read keeps the number of its last opening, because its series ids
        // and run ids are still valid.
        let (outline, unchanged) = registry.outlines.remove(&id).unzip();
        let opening = unchanged.flatten().unwrap_or(registry.tick());
        let _claim = self.claim(registry, id, true);
        let path = self.path(id);
        let is_stored = markers::is_stored(&self.marker(id));
        if !directory::check(&path)? {
            return if is_stored {
                Err(ShardError::BadDirectory { path, why: FILE_GONE_REASON })
            } else {
                Ok(None)
            };
        }
        let versions = Arc::clone(&self.versions);
        let shard = OpenShard::open(
            CheckedDirectory { path, is_stored, checksums },
            self.config,
            opening,
            outline,
            &self.caches,
            versions,
        )?;
        metrics::counter!("quorate_shard_opened_total").increment(1);
        let shard = self.lock().insert(id, shard);
        Ok(Some(PinnedShard { shard: Some(shard), of: self }))
    }

    /// Closes a shard that is not in use, and keeps its outline so that reads can skip it.
    fn close_unpinned(&self, registry: RegistryGuard<'_>, id: ShardId) {
        let trusted = !registry.poisoned_shards.contains(&id);
        let (_claim, shard) = self.claim(registry, id, false);
        let purged = self.marks.get(id).map(|held| held.mark);
        let unchanged =
            shard.as_ref().filter(|shard| !shard.env.is_writable()).map(OpenShard::opening);
        if let Some(outline) = shard.and_then(|shard| shard.close(trusted, purged)) {
            self.lock().outlines.insert(id, (outline, unchanged));
        }
    }

    /// The outline of a shard's stored rows, if it is known without any I/O.
    pub(crate) fn outline(&self, id: ShardId) -> Option<Arc<StoredOutline>> {
        self.lock().outline(id)
    }

    /// Closes a shard as soon as it is not pinned, and removes its directory.
    pub(crate) fn remove(&self, id: ShardId) -> Result<(), ShardError> {
        self.remove_if(id, || true).map(drop)
    }

    /// Like [`Self::remove`], but only if `may` returns true. It is called when no thread can open
    /// the shard. Returns whether the shard was removed.
    pub(crate) fn remove_if(
        &self,
        id: ShardId,
        may: impl FnOnce() -> bool,
    ) -> Result<bool, ShardError> {
        let claim = self.evict(id, Duration::MAX);
        if !may() {
            return Ok(false);
        }
        self.lock().checked.remove(&id);
        markers::forget(&self.marker(id))?;
        let renamed = directory::rename_dropped(&self.path(id))?;
        self.lock().forget_files(id);
        // The directory is renamed, so the slow deletion does not need the claim.
        drop(claim);
        renamed.map_or(Ok(true), |path| {
            directory::delete_gradually(&path, &self.config, std::thread::sleep).map(|()| true)
        })
    }

    /// Closes a shard whose files are damaged, and moves them away. Returns their new path, if
    /// there were any.
    pub(crate) fn move_away(&self, id: ShardId) -> Result<Option<PathBuf>, ShardError> {
        let _claim = self.evict(id, Duration::MAX);
        // The directory of all shards may have been removed too.
        std::fs::create_dir_all(&self.root).map_err(directory::io_error("create", &self.root))?;
        let path = self.path(id);
        let aside =
            (!directory::is_removed(&path)).then(|| markers::move_away(&path)).transpose()?;
        self.lock().forget_files(id);
        Ok(aside)
    }

    /// Closes a shard, and calls `replace` while no thread can open it. Returns false, and does
    /// nothing, if the shard stays pinned for too long.
    pub(crate) fn replace(
        &self,
        id: ShardId,
        replace: impl FnOnce() -> Result<(), ShardError>,
    ) -> Result<bool, ShardError> {
        // A busy shard may never be without a pin, so new pins must wait for a moment.
        self.lock().draining.insert(id);
        let claim = self.evict(id, DRAIN_WAIT);
        let mut registry = self.lock();
        registry.draining.remove(&id);
        self.wake(registry);
        let Some(_claim) = claim.or_else(|| self.evict(id, REPLACE_WAIT)) else { return Ok(false) };
        summary::remove(&self.path(id));
        // The new file has commits of its own.
        self.lock().checked.remove(&id);
        replace().map(|()| true)
    }

    /// Closes all shards, and refuses further pins.
    pub(crate) fn close(&self) {
        self.lock().closed = true;
        loop {
            let mut registry =
                self.wait_while(self.lock(), Duration::MAX, OpenShardRegistry::is_any_in_use);
            // The next round then examines only the writable shards.
            registry.settle();
            let Some(id) = registry.first() else { return };
            self.close_unpinned(registry, id);
        }
    }

    /// Records that the shard is poisoned, so that it gets no summary file when it is closed. The
    /// next start must then open and recover it.
    pub(crate) fn mark_poisoned(&self, id: ShardId) {
        // A thread that is closing the shard has not seen this, and may still write a summary.
        self.lock_unclaimed(id).poisoned_shards.insert(id);
        summary::remove(&self.path(id));
    }

    /// Refuses all further pins of a shard whose file is damaged or unreadable.
    pub(crate) fn block(&self, id: ShardId, cause: &str) {
        self.lock().blocked.insert(id, cause.into());
    }

    /// The shards whose files cannot be read.
    pub(crate) fn unreadable(&self) -> Vec<ShardId> {
        self.lock().blocked.keys().copied().collect()
    }

    pub(crate) fn is_open(&self, id: ShardId) -> bool {
        self.lock().get(id).is_some()
    }

    /// Closes a shard, unless it is in use.
    pub(crate) fn close_idle(&self, id: ShardId) {
        let registry = self.lock();
        if !registry.is_in_use(id) {
            self.close_unpinned(registry, id);
        }
    }

    /// Closes shards until the rest fit into their memory; see
    /// [`OpenShardRegistry::shard_over_limit`].
    pub(crate) fn close_surplus(&self) {
        loop {
            let mut registry = self.lock();
            let Some(id) = registry.shard_over_limit(&self.limits) else { return };
            self.close_unpinned(registry, id);
        }
    }

    /// See [`OpenShardRegistry::sweep`]. It also frees the version tables, which are quick to read
    /// again.
    pub(crate) fn sweep(&self) -> Vec<UnusedShard> {
        self.versions.clear();
        self.lock().sweep(&self.limits)
    }

    /// The number of open shards.
    pub(crate) fn len(&self) -> usize {
        self.lock().shards().len()
    }
}

/// The exclusive right to the files of a shard that is not open. Pins of the shard wait until it is
/// dropped.
struct ShardFileClaim<'a> {
    id: ShardId,
    of: &'a OpenShards,
}

impl Drop for ShardFileClaim<'_> {
    fn drop(&mut self) {
        let mut registry = self.of.lock();
        registry.release(self.id);
        self.of.wake(registry);
    }
}

/// Keeps a shard open until it is dropped.
pub(crate) struct PinnedShard<'a> {
    /// `Some` until dropped.
    shard: Option<Arc<OpenShard>>,
    of: &'a OpenShards,
}

impl Deref for PinnedShard<'_> {
    type Target = OpenShard;

    #[expect(clippy::expect_used, reason = "only `drop` takes it")]
    fn deref(&self) -> &OpenShard {
        self.shard.as_ref().expect("a pin has its shard until it is dropped")
    }
}

impl Drop for PinnedShard<'_> {
    fn drop(&mut self) {
        drop(self.shard.take());
        // Taking the lock ensures that no thread is between its check of the pins and its wait,
        // where it would miss the signal.
        self.of.wake(self.of.lock());
    }
}
