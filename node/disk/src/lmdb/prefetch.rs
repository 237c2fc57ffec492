//! Asks the kernel for pages before they are read, so that their waits for the disk overlap.
//!
//! A [lookup](super::AccessPattern::Lookup) gets one page for each page fault. [`Prefetcher`] is
//! its read-ahead, which unlike the kernel's follows the size of the values and not a setting of
//! the device. A table is walked by many separate searches, so each transaction has a few
//! prefetchers that find such walks by themselves; see [`prefetch_after`].
//!
//! Invariant: this is only advice. No answer depends on it, and it waits for no page.

use std::{
    cell::{Cell, RefCell},
    fs::File,
    ops::Range,
    time::{Duration, Instant},
};

use super::AccessPattern;
use crate::platform::page_cache::{self, ThreadDiskUse};

/// The most bytes that one call asks for. The kernel cuts a longer range down to the read-ahead or
/// the largest request of the device.
const REQUEST_BYTES: usize = 128 << 10;
/// The bytes that the kernel reads around a page fault, with its default settings.
pub(super) const READ_AROUND_BYTES: usize = 128 << 10;
/// Ranges of a file with at most this many bytes between them are read as one, because a further
/// request would cost more.
const JOINED_GAP_BYTES: u64 = 12 << 10;
/// A value continues a sequential read if it lies at most this far from the previous one.
const SEQUENTIAL_GAP_BYTES: usize = 64 << 10;
/// A sequential read gets this many times the bytes that it has used so far in advance, within the
/// next two constants.
const AHEAD_FACTOR: usize = 3;
const MIN_AHEAD_BYTES: usize = 64 << 10;
const MAX_AHEAD_BYTES: usize = 1 << 20;
/// The number of walks over tables that a transaction can follow at once.
const TABLE_WALKS: usize = 3;
/// A [`DiskWaits`] asks the kernel at most once in this time.
const WAIT_POLL_INTERVAL: Duration = Duration::from_micros(200);

thread_local! {
    /// The end of the map that this thread's read transaction uses, or 0 without one. The map of
    /// another file may follow it directly.
    static MAP_END: Cell<usize> = const { Cell::new(0) };
    /// The bytes that a page fault in that transaction reads for certain.
    static FAULT_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The prefetchers for the tables of that transaction, the last used one first. There are none
    /// if the tables need no read-ahead.
    static WALKS: RefCell<Option<[Prefetcher; TABLE_WALKS]>> = const { RefCell::new(None) };
    /// The number of page faults that the values which this thread has prefetched account for.
    static FORESEEN_FAULTS: Cell<u64> = const { Cell::new(0) };
    /// The addresses of the pages that this thread has read, while they are recorded.
    static USED_PAGES: RefCell<Option<Vec<Range<usize>>>> = const { RefCell::new(None) };
}

/// Records the pages of the B-trees and values that this thread reads, until [`take_used_pages`].
pub(super) fn record_used_pages() {
    USED_PAGES.set(Some(Vec::new()));
}

/// Ends the recording, and returns the addresses of its pages.
pub(super) fn take_used_pages() -> Vec<Range<usize>> {
    USED_PAGES.take().unwrap_or_default()
}

/// Tells of bytes that the running transaction reads.
pub(super) fn note_used(bytes: &[u8]) {
    USED_PAGES.with_borrow_mut(|used| {
        let Some(used) = used else { return };
        let page_bytes = rustix::param::page_size();
        let address = bytes.as_ptr().addr();
        let start = address / page_bytes * page_bytes;
        let end = (address + bytes.len()).next_multiple_of(page_bytes);

        match used.last_mut() {
            Some(last) if (last.start..=last.end).contains(&start) => last.end = last.end.max(end),
            _ => used.push(start..end),
        }
    });
}

/// Runs a read transaction, whose prefetchers stop at `map_end`. With `has_tables`, all pages of
/// the tables were asked for already.
pub(super) fn within_map(
    map_end: usize,
    pattern: AccessPattern,
    has_tables: bool,
    transaction: impl FnOnce(),
) {
    let is_lookup = pattern == AccessPattern::Lookup;
    MAP_END.set(map_end);
    FAULT_BYTES.set(if is_lookup { rustix::param::page_size() } else { READ_AROUND_BYTES / 2 });
    WALKS.set((is_lookup && !has_tables).then(Default::default));
    transaction();
    MAP_END.set(0);
    WALKS.set(None);
}

