//! The table `keys`, which has the series in the order of their keys.
//!
//! An entry begins with an order-preserving encoding of the series key, and ends with the id. That
//! is its *whole entry*, even if a key that is too long for LMDB is truncated in it. In format 2, a
//! long key gets a *short entry* instead, with the shortest prefix that distinguishes it from the
//! previous key (suffix truncation). The value of a short entry is the checksum of the series key,
//! which is stored in `ids`.
//!
//! Invariant: a short entry sorts after the whole entry that the previous series would have, and no
//! entry lies between it and its own whole entry. So the order is the same as if all entries were
//! whole.

use std::{borrow::Cow, collections::VecDeque, ops::Bound};

use heed::{MdbError, RoTxn, RwTxn};

use super::{SeriesId, id_in};
use crate::{
    format::{
        checksum::{TableChecksum, TableId},
        packed::{FIRST_PLAIN, PREFIX, PackedEntries, is_page},
        tables::ShardTables,
    },
    lmdb::{Entries, Table, prefetch_after},
};

/// The maximum length of the order-preserving encoding of a key. With the id, it stays below LMDB's
/// limit of 511 bytes.
const ORDERED_MAX: usize = 480;
/// Ends an encoded key that was not truncated. It sorts before any continuation of a longer key,
/// because a zero byte within a key is followed by [`ZERO_ESCAPE`].
const KEY_END: [u8; 2] = [0, 1];
/// Follows each zero byte of a key, to tell it apart from `KEY_END`.
const ZERO_ESCAPE: u8 = 0xff;
/// A short entry has this many bytes more than it needs, so that it seldom has to be extended for a
/// later key.
const MARGIN_BYTES: usize = 8;
/// The minimum number of bytes that a short entry must save, because a reader pays for it with a
/// lookup in `ids`.
const MIN_SAVED_BYTES: usize = 64;

/// The key and the value of a series' whole entry.
pub(crate) fn ordered_entry(key: &[u8], id: SeriesId) -> (Vec<u8>, &[u8]) {
    let (mut ordered, cut) = ordered(key);
    ordered.extend(id.to_be_bytes());
    (ordered, if cut { key } else { &[] })
}

/// Adds the entry of a series that is in `ids`, and records that in `change`.
pub(super) fn insert(
    txn: &mut RwTxn<'_>,
    tables: &ShardTables,
    key: &[u8],
    id: SeriesId,
    is_format_2: bool,
    change: &mut TableChecksum,
) -> heed::Result<()> {
    let (whole, value) = ordered_entry(key, id);

    // The length of the prefix that the key has in common with the previous key.
    let mut common = key.len();
    if is_format_2 {
        let found = tables.keys.get_lower_than(txn, &whole)?;
        let before = found.map(|(key, value)| OrderedKeyEntry::parse(key, value)).transpose()?;
        common = before.as_ref().map_or(0, |before| common_bytes(before.ordered, key));

        // If the previous entry is short and a prefix of the new key, it must be extended to tell
        // the two apart.
        if let Some((before, (stored, value))) = before.zip(found)
            && before.abbreviates(key)
        {
            let other = before.key(txn, &tables.ids)?;
            common = common_bytes(&other, key);
            let longer = short_entry(&other, before.id, common).unwrap_or_else(|| {
                let (whole, value) = ordered_entry(&other, before.id);
                (whole, value.to_vec())
            });

            change.remove(TableId::Keys, stored, value);
            let stored = stored.to_vec();
            tables.keys.delete(txn, &stored)?;
            change.add(TableId::Keys, &longer.0, &longer.1);
            tables.keys.put(txn, &longer.0, &longer.1)?;
        }
    }

    let (stored, value) = short_entry(key, id, common).unwrap_or_else(|| (whole, value.to_vec()));
    change.add(TableId::Keys, &stored, &value);
    tables.keys.put(txn, &stored, &value)
}

