//! Checks the structure of an LMDB file with `read(2)`, before LMDB trusts it.
//!
//! LMDB has no checksums and reads its pages through memory. A truncated file or one wrong offset
//! ends the process, and a wrong page number or transaction id silently shows older data.
//!
//! Invariants: if [`Audit::run`] succeeds, every page of every table lies inside the file, is well
//! formed, and has its keys in order; no page has two uses, counting the free list; a file with a
//! commit lacks no table; each table has as many entries as it says; and LMDB will choose the
//! newest commit. The audit reads the pages of the trees and no large values, and it never changes
//! the file. The caller checks keys and values.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use super::{
    EnvError,
    files::{DATA_FILE, prefetch_meta_pages},
    page::{self, BTreeHeader, MetaPage, PageNode},
    prefetch::{joined, prefetch_ranges},
};

/// The maximum depth of a tree that LMDB's cursors support.
const MAX_DEPTH: usize = 32;
/// The number of large values that are asked for together.
const PREFETCHED_VALUES: usize = 64;

/// The kind of entries in the leaves of a tree.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LeafKind {
    /// Lists of free pages, by the id of the transaction that freed them.
    FreePages,
    /// The named tables.
    Tables,
    /// The entries of a named table.
    Entries,
}

/// The range of keys that a page may hold: an inclusive lower and an exclusive upper bound.
type PageKeyBounds<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

/// A value that is stored in overflow pages.
struct LargeValue {
    key: Vec<u8>,
    page: usize,
    pages: usize,
}

/// Selects large values by the name of their table and their key.
type LargeValueFilter = fn(&[u8], &[u8]) -> bool;

/// A key and its value.
pub(crate) type LmdbEntry = (Vec<u8>, Vec<u8>);

/// The name of a table, and its entries.
pub(crate) type TableContents = (Vec<u8>, Vec<LmdbEntry>);

/// An audit of the commit that was the newest when the audit began.
pub struct Audit {
    file: File,
    path: PathBuf,
    meta: MetaPage,
    /// The number of whole pages in the file.
    in_file: usize,
    /// One bit for each page of the file whose use is known.
    used_pages: Vec<u64>,
    /// The number of free pages after the end of the file. LMDB does not write a page that is freed
    /// before its commit.
    unwritten_pages: usize,
    /// The last transaction in the free list.
    last_freed: usize,
    tables: Vec<(Vec<u8>, BTreeHeader)>,
    /// The name of the table that is being checked.
    table: Vec<u8>,
    /// The large values that `is_listed` accepts.
    large: Vec<LargeValue>,
    is_listed: LargeValueFilter,
    /// The numbers of the free pages within the file.
    free: Vec<usize>,
    /// The number of pages of B-trees that the audit has read.
    tree_pages: usize,
    /// Collects the entries that the audit reads, if the caller wants them.
    records: Option<Vec<LmdbEntry>>,
}

impl Audit {
    /// Reads the meta pages and the free list of the environment in `directory`. Nothing may be
    /// committed meanwhile.
    ///
    /// # Errors
    /// [`EnvError::Damaged`] or [`EnvError::Unreadable`], or the file cannot be opened.
    pub fn begin(directory: &Path) -> Result<Self, EnvError> {
        let path = directory.join(DATA_FILE);
        let opening =
            |error: io::Error| EnvError::Open { path: directory.to_owned(), source: error.into() };
        let file = File::open(&path).map_err(opening)?;
        let length = file.metadata().map_err(opening)?.len();
        prefetch_meta_pages(&file);
        let [newest, older] = meta_pages(&file, &path)?;
        let mut audit = Self::of(file, path, newest, length);
        audit.prefetch([newest.main, newest.free, older.free].iter().filter_map(|tree| tree.root));

        // The older commit is read only to confirm that it is older, so damage in its free list
        // does not matter.
        let file = audit.file.try_clone().map_err(opening)?;
        let mut before = Self::of(file, audit.path.clone(), older, length);
        let _ = before.tree(older.free, LeafKind::FreePages);
        audit.tree(newest.free, LeafKind::FreePages)?;

        // The free lists are keyed by transaction id, so they reveal a meta page whose id is wrong.
        if audit.last_freed > newest.transaction || before.last_freed > audit.last_freed {
            return Err(audit.damaged("its last commit has a wrong transaction id"));
        }
        if newest.last_page >= audit.in_file + audit.unwritten_pages {
            return Err(audit.cut_short());
        }
        Ok(audit)
    }

