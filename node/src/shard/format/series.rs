//! The tables that map a series key to its id and back, and that list all keys in order.
//!
//! - `series` maps (hash, ordinal) to the id of a series that may have this hash.
//! - `ids` maps an id to the full key. Only comparing that key confirms a match, so an entry that an interrupted fold
//!   has left in `series` matches nothing.
//! - `keys` is sorted by series key, followed by the id. Keys that are too long for LMDB are truncated there.
//!
//! Invariants: a key keeps its id until a dense pass rewrites the shard. `ids`, `keys` and the next id change in one
//! transaction. Each table is written in its own order.

use std::{borrow::Cow, collections::VecDeque, ops::Bound};

use bytes::Bytes;
use heed::{MdbError, PutFlags, RoRange, RoTxn, RwTxn, types};
use quorate_protocol::hash::Slice;

use super::{
    checksum::{Sum, TableId},
    state,
};
use crate::{lmdb::Table, shard::store::handle::Tables};

/// The id of a series within a shard. Ids are assigned in the order of arrival, from 1.
pub(crate) type SeriesId = u64;

/// The maximum length of the order-preserving encoding of a key. With the id, it stays below LMDB's limit of 511 bytes.
const ORDERED_MAX: usize = 480;
/// The bytes that the hash of a series adds to a transaction.
pub(crate) const HASH_BYTES: usize = 64;
/// Ends an encoded key that was not truncated. It sorts before any continuation of a longer key, because a zero byte
/// within a key is followed by [`ZERO`].
const END: [u8; 2] = [0, 1];
const ZERO: u8 = 0xff;

/// The key of an entry in the table `series`.
pub(crate) fn series_key(hash: u64, ordinal: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&hash.to_be_bytes());
    key[8..].copy_from_slice(&ordinal.to_be_bytes());
    key
}

/// A series that is being looked up.
#[derive(Clone, Debug)]
pub(crate) struct Lookup<'a> {
    pub(crate) hash: u64,
    pub(crate) key: &'a [u8],
    /// The result, which is 0 until the series is found.
    pub(crate) id: SeriesId,
}

/// A series that gets an id.
#[derive(Clone, Debug)]
pub(crate) struct NewSeries {
    pub(crate) hash: u64,
    pub(crate) key: Bytes,
    pub(crate) id: SeriesId,
}

/// Finds the ids of series. This is fastest if the lookups ascend by hash.
pub(crate) fn find(
    txn: &RoTxn<'_>,
    [_, series, ids, ..]: &Tables,
    lookups: &mut [Lookup<'_>],
) -> heed::Result<()> {
    // First collect the ids with a matching hash. Then compare their keys in the order of ids, which reads the table in
    // order.
    let mut candidates: Vec<(SeriesId, usize)> = Vec::with_capacity(lookups.len());
    for (at, lookup) in lookups.iter().enumerate() {
        let mut ordinal = 0;
        while let Some(id) = series.get(txn, &series_key(lookup.hash, ordinal))? {
            candidates.extend(id.try_into().map(|id| (SeriesId::from_le_bytes(id), at)));
            ordinal += 1;
        }
    }
    candidates.sort_unstable();
    for (id, at) in candidates {
        let key = ids.get(txn, &id.to_be_bytes())?;
        if let (Some(key), Some(lookup)) = (key, lookups.get_mut(at))
            && key == lookup.key
        {
            lookup.id = id;
        }
    }
    Ok(())
}

/// Iterates over the entries of the table of hashes within a slice, optionally after an entry that was already seen.
/// Each entry has the id of a series that may have this hash.
pub(crate) fn of_slice<'txn>(
    txn: &'txn RoTxn<'_>,
    [_, series, ..]: &Tables,
    slice: Slice,
    behind: Option<[u8; 12]>,
) -> heed::Result<impl Iterator<Item = heed::Result<([u8; 12], SeriesId)>> + use<'txn>> {
    let (first, last) = (series_key(slice.first, 0), series_key(slice.last, u32::MAX));
    let from = match &behind {
        Some(behind) => Bound::Excluded(&behind[..]),
        None => Bound::Included(&first[..]),
    };
    let entries = series.range(txn, &(from, Bound::Included(&last[..])))?;
    let entry = |(key, id): (&[u8], &[u8])| {
        Some((key.try_into().ok()?, SeriesId::from_le_bytes(id.try_into().ok()?)))
    };
    Ok(entries.filter_map(move |found| found.map(entry).transpose()))
}

