//! Searches and changes the tables of a transaction, and checks each page on the way.
//!
//! LMDB does not tell which pages a search has visited, and may crash on a damaged one. So a read
//! transaction of LMDB only keeps its commit's pages in place, and this file walks down their
//! B-trees. A write transaction has pages of its own, so LMDB works for it, once [`preread`] has
//! checked the committed pages that each call needs.
//!
//! Invariants: a read transaction uses a page only after it has matched its
//! [checksum](super::checksums). So a search finds exactly what was committed, or fails. A
//! [`Table`] never hands out heed's table, so no caller can bypass these checks.

mod preread;

use std::{
    cell::Cell,
    marker::PhantomData,
    ops::{Bound, Range, RangeBounds},
    ptr,
    rc::Rc,
    sync::Arc,
};

use heed::{Database, DatabaseStat, MdbError, PutFlags, RoRange, RoTxn, RwTxn, types::Bytes};

use self::preread::Reach;
use super::{
    checksums::{Extent, Mismatch, PageChecksums},
    faults::MapFaults,
    page::{self, MetaPage},
    prefetch::note_used,
};

/// The number of checked pages that a transaction remembers. It checks the others again.
const REMEMBERED_PAGES: usize = 127;

/// A table as heed has it.
pub(super) type RawTable = Database<'static, Bytes, Bytes>;

/// A key and its value.
type Entry<'txn> = (&'txn [u8], &'txn [u8]);

/// The pages of a memory map.
#[derive(Clone, Copy)]
pub(super) struct MappedPages<'a> {
    start: usize,
    bytes: usize,
    page_bytes: usize,
    map: PhantomData<&'a [u8]>,
}

impl<'a> MappedPages<'a> {
    /// # Safety
    /// The addresses must stay mapped for `'a`.
    pub(super) const unsafe fn new(addresses: Range<usize>, page_bytes: usize) -> Self {
        let bytes = addresses.end - addresses.start;
        Self { start: addresses.start, bytes, page_bytes, map: PhantomData }
    }

    /// The bytes from the start of a page on, if they lie within the map.
    pub(super) fn bytes(self, page: usize, length: usize) -> Option<&'a [u8]> {
        let offset = page.checked_mul(self.page_bytes)?;
        if offset.checked_add(length)? > self.bytes {
            return None;
        }
        // SAFETY: the bytes are mapped. Callers ask only for pages of a commit that is in use,
        // which LMDB does not change.
        let start = ptr::with_exposed_provenance(self.start + offset);
        Some(unsafe { std::slice::from_raw_parts(start, length) })
    }

    pub(super) fn page(self, page: usize) -> Option<&'a [u8]> {
        self.bytes(page, self.page_bytes)
    }

    pub(super) fn meta(self, page: usize) -> Option<MetaPage> {
        MetaPage::parse(self.page(page)?)
    }
}

/// What a transaction may do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TxnKind {
    Read,
    Write,
}

/// What the tables of one transaction share.
struct TxnPages {
    /// The address of the transaction, or 0 after its end.
    txn: Cell<usize>,
    kind: TxnKind,
    addresses: Range<usize>,
    page_bytes: usize,
    checksums: Arc<PageChecksums>,
    faults: Arc<MapFaults>,
    /// A direct-mapped cache of the numbers of pages that have matched their checksums.
    remembered: [Cell<usize>; REMEMBERED_PAGES],
    /// An extent that has not.
    damaged: Cell<Option<Extent>>,
    /// The last leaf whose neighbours were read, and how far.
    surrounded: Cell<Option<(usize, Reach)>>,
}

/// The checked access to the pages of one transaction. It must be dropped before the transaction
/// ends or moves, which keeps a table that outlives it from reading the map.
pub(super) struct CheckedPages(Rc<TxnPages>);

impl CheckedPages {
    pub(super) fn new(
        txn: &RoTxn<'_>,
        kind: TxnKind,
        pages: MappedPages<'_>,
        checksums: Arc<PageChecksums>,
        faults: Arc<MapFaults>,
    ) -> Self {
        Self(Rc::new(TxnPages {
            txn: Cell::new(ptr::from_ref(txn).addr()),
            kind,
            addresses: pages.start..pages.start + pages.bytes,
            page_bytes: pages.page_bytes,
            checksums,
            faults,
            remembered: [const { Cell::new(usize::MAX) }; REMEMBERED_PAGES],
            damaged: Cell::new(None),
            surrounded: Cell::new(None),
        }))
    }

    /// The tables, which have these roots in the commit at which the transaction has begun.
    pub(super) fn tables<const N: usize>(
        &self,
        tables: &[RawTable; N],
        roots: &[Option<Extent>],
    ) -> [Table; N] {
        std::array::from_fn(|at| Table {
            raw: tables[at],
            checked: Rc::clone(&self.0),
            root: roots[at],
        })
    }