    fn of(file: File, path: PathBuf, meta: MetaPage, length: u64) -> Self {
        let in_file = usize::try_from(length / meta.page_bytes as u64).unwrap_or(usize::MAX);
        let used = vec![0; in_file.div_ceil(64)];
        Self {
            file,
            path,
            meta,
            in_file,
            used_pages: used,
            unwritten_pages: 0,
            last_freed: 0,
            tables: Vec::new(),
            table: Vec::new(),
            large: Vec::new(),
            is_listed: |_, _| true,
            free: Vec::new(),
            tree_pages: 0,
            records: None,
        }
    }

    /// Checks all tables. If anything was ever committed, the tables `names` must be among them.
    ///
    /// # Errors
    /// [`EnvError::Damaged`] or [`EnvError::Unreadable`].
    pub fn run(mut self, names: &[&str]) -> Result<Self, EnvError> {
        self.tree(self.meta.main, LeafKind::Tables)?;
        let tables = std::mem::take(&mut self.tables);
        let is_missing = |name: &&&str| tables.iter().all(|(found, _)| found != name.as_bytes());
        if let Some(name) = names.iter().find(is_missing).filter(|_| self.meta.transaction > 0) {
            return Err(self.damaged(format!("the table '{name}' is missing")));
        }
        self.prefetch(tables.iter().filter_map(|(_, tree)| tree.root));
        for (name, tree) in tables {
            self.table = name;
            self.tree(tree, LeafKind::Entries)?;
        }
        Ok(self)
    }

    /// Limits [`Self::check_large`] to the values that `is_listed` accepts, given the name of their
    /// table and their key. The others take no memory. Call this before [`Self::run`].
    #[doc(hidden)]
    #[must_use]
    pub fn listing(self, is_listed: LargeValueFilter) -> Self {
        Self { is_listed, ..self }
    }

    /// The ranges of the file that neither the audit nor a reader of the unlisted values reads: the
    /// listed large values, the free pages, and the pages after the last used one.
    #[doc(hidden)]
    #[must_use]
    pub fn unread_ranges(&self) -> Vec<Range<u64>> {
        let free = self.free.iter().map(|page| self.offsets(*page, 1));
        let large = self.large.iter().map(|large| self.offsets(large.page, large.pages));
        let used = self.meta.last_page + 1;
        let unused = self.offsets(used, self.in_file.saturating_sub(used));
        joined(free.chain(large).chain([unused]).filter(|range| !range.is_empty()), 0)
    }

    /// The bytes of the meta pages and the B-trees, which the audit has read.
    #[doc(hidden)]
    #[must_use]
    pub const fn read_bytes(&self) -> u64 {
        (page::META_PAGES + self.tree_pages) as u64 * self.meta.page_bytes as u64
    }

    /// Checks all tables, and returns their names and entries. This is for small files.
    ///
    /// # Errors
    /// [`EnvError::Damaged`] or [`EnvError::Unreadable`].
    pub fn read_all(mut self) -> Result<Vec<TableContents>, EnvError> {
        self.tree(self.meta.main, LeafKind::Tables)?;
        let mut all = Vec::new();
        for (name, tree) in std::mem::take(&mut self.tables) {
            self.records = Some(Vec::new());
            self.tree(tree, LeafKind::Entries)?;
            all.push((name, self.records.take().unwrap_or_default()));
        }
        Ok(all)
    }

    /// Checks the page headers of the large values whose keys `may_delete` accepts. LMDB looks at
    /// such a header only to free the pages, and each header costs a read from the disk.
    ///
    /// # Errors
    /// [`EnvError::Damaged`] or [`EnvError::Unreadable`].
    pub fn check_large(mut self, may_delete: impl Fn(&[u8]) -> bool) -> Result<(), EnvError> {
        let mut large = std::mem::take(&mut self.large);
        large.retain(|large| may_delete(&large.key));
        large.sort_by_key(|large| large.page);
        for together in large.chunks(PREFETCHED_VALUES) {
            self.prefetch(together.iter().map(|large| large.page));
            together.iter().try_for_each(|large| self.check_header(large.page, large.pages))?;
        }
        Ok(())
    }

    /// Asks for pages that will be read next, so that their waits for the disk overlap.
    fn prefetch(&self, pages: impl Iterator<Item = usize>) {
        let in_file = pages.filter(|page| *page < self.in_file);
        prefetch_ranges(&self.file, in_file.map(|page| self.offsets(page, 1)));
    }

    fn offsets(&self, first: usize, count: usize) -> Range<u64> {
        let page_bytes = self.meta.page_bytes as u64;
        first as u64 * page_bytes..(first + count) as u64 * page_bytes
    }