/// The key of a series.
pub(crate) fn key_of<'txn>(
    txn: &'txn RoTxn<'_>,
    [_, _, ids, ..]: &Tables,
    id: SeriesId,
) -> heed::Result<Option<&'txn [u8]>> {
    ids.get(txn, &id.to_be_bytes())
}

/// Confirms entries of `keys`. Series that follow each other by key mostly do so by id too, and then need no search.
#[derive(Default)]
pub(crate) struct Confirmer<'txn> {
    /// The id after the last confirmed one.
    next: SeriesId,
    /// The entries of `ids` from `next` on.
    following: Option<RoRange<'txn, types::Bytes, types::Bytes>>,
}

impl<'txn> Confirmer<'txn> {
    /// Fails unless `ids` has the same key for the id.
    pub(crate) fn confirm(
        &mut self,
        txn: &'txn RoTxn<'_>,
        tables @ [_, _, ids, ..]: &Tables,
        key: &[u8],
        id: SeriesId,
    ) -> heed::Result<()> {
        let (following, encoded) = (self.following.take(), id.to_be_bytes());
        let is_same = if std::mem::replace(&mut self.next, id.wrapping_add(1)) == id {
            let seek = || ids.range(txn, &(Bound::Included(&encoded[..]), Bound::Unbounded));
            let following = self.following.insert(following.map_or_else(seek, Ok)?);
            following.next().transpose()? == Some((&encoded[..], key))
        } else {
            key_of(txn, tables, id)? == Some(key)
        };
        if is_same { Ok(()) } else { Err(MdbError::Corrupted.into()) }
    }
}

/// Confirms an entry of `ids`: fails unless `keys` has the same id for the key.
pub(crate) fn confirm_by_key(
    txn: &RoTxn<'_>,
    [_, _, _, keys, ..]: &Tables,
    key: &[u8],
    id: SeriesId,
) -> heed::Result<()> {
    let (ordered, value) = ordered_entry(key, id);
    if keys.get(txn, &ordered)? == Some(value) { Ok(()) } else { Err(MdbError::Corrupted.into()) }
}

/// Confirms that [`find`] was right to miss a key: fails if `keys` has it.
pub(crate) fn confirm_absent(
    txn: &RoTxn<'_>,
    [_, _, _, keys, ..]: &Tables,
    key: &[u8],
) -> heed::Result<()> {
    let next = InOrder::new(txn, keys, Bound::Included(key))?.next()?;
    if next.is_some_and(|(next, _)| *next == *key) {
        Err(MdbError::Corrupted.into())
    } else {
        Ok(())
    }
}

/// The id of the next new series.
pub(crate) fn next_id(txn: &RoTxn<'_>, [.., states]: &Tables) -> heed::Result<SeriesId> {
    let stored = states.get(txn, state::NEXT_SERIES)?;
    Ok(stored.and_then(|id| id.try_into().ok()).map_or(1, SeriesId::from_le_bytes))
}

/// Adds the hashes of new series, which must ascend by hash. They must be committed no later than their keys.
pub(crate) fn insert_hashes(
    txn: &mut RwTxn<'_>,
    tables @ [_, series, ..]: &Tables,
    new: impl Iterator<Item = (u64, SeriesId)>,
) -> heed::Result<()> {
    let mut change = Sum::default();
    for (hash, id) in new {
        let mut ordinal = 0;
        while series.get(txn, &series_key(hash, ordinal))?.is_some() {
            ordinal += 1;
        }
        let (key, id) = (series_key(hash, ordinal), id.to_le_bytes());
        series.put(txn, &key, &id)?;
        change.add(TableId::Series, &key, &id);
    }
    change.record(txn, tables)
}

/// Adds the ids and keys of new series. They must ascend by both id and key, and their ids must be above all stored
/// ids.
pub(crate) fn insert_keys(
    txn: &mut RwTxn<'_>,
    tables: &Tables,
    new: &[NewSeries],
) -> heed::Result<()> {
    let [_, _, ids, keys, ..] = tables;
    let mut change = Sum::default();
    for new in new {
        ids.put_with_flags(txn, PutFlags::APPEND, &new.id.to_be_bytes(), &new.key)?;
        change.add(TableId::Ids, &new.id.to_be_bytes(), &new.key);
    }
    for new in new {
        let (ordered, value) = ordered_entry(&new.key, new.id);
        keys.put(txn, &ordered, value)?;
        change.add(TableId::Keys, &ordered, value);
    }
    change.record(txn, tables)?;
    new.last().map_or(Ok(()), |last| take_ids(txn, tables, last.id))
}

