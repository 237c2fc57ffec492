//! Searches the tables of a read transaction, and checks each page on the way.
//!
//! LMDB does not tell which pages a search has visited, and may crash on a damaged one. So a read
//! transaction of LMDB only keeps its commit's pages in place, and this file walks down their
//! B-trees. A write transaction has pages of its own, so LMDB searches for it.
//!
//! Invariant: a read transaction uses a page only after it has matched its
//! [checksum](super::checksums). So a search finds exactly what was committed, or fails.

use std::{
    cell::Cell,
    marker::PhantomData,
    ops::{Bound, Deref, Range, RangeBounds},
    ptr,
    rc::Rc,
    sync::Arc,
};

use heed::{Database, MdbError, RoRange, RoTxn, types::Bytes};

use super::{
    checksums::{Extent, Mismatch, PageChecksums},
    page::{self, MetaPage},
    prefetch::note_used,
};

/// The number of checked pages that a transaction remembers. It checks the others again.
const REMEMBERED_PAGES: usize = 127;

/// A table as heed has it.
pub type RawTable = Database<'static, Bytes, Bytes>;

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

/// The checked access to the pages of one read transaction.
pub(super) struct CheckedPages {
    /// The address of the transaction, or 0 after its end.
    txn: Cell<usize>,
    addresses: Range<usize>,
    page_bytes: usize,
    checksums: Arc<PageChecksums>,
    /// A direct-mapped cache of the numbers of pages that have matched their checksums.
    remembered: [Cell<usize>; REMEMBERED_PAGES],
    /// An extent that has not.
    damaged: Cell<Option<Extent>>,
}

impl CheckedPages {
    /// Runs `body` with tables that have these roots in `txn`. It fails if `body` has met a damaged
    /// page, also if it has ignored the error.
    pub(super) fn run<const N: usize>(
        txn: &RoTxn<'_>,
        pages: MappedPages<'_>,
        checksums: &Arc<PageChecksums>,
        tables: &[RawTable; N],
        roots: &[Option<Extent>],
        body: impl FnOnce(&[Table; N]),
    ) -> Result<(), Mismatch> {
        let checked = EndOfTransaction(Rc::new(Self {
            txn: Cell::new(ptr::from_ref(txn).addr()),
            addresses: pages.start..pages.start + pages.bytes,
            page_bytes: pages.page_bytes,
            checksums: Arc::clone(checksums),
            remembered: [const { Cell::new(usize::MAX) }; REMEMBERED_PAGES],
            damaged: Cell::new(None),
        }));

        body(&std::array::from_fn(|at| Table {
            raw: tables[at],
            tree: Some((Rc::clone(&checked.0), roots[at])),
        }));
        checked.0.damaged.get().map_or(Ok(()), |extent| Err(extent.mismatch()))
    }
}

/// Keeps a table that outlives its transaction from reading the map.
struct EndOfTransaction(Rc<CheckedPages>);

impl Drop for EndOfTransaction {
    fn drop(&mut self) {
        self.0.txn.set(0);
    }
}

/// A named LMDB database of raw keys and values, within one transaction. Its searches have the
/// meaning of heed's. It dereferences to heed's table for writes and statistics.
#[derive(Clone)]
pub struct Table {
    raw: RawTable,
    /// The pages and the root of the table, in a read transaction.
    tree: Option<(Rc<CheckedPages>, Option<Extent>)>,
}

impl Deref for Table {
    type Target = RawTable;

    fn deref(&self) -> &RawTable {
        &self.raw
    }
}

impl Table {
    /// The table for a write transaction.
    pub(super) const fn for_writing(raw: RawTable) -> Self {
        Self { raw, tree: None }
    }

    fn tree<'txn>(&self, txn: &'txn RoTxn<'_>) -> Option<Tree<'txn>> {
        let (checked, root) = self.tree.as_ref()?;
        if checked.txn.get() != ptr::from_ref(txn).addr() {
            return None;
        }
        // SAFETY: this is the transaction of these pages, and the map stays while it runs.
        let pages = unsafe { MappedPages::new(checked.addresses.clone(), checked.page_bytes) };
        Some(Tree { checked: Rc::clone(checked), pages, root: *root })
    }