    /// Checks a whole tree against its description: depth, number of entries and flags.
    fn tree(&mut self, tree: BTreeHeader, kind: LeafKind) -> Result<(), EnvError> {
        let entries = match tree.root {
            Some(root) if (1..=MAX_DEPTH).contains(&tree.depth) => {
                Some(self.check_subtree(root, tree.depth, (None, None), kind)?)
            }
            None if tree.depth == 0 => Some(0),
            _ => None,
        };
        if entries != Some(tree.entries) || !tree.has_flags_of(kind == LeafKind::FreePages) {
            return Err(self.damaged("a table's contents do not match its B-tree header"));
        }
        Ok(())
    }

    /// Checks a page and all pages below it, and returns the number of their entries.
    fn check_subtree(
        &mut self,
        number: usize,
        depth: usize,
        bounds: PageKeyBounds<'_>,
        kind: LeafKind,
    ) -> Result<usize, EnvError> {
        self.claim(number, 1)?;
        let bytes = self.read(number, self.meta.page_bytes)?;
        self.tree_pages += 1;
        let is_leaf = depth == 1;
        let nodes = page::nodes(&bytes, number, is_leaf).ok_or_else(|| self.malformed(number))?;
        // LMDB ignores the first key of a branch.
        let keys = nodes.iter().skip(usize::from(!is_leaf)).map(|node| node.key);
        if !keys_ascend(keys, bounds, kind) {
            return Err(self.damaged(format!("the keys of page {number} are out of order")));
        }
        if is_leaf {
            nodes.iter().try_for_each(|node| self.entry(number, node, kind))?;
            return Ok(nodes.len());
        }

        self.prefetch(nodes.iter().map(PageNode::child));
        let mut entries = 0;
        for (at, node) in nodes.iter().enumerate() {
            let from = if at == 0 { bounds.0 } else { Some(node.key) };
            let below = nodes.get(at + 1).map(|next| next.key).or(bounds.1);
            entries += self.check_subtree(node.child(), depth - 1, (from, below), kind)?;
        }
        Ok(entries)
    }

    /// Checks one entry of the leaf page `leaf`, and claims the overflow pages or free pages that
    /// it names.
    fn entry(&mut self, leaf: usize, node: &PageNode<'_>, kind: LeafKind) -> Result<(), EnvError> {
        let pages = page::pages_for(node.size, self.meta.page_bytes);
        match (kind, node.flags, page::word(node.data, 0)) {
            (LeafKind::Entries, page::INLINE, _) => {
                if let Some(records) = &mut self.records {
                    records.push((node.key.to_vec(), node.data.to_vec()));
                }
                Ok(())
            }
            (LeafKind::Entries, page::LARGE, Some(page)) => {
                if (self.is_listed)(&self.table, node.key) {
                    self.large.push(LargeValue { key: node.key.to_vec(), page, pages });
                }
                self.claim(page, pages)?;
                if let Some(mut records) = self.records.take() {
                    let value = self
                        .read(page, page::PAGE_HEADER_BYTES + node.size)?
                        .split_off(page::PAGE_HEADER_BYTES);
                    records.push((node.key.to_vec(), value));
                    self.records = Some(records);
                }
                Ok(())
            }
            (LeafKind::Tables, page::TABLE, _) => {
                let tree = BTreeHeader::parse(node.data).ok_or_else(|| self.malformed(leaf))?;
                self.tables.push((node.key.to_vec(), tree));
                Ok(())
            }
            (LeafKind::FreePages, page::INLINE, _) => self.free_list(leaf, node.key, node.data),
            (LeafKind::FreePages, page::LARGE, Some(first)) => {
                self.claim(first, pages)?;
                self.check_header(first, pages)?;
                let bytes = self.read(first, page::PAGE_HEADER_BYTES + node.size)?;
                self.free_list(leaf, node.key, &bytes[page::PAGE_HEADER_BYTES..])
            }
            _ => Err(self.malformed(leaf)),
        }
    }

    /// Accounts for one entry of the free list. Its key is the transaction that freed the pages in
    /// `list`.
    fn free_list(&mut self, leaf: usize, key: &[u8], list: &[u8]) -> Result<(), EnvError> {
        let parsed = page::word(key, 0).zip(page::free_pages(list));
        let (transaction, pages) = parsed.ok_or_else(|| self.malformed(leaf))?;
        self.last_freed = transaction;
        for page in pages {
            if (self.in_file..=self.meta.last_page).contains(&page) {
                self.unwritten_pages += 1;
            } else {
                self.claim(page, 1)?;
                self.free.push(page);
            }
        }
        Ok(())
    }

    /// Checks the header of a large value that begins at the page `first`. A value that was
    /// overwritten by a shorter one keeps its pages, so the header may count more than `needed`,
    /// and these further pages are claimed too.
    fn check_header(&mut self, first: usize, needed: usize) -> Result<(), EnvError> {
        let pages = page::large_pages(&self.read(first, page::PAGE_HEADER_BYTES)?, first);
        let spare = pages.and_then(|pages| pages.checked_sub(needed));
        self.claim(first + needed, spare.ok_or_else(|| self.malformed(first))?)
    }

