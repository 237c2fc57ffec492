//! Identifies the series of a new run while its batches are decoded, without reading the shard's
//! file. All threads of a fold share one `SeriesIdResolver`.
//!
//! Each series gets a *name*: its id if the series cache has it, or else a temporary number, which
//! `assign_ids` later maps to an id. A *list* is the series of one measurement in one batch.
//!
//! Invariants: the key of a series is built only if it gets a temporary number, and only once. A
//! list that several batches repeat is looked up once. The memory of the run is counted here too,
//! because new series take much of it.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use quorate_memory::{MutexExt, ignore_poison};
use quorate_protocol::{
    batch::{DecodeError, EncodedSeries, SeriesTags},
    hash::series_hash,
};

use crate::{
    format::series::SeriesId,
    store::series_cache::{KeyFingerprint, SeriesCache},
};

/// Names from this value on are temporary numbers, not ids.
const FIRST_TEMPORARY: u64 = 1 << 63;
/// The memory of a series without an id, apart from its key and its tags.
const UNKNOWN_BYTES: usize = 256;
/// The memory of each entry that such a series adds to the tag index.
const POSTING_BYTES: usize = 24;
/// The memory of a list of series that is remembered, including a list of samples that it may start
/// for a field.
const LIST_BYTES: usize = 256;

/// The approximate memory that a new series takes until it is in the tables and in the index.
pub(crate) fn new_series_bytes(key: &[u8]) -> usize {
    let tags = key.iter().filter(|byte| **byte == b',').count();
    UNKNOWN_BYTES + key.len() / 2 * 3 + POSTING_BYTES * (tags + 1)
}

/// A map whose keys are ids or hashes, which need no strong hash function.
pub(crate) type NumberMap<K, V> = HashMap<K, V, BuildHasherDefault<HashMixer>>;

/// A fast multiplicative hasher, which only spreads a number over all bits.
#[derive(Default)]
pub(crate) struct HashMixer(u64);

impl Hasher for HashMixer {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64((*byte).into());
        }
    }

    fn write_u32(&mut self, number: u32) {
        self.write_u64(number.into());
    }

    fn write_u64(&mut self, number: u64) {
        let mixed = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ mixed >> 32;
    }
}

/// The ids or temporary numbers of a list of series.
pub(crate) type SeriesNumbers = Arc<[u64]>;

/// The id that a name stands for. `ids` has the id for each temporary number.
pub(crate) fn id_of(name: u64, ids: &[SeriesId]) -> SeriesId {
    name.checked_sub(FIRST_TEMPORARY).map_or(name, |number| ids[number as usize])
}

/// A series that is not in the cache.
pub(crate) struct UnknownSeries {
    pub(crate) hash: u64,
    pub(crate) key: Bytes,
    /// The hash under which the cache will store the series.
    pub(crate) fingerprint: KeyFingerprint,
}

/// The series without a cached id, in the order of their temporary numbers.
#[derive(Default)]
struct UncachedSeries {
    /// The temporary number of each series.
    numbers: NumberMap<KeyFingerprint, u64>,
    /// Each series, with the range of its key in `keys`.
    series: Vec<(KeyFingerprint, Range<usize>)>,
    /// The keys, concatenated.
    keys: Vec<u8>,
}

/// A list of series that has passed all checks.
enum CheckedSeriesList<'a> {
    /// An earlier batch had the same list.
    Known(SeriesNumbers),
    /// The list was decoded, and its series have no names yet.
    New { checksum: u32, bytes: &'a [u8], tags: SeriesTags<'a> },
}

/// Gives each series of one run its id or a temporary number. It borrows the bytes of the batches.
pub(crate) struct SeriesIdResolver<'a> {
    cache: &'a SeriesCache,
    /// The lists that were looked up, by the checksum of their bytes.
    lists: Mutex<NumberMap<u32, (&'a [u8], SeriesNumbers)>>,
    unknown: Mutex<UncachedSeries>,
    /// The bytes of memory that the run may take. The next field counts those that it has asked
    /// for.
    limit: usize,
    spent: AtomicUsize,
}

