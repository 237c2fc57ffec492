//! Remembers the last commit of a file, and a checksum for each page of its tables.
//!
//! LMDB has no checksums, and an [`Audit`](super::Audit) sees a file only once. A page that changes
//! later could hide entries from a search, and a changed meta page brings an older commit back. So
//! the process computes the checksums when it first opens a file, and for the new pages after each
//! commit. They take about 12 bytes for each page, and are not stored.
//!
//! Invariants: a transaction begins only at the last known commit, also after the file was closed
//! and opened again. Each page that a running transaction can reach has a checksum. A commit copies
//! the pages that it changes, so their originals are checked before the copies are trusted.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    fs::File,
    path::Path,
    sync::{Arc, Condvar, Mutex, MutexGuard, RwLock, Weak},
};

use quorate_memory::{MutexExt, ignore_poison};

use super::{
    EnvError, audit,
    checked_table::MappedPages,
    faults,
    files::{DATA_FILE, is_uninitialized, prefetch_meta_pages},
    page::{self, BTreeHeader, MetaPage},
};

/// Says how a file differs from what is known of it.
pub(super) type Mismatch = String;

const COMMIT_CHANGED: &str = "its meta pages no longer have its last commit";

/// The pages that one checksum covers.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    /// A page of a B-tree. The height of a leaf is 1.
    Tree { page: usize, height: usize, covers_values: bool },
    /// A large value of this size.
    Value { page: usize, bytes: usize },
}

impl Extent {
    /// The number of the first page.
    pub(super) const fn page(self) -> usize {
        match self {
            Self::Tree { page, .. } | Self::Value { page, .. } => page,
        }
    }

    /// The height of a page in its B-tree, or 0 for a value.
    pub(super) const fn height(self) -> usize {
        match self {
            Self::Tree { height, .. } => height,
            Self::Value { .. } => 0,
        }
    }

    /// The extent that a node of this page points to, if it has a checksum.
    pub(super) fn child(self, node: &page::PageNode<'_>) -> Option<Self> {
        match self {
            Self::Tree { height: 1, covers_values: true, .. } if node.flags == page::LARGE => {
                Some(Self::Value { page: page::word(node.data, 0)?, bytes: node.size })
            }
            Self::Tree { height: height @ 2.., covers_values, .. } => {
                Some(Self::Tree { page: node.child(), height: height - 1, covers_values })
            }
            _ => None,
        }
    }

    pub(super) fn bytes<'a>(self, pages: MappedPages<'a>) -> Option<&'a [u8]> {
        match self {
            Self::Tree { page, .. } => pages.page(page),
            Self::Value { page, bytes } => pages.bytes(page, page::PAGE_HEADER_BYTES + bytes),
        }
    }

    /// The CRC-32 of the extent's bytes, without the free space of a page.
    fn checksum(self, bytes: &[u8]) -> Option<u32> {
        let Self::Tree { height, covers_values, .. } = self else {
            return Some(crc32fast::hash(bytes));
        };
        let mut gaps = vec![page::free_space(bytes)?];
        if height == 1 && !covers_values {
            page::add_inline_values(bytes, &mut gaps)?;
            gaps.sort_unstable_by_key(|gap| gap.start);
        }

        let mut hasher = crc32fast::Hasher::new();
        let mut from = 0;
        for gap in gaps {
            hasher.update(bytes.get(from..gap.start)?);
            from = gap.end;
        }
        hasher.update(bytes.get(from..)?);
        Some(hasher.finalize())
    }

    /// Adds the extents that this one points to.
    fn add_children(self, bytes: &[u8], children: &mut Vec<Self>) -> Option<()> {
        if let Self::Tree { height, .. } = self {
            for at in 0..page::node_count(bytes)? {
                children.extend(self.child(&page::node(bytes, at, height == 1)?));
            }
        }
        Some(())
    }

    pub(super) fn mismatch(self) -> Mismatch {
        format!("page {} has changed since it was last checked", self.page())
    }
}

