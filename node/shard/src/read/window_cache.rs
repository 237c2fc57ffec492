//! Caches the per-window aggregates that queries have computed from blocks, so that a dashboard
//! does not decode the blocks at each refresh. The aggregates of one block are called a
//! *recording*. They include digests, which depend on a *seed* that the client picks.
//!
//! The policy is admission on the second miss, with random eviction. The first miss of a block is
//! only noted, unless the block is very cheap to record and the cache is mostly empty. At a later
//! miss the block is recorded if there is free capacity. It may evict other entries only if its
//! first miss is too old to come from the same query. So a query that runs once evicts nothing, nor
//! does a client that picks a new seed for each query.
//!
//! Eviction is random because evicting the oldest entry would leave no hits at all for a dashboard
//! that is slightly too large for the cache.
//!
//! Invariant: a key has everything that a recording depends on, and blocks never change, so no
//! entry is ever invalid. The entries of a block that has gone are merely not asked for again.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::select::{Grid, Recording, Reduction};

use crate::format::run::BlockKey;

/// The minimum number of rows in a window for a block to be cached. Smaller windows save too little
/// for their memory. Each block picks one of these limits by its checksum, so that the cost of a
/// dashboard panel does not jump at one threshold.
const MIN_WINDOW_ROWS: [u64; 8] = [3, 4, 5, 6, 7, 8, 9, 11];
/// A block is recorded at its first miss if it has this many rows for each window, because that
/// adds hardly anything to the query.
const CHEAP_WINDOW_ROWS: u64 = 64;
/// Making an entry takes as long as recording this many windows.
const ENTRY_WINDOWS: u64 = 32;
/// The memory of a miss, and of an entry apart from its lists, with their share of a tree that is
/// half full.
const MISS_BYTES: usize = 32;
const ENTRY_BYTES: usize = 2 * size_of::<WindowCacheEntry>() + 128;
/// A block may evict other entries this many seconds after its first miss.
const PROBATION_S: u32 = 20;
/// The seconds after which an unused entry or a miss is forgotten. Clients have changed their seed
/// by then.
const UNUSED_LIFETIME_S: u32 = 3_900;
/// The seconds between two searches for expired entries and misses.
const EXPIRY_INTERVAL_S: u32 = 300;

/// A block of one series, whose checksum was verified.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct BlockIdentity {
    /// The ids of its run and its series are unique only within one opening of a shard.
    pub(super) opening: u64,
    pub(super) key: BlockKey,
    pub(super) checksum: [u8; 4],
}

#[derive(PartialEq, Eq, Hash)]
struct WindowCacheKey {
    block: BlockIdentity,
    reduction: Arc<Reduction>,
    /// See [`Grid::signature`].
    grid: Vec<i64>,
}

struct WindowCacheEntry {
    key: WindowCacheKey,
    recording: Arc<Recording>,
    bytes: usize,
    /// The value of `WindowCacheState::age_seconds` at the last use.
    last_used: u32,
}

/// The result of looking up a block in the cache.
pub(super) enum WindowCacheLookup {
    Hit(Arc<Recording>),
    /// The block is not cached, and the caller should record its aggregates.
    Vacant(VacantWindowEntry),
}

/// A cache entry that waits for its recording.
pub(super) struct VacantWindowEntry {
    hash: u64,
    key: WindowCacheKey,
    may_evict: bool,
}

/// The recordings of all shards.
#[derive(Default)]
pub(crate) struct WindowCache(Mutex<WindowCacheState>);

/// Both maps are ordered by the hash of the key, so a random number finds a random item.
#[derive(Default)]
struct WindowCacheState {
    entries: BTreeMap<u64, WindowCacheEntry>,
    /// When each block was first missed.
    misses: BTreeMap<u64, u32>,
    /// The memory of the entries, and its limit.
    bytes: usize,
    max_bytes: usize,
    max_misses: usize,
    /// The age of the cache in seconds.
    age_seconds: u32,
    /// The state of the random number generator for eviction.
    random_state: u64,
}

