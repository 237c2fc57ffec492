//! The pool of open shards. It opens shards on demand, up to a limit, and closes the least recently used one.
//!
//! Invariants: a shard is pinned while it is used, and closed only when it is not pinned. A thread that has pinned a
//! shard must not wait for a second one, because with a small pool it might wait for itself; only
//! [`OpenShards::pin_without_waiting`] is safe then. A shard's files are checked before this process opens them for the
//! first time. Other shards do not wait for that check.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Deref,
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use quorate_protocol::id::ShardId;

use super::handle::OpenShard;
use crate::shard::{
    config::Config,
    error::ShardError,
    format::{directory, markers, summary},
    verify,
    write::series_cache::Caches,
};

/// How long, and how many times, a dense pass waits for other threads to unpin its shard. A read pins it for
/// milliseconds, so only a continuous stream of reads reaches this timeout.
const WAIT: Duration = Duration::from_millis(100);
const WAITS: u32 = 100;

#[derive(Default)]
struct Registry {
    shards: BTreeMap<ShardId, (Arc<OpenShard>, u64)>,
    /// A logical clock that grows with every use. The least recently used shard is closed first.
    clock: u64,
    closed: bool,
    /// The poisoned shards. They get no summary, so the next start must open and recover them.
    distrusted: BTreeSet<ShardId>,
    /// The shards that must not be opened again, with the reason. Reading their files may kill the process.
    blocked: BTreeMap<ShardId, Arc<str>>,
    /// Shards whose files have passed their check.
    checked: BTreeSet<ShardId>,
    /// Shards whose files a thread is checking.
    checking: BTreeSet<ShardId>,
}

impl Registry {
    /// Whether a thread reads or writes the files of the shard.
    fn is_in_use(&self, id: ShardId) -> bool {
        let is_pinned = self.shards.get(&id).is_some_and(|(shard, _)| Arc::strong_count(shard) > 1);
        is_pinned || self.checking.contains(&id)
    }

    /// Closes a shard that is not pinned.
    fn close(&mut self, id: ShardId) {
        if let Some((shard, _)) = self.shards.remove(&id)
            && let Some(shard) = Arc::into_inner(shard)
        {
            shard.close(!self.distrusted.contains(&id));
        }
    }
}

/// All open shards below one directory.
pub(crate) struct OpenShards {
    root: PathBuf,
    /// The directory of the [`markers`].
    marker_directory: PathBuf,
    config: Config,
    caches: Caches,
    opened: Mutex<Registry>,
    unpinned: Condvar,
    last_len: AtomicUsize,
}

impl OpenShards {
    pub(crate) fn new(
        root: &Path,
        marker_directory: &Path,
        config: Config,
        cache_key: u64,
    ) -> Self {
        let caches = Caches::new(cache_key, config.series_cache_bytes);
        let (opened, unpinned) = (Mutex::default(), Condvar::new());
        let (root, marker_directory) = (root.to_owned(), marker_directory.to_owned());
        Self {
            root,
            marker_directory,
            config,
            caches,
            opened,
            unpinned,
            last_len: AtomicUsize::new(0),
        }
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

    /// Makes new markers durable.
    pub(crate) fn sync_markers(&self) -> Result<(), ShardError> {
        directory::sync(&self.marker_directory)
    }

    /// Records that a fold of the shard begins.
    pub(crate) fn note_fold(&self, shard: &OpenShard) {
        shard.folded.store(self.caches.next_fold(), Ordering::Relaxed);
    }

    /// Empties the series cache of the shard that was folded least recently. Returns whether there was such a cache.
    pub(crate) fn evict_series_cache(&self) -> bool {
        let opened = self.lock();
        let mut idle = Vec::new();
        for (shard, _) in opened.shards.values() {
            // A running fold holds the lock of its cache.
            if let Ok(series) = shard.series.try_lock() {
                idle.push((shard.folded.load(Ordering::Relaxed), series));
            }
        }
        self.caches.evict_oldest(idle)
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.opened.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the lock of the pool. It first checks the shard's files if they have not been checked yet.
    fn lock_checked(&self, id: ShardId) -> Result<MutexGuard<'_, Registry>, ShardError> {
        let mut opened = self.lock();
        while opened.checking.contains(&id) {
            opened = self.unpinned.wait(opened).unwrap_or_else(PoisonError::into_inner);
        }
        if opened.checked.contains(&id) || opened.closed || opened.blocked.contains_key(&id) {
            return Ok(opened);
        }
        opened.checking.insert(id);
        drop(opened);
        let is_stored = markers::is_stored(&self.marker(id));
        let checked =
            verify::check_closed(&self.path(id), is_stored, self.config.merge_limit_bytes);
        let mut opened = self.lock();
        opened.checking.remove(&id);
        self.unpinned.notify_all();
        checked?;
        opened.checked.insert(id);
        Ok(opened)
    }

    /// Pins the shard, and creates it if it does not exist.
    pub(crate) fn pin_or_create(&self, id: ShardId) -> Result<Pin<'_>, ShardError> {
        match self.pin(id)? {
            Some(pin) => Ok(pin),
            None => {
                directory::create(&self.root, &directory::path(&self.root, id))?;
                // Only [`Self::remove`] deletes a format marker, so the shard was dropped if it is missing.
                self.pin(id)?.ok_or(ShardError::Gone(id))
            }
        }
    }

