//! The bookkeeping for the *pool*, the limited set of shards whose files are open. It tracks which
//! shards are open and which are in use, and chooses the shard to close next. Writable shards are
//! closed in least recently used (LRU) order. A read-only shard is picked at random from the less
//! recently used half.
//!
//! A thread *pins* an open shard to keep it open while it uses it. A thread *claims* a shard to get
//! exclusive access while it checks, opens, closes or replaces the shard's files.
//!
//! Invariants:
//!
//! - Nothing here does I/O.
//! - A shard is pinned while a clone of its `Arc` exists. That `Arc` is first cloned only here,
//!   under the pool's lock.
//! - The pool's size limit counts the open shards, and the shards that are being opened or closed.
//! - An open shard is either *active* or *resting*. A resting shard is read-only and not pinned, so
//!   it cannot change. Opening a shard therefore examines only the few active shards, although
//!   thousands may rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{Ordering, fence},
    },
};

use quorate_protocol::id::ShardId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    handle::OpenShard,
    limits::{MAPPED_PER_BYTE, OpenShardLimits, READER_BYTES},
    outline::StoredOutline,
};
use crate::{error::ShardError, lmdb::PageChecksums};

struct OpenShardEntry {
    shard: Arc<OpenShard>,
    /// The value of [`OpenShardRegistry::clock`] when a thread last began to use the shard.
    last_used: u64,
    /// The number of calls of `OpenShardRegistry::sweep` since the shard was last used.
    sweeps: u32,
}

impl OpenShardEntry {
    fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.shard) > 1
    }

    fn is_writable(&self) -> bool {
        self.shard.env.is_writable()
    }
}

/// Whether one more shard can be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PoolVacancy {
    Free,
    /// Another shard can be opened after this one is closed.
    Close(ShardId),
    /// The pool is full, and all of its shards are in use.
    Taken,
}

/// An open shard that was not used during the last `sweeps` intervals between calls of
/// `OpenShardRegistry::sweep`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnusedShard {
    pub(crate) id: ShardId,
    pub(crate) sweeps: u32,
    pub(crate) is_writable: bool,
    /// Whether keeping the shard open may cost too much memory. The page tables of its memory map
    /// are counted together with those of all smaller unused shards.
    pub(crate) is_large: bool,
}

#[derive(Default)]
pub(super) struct OpenShardRegistry {
    open: BTreeMap<ShardId, OpenShardEntry>,
    /// The open shards that are writable, or that were in use since the last call of
    /// [`Self::settle`].
    active: BTreeSet<ShardId>,
    /// The open shards that are not in `active`, keyed by the `clock` value of their last use. The
    /// next field is the total size of their memory maps.
    inactive_by_last_use: BTreeMap<u64, ShardId>,
    resting_map_bytes: usize,
    /// The shards to whose files one thread has exclusive access, in order to check, open, close or
    /// replace them. The `bool` is true if the shard counts against the limit on open shards,
    /// although it is not in `open`.
    claimed: BTreeMap<ShardId, bool>,
    /// The shards whose file is about to be replaced. No further thread may begin to use them.
    pub(super) draining: BTreeSet<ShardId>,
    /// A counter that grows with every use of a shard. It orders the shards by their last use.
    clock: u64,
    /// The number of threads that wait for another thread to stop using a shard.
    pub(super) waiting: usize,
    pub(super) closed: bool,
    /// The outlines (time range and first series keys) of closed shards, with which reads can skip
    /// a shard without opening it. An open shard keeps its outline itself. If a shard was only read
    /// while it was open, its `OpenShard::opening` number is kept here too, and is reused when the
    /// shard is opened again.
    pub(super) outlines: BTreeMap<ShardId, (Arc<StoredOutline>, Option<u64>)>,
    /// The shards that were poisoned by a failed sync or by damage. No summary of their state is
    /// saved when they are closed, so the next start must open and recover them.
    pub(super) poisoned_shards: BTreeSet<ShardId>,
    /// The shards that must not be opened again, with the reason. Their files are damaged.
    pub(super) blocked: BTreeMap<ShardId, Arc<str>>,
    /// The shards whose files have passed the integrity check that precedes their first opening by
    /// this process, with the checksums by which it notices later damage.
    pub(super) checked: BTreeMap<ShardId, Arc<PageChecksums>>,
}

impl OpenShardRegistry {
    pub(super) const fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn get(&self, id: ShardId) -> Option<&OpenShard> {
        self.open.get(&id).map(|entry| &*entry.shard)
    }

    pub(super) fn first(&self) -> Option<ShardId> {
        self.open.keys().next().copied()
    }

    pub(super) fn shards(&self) -> impl ExactSizeIterator<Item = &OpenShard> {
        self.open.values().map(|entry| &*entry.shard)
    }

    pub(super) fn outline(&self, id: ShardId) -> Option<Arc<StoredOutline>> {
        if self.closed || self.poisoned_shards.contains(&id) {
            return None;
        }
        self.get(id).map_or_else(
            || self.outlines.get(&id).map(|(outline, _)| Arc::clone(outline)),
            OpenShard::known_outline,
        )
    }

