//! Admission control for queries: starts them, shares memory among them, and ends them when they
//! time out or their reader has gone.
//!
//! A query starts with a small grant from a memory pool in which no query stays long. A cheap query
//! needs no more, so it never waits for an expensive one. A query that runs out of memory before it
//! has returned or written anything is dropped, and restarts when enough memory is free.
//!
//! Invariant: a query computes in the task of its reader, so its results never cross threads. A
//! watchdog drops the query at its time limit. A reader that stops reading therefore holds only
//! accounted memory, and only until that limit.

use std::{
    future::pending,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt, stream};
use quorate_memory::MutexExt;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    Budget, Limits, Scheduler,
    account::{AccountPhase, InitialGrant, MemoryAccount},
    pool::{PoolClass, QueryMemoryPools},
    scheduler::{CpuSlotLease, SLOT_FREE_TIME, SLOT_LEASE},
};
use crate::{
    error::{Error, Limit},
    source::Items,
};

/// The initial grant of a query, unless a quarter of its allowance in the starting pool is less.
const FIRST_BYTES: u64 = 256 << 10;

/// Enforces the [`Limits`] on all queries that run through it. Clones share the limits.
#[derive(Clone, Debug)]
pub struct Governor(Arc<SharedGovernorState>);

#[derive(Debug)]
struct SharedGovernorState {
    pools: Arc<QueryMemoryPools>,
    /// One permit for each query that runs or waits.
    admitted: Arc<Semaphore>,
    /// The total number of those permits.
    max_admitted: usize,
    scheduler: Scheduler,
}

impl Governor {
    /// A governor for queries on the current runtime.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        let permits = |count: u64| count.min(Semaphore::MAX_PERMITS as u64) as usize;
        let running = limits.max_running.max(1);
        let max_admitted = permits(running.saturating_add(limits.max_waiting));
        Self(Arc::new(SharedGovernorState {
            admitted: Arc::new(Semaphore::new(max_admitted)),
            max_admitted,
            scheduler: Scheduler::new(permits(running)),
            pools: Arc::new(QueryMemoryPools::new(limits)),
        }))
    }

    /// The limits.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.0.pools.limits
    }

    /// The scheduler of the queries. A server also encodes their answers through it.
    #[must_use]
    pub fn scheduler(&self) -> &Scheduler {
        &self.0.scheduler
    }

    /// Returns a budget for the memory that a request holds outside its queries, such as its
    /// statements or its encoded answer. It has the limit of one query, and counts towards the
    /// total. Small amounts fit even while large queries wait.
    #[must_use]
    pub fn budget(&self) -> Budget {
        Budget::new(Arc::clone(&self.0.pools), MemoryAccount::idle(Arc::clone(&self.0.pools)))
    }

    /// Runs a query, and returns its items. The time limit begins when the returned stream is first
    /// polled. Dropping that stream drops the query's own.
    ///
    /// Several such queries that all need more memory can only wait for each other, and then one of
    /// them fails. [`Self::run_repeatable`] avoids that.
    pub fn run<T, S>(&self, query: impl FnOnce(Budget) -> S + Send + 'static) -> Items<T>
    where
        T: Send + 'static,
        S: Stream<Item = Result<T, Error>> + Send + 'static,
    {
        let mut query = Some(query);
        self.run_repeatable(move |budget| {
            budget.account().phase = AccountPhase::Committed;
            stream::iter(query.take().map(|query| query(budget))).flatten()
        })
    }

    /// Like [`Self::run`], for a query that has no effect before its first item. If it runs short
    /// before that item because other queries hold the memory, its stream is dropped, and `query`
    /// is called again when the memory is free.
    pub fn run_repeatable<T, S>(
        &self,
        mut query: impl FnMut(Budget) -> S + Send + 'static,
    ) -> Items<T>
    where
        T: Send + 'static,
        S: Stream<Item = Result<T, Error>> + Send + 'static,
    {
        let shared = Arc::clone(&self.0);
        let governed = async move { shared.govern(move |budget| query(budget).boxed()) };
        governed.try_flatten_stream().fuse().boxed()
    }
}

