//! Limits the memory that the gateway's HTTP requests hold together. The setting `buffer_bytes`
//! gives the size of this budget.
//!
//! Invariants:
//!
//! - A request reserves memory for everything that it keeps while it waits: its body in every form,
//!   and its batches.
//! - No request waits for memory, because it would meanwhile hold memory that other requests need.
//! - A request that would not fit even into an idle gateway gets 413. A request that does not fit
//!   only because of other requests gets 503.
//! - The long texts of queries take at most half of the budget, so that queries cannot starve
//!   writes.

use quorate_memory::{Counter, Purpose, advice, can_allocate};

use super::refusal::HttpRefusal;

/// A query whose text has at most this many bytes is exempt from the limit on the memory of all
/// long queries.
const SHORT_QUERY_BYTES: usize = 16 << 10;

/// One request's handle to the memory budget that all requests share. It also counts the bytes that
/// this request holds. Clones belong to the same request.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    /// Counts the bytes of all requests.
    by_all: Counter,
    /// Counts the bytes of all queries, which are also in `by_all`.
    by_queries: Counter,
    /// Counts the bytes of this request alone, against the limit for a single request.
    request_usage: Counter,
    purpose: Purpose,
}

/// A reservation of bytes in the memory budget. Dropping it releases them.
#[derive(Debug)]
pub(crate) struct MemoryBudgetShare {
    memory_budget: MemoryBudget,
    of_all: quorate_memory::Share,
    of_queries: quorate_memory::Share,
    request_usage: quorate_memory::Share,
}

impl MemoryBudget {
    pub(crate) fn new(bytes: u32) -> Self {
        let [by_all, by_queries, request_usage] =
            [bytes, bytes / 2, bytes].map(|limit| Counter::new(limit as usize));
        Self { by_all, by_queries, request_usage, purpose: Purpose::Write }
    }

    /// A handle to the same budget for a new request, which holds no memory yet.
    pub(crate) fn for_request(&self) -> Self {
        Self { request_usage: Counter::new(self.total()), purpose: Purpose::Write, ..self.clone() }
    }

    /// A handle to the same budget for a new query, which may take at most half of the budget.
    pub(crate) fn for_query(&self) -> Self {
        Self {
            request_usage: Counter::new(self.by_queries.limit()),
            purpose: Purpose::Query,
            ..self.clone()
        }
    }

    /// The size of the budget: the most bytes that all requests may hold together.
    pub(crate) const fn total(&self) -> usize {
        self.by_all.limit()
    }

    /// Reserves `bytes` outside of any request. Returns `None` if more than `ceiling` bytes of the
    /// budget would then be in use.
    pub(crate) fn take_within(&self, bytes: usize, ceiling: usize) -> Option<MemoryBudgetShare> {
        let mut share = self.for_request().share();
        share.request_usage.resize(bytes);
        share.of_all.grow_if(bytes, |then| then <= ceiling).then_some(share)
    }

    /// Creates a reservation of zero bytes for this request, which can grow later.
    pub(crate) fn share(&self) -> MemoryBudgetShare {
        let [of_all, of_queries, request_usage] =
            [&self.by_all, &self.by_queries, &self.request_usage].map(Counter::share);
        MemoryBudgetShare { memory_budget: self.clone(), of_all, of_queries, request_usage }
    }

    /// Reserves memory for something that the gateway builds, such as a batch. The sender cannot
    /// control that size, so it must never get the request refused as too large. The reservation is
    /// therefore capped at half of the budget, and at what the request may still take. Batches are
    /// cut to about a quarter of the budget.
    pub(crate) fn take_for_work(&self, bytes: usize) -> Result<MemoryBudgetShare, HttpRefusal> {
        let mut share = self.share();
        share.grow(bytes.min(self.total() / 2).min(self.max_additional_bytes()))?;
        Ok(share)
    }

    /// Whether [`Self::take_for_work`] would succeed now for a batch of the usual sizes.
    pub(crate) fn has_spare(&self) -> bool {
        self.by_all.used() + self.total() / 4 <= self.total()
    }

    /// How many more bytes this request could take if it were the only one.
    pub(crate) fn max_additional_bytes(&self) -> usize {
        self.request_usage.limit().saturating_sub(self.request_usage.used())
    }

    /// The answer to a request that needs more than [`Self::max_additional_bytes`].
    pub(crate) fn never_fits(&self) -> HttpRefusal {
        HttpRefusal::too_large(format!(
            "the request takes more than {} bytes of memory while it is read (buffer_bytes); send less at once{}",
            self.request_usage.limit(),
            advice()
        ))
    }
}

