//! Limits the memory that a query uses for the owners' answers. An answer comes in *pages* of
//! bounded size. This module chooses the size of the pages, and limits how many are fetched at a
//! time.
//!
//! Invariants:
//!
//! - The query holds one page for every owner that it reads. Fetching a second page in advance
//!   needs a permit.
//! - A query that the nodes evaluate, or that lists names, divides its memory limit among all its
//!   buffers. The nodes cut long series into pieces that fit. If the limit is too small to read all
//!   owners at once, they are read a few at a time.
//! - The op `Scan` cuts a series by rows and not by bytes, so only the memory of its pages is
//!   limited. That limit is `query_bytes`, but always allows one page for each owner, and one more
//!   for every sixteen owners.
//! - Pages are fetched in the order in which they were requested.
//! - All [`ReplicaPager`](super::pages::ReplicaPager) of a query share one budget.

use std::{
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use quorate_protocol::select::ANSWER_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// The range of page sizes, in encoded bytes.
const PAGE_BYTES: std::ops::Range<usize> = 256 << 10..8 << 20;
/// The number of pages that are fetched concurrently. By default a node serves 32 queries per
/// certificate, and other clients may share the certificate.
const MAX_CONCURRENT_PAGES: usize = 16;
/// In a query with a limit, the first page gets this many bytes for each wanted row, window or
/// name, but at least `MIN_FIRST_PAGE_BYTES`.
const BYTES_PER_ITEM: usize = 256;
const MIN_FIRST_PAGE_BYTES: usize = 4 << 10;
/// The factor by which each page is larger than the one before, up to the maximum size.
const PAGE_GROWTH_FACTOR: u32 = 4;

/// The minimum memory of a read, in bytes: a fixed amount, and an amount for each replica that it
/// reads.
const MIN_FIXED_BYTES: usize = 256 << 10;
const MIN_BYTES_PER_REPLICA: usize = 48 << 10;
/// The memory above which a read gets no faster, in bytes: a fixed amount, and an amount for each
/// replica.
const AMPLE_FIXED_BYTES: usize = 24 << 20;
const AMPLE_BYTES_PER_REPLICA: usize = 2 << 20;

/// Up to this many replicas, a read always gets enough memory to keep all of them open. A read of
/// more replicas may have to visit them a few at a time, as the module `sweep` does.
const MAX_OPEN_REPLICAS: usize = 128;
/// The minimum memory, in bytes, of a read that visits its shards a few at a time. It is a fixed
/// amount, plus an amount to keep track of each replica.
const SWEEP_FIXED_BYTES: usize = 4 << 20;
const SWEEP_BYTES_PER_REPLICA: usize = 288;

/// The limits of a read that has too little memory to read all its shards at once. Such a read runs
/// in *sweeps*: passes over the shards that visit a few at a time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MultiPassLimits {
    /// The number of owners that are read at once.
    pub(crate) owners: usize,
    /// The bytes for series that are buffered until the remaining shards have been visited.
    pub(crate) kept_bytes: usize,
}

/// The memory budget of one query for the owners' answers, which arrive in pages.
#[derive(Clone, Debug)]
pub(crate) struct PageBudget {
    size: PageSizing,
    /// Bytes of an owner's first page, if the query has a limit.
    limited_first_page_bytes: Option<u32>,
    /// Whether this budget is for fetching the rest of the long series that the application is
    /// receiving now. That series may come in larger pieces than the series that still wait for
    /// their turn.
    is_for_front: bool,
    read_ahead_permits: Arc<Semaphore>,
    permits: Arc<Semaphore>,
}

#[derive(Clone, Debug)]
enum PageSizing {
    /// Every page of a scan may have this many bytes.
    Pages(usize),
    Own(Arc<WholeQueryLimit>),
}

/// A memory limit for the whole query.
///
/// Half of the limit is for the owners whose answers have not ended. For each of them the query
/// holds the current page of the answer, perhaps the next page, and the decoded result for the next
/// series. An eighth of the limit is for results that wait for the application. The rest is for the
/// series that is being delivered, of which about four pieces are in flight at once.
#[derive(Debug)]
struct WholeQueryLimit {
    bytes: usize,
    /// Whether the query returns aggregated windows. Decoded windows take four times their encoded
    /// size, so the nodes are asked to cut a series into smaller pieces.
    has_windows: bool,
    owners: usize,
    finished_replicas: AtomicUsize,
    /// Whether the read visits its shards a few at a time (see `sweep`). If so, it buffers series
    /// in a second allowance of the same size as `bytes`, and `owners` counts only the owners that
    /// are read at once.
    is_swept: bool,
    /// Whether the limit also covers the results that wait for the application.
    covers_read_ahead: bool,
}

