//! Runs a read in bounded steps, and hands out its results in pages.
//!
//! A *step* is a unit of work, whose cost is counted in stored bytes. A *page* is the portion of
//! results that a caller gets at once, and may take several steps. A *time slice* is the read's
//! current turn on a blocking thread.
//!
//! Invariants: a step is at most one read transaction, and ends when it has read or produced about
//! its allowance of bytes, or when its time slice is over. So a read keeps only the results of one
//! step and one page. A step that fails returns none of its results, and ends the read. Once no
//! caller waits for the page, the step ends early and no other follows.

use std::{collections::VecDeque, sync::Arc};

use super::{access::Access, memory::Lease, stored::DECODED_SIZE_RATIO};
use crate::{
    error::{ScanError, ShardError},
    request::time_slice::TimeSlice,
};

/// The number of steps after which the time slice of a query ends, even without results and under a
/// paused clock.
const MAX_STEPS_PER_SLICE: usize = 32;

/// A read that advances in steps.
pub(super) trait SteppedRead {
    type Item;

    /// Performs the next step, and returns whether that was the last one.
    fn step(
        &mut self,
        access: &mut Access,
        output: &mut StepOutput<Self::Item>,
    ) -> Result<bool, ShardError>;
}

/// The results of a step, and the work that it may still do.
pub(super) struct StepOutput<T> {
    /// The results, each with its approximate size in bytes.
    items: VecDeque<(usize, Result<T, ScanError>)>,
    /// The stored bytes that the step may still read.
    read_bytes_left: usize,
    /// The bytes of results that the step may still make.
    result_bytes_left: usize,
    pub(super) time_slice: TimeSlice,
}

impl<T> StepOutput<T> {
    /// Adds a result of about this many bytes.
    pub(super) fn push(&mut self, bytes: usize, item: Result<T, ScanError>) {
        self.spend(bytes / DECODED_SIZE_RATIO);
        self.result_bytes_left = self
            .result_bytes_left
            .saturating_sub(bytes + size_of::<(usize, Result<T, ScanError>)>());
        self.items.push_back((bytes, item));
    }

    /// Counts work that costs as much as reading this many stored bytes.
    pub(super) const fn spend(&mut self, bytes: usize) {
        self.read_bytes_left = self.read_bytes_left.saturating_sub(bytes);
    }

    /// Lends the step's allowance to `work`, which pushes no results of its own, but may push
    /// errors.
    pub(super) fn lend<U, R>(&mut self, work: impl FnOnce(&mut StepOutput<U>) -> R) -> R {
        let mut lent = StepOutput {
            items: VecDeque::new(),
            read_bytes_left: self.read_bytes_left,
            result_bytes_left: self.result_bytes_left,
            time_slice: self.time_slice.clone(),
        };
        let outcome = work(&mut lent);

        self.read_bytes_left = lent.read_bytes_left;
        for (bytes, item) in lent.items {
            if let Err(error) = item {
                self.push(bytes, Err(error));
            }
        }
        outcome
    }

    /// Whether the step should end.
    pub(super) fn is_full(&self) -> bool {
        self.read_bytes_left == 0 || self.result_bytes_left == 0 || self.time_slice.is_over()
    }
}

/// The results of one page.
pub(crate) type ResultPage<T> = Vec<Result<T, ScanError>>;

/// A read in progress. Iterating blocks.
pub(super) struct PagedRead<S: SteppedRead> {
    access: Access,
    read: S,
    output: StepOutput<S::Item>,
    page_bytes: usize,
    /// The allowance of the next step.
    step_bytes: usize,
    has_ended: bool,
    /// The memory of a read that bypasses admission control, and so has no seat that covers it.
    _unseated: Option<Lease>,
}

impl<S: SteppedRead> PagedRead<S> {
    pub(super) fn new(access: Access, read: S, page_bytes: usize) -> Self {
        let step_bytes = access.store.config.scan_bytes.max(1);
        let page_bytes = page_bytes.clamp(1, step_bytes.min(access.store.reads().step_bytes));
        let output = StepOutput {
            items: VecDeque::new(),
            read_bytes_left: 0,
            result_bytes_left: 0,
            time_slice: TimeSlice::default(),
        };
        Self { access, read, output, page_bytes, step_bytes, has_ended: false, _unseated: None }
    }

