//! The memory map of an environment: where it lies, and which of its pages all lookups need.
//!
//! A page fault of a lookup reads a single page, so each level of each B-tree would be a wait of
//! its own. The map therefore remembers its *upper pages*, through which all lookups pass, and asks
//! for them together.
//!
//! Invariant: the addresses change only while the environment has no transaction.

use std::{
    collections::BTreeMap,
    fs::File,
    ops::Range,
    os::unix::fs::FileExt,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use heed::{CommitOrAbort, Env, MdbError, WithoutTls, types::Bytes};
use quorate_memory::MutexExt;

use super::{
    AccessPattern, last_commits,
    page::{self, BTreeHeader, MetaPage},
    prefetch::{DiskWaits, Prefetcher, READ_AROUND_BYTES, joined, prefetch_ranges},
    read_around::{ReadAround, ReadAroundGuard},
};
use crate::platform::page_cache;

/// In a file with at most this many entries, all pages of the B-trees are upper pages.
const SMALL_FILE_ENTRIES: u64 = 1024;
/// All pages of a file of at most this size are upper pages, because one request for all of them
/// takes less time than several for a few.
const TINY_FILE_BYTES: u64 = 128 << 10;
/// In a larger file, the upper pages are the roots of the B-trees and the paths to their first
/// leaves. A page with at most this many leaves brings all of them.
const FEW_LEAVES: usize = 4;
/// How long a file counts as cold after it was found so. The requests of one query come within
/// this time, and only the first of them finds the upper pages missing. [`RecentReads`] are
/// forgotten after this time too.
const COLD_DURATION: Duration = Duration::from_secs(1);
/// Fewer page faults than this are never a reason for read-around.
pub(super) const TOLERATED_FAULTS: u64 = 8;

/// The map of one environment.
#[derive(Default)]
pub(super) struct FileMap {
    start: AtomicUsize,
    bytes: AtomicUsize,
    /// The size of the file's pages, which may differ from that of the system.
    page_bytes: AtomicUsize,
    /// Whether the upper pages included all pages of the B-trees when they were last searched.
    is_small: AtomicBool,
    read_around: ReadAround,
    cache: Mutex<CacheState>,
}

/// What is known about the file's pages in the page cache.
#[derive(Default)]
struct CacheState {
    /// The offsets of the upper pages, as of the commit with the id `commit`.
    upper_pages: Vec<Range<u64>>,
    commit: usize,
    /// The size of the file at that commit.
    file_bytes: u64,
    /// When the file was last found cold.
    found_cold: Option<Instant>,
    /// The reads that have waited for the disk, and when the first of them did.
    recent: Option<(Instant, RecentReads)>,
}

/// What the last reads of a cold file have in common. One query may walk the file in many small
/// reads, such as one for each measurement, none of which would notice that alone.
#[derive(Default)]
pub struct RecentReads {
    /// Their page faults, and those among them that no prefetching has foreseen.
    faults: u64,
    unforeseen_faults: u64,
    /// Whether further reads should have read-around: these have kept waiting for single pages of
    /// tables, or have waited as often as reading the whole file would take.
    pub need_read_around: bool,
    /// The read-ahead that they have reached in each sequence of values.
    pub prefetchers: BTreeMap<u32, Prefetcher>,
}

impl FileMap {
    /// Finds the map that LMDB has just made, with read-around off. LMDB does not tell its address,
    /// so this compares the address of a key with the offset of that key in the file.
    pub(super) fn locate(&self, env: &Env<WithoutTls>) -> heed::Result<()> {
        let file = env.try_clone_inner_file()?;
        let trees = TreeReader::new(&file).ok_or(MdbError::Corrupted)?;
        let offset = trees.first_name_offset().ok_or(MdbError::Corrupted)?;
        let address = first_name_address(env)?.ok_or(MdbError::Corrupted)?;

        self.start.store(address.wrapping_sub(offset), Relaxed);
        self.bytes.store(env.info().map_size, Relaxed);
        self.page_bytes.store(trees.meta.page_bytes, Relaxed);
        self.read_around.set_map(self.addresses());

        *self.cache.locked() = CacheState::default();
        self.prefetch_upper_pages(&trees);
        Ok(())
    }

    /// Finds the upper pages, asks for them, and remembers them.
    fn prefetch_upper_pages(&self, trees: &TreeReader<'_>) {
        let tables = trees.tables().unwrap_or_default();
        let entries = tables.iter().fold(0, |sum, table| table.entries.saturating_add(sum));
        let is_small = entries as u64 <= SMALL_FILE_ENTRIES;
        self.is_small.store(is_small, Relaxed);

        let file_bytes = trees.offsets(trees.meta.last_page).end;
        let upper_pages = if file_bytes <= TINY_FILE_BYTES {
            let whole = 0..file_bytes;
            prefetch_ranges(trees.file, [whole.clone()]);
            vec![whole]
        } else {
            trees.prefetch(&tables, is_small)
        };

        let mut cache = self.cache.locked();
        cache.upper_pages = upper_pages;
        cache.commit = trees.meta.transaction;
        cache.file_bytes = file_bytes;
    }

    pub(super) fn is_small(&self) -> bool {
        self.is_small.load(Relaxed)
    }

    /// The size of the map, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    pub(super) fn addresses(&self) -> Range<usize> {
        let start = self.start.load(Relaxed);
        start..start + self.bytes()
    }

    /// Switches read-around for a transaction, or for a part of one, while the guard lives.
    pub(super) fn enter(&self, pattern: AccessPattern) -> ReadAroundGuard<'_> {
        self.read_around.enter(pattern, Instant::now())
    }

    /// Asks for the upper pages if the first page of the file, which every transaction reads, has
    /// left the page cache. Returns whether that was so, now or a moment ago.
    pub(super) fn prefetch_if_cold(&self, env: &Env<WithoutTls>) -> bool {
        let is_cached = page_cache::is_cached(self.addresses().start);
        let found_cold = self.cache.locked().found_cold;
        let was_cold = found_cold.is_some_and(|at| at.elapsed() < COLD_DURATION);

        // A sandbox may forbid the question. The page then counts as missing, unless it was asked
        // for a moment ago, because needless requests cost far less than waits for single pages.
        if is_cached.unwrap_or(was_cold) {
            return was_cold;
        }
        let Ok(file) = env.try_clone_inner_file() else { return true };

        let (remembered, commit) = {
            let mut cache = self.cache.locked();
            cache.found_cold = Some(Instant::now());
            cache.recent = None;
            (cache.upper_pages.clone(), cache.commit)
        };
        prefetch_ranges(&file, remembered);

        // Later commits have moved some of those pages.
        if let Some(trees) = TreeReader::new(&file).filter(|trees| trees.meta.transaction != commit)
        {
            self.prefetch_upper_pages(&trees);
        }
        true
    }

    /// Records a read that has waited for the disk.
    pub(super) fn note_waits(&self, waits: &DiskWaits) {
        let faults = waits.faults();
        let mut cache = self.cache.locked();
        let whole_file_faults = cache.file_bytes / READ_AROUND_BYTES as u64;

        let (_, recent) =
            cache.recent.get_or_insert_with(|| (Instant::now(), RecentReads::default()));
        recent.faults += faults;
        recent.unforeseen_faults += faults.saturating_sub(waits.foreseen_faults());
        recent.need_read_around = recent.unforeseen_faults >= TOLERATED_FAULTS
            || recent.faults >= TOLERATED_FAULTS.max(whole_file_faults);
    }

    /// Calls `visit`, if reads have waited for the disk a moment ago.
    pub(super) fn with_recent_reads(&self, visit: &mut dyn FnMut(&mut RecentReads)) {
        let mut cache = self.cache.locked();
        cache.recent.take_if(|(since, _)| since.elapsed() >= COLD_DURATION);
        if let Some((_, recent)) = &mut cache.recent {
            visit(recent);
        }
    }

    /// The offsets of the pages of a value in the map, if it is so large that it has pages of its
    /// own. Only such a value begins directly after the header of a page.
    pub(super) fn own_pages(&self, value: &[u8]) -> Option<Range<u64>> {
        let addresses = self.addresses();
        let address = Some(value.as_ptr().addr()).filter(|address| addresses.contains(address))?;
        let page_bytes = self.page_bytes.load(Relaxed);

        let start = (address - addresses.start).checked_sub(page::PAGE_HEADER_BYTES)?;
        let end = start + page::pages_for(value.len(), page_bytes) * page_bytes;
        start.is_multiple_of(page_bytes).then_some(start as u64..end as u64)
    }

    /// The size of the file's pages, in bytes.
    pub(super) fn page_bytes(&self) -> usize {
        self.page_bytes.load(Relaxed)
    }
}

