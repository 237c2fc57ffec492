//! Caches series ids in memory, so that folds need not look up every series on disk.
//!
//! The cache stores no keys, only a *fingerprint* of each: 96 bits of a keyed hash. A collision
//! cannot be constructed without the secret key, and is unlikely by chance (1 in 10^15 with 10
//! million series). The hash is a sum of keyed hashes of the measurement and of each tag. So each
//! distinct tag value of a batch is hashed once, and no series key has to be built. All caches of a
//! node share one memory budget, and the caches of idle shards are emptied to free memory.
//!
//! Invariants: an entry is the id that the open shard has committed for a key. While
//! [`SeriesCache::is_complete`], a key that is not cached has no id. Each open shard has its own
//! cache, which is dropped when the shard closes. Only folds and ingests use it, under the shard's
//! write lock.

use std::sync::{
    MutexGuard,
    atomic::{AtomicU64, Ordering},
};

use quorate_memory::{Counter, Share};
use quorate_protocol::{batch::SeriesTags, point::key};
use siphasher::sip128::SipHasher13;

use crate::format::series::SeriesId;

/// The number of hash tables in a cache. Each grows on its own, so that growing takes little extra
/// memory.
const TABLE_COUNT: usize = 64;
/// The minimum number of slots in a table that is not empty.
const MIN_SLOTS: usize = 16;

/// The hash that stands for a series key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct KeyFingerprint {
    /// Selects the slot within a table.
    low: u64,
    /// Selects the table.
    high: u32,
}

impl KeyFingerprint {
    const fn of(sum: u128) -> Self {
        Self { low: sum as u64, high: (sum >> 64) as u32 }
    }
}

/// One series, or an empty slot if the id is 0. Four slots fill a cache line.
#[derive(Clone, Copy, Debug, Default)]
struct FingerprintSlot {
    low: u64,
    high: u32,
    /// Ids that do not fit into u32 are not cached.
    id: u32,
}

/// A hash table with linear probing. The number of slots is a power of two, and at most three
/// quarters are in use.
#[derive(Default)]
struct FingerprintTable {
    slots: Box<[FingerprintSlot]>,
    used: usize,
}

impl FingerprintTable {
    /// The slot that has the series, or the free slot where it belongs. The search ends because
    /// some slot is always free. `slots` must not be empty.
    fn find_slot(slots: &[FingerprintSlot], print: KeyFingerprint) -> usize {
        let mask = slots.len() - 1;
        let mut at = print.low as usize & mask;
        while slots[at].id != 0 && (slots[at].low, slots[at].high) != (print.low, print.high) {
            at = (at + 1) & mask;
        }
        at
    }

    /// The new number of slots, if the table has to grow for one more series.
    fn grown_slot_count(&self) -> Option<usize> {
        let now = self.slots.len();
        (4 * (self.used + 1) > 3 * now).then(|| (2 * now).max(MIN_SLOTS))
    }

    fn grow(&mut self, count: usize) {
        let old =
            std::mem::replace(&mut self.slots, vec![FingerprintSlot::default(); count].into());
        for slot in old.iter().filter(|slot| slot.id != 0) {
            let print = KeyFingerprint { low: slot.low, high: slot.high };
            self.slots[Self::find_slot(&self.slots, print)] = *slot;
        }
    }

    fn insert(&mut self, print: KeyFingerprint, id: u32) {
        let slot = &mut self.slots[Self::find_slot(&self.slots, print)];
        self.used += usize::from(slot.id == 0);
        *slot = FingerprintSlot { low: print.low, high: print.high, id };
    }
}

/// The series ids of one open shard.
pub(crate) struct SeriesCache {
    tables: [FingerprintTable; TABLE_COUNT],
    hasher: SipHasher13,
    memory: Share,
    /// The number of series that did not fit since the cache was last empty.
    refused_series: usize,
    complete: bool,
}

impl SeriesCache {
    /// Creates an empty cache. It is complete if the shard has no series.
    pub(crate) fn new(key: u64, budget: &Counter, complete: bool) -> Self {
        Self {
            tables: std::array::from_fn(|_| FingerprintTable::default()),
            hasher: SipHasher13::new_with_keys(key, !key),
            memory: budget.share(),
            refused_series: 0,
            complete,
        }
    }