impl WholeQueryLimit {
    fn live(&self) -> usize {
        self.owners.saturating_sub(self.finished_replicas.load(Relaxed)).max(1)
    }

    /// The bytes that each unfinished owner may use.
    fn share(&self) -> usize {
        self.bytes / 2 / self.live()
    }

    /// The size in bytes at which the answer for a series is cut into pieces. The series that is
    /// being delivered (`is_for_front`) gets larger pieces, because only one shard at a time
    /// delivers it.
    fn cut(&self, is_for_front: bool) -> usize {
        let (in_share, in_all) = if self.has_windows { (7, 48) } else { (4, 21) };
        let front = (self.bytes / in_all).min(ANSWER_BYTES);
        if is_for_front { front } else { front.min(self.share() / in_share) }
    }
}

impl PageBudget {
    /// The budget of a scan that reads from `owners` owners at once, and has `bytes` for their
    /// pages.
    pub(crate) fn new(bytes: usize, owners: usize) -> Self {
        let owners = owners.max(1);
        // Half of the bytes are reserved for reading ahead.
        let page = (bytes / owners / 2).clamp(PAGE_BYTES.start, PAGE_BYTES.end);
        let left = bytes.saturating_sub(page.saturating_mul(owners)) / page;
        let ahead = left.max(owners / 16).min(owners);
        Self::of(PageSizing::Pages(page), ahead)
    }

    fn of(size: PageSizing, ahead: usize) -> Self {
        let [ahead, permits] =
            [ahead, MAX_CONCURRENT_PAGES].map(|count| Arc::new(Semaphore::new(count)));
        Self {
            size,
            limited_first_page_bytes: None,
            is_for_front: false,
            read_ahead_permits: ahead,
            permits,
        }
    }

    /// Creates the budget of a query that the nodes evaluate, or that lists names. The query's
    /// memory stays within `bytes`, or within `query_bytes` if `bytes` is `None`.
    pub(crate) fn within(
        bytes: Option<usize>,
        query_bytes: usize,
        owners: usize,
        has_windows: bool,
    ) -> Self {
        let owners = owners.max(1);
        let covers_read_ahead = bytes.is_some();
        let bytes = bytes.unwrap_or(query_bytes).max(Self::min_memory_bytes(owners));
        let is_swept = bytes < Self::min_memory_to_merge(owners);
        let (bytes, owners) = if is_swept {
            let half = (bytes - owners * SWEEP_BYTES_PER_REPLICA) / 2;
            (half, ((half - MIN_FIXED_BYTES) / MIN_BYTES_PER_REPLICA).min(MAX_OPEN_REPLICAS))
        } else {
            (bytes, owners)
        };
        let ended = AtomicUsize::new(0);
        let size = WholeQueryLimit {
            bytes,
            has_windows,
            owners,
            finished_replicas: ended,
            is_swept,
            covers_read_ahead,
        };
        Self::of(PageSizing::Own(Arc::new(size)), owners.div_ceil(2))
    }

    /// The budget of a list that asks each node once for all its shards, and so needs no memory for
    /// each of the `owners`. If the list must ask shard by shard, it visits a few at a time.
    pub(crate) fn for_unions(bytes: usize, owners: usize) -> Self {
        if bytes >= Self::min_memory_bytes(owners) {
            return Self::within(Some(bytes), bytes, owners, false);
        }
        let half = bytes / 2;
        let size = WholeQueryLimit {
            bytes: half,
            has_windows: false,
            owners: (half.saturating_sub(MIN_FIXED_BYTES) / MIN_BYTES_PER_REPLICA)
                .clamp(1, MAX_OPEN_REPLICAS),
            finished_replicas: AtomicUsize::new(0),
            is_swept: true,
            covers_read_ahead: true,
        };
        Self::of(PageSizing::Own(Arc::new(size)), 1)
    }

    /// Returns a new budget with the same memory, divided among `answers` concurrent answers.
    /// Returns `None` if they do not fit.
    pub(super) fn divided_among(&self, answers: usize) -> Option<Self> {
        let own = self.own()?;
        let budget =
            Self::within(own.covers_read_ahead.then_some(own.bytes), own.bytes, answers, false);
        // A read that visits its shards a few at a time has set half of its memory aside to buffer
        // series, and `own.bytes` is only the other half. Both halves are available here.
        let most = if own.is_swept { 2 * own.bytes } else { own.bytes };
        (MIN_FIXED_BYTES + answers * MIN_BYTES_PER_REPLICA <= most)
            .then_some(Self { limited_first_page_bytes: self.limited_first_page_bytes, ..budget })
    }