/// Reserves all ids up to `last`, so that no later series gets them.
pub(crate) fn take_ids(txn: &mut RwTxn<'_>, tables: &Tables, last: SeriesId) -> heed::Result<()> {
    let next = next_id(txn, tables)?.max(last.saturating_add(1));
    let [.., states] = tables;
    let mut change = Sum::default();
    if let Some(before) = states.get(txn, state::NEXT_SERIES)? {
        change.remove(TableId::State, state::NEXT_SERIES, before);
    }
    change.add(TableId::State, state::NEXT_SERIES, &next.to_le_bytes());
    states.put(txn, state::NEXT_SERIES, &next.to_le_bytes())?;
    change.record(txn, tables)
}

/// The key and the value of a series' entry in the table `keys`.
pub(crate) fn ordered_entry(key: &[u8], id: SeriesId) -> (Vec<u8>, &[u8]) {
    let (mut ordered, cut) = ordered(key);
    ordered.extend(id.to_be_bytes());
    (ordered, if cut { key } else { &[] })
}

/// The order-preserving encoding of a key, and whether it was truncated.
fn ordered(key: &[u8]) -> (Vec<u8>, bool) {
    let mut out = Vec::with_capacity(key.len() + END.len() + 8);
    for &byte in key {
        out.push(byte);
        if byte == 0 {
            out.push(ZERO);
        }
        if out.len() > ORDERED_MAX - END.len() {
            out.truncate(ORDERED_MAX);
            return (out, true);
        }
    }
    out.extend(END);
    (out, false)
}

/// Restores a key from its order-preserving encoding, or from the value if the encoding was truncated.
fn restore<'a>(ordered: &'a [u8], value: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    if !value.is_empty() {
        return Some(value.into());
    }
    let escaped = ordered.strip_suffix(&END)?;
    if !escaped.contains(&0) {
        return Some(escaped.into());
    }
    let mut key = Vec::with_capacity(escaped.len());
    let mut bytes = escaped.iter();
    while let Some(&byte) = bytes.next() {
        if byte == 0 && bytes.next() != Some(&ZERO) {
            return None;
        }
        key.push(byte);
    }
    Some(key.into())
}

/// Iterates over series in the order of their keys.
pub(crate) struct InOrder<'txn> {
    entries: RoRange<'txn, types::Bytes, types::Bytes>,
    /// The rest of the current group of keys, sorted. The keys of a group have the same truncated encoding.
    ready: VecDeque<(Cow<'txn, [u8]>, SeriesId)>,
    /// The first entry after that group.
    behind: Option<Entry<'txn>>,
    from: Bound<&'txn [u8]>,
}

struct Entry<'txn> {
    ordered: &'txn [u8],
    value: &'txn [u8],
    id: SeriesId,
}

impl<'txn> InOrder<'txn> {
    /// Starts at the first key within the bound.
    pub(crate) fn new(
        txn: &'txn RoTxn<'_>,
        keys: &Table,
        from: Bound<&'txn [u8]>,
    ) -> heed::Result<Self> {
        let first = match from {
            Bound::Included(key) | Bound::Excluded(key) => {
                let (mut form, cut) = ordered(key);
                if !cut {
                    form.truncate(form.len() - END.len());
                }
                form
            }
            // LMDB has no empty keys, and no encoded key sorts before this one.
            Bound::Unbounded => vec![0],
        };
        // LMDB does not accept an empty key.
        let first = if first.is_empty() { vec![0] } else { first };
        let range = (Bound::Included(first.as_slice()), Bound::Unbounded);
        let entries = keys.range(txn, &range)?;
        Ok(Self { entries, ready: VecDeque::new(), behind: None, from })
    }