    /// Wraps the read in another one with the same kind of results.
    pub(super) fn map_read<W: SteppedRead<Item = S::Item>>(
        self,
        wrap: impl FnOnce(S) -> W,
    ) -> PagedRead<W> {
        let Self { access, read, output, page_bytes, step_bytes, has_ended, _unseated } = self;
        PagedRead { access, read: wrap(read), output, page_bytes, step_bytes, has_ended, _unseated }
    }

    /// Counts the memory of a read that must not wait for a seat, such as that of a repair.
    pub(super) fn without_seat(self) -> Self {
        let memory = self.access.store.reads();
        let mut lease = memory.lease();
        lease.hold(memory.read_bytes(self.page_bytes));
        Self { _unseated: Some(lease), ..self }
    }

    /// Whether all results were handed out.
    pub(super) fn is_over(&self) -> bool {
        self.has_ended && self.output.items.is_empty()
    }

    /// Returns a guard for the caller that waits for a page. Once the guard is dropped, the read
    /// stops with an error.
    pub(super) fn awaited(&mut self) -> Arc<()> {
        let (time_slice, guard) = TimeSlice::until_dropped();
        self.enter(time_slice);
        guard
    }

    fn enter(&mut self, time_slice: TimeSlice) {
        self.access.time_slice = time_slice.clone();
        self.output.time_slice = time_slice;
    }

    /// Performs one step with a new allowance. An error replaces its results, and ends the read.
    fn step(&mut self) {
        self.access.store.reads().lend_to_windows();
        self.output.read_bytes_left = self.step_bytes;
        let most = self.access.store.reads().step_bytes;
        self.output.result_bytes_left =
            self.page_bytes.saturating_mul(DECODED_SIZE_RATIO).clamp(4 << 10, most);
        self.access.time_slice.count_step();
        // Steps grow, because a read with a small page may have to go far before it finds a row.
        let most = self.access.store.config.scan_bytes.max(1);
        self.step_bytes = self.step_bytes.saturating_mul(2).min(most);
        let mut is_last = Err(ShardError::Closed);
        if !self.access.time_slice.is_abandoned() {
            is_last = self.read.step(&mut self.access, &mut self.output);
        }
        // Loops skip their remaining work once the caller has gone, so the results may be
        // incomplete.
        if self.access.time_slice.is_abandoned() {
            is_last = is_last.and(Err(ShardError::Closed));
        }
        self.has_ended = is_last.unwrap_or_else(|error| {
            self.output.items = [(0, Err(error.into()))].into();
            true
        });
    }

    /// Reads about one page of results, in at most `steps` steps. This call blocks.
    pub(super) fn next_page(&mut self, mut steps: usize) -> ResultPage<S::Item> {
        self.step_bytes = self.page_bytes;
        let mut page = Vec::new();
        let mut bytes = 0;
        while bytes < self.page_bytes {
            if let Some((size, item)) = self.output.items.pop_front() {
                bytes += size;
                page.push(item);
            } else if self.has_ended || steps == 0 {
                break;
            } else {
                self.step();
                steps = if self.access.time_slice.is_over_now() { 0 } else { steps - 1 };
            }
        }
        page
    }

    /// Reads about one page of results, or as many as one time slice finds. This call blocks.
    pub(super) fn page_in(&mut self, time_slice: TimeSlice) -> ResultPage<S::Item> {
        self.page_within(time_slice, MAX_STEPS_PER_SLICE)
    }

    /// Like [`Self::page_in`], in at most `steps` steps.
    pub(super) fn page_within(
        &mut self,
        time_slice: TimeSlice,
        steps: usize,
    ) -> ResultPage<S::Item> {
        self.enter(time_slice);
        self.next_page(steps)
    }

    /// The asynchronous form of [`Self::next_page`]. Dropping the future ends the read.
    pub(super) async fn page(mut self) -> Result<(Self, ResultPage<S::Item>), ShardError>
    where
        S: Send + 'static,
        S::Item: Send + 'static,
    {
        let _awaited = self.awaited();
        let store = Arc::clone(&self.access.store);
        let next = store.run_read(move || {
            let page = self.next_page(usize::MAX);
            (self, page)
        });
        Ok(next.await?)
    }
}

impl<S: SteppedRead> Iterator for PagedRead<S> {
    type Item = Result<S::Item, ScanError>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.output.items.is_empty() && !self.has_ended {
            self.step();
        }
        self.output.items.pop_front().map(|(_, item)| item)
    }
}