/// Tells of a key or a value that the running transaction has found in a table. If it lies close
/// to an earlier one, the following pages are asked for.
pub fn prefetch_after(found: &[u8]) {
    WALKS.with_borrow_mut(|walks| {
        let Some(walks) = walks else { return };

        // An entry that continues no walk replaces the one that was used least recently.
        let address = found.as_ptr().addr();
        let continued = walks.iter().position(|walk| walk.is_near(&(address..address)));
        walks[..=continued.unwrap_or(TABLE_WALKS - 1)].rotate_right(1);
        walks[0].request(found);
    });
}

/// The read-ahead for one sequence of keys or values. It may outlive their transaction.
#[derive(Clone, Debug, Default)]
pub struct Prefetcher {
    /// The addresses of the pages of the last value.
    last: Range<usize>,
    /// The addresses that were last asked for, without a gap.
    requested: Range<usize>,
    /// The size of the pages that the current sequential read has used.
    used_bytes: usize,
}

impl Prefetcher {
    /// Asks for all pages of a value that is about to be read, and for the following pages if the
    /// values so far lay close together. The value must come from the running read transaction.
    pub fn fetch(&mut self, value: &[u8]) {
        note_used(value);

        // The reader may wait for each request, and for the page of the value's key.
        let requests = self.request(value);
        if requests > 0 {
            FORESEEN_FAULTS.set(FORESEEN_FAULTS.get() + requests + 1);
        }
    }

    /// Does the work of [`Self::fetch`], and returns the number of its requests.
    fn request(&mut self, value: &[u8]) -> u64 {
        let value = value.as_ptr().addr()..value.as_ptr().addr() + value.len();
        if self.last.start <= value.start && value.end <= self.last.end {
            return 0;
        }
        let page_bytes = rustix::param::page_size();
        let pages = value.start / page_bytes * page_bytes..value.end.next_multiple_of(page_bytes);
        let wanted = self.advance(pages, FAULT_BYTES.get());

        let end = wanted.end.min(MAP_END.get());
        let mut requests = 0;
        for start in (wanted.start..end).step_by(REQUEST_BYTES) {
            page_cache::prefetch_mapped(start..end.min(start + REQUEST_BYTES));
            requests += 1;
        }
        requests
    }

    /// Whether these addresses continue a sequential read.
    const fn is_near(&self, addresses: &Range<usize>) -> bool {
        addresses.start <= self.last.end + SEQUENTIAL_GAP_BYTES
            && self.last.start <= addresses.end + SEQUENTIAL_GAP_BYTES
    }

    /// Moves on to the pages of the next value, and returns the addresses to ask for.
    fn advance(&mut self, pages: Range<usize>, fault_bytes: usize) -> Range<usize> {
        let mut ahead = 0;
        if self.is_near(&pages) {
            ahead = (AHEAD_FACTOR * self.used_bytes).clamp(MIN_AHEAD_BYTES, MAX_AHEAD_BYTES);
        } else {
            self.used_bytes = 0;
        }
        self.used_bytes += pages.len();
        self.last = pages.clone();

        // A page fault reads that much just as well, and a request would keep it from reading more.
        if pages.len() + ahead <= fault_bytes {
            return 0..0;
        }
        if !(self.requested.start..=self.requested.end).contains(&pages.start) {
            self.requested = pages.start..pages.start;
        }
        // Ask only when half of the lead is used up, so that requests are large.
        if pages.end + ahead / 2 <= self.requested.end {
            return 0..0;
        }
        let wanted = self.requested.end..pages.end + ahead;
        self.requested.end = wanted.end;
        wanted
    }
}

/// Sorts ranges of a file, and joins those with at most `gap` bytes between them.
pub(super) fn joined(ranges: impl IntoIterator<Item = Range<u64>>, gap: u64) -> Vec<Range<u64>> {
    let mut ranges: Vec<_> = ranges.into_iter().collect();
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, previous| {
        let is_close = next.start <= previous.end + gap;
        if is_close {
            previous.end = previous.end.max(next.end);
        }
        is_close
    });
    ranges
}