impl WindowCache {
    /// Looks up a block with `rows` rows from the time `first` to the time `last`. Returns `None`
    /// if it is not cached, and should not be recorded.
    pub(super) fn look_up(
        &self,
        block: BlockIdentity,
        rows: usize,
        first: i64,
        last: i64,
        reduction: &Arc<Reduction>,
        grid: &Grid,
    ) -> Option<WindowCacheLookup> {
        // Do not cache a block with too few rows in each window.
        let windows = last.abs_diff(first).checked_div(grid.every()).unwrap_or(0);
        if rows as u64 / MIN_WINDOW_ROWS[usize::from(block.checksum[0]) % MIN_WINDOW_ROWS.len()]
            <= windows
        {
            return None;
        }

        let key = WindowCacheKey {
            block,
            reduction: Arc::clone(reduction),
            grid: grid.signature((first, last)),
        };
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&key);
        let state = &mut *self.0.locked();

        if let Some(entry) = state.entries.get_mut(&hash).filter(|entry| entry.key == key) {
            entry.last_used = state.age_seconds;
            return Some(WindowCacheLookup::Hit(Arc::clone(&entry.recording)));
        }

        // Apply the admission policy that the header of this file describes.
        let missed = state.misses.get(&hash).copied();
        let may_evict = missed.is_some_and(|then| state.age_seconds - then >= PROBATION_S);
        let is_wanted = if missed.is_some() {
            may_evict || state.bytes < state.max_bytes - state.max_bytes / 64
        } else {
            state.misses.insert(hash, state.age_seconds);
            state.trim();
            rows as u64 / CHEAP_WINDOW_ROWS >= windows + ENTRY_WINDOWS
                && state.bytes < state.max_bytes / 4
        };

        is_wanted.then_some(WindowCacheLookup::Vacant(VacantWindowEntry { hash, key, may_evict }))
    }

    /// Stores a recording if it fits, or if it may evict others and takes at most an eighth of the
    /// cache.
    pub(super) fn insert(
        &self,
        VacantWindowEntry { hash, key, may_evict }: VacantWindowEntry,
        recording: Recording,
    ) {
        let bytes =
            ENTRY_BYTES + recording.bytes() + key.reduction.bytes() + 8 * key.grid.capacity();
        let mut state = self.0.locked();
        let room = state.max_bytes - state.bytes;
        if bytes > room && !(may_evict && bytes <= state.max_bytes / 8) {
            return;
        }
        let entry = WindowCacheEntry {
            key,
            recording: Arc::new(recording),
            bytes,
            last_used: state.age_seconds,
        };
        let replaced = state.entries.insert(hash, entry).map_or(0, |old| old.bytes);
        state.bytes = state.bytes + bytes - replaced;
        state.misses.remove(&hash);
        state.trim();
    }

    /// Sets the memory of the cache, and frees what exceeds it.
    pub(super) fn limit(&self, bytes: usize) {
        let mut state = self.0.locked();

        // A sixteenth of the memory is for remembering misses.
        state.max_bytes = bytes - bytes / 16;
        state.max_misses = bytes / 16 / MISS_BYTES;
        state.trim();
    }

    /// Advances the age of the cache by `time`. The cache reads no clock, so a jump of the clock
    /// does not affect it.
    pub(crate) fn age(&self, time: Duration) {
        let state = &mut *self.0.locked();
        let now = state.age_seconds.saturating_add(time.as_secs() as u32);
        if std::mem::replace(&mut state.age_seconds, now) / EXPIRY_INTERVAL_S
            < now / EXPIRY_INTERVAL_S
        {
            state.misses.retain(|_, missed| now - *missed < UNUSED_LIFETIME_S);
            state.entries.retain(|_, entry| now - entry.last_used < UNUSED_LIFETIME_S);
            state.bytes = state.entries.values().map(|entry| entry.bytes).sum();
        }
        let bytes = state.bytes + state.misses.len() * MISS_BYTES;
        metrics::gauge!("quorate_shard_window_cache_bytes").set(bytes as f64);
    }
}

impl WindowCacheState {
    /// Evicts random entries and misses until both are within their limits.
    fn trim(&mut self) {
        while self.bytes > self.max_bytes
            && let Some(entry) = remove_random(&mut self.entries, &mut self.random_state)
        {
            self.bytes -= entry.bytes;
        }
        while self.misses.len() > self.max_misses {
            remove_random(&mut self.misses, &mut self.random_state);
        }
    }
}

/// Removes a random item. The random numbers are a Weyl sequence, so that simulations are
/// repeatable.
fn remove_random<T>(items: &mut BTreeMap<u64, T>, random: &mut u64) -> Option<T> {
    *random = random.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let hash = *items.range(*random..).chain(items.iter()).next()?.0;
    items.remove(&hash)
}