    /// Whether the cache has every series of the shard.
    pub(crate) const fn is_complete(&self) -> bool {
        self.complete
    }

    /// Records whether the cache has every series of the shard.
    pub(crate) const fn set_complete(&mut self, complete: bool) {
        self.complete = complete;
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.memory.bytes() == 0
    }

    /// The fingerprint of a key, for [`Self::get`].
    pub(crate) fn fingerprint(&self, key: &[u8]) -> KeyFingerprint {
        let tags = key::tags_of(key).map(|(tag, value)| self.of_tag(tag).hash(value).as_u128());
        KeyFingerprint::of(
            tags.fold(self.of_measurement(key::measurement_of(key)), u128::wrapping_add),
        )
    }

    /// The same fingerprints for all series of a list.
    pub(crate) fn fingerprints(&self, series: &SeriesTags<'_>) -> Vec<KeyFingerprint> {
        // Keep the hash function of the previous tag, which is recognised by its address.
        let mut last = (std::ptr::null(), self.hasher);
        let sums = series.sums(self.of_measurement(series.measurement()), |tag, value| {
            if last.0 != tag.as_ptr() {
                last = (tag.as_ptr(), self.of_tag(tag));
            }
            last.1.hash(value).as_u128()
        });
        sums.into_iter().map(KeyFingerprint::of).collect()
    }

    /// Hashes a measurement as the value of a tag with the empty key, which no real tag has.
    fn of_measurement(&self, name: &[u8]) -> u128 {
        self.of_tag(b"").hash(name).as_u128()
    }

    /// The hash function for the values of a tag.
    fn of_tag(&self, tag: &[u8]) -> SipHasher13 {
        let keys = self.hasher.hash(tag);
        SipHasher13::new_with_keys(keys.h1, keys.h2)
    }

    /// The id of a series, or 0 if it is not cached. Many lookups in a tight loop are fastest,
    /// because their cache misses overlap.
    #[inline]
    pub(crate) fn get(&self, print: KeyFingerprint) -> SeriesId {
        let table = &self.tables[print.high as usize % TABLE_COUNT];
        match &*table.slots {
            [] => 0,
            slots => slots[FingerprintTable::find_slot(slots, print)].id.into(),
        }
    }

    /// Adds committed series as far as the budget allows. Returns whether all were added.
    pub(crate) fn extend(
        &mut self,
        series: impl Iterator<Item = (KeyFingerprint, SeriesId)>,
    ) -> bool {
        let mut all = true;
        for (print, id) in series {
            let table = &mut self.tables[print.high as usize % TABLE_COUNT];
            let Ok(id) = u32::try_from(id) else {
                all = false;
                continue;
            };
            if let Some(count) = table.grown_slot_count() {
                let more = (count - table.slots.len()) * size_of::<FingerprintSlot>();
                if !self.memory.grow(more) {
                    self.refused_series += 1;
                    all = false;
                    continue;
                }
                table.grow(count);
            }
            table.insert(print, id);
        }
        all
    }

    /// Empties the cache if it has refused many times as many series as it holds. If series come
    /// and go, it would otherwise stay full of series that have ended. If all are alive, this adds
    /// an eighth to the lookups on disk.
    pub(crate) fn renew_if_stale(&mut self) {
        let held: usize = self.tables.iter().map(|table| table.used).sum();
        if self.refused_series > 8 * held {
            self.clear();
        }
    }

    /// Empties the cache and returns its memory to the budget.
    fn clear(&mut self) {
        for table in &mut self.tables {
            *table = FingerprintTable::default();
        }
        self.complete = false;
        self.refused_series = 0;
        self.memory.resize(0);
    }
}

/// The state that the caches of all open shards share.
pub(crate) struct SeriesCacheContext {
    /// The secret key of the fingerprints.
    key: u64,
    budget: Counter,
    /// The number of folds of all shards so far.
    folds: AtomicU64,
}

impl SeriesCacheContext {
    pub(crate) fn new(key: u64, bytes: usize) -> Self {
        Self { key, budget: Counter::new(bytes), folds: AtomicU64::new(0) }
    }

    /// Creates the cache of a shard that has just been opened.
    pub(crate) fn cache(&self, complete: bool) -> SeriesCache {
        SeriesCache::new(self.key, &self.budget, complete)
    }

