//! Tracks the memory that one query uses, and the grant (reservation) from a memory pool that
//! covers it.
//!
//! A query begins in the starting pool, and moves to the small or the large pool when it grows,
//! runs for a while, or returns its first item; see [`PoolClass`]. If it cannot get more memory
//! before it has had any effect, it is dropped and restarts with a larger grant.
//!
//! Invariants: an account has a grant from exactly one pool, and never uses more than that grant. A
//! running query keeps its highest grant, so the memory that it needed for one portion is still
//! available for the next. Any other account returns memory to the pool as soon as it frees it.

use std::sync::Arc;

use quorate_memory::{Purpose, can_allocate};
use tokio::time::Instant;

use super::pool::{PoolClass, QueryMemoryPool, QueryMemoryPools};
use crate::error::{Error, Limit};

/// A query that restarts asks for this many times the memory that it lacked, so it restarts only a
/// few times.
const RESTART_GROWTH: u64 = 3;

/// How far the query of an account has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccountPhase {
    /// The query has had no effect yet, so it can be dropped and started again.
    Repeatable,
    /// The query may have returned an item or written points, so it cannot start again.
    Committed,
    /// No query runs: the memory is that of a request, or is left over from a query that has ended.
    Idle,
}

/// The memory with which a query starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct InitialGrant {
    pub(super) class: PoolClass,
    pub(super) bytes: u64,
    /// Whether the query is restarting because the process as a whole was short of memory.
    pub(super) is_short: bool,
}

/// The memory of one query or request. It uses `bytes` of a grant from the pool `class`.
#[derive(Debug)]
pub(super) struct MemoryAccount {
    pools: Arc<QueryMemoryPools>,
    /// When the query was first asked for an item.
    arrival: Instant,
    pub(super) phase: AccountPhase,
    pub(super) class: PoolClass,
    pub(super) bytes: u64,
    /// The highest usage so far. Lowering the grant lowers it too.
    peak_bytes: u64,
    /// The bytes that the pool has reserved for this account.
    grant: u64,
    /// The largest total size that the account asked for and was refused.
    largest_refused_bytes: u64,
    /// Whether the query started with the largest grant that it can get.
    had_largest_grant: bool,
    /// Whether the process as a whole, and not just a pool, was short of memory for this query.
    pub(super) is_short: bool,
}

impl MemoryAccount {
    /// An account outside any query.
    pub(super) fn idle(pools: Arc<QueryMemoryPools>) -> Self {
        Self {
            pools,
            arrival: Instant::now(),
            phase: AccountPhase::Idle,
            class: PoolClass::Small,
            bytes: 0,
            peak_bytes: 0,
            grant: 0,
            largest_refused_bytes: 0,
            had_largest_grant: false,
            is_short: false,
        }
    }

    /// Waits until a query gets the memory with which it starts.
    pub(super) async fn admitted(
        pools: Arc<QueryMemoryPools>,
        initial_grant: InitialGrant,
        arrival: Instant,
    ) -> Self {
        let InitialGrant { class, bytes, is_short } = initial_grant;
        let grant = pools.of(class).admit(bytes, arrival).await;
        let had_largest_grant =
            class == PoolClass::Large && (grant < bytes || grant == pools.most());
        Self {
            arrival,
            phase: AccountPhase::Repeatable,
            class,
            grant,
            had_largest_grant,
            is_short,
            ..Self::idle(pools)
        }
    }

    /// Charges `more` bytes, and raises the grant if necessary. Fails if the total exceeds the
    /// limit of one query, or if the pools or the process lack the memory.
    pub(super) fn add(&mut self, more: u64) -> Result<(), Error> {
        let bytes = self.bytes.saturating_add(more);
        let most = self.pools.most();
        if bytes > most {
            return Err(Error::Limit { limit: Limit::Memory, most });
        }

        // Only a new peak above the starting allowance is checked against the process's memory.
        let is_large = bytes > self.peak_bytes.max(self.pools.allowance());
        let is_short = is_large && !can_allocate(Purpose::Query, bytes - self.peak_bytes);
        if is_short || (bytes > self.grant && !self.raise_grant(bytes)) {
            self.largest_refused_bytes = self.largest_refused_bytes.max(bytes);
            self.is_short |= is_short;
            return Err(self.pools.limits.exceeded(Limit::TotalMemory));
        }
        self.bytes = bytes;
        self.peak_bytes = self.peak_bytes.max(bytes);
        Ok(())
    }

    /// Adds bytes that are already allocated. If no pool has them free, the large pool is
    /// overdrawn, and large queries wait until it recovers.
    pub(super) fn force(&mut self, more: u64) {
        if self.add(more).is_err() {
            let is_query = self.phase != AccountPhase::Idle;
            self.bytes += more;
            self.pools.of(PoolClass::Large).overdraw(self.bytes, is_query);
            self.pool().take_back(self.grant, is_query);
            self.class = PoolClass::Large;
            self.grant = self.bytes;
            self.peak_bytes = self.bytes;
        }
    }

