//! Accounts for the resources that one running query uses.
//!
//! Invariant: the memory of a query is the sum of its [`Held`] guards, and the memory of all
//! queries is the sum of all guards. Dropping a query at any point therefore releases all its
//! memory.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::{
    task::{spawn_blocking, yield_now},
    time::{Instant, sleep},
};

use super::{
    Limits,
    account::{AccountPhase, MemoryAccount},
    pool::{PoolClass, QueryMemoryPools},
};
use crate::error::{Error, Limit};

/// How long a query may compute before it lets other tasks run. Writes share the runtime with it.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The interval at which a holder that waits for more memory retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// How many retries in a row a holder makes while no running query can free any memory.
const MAX_STUCK_RETRIES: u32 = 50;

/// The same limit for a holder that can abandon its work and repeat it. That holder gives up first,
/// so that the others need not fail.
const MAX_STUCK_RETRIES_IF_REPEATABLE: u32 = 2;

/// Work on more bytes than this, such as a sort, takes too long for a runtime thread, which writes
/// also need.
const LARGE_BYTES: usize = 1 << 20;

/// The account of one query. Clones share it.
#[derive(Clone, Debug)]
pub struct Budget(Arc<SharedBudgetState>);

#[derive(Debug)]
struct SharedBudgetState {
    pools: Arc<QueryMemoryPools>,
    account: Mutex<MemoryAccount>,
    /// The number of series in the answer so far.
    series: AtomicU64,
    rows: AtomicU64,
    began: Instant,
    /// When the current time slice ends, in microseconds after `began`.
    slice_end: AtomicU64,
}

impl Budget {
    pub(super) fn new(pools: Arc<QueryMemoryPools>, account: MemoryAccount) -> Self {
        let [series, rows] = [0; 2].map(AtomicU64::new);
        let account = Mutex::new(account);
        let slice_end = AtomicU64::new(TIME_SLICE.as_micros() as u64);
        Self(Arc::new(SharedBudgetState {
            pools,
            account,
            series,
            rows,
            began: Instant::now(),
            slice_end,
        }))
    }

    /// The limits of the query.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.0.pools.limits
    }

    /// Returns a guard for the memory of one buffer. It starts with no bytes.
    #[must_use]
    pub fn hold(&self) -> Held {
        Held { budget: self.clone(), bytes: 0 }
    }

    /// Returns a guard that has reserved `bytes` with [`Held::reserve`].
    ///
    /// # Errors
    /// As for [`Held::reserve`].
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call reserves nothing more.
    pub async fn reserve(&self, bytes: usize) -> Result<Held, Error> {
        let mut held = self.hold();
        held.reserve(bytes).await?;
        Ok(held)
    }

    /// Counts further series and rows of the answer.
    ///
    /// # Errors
    /// The answer now has too many of either.
    pub fn count(&self, series: usize, rows: usize) -> Result<(), Error> {
        let add = |sum: &AtomicU64, more: usize| sum.fetch_add(more as u64, Relaxed) + more as u64;
        self.limits().check(Limit::Series, add(&self.0.series, series))?;
        self.limits().check(Limit::Rows, add(&self.0.rows, rows))
    }

    /// Lets other tasks run if the query has computed for a whole time slice. Every long loop calls
    /// this, because a query can only be timed out or dropped while it waits.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    pub async fn pause(&self) {
        if self.age().as_micros() as u64 >= self.0.slice_end.load(Relaxed) {
            yield_now().await;
            self.0.slice_end.store((self.age() + TIME_SLICE).as_micros() as u64, Relaxed);
        }
    }

    /// Returns the size that a buffer should stay within if its work can be divided. The size
    /// shrinks when memory is scarce, so that concurrent large queries read in more portions
    /// instead of waiting.
    #[must_use]
    pub fn fair_bytes(&self) -> usize {
        let pools = &self.0.pools;
        let account = self.account();
        let most = pools.most();
        let share = pools.of(PoolClass::Large).equal_share();
        let fair = if account.bytes > most / 2 || account.is_short {
            most / 32
        } else {
            (share / 3).clamp(most / 32, most / 4)
        };
        fair as usize
    }

    /// Declares that the query is about to have an effect, after which it cannot restart.
    pub(super) fn commit(&self) -> Result<(), Error> {
        let is_committed = self.account().commit();
        if is_committed { Ok(()) } else { Err(self.limits().exceeded(Limit::TotalMemory)) }
    }

    /// Returns the query's unused grant to its pool, and waits while other queries take it. Returns
    /// false at once for a query that can restart, because a restart frees more.
    pub(crate) async fn give_way(&self) -> bool {
        {
            let mut account = self.account();
            if account.phase == AccountPhase::Repeatable {
                return false;
            }
            let bytes = account.bytes;
            account.trim(bytes);
        }
        sleep(2 * RETRY_INTERVAL).await;
        true
    }

    /// Whether the query has ended. Work on another thread checks this, because it is not dropped
    /// with the query.
    pub(crate) fn has_ended(&self) -> bool {
        self.account().phase == AccountPhase::Idle
    }

    /// Returns the maximum memory of the query, in bytes.
    #[must_use]
    pub fn most_bytes(&self) -> usize {
        usize::try_from(self.0.pools.most()).unwrap_or(usize::MAX)
    }

    fn age(&self) -> Duration {
        self.0.began.elapsed()
    }

    pub(super) fn pools(&self) -> &QueryMemoryPools {
        &self.0.pools
    }

    pub(super) fn account(&self) -> MutexGuard<'_, MemoryAccount> {
        self.0.account.locked()
    }
}