/// The address of the name of the first table.
fn first_name_address(env: &Env<WithoutTls>) -> heed::Result<Option<usize>> {
    let found = env.open_databases_and_commit(env.read_txn()?, |opener, txn| {
        let names = opener.open_database::<Bytes, Bytes>(txn, None)?;
        let first = names.map(|names| names.first(txn)).transpose()?.flatten();
        let address = first.map(|(name, _)| name.as_ptr().addr());
        Ok::<_, heed::Error>(CommitOrAbort::<(), _>::Abort(address))
    })?;
    Ok(match found {
        CommitOrAbort::Abort(address) => address,
        CommitOrAbort::Commit(()) => None,
    })
}

/// Reads the B-trees of a file's newest commit with `read(2)`. It trusts no page, because a commit
/// may reuse them meanwhile.
struct TreeReader<'a> {
    file: &'a File,
    meta: MetaPage,
}

impl<'a> TreeReader<'a> {
    fn new(file: &'a File) -> Option<Self> {
        let both = last_commits(file).ok()?;
        let metas = both.chunks(page::META_BYTES).filter_map(MetaPage::parse);
        Some(Self { file, meta: metas.max_by_key(|meta| meta.transaction)? })
    }

    fn offsets(&self, page: usize) -> Range<u64> {
        let page_bytes = self.meta.page_bytes as u64;
        let start = (page as u64).saturating_mul(page_bytes);
        start..start.saturating_add(page_bytes)
    }

