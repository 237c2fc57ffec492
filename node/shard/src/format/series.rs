//! The tables that map a series key to its id and back, and that list all keys in order.
//!
//! - `series` maps (hash, ordinal) to the id of a series that may have this hash.
//! - `ids` maps an id to the full key. Only comparing that key confirms a match, so an entry that
//!   an interrupted fold has left in `series` matches nothing.
//! - `keys` has the series in the [`order`] of their keys.
//!
//! In format 2, a dense pass stores each key once: in the [`packed`] pages of `ids`, which are also
//! in the order of the keys. `keys` then has one entry for each page.
//!
//! Invariants: a key keeps its id until a dense pass rewrites the shard. `ids`, `keys` and the next
//! id change in one transaction. Each table is written in its own order.

mod order;

use std::{borrow::Cow, ops::Bound};

use bytes::Bytes;
use heed::{MdbError, PutFlags, RoTxn, RwTxn};
use quorate_protocol::hash::Slice;

pub(crate) use self::order::{InOrder, has_format_2, is_in_order, ordered_entry};
use super::{
    checksum::{TableChecksum, TableId},
    packed::{self, AllEntries, FIRST_PLAIN, PagePacker},
    state,
    tables::ShardTables,
};
use crate::lmdb::prefetch_after;

/// The id of a series within a shard. Ids are assigned in the order of arrival, from 1.
pub(crate) type SeriesId = u64;

/// The bytes that the hash of a series adds to a transaction.
pub(crate) const HASH_BYTES: usize = 64;

/// The key of an entry in the table `series`. `ordinal` counts the entries with the same hash from
/// 0.
pub(crate) fn series_key(hash: u64, ordinal: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&hash.to_be_bytes());
    key[8..].copy_from_slice(&ordinal.to_be_bytes());
    key
}

/// A series that is being looked up.
#[derive(Clone, Debug)]
pub(crate) struct SeriesLookup<'a> {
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
    tables: &ShardTables,
    lookups: &mut [SeriesLookup<'_>],
) -> heed::Result<()> {
    // First collect the ids with a matching hash. Then compare their keys in the order of ids,
    // which reads the table in order.
    let mut candidates: Vec<(SeriesId, usize)> = Vec::with_capacity(lookups.len());
    for (at, lookup) in lookups.iter().enumerate() {
        let mut ordinal = 0;
        while let Some(id) = tables.series.get(txn, &series_key(lookup.hash, ordinal))? {
            candidates.extend(id.try_into().map(|id| (SeriesId::from_le_bytes(id), at)));
            ordinal += 1;
        }
    }
    candidates.sort_unstable();
    for (id, at) in candidates {
        let key = key_of(txn, tables, id)?;
        if let (Some(key), Some(lookup)) = (key, lookups.get_mut(at))
            && *key == *lookup.key
        {
            lookup.id = id;
        }
    }
    Ok(())
}

/// Iterates over the entries of the table of hashes within a slice, optionally after an entry that
/// was already seen. Each entry has the id of a series that may have this hash.
pub(crate) fn of_slice<'txn>(
    txn: &'txn RoTxn<'_>,
    tables: &ShardTables,
    slice: Slice,
    behind: Option<[u8; 12]>,
) -> heed::Result<impl Iterator<Item = heed::Result<([u8; 12], SeriesId)>> + use<'txn>> {
    let first = series_key(slice.first, 0);
    let last = series_key(slice.last, u32::MAX);
    let from = match &behind {
        Some(behind) => Bound::Excluded(&behind[..]),
        None => Bound::Included(&first[..]),
    };
    let entries = tables.series.range(txn, &(from, Bound::Included(&last[..])))?;
    let entry = |(key, id): (&[u8], &[u8])| {
        Some((key.try_into().ok()?, SeriesId::from_le_bytes(id.try_into().ok()?)))
    };
    Ok(entries.filter_map(move |found| found.map(entry).transpose()))
}

/// The key of a series.
pub(crate) fn key_of<'txn>(
    txn: &'txn RoTxn<'_>,
    tables: &ShardTables,
    id: SeriesId,
) -> heed::Result<Option<Cow<'txn, [u8]>>> {
    match tables.ids.get(txn, &id.to_be_bytes())? {
        Some(key) => {
            prefetch_after(key);
            Ok(Some(key.into()))
        }
        None => Ok(packed::get(txn, &tables.ids, &id.to_be_bytes())?.map(Cow::Owned)),
    }
}