    /// The minimum memory of a read from this many owners, in bytes.
    pub(crate) const fn min_memory_bytes(owners: usize) -> usize {
        if owners > MAX_OPEN_REPLICAS {
            SWEEP_FIXED_BYTES + owners * SWEEP_BYTES_PER_REPLICA
        } else {
            Self::min_memory_to_merge(owners)
        }
    }

    /// The minimum memory with which a read keeps this many owners open at once, in bytes.
    pub(crate) const fn min_memory_to_merge(owners: usize) -> usize {
        MIN_FIXED_BYTES + owners * MIN_BYTES_PER_REPLICA
    }

    /// The limits for reading the shards a few at a time, or `None` if there is enough memory to
    /// read all at once.
    pub(crate) fn multi_pass_limits(&self) -> Option<MultiPassLimits> {
        let own = self.own().filter(|own| own.is_swept)?;
        Some(MultiPassLimits { owners: own.owners, kept_bytes: own.bytes })
    }

    fn own(&self) -> Option<&WholeQueryLimit> {
        if let PageSizing::Own(own) = &self.size { Some(own) } else { None }
    }

    /// Gives the memory of finished owners to the remaining ones. Often many shards finish
    /// immediately, because they lack the query's measurement.
    pub(crate) fn release(&self, owners: usize) {
        if let Some(own) = self.own() {
            own.finished_replicas.fetch_add(owners, Relaxed);
        }
    }

    /// The maximum size of a page, in bytes.
    fn page(&self) -> u32 {
        // A page of tiny entries takes four times its encoded size in memory. Pages have at most 8
        // MiB, so the casts are lossless.
        match &self.size {
            PageSizing::Pages(bytes) => *bytes as u32,
            PageSizing::Own(own) => (own.share() / 6).min(PAGE_BYTES.end) as u32,
        }
    }

    /// The range of sensible memory limits for a read from `owners` owners, in a client with this
    /// `query_bytes`.
    pub(crate) fn useful_memory_range(owners: usize, query_bytes: usize) -> RangeInclusive<usize> {
        let least = Self::min_memory_bytes(owners.max(1));
        let ample = AMPLE_FIXED_BYTES + owners.max(1) * AMPLE_BYTES_PER_REPLICA;
        least..=ample.min(query_bytes).max(least)
    }

    /// The budget for fetching the rest of the long series that the application is receiving now.
    /// It allows larger pieces.
    pub(crate) fn at_front(&self) -> Self {
        Self { is_for_front: true, ..self.clone() }
    }

    /// Whether this budget already allows pieces of a series that are as large as those of
    /// `at_front`.
    pub(crate) fn is_at_front(&self) -> bool {
        self.own().is_none_or(|own| own.cut(self.is_for_front) == own.cut(true))
    }

    /// The size in bytes at which nodes should cut the answer for a series, or `None` for their
    /// default.
    pub(crate) fn cut(&self) -> Option<u32> {
        let cut = self.own()?.cut(self.is_for_front);
        (cut < ANSWER_BYTES).then_some(cut as u32)
    }

    /// The bytes of results that may wait for the application, if the query has its own memory
    /// limit.
    pub(crate) fn read_ahead(&self) -> Option<usize> {
        self.own().filter(|own| own.covers_read_ahead).map(|own| own.bytes / 8)
    }

    /// Adapts the page sizes to a query that wants at most `limit` rows, windows or names. The
    /// owners are not told that limit, and the size of a result is unknown. So the first page is
    /// small, and later pages grow.
    pub(crate) fn for_limit(self, limit: Option<usize>) -> Self {
        let few = limit.and_then(|limit| {
            u32::try_from(limit.saturating_mul(BYTES_PER_ITEM).max(MIN_FIRST_PAGE_BYTES)).ok()
        });
        Self { limited_first_page_bytes: few, ..self }
    }

    /// Bytes of an owner's first page.
    pub(crate) fn first(&self) -> u32 {
        self.limited_first_page_bytes.unwrap_or(u32::MAX).min(self.page())
    }

    /// The size of the page that follows a page of `bytes`.
    pub(super) fn next(&self, bytes: u32) -> u32 {
        // When the shards are visited a few at a time, only one shard at a time is read beyond its
        // first page. Its later pages may therefore be larger.
        let swept = self.own().filter(|own| own.is_swept).map_or(0, |own| own.bytes / 48);
        let most = self.page().max(swept.min(PAGE_BYTES.end) as u32);
        self.limited_first_page_bytes
            .map_or(u32::MAX, |_| bytes.saturating_mul(PAGE_GROWTH_FACTOR))
            .min(most)
    }