    /// Fails if a table has met a damaged page, also if its caller has ignored the error.
    pub(super) fn finish(self) -> Result<(), Mismatch> {
        self.0.damaged.get().map_or(Ok(()), |extent| Err(extent.mismatch()))
    }
}

impl Drop for CheckedPages {
    fn drop(&mut self) {
        self.0.txn.set(0);
    }
}

/// A named LMDB database of raw keys and values, within one transaction. Its methods have the
/// meaning of heed's, and fail for any other transaction.
#[derive(Clone)]
pub struct Table {
    raw: RawTable,
    checked: Rc<TxnPages>,
    root: Option<Extent>,
}

impl Table {
    fn tree<'txn>(&self, txn: &'txn RoTxn<'_>) -> heed::Result<Tree<'txn>> {
        let checked = &self.checked;
        if checked.txn.get() != ptr::from_ref(txn).addr() {
            return Err(MdbError::BadTxn.into());
        }
        // SAFETY: this is the transaction of these pages, and the map stays while it runs.
        let pages = unsafe { MappedPages::new(checked.addresses.clone(), checked.page_bytes) };
        Ok(Tree { checked: Rc::clone(checked), pages, root: self.root })
    }

    fn is_writing(&self) -> bool {
        self.checked.kind == TxnKind::Write
    }

    /// Calls LMDB. The pages that the call needs must have been read.
    fn in_lmdb<T>(&self, call: impl FnOnce(&RawTable) -> heed::Result<T>) -> heed::Result<T> {
        self.checked.faults.without_zeros(|| call(&self.raw))
    }

    /// Stores a value under a key.
    pub fn put(&self, txn: &mut RwTxn<'_>, key: &[u8], value: &[u8]) -> heed::Result<()> {
        self.put_with_flags(txn, PutFlags::empty(), key, value)
    }

    /// As [`Self::put`], with LMDB's flags.
    pub fn put_with_flags(
        &self,
        txn: &mut RwTxn<'_>,
        flags: PutFlags,
        key: &[u8],
        value: &[u8],
    ) -> heed::Result<()> {
        self.tree(txn)?.preread_entry(key)?;
        self.in_lmdb(|raw| raw.put_with_flags(txn, flags, key, value))
    }

    /// Deletes the entry of a key. Returns whether there was one.
    pub fn delete(&self, txn: &mut RwTxn<'_>, key: &[u8]) -> heed::Result<bool> {
        self.tree(txn)?.preread_entry(key)?;
        self.tree(txn)?.preread_around(&|other| other <= key, Reach::Rebalance)?;
        self.in_lmdb(|raw| raw.delete(txn, key))
    }

    /// Deletes all entries.
    pub fn clear(&self, txn: &mut RwTxn<'_>) -> heed::Result<()> {
        self.tree(txn)?.preread_all()?;
        self.in_lmdb(|raw| raw.clear(txn))
    }

    /// The numbers of pages and entries. They come from the page that names the tables, which each
    /// transaction checks when it begins.
    pub fn stat(&self, txn: &RoTxn<'_>) -> heed::Result<DatabaseStat> {
        self.in_lmdb(|raw| raw.stat(txn))
    }

    /// The number of entries.
    pub fn len(&self, txn: &RoTxn<'_>) -> heed::Result<u64> {
        Ok(self.stat(txn)?.entries as u64)
    }

    /// Whether the table has no entries.
    pub fn is_empty(&self, txn: &RoTxn<'_>) -> heed::Result<bool> {
        Ok(self.len(txn)? == 0)
    }

    /// The value of a key.
    pub fn get<'txn>(&self, txn: &'txn RoTxn<'_>, key: &[u8]) -> heed::Result<Option<&'txn [u8]>> {
        let tree = self.tree(txn)?;
        if self.is_writing() {
            tree.preread_entry(key)?;
            return self.in_lmdb(|raw| raw.get(txn, key));
        }
        tree.get(key)
    }

    /// The first entry.
    pub fn first<'txn>(&self, txn: &'txn RoTxn<'_>) -> heed::Result<Option<Entry<'txn>>> {
        self.iter(txn)?.next().transpose()
    }

    /// The last entry.
    pub fn last<'txn>(&self, txn: &'txn RoTxn<'_>) -> heed::Result<Option<Entry<'txn>>> {
        self.last_of(txn, &|_| true, |raw| raw.last(txn))
    }

