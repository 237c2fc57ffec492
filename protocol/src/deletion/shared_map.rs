//! An ordered map whose clones share most of their memory (copy-on-write). It holds the deletion
//! records and their indexes.
//!
//! Every metadata command clones the cluster map. With a plain `BTreeMap`, each new deletion would
//! therefore copy all earlier ones. This map is a list of reference-counted chunks, and a change
//! copies only the chunk that it touches.
//!
//! Invariants: no chunk is empty or longer than [`CHUNK_LEN`], and the keys ascend through all
//! chunks.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use super::{Reach, reach::DeletionExtent};

const CHUNK_LEN: usize = 128;

#[derive(Clone, Debug)]
pub(super) struct SharedMap<K, V> {
    chunks: Vec<Arc<SharedMapChunk<K, V>>>,
}

#[derive(Clone, Debug)]
struct SharedMapChunk<K, V> {
    items: Vec<(K, V)>,
    /// The cached time and version bounds of the items, computed by the first search that needs
    /// them.
    extent: OnceLock<DeletionExtent>,
}

impl<K, V> Deref for SharedMapChunk<K, V> {
    type Target = [(K, V)];

    fn deref(&self) -> &Self::Target {
        &self.items
    }
}

impl<K: Clone, V: Clone> SharedMapChunk<K, V> {
    fn of(items: Vec<(K, V)>) -> Arc<Self> {
        Arc::new(Self { items, extent: OnceLock::new() })
    }