impl MemoryBudgetShare {
    /// Reserves `bytes` more bytes. Call this before the memory is kept.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), HttpRefusal> {
        let memory_budget = &self.memory_budget;
        if bytes > memory_budget.max_additional_bytes() {
            return Err(memory_budget.never_fits());
        }

        let MemoryBudget { by_all, request_usage, purpose, .. } = memory_budget;
        let is_short = request_usage.used() + bytes <= SHORT_QUERY_BYTES;
        // The real memory of the process is checked only for a larger request while much of the
        // budget is in use. The process may be short of memory for other reasons, and some requests
        // must still get through then.
        let is_much = !is_short && by_all.used() + bytes > by_all.limit() / 8;
        if is_much && !can_allocate(*purpose, bytes as u64) {
            return Err(HttpRefusal::busy("the process is short of memory"));
        }

        if !self.of_all.grow(bytes) {
            return Err(HttpRefusal::busy(
                "concurrent requests have used up the gateway's request memory (buffer_bytes)",
            ));
        }
        let fits = |then| is_short || then <= request_usage.limit();
        if *purpose == Purpose::Query && !self.of_queries.grow_if(bytes, fits) {
            self.of_all.resize(self.request_usage.bytes());
            return Err(HttpRefusal::busy("too many long queries at once (buffer_bytes)"));
        }
        self.request_usage.resize(self.of_all.bytes());
        Ok(())
    }

    /// Shrinks the reservation to at most `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        for share in [&mut self.of_all, &mut self.of_queries, &mut self.request_usage] {
            share.resize(share.bytes().min(bytes));
        }
    }

    /// Grows or shrinks the reservation to exactly `bytes`.
    pub(crate) fn set(&mut self, bytes: usize) -> Result<(), HttpRefusal> {
        self.shrink_to(bytes);
        if bytes > self.bytes() { self.grow(bytes - self.bytes()) } else { Ok(()) }
    }

    /// Grows the capacity of `vector` to `wanted`, or as far as the request's limit allows, but at
    /// least to `needed`. This reservation then has the size of that capacity.
    pub(crate) fn reserve(
        &mut self,
        vector: &mut Vec<u8>,
        needed: usize,
        wanted: usize,
    ) -> Result<(), HttpRefusal> {
        let most = self.bytes() + self.memory_budget.max_additional_bytes();
        let capacity = wanted.min(most).max(needed);
        // The old allocation lives until it has been copied, so both allocations are counted for a
        // moment. The sum is capped, so that the copy alone never gets a request refused as too
        // large.
        self.set((capacity + vector.capacity()).min(most).max(capacity))?;
        vector.reserve_exact(capacity - vector.len());
        self.shrink_to(capacity);
        Ok(())
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.request_usage.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(taken: Result<(), HttpRefusal>) -> u16 {
        taken.map_or_else(|refusal| refusal.status.as_u16(), |()| 200)
    }

    #[test]
    fn a_request_is_too_large_by_its_own_bytes_and_busy_by_those_of_others() {
        let mine = MemoryBudget::new(100);
        let mut packed = mine.share();
        let mut unpacked = mine.share();
        let mut other = mine.for_request().share();
        assert_eq!([status(packed.grow(30)), status(other.grow(50))], [200, 200]);
        assert_eq!([status(unpacked.grow(71)), status(unpacked.grow(70))], [413, 503]);
        drop(other);
        assert_eq!(status(unpacked.grow(70)), 200);
        drop(packed);
        assert_eq!([status(unpacked.grow(31)), status(unpacked.grow(30))], [413, 200]);
    }

    #[test]
    fn long_queries_leave_room_for_short_ones_and_for_writes() {
        let memory_budget = MemoryBudget::new(1 << 20);
        let [mut long, mut other] = [(); 2].map(|()| memory_budget.for_query().share());
        assert_eq!([status(long.grow(513 << 10)), status(long.grow(512 << 10))], [413, 200]);
        assert_eq!([status(other.grow(17 << 10)), status(other.grow(16 << 10))], [503, 200]);
        assert_eq!(status(memory_budget.for_request().share().grow(496 << 10)), 200);
        drop(long);
        assert_eq!(status(other.grow(400 << 10)), 200);
    }

    #[test]
    fn batches_take_room_and_never_make_a_request_too_large() {
        let mine = MemoryBudget::new(100);
        let mut body = mine.share();
        body.grow(90).unwrap();
        assert!(!mine.has_spare());
        let batch = mine.take_for_work(1_000).unwrap();
        assert_eq!(status(mine.for_request().take_for_work(1).map(drop)), 503);
        drop((batch, body));
        assert!(mine.has_spare());
    }
}
