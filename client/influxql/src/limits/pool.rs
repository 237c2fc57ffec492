//! Divides the memory for queries into separate pools (bulkheads), so that one kind of work cannot
//! starve another.
//!
//! A *holder* is a query or a request that has memory from a pool. Its *grant* is the bytes that
//! the pool has reserved for it.
//!
//! Invariants: a pool exceeds its size only to account for memory that is already allocated. A
//! query that waits in a pool's queue holds no memory from any pool, so the queue cannot deadlock.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::Mutex,
    task::{Poll, Waker},
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::time::Instant;

use super::Limits;

/// A query that needs a whole pool is overtaken by smaller queries that arrive up to this much
/// later.
const MAX_OVERTAKING_TIME: Duration = Duration::from_secs(10);

/// A holder in the small pool must leave this many times its size free, so that a smaller holder
/// always fits.
const HEADROOM_FACTOR: u64 = 4;

/// Names a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PoolClass {
    /// An eighth of the memory, in which every query starts. A query leaves this pool with its
    /// first item, or after a short time.
    Starting,
    /// An eighth of the memory, for small allocations that may live long: the statements of
    /// requests, and answers that wait for a reader.
    Small,
    /// Three quarters of the memory, for everything that does not fit into the other pools.
    Large,
}

/// The pools of a governor.
#[derive(Debug)]
pub(super) struct QueryMemoryPools {
    pub(super) limits: Limits,
    pools: [QueryMemoryPool; 3],
}

impl QueryMemoryPools {
    pub(super) fn new(limits: Limits) -> Self {
        let eighth = limits.total_memory_bytes / 8;
        let large = limits.total_memory_bytes - 2 * eighth;
        let pool = |size, headroom_factor| QueryMemoryPool {
            size,
            headroom_factor,
            state: Mutex::default(),
        };
        Self { limits, pools: [pool(eighth, 0), pool(eighth, HEADROOM_FACTOR), pool(large, 0)] }
    }

    pub(super) const fn of(&self, class: PoolClass) -> &QueryMemoryPool {
        &self.pools[class as usize]
    }

    /// Returns the maximum memory of one query.
    pub(super) fn most(&self) -> u64 {
        self.limits.memory_bytes.min(self.of(PoolClass::Large).size)
    }

    /// Returns the maximum memory of one query in the starting pool.
    pub(super) fn allowance(&self) -> u64 {
        (self.of(PoolClass::Starting).size / 2).min(self.most())
    }
}

#[derive(Debug)]
pub(super) struct QueryMemoryPool {
    size: u64,
    /// How many times its own size a holder must leave free.
    headroom_factor: u64,
    state: Mutex<MemoryPoolState>,
}

#[derive(Debug, Default)]
struct MemoryPoolState {
    /// The sum of all grants, in bytes.
    granted_bytes: u64,
    /// The number of running queries that have a grant. The other holders cannot release their
    /// memory by themselves.
    queries: u64,
    /// How many holders, of any pool, are waiting for more memory from this pool, and how many of
    /// them are counted in `queries`.
    stalled: (u64, u64),
    /// The queries that wait to start, by their rank and then by their arrival.
    queue: BTreeMap<(Instant, u64), Option<Waker>>,
    /// Counts the queries that have queued, to break ties between equal ranks.
    arrival_count: u64,
}

impl QueryMemoryPool {
    /// Returns a query's position in the queue of this pool, as an arrival time that is delayed by
    /// its size. The lowest rank is served first.
    pub(super) fn rank(&self, arrival: Instant, bytes: u64) -> Instant {
        arrival + MAX_OVERTAKING_TIME.mul_f64(bytes.min(self.size) as f64 / self.size.max(1) as f64)
    }

    /// Waits in the queue, and returns the grant of a query. That is less than `bytes` only if no
    /// running query could free more.
    pub(super) async fn admit(&self, bytes: u64, arrival: Instant) -> u64 {
        let key = {
            let mut state = self.state.locked();
            state.arrival_count += 1;
            let key = (self.rank(arrival, bytes), state.arrival_count);
            state.queue.insert(key, None);
            key
        };
        // Leave the queue on admission or on cancellation, and wake the next query.
        let _leaves = UndoOnDrop(|| self.change(|state| drop(state.queue.remove(&key))));
        poll_fn(|context| {
            let mut state = self.state.locked();
            let free = self.size.saturating_sub(state.granted_bytes);
            let is_next = state.stalled.0 == 0 && state.queue.keys().next() == Some(&key);
            if !is_next || !self.can_admit(&state, bytes) {
                state.queue.insert(key, Some(context.waker().clone()));
                return Poll::Pending;
            }
            state.granted_bytes += bytes.min(free);
            state.queries += 1;
            Poll::Ready(bytes.min(free))
        })
        .await
    }