    fn entry(&mut self) -> heed::Result<Option<Entry<'txn>>> {
        if let Some(entry) = self.behind.take() {
            return Ok(Some(entry));
        }
        let Some((key, value)) = self.entries.next().transpose()? else { return Ok(None) };
        let (ordered, id) = key.split_last_chunk().ok_or(MdbError::Corrupted)?;
        Ok(Some(Entry { ordered, value, id: SeriesId::from_be_bytes(*id) }))
    }

    /// The next key with its id.
    pub(crate) fn next(&mut self) -> heed::Result<Option<(Cow<'txn, [u8]>, SeriesId)>> {
        loop {
            if let Some((key, id)) = self.ready.pop_front() {
                let within = match self.from {
                    Bound::Included(from) => *key >= *from,
                    Bound::Excluded(from) => *key > *from,
                    Bound::Unbounded => true,
                };
                if within {
                    self.from = Bound::Unbounded;
                    return Ok(Some((key, id)));
                }
                continue;
            }
            let Some(first) = self.entry()? else {
                return Ok(None);
            };
            let group = first.ordered;
            let mut next = Some(first);
            while let Some(entry) = next {
                if entry.ordered != group {
                    self.behind = Some(entry);
                    break;
                }
                let key = restore(entry.ordered, entry.value).ok_or(MdbError::Corrupted)?;
                self.ready.push_back((key, entry.id));
                next = self.entry()?;
            }
            self.ready.make_contiguous().sort();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        lmdb::{EnvError, EnvLimits, Environment},
        shard::store::handle::NAMES,
    };

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let short =
            prop::collection::vec(prop_oneof![Just(0), Just(1), Just(255), Just(b'a')], 1..6);
        let long = (470_usize..490, prop::collection::vec(prop_oneof![Just(0), Just(b'b')], 0..4));
        prop_oneof![
            short,
            long.prop_map(|(len, tail)| [vec![b'a'; len], tail].concat()),
            (230_usize..250, 0_u8..3).prop_map(|(len, tail)| [vec![0; len], vec![tail]].concat()),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]
        #[test]
        fn keys_come_in_order_and_keep_their_ids(
            keys in prop::collection::btree_set(key(), 1..60), hashes in 1_u64..4, from in key(),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let limits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 30, readers: 8 };
            let env = Environment::open(dir.path(), limits, NAMES).unwrap();
            // There are few hashes, so that keys collide.
            let hash = |key: &[u8]| key.len() as u64 % hashes;
            // Every second key is added first, so that ids do not follow the order of keys.
            let (first, second): (Vec<_>, Vec<_>) =
                keys.into_iter().enumerate().partition(|(at, _)| at % 2 == 0);
            let ids: Vec<(Vec<u8>, u64)> =
                first.iter().chain(&second).map(|(_, key)| key.clone()).zip(1..).collect();
            let new: Vec<NewSeries> = ids
                .iter()
                .map(|(key, id)| NewSeries { hash: hash(key), key: key.clone().into(), id: *id })
                .collect();
            let (first, second) = new.split_at(first.len());
            for part in [first, second] {
                let mut by_hash: Vec<_> = part.iter().map(|new| (new.hash, new.id)).collect();
                by_hash.sort_unstable();
                env.write(|txn, tables| {
                    insert_hashes(txn, tables, by_hash.iter().copied())?;
                    insert_keys(txn, tables, part)
                }).unwrap();
            }
            // A crash between the two steps leaves a hash without a key.
            env.write(|txn, tables| {
                insert_hashes(txn, tables, [(0, ids.len() as u64 + 1)].into_iter())
            }).unwrap();
            for bound in [
                Bound::Unbounded, Bound::Included(&from[..]), Bound::Excluded(&from[..]),
                Bound::Excluded(&ids[0].0[..]), Bound::Included(&ids[0].0[..]),
            ] {
                let mut expected: Vec<_> = ids.clone();
                expected.retain(|(key, _)| match bound {
                    Bound::Unbounded => true,
                    Bound::Included(from) => key.as_slice() >= from,
                    Bound::Excluded(from) => key.as_slice() > from,
                });
                expected.sort();
                let found = env.read(|txn, [_, _, _, ordered, ..]| -> Result<_, EnvError> {
                    let mut all = Vec::new();
                    let mut cursor = InOrder::new(txn, ordered, bound).unwrap();
                    while let Some((key, id)) = cursor.next().unwrap() {
                        all.push((key.into_owned(), id));
                    }
                    Ok(all)
                }).unwrap();
                prop_assert_eq!(found, expected);
            }
            let mut lookups: Vec<Lookup<'_>> = ids
                .iter()
                .map(|(key, _)| Lookup { hash: hash(key), key, id: 0 })
                .chain([Lookup { hash: 0, key: b"lost", id: 0 }])
                .collect();
            env.read(|txn, tables| -> Result<_, EnvError> {
                find(txn, tables, &mut lookups).unwrap();
                assert_eq!(next_id(txn, tables).unwrap(), ids.len() as u64 + 1);
                for (key, id) in &ids {
                    assert_eq!(key_of(txn, tables, *id).unwrap(), Some(&key[..]));
                }
                Ok(())
            }).unwrap();
            let found: Vec<_> = lookups.iter().map(|lookup| lookup.id).collect();
            let expected: Vec<_> = ids.iter().map(|(_, id)| *id).chain([0]).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