    fn edit(chunk: &mut Arc<Self>) -> &mut Vec<(K, V)> {
        let own = Arc::make_mut(chunk);
        own.extent.take();
        &mut own.items
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self { chunks: Vec::new() }
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    pub(super) fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Finds where a key is, or would be inserted, as the index of a chunk and a position in that
    /// chunk. The key is given by `is_before`, which must be true for exactly the lower keys.
    fn position(&self, is_before: impl Fn(&K) -> bool) -> (usize, usize) {
        let is_passed =
            |chunk: &Arc<SharedMapChunk<K, V>>| chunk.last().is_some_and(|(key, _)| is_before(key));
        let chunk = self.chunks.partition_point(is_passed).min(self.chunks.len().saturating_sub(1));
        let items = self.chunks.get(chunk).map_or(&[][..], |items| &items[..]);
        (chunk, items.partition_point(|(key, _)| is_before(key)))
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &(K, V)> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// The items in ascending order, skipping the leading ones whose keys satisfy `is_before`.
    pub(super) fn from<F: Fn(&K) -> bool>(
        &self,
        is_before: F,
    ) -> impl Iterator<Item = &(K, V)> + use<'_, K, V, F> {
        let (chunk, mut at) = self.position(is_before);
        self.chunks[chunk..].iter().flat_map(move |items| &items[std::mem::take(&mut at)..])
    }

    /// The values whose keys lie from `first` to `last`, and whose times and versions are within
    /// the bounds of `reach`. Whole chunks can often be skipped, because a recurring cleanup job
    /// creates consecutive deletions with similar times and versions.
    pub(super) fn search(
        &self,
        first: K,
        last: K,
        reach: Reach,
        extent_of: fn(&V) -> DeletionExtent,
    ) -> impl Iterator<Item = &V> {
        let start = self.position(|key| *key < first);
        let end = self.position(|key| *key <= last);
        let chunks = self.chunks.iter().enumerate().take(end.0 + 1).skip(start.0);
        let near = chunks.filter(move |(_, chunk)| {
            let join = || {
                chunk
                    .iter()
                    .map(|(_, value)| extent_of(value))
                    .fold(DeletionExtent::NONE, DeletionExtent::join)
            };
            reach.meets(*chunk.extent.get_or_init(join))
        });
        let items = near.flat_map(move |(at, chunk)| {
            let from = if at == start.0 { start.1 } else { 0 };
            &chunk.items[from..if at == end.0 { end.1 } else { chunk.len() }]
        });
        items.map(|(_, value)| value).filter(move |value| reach.meets(extent_of(value)))
    }

    /// The value of the highest key up to this one.
    pub(super) fn last_up_to(&self, key: &K) -> Option<&V> {
        let item = match self.position(|known| known <= key) {
            (chunk, 0) => self.chunks.get(chunk.checked_sub(1)?)?.last(),
            (chunk, at) => self.chunks[chunk].get(at - 1),
        };
        item.map(|(_, value)| value)
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.from(|known| known < key)
            .next()
            .filter(|(known, _)| known == key)
            .map(|(_, value)| value)
    }

    /// Sets the value of a key.
    pub(super) fn insert(&mut self, key: K, value: V) {
        let (chunk, at) = self.position(|known| *known < key);
        let Some(items) = self.chunks.get_mut(chunk).map(SharedMapChunk::edit) else {
            return self.chunks.push(SharedMapChunk::of(vec![(key, value)]));
        };
        match items.get_mut(at).filter(|(known, _)| *known == key) {
            Some(known) => known.1 = value,
            None => items.insert(at, (key, value)),
        }
        if items.len() > CHUNK_LEN {
            let upper = items.split_off(CHUNK_LEN / 2);
            items.shrink_to_fit();
            self.chunks.insert(chunk + 1, SharedMapChunk::of(upper));
        }
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        self.get(key)?;
        let (chunk, at) = self.position(|known| known < key);
        let items = SharedMapChunk::edit(&mut self.chunks[chunk]);
        let (_, value) = items.remove(at);
        if items.is_empty() {
            self.chunks.remove(chunk);
        }
        Some(value)
    }

    /// The values whose keys the other map lacks. It does not look into the chunks that both maps
    /// share.
    pub(super) fn missing_in<'m>(&'m self, other: &'m Self) -> impl Iterator<Item = &'m V> {
        let mut theirs = other.chunks.iter().peekable();
        let own = self.chunks.iter().filter(move |chunk| {
            while theirs
                .next_if(|their_chunk| {
                    !Arc::ptr_eq(their_chunk, chunk) && their_chunk[0].0 < chunk[0].0
                })
                .is_some()
            {}
            theirs.next_if(|their_chunk| Arc::ptr_eq(their_chunk, chunk)).is_none()
        });
        own.flat_map(|chunk| chunk.iter())
            .filter(|(key, _)| other.get(key).is_none())
            .map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, cmp::Ordering, collections::BTreeMap};

    use super::*;

    #[test]
    fn it_agrees_with_a_plain_map_and_leaves_its_copies_alone() {
        let mut shared = SharedMap::default();
        let mut plain = BTreeMap::new();
        for step in 0..3_000_u64 {
            let old = shared.clone();
            let old_plain = plain.clone();
            let key = step * step % 1_009 + step % 2;
            if step % 3 == 0 || step > 2_000 {
                assert_eq!(shared.remove(&key), plain.remove(&key));
            } else {
                shared.insert(key, step);
                plain.insert(key, step);
            }

            assert!(old.iter().copied().eq(old_plain.clone()));
            assert!(
                shared
                    .from(|known| *known < key)
                    .map(|(_, value)| value)
                    .eq(plain.range(key..).map(|(_, value)| value))
            );

            let only = |one: &BTreeMap<u64, u64>, other: &BTreeMap<u64, u64>| {
                one.get(&key).filter(|_| !other.contains_key(&key)).copied()
            };
            assert!(shared.missing_in(&old).copied().eq(only(&plain, &old_plain)));
            assert!(old.missing_in(&shared).copied().eq(only(&old_plain, &plain)));

            assert_eq!(shared.len(), plain.len());
            assert_eq!(
                shared.last_up_to(&key),
                plain.range(..=key).next_back().map(|(_, value)| value)
            );
        }
    }

    thread_local! {
        static COMPARISONS: Cell<usize> = const { Cell::new(0) };
    }

    #[derive(Clone, PartialEq, Eq)]
    struct CountedKey(usize);

    impl Ord for CountedKey {
        fn cmp(&self, other: &Self) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountedKey {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    #[test]
    fn a_map_is_compared_with_its_copy_only_where_they_differ() {
        let len = 40 * CHUNK_LEN;
        let mut whole = SharedMap::default();
        for key in 0..len {
            whole.insert(CountedKey(key), key);
        }
        let mut copy = whole.clone();
        let removed = [0, 3 * CHUNK_LEN + 1];
        for key in removed {
            copy.remove(&CountedKey(key));
        }

        COMPARISONS.set(0);
        assert!(whole.missing_in(&copy).eq(&removed));
        assert_eq!(copy.missing_in(&whole).count(), 0);
        assert!(COMPARISONS.get() < 2 * len, "{} comparisons", COMPARISONS.get());
    }
}
