//! The bookkeeping of the pool: which shards are open, which are in use, and which one to close next.
//!
//! Invariants: nothing here does I/O. A shard is pinned while its handle has a second owner, and a handle gets one only
//! here, under the pool's lock. Open shards, and claims that open or close one, together stay within the limit.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_protocol::id::ShardId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{handle::OpenShard, outline::Outline};
use crate::error::ShardError;

/// This many shards may stay open for writing, even if that is more than their share of the pool.
const MIN_WRITABLE: usize = 64;

struct Entry {
    shard: Arc<OpenShard>,
    /// The value of [`Registry::clock`] at the last pin.
    used: u64,
    /// The number of sweeps since the last use.
    sweeps: u32,
}

impl Entry {
    fn is_pinned(&self) -> bool {
        Arc::strong_count(&self.shard) > 1
    }

    fn is_writable(&self) -> bool {
        self.shard.env.is_writable()
    }
}

/// Whether one more shard can be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vacancy {
    Free,
    /// This shard has to be closed first.
    Close(ShardId),
    /// The pool is full, and all of its shards are in use.
    Taken,
}

/// An open shard that was not used during the last `sweeps` intervals between sweeps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unused {
    pub(super) id: ShardId,
    pub(super) sweeps: u32,
    pub(super) is_writable: bool,
}

#[derive(Default)]
pub(super) struct Registry {
    open: BTreeMap<ShardId, Entry>,
    /// The claimed shards, and whether each takes a place in the pool.
    claimed: BTreeMap<ShardId, bool>,
    /// The shards whose file is about to be replaced. They get no new pins.
    pub(super) draining: BTreeSet<ShardId>,
    /// A logical clock that grows with every use.
    clock: u64,
    /// The number of threads that wait for the end of a pin or a claim.
    pub(super) waiting: usize,
    pub(super) closed: bool,
    /// The outlines of closed shards. An open shard keeps its own.
    pub(super) outlines: BTreeMap<ShardId, Arc<Outline>>,
    /// The poisoned shards. They get no summary, so the next start must open and recover them.
    pub(super) distrusted: BTreeSet<ShardId>,
    /// The shards that must not be opened again, with the reason. Reading their files may kill the process.
    pub(super) blocked: BTreeMap<ShardId, Arc<str>>,
    /// Shards whose files have passed their check.
    pub(super) checked: BTreeSet<ShardId>,
}

impl Registry {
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

    pub(super) fn outline(&self, id: ShardId) -> Option<Arc<Outline>> {
        if self.closed || self.distrusted.contains(&id) {
            return None;
        }
        self.get(id).map_or_else(|| self.outlines.get(&id).cloned(), OpenShard::known_outline)
    }

    /// Pins a shard if it is open.
    pub(super) fn pin(&mut self, id: ShardId) -> Result<Option<Arc<OpenShard>>, ShardError> {
        if self.closed {
            return Err(ShardError::Closed);
        }
        if let Some(cause) = self.blocked.get(&id) {
            return Err(ShardError::Poisoned { shard: id, cause: Arc::clone(cause) });
        }
        let now = self.tick();
        Ok(self.open.get_mut(&id).map(|entry| {
            (entry.used, entry.sweeps) = (now, 0);
            Arc::clone(&entry.shard)
        }))
    }

    /// Adds a shard that was opened under a claim, whose place it takes, and pins it.
    pub(super) fn insert(&mut self, id: ShardId, shard: OpenShard) -> Arc<OpenShard> {
        let (shard, used) = (Arc::new(shard), self.tick());
        self.claimed.insert(id, false);
        self.open.insert(id, Entry { shard: Arc::clone(&shard), used, sweeps: 0 });
        shard
    }

    /// Claims a shard that is not in use, and hands over its handle if it is open.
    pub(super) fn claim(&mut self, id: ShardId, will_open: bool) -> Option<OpenShard> {
        let shard = self.open.remove(&id).and_then(|entry| Arc::into_inner(entry.shard));
        self.claimed.insert(id, will_open || shard.is_some());
        shard
    }

    pub(super) fn release(&mut self, id: ShardId) {
        self.claimed.remove(&id);
    }

