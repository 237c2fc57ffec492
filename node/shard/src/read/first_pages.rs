//! Reads the first pages of several shards in one job, because handing each shard to a thread would
//! cost more than reading it. Only shards that must come from the disk are worth further threads.
//!
//! A *page* is one portion of a read's results. A *quick seat* is a reservation of memory in the
//! admission class for short reads, and a *time slice* is one turn on a blocking thread.
//!
//! Invariant: the work for each shard is bounded, and so are the bytes of all pages. A shard that
//! needs more, or that fails, gets no page here, and is left to a read of its own. Once no caller
//! waits, no further shard is read. The request takes a quick seat for each time slice, so it lets
//! other reads pass.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    vec,
};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    id::ShardId,
    select::{Evaluator, Listed, Matcher},
};

use super::{
    access::Access,
    admission::Class,
    concurrent::ConcurrentShards,
    evaluate::Selecting,
    list::Listing,
    memory::Lease,
    paged::{PagedRead, SteppedRead},
};
use crate::{ShardStore, StoreState, request::time_slice::TimeSlice};

/// The number of steps that a shard gets for its first page. The first number applies until a shard
/// has produced no page, and the second from then on, because the work on such a shard is wasted.
const STEPS_PER_SHARD: [usize; 2] = [7, 4];
/// The number of time slices that a request gets while other reads wait. Time slices that end early
/// do not count.
const MAX_TIME_SLICES: u32 = 10;
/// Pages up to this total size need no lease of memory.
const UNLEASED_BYTES: usize = 32 << 10;

/// The kind of results that are read from each shard.
pub enum Wanted {
    /// The answers of a selection.
    Answers(Evaluator),
    /// A list of names.
    Names {
        /// The only measurement to look at, if any.
        measurement: Option<Bytes>,
        /// The condition that a series must meet.
        condition: Matcher,
        /// The kind of names.
        listed: Listed,
    },
}

/// A request for the first pages of some shards.
pub struct FirstPages {
    /// The kind of results.
    pub wanted: Wanted,
    /// The condition as a cache key. It must be the same only for the same condition.
    pub encoded_condition: Bytes,
    /// The size of each page.
    pub page_bytes: usize,
    /// The most memory of the answer for one series.
    pub answer_bytes: usize,
    /// The time slices that the request has used up.
    pub time_slices: AtomicU32,
}

/// The first encoded answers or names of a shard.
pub struct FirstPage {
    /// The answers or names.
    pub entries: Vec<Bytes>,
    /// Whether the shard has no further entries.
    pub is_complete: bool,
}

impl ShardStore {
    /// Reads the first page of each shard for which that is quick. Also returns the lease of memory
    /// for the pages and a copy of them.
    #[boxed]
    pub async fn first_pages(
        &self,
        shards: &[ShardId],
        request: &Arc<FirstPages>,
    ) -> (Vec<Option<FirstPage>>, Lease) {
        let left = shards.iter().map(|id| self.access(*id).ok()).collect::<Vec<_>>().into_iter();
        let headroom = shards.len().saturating_mul(request.page_bytes);
        let mut reading = FirstPagesJob {
            left,
            pages: Vec::new(),
            bytes: 0,
            max_total_bytes: headroom,
            lease: self.lease(),
            is_cold: false,
        };
        while reading.left.len() > 0 && !reading.is_full() {
            let page_bytes = Selecting::page_bytes(request.page_bytes);
            let mut seat = self.seat(Class::Quick, page_bytes, request.answer_bytes);
            if seat.take().await.is_err()
                || (request.time_slices.load(Relaxed) >= MAX_TIME_SLICES && seat.is_awaited())
            {
                break;
            }
            let request = Arc::clone(request);
            let store = Arc::clone(&self.inner);
            let time_slice =
                seat.run(move |time_slice| reading.advance(&store, &request, &time_slice));
            let Ok(rest) = time_slice.await else { return (Vec::new(), self.lease()) };
            reading = rest;
        }
        reading.pages.resize_with(shards.len(), || None);
        (reading.pages, reading.lease)
    }
}

/// The pages so far, and the shards that are left.
struct FirstPagesJob {
    left: vec::IntoIter<Option<Access>>,
    pages: Vec<Option<FirstPage>>,
    bytes: usize,
    /// The limit on the total size of the pages. A page ends with the entry that fills it, and that
    /// entry alone may be many times as large.
    max_total_bytes: usize,
    lease: Lease,
    /// Whether a shard had to come from the disk.
    is_cold: bool,
}

impl FirstPagesJob {
    /// Reads shards until the time slice is over. This call blocks.
    fn advance(mut self, store: &StoreState, request: &FirstPages, time_slice: &TimeSlice) -> Self {
        let read_bytes = store.reads().read_bytes(Selecting::page_bytes(request.page_bytes));
        let shard_bytes = read_bytes.saturating_add(request.answer_bytes);
        let mut shards = ConcurrentShards::new(store, shard_bytes, self.is_cold);

        while !self.is_full() && self.left.len() > 0 {
            // Each shard gets a whole time slice.
            let steps = STEPS_PER_SHARD[usize::from(self.pages.iter().any(Option::is_none))];
            let read = |access: Option<Access>| request.read(access?, time_slice.timed(), steps);
            for page in shards.next(&mut self.left, read) {
                self.keep(page);
            }
            if time_slice.is_over_now() {
                request.time_slices.fetch_add(1, Relaxed);
                break;
            }
        }

        self.is_cold = shards.is_cold();
        self
    }

    const fn is_full(&self) -> bool {
        self.bytes >= self.max_total_bytes
    }

    /// Adds the page of the next shard. Cold shards are read several at once, so a page may arrive
    /// after the limit was reached. It is dropped, and its shard is left to a read of its own.
    fn keep(&mut self, page: Option<FirstPage>) {
        if self.is_full() {
            return;
        }
        self.bytes += page.iter().flat_map(|page| &page.entries).map(Bytes::len).sum::<usize>();
        self.pages.push(page);

        // The lease also covers copies of the pages. Without spare memory, keep this page but no
        // further one.
        let leased = 3 * self.bytes.saturating_sub(UNLEASED_BYTES);
        if !self.lease.cover(leased) {
            self.lease.hold(leased);
            self.max_total_bytes = 0;
        }
    }
}

impl FirstPages {
    fn read(&self, access: Access, time_slice: TimeSlice, steps: usize) -> Option<FirstPage> {
        let encoded = Some(self.encoded_condition.clone());
        let bytes = self.page_bytes;
        match &self.wanted {
            Wanted::Answers(evaluator) => {
                Selecting::begin(access, (evaluator.clone(), encoded), None, bytes)
                    .first_page(time_slice, steps)
            }
            Wanted::Names { measurement, condition, listed } => {
                let series = (measurement.clone(), condition.clone(), encoded);
                Listing::begin(access, series, listed.clone(), None, bytes)
                    .first_page(time_slice, steps)
            }
        }
    }
}

/// Reads the first page. This call blocks.
pub(super) fn of<S: SteppedRead<Item = Bytes>>(
    mut read: PagedRead<S>,
    time_slice: TimeSlice,
    steps: usize,
) -> Option<FirstPage> {
    let entries =
        read.page_within(time_slice, steps).into_iter().collect::<Result<Vec<_>, _>>().ok()?;
    let is_complete = read.is_over();
    (is_complete || !entries.is_empty()).then_some(FirstPage { entries, is_complete })
}