fn common_bytes(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// The short entry of a key that has `common` bytes in common with its neighbour, if that is worth
/// it. The highest bytes of an id are zero, so the entry sorts before every longer one with the
/// same beginning.
fn short_entry(key: &[u8], id: SeriesId, common: usize) -> Option<(Vec<u8>, Vec<u8>)> {
    let len = common + 1 + MARGIN_BYTES;
    let start = key.get(..len).filter(|start| !start.contains(&0))?;
    let entry = || ([start, &id.to_be_bytes()].concat(), checksum(key).to_vec());
    (len + MIN_SAVED_BYTES <= key.len() && len + MARGIN_BYTES <= ORDERED_MAX).then(entry)
}

fn checksum(key: &[u8]) -> [u8; 4] {
    crc32fast::hash(key).to_le_bytes()
}

/// Whether the table has a page or a short entry. It can have them without a run of format 2, after
/// a crash or a deletion.
pub(crate) fn has_format_2(txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<bool> {
    for entry in tables.keys.iter(txn)? {
        let (key, value) = entry?;
        if is_page(key) || OrderedKeyEntry::parse(key, value)?.is_short() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether `keys` has the series. `key` must come from [`super::key_of`], which returns an owned
/// key only for a series in a packed page.
#[expect(clippy::ptr_arg, reason = "`Cow::Owned` tells that the key came from a checksummed page")]
pub(crate) fn is_in_order(
    txn: &RoTxn<'_>,
    tables: &ShardTables,
    key: &Cow<'_, [u8]>,
    id: SeriesId,
) -> heed::Result<bool> {
    // A series outside the pages has a whole entry, or a short entry directly before that place.
    if let Cow::Borrowed(key) = key {
        let (ordered, value) = ordered_entry(key, id);
        if let Some(stored) = tables.keys.get(txn, &ordered)? {
            prefetch_after(stored);
            return Ok(stored == value);
        }
        let before = tables
            .keys
            .get_lower_than(txn, &ordered)?
            .and_then(|(key, value)| OrderedKeyEntry::parse(key, value).ok());
        return Ok(before.is_some_and(|entry| entry.id == id && entry.is_short_for(key)));
    }
    // A search would take as long as all keys with the same truncated encoding, so the neighbours
    // are compared instead.
    let page = tables.keys.get_lower_than_or_equal_to(txn, &page_key(key, &id.to_be_bytes()))?;
    let first = page.and_then(|(key, _)| key.last_chunk()).map(|id| SeriesId::from_be_bytes(*id));
    let mut later = PackedEntries::new(txn, &tables.ids, Bound::Excluded(&id.to_be_bytes()))?;
    Ok(first.is_some_and(|first| first <= id) && later.peek()?.is_none_or(|next| *next.1 > **key))
}

/// The key in `keys` for the page that begins with this series.
pub(super) fn page_key(key: &[u8], id: &[u8]) -> Vec<u8> {
    [&PREFIX, &ordered(key).0[..], id].concat()
}

/// The order-preserving encoding of a key, and whether it was truncated.
fn ordered(key: &[u8]) -> (Vec<u8>, bool) {
    let mut out = Vec::with_capacity(key.len() + KEY_END.len() + 8);
    for &byte in key {
        out.push(byte);
        if byte == 0 {
            out.push(ZERO_ESCAPE);
        }
        if out.len() > ORDERED_MAX - KEY_END.len() {
            out.truncate(ORDERED_MAX);
            return (out, true);
        }
    }
    out.extend(KEY_END);
    (out, false)
}

/// Restores a key from its order-preserving encoding, or from the value if the encoding was
/// truncated.
fn restore<'a>(ordered: &'a [u8], value: &'a [u8]) -> Option<Cow<'a, [u8]>> {
    if !value.is_empty() {
        return Some(value.into());
    }
    let escaped = ordered.strip_suffix(&KEY_END)?;
    if !escaped.contains(&0) {
        return Some(escaped.into());
    }
    let mut key = Vec::with_capacity(escaped.len());
    let mut bytes = escaped.iter();
    while let Some(&byte) = bytes.next() {
        if byte == 0 && bytes.next() != Some(&ZERO_ESCAPE) {
            return None;
        }
        key.push(byte);
    }
    Some(key.into())
}

/// A series key with its id.
type KeyAndId<'txn> = (Cow<'txn, [u8]>, SeriesId);

/// Iterates over series in the order of their keys.
pub(crate) struct InOrder<'txn> {
    packed: PackedEntries<'txn>,
    plain: PlainInOrder<'txn>,
    /// The next series that is not in a packed page, once it was read.
    next: Option<Option<KeyAndId<'txn>>>,
}

impl<'txn> InOrder<'txn> {
    /// Starts at the first key within the bound.
    pub(crate) fn new(
        txn: &'txn RoTxn<'txn>,
        tables: &ShardTables,
        from: Bound<&'txn [u8]>,
    ) -> heed::Result<Self> {
        // Without its end mark, the encoded bound sorts before the entries of all keys from there
        // on.
        let start = match from {
            Bound::Included(key) | Bound::Excluded(key) => {
                let (mut form, cut) = ordered(key);
                if !cut {
                    form.truncate(form.len() - KEY_END.len());
                }
                form
            }
            Bound::Unbounded => Vec::new(),
        };
        let first_plain = start.as_slice().max(&FIRST_PLAIN);
        let entries = tables.keys.range(txn, &(Bound::Included(first_plain), Bound::Unbounded))?;
        // A short entry before the start may stand for a key after it.
        let before = tables
            .keys
            .get_lower_than(txn, first_plain)?
            .map(|(key, value)| OrderedKeyEntry::parse(key, value))
            .transpose()?;
        let ready = VecDeque::new();
        let behind = before.filter(OrderedKeyEntry::is_short);
        let plain = PlainInOrder {
            txn,
            ids: tables.ids.clone(),
            entries,
            ready,
            preceding_entry: behind,
            from,
        };

        // The packed series are read from `ids`, beginning with the last page before the start.
        let page =
            tables.keys.get_lower_than(txn, &[&PREFIX, &start[..]].concat())?.map(|(key, _)| key);
        let first = page.and_then(<[u8]>::last_chunk::<8>).map(|id| &id[..]);
        let mut packed =
            PackedEntries::new(txn, &tables.ids, first.map_or(Bound::Unbounded, Bound::Included))?;
        while packed.peek()?.is_some_and(|(_, key)| !is_within(key, from)) {
            packed.advance();
        }
        Ok(Self { packed, plain, next: None })
    }

    /// The next key with its id: the lower of the next packed series and the next plain one.
    pub(crate) fn next(&mut self) -> heed::Result<Option<KeyAndId<'txn>>> {
        let plain = self.next.take().map_or_else(|| self.plain.next(), Ok)?;
        let is_first = |(_, key): &(&[u8], &[u8])| {
            plain.as_ref().is_none_or(|(plain_key, _)| **key < **plain_key)
        };
        let packed = self.packed.peek()?.filter(is_first);
        let Some((id, key)) = packed else { return Ok(plain) };
        let series = (key.to_vec().into(), id_in(id)?);
        self.packed.advance();
        self.next = Some(plain);
        Ok(Some(series))
    }
}

fn is_within(key: &[u8], from: Bound<&[u8]>) -> bool {
    match from {
        Bound::Included(from) => key >= from,
        Bound::Excluded(from) => key > from,
        Bound::Unbounded => true,
    }
}

/// Iterates over the series that have entries of their own in `keys`.
struct PlainInOrder<'txn> {
    txn: &'txn RoTxn<'txn>,
    ids: Table,
    entries: Entries<'txn>,
    /// The rest of the current group of keys, sorted. The keys of a group have the same truncated
    /// encoding.
    ready: VecDeque<KeyAndId<'txn>>,
    /// The entry that comes before those of `entries`.
    preceding_entry: Option<OrderedKeyEntry<'txn>>,
    from: Bound<&'txn [u8]>,
}