    /// Releases bytes. An idle account also returns them to its pool, and leaves the large pool
    /// once the small one has space.
    pub(super) fn remove(&mut self, bytes: u64) {
        self.bytes -= bytes;
        if self.phase == AccountPhase::Idle {
            self.trim(self.bytes);
            if self.class == PoolClass::Large {
                self.move_to(PoolClass::Small, self.bytes);
            }
        }
    }

    /// Returns how many more bytes the query can use without asking a pool.
    pub(super) const fn spare_bytes(&self) -> u64 {
        self.grant - self.bytes
    }

    /// Moves a query that has run for a while out of the starting pool. Returns whether the query
    /// is now outside that pool.
    pub(super) fn make_way(&mut self) -> bool {
        self.class != PoolClass::Starting
            || self.move_to(PoolClass::Small, self.bytes)
            || self.move_to(PoolClass::Large, self.peak_bytes)
    }

    /// Prepares for the first item or write, after which the query may take long. Returns false if
    /// no other pool has memory for the query, so that it must restart.
    pub(super) fn commit(&mut self) -> bool {
        if self.make_way() && self.phase == AccountPhase::Repeatable {
            self.phase = AccountPhase::Committed;
            self.trim(self.peak_bytes);
        }
        self.phase != AccountPhase::Repeatable
    }

    /// Returns the memory with which the query should restart after it ran short, or `None` if a
    /// restart cannot help.
    pub(super) fn next_need(&self) -> Option<InitialGrant> {
        let largest_refused_bytes = self.largest_refused_bytes.max(self.peak_bytes);
        let allowance = self.pools.allowance();
        // If the query lacked no memory, it was dropped for staying too long in the starting pool,
        // and goes to the large pool.
        let (class, most) = match self.class {
            PoolClass::Starting
                if self.largest_refused_bytes > 0 && largest_refused_bytes <= allowance =>
            {
                (PoolClass::Starting, allowance)
            }
            _ => (PoolClass::Large, self.pools.most()),
        };
        // A query that asks for everything must wait until the pool is empty, so each restart goes
        // only halfway to that maximum.
        let known = largest_refused_bytes.max(self.grant);
        let halfway = if known > most / 4 * 3 { most } else { known.midpoint(most) };
        let bytes = known.saturating_mul(RESTART_GROWTH).min(halfway);
        let helps = self.phase == AccountPhase::Repeatable && !self.had_largest_grant;
        helps.then_some(InitialGrant { class, bytes, is_short: self.is_short })
    }

    /// Whether the query ran short of memory although it had the largest possible grant.
    pub(super) const fn has_outgrown_pool(&self) -> bool {
        self.had_largest_grant && !self.is_short
    }

    /// Marks the query as ended. The results that it has returned stay charged until they are
    /// dropped.
    pub(super) fn close(&mut self) {
        if self.phase != AccountPhase::Idle {
            self.phase = AccountPhase::Idle;
            // This returns no bytes, and only tells the pool that a running query has left.
            self.pool().take_back(0, true);
            self.trim(self.bytes);
        }
    }

    /// Raises the grant to `bytes`, in the account's own pool or else in the large pool. Returns
    /// whether that succeeded.
    fn raise_grant(&mut self, bytes: u64) -> bool {
        let may_stay = self.class != PoolClass::Starting || bytes <= self.pools.allowance();
        if may_stay && self.pool().raise(self.grant, bytes) {
            self.grant = bytes;
            return true;
        }
        self.class != PoolClass::Large && self.move_to(PoolClass::Large, bytes)
    }

    /// Exchanges the current grant for `grant` bytes of another pool. Returns false, and keeps the
    /// current grant, if that pool refuses.
    fn move_to(&mut self, class: PoolClass, grant: u64) -> bool {
        let pool = self.pools.of(class);
        let is_query = self.phase != AccountPhase::Idle;
        let rank = (self.phase == AccountPhase::Repeatable).then(|| pool.rank(self.arrival, grant));
        let has_moved = pool.enter(grant, is_query, rank);
        if has_moved {
            self.pool().take_back(self.grant, is_query);
            self.class = class;
            self.grant = grant;
        }
        has_moved
    }

    /// Lowers the grant to at most `grant` bytes, and returns the rest to the pool.
    pub(super) fn trim(&mut self, grant: u64) {
        if grant < self.grant {
            self.pool().take_back(self.grant - grant, false);
            self.grant = grant;
            self.peak_bytes = self.peak_bytes.min(grant);
        }
    }

    fn pool(&self) -> &QueryMemoryPool {
        self.pools.of(self.class)
    }
}