/// A commit. Its pages keep their checksums for as long as it is referred to.
pub(super) struct Commit {
    meta: MetaPage,
    /// The root of each table, or `None` for an empty one.
    pub(super) roots: Vec<Option<Extent>>,
}

impl Commit {
    /// The page that names the tables. The few names of an environment fit into one.
    fn names_page(meta: MetaPage) -> Option<Extent> {
        Some(Extent::Tree { page: meta.main.root?, height: 1, covers_values: true })
    }

    fn top_pages(&self) -> Vec<Extent> {
        self.roots.iter().copied().chain([Self::names_page(self.meta)]).flatten().collect()
    }
}

/// Whether the file may have a commit after the last known one.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum NextCommit {
    #[default]
    NotBegun,
    /// It is being written, or its checksums are being computed.
    Running,
    /// It has failed, but may have reached the disk.
    Failed,
}

#[derive(Default)]
struct CommitHistory {
    last: Option<Arc<Commit>>,
    next: NextCommit,
    /// Earlier commits, the oldest first, each with the pages that its successor has freed.
    freed: VecDeque<(Weak<Commit>, Vec<usize>)>,
    /// A commit has built on a damaged page, so nothing in the file can be trusted.
    mismatch: Option<Mismatch>,
}

/// What a process knows of an LMDB file. The owner of the file keeps this while the file is closed,
/// and begins with a new one when it replaces the file.
#[derive(Default)]
pub struct PageChecksums {
    /// The table whose values have checksums of their own.
    self_checking_table: Option<&'static str>,
    history: Mutex<CommitHistory>,
    /// Signals the end of [`NextCommit::Running`].
    commit_ended: Condvar,
    by_page: RwLock<HashMap<u32, u32>>,
}

impl PageChecksums {
    /// Checksums that leave out the values of one table, because those have their own.
    #[must_use]
    pub fn without_values_of(table: &'static str) -> Self {
        Self { self_checking_table: Some(table), ..Self::default() }
    }

    /// Whether these bytes of an extent match its checksum.
    pub(super) fn matches(&self, extent: Extent, bytes: &[u8]) -> bool {
        let known = ignore_poison(self.by_page.read()).get(&(extent.page() as u32)).copied();
        known.is_some() && known == extent.checksum(bytes)
    }

    /// Checks with `read(2)` the pages that LMDB reads to open the environment in `directory`.
    pub(super) fn check_closed(&self, directory: &Path) -> Result<(), EnvError> {
        let mut history = self.history.locked();
        let Some(known) = history.last.as_ref().map(|last| last.meta) else { return Ok(()) };
        let path = directory.join(DATA_FILE);

        // The caller decides whether a missing file is a loss, or may be created again.
        if matches!(path.try_exists(), Ok(false)) || is_uninitialized(&path) {
            *history = CommitHistory::default();
            ignore_poison(self.by_page.write()).clear();
            return Ok(());
        }

        let file = File::open(&path)
            .map_err(|error| EnvError::Open { path: directory.to_owned(), source: error.into() })?;
        prefetch_meta_pages(&file);
        let [newest, _] = audit::meta_pages(&file, &path)?;
        if history.next == NextCommit::Failed && newest.transaction == known.transaction + 1 {
            return Ok(());
        }

        let Some(names) = Commit::names_page(known).filter(|_| newest == known) else {
            return Err(EnvError::Damaged { path, why: COMMIT_CHANGED.to_owned() });
        };
        let offset = names.page() as u64 * known.page_bytes as u64;
        if self.matches(names, &audit::read(&file, &path, offset, known.page_bytes)?) {
            Ok(())
        } else {
            Err(EnvError::Damaged { path, why: names.mismatch() })
        }
    }