    /// Marks `count` pages as used. They must lie within the file and have no other use.
    fn claim(&mut self, first: usize, count: usize) -> Result<(), EnvError> {
        let end = first.saturating_add(count);
        if first < page::META_PAGES || end - 1 > self.meta.last_page {
            return Err(self.damaged(format!(
                "it refers to page {first}, which is outside the file's data pages"
            )));
        }
        if end > self.in_file {
            return Err(self.cut_short());
        }
        for page in first..end {
            let word = page / 64;
            let bit = 1 << (page % 64);
            if self.used_pages[word] & bit != 0 {
                return Err(self.damaged(format!("page {page} is used twice")));
            }
            self.used_pages[word] |= bit;
        }
        Ok(())
    }

    fn read(&self, page: usize, bytes: usize) -> Result<Vec<u8>, EnvError> {
        read(&self.file, &self.path, page as u64 * self.meta.page_bytes as u64, bytes)
    }

    fn damaged(&self, why: impl Into<String>) -> EnvError {
        EnvError::Damaged { path: self.path.clone(), why: why.into() }
    }

    fn malformed(&self, page: usize) -> EnvError {
        self.damaged(format!("page {page} is malformed"))
    }

    fn cut_short(&self) -> EnvError {
        let found = self.in_file;
        let all = self.meta.last_page.saturating_add(1);
        self.damaged(format!("it is truncated to {found} of its {all} pages"))
    }
}

/// The bytes of the two meta pages that describe the last commits. Each commit changes them.
pub fn last_commits(file: &File) -> io::Result<Vec<u8>> {
    let mut both = vec![0; 2 * page::META_BYTES];
    let (even, odd) = both.split_at_mut(page::META_BYTES);
    file.read_exact_at(even, 0)?;
    file.read_exact_at(odd, MetaPage::parse(even).map_or(0, |meta| meta.page_bytes as u64))?;
    Ok(both)
}

/// The id of the last commit of the environment in `directory`, according to its meta pages.
///
/// # Errors
/// [`EnvError::Damaged`] or [`EnvError::Unreadable`], or the file cannot be opened.
pub fn last_commit(directory: &Path) -> Result<u64, EnvError> {
    let path = directory.join(DATA_FILE);
    let file = File::open(&path)
        .map_err(|error| EnvError::Open { path: directory.to_owned(), source: error.into() })?;
    let [newest, _] = meta_pages(&file, &path)?;
    Ok(newest.transaction as u64)
}

/// The two meta pages, the newer one first. Commits alternate between them.
pub(super) fn meta_pages(file: &File, path: &Path) -> Result<[MetaPage; 2], EnvError> {
    let damaged = || EnvError::Damaged {
        path: path.to_owned(),
        why: "its first two pages are not LMDB's meta pages".to_owned(),
    };
    let meta = |at: usize| {
        MetaPage::parse(&read(file, path, at as u64, page::META_BYTES)?).ok_or_else(damaged)
    };
    let even = meta(0)?;
    let odd = meta(even.page_bytes)?;
    let is_new = even.transaction == 0 && odd.transaction == 0;
    let alternate = even.transaction % 2 == 0 && even.transaction.abs_diff(odd.transaction) == 1;
    if even.page_bytes != odd.page_bytes || !(is_new || alternate) {
        return Err(damaged());
    }
    Ok(if odd.transaction > even.transaction { [odd, even] } else { [even, odd] })
}

pub(super) fn read(file: &File, path: &Path, at: u64, bytes: usize) -> Result<Vec<u8>, EnvError> {
    let mut read = vec![0; bytes];
    match file.read_exact_at(&mut read, at) {
        Ok(()) => Ok(read),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(EnvError::Damaged { path: path.to_owned(), why: "it is truncated".to_owned() })
        }
        Err(source) => Err(EnvError::Unreadable { path: path.to_owned(), at, source }),
    }
}

/// Whether the keys ascend strictly and lie within the bounds.
fn keys_ascend<'a>(
    keys: impl Iterator<Item = &'a [u8]>,
    bounds: PageKeyBounds<'a>,
    kind: LeafKind,
) -> bool {
    let is_below = |a: &[u8], b: &[u8]| match kind {
        LeafKind::FreePages => page::word(a, 0) < page::word(b, 0),
        LeafKind::Tables | LeafKind::Entries => a < b,
    };
    let mut keys = keys.peekable();
    let begins_early = keys.peek().zip(bounds.0).is_some_and(|(key, from)| is_below(key, from));
    !begins_early && keys.chain(bounds.1).is_sorted_by(|a, b| is_below(a, b))
}
