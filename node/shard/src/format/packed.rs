//! Reads and writes tables whose entries a dense pass has packed into compressed *pages*. Each page
//! is one LMDB entry. Entries that come later are *plain*: they are stored beside the pages as
//! ordinary LMDB entries.
//!
//! The *dense pass* is the final compaction of a shard. Within a page, each key omits the prefix
//! that it shares with the previous key (front coding).
//!
//! Invariants: the key of a page is [`PREFIX`] followed by the key of its first entry, so pages
//! ascend and sort before all plain entries. No key is both in a page and plain. The checksum of a
//! page covers its key. Readers see pages and plain entries as one table.

use std::{borrow::Cow, cell::RefCell, collections::VecDeque, ops::Bound, rc::Rc};

use heed::{MdbError, RoTxn};
use quorate_protocol::batch::codec::{Reader, put_bytes, put_varint};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::compressed;
use crate::lmdb::{Entries, Table, prefetch_after};

/// No plain key begins with these bytes.
pub(crate) const PREFIX: [u8; 8] = [0; 8];
/// No plain key is lower.
pub(crate) const FIRST_PLAIN: [u8; 8] = 1_u64.to_be_bytes();
/// The target size of a stored page, with its key. Two of them fill a page of LMDB.
const STORED_BYTES: usize = 2_000;
/// The maximum uncompressed size of the entries in a page, unless it has only one. Reading any of
/// them decompresses all.
const PAGE_BYTES: usize = 16 << 10;
const MAX_ENTRIES: usize = 1_024;
/// The limits that a reader enforces: those of LMDB's keys, and of a page with one series key.
const MAX_KEY: usize = 511;
const MAX_BYTES: usize = 128 << 10;
/// The number of decoded pages that each thread caches. A read alternates between the index and the
/// keys.
const CACHED_PAGES: usize = 4;

/// A key and its value.
pub(crate) type TableEntry<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// Whether a stored key is that of a page.
pub(crate) fn is_page(key: &[u8]) -> bool {
    key.starts_with(&PREFIX)
}

/// The entries of a page, of which there is at least one.
pub(crate) struct PackedPage {
    bytes: Vec<u8>,
    /// Where each key begins, where its value begins, and where that ends.
    entries: Vec<[u32; 3]>,
}

thread_local! {
    /// Pages are cached by the hash of their content, so none is ever outdated, and shards with the
    /// same series share them.
    static RECENT: RefCell<VecDeque<(u128, Rc<PackedPage>)>> = RefCell::default();
}

impl PackedPage {
    /// Reads a stored page.
    pub(crate) fn read(key: &[u8], value: &[u8]) -> heed::Result<Rc<Self>> {
        prefetch_after(value);
        let hash = xxh3_128_with_seed(value, xxh3_64(key));
        RECENT.with_borrow_mut(|recent| {
            let known = recent
                .iter()
                .position(|(page_hash, _)| *page_hash == hash)
                .and_then(|at| recent.remove(at));
            let page = match known {
                Some((_, page)) => page,
                None => Rc::new(Self::decode(key, value).ok_or(MdbError::Corrupted)?),
            };
            recent.truncate(CACHED_PAGES - 1);
            recent.push_front((hash, Rc::clone(&page)));
            Ok(page)
        })
    }