    fn read(&self, page: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; self.meta.page_bytes];
        self.file.read_exact_at(&mut bytes, self.offsets(page).start).ok()?;
        Some(bytes)
    }

    /// The offset of the name of the first table. The few names of an environment fit into one
    /// page.
    fn first_name_offset(&self) -> Option<usize> {
        let root = self.meta.main.root?;
        let bytes = self.read(root)?;
        let name = page::nodes(&bytes, root, true)?.first()?.key;
        Some(self.offsets(root).start as usize + (name.as_ptr().addr() - bytes.as_ptr().addr()))
    }

    fn tables(&self) -> Option<Vec<BTreeHeader>> {
        let root = self.meta.main.root?;
        let bytes = self.read(root)?;
        page::nodes(&bytes, root, true)?.iter().map(|node| BTreeHeader::parse(node.data)).collect()
    }

    fn children(&self, branch: usize) -> Option<Vec<usize>> {
        let bytes = self.read(branch)?;
        Some(page::nodes(&bytes, branch, false)?.iter().map(page::PageNode::child).collect())
    }

    /// Asks for the upper pages, or for all pages of the B-trees, one level at a time. Returns
    /// their offsets.
    fn prefetch(&self, tables: &[BTreeHeader], wants_all: bool) -> Vec<Range<u64>> {
        let first_pages = (0..page::META_PAGES).chain(self.meta.main.root);
        let mut found: Vec<_> = first_pages.map(|page| self.offsets(page)).collect();

        // Each page of a level comes with its height above the leaves, counted from 1. No file has
        // more pages than its last one says, so the search ends even if the pages form a cycle.
        let mut level: Vec<(usize, usize)> =
            tables.iter().filter_map(|table| Some((table.root?, table.depth))).collect();
        while !level.is_empty() && found.len() <= self.meta.last_page {
            let known = found.len();
            found.extend(level.iter().map(|(page, _)| self.offsets(*page)));
            prefetch_ranges(self.file, found[known..].iter().cloned());

            for (branch, height) in std::mem::take(&mut level) {
                let children = if height > 1 { self.children(branch) } else { None };
                let children = children.unwrap_or_default();
                let are_few_leaves = height == 2 && children.len() <= FEW_LEAVES;
                let count = if wants_all || are_few_leaves { usize::MAX } else { 1 };
                level.extend(children.into_iter().take(count).map(|child| (child, height - 1)));
            }
        }
        joined(found, 0)
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use crate::lmdb::{EnvLimits, Environment};

    #[test]
    fn a_file_counts_as_cold_if_the_kernel_does_not_tell() {
        let dir = tempfile::tempdir().unwrap();
        let limits = EnvLimits { map_bytes: 1 << 20, max_map_bytes: 1 << 20, readers: 4 };
        let env = Environment::open(dir.path(), limits, ["t"]).unwrap();
        assert!(!env.prefetch_if_cold());

        // The question fails for an address that is not the start of a page, as in a sandbox.
        env.map.start.fetch_add(1, Relaxed);
        assert!(env.prefetch_if_cold());

        // The further requests of the same query do not ask for the pages again.
        let soon = Instant::now() + Duration::from_hours(1);
        env.map.cache.locked().found_cold = Some(soon);
        assert!(env.prefetch_if_cold());
        assert_eq!(env.map.cache.locked().found_cold, Some(soon));
    }
}