    /// Begins a transaction with `begin`, which also returns the id of the commit that it sees.
    pub(super) fn begin<T>(
        &self,
        pages: MappedPages<'_>,
        begin: impl Fn() -> heed::Result<(T, usize)>,
    ) -> Result<heed::Result<(T, Arc<Commit>)>, Mismatch> {
        let mut history = self.history.locked();
        loop {
            let last = self.check_last(&history, pages)?;
            let (txn, id) = match begin() {
                Ok(begun) => begun,
                Err(error) => return Ok(Err(error)),
            };
            if id == last.meta.transaction {
                return Ok(Ok((txn, last)));
            }
            if history.next != NextCommit::Running {
                return Err(COMMIT_CHANGED.to_owned());
            }

            // The commit is durable already, and its checksums follow in a moment.
            drop(last);
            drop(txn);
            history = self.wait_for_commit(history);
        }
    }

    /// Checks the commit on which a write transaction will build, and returns the roots of its
    /// tables. The caller keeps other writers out.
    pub(super) fn begin_write(
        &self,
        pages: MappedPages<'_>,
    ) -> Result<Vec<Option<Extent>>, Mismatch> {
        let last = self.check_last(&self.history.locked(), pages)?;

        // Any write may take pages from the free list, and LMDB cannot survive a fault there.
        let BTreeHeader { root, depth: height, .. } = last.meta.free;
        let root = root.map(|page| Extent::Tree { page, height, covers_values: true });
        let mut unvisited: Vec<Extent> = root.into_iter().collect();
        while let Some(extent) = unvisited.pop() {
            let bytes = extent.bytes(pages).ok_or_else(|| extent.mismatch())?;
            faults::touch(bytes);
            extent.add_children(bytes, &mut unvisited).ok_or_else(|| extent.mismatch())?;
        }
        Ok(last.roots.clone())
    }