    /// Returns `None` if the page is damaged.
    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(value);
        (reader.u32().ok()? == checksum(key, reader.rest())).then_some(())?;
        Self::decode_content(key, reader.rest())
    }

    /// Decodes what follows the checksum.
    pub(crate) fn decode_content(key: &[u8], content: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(content);
        let len = usize::try_from(reader.varint().ok()?).ok().filter(|len| *len <= MAX_BYTES)?;

        let content = match reader.u8().ok()? {
            0 => reader.take(len).ok()?.to_vec(),
            1 => compressed::take(&mut reader, len)?,
            _ => return None,
        };
        reader.finish().ok()?;

        // Restore each key from its shared prefix and its own rest. `last` is the position of the
        // previous key in `page.bytes`.
        let mut page = Self { bytes: Vec::with_capacity(2 * len), entries: Vec::new() };
        let mut reader = Reader::new(&content);
        let mut last = 0..0;

        while reader.remaining() > 0 {
            let common = usize::try_from(reader.varint().ok()?)
                .ok()
                .filter(|common| *common <= last.len())?;
            let rest = reader.bytes().ok()?;
            let value = reader.bytes().ok()?;

            let start = page.bytes.len();
            page.bytes.extend_from_within(last.start..last.start + common);
            page.bytes.extend_from_slice(rest);
            let own = start..page.bytes.len();
            let ascends = page.bytes[last] < page.bytes[own.clone()];
            (ascends && own.len() <= MAX_KEY && page.entries.len() < MAX_ENTRIES).then_some(())?;

            page.bytes.extend_from_slice(value);
            page.entries.push([own.start, own.end, page.bytes.len()].map(|at| at as u32));
            last = own;
        }

        // The page must be stored under the key of its first entry.
        (page.get(0)?.0 == key.strip_prefix(&PREFIX)?).then_some(page)
    }

    fn key_and_value(&self, entry: [u32; 3]) -> (&[u8], &[u8]) {
        let [key, value, end] = entry.map(|at| at as usize);
        (&self.bytes[key..value], &self.bytes[value..end])
    }

    fn get(&self, at: usize) -> Option<(&[u8], &[u8])> {
        self.entries.get(at).map(|entry| self.key_and_value(*entry))
    }

    /// The keys and values, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.entries.iter().map(|entry| self.key_and_value(*entry))
    }

    /// The position of the first entry within a bound.
    fn position(&self, from: Bound<&[u8]>) -> usize {
        self.entries.partition_point(|entry| match from {
            Bound::Included(from) => self.key_and_value(*entry).0 < from,
            Bound::Excluded(from) => self.key_and_value(*entry).0 <= from,
            Bound::Unbounded => false,
        })
    }
}

fn checksum(key: &[u8], content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(content);
    hasher.finalize()
}

/// The stored page in which a key would be, if it does not sort before all pages.
fn page_of<'txn>(
    txn: &'txn RoTxn<'_>,
    table: &Table,
    key: &[u8],
) -> heed::Result<Option<(&'txn [u8], &'txn [u8])>> {
    table.get_lower_than_or_equal_to(txn, &[&PREFIX, key].concat())
}

/// The value of a key in the pages of a table.
pub(crate) fn get(txn: &RoTxn<'_>, table: &Table, key: &[u8]) -> heed::Result<Option<Vec<u8>>> {
    let Some((stored, value)) = page_of(txn, table, key)? else { return Ok(None) };
    let page = PackedPage::read(stored, value)?;
    let found = page.get(page.position(Bound::Included(key))).filter(|found| found.0 == key);
    Ok(found.map(|(_, value)| value.to_vec()))
}

/// Iterates over the entries in the pages of a table.
pub(crate) struct PackedEntries<'txn> {
    txn: &'txn RoTxn<'txn>,
    table: Table,
    /// The current page with its key, and the position of the next entry.
    at: Option<(&'txn [u8], Rc<PackedPage>, usize)>,
}

impl<'txn> PackedEntries<'txn> {
    pub(crate) fn new(
        txn: &'txn RoTxn<'txn>,
        table: &Table,
        from: Bound<&[u8]>,
    ) -> heed::Result<Self> {
        let mut found = table.first(txn)?.filter(|(key, _)| is_page(key));
        if let (Some(_), Bound::Included(key) | Bound::Excluded(key)) = (found, from) {
            found = page_of(txn, table, key)?.or(found);
        }
        let mut entries = Self { txn, table: table.clone(), at: None };
        if let Some((key, value)) = found {
            let page = PackedPage::read(key, value)?;
            let position = page.position(from);
            entries.at = Some((key, page, position));
        }
        Ok(entries)
    }

