//! The bookkeeping of the pool: which shards are open, which are in use, and which one to close next. Writable shards
//! are closed in least recently used (LRU) order. A read-only shard is picked at random from the less recently used
//! half.
//!
//! Invariants: nothing here does I/O. A shard is pinned while its handle has a second owner, and a handle gets one only
//! here, under the pool's lock. Open shards, and claims that open or close one, together stay within the limit.
//! An open shard is either active or resting. A resting one is read-only and not pinned, so it cannot change. Opening a shard
//! therefore examines only the few active ones, although thousands may rest.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{Ordering, fence},
    },
};

use quorate_protocol::{cold::ColdSort, id::ShardId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    handle::OpenShard,
    limits::{Limits, MAPPED_PER_BYTE, READER_BYTES},
    outline::Outline,
};
use crate::error::ShardError;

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
    /// Whether its page tables may not fit into memory beside those of the smaller unused shards.
    pub(super) is_large: bool,
}

#[derive(Default)]
pub(super) struct Registry {
    open: BTreeMap<ShardId, Entry>,
    /// The open shards that are writable, or were pinned since the last call of [`Self::settle`].
    active: BTreeSet<ShardId>,
    /// The other open shards, by their last use, and the size of their maps together.
    resting: BTreeMap<u64, ShardId>,
    resting_map_bytes: usize,
    /// The claimed shards, and whether each takes a place in the pool.
    claimed: BTreeMap<ShardId, bool>,
    /// The shards whose file is about to be replaced. They get no new pins.
    pub(super) draining: BTreeSet<ShardId>,
    /// A logical clock that grows with every use.
    clock: u64,
    /// The number of threads that wait for the end of a pin or a claim.
    pub(super) waiting: usize,
    pub(super) closed: bool,
    /// The outlines of closed shards. An open shard keeps its own. One that was only read also leaves the number of its opening.
    pub(super) outlines: BTreeMap<ShardId, (Arc<Outline>, Option<u64>)>,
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
        self.get(id).map_or_else(
            || self.outlines.get(&id).map(|(outline, _)| Arc::clone(outline)),
            OpenShard::known_outline,
        )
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
        self.activate(id);
        Ok(self.open.get_mut(&id).map(|entry| {
            entry.used = now;
            entry.sweeps = 0;
            Arc::clone(&entry.shard)
        }))
    }

    /// Makes a shard active if it is resting.
    fn activate(&mut self, id: ShardId) {
        if let Some(entry) = self.open.get(&id)
            && self.resting.remove(&entry.used).is_some()
        {
            self.resting_map_bytes -= entry.shard.env.map_bytes();
            self.active.insert(id);
        }
    }

    /// Lets the active shards rest that are read-only and no longer pinned.
    pub(super) fn settle(&mut self) {
        self.active.retain(|id| {
            let Some(entry) = self.open.get(id).filter(|entry| !entry.is_pinned()) else {
                return true;
            };
            // A pin ends outside the lock, and its thread may have made the shard writable just before.
            fence(Ordering::Acquire);
            if !entry.is_writable() {
                self.resting.insert(entry.used, *id);
                self.resting_map_bytes += entry.shard.env.map_bytes();
            }
            entry.is_writable()
        });
    }

    fn active_entries(&self) -> impl Iterator<Item = (ShardId, &Entry)> {
        self.active.iter().filter_map(|id| Some((*id, self.open.get(id)?)))
    }

    fn writers(&self) -> impl Iterator<Item = (ShardId, &Entry)> {
        self.active_entries().filter(|(_, entry)| entry.is_writable())
    }

    /// Adds a shard that was opened under a claim, whose place it takes, and pins it.
    pub(super) fn insert(&mut self, id: ShardId, shard: OpenShard) -> Arc<OpenShard> {
        let shard = Arc::new(shard);
        let used = self.tick();
        self.claimed.insert(id, false);
        self.active.insert(id);
        self.open.insert(id, Entry { shard: Arc::clone(&shard), used, sweeps: 0 });
        shard
    }

    /// Claims a shard that is not in use, and hands over its handle if it is open.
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
        !self.claimed.is_empty() || self.active_entries().any(|(_, entry)| entry.is_pinned())
    }

    fn is_full(&self, limits: &Limits) -> bool {
        self.open.len() + self.claimed.values().filter(|takes| **takes).count() >= limits.most
    }

    /// Whether the pool is full, and all of its shards are in use.
    pub(super) fn is_taken(&self, limits: &Limits) -> bool {
        self.is_full(limits)
            && self.resting.is_empty()
            && self.active_entries().all(|(_, entry)| entry.is_pinned())
    }

    /// Picks the least recently used shard if the pool is full. If that one is open only for reading, it instead
    /// [draws](Self::draw_reader) one.
    /// Few writable shards stay open, because each takes memory and file descriptors. Within their quarter of the pool they are closed
    /// last, so that a read of many shards does not cost folds their series caches.
    /// The pool also makes way while it lacks address space or memory, but never waits for that.
    pub(super) fn room(&mut self, limits: &Limits) -> Vacancy {
        self.settle();
        let writers = self.writers().count();
        let writer = self.oldest_writer();
        if let Some((_, id)) = writer.filter(|_| writers >= limits.writable) {
            return Vacancy::Close(id);
        }
        let reader = self.resting.first_key_value().map(|(used, id)| (*used, *id));
        let oldest = writer.into_iter().chain(reader).min();
        let maps = self.active_entries().map(|(_, entry)| entry.shard.env.map_bytes());
        let mapped = self.resting_map_bytes + maps.sum::<usize>();
        if let Some((_, id)) = oldest.filter(|_| mapped > limits.address_bytes) {
            return Vacancy::Close(id);
        }
        if !self.is_full(limits) {
            return self.surplus_reader(limits, 1).map_or(Vacancy::Free, Vacancy::Close);
        }
        let is_spared = writers <= limits.assured / 4 && reader.is_some();
        match writer.filter(|_| writer == oldest && !is_spared) {
            Some((_, id)) => Vacancy::Close(id),
            None => self.draw_reader().map_or(Vacancy::Taken, Vacancy::Close),
        }
    }

    /// The last use and the id of the least recently used writable shard that is not pinned.
    fn oldest_writer(&self) -> Option<(u64, ShardId)> {
        let unpinned = self.writers().filter(|(_, entry)| !entry.is_pinned());
        unpinned.map(|(id, entry)| (entry.used, id)).min()
    }

    fn writer_bytes(&self) -> u64 {
        self.writers().map(|(_, entry)| entry.shard.writer_bytes()).sum()
    }

    /// Draws by lot among the resting shards in the less recently used half of the pool. Otherwise a read of a few more shards than
    /// the pool holds would always close those that it needs next time.
    fn draw_reader(&self) -> Option<ShardId> {
        let old = (self.open.len() / 2).saturating_sub(self.active.len()).max(1);
        let lot = xxh3_64_with_seed(&[], self.clock) % old as u64;
        self.resting.values().nth(lot as usize).copied()
    }

    /// A read-only shard to close, if the open shards and so many `more` exceed the memory that the writable ones leave.
    fn surplus_reader(&self, limits: &Limits, more: usize) -> Option<ShardId> {
        let further = (self.open.len() + more).saturating_sub(limits.assured) as u64;
        let fits = further == 0 || further * READER_BYTES + self.writer_bytes() <= limits.bytes;
        if fits { None } else { self.draw_reader() }
    }

    /// The shard to close after a write, which may have made its shard writable or larger. The last writable one stays open.
    pub(super) fn surplus(&mut self, limits: &Limits) -> Option<ShardId> {
        self.settle();
        let writers = self.writers().count();
        let are_too_many =
            writers > limits.writable || writers > 1 && self.writer_bytes() > limits.bytes;
        let writer = self.oldest_writer().filter(|_| are_too_many);
        writer.map(|(_, id)| id).or_else(|| self.surplus_reader(limits, 0))
    }

    /// Ends an interval, and returns the shards that were not used during all of it.
    pub(super) fn sweep(&mut self, limits: &Limits) -> Vec<Unused> {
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
        // The smallest shards gain most from staying open.
        idle.cold_sort_by_key(|(map_bytes, ..)| *map_bytes);
        let mut unused = Vec::with_capacity(idle.len());
        let mut page_tables = 0;
        for (map_bytes, id, sweeps, is_writable) in idle {
            page_tables += if is_writable { 0 } else { map_bytes as u64 / MAPPED_PER_BYTE };
            unused.push(Unused {
                id,
                sweeps,
                is_writable,
                is_large: page_tables > limits.bytes / 4,
            });
        }
        unused
    }
}