    /// Counts a fold that begins, and returns its number.
    pub(crate) fn next_fold(&self) -> u64 {
        self.folds.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Empties the least recently used cache, and returns whether it did. `idle` has the caches
    /// that are not in use now, each with the number of its last fold. Shards that are folded in
    /// turn keep their caches, because they would only evict each other.
    pub(crate) fn evict_oldest(&self, mut idle: Vec<(u64, MutexGuard<'_, SeriesCache>)>) -> bool {
        idle.retain(|(_, cache)| !cache.is_empty());

        // Evict a cache only if it was unused for as many folds as two rounds over these shards
        // take.
        let turns = 2 * (idle.len() as u64 + 1);
        let folds = self.folds.load(Ordering::Relaxed);
        match idle.iter_mut().min_by_key(|(folded, _)| *folded) {
            Some((folded, cache)) if *folded + turns <= folds => {
                cache.clear();
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Vec<u8> {
        format!("cpu,host=h{number}").into_bytes()
    }

    fn fill(cache: &mut SeriesCache, numbers: std::ops::Range<u32>) -> bool {
        let entry = |number| (cache.fingerprint(&key(number)), SeriesId::from(number) + 1);
        let series: Vec<_> = numbers.map(entry).collect();
        cache.extend(series.into_iter())
    }

    fn found(cache: &SeriesCache, numbers: std::ops::Range<u32>) -> usize {
        let id = |number: u32| cache.get(cache.fingerprint(&key(number)));
        let right = |number: &u32| match id(*number) {
            0 => false,
            id => {
                assert_eq!(id, SeriesId::from(*number) + 1);
                true
            }
        };
        numbers.filter(right).count()
    }

    #[test]
    fn series_are_found_again_and_others_are_not() {
        let budget = Counter::new(usize::MAX);
        let mut cache = SeriesCache::new(7, &budget, true);
        assert!(fill(&mut cache, 0..50_000));
        assert!(fill(&mut cache, 0..50_000));
        assert_eq!(found(&cache, 0..50_000), 50_000);
        assert_eq!(found(&cache, 50_000..100_000), 0);
        let used = budget.used();
        assert!((21 * 50_000..43 * 50_000).contains(&used), "{used} bytes");
        drop(cache);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn without_room_some_are_left_out_and_room_comes_back() {
        let budget = Counter::new(1 << 18);
        let mut first = SeriesCache::new(1, &budget, true);
        assert!(fill(&mut first, 0..5_000));
        let mut second = SeriesCache::new(2, &budget, true);
        assert!(!fill(&mut second, 0..50_000));
        assert!(budget.used() <= 1 << 18);
        assert_eq!(found(&first, 0..5_000), 5_000);
        let before = found(&second, 0..50_000);
        first.clear();
        assert_eq!(found(&first, 0..5_000), 0);
        assert!(!first.is_complete());
        fill(&mut second, 0..50_000);
        assert!(found(&second, 0..50_000) > before);
    }

    #[test]
    fn a_cache_that_is_full_of_ended_series_makes_room_for_living_ones() {
        let mut cache = SeriesCache::new(1, &Counter::new(1 << 16), true);
        assert!(!fill(&mut cache, 0..10_000));
        for _ in 0..40 {
            if found(&cache, 10_000..11_000) < 1_000 {
                fill(&mut cache, 10_000..11_000);
                cache.renew_if_stale();
            }
        }
        assert_eq!((found(&cache, 0..10_000), found(&cache, 10_000..11_000)), (0, 1_000));
    }

    #[test]
    fn keys_with_the_same_parts_in_other_places_have_other_fingerprints() {
        let cache = SeriesCache::new(1, &Counter::new(0), true);
        let keys = ["m,a=x,b=y", "m,a=y,b=x", "m,a=x", "m,x=a", "a,m=x", "m,a=xb", "m,ax=b", "m"];
        let prints = keys.map(|key| cache.fingerprint(key.as_bytes()));
        assert!((1..prints.len()).all(|at| !prints[..at].contains(&prints[at])));
    }

    #[test]
    fn an_id_that_is_too_large_is_not_taken_in() {
        let mut cache = SeriesCache::new(1, &Counter::new(1 << 20), true);
        assert!(!cache.extend([(cache.fingerprint(b"cpu"), 1 << 32)].into_iter()));
        assert_eq!(cache.get(cache.fingerprint(b"cpu")), 0);
    }
}