    /// The first entry after a key.
    pub fn get_greater_than<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        key: &[u8],
    ) -> heed::Result<Option<Entry<'txn>>> {
        self.range(txn, &(Bound::Excluded(key), Bound::Unbounded))?.next().transpose()
    }

    /// The entry of a key, or else the first one after it.
    pub fn get_greater_than_or_equal_to<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        key: &[u8],
    ) -> heed::Result<Option<Entry<'txn>>> {
        self.range(txn, &(Bound::Included(key), Bound::Unbounded))?.next().transpose()
    }

    /// The last entry before a key.
    pub fn get_lower_than<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        key: &[u8],
    ) -> heed::Result<Option<Entry<'txn>>> {
        self.last_of(txn, &|other| other < key, |raw| raw.get_lower_than(txn, key))
    }

    /// The entry of a key, or else the last one before it.
    pub fn get_lower_than_or_equal_to<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        key: &[u8],
    ) -> heed::Result<Option<Entry<'txn>>> {
        self.last_of(txn, &|other| other <= key, |raw| raw.get_lower_than_or_equal_to(txn, key))
    }

    /// The last entry for whose key `is_before` holds. `search` lets LMDB find the same entry.
    fn last_of<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        is_before: &impl Fn(&[u8]) -> bool,
        search: impl FnOnce(&RawTable) -> heed::Result<Option<Entry<'txn>>>,
    ) -> heed::Result<Option<Entry<'txn>>> {
        let tree = self.tree(txn)?;
        if self.is_writing() {
            tree.preread_around(is_before, Reach::Step)?;
            return self.in_lmdb(search);
        }
        tree.last_of(is_before)
    }

    /// All entries, ascending.
    pub fn iter<'txn>(&self, txn: &'txn RoTxn<'_>) -> heed::Result<Entries<'txn>> {
        self.range(txn, &(Bound::Unbounded, Bound::Unbounded))
    }

    /// The entries within a range of keys, ascending.
    pub fn range<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        range: &(Bound<&[u8]>, Bound<&[u8]>),
    ) -> heed::Result<Entries<'txn>> {
        let tree = self.tree(txn)?;
        let (start, end) = *range;
        if self.is_writing() {
            let reached = match start {
                Bound::Included(from) | Bound::Excluded(from) => from.to_vec(),
                Bound::Unbounded => Vec::new(),
            };
            let entries = self.in_lmdb(|raw| raw.range(txn, range))?;
            return Ok(Entries(Cursor::Raw { tree, entries, reached }));
        }

        let mut place = tree.seek(&|other| match start {
            Bound::Included(from) | Bound::Excluded(from) => other <= from,
            Bound::Unbounded => false,
        })?;

        // The search has passed the entry at the start of the range, which an inclusive one needs.
        if let Some(place) = &mut place
            && let Bound::Included(from) = start
            && place.follows(from)
        {
            place.at -= 1;
        }

        let end = end.map(<[u8]>::to_vec);
        Ok(Entries(Cursor::Checked { tree, place, end }))
    }
}

/// The B-tree of a table, in the commit at which a transaction has begun.
struct Tree<'txn> {
    checked: Rc<TxnPages>,
    pages: MappedPages<'txn>,
    root: Option<Extent>,
}

/// A place in a page of a tree, before the entry `at`.
#[derive(Clone, Copy)]
struct Place<'txn> {
    extent: Extent,
    bytes: &'txn [u8],
    at: usize,
    /// The keys that separate this page from the previous one and from the next one of its height.
    lower: Option<&'txn [u8]>,
    upper: Option<&'txn [u8]>,
}

impl Place<'_> {
    /// Whether the previous entry of the leaf has this key.
    fn follows(&self, key: &[u8]) -> bool {
        self.at > 0 && page::key(self.bytes, self.at - 1) == Some(key)
    }
}

impl<'txn> Tree<'txn> {
    /// Records damage in an extent, and returns the error for it.
    fn damaged(&self, extent: Extent) -> heed::Error {
        self.checked.damaged.set(Some(extent));
        MdbError::Corrupted.into()
    }