    /// Returns the next entry without advancing.
    pub(crate) fn peek(&mut self) -> heed::Result<Option<(&[u8], &[u8])>> {
        if let Some((key, page, at)) = &self.at
            && *at >= page.entries.len()
        {
            let next = self
                .table
                .get_greater_than(self.txn, key)?
                .filter(|&(next_key, _)| is_page(next_key));
            self.at = next
                .map(|(key, value)| PackedPage::read(key, value).map(|page| (key, page, 0)))
                .transpose()?;
        }
        Ok(self.at.as_ref().and_then(|(_, page, at)| page.get(*at)))
    }

    /// Advances past the entry that [`Self::peek`] has returned.
    pub(crate) fn advance(&mut self) {
        if let Some((.., at)) = &mut self.at {
            *at += 1;
        }
    }
}

/// Iterates over all entries of a table, ascending.
pub(crate) struct AllEntries<'txn> {
    packed: PackedEntries<'txn>,
    plain: Entries<'txn>,
    /// The next plain entry, once it was read.
    next: Option<Option<(&'txn [u8], &'txn [u8])>>,
    is_from_page: bool,
}

impl<'txn> AllEntries<'txn> {
    pub(crate) fn new(
        txn: &'txn RoTxn<'txn>,
        table: &Table,
        from: Bound<&[u8]>,
    ) -> heed::Result<Self> {
        let plain_from = match from {
            Bound::Included(key) | Bound::Excluded(key) if key >= &FIRST_PLAIN[..] => from,
            _ => Bound::Included(&FIRST_PLAIN[..]),
        };
        let plain = table.range(txn, &(plain_from, Bound::Unbounded))?;
        Ok(Self {
            packed: PackedEntries::new(txn, table, from)?,
            plain,
            next: None,
            is_from_page: false,
        })
    }

    /// Whether the last entry came from a page.
    pub(crate) const fn is_from_page(&self) -> bool {
        self.is_from_page
    }

    /// Returns the lower of the next plain entry and the next packed one.
    fn read(&mut self) -> heed::Result<Option<TableEntry<'txn>>> {
        let plain = self.next.take().map_or_else(|| self.plain.next().transpose(), Ok)?;
        let is_first = |(key, _): &(&[u8], &[u8])| plain.is_none_or(|(other, _)| *key < other);
        let packed = self.packed.peek()?.filter(is_first);
        self.is_from_page = packed.is_some();
        let Some((key, value)) = packed else {
            let plain = plain.inspect(|(key, _)| prefetch_after(key));
            return Ok(plain.map(|(key, value)| (key.into(), value.into())));
        };
        let entry = (key.to_vec().into(), value.to_vec().into());
        self.packed.advance();
        self.next = Some(plain);
        Ok(Some(entry))
    }
}

impl<'txn> Iterator for AllEntries<'txn> {
    type Item = heed::Result<TableEntry<'txn>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}

/// A page that is ready to be stored.
pub(crate) struct NewPage {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) entries: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Collects ascending entries into pages.
#[derive(Default)]
pub(crate) struct PagePacker {
    entries: Vec<(Vec<u8>, Vec<u8>)>,
    bytes: usize,
    /// The estimated number of entries that fill a page, from how well the last page compressed.
    estimated_page_entries: Option<usize>,
}

impl PagePacker {
    pub(crate) fn add(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.bytes += key.len() + value.len();
        self.entries.push((key, value));
    }