/// An entry of `keys`, with its LMDB key split into the encoded series key and the id.
struct OrderedKeyEntry<'txn> {
    ordered: &'txn [u8],
    value: &'txn [u8],
    id: SeriesId,
}

impl<'txn> OrderedKeyEntry<'txn> {
    fn parse(key: &'txn [u8], value: &'txn [u8]) -> heed::Result<Self> {
        let (ordered, id) = key.split_last_chunk().ok_or(MdbError::Corrupted)?;
        Ok(Self { ordered, value, id: SeriesId::from_be_bytes(*id) })
    }

    /// Whether this is a short entry. No other kind of entry has a value of four bytes.
    const fn is_short(&self) -> bool {
        self.value.len() == 4
    }

    /// Whether this is a short entry that is a prefix of `key`.
    fn abbreviates(&self, key: &[u8]) -> bool {
        self.is_short() && key.starts_with(self.ordered)
    }

    fn is_short_for(&self, key: &[u8]) -> bool {
        self.abbreviates(key) && self.value == checksum(key)
    }

    /// The series key.
    fn key(&self, txn: &'txn RoTxn<'_>, ids: &Table) -> heed::Result<Cow<'txn, [u8]>> {
        let key = if self.is_short() {
            ids.get(txn, &self.id.to_be_bytes())?
                .filter(|key| self.is_short_for(key))
                .map(Cow::from)
        } else {
            restore(self.ordered, self.value)
        };
        Ok(key.ok_or(MdbError::Corrupted)?)
    }
}

impl<'txn> PlainInOrder<'txn> {
    fn entry(&mut self) -> heed::Result<Option<OrderedKeyEntry<'txn>>> {
        if let Some(entry) = self.preceding_entry.take() {
            return Ok(Some(entry));
        }
        self.entries
            .next()
            .transpose()?
            .inspect(|(key, _)| prefetch_after(key))
            .map(|(key, value)| OrderedKeyEntry::parse(key, value))
            .transpose()
    }

    fn next(&mut self) -> heed::Result<Option<KeyAndId<'txn>>> {
        loop {
            if let Some((key, id)) = self.ready.pop_front() {
                if is_within(&key, self.from) {
                    self.from = Bound::Unbounded;
                    return Ok(Some((key, id)));
                }
                continue;
            }
            let Some(first) = self.entry()? else {
                return Ok(None);
            };

            // Keys with the same truncated encoding are stored in the order of their ids, so read
            // them all and sort them.
            let group = first.ordered;
            let mut next = Some(first);
            while let Some(entry) = next {
                if entry.ordered != group {
                    self.preceding_entry = Some(entry);
                    break;
                }
                self.ready.push_back((entry.key(self.txn, &self.ids)?, entry.id));
                next = self.entry()?;
            }
            self.ready.make_contiguous().sort();
        }
    }
}