    /// The value of a key.
    pub fn get<'txn>(&self, txn: &'txn RoTxn<'_>, key: &[u8]) -> heed::Result<Option<&'txn [u8]>> {
        let Some(tree) = self.tree(txn) else { return self.raw.get(txn, key) };
        let Some(place) = tree.seek(&|other| other <= key)? else { return Ok(None) };
        if !place.follows(key) {
            return Ok(None);
        }
        Ok(Some(tree.entry(&place, place.at - 1)?.1))
    }

    /// The first entry.
    pub fn first<'txn>(&self, txn: &'txn RoTxn<'_>) -> heed::Result<Option<Entry<'txn>>> {
        self.iter(txn)?.next().transpose()
    }

    /// The last entry.
    pub fn last<'txn>(&self, txn: &'txn RoTxn<'_>) -> heed::Result<Option<Entry<'txn>>> {
        self.tree(txn).map_or_else(|| self.raw.last(txn), |tree| tree.last_of(&|_| true))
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
        match self.tree(txn) {
            Some(tree) => tree.last_of(&|other| other < key),
            None => self.raw.get_lower_than(txn, key),
        }
    }

    /// The entry of a key, or else the last one before it.
    pub fn get_lower_than_or_equal_to<'txn>(
        &self,
        txn: &'txn RoTxn<'_>,
        key: &[u8],
    ) -> heed::Result<Option<Entry<'txn>>> {
        match self.tree(txn) {
            Some(tree) => tree.last_of(&|other| other <= key),
            None => self.raw.get_lower_than_or_equal_to(txn, key),
        }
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
        let Some(tree) = self.tree(txn) else {
            return Ok(Entries(Cursor::Raw(self.raw.range(txn, range)?)));
        };

        let (start, end) = *range;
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

/// The B-tree of a table in a read transaction.
struct Tree<'txn> {
    checked: Rc<CheckedPages>,
    pages: MappedPages<'txn>,
    root: Option<Extent>,
}

/// A place in a leaf, before the entry `at`.
struct Place<'txn> {
    extent: Extent,
    leaf: &'txn [u8],
    at: usize,
    /// The keys that separate this leaf from the previous one and from the next one.
    lower: Option<&'txn [u8]>,
    upper: Option<&'txn [u8]>,
}

impl Place<'_> {
    /// Whether the previous entry of the leaf has this key.
    fn follows(&self, key: &[u8]) -> bool {
        self.at > 0 && page::key(self.leaf, self.at - 1) == Some(key)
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

    /// Finds the place after the keys for which `is_before` holds, unless the table is empty.
    fn seek(&self, is_before: &impl Fn(&[u8]) -> bool) -> heed::Result<Option<Place<'txn>>> {
        let Some(mut extent) = self.root else { return Ok(None) };
        let mut lower = None;
        let mut upper = None;

        loop {
            let bytes = self.read(extent)?;
            let is_leaf = matches!(extent, Extent::Tree { height: 1, .. });
            // The first child of a branch has no key.
            let at = page::partition_point(bytes, usize::from(!is_leaf), is_before);
            let at = at.ok_or_else(|| self.damaged(extent))?;
            if is_leaf {
                return Ok(Some(Place { extent, leaf: bytes, at, lower, upper }));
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
        let node = page::node(place.leaf, at, true).ok_or_else(damaged)?;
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
        if Some(current.at) == page::node_count(current.leaf) {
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
    Raw(RoRange<'txn, Bytes, Bytes>),
    Checked { tree: Tree<'txn>, place: Option<Place<'txn>>, end: Bound<Vec<u8>> },
}

impl<'txn> Iterator for Entries<'txn> {
    type Item = heed::Result<Entry<'txn>>;

    fn next(&mut self) -> Option<Self::Item> {
        match &mut self.0 {
            Cursor::Raw(entries) => entries.next(),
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