impl SharedGovernorState {
    /// Admits a query, or refuses it if too many are open, and starts the watchdog for its time
    /// limit.
    fn govern<T: Send + 'static>(
        self: Arc<Self>,
        query: impl FnMut(Budget) -> Items<T> + Send + 'static,
    ) -> Result<GovernedStream<T>, Error> {
        let limits = self.pools.limits.clone();
        let admission = Arc::clone(&self.admitted).try_acquire_owned();
        let admission = admission.map_err(|_| limits.exceeded(Limit::Waiting))?;
        let limit_on_timeout = Arc::new(Mutex::new(Limit::TotalMemory));
        let items = self.start(query, Arc::clone(&limit_on_timeout)).flatten_stream().boxed();
        let query = Arc::new(Mutex::new(GovernedQueryState::Open { items, _admission: admission }));
        let watched = Arc::clone(&query);
        let watchdog = tokio::spawn(async move {
            sleep(Duration::from_millis(limits.timeout_ms)).await;
            let late = limits.exceeded(*limit_on_timeout.locked());
            if let query @ GovernedQueryState::Open { .. } = &mut *watched.locked() {
                *query = GovernedQueryState::Ended(Some(late));
            }
        });
        Ok(GovernedStream { query, watchdog })
    }

    /// Starts a query, restarts it as often as is needed to get its first item, and returns all its
    /// items.
    async fn start<T: Send + 'static>(
        self: Arc<Self>,
        mut query: impl FnMut(Budget) -> Items<T>,
        limit_on_timeout: Arc<Mutex<Limit>>,
    ) -> Items<T> {
        let arrival = Instant::now();
        let pools = &self.pools;
        let bytes = FIRST_BYTES.min(pools.allowance() / 4);
        let mut initial_grant = InitialGrant { class: PoolClass::Starting, bytes, is_short: false };

        loop {
            let account = MemoryAccount::admitted(Arc::clone(pools), initial_grant, arrival).await;
            let budget = Budget::new(Arc::clone(pools), account);
            *limit_on_timeout.locked() = Limit::Time;
            let mut attempt = QueryAttempt {
                items: stream::empty().boxed(),
                budget: budget.clone(),
                scheduler: self.scheduler.clone(),
                lease: CpuSlotLease::new(),
                limit_on_timeout: Arc::clone(&limit_on_timeout),
            };
            attempt.items = query(budget.clone());

            // Wait for the first item, which commits the query. Treat a query that blocks the
            // starting pool as if it had run out of memory, so that it restarts.
            let first = tokio::select! {
                biased;
                first = attempt.next() => match first {
                    Some(Ok(item)) => Some(budget.commit().map(|()| item)),
                    first => first,
                },
                () = wait_until_blocking_others(&budget) => Some(Err(pools.limits.exceeded(Limit::TotalMemory))),
            };

            let lacks_memory = matches!(&first, Some(Err(error)) if error.is_crowded());
            let Some(next) = budget.account().next_need().filter(|_| lacks_memory) else {
                let Some(mut first) = first else { return stream::empty().boxed() };
                // If no other query is open, only this query's own request can hold the rest of the
                // memory. Sending it again would not help, so report a permanent error.
                let is_alone = self.admitted.available_permits() + 1 == self.max_admitted;
                if lacks_memory && is_alone && budget.account().has_outgrown_pool() {
                    first = Err(Error::Limit { limit: Limit::Memory, most: pools.most() });
                }
                let next = |mut rest: QueryAttempt<T>| async { Some((rest.next().await?, rest)) };
                return stream::iter([first]).chain(stream::unfold(attempt, next)).boxed();
            };

            drop(attempt);
            initial_grant = next;
            // Wait a fixed time, because no queue signals when the process has free memory again.
            if initial_grant.is_short {
                sleep(SLOT_LEASE).await;
            }
        }
    }
}

/// Completes when a query that has run for [`SLOT_FREE_TIME`] blocks new queries in the starting
/// pool, and can itself restart.
async fn wait_until_blocking_others(budget: &Budget) {
    sleep(SLOT_FREE_TIME).await;
    while !budget.account().make_way() {
        let can_repeat = budget.account().phase == AccountPhase::Repeatable;
        if can_repeat && budget.pools().of(PoolClass::Starting).has_queue() {
            return;
        }
        sleep(SLOT_LEASE).await;
    }
    pending().await
}

/// One run of a query.
struct QueryAttempt<T> {
    items: Items<T>,
    budget: Budget,
    scheduler: Scheduler,
    lease: CpuSlotLease,
    /// The limit that the watchdog reports if the query times out now.
    limit_on_timeout: Arc<Mutex<Limit>>,
}

impl<T> QueryAttempt<T> {
    async fn next(&mut self) -> Option<Result<T, Error>> {
        self.budget.pause().await;
        self.scheduler.next(&mut self.items, &mut self.lease, &self.limit_on_timeout).await
    }
}

impl<T> Drop for QueryAttempt<T> {
    fn drop(&mut self) {
        *self.limit_on_timeout.locked() = Limit::TotalMemory;
        self.budget.account().close();
    }
}

enum GovernedQueryState<T> {
    Open {
        items: Items<T>,
        _admission: OwnedSemaphorePermit,
    },
    /// The query has ended. If the watchdog dropped it, this holds the error until that is
    /// returned.
    Ended(Option<Error>),
}

/// The items of a query.
struct GovernedStream<T> {
    query: Arc<Mutex<GovernedQueryState<T>>>,
    watchdog: JoinHandle<()>,
}

impl<T> Stream for GovernedStream<T> {
    type Item = Result<T, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { query, watchdog } = self.get_mut();
        let mut query = query.locked();
        let last = match &mut *query {
            GovernedQueryState::Ended(late) => late.take().map(Err),
            GovernedQueryState::Open { items, .. } => match items.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(item))) => return Poll::Ready(Some(Ok(item))),
                Poll::Ready(last) => last,
                // The watchdog needs the lock that is held here, so it can have ended only because
                // its runtime is shutting down.
                Poll::Pending => {
                    let _ = ready!(watchdog.poll_unpin(context));
                    Some(Err(Error::Interrupted))
                }
            },
        };
        *query = GovernedQueryState::Ended(None);
        Poll::Ready(last)
    }
}

impl<T> Drop for GovernedStream<T> {
    fn drop(&mut self) {
        self.watchdog.abort();
        *self.query.locked() = GovernedQueryState::Ended(None);
    }
}