    /// Lets a shard start afresh after its damaged files were moved away.
    pub(super) fn forgive(&mut self, id: ShardId) {
        self.distrusted.remove(&id);
        self.blocked.remove(&id);
    }

    pub(super) fn is_claimed(&self, id: ShardId) -> bool {
        self.claimed.contains_key(&id)
    }

    /// Whether a thread reads or writes the files of the shard.
    pub(super) fn is_in_use(&self, id: ShardId) -> bool {
        self.is_claimed(id) || self.open.get(&id).is_some_and(Entry::is_pinned)
    }

    pub(super) fn is_any_in_use(&self) -> bool {
        !self.claimed.is_empty() || self.open.values().any(Entry::is_pinned)
    }

    /// Picks the least recently used shard if the pool is full. If that one is open only for reading, it instead
    /// draws by lot among the read-only shards in the less recently used half of the pool.
    /// Few writable shards stay open, because each takes memory and file descriptors. Within their quarter of the pool they are closed
    /// last, so that a read of many shards does not cost folds their series caches.
    /// The pool also makes way while its maps take more than `address_bytes`, but never waits for that.
    pub(super) fn room(&self, limit: usize, address_bytes: usize) -> Vacancy {
        let writable = self.open.values().filter(|entry| entry.is_writable()).count();
        let unpinned = self.open.iter().filter(|(_, entry)| !entry.is_pinned());
        if writable >= MIN_WRITABLE.max(limit / 4) {
            let candidates = unpinned.clone().filter(|(_, entry)| entry.is_writable());
            if let Some((id, _)) = candidates.min_by_key(|(_, entry)| entry.used) {
                return Vacancy::Close(*id);
            }
        }
        if self.shards().map(|shard| shard.env.map_bytes()).sum::<usize>() > address_bytes
            && let Some((id, _)) = unpinned.clone().min_by_key(|(_, entry)| entry.used)
        {
            return Vacancy::Close(*id);
        }
        if self.open.len() + self.claimed.values().filter(|takes| **takes).count() < limit {
            return Vacancy::Free;
        }
        let is_spared = |entry: &Entry| entry.is_writable() && writable <= limit / 4;
        let oldest = unpinned.clone().min_by_key(|(_, entry)| (is_spared(entry), entry.used));
        // A read of a few more shards than the pool holds would always close those that it needs next time.
        let lot = |id: &ShardId| xxh3_64_with_seed(&id.0.to_le_bytes(), self.clock);
        let mut uses = Vec::from_iter(self.open.values().map(|entry| entry.used));
        uses.sort_unstable();
        let closed = oldest.map(|oldest| {
            let is_old = |entry: &Entry| entry.used < uses[uses.len() / 2];
            let others = unpinned.filter(|(_, entry)| is_old(entry) && !entry.is_writable());
            let drawn = others.min_by_key(|(id, _)| lot(id));
            drawn.filter(|_| !oldest.1.is_writable()).unwrap_or(oldest)
        });
        closed.map_or(Vacancy::Taken, |(id, _)| Vacancy::Close(*id))
    }

    /// The writable shard to close, if all of them together take more than `bytes`. The last one stays open.
    pub(super) fn surplus(&self, bytes: u64) -> Option<ShardId> {
        let writable = self.open.iter().filter(|(_, entry)| entry.is_writable());
        let taken: u64 = writable.clone().map(|(_, entry)| entry.shard.writer_bytes()).sum();
        if taken <= bytes || writable.clone().count() == 1 {
            return None;
        }
        let unpinned = writable.filter(|(_, entry)| !entry.is_pinned());
        unpinned.min_by_key(|(_, entry)| entry.used).map(|(id, _)| *id)
    }

    /// Ends an interval, and returns the shards that were not used during all of it.
    pub(super) fn sweep(&mut self) -> Vec<Unused> {
        let mut unused = Vec::new();
        for (&id, entry) in &mut self.open {
            if entry.is_pinned() {
                entry.sweeps = 0;
                continue;
            }
            if entry.sweeps > 0 {
                unused.push(Unused { id, sweeps: entry.sweeps, is_writable: entry.is_writable() });
            }
            entry.sweeps += 1;
        }
        unused
    }
}