    /// The next page, once there are enough entries for it or no more will come.
    pub(crate) fn take(&mut self, is_over: bool) -> Option<NewPage> {
        let is_full = self.bytes >= PAGE_BYTES || self.entries.len() >= MAX_ENTRIES;
        let first = &self.entries.first().filter(|_| is_full || is_over)?.0;
        let key = [&PREFIX, &first[..]].concat();
        let mut sum = 0;
        let fitting = self
            .entries
            .iter()
            .take(self.estimated_page_entries.unwrap_or(MAX_ENTRIES))
            .take_while(|(key, value)| {
                sum += key.len() + value.len();
                sum <= PAGE_BYTES
            });
        let mut count = fitting.count().max(1);

        // The compressed size is known only after encoding, so retry with fewer entries until the
        // page fits. Each guess aims 5 % below the target.
        let value = loop {
            let value = encode(&key, &self.entries[..count]);
            let stored = key.len() + value.len();
            let guess = (count * (STORED_BYTES - STORED_BYTES / 20) / stored).clamp(1, MAX_ENTRIES);
            self.estimated_page_entries = Some(guess);
            if stored <= STORED_BYTES || count == 1 {
                break value;
            }
            count = guess;
        };
        let entries: Vec<_> = self.entries.drain(..count).collect();
        self.bytes -= entries.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        Some(NewPage { key, value, entries })
    }
}

/// Encodes the value of a page: a checksum, the length of the entries, a flag for compression, and
/// the front-coded entries.
fn encode(key: &[u8], entries: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    let mut content = Vec::new();
    let mut last = &[][..];
    for (key, value) in entries {
        let common = key.iter().zip(last).take_while(|(a, b)| a == b).count();
        put_varint(&mut content, common as u64);
        put_bytes(&mut content, &key[common..]);
        put_bytes(&mut content, value);
        last = key;
    }
    let mut out = vec![0; 4];
    let mut shorter = Vec::new();
    put_varint(&mut out, content.len() as u64);
    let is_compressed = compressed::put(&mut shorter, &content) && shorter.len() < content.len();
    out.push(is_compressed.into());
    out.extend(if is_compressed { shorter } else { content });
    let sum = checksum(key, &out[4..]);
    out[..4].copy_from_slice(&sum.to_le_bytes());
    out
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::lmdb::{EnvError, EnvLimits, Environment};

    fn pages(entries: impl Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Vec<NewPage> {
        let mut packer = PagePacker::default();
        let mut pages = Vec::new();
        for (key, value) in entries {
            packer.add(key, value);
            pages.extend(packer.take(false));
        }
        pages.extend(std::iter::from_fn(|| packer.take(true)));
        pages
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn packed_and_plain_entries_read_as_one_table(
            all in prop::collection::btree_map(
                prop::collection::vec(1..4_u8, 1..7),
                (prop::collection::vec(any::<u8>(), 0..400), prop::bool::weighted(0.8)),
                0..120,
            ),
            from in prop::collection::vec(0..4_u8, 1..4),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let limits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 30, readers: 8 };
            let env = Environment::open(dir.path(), limits, ["table"]).unwrap();
            let some = |is_packed| {
                all.iter()
                    .filter(move |(_, (_, packed))| *packed == is_packed)
                    .map(|(key, (value, _))| (key.clone(), value.clone()))
            };
            let pages = pages(some(true));
            env.write(|txn, [table]| {
                pages.iter().try_for_each(|page| table.put(txn, &page.key, &page.value))?;
                some(false).try_for_each(|(key, value)| table.put(txn, &key, &value))
            }).unwrap();
            let model: BTreeMap<_, _> = some(true).chain(some(false)).collect();
            env.read(|txn, [table]| {
                for from in [Bound::Unbounded, Bound::Included(&from[..]), Bound::Excluded(&from[..])] {
                    let found = AllEntries::new(txn, table, from).unwrap().map(Result::unwrap);
                    let expected = model.range::<[u8], _>((from, Bound::Unbounded));
                    assert!(found.eq(expected.map(|(key, value)| (key.into(), value.into()))));
                }
                for (key, (value, is_packed)) in &all {
                    assert_eq!(get(txn, table, key).unwrap().as_ref(), is_packed.then_some(value));
                }
                Ok::<_, EnvError>(())
            }).unwrap();
        }
    }

    #[test]
    fn every_flipped_bit_of_a_page_and_of_its_key_is_noticed() {
        let entry = |n: u64| (n.to_be_bytes().to_vec(), format!("cpu,host=web{n}").into_bytes());
        let NewPage { key, value, .. } = pages((1..40).map(entry)).remove(0);
        let whole = [&key[..], &value].concat();
        assert_eq!(PackedPage::decode(&key, &value).unwrap().iter().count(), 39);
        for bit in 0..8 * whole.len() {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                PackedPage::decode(&flipped[..key.len()], &flipped[key.len()..]).is_none(),
                "{bit}"
            );
        }
    }
}