/// A guard for the memory of one buffer. Dropping it releases the memory.
#[derive(Debug)]
pub struct Held {
    budget: Budget,
    bytes: u64,
}

impl Held {
    /// The size of the buffer.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Records the new size of the buffer, without waiting. After an error, the old size stays.
    ///
    /// # Errors
    /// The buffer grows, and the query or all queries together would hold too much.
    pub fn set(&mut self, bytes: usize) -> Result<(), Error> {
        let bytes = bytes as u64;
        if bytes > self.bytes {
            self.budget.account().add(bytes - self.bytes)?;
        } else if bytes < self.bytes {
            self.budget.account().remove(self.bytes - bytes);
        }
        self.bytes = bytes;
        Ok(())
    }

    /// Like [`Self::set`], for bytes that are already allocated, and so are charged even beyond the
    /// limits.
    pub fn force(&mut self, bytes: usize) {
        match (bytes as u64).checked_sub(self.bytes) {
            Some(more) => self.budget.account().force(more),
            None => self.budget.account().remove(self.bytes - bytes as u64),
        }
        self.bytes = bytes as u64;
    }

    /// Like [`Self::set`], but waits while other queries hold the memory. A query that can restart
    /// does not wait here: it must pass the error on, and then waits without holding any memory.
    ///
    /// # Errors
    /// The query would hold too much, or waiting does not help.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call reserves nothing more.
    pub async fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        self.reserve_with(bytes, MAX_STUCK_RETRIES).await
    }

    /// Like [`Self::reserve`], for work that is repeated after [`Budget::give_way`] if this fails.
    pub(crate) async fn reserve_for_repeatable(&mut self, bytes: usize) -> Result<(), Error> {
        self.reserve_with(bytes, MAX_STUCK_RETRIES_IF_REPEATABLE).await
    }

    async fn reserve_with(&mut self, bytes: usize, max_stuck_retries: u32) -> Result<(), Error> {
        match self.set(bytes) {
            Err(error)
                if error.is_crowded()
                    && self.budget.account().phase != AccountPhase::Repeatable =>
            {
                Box::pin(self.wait_for(bytes, max_stuck_retries)).await
            }
            outcome => outcome,
        }
    }

    /// Runs `work`, which cannot yield, over `bytes` of this memory. Large work runs on a blocking
    /// thread. The memory stays charged until the work ends, even if the query ends first.
    pub(crate) async fn compute<T: Send + 'static>(
        &mut self,
        bytes: usize,
        work: impl FnOnce(&Budget) -> T + Send + 'static,
    ) -> Result<T, Error> {
        if bytes <= LARGE_BYTES {
            return Ok(work(&self.budget));
        }
        let empty = self.budget.hold();
        let held = std::mem::replace(self, empty);
        let done =
            spawn_blocking(move || (!held.budget.has_ended()).then(|| (work(&held.budget), held)));
        let (result, held) = done.await.ok().flatten().ok_or(Error::Interrupted)?;
        *self = held;
        Ok(result)
    }

    /// Retries until the memory is free. Gives up at the time limit, or if all queries of the large
    /// pool keep waiting for each other.
    async fn wait_for(&mut self, bytes: usize, max_stuck_retries: u32) -> Result<(), Error> {
        let budget = self.budget.clone();
        let pool = budget.pools().of(PoolClass::Large);
        let is_in_pool = !budget.has_ended() && budget.account().class == PoolClass::Large;
        let _stalled = pool.stall(is_in_pool);
        let mut stuck_retries = 0;
        let began = Instant::now();
        let timeout = Duration::from_millis(budget.limits().timeout_ms);
        loop {
            sleep(RETRY_INTERVAL).await;
            stuck_retries = if pool.is_stuck() { stuck_retries + 1 } else { 0 };
            match self.set(bytes) {
                Err(error)
                    if error.is_crowded()
                        && stuck_retries < max_stuck_retries
                        && began.elapsed() < timeout => {}
                outcome => return outcome,
            }
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.budget.account().remove(self.bytes);
        }
    }
}