    fn wait_for_commit<'a>(
        &self,
        history: MutexGuard<'a, CommitHistory>,
    ) -> MutexGuard<'a, CommitHistory> {
        let is_running = |history: &mut CommitHistory| history.next == NextCommit::Running;
        ignore_poison(self.commit_ended.wait_while(history, is_running))
    }

    /// Returns the last commit, if the pages from which LMDB begins a transaction still have it.
    fn check_last(
        &self,
        history: &CommitHistory,
        pages: MappedPages<'_>,
    ) -> Result<Arc<Commit>, Mismatch> {
        if let Some(mismatch) = &history.mismatch {
            return Err(mismatch.clone());
        }

        // Commits alternate between the meta pages, so a running one writes the other page.
        let is_intact = |last: &Arc<Commit>| {
            pages.meta(last.meta.transaction % page::META_PAGES) == Some(last.meta)
        };
        let last = history.last.clone().filter(is_intact).ok_or(COMMIT_CHANGED)?;
        self.checked(Commit::names_page(last.meta).ok_or(COMMIT_CHANGED)?, pages)?;
        Ok(last)
    }

    fn checked<'a>(&self, extent: Extent, pages: MappedPages<'a>) -> Result<&'a [u8], Mismatch> {
        let bytes = extent.bytes(pages).filter(|bytes| self.matches(extent, bytes));
        bytes.ok_or_else(|| extent.mismatch())
    }

    /// Runs `commit`, and computes the checksums of the pages that it has written.
    pub(super) fn commit(
        &self,
        pages: MappedPages<'_>,
        names: &[&str],
        commit: impl FnOnce() -> heed::Result<()>,
    ) -> Result<heed::Result<()>, Mismatch> {
        self.history.locked().next = NextCommit::Running;
        let committed = commit();

        let caught_up = if committed.is_ok() {
            self.catch_up(pages, names)
        } else {
            self.history.locked().next = NextCommit::Failed;
            Ok(())
        };
        self.commit_ended.notify_all();
        caught_up.map(|()| committed)
    }

    /// Moves on to the file's newest commit, if none is known or if it follows the known one.
    pub(super) fn catch_up(&self, pages: MappedPages<'_>, names: &[&str]) -> Result<(), Mismatch> {
        let mut history = self.history.locked();
        history.next = NextCommit::NotBegun;

        let metas = (0..page::META_PAGES).filter_map(|page| pages.meta(page));
        let newest = metas.max_by_key(|meta| meta.transaction).ok_or(COMMIT_CHANGED)?;
        let next_id = history.last.as_ref().map(|last| last.meta.transaction + 1);
        if next_id.is_some_and(|id| id != newest.transaction) {
            return Ok(());
        }

        let advanced = self.advance(&mut history, newest, pages, names);
        advanced.inspect_err(|mismatch| history.mismatch = Some(mismatch.clone()))
    }

    fn advance(
        &self,
        history: &mut CommitHistory,
        meta: MetaPage,
        pages: MappedPages<'_>,
        names: &[&str],
    ) -> Result<(), Mismatch> {
        let roots = self.roots(meta, pages, names).ok_or("a table is missing")?;
        let commit = Arc::new(Commit { meta, roots });

        // LMDB reuses only pages that no transaction can reach. Once those are forgotten, a page is
        // new exactly if it has no checksum.
        while history.freed.front().is_some_and(|(commit, _)| commit.strong_count() == 0) {
            let mut by_page = ignore_poison(self.by_page.write());
            for page in history.freed.pop_front().into_iter().flat_map(|(_, freed)| freed) {
                by_page.remove(&(page as u32));
            }
        }
        let kept = self.add_new_pages(&commit, pages)?;

        if let Some(previous) = history.last.replace(commit) {
            let freed = self.check_freed_pages(&previous, &kept, pages)?;
            history.freed.push_back((Arc::downgrade(&previous), freed));
        }
        Ok(())
    }

    fn roots(
        &self,
        meta: MetaPage,
        pages: MappedPages<'_>,
        names: &[&str],
    ) -> Option<Vec<Option<Extent>>> {
        let number = meta.main.root?;
        let tables = page::nodes(pages.page(number)?, number, true)?;
        let root = |name: &&str| {
            let table = tables.iter().find(|table| table.key == name.as_bytes())?;
            let tree = BTreeHeader::parse(table.data)?;
            let covers_values = self.self_checking_table != Some(*name);
            Some(tree.root.map(|page| Extent::Tree { page, height: tree.depth, covers_values }))
        };
        names.iter().map(root).collect()
    }

    /// Gives the new pages of a commit their checksums. Returns the older pages that they point to.
    fn add_new_pages(
        &self,
        commit: &Commit,
        pages: MappedPages<'_>,
    ) -> Result<HashSet<usize>, Mismatch> {
        let mut by_page = ignore_poison(self.by_page.write());
        let mut kept = HashSet::new();
        let mut unvisited = commit.top_pages();

        while let Some(extent) = unvisited.pop() {
            if by_page.contains_key(&(extent.page() as u32)) {
                kept.insert(extent.page());
                continue;
            }
            let bytes = extent.bytes(pages).ok_or_else(|| extent.mismatch())?;
            let checksum = extent.checksum(bytes).ok_or_else(|| extent.mismatch())?;
            by_page.insert(extent.page() as u32, checksum);
            extent.add_children(bytes, &mut unvisited).ok_or_else(|| extent.mismatch())?;
        }
        Ok(kept)
    }

    /// Checks and returns the pages of a commit that its successor has not kept.
    fn check_freed_pages(
        &self,
        previous: &Commit,
        kept: &HashSet<usize>,
        pages: MappedPages<'_>,
    ) -> Result<Vec<usize>, Mismatch> {
        let mut freed = Vec::new();
        let mut unvisited = previous.top_pages();

        while let Some(extent) = unvisited.pop() {
            if !kept.contains(&extent.page()) {
                let bytes = self.checked(extent, pages)?;
                extent.add_children(bytes, &mut unvisited).ok_or_else(|| extent.mismatch())?;
                freed.push(extent.page());
            }
        }
        Ok(freed)
    }

    /// The number of pages that have a checksum.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        ignore_poison(self.by_page.read()).len()
    }
}