    /// Pins the shard, or returns `None` if it has no files. It waits while all open shards are pinned.
    pub(crate) fn pin(&self, id: ShardId) -> Result<Option<Pin<'_>>, ShardError> {
        let mut opened = self.lock_checked(id)?;
        loop {
            match self.try_pin(&mut opened, id)? {
                PinAttempt::Done(pin) => return Ok(pin),
                PinAttempt::InUse => {
                    opened = self.unpinned.wait(opened).unwrap_or_else(PoisonError::into_inner);
                }
            }
        }
    }

    /// Pins the shard, or returns `None` if it has no files or all open shards are pinned.
    pub(crate) fn pin_without_waiting(&self, id: ShardId) -> Result<Option<Pin<'_>>, ShardError> {
        match self.try_pin(&mut *self.lock_checked(id)?, id)? {
            PinAttempt::Done(pin) => Ok(pin),
            PinAttempt::InUse => Ok(None),
        }
    }

    fn try_pin(&self, opened: &mut Registry, id: ShardId) -> Result<PinAttempt<'_>, ShardError> {
        loop {
            if opened.closed {
                return Err(ShardError::Closed);
            }
            if let Some(cause) = opened.blocked.get(&id) {
                return Err(ShardError::Poisoned { shard: id, cause: Arc::clone(cause) });
            }
            opened.clock += 1;
            let clock = opened.clock;
            if let Some((shard, used)) = opened.shards.get_mut(&id) {
                *used = clock;
                return Ok(PinAttempt::Done(Some(Pin {
                    shard: Some(Arc::clone(shard)),
                    of: self,
                })));
            }
            if opened.shards.len() < self.config.max_open_shards.max(1) {
                let path = directory::path(&self.root, id);
                if !directory::check(&path)? {
                    return Ok(PinAttempt::Done(None));
                }
                let is_stored = markers::is_stored(&self.marker(id));
                let shard = OpenShard::open(path, is_stored, self.config, clock, &self.caches)?;
                let shard = Arc::new(shard);
                opened.shards.insert(id, (Arc::clone(&shard), clock));
                return Ok(PinAttempt::Done(Some(Pin { shard: Some(shard), of: self })));
            }
            let idle = opened.shards.iter().filter(|(_, (shard, _))| Arc::strong_count(shard) == 1);
            match idle.min_by_key(|(_, (_, used))| *used).map(|(id, _)| *id) {
                // The shard is not pinned, and no thread can pin it while the lock is held.
                Some(idle) => opened.close(idle),
                None => return Ok(PinAttempt::InUse),
            }
        }
    }

    /// Closes a shard as soon as it is not pinned, and removes its directory.
    pub(crate) fn remove(&self, id: ShardId) -> Result<(), ShardError> {
        let mut opened = self.lock();
        while opened.is_in_use(id) {
            opened = self.unpinned.wait(opened).unwrap_or_else(PoisonError::into_inner);
        }
        drop(opened.shards.remove(&id));
        opened.checked.remove(&id);
        markers::forget(&self.marker(id))?;
        let renamed = directory::rename_dropped(&self.root, &self.path(id))?;
        // The directory is renamed, so the slow deletion does not need the lock.
        drop(opened);
        renamed.map_or(Ok(()), |path| {
            directory::delete_gradually(&path, &self.config, std::thread::sleep)
        })
    }

    /// Closes a shard whose files are damaged, and moves them away. Returns their new path.
    pub(crate) fn move_away(&self, id: ShardId) -> Result<PathBuf, ShardError> {
        let mut opened = self.lock();
        while opened.is_in_use(id) {
            opened = self.unpinned.wait(opened).unwrap_or_else(PoisonError::into_inner);
        }
        drop(opened.shards.remove(&id));
        let aside = markers::move_away(&self.path(id))?;
        opened.distrusted.remove(&id);
        opened.blocked.remove(&id);
        Ok(aside)
    }

    /// Closes a shard, and calls `replace` while no thread can open it. Returns false, and does nothing, if the shard
    /// stays pinned for too long.
    pub(crate) fn replace(
        &self,
        id: ShardId,
        replace: impl FnOnce() -> Result<(), ShardError>,
    ) -> Result<bool, ShardError> {
        let mut opened = self.lock();
        let mut waits = 0;
        while opened.is_in_use(id) {
            waits += 1;
            if waits > WAITS {
                return Ok(false);
            }
            let waited = self.unpinned.wait_timeout(opened, WAIT);
            opened = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        drop(opened.shards.remove(&id));
        replace().map(|()| true)
    }

    /// Closes all shards, and refuses further pins.
    pub(crate) fn close(&self) {
        let mut opened = self.lock();
        opened.closed = true;
        while opened.shards.keys().chain(&opened.checking).any(|id| opened.is_in_use(*id)) {
            opened = self.unpinned.wait(opened).unwrap_or_else(PoisonError::into_inner);
        }
        while let Some(id) = opened.shards.first_key_value().map(|(id, _)| *id) {
            opened.close(id);
        }
    }

    /// Records that the shard is poisoned, so that it gets no summary when it is closed.
    pub(crate) fn distrust(&self, id: ShardId) {
        let mut opened = self.lock();
        opened.distrusted.insert(id);
        // The next start would trust a summary that could not be removed when the shard was opened.
        summary::remove(&directory::path(&self.root, id));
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
        self.lock().shards.contains_key(&id)
    }

    /// Closes a shard, unless it is pinned.
    pub(crate) fn close_idle(&self, id: ShardId) {
        let mut opened = self.lock();
        if opened.shards.get(&id).is_some_and(|(shard, _)| Arc::strong_count(shard) == 1) {
            opened.close(id);
        }
    }

    /// The number of open shards. It never waits for the lock, which is held while files are opened, so that status and
    /// metrics keep working when the disk hangs. It may therefore return the number of an earlier call.
    pub(crate) fn len(&self) -> usize {
        if let Ok(opened) = self.opened.try_lock() {
            self.last_len.store(opened.shards.len(), Ordering::Relaxed);
        }
        self.last_len.load(Ordering::Relaxed)
    }
}

/// The result of an attempt to pin a shard.
enum PinAttempt<'a> {
    /// The pin, or `None` if the shard has no files.
    Done(Option<Pin<'a>>),
    /// The pool is full, and all of its shards are pinned.
    InUse,
}

/// Keeps a shard open until it is dropped.
pub(crate) struct Pin<'a> {
    /// `Some` until dropped.
    shard: Option<Arc<OpenShard>>,
    of: &'a OpenShards,
}

impl Deref for Pin<'_> {
    type Target = OpenShard;

    #[expect(clippy::expect_used, reason = "only `drop` takes it")]
    fn deref(&self) -> &OpenShard {
        self.shard.as_ref().expect("a pin has its shard until it is dropped")
    }
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        drop(self.shard.take());
        // Taking the lock ensures that no thread is between its check of the pins and its wait, where it would miss the
        // signal.
        drop(self.of.lock());
        self.of.unpinned.notify_all();
    }
}