    /// Returns a handle to the shard if it is open. The shard is pinned (kept open) until the
    /// handle is dropped.
    pub(super) fn pin(&mut self, id: ShardId) -> Result<Option<Arc<OpenShard>>, ShardError> {
        if self.closed {
            return Err(ShardError::Closed);
        }
        if let Some(cause) = self.blocked.get(&id) {
            return Err(ShardError::Poisoned { shard: id, cause: Arc::clone(cause) });
        }
        let now = self.tick();
        self.activate(id);
        Ok(self.open.get_mut(&id).map(|entry| {
            entry.last_used = now;
            entry.sweeps = 0;
            Arc::clone(&entry.shard)
        }))
    }

    /// Moves a shard from `inactive_by_last_use` to `active`, if it is in `inactive_by_last_use`.
    fn activate(&mut self, id: ShardId) {
        if let Some(entry) = self.open.get(&id)
            && self.inactive_by_last_use.remove(&entry.last_used).is_some()
        {
            self.resting_map_bytes -= entry.shard.env.map_bytes();
            self.active.insert(id);
        }
    }

    /// Moves the shards that are read-only and no longer in use from `active` to
    /// `inactive_by_last_use`.
    pub(super) fn settle(&mut self) {
        self.active.retain(|id| {
            let Some(entry) = self.open.get(id).filter(|entry| !entry.is_pinned()) else {
                return true;
            };
            // A thread drops its handle without taking the pool's lock, and may have made the shard
            // writable just before. The fence makes that change visible here.
            fence(Ordering::Acquire);
            if !entry.is_writable() {
                self.inactive_by_last_use.insert(entry.last_used, *id);
                self.resting_map_bytes += entry.shard.env.map_bytes();
            }
            entry.is_writable()
        });
    }

    fn active_entries(&self) -> impl Iterator<Item = (ShardId, &OpenShardEntry)> {
        self.active.iter().filter_map(|id| Some((*id, self.open.get(id)?)))
    }

    fn writers(&self) -> impl Iterator<Item = (ShardId, &OpenShardEntry)> {
        self.active_entries().filter(|(_, entry)| entry.is_writable())
    }

    /// Adds a shard that the calling thread has claimed and opened, and returns a handle that keeps
    /// it open. From now on the entry in `open` counts against the limit on open shards, instead of
    /// the entry in `claimed`.
    pub(super) fn insert(&mut self, id: ShardId, shard: OpenShard) -> Arc<OpenShard> {
        let shard = Arc::new(shard);
        let used = self.tick();
        self.claimed.insert(id, false);
        self.active.insert(id);
        self.open
            .insert(id, OpenShardEntry { shard: Arc::clone(&shard), last_used: used, sweeps: 0 });
        shard
    }

    /// Gives the calling thread exclusive access to the files of a shard, which must not be in use.
    /// If the shard is open, it is removed from the pool and returned.
    pub(super) fn claim(&mut self, id: ShardId, will_open: bool) -> Option<OpenShard> {
        self.activate(id);
        self.active.remove(&id);
        let shard = self.open.remove(&id).and_then(|entry| Arc::into_inner(entry.shard));
        self.claimed.insert(id, will_open || shard.is_some());
        shard
    }

    pub(super) fn release(&mut self, id: ShardId) {
        self.claimed.remove(&id);
    }

    /// Forgets what was known of a shard's files, after they were moved away.
    pub(super) fn forget_files(&mut self, id: ShardId) {
        self.checked.remove(&id);
        self.poisoned_shards.remove(&id);
        self.blocked.remove(&id);
    }

    pub(super) fn is_claimed(&self, id: ShardId) -> bool {
        self.claimed.contains_key(&id)
    }

    /// Whether a thread reads or writes the files of the shard.
    pub(super) fn is_in_use(&self, id: ShardId) -> bool {
        self.is_claimed(id) || self.open.get(&id).is_some_and(OpenShardEntry::is_pinned)
    }

    pub(super) fn is_any_in_use(&self) -> bool {
        !self.claimed.is_empty() || self.active_entries().any(|(_, entry)| entry.is_pinned())
    }

    fn is_full(&self, limits: &OpenShardLimits) -> bool {
        self.open.len() + self.claimed.values().filter(|takes| **takes).count() >= limits.most
    }

    /// Whether the pool is full, and all of its shards are in use.
    pub(super) fn is_taken(&self, limits: &OpenShardLimits) -> bool {
        self.is_full(limits)
            && self.inactive_by_last_use.is_empty()
            && self.active_entries().all(|(_, entry)| entry.is_pinned())
    }