    /// Whether a page of `bytes` has the maximum size. Only then is it worth fetching the next page
    /// in advance, because a smaller page may already satisfy the query's limit.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        bytes >= self.page() as usize
    }

    /// Takes a permit to read a page ahead, if one is free.
    pub(super) fn try_reserve(&self) -> Option<OwnedSemaphorePermit> {
        // The semaphore was sized for all owners. The memory of finished owners has since gone into
        // larger pages for the remaining owners, so the permits of the finished owners must stay
        // unused.
        let unused = self.own().map_or(0, |own| own.owners.div_ceil(2) - own.live().div_ceil(2));
        let has_room = self.read_ahead_permits.available_permits() > unused;
        has_room.then(|| Arc::clone(&self.read_ahead_permits).try_acquire_owned().ok())?
    }

    /// Waits until another page may be fetched.
    pub(super) async fn permit(&self) -> Option<SemaphorePermit<'_>> {
        // Acquiring cannot fail, because the semaphore is never closed.
        self.permits.acquire().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_and_what_is_ahead_fit_into_what_a_query_may_have() {
        for (bytes, owners) in [(64 << 20, 1), (64 << 20, 2), (64 << 20, 40), (64 << 20, 128)] {
            let budget = PageBudget::new(bytes, owners);
            let pages = owners + budget.read_ahead_permits.available_permits();
            assert!(budget.page() as usize * pages <= bytes, "{owners}: {budget:?}");
            assert!(
                budget.read_ahead_permits.available_permits() >= owners.min(6),
                "{owners}: {budget:?}"
            );
        }
        // Pages have a minimum size, so memory grows with the number of owners.
        for owners in [300, 3_000] {
            let budget = PageBudget::new(64 << 20, owners);
            assert_eq!(budget.page(), 256 << 10);
            assert_eq!(budget.read_ahead_permits.available_permits(), owners / 16);
        }
        assert_eq!(PageBudget::new(1, 2).read_ahead_permits.available_permits(), 0);
    }

    #[test]
    fn owners_that_have_ended_leave_their_memory_to_the_others() {
        let within = |owners| PageBudget::within(Some(8 << 20), 0, owners, false);
        let sizes = |budget: &PageBudget| {
            let ahead: Vec<_> = std::iter::from_fn(|| budget.try_reserve()).collect();
            (budget.next(1), budget.cut(), ahead.len())
        };
        let budget = within(100);
        assert_eq!(sizes(&budget), (6_990, Some(10_485), 50));
        budget.release(90);
        assert_eq!(sizes(&budget), sizes(&within(10)));
        budget.release(20);
        assert_eq!(sizes(&budget), sizes(&within(1)));
    }

    #[test]
    fn a_read_of_many_shards_opens_as_many_as_its_size_allows() {
        let min_bytes = |owners| *PageBudget::useful_memory_range(owners, 64 << 20).start();
        let open = |bytes, owners| {
            PageBudget::within(Some(bytes), 0, owners, false)
                .multi_pass_limits()
                .map(|sweeping| sweeping.owners)
        };
        assert!(
            min_bytes(10_000) < 7 << 20
                && size_of::<crate::read::plan::ShardReadPlan>() + 32 <= SWEEP_BYTES_PER_REPLICA
        );
        assert_eq!([open(0, 128), open(0, 129), open(0, 10_000)], [None, Some(37), Some(37)]);
        assert_eq!([open(64 << 20, 1_000), open(64 << 20, 10_000)], [None, Some(128)]);
        let by_default = PageBudget::within(None, 64 << 20, 10_000, false);
        assert_eq!(by_default.multi_pass_limits().map(|sweeping| sweeping.owners), Some(128));
    }

    #[test]
    fn a_query_with_a_small_limit_starts_with_a_small_page() {
        let budget = PageBudget::new(64 << 20, 2).for_limit(Some(2));
        let mut sizes = vec![budget.first()];
        while let Some(last) = sizes.last().filter(|last| !budget.is_full(**last as usize)) {
            sizes.push(budget.next(*last));
        }
        assert_eq!(sizes, [4, 16, 64, 256, 1024, 4096, 8192].map(|kib| kib << 10));
        assert_eq!(PageBudget::new(1, 2).for_limit(None).first(), 256 << 10);
    }
}