impl<'a> SeriesIdResolver<'a> {
    /// Begins a run that may take `limit` bytes of memory.
    pub(crate) fn new(cache: &'a SeriesCache, limit: u64) -> Self {
        Self {
            cache,
            lists: Mutex::default(),
            unknown: Mutex::default(),
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
            spent: AtomicUsize::new(0),
        }
    }

    /// Counts memory for the run. Returns whether it is still within its limit.
    pub(super) fn spend(&self, bytes: usize) -> bool {
        self.spent.fetch_add(bytes, Ordering::Relaxed) + bytes <= self.limit
    }

    pub(super) fn spent(&self) -> u64 {
        self.spent.load(Ordering::Relaxed) as u64
    }

    pub(super) fn left(&self) -> usize {
        self.limit.saturating_sub(self.spent.load(Ordering::Relaxed))
    }

    /// Names the series of each measurement of a batch. An invalid batch adds no series. Returns
    /// `None` if memory runs out. The series that were named until then get their ids with this
    /// run, and their rows are written with the next.
    pub(crate) fn lists(
        &self,
        lists: impl Iterator<Item = EncodedSeries<'a>>,
    ) -> Result<Option<Vec<SeriesNumbers>>, DecodeError> {
        let checked = lists.map(|list| self.check(list)).collect::<Result<Vec<_>, _>>()?;
        let name = |list| match list {
            CheckedSeriesList::Known(names) => Some(names),
            CheckedSeriesList::New { checksum, bytes, tags } => {
                let names = self.look_up(&tags)?;
                self.spend(LIST_BYTES);
                self.lists.locked().insert(checksum, (bytes, Arc::clone(&names)));
                Some(names)
            }
        };
        Ok(checked.into_iter().map(name).collect())
    }

    /// Validates a list, unless an identical one was already looked up.
    fn check(&self, list: EncodedSeries<'a>) -> Result<CheckedSeriesList<'a>, DecodeError> {
        let bytes = list.bytes();
        let checksum = crc32fast::hash(list.bytes());
        let known = self.lists.locked().get(&checksum).cloned();
        Ok(match known {
            Some((known, names)) if known == bytes => CheckedSeriesList::Known(names),
            _ => CheckedSeriesList::New { checksum, bytes, tags: list.decode()? },
        })
    }

    /// Names the series of a list. Returns `None` if memory runs out.
    fn look_up(&self, tags: &SeriesTags<'_>) -> Option<SeriesNumbers> {
        let prints = self.cache.fingerprints(tags);
        let mut names: Vec<u64> = prints.iter().map(|print| self.cache.get(*print)).collect();
        if names.contains(&0) {
            let mut unknown = self.unknown.locked();
            for (at, name) in names.iter_mut().enumerate().filter(|(_, name)| **name == 0) {
                if self.left() == 0 {
                    return None;
                }
                *name = self.number(&mut unknown, prints[at], |keys| tags.append_key(at, keys));
            }
        }
        Some(names.into())
    }

    /// The temporary number of a series.
    fn number(
        &self,
        UncachedSeries { numbers, series, keys }: &mut UncachedSeries,
        print: KeyFingerprint,
        append_key: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        *numbers.entry(print).or_insert_with(|| {
            let start = keys.len();
            append_key(keys);
            self.spend(new_series_bytes(&keys[start..]));
            series.push((print, start..keys.len()));
            FIRST_TEMPORARY + (series.len() - 1) as u64
        })
    }

    /// Names the series with this key.
    pub(crate) fn key(&self, key: &[u8]) -> u64 {
        let print = self.cache.fingerprint(key);
        match self.cache.get(print) {
            0 => self.number(&mut self.unknown.locked(), print, |keys| keys.extend_from_slice(key)),
            id => id,
        }
    }

    /// The series without an id, in the order of their temporary numbers.
    pub(crate) fn into_unknown(self) -> Vec<UnknownSeries> {
        let unknown = ignore_poison(self.unknown.into_inner());
        let keys = Bytes::from(unknown.keys);
        let series = |(print, range): (KeyFingerprint, Range<usize>)| {
            let key = keys.slice(range);
            UnknownSeries { hash: series_hash(&key), key, fingerprint: print }
        };
        unknown.series.into_iter().map(series).collect()
    }
}