    /// Decides whether a shard must be closed before another can be opened, and which one.
    ///
    /// If the pool is full, this picks the least recently used shard. If that shard is read-only,
    /// it instead picks a read-only shard [at random](Self::draw_reader).
    ///
    /// Only a few writable shards stay open, because each takes memory and file descriptors. But
    /// while they fill at most a quarter of `limits.guaranteed_open`, they are closed last.
    /// Otherwise a read of many shards would evict them, and folds would lose their caches of
    /// series.
    ///
    /// An unused shard is also closed if address space or memory is short, but the caller never has
    /// to wait for that reason.
    pub(super) fn vacancy(&mut self, limits: &OpenShardLimits) -> PoolVacancy {
        self.settle();
        let writers = self.writers().count();
        let writer = self.oldest_writer();

        // Keep the writable shards within their own limit.
        if let Some((_, id)) = writer.filter(|_| writers >= limits.writable) {
            return PoolVacancy::Close(id);
        }

        // If the memory maps take too much address space, close the least recently used shard.
        let reader = self.inactive_by_last_use.first_key_value().map(|(used, id)| (*used, *id));
        let oldest = writer.into_iter().chain(reader).min();
        let maps = self.active_entries().map(|(_, entry)| entry.shard.env.map_bytes());
        let mapped = self.resting_map_bytes + maps.sum::<usize>();
        if let Some((_, id)) = oldest.filter(|_| mapped > limits.address_bytes) {
            return PoolVacancy::Close(id);
        }

        if !self.is_full(limits) {
            return self.surplus_reader(limits, 1).map_or(PoolVacancy::Free, PoolVacancy::Close);
        }

        // The pool is full. Close a writable shard only if it is the oldest and is not spared.
        let is_spared = writers <= limits.guaranteed_open / 4 && reader.is_some();
        match writer.filter(|_| writer == oldest && !is_spared) {
            Some((_, id)) => PoolVacancy::Close(id),
            None => self.draw_reader().map_or(PoolVacancy::Taken, PoolVacancy::Close),
        }
    }

    /// Finds the least recently used writable shard that is not in use now. Returns the `clock`
    /// value of its last use, and its id.
    fn oldest_writer(&self) -> Option<(u64, ShardId)> {
        let unpinned = self.writers().filter(|(_, entry)| !entry.is_pinned());
        unpinned.map(|(id, entry)| (entry.last_used, id)).min()
    }

    fn writer_bytes(&self) -> u64 {
        self.writers().map(|(_, entry)| entry.shard.writer_bytes()).sum()
    }

    /// Picks a random unused read-only shard from the less recently used half of the pool. Strict
    /// LRU order would fail for a repeated read of slightly more shards than the pool holds: it
    /// would always close the shard that is needed next.
    fn draw_reader(&self) -> Option<ShardId> {
        let old = (self.open.len() / 2).saturating_sub(self.active.len()).max(1);
        let lot = xxh3_64_with_seed(&[], self.clock) % old as u64;
        self.inactive_by_last_use.values().nth(lot as usize).copied()
    }

    /// Returns a read-only shard to close if memory is short. Memory is short if the open shards,
    /// plus `more` that are about to be opened, need more than the writable shards leave free.
    fn surplus_reader(&self, limits: &OpenShardLimits, more: usize) -> Option<ShardId> {
        let further = (self.open.len() + more).saturating_sub(limits.guaranteed_open) as u64;
        let fits = further == 0 || further * READER_BYTES + self.writer_bytes() <= limits.bytes;
        if fits { None } else { self.draw_reader() }
    }

    /// Returns the shard to close after a write, if the pool now exceeds a limit. A write may have
    /// made its shard writable, or increased its memory use. The last writable shard stays open.
    pub(super) fn shard_over_limit(&mut self, limits: &OpenShardLimits) -> Option<ShardId> {
        self.settle();
        let writers = self.writers().count();
        let are_too_many =
            writers > limits.writable || (writers > 1 && self.writer_bytes() > limits.bytes);
        let writer = self.oldest_writer().filter(|_| are_too_many);
        writer.map(|(_, id)| id).or_else(|| self.surplus_reader(limits, 0))
    }

    /// Returns the open shards that were not used since the previous call. It is called at regular
    /// intervals.
    pub(super) fn sweep(&mut self, limits: &OpenShardLimits) -> Vec<UnusedShard> {
        let mut idle = Vec::new();
        for (&id, entry) in &mut self.open {
            if entry.is_pinned() {
                entry.sweeps = 0;
                continue;
            }
            if entry.sweeps > 0 {
                idle.push((entry.shard.env.map_bytes(), id, entry.sweeps, entry.is_writable()));
            }
            entry.sweeps += 1;
        }
        // Count the smallest shards against the memory limit first, because they gain most from
        // staying open.
        idle.sort_by_key(|(map_bytes, ..)| *map_bytes);
        let mut unused = Vec::with_capacity(idle.len());
        let mut page_tables = 0;
        for (map_bytes, id, sweeps, is_writable) in idle {
            page_tables += if is_writable { 0 } else { map_bytes as u64 / MAPPED_PER_BYTE };
            unused.push(UnusedShard {
                id,
                sweeps,
                is_writable,
                is_large: page_tables > limits.bytes / 4,
            });
        }
        unused
    }
}