    /// The bytes of an extent, once they have matched their checksum.
    fn read(&self, extent: Extent) -> heed::Result<&'txn [u8]> {
        let bytes = extent.bytes(self.pages).ok_or_else(|| self.damaged(extent))?;
        let remembered = &self.checked.remembered[extent.page() % REMEMBERED_PAGES];
        if remembered.get() != extent.page() {
            if !self.checked.checksums.matches(extent, bytes) {
                return Err(self.damaged(extent));
            }
            remembered.set(extent.page());
            note_used(bytes);
        }
        Ok(bytes)
    }

    /// The value of a key.
    fn get(&self, key: &[u8]) -> heed::Result<Option<&'txn [u8]>> {
        let place = self.seek(&|other| other <= key)?.filter(|place| place.follows(key));
        let Some(place) = place else { return Ok(None) };
        Ok(Some(self.entry(&place, place.at - 1)?.1))
    }

    /// Finds the place after the keys for which `is_before` holds, unless the table is empty.
    fn seek(&self, is_before: &impl Fn(&[u8]) -> bool) -> heed::Result<Option<Place<'txn>>> {
        self.descend(1, is_before)
    }

    /// As [`Self::seek`], but stops at the page of this height.
    fn descend(
        &self,
        height: usize,
        is_before: &impl Fn(&[u8]) -> bool,
    ) -> heed::Result<Option<Place<'txn>>> {
        let Some(mut extent) = self.root else { return Ok(None) };
        let mut lower = None;
        let mut upper = None;

        loop {
            let bytes = self.read(extent)?;
            let is_leaf = extent.height() == 1;
            // The first child of a branch has no key.
            let at = page::partition_point(bytes, usize::from(!is_leaf), is_before);
            let at = at.ok_or_else(|| self.damaged(extent))?;
            if extent.height() == height {
                return Ok(Some(Place { extent, bytes, at, lower, upper }));
            }

            let node = page::node(bytes, at - 1, false).ok_or_else(|| self.damaged(extent))?;
            if at > 1 {
                lower = Some(node.key);
            }
            upper = page::key(bytes, at).or(upper);
            extent = extent.child(&node).ok_or_else(|| self.damaged(extent))?;
        }
    }

    /// An entry of the leaf of a place.
    fn entry(&self, place: &Place<'txn>, at: usize) -> heed::Result<Entry<'txn>> {
        let damaged = || self.damaged(place.extent);
        let node = page::node(place.bytes, at, true).ok_or_else(damaged)?;
        if node.flags != page::LARGE {
            return Ok((node.key, node.data));
        }

        let bytes = if let Some(value) = place.extent.child(&node) {
            self.read(value)?
        } else {
            let page = page::word(node.data, 0).ok_or_else(damaged)?;
            self.pages.bytes(page, page::PAGE_HEADER_BYTES + node.size).ok_or_else(damaged)?
        };
        Ok((node.key, &bytes[page::PAGE_HEADER_BYTES..]))
    }

    /// The last entry for whose key `is_before` holds.
    fn last_of(&self, is_before: &impl Fn(&[u8]) -> bool) -> heed::Result<Option<Entry<'txn>>> {
        let mut place = self.seek(is_before)?;
        if let Some(Place { at: 0, lower: Some(lower), .. }) = place {
            place = self.seek(&|other| other < lower)?;
        }
        let place = place.filter(|place| place.at > 0);
        place.map(|place| self.entry(&place, place.at - 1)).transpose()
    }

    /// The entry at a place, which then moves on.
    fn next(&self, place: &mut Option<Place<'txn>>) -> heed::Result<Option<Entry<'txn>>> {
        let Some(mut current) = place.take() else { return Ok(None) };
        if Some(current.at) == page::node_count(current.bytes) {
            let Some(upper) = current.upper else { return Ok(None) };
            let Some(next_leaf) = self.seek(&|other| other <= upper)? else { return Ok(None) };
            current = Place { at: 0, ..next_leaf };
        }

        let entry = self.entry(&current, current.at)?;
        current.at += 1;
        *place = Some(current);
        Ok(Some(entry))
    }
}

/// Iterates over entries of a [`Table`].
pub struct Entries<'txn>(Cursor<'txn>);

enum Cursor<'txn> {
    /// LMDB's cursor, and the key from which it moves on.
    Raw {
        tree: Tree<'txn>,
        entries: RoRange<'txn, Bytes, Bytes>,
        reached: Vec<u8>,
    },
    Checked {
        tree: Tree<'txn>,
        place: Option<Place<'txn>>,
        end: Bound<Vec<u8>>,
    },
}

impl<'txn> Iterator for Entries<'txn> {
    type Item = heed::Result<Entry<'txn>>;

    fn next(&mut self) -> Option<Self::Item> {
        match &mut self.0 {
            Cursor::Raw { tree, entries, reached } => {
                let preread = tree.preread_around(&|other| other <= &reached[..], Reach::Step);
                let mut step = || tree.checked.faults.without_zeros(|| entries.next().transpose());
                let entry = preread.and_then(|()| step());
                if let Ok(Some((key, _))) = &entry {
                    (*key).clone_into(reached);
                }
                entry.transpose()
            }
            Cursor::Checked { tree, place, end } => {
                let wanted = (Bound::Unbounded, end.as_ref().map(Vec::as_slice));
                let is_wanted = |entry: &Entry<'_>| RangeBounds::<[u8]>::contains(&wanted, entry.0);
                tree.next(place).map(|entry| entry.filter(is_wanted)).transpose()
            }
        }
    }
}

#[cfg(test)]
mod tests;
