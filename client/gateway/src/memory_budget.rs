//! The memory that all requests share: `buffer_bytes`.
//!
//! Invariants: a request holds a share for everything that it keeps while it waits: its body in every form, and its
//! batches. No request waits for room, because it would hold what others need meanwhile. A request that would not fit even
//! into an idle gateway gets 413; one that only finds the room in use gets 503. The long texts of queries take at most
//! half of the room, so that queries cannot keep writes out.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use quorate_memory::{Purpose, advice, can_allocate};

use crate::refusal::Refusal;

/// A query with a text of at most this many bytes does not compete with the long ones.
const SHORT_QUERY: usize = 16 << 10;

/// The room as one request sees it. Clones belong to the same request.
#[derive(Clone, Debug)]
pub(crate) struct MemoryBudget {
    total: usize,
    used: Arc<Used>,
    /// Bytes that this request holds.
    own: Arc<AtomicUsize>,
    purpose: Purpose,
}

/// Bytes that all requests hold.
#[derive(Debug, Default)]
struct Used {
    by_all: AtomicUsize,
    by_queries: AtomicUsize,
}

/// Bytes that a request holds until this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    memory_budget: MemoryBudget,
    bytes: usize,
}

impl MemoryBudget {
    pub(crate) fn new(bytes: u32) -> Self {
        Self {
            total: bytes as usize,
            used: Arc::default(),
            own: Arc::default(),
            purpose: Purpose::Write,
        }
    }

    /// The same room for a new request, which holds nothing yet.
    pub(crate) fn for_request(&self) -> Self {
        let (total, used) = (self.total, Arc::clone(&self.used));
        Self { total, used, own: Arc::default(), purpose: Purpose::Write }
    }

    /// The same room for a new query.
    pub(crate) fn for_query(&self) -> Self {
        Self { purpose: Purpose::Query, ..self.for_request() }
    }

    /// The bytes of all requests together.
    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    /// The most bytes of this request.
    fn limit(&self) -> usize {
        if self.purpose == Purpose::Query { self.total / 2 } else { self.total }
    }

    /// A share that belongs to no request, unless more than `ceiling` bytes would then be in use.
    pub(crate) fn take_within(&self, bytes: usize, ceiling: usize) -> Option<Share> {
        add(&self.used.by_all, bytes, ceiling).then(|| {
            let memory_budget = self.for_request();
            memory_budget.own.store(bytes, Relaxed);
            Share { memory_budget, bytes }
        })
    }

    /// An empty share.
    pub(crate) fn share(&self) -> Share {
        Share { memory_budget: self.clone(), bytes: 0 }
    }

    /// A share for something that the gateway builds, such as a batch. The sender has no say in its size, so it never makes
    /// a request too large: it counts as half of the room at most. Batches are cut to about a quarter.
    pub(crate) fn take_for_work(&self, bytes: usize) -> Result<Share, Refusal> {
        let mut share = self.share();
        share.grow(bytes.min(self.total / 2).min(self.most()))?;
        Ok(share)
    }

    /// Whether [`Self::take_for_work`] would succeed now for a batch of the usual sizes.
    pub(crate) fn has_spare(&self) -> bool {
        self.used.by_all.load(Relaxed) + self.total / 4 <= self.total
    }

    /// How many more bytes this request could take if it were the only one.
    pub(crate) fn most(&self) -> usize {
        self.limit().saturating_sub(self.own.load(Relaxed))
    }

    /// The answer to a request that needs more than [`Self::most`].
    pub(crate) fn too_small(&self) -> Refusal {
        Refusal::too_large(format!(
            "the request takes more than {} bytes of memory while it is read (buffer_bytes); send less at once{}",
            self.limit(),
            advice()
        ))
    }
}

/// Adds to a count, unless it would exceed `ceiling`.
fn add(count: &AtomicUsize, bytes: usize, ceiling: usize) -> bool {
    let with = |used: usize| Some(used + bytes).filter(|used| *used <= ceiling);
    count.fetch_update(Relaxed, Relaxed, with).is_ok()
}

impl Share {
    /// Takes more bytes, before they are kept.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Refusal> {
        let memory_budget = &self.memory_budget;
        if bytes > memory_budget.most() {
            return Err(memory_budget.too_small());
        }
        let Used { by_all, by_queries } = &*memory_budget.used;
        let is_short = memory_budget.own.load(Relaxed) + bytes <= SHORT_QUERY;
        // Some requests always get through, because the process may stay short of memory whatever they do.
        let is_much = !is_short && by_all.load(Relaxed) + bytes > memory_budget.total / 8;
        if is_much && !can_allocate(memory_budget.purpose, bytes as u64) {
            return Err(Refusal::busy("the process is short of memory"));
        }
        if !add(by_all, bytes, memory_budget.total) {
            return Err(Refusal::busy("too many bytes of requests at once (buffer_bytes)"));
        }
        let ceiling = if is_short { memory_budget.total } else { memory_budget.limit() };
        if memory_budget.purpose == Purpose::Query && !add(by_queries, bytes, ceiling) {
            by_all.fetch_sub(bytes, Relaxed);
            return Err(Refusal::busy("too many long queries at once (buffer_bytes)"));
        }
        memory_budget.own.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
        Ok(())
    }

    /// Gives back what it has beyond so many bytes.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        self.memory_budget.used.by_all.fetch_sub(freed, Relaxed);
        if self.memory_budget.purpose == Purpose::Query {
            self.memory_budget.used.by_queries.fetch_sub(freed, Relaxed);
        }
        self.memory_budget.own.fetch_sub(freed, Relaxed);
        self.bytes -= freed;
    }

    /// Takes or gives back bytes, so that it has so many.
    pub(crate) fn set(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.shrink_to(bytes);
        if bytes > self.bytes { self.grow(bytes - self.bytes) } else { Ok(()) }
    }

    /// Gives `vector` the capacity `wanted`, or as much of it as a request may have, but at least `needed`. The share
    /// then counts that capacity.
    pub(crate) fn reserve(
        &mut self,
        vector: &mut Vec<u8>,
        needed: usize,
        wanted: usize,
    ) -> Result<(), Refusal> {
        let most = self.bytes + self.memory_budget.most();
        let capacity = wanted.min(most).max(needed);
        // The old allocation lives until it has been copied. That alone makes no request too large.
        self.set((capacity + vector.capacity()).min(most).max(capacity))?;
        vector.reserve_exact(capacity - vector.len());
        self.shrink_to(capacity);
        Ok(())
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(taken: Result<(), Refusal>) -> u16 {
        taken.map_or_else(|refusal| refusal.status.as_u16(), |()| 200)
    }

    #[test]
    fn a_request_is_too_large_by_its_own_bytes_and_busy_by_those_of_others() {
        let mine = MemoryBudget::new(100);
        let (mut packed, mut unpacked, mut other) =
            (mine.share(), mine.share(), mine.for_request().share());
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