/// Iterates over the series after an id, in the order of their ids.
pub(crate) fn after<'txn>(
    txn: &'txn RoTxn<'txn>,
    tables: &ShardTables,
    id: SeriesId,
) -> heed::Result<impl Iterator<Item = heed::Result<(SeriesId, Cow<'txn, [u8]>)>> + use<'txn>> {
    let entries = AllEntries::new(txn, &tables.ids, Bound::Excluded(&id.to_be_bytes()))?;
    Ok(entries.map(|entry| entry.and_then(|(id, key)| Ok((id_in(&id)?, key)))))
}

fn id_in(bytes: &[u8]) -> heed::Result<SeriesId> {
    Ok(SeriesId::from_be_bytes(bytes.try_into().map_err(|_| MdbError::Corrupted)?))
}

/// The number of series.
pub(crate) fn count(txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<u64> {
    // A page counts as one entry of `ids`. The last page's entry in `keys` has the number of
    // further series in all pages.
    let last_page = tables.keys.get_lower_than(txn, &FIRST_PLAIN)?;
    let further = last_page.and_then(|(_, value)| value.try_into().ok()).map(u64::from_le_bytes);
    Ok(tables.ids.len(txn)?.saturating_add(further.unwrap_or(0)))
}

/// The id of the next new series.
pub(crate) fn next_id(txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<SeriesId> {
    let stored = tables.state.get(txn, state::NEXT_SERIES)?;
    Ok(stored.and_then(|id| id.try_into().ok()).map_or(1, SeriesId::from_le_bytes))
}

/// Adds the hashes of new series, which must ascend by hash. They must be committed no later than
/// their keys.
pub(crate) fn insert_hashes(
    txn: &mut RwTxn<'_>,
    tables: &ShardTables,
    new: impl Iterator<Item = (u64, SeriesId)>,
) -> heed::Result<()> {
    let mut change = TableChecksum::default();
    for (hash, id) in new {
        let mut ordinal = 0;
        while tables.series.get(txn, &series_key(hash, ordinal))?.is_some() {
            ordinal += 1;
        }
        let key = series_key(hash, ordinal);
        let id = id.to_le_bytes();
        tables.series.put(txn, &key, &id)?;
        change.add(TableId::Series, &key, &id);
    }
    change.record(txn, tables)
}

/// Adds the ids and keys of new series. They must ascend by both id and key, and their ids must be
/// above all stored ids.
pub(crate) fn insert_keys(
    txn: &mut RwTxn<'_>,
    tables: &ShardTables,
    new: &[NewSeries],
    is_format_2: bool,
) -> heed::Result<()> {
    let mut change = TableChecksum::default();
    for new in new {
        tables.ids.put_with_flags(txn, PutFlags::APPEND, &new.id.to_be_bytes(), &new.key)?;
        change.add(TableId::Ids, &new.id.to_be_bytes(), &new.key);
    }
    for new in new {
        order::insert(txn, tables, &new.key, new.id, is_format_2, &mut change)?;
    }
    change.record(txn, tables)?;
    new.last().map_or(Ok(()), |last| take_ids(txn, tables, last.id))
}

/// Reserves all ids up to `last`, so that no later series gets them.
pub(crate) fn take_ids(
    txn: &mut RwTxn<'_>,
    tables: &ShardTables,
    last: SeriesId,
) -> heed::Result<()> {
    let next = next_id(txn, tables)?.max(last.saturating_add(1));
    let mut change = TableChecksum::default();
    if let Some(before) = tables.state.get(txn, state::NEXT_SERIES)? {
        change.remove(TableId::State, state::NEXT_SERIES, before);
    }
    change.add(TableId::State, state::NEXT_SERIES, &next.to_le_bytes());
    tables.state.put(txn, state::NEXT_SERIES, &next.to_le_bytes())?;
    change.record(txn, tables)
}

/// A key and a value for a table.
pub(crate) type NewEntry = (TableId, Vec<u8>, Vec<u8>);

/// Makes the entries of `ids` and `keys` for series that ascend by both id and key, in format 2.
#[derive(Default)]
pub(crate) struct KeyPacker {
    packer: PagePacker,
    /// The number of series in the pages so far, not counting the first series of each page.
    /// [`count`] adds it to the number of entries in `ids`.
    extra_series_in_pages: u64,
}

impl KeyPacker {
    pub(crate) fn add(&mut self, id: SeriesId, key: &[u8]) {
        self.packer.add(id.to_be_bytes().to_vec(), key.to_vec());
    }

    /// The two entries for the next page, as [`PagePacker::take`] makes it.
    pub(crate) fn take(&mut self, is_over: bool) -> Option<[NewEntry; 2]> {
        let page = self.packer.take(is_over)?;
        let (id, key) = page.entries.first()?;
        self.extra_series_in_pages += page.entries.len() as u64 - 1;
        let in_order = (
            TableId::Keys,
            order::page_key(key, id),
            self.extra_series_in_pages.to_le_bytes().to_vec(),
        );
        Some([in_order, (TableId::Ids, page.key, page.value)])
    }
}

#[cfg(test)]
mod tests;