/// Covers ranges of a file with few requests.
pub(super) fn requests(
    ranges: impl IntoIterator<Item = Range<u64>>,
) -> impl Iterator<Item = Range<u64>> {
    joined(ranges, JOINED_GAP_BYTES).into_iter().flat_map(|range| {
        let end = range.end;
        range.step_by(REQUEST_BYTES).map(move |start| start..end.min(start + REQUEST_BYTES as u64))
    })
}

/// Asks for ranges of a file.
pub(super) fn prefetch_ranges(file: &File, ranges: impl IntoIterator<Item = Range<u64>>) {
    for request in requests(ranges) {
        page_cache::prefetch(file, request);
    }
}

/// Tells whether the thread that has created it had to wait for the disk since.
pub struct DiskWaits {
    at_start: ThreadDiskUse,
    foreseen_at_start: u64,
    last_polled: Instant,
}

impl DiskWaits {
    /// Begins to watch the calling thread.
    #[must_use]
    pub fn watch() -> Self {
        Self {
            at_start: page_cache::thread_disk_use(),
            foreseen_at_start: FORESEEN_FAULTS.get(),
            last_polled: Instant::now(),
        }
    }

    /// Whether the thread has read from the disk. This is cheap, and may be a moment late.
    pub fn has_waited(&mut self) -> bool {
        if self.last_polled.elapsed() < WAIT_POLL_INTERVAL {
            return false;
        }
        self.last_polled = Instant::now();
        page_cache::thread_disk_use() != self.at_start
    }

    /// The number of page faults that have waited for the disk.
    pub(super) fn faults(&self) -> u64 {
        page_cache::thread_disk_use().faults - self.at_start.faults
    }

    /// The number of page faults that the values of [`Prefetcher::fetch`] account for.
    pub(super) fn foreseen_faults(&self) -> u64 {
        FORESEEN_FAULTS.get() - self.foreseen_at_start
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PAGE: usize = 4096;
    const MAP: usize = 1 << 30;

    /// The requests for values of `size` pages at these page numbers.
    fn requests(pages: impl IntoIterator<Item = usize>, size: usize) -> Vec<Range<usize>> {
        let mut prefetcher = Prefetcher::default();
        let value = |page: usize| MAP + page * PAGE..MAP + (page + size) * PAGE;
        let all = pages.into_iter().map(|page| prefetcher.advance(value(page), PAGE));
        all.filter(|request| !request.is_empty()).collect()
    }

    #[test]
    fn scattered_values_get_exactly_their_pages() {
        let found = requests([900, 100, 500], 3);
        assert_eq!(found.iter().map(Range::len).collect::<Vec<_>>(), [3 * PAGE; 3]);
        assert!(requests([900, 100, 500], 1).is_empty());
    }

    #[test]
    fn a_scan_gets_each_page_once_and_in_few_requests_also_if_it_skips_some() {
        for step in [1, 4] {
            let found = requests((0..8192).step_by(step), 1);
            assert!(found.len() < 100, "{} requests", found.len());
            assert!(found[2..].windows(2).all(|pair| pair[0].end == pair[1].start), "{found:?}");
        }
    }

    proptest! {
        #[test]
        fn a_value_of_several_pages_is_asked_for_and_the_lead_is_bounded(
            pages in prop::collection::vec(0_usize..200, 1..60), size in 2_usize..40,
        ) {
            for count in 1..=pages.len() {
                let found = requests(pages[..count].iter().copied(), size);
                let is_requested =
                    |page: usize| found.iter().any(|request| request.contains(&(MAP + page * PAGE)));
                prop_assert!((pages[count - 1]..pages[count - 1] + size).all(is_requested));

                let largest = found.iter().map(Range::len).max().unwrap_or(0);
                prop_assert!(largest <= (1 + AHEAD_FACTOR * (count - 1)) * size * PAGE + MIN_AHEAD_BYTES);
            }
        }
    }
}