    /// Grants `bytes` to a new holder if they are free. A holder with a `rank` does not overtake
    /// the waiting queries that rank before it.
    pub(super) fn enter(&self, bytes: u64, is_query: bool, rank: Option<Instant>) -> bool {
        let mut state = self.state.locked();
        let passes = |rank| {
            state.stalled.0 > 0 || state.queue.keys().next().is_some_and(|(next, _)| *next < rank)
        };
        let must_wait = rank.is_some_and(|rank| passes(rank) || !self.can_admit(&state, bytes));
        let enters = !must_wait && self.grant(&mut state, 0, bytes);
        state.queries += u64::from(enters && is_query);
        enters
    }

    /// Raises a holder's grant if the bytes are free.
    pub(super) fn raise(&self, from: u64, to: u64) -> bool {
        self.grant(&mut self.state.locked(), from, to)
    }

    /// Grants bytes whether they are free or not.
    pub(super) fn overdraw(&self, bytes: u64, query_enters: bool) {
        let mut state = self.state.locked();
        state.granted_bytes += bytes;
        state.queries += u64::from(query_enters);
    }

    /// Takes back `bytes` of a grant. `query_leaves` says whether a running query leaves the pool
    /// with that.
    pub(super) fn take_back(&self, bytes: u64, query_leaves: bool) {
        self.change(|state| {
            state.granted_bytes -= bytes;
            state.queries -= u64::from(query_leaves);
        });
    }

    /// Keeps new queries out while a holder waits for more memory, until the returned guard is
    /// dropped.
    pub(super) fn stall(&self, is_own_query: bool) -> impl Sized + Send {
        let own = u64::from(is_own_query);
        self.change(|MemoryPoolState { stalled, .. }| *stalled = (stalled.0 + 1, stalled.1 + own));
        UndoOnDrop(move || {
            self.change(|MemoryPoolState { stalled, .. }| {
                *stalled = (stalled.0 - 1, stalled.1 - own)
            })
        })
    }

    /// Whether all running queries of the pool are waiting for more memory from it.
    pub(super) fn is_stuck(&self) -> bool {
        let state = self.state.locked();
        state.stalled.1 >= state.queries
    }

    pub(super) fn free(&self) -> u64 {
        self.size.saturating_sub(self.state.locked().granted_bytes)
    }

    pub(super) fn has_queue(&self) -> bool {
        !self.state.locked().queue.is_empty()
    }

    /// The bytes that each query would get if all that run or wait here got the same.
    pub(super) fn equal_share(&self) -> u64 {
        let state = self.state.locked();
        self.size / (state.queries + state.queue.len() as u64).max(1)
    }

    /// Whether another query with `bytes` may enter. The current holders keep enough free memory to
    /// grow by a third.
    fn can_admit(&self, state: &MemoryPoolState, bytes: u64) -> bool {
        state.queries == 0
            || (state.granted_bytes + state.granted_bytes / 3).saturating_add(bytes) <= self.size
    }

    /// Raises a grant from `from` to `to` bytes, if the increase and the headroom are free.
    fn grant(&self, state: &mut MemoryPoolState, from: u64, to: u64) -> bool {
        let needed = (to - from).saturating_add(to.saturating_mul(self.headroom_factor));
        let fits = needed <= self.size.saturating_sub(state.granted_bytes);
        state.granted_bytes += if fits { to - from } else { 0 };
        fits
    }

    /// Changes the state, and wakes the first query in the queue.
    fn change(&self, change: impl FnOnce(&mut MemoryPoolState)) {
        let mut state = self.state.locked();
        change(&mut state);
        let next = state.queue.values_mut().next().and_then(Option::take);
        drop(state);
        next.into_iter().for_each(Waker::wake);
    }
}

/// Calls a function when it is dropped.
pub(super) struct UndoOnDrop<F: FnMut()>(pub(super) F);

impl<F: FnMut()> Drop for UndoOnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
