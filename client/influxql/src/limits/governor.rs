//! Admits queries in turn, and ends them when their time is over or their reader has gone.
//!
//! Invariant: a query computes in the task of its reader, so its items cross no thread. A watchdog drops the query at its
//! time limit. A reader that stops reading therefore keeps the query's turn and memory only until then.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicU64},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt, stream};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinHandle,
    time::sleep,
};

use super::{Budget, Limits, Turns};
use crate::{
    error::{Error, Limit},
    source::Items,
};

/// Enforces the [`Limits`] on all queries that run through it. Clones share the limits.
#[derive(Clone, Debug)]
pub struct Governor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: Limits,
    /// One permit for each query that runs or waits.
    admitted: Arc<Semaphore>,
    running: Arc<Semaphore>,
    turns: Turns,
    bytes: Arc<AtomicU64>,
}

impl Governor {
    /// A governor for queries on the current runtime.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        let permits = |count: u64| {
            Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS as u64) as usize))
        };
        let running = limits.max_running.max(1);
        let admitted = permits(running.saturating_add(limits.max_waiting));
        Self(Arc::new(Shared {
            limits,
            admitted,
            running: permits(running),
            turns: Turns::new(),
            bytes: Arc::default(),
        }))
    }

    /// The limits.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.0.limits
    }

    /// The turns in which a server reads and encodes the answers of its queries, so that they leave a thread to writes.
    #[must_use]
    pub fn turns(&self) -> &Turns {
        &self.0.turns
    }

    /// An account for memory that a query needs before its turn, such as that of its statements.
    #[must_use]
    pub fn budget(&self) -> Budget {
        Budget::new(self.0.limits.clone(), Arc::clone(&self.0.bytes))
    }

    /// Runs a query when its turn has come, and returns its items. The wait and the time limit begin when the returned
    /// stream is first polled. Dropping that stream drops the query's own.
    pub fn run<T, S>(&self, query: impl FnOnce(Budget) -> S + Send + 'static) -> Items<T>
    where
        T: Send + 'static,
        S: Stream<Item = Result<T, Error>> + Send + 'static,
    {
        Arc::clone(&self.0).admit(query).try_flatten_stream().fuse().boxed()
    }
}

impl Shared {
    /// Waits until a query may run, and starts it.
    async fn admit<T: Send + 'static, S: Stream<Item = Result<T, Error>> + Send + 'static>(
        self: Arc<Self>,
        query: impl FnOnce(Budget) -> S,
    ) -> Result<Governed<T>, Error> {
        let limits = &self.limits;
        let place = Arc::clone(&self.admitted).try_acquire_owned();
        let place = place.map_err(|_| limits.exceeded(Limit::Waiting))?;
        let mut late = Box::pin(sleep(Duration::from_millis(limits.timeout_ms)));
        let turn = tokio::select! {
            biased;
            () = &mut late => return Err(limits.exceeded(Limit::Running)),
            turn = Arc::clone(&self.running).acquire_owned() => turn.ok(),
        };
        let budget = Budget::new(limits.clone(), Arc::clone(&self.bytes));
        let items =
            stream::unfold((query(budget.clone()).boxed(), budget), |(mut items, budget)| async {
                budget.pause().await;
                Some((items.next().await?, (items, budget)))
            });
        let running = Running { items: items.boxed(), _permits: (place, turn) };
        let query = Arc::new(Mutex::new(Some(running)));
        let watched = Arc::clone(&query);
        let watchdog = tokio::spawn(late.map(move |()| drop(lock(&watched).take())));
        Ok(Governed { query, watchdog, late: Some(limits.exceeded(Limit::Time)) })
    }
}

/// A query with its place among the admitted and the running ones.
struct Running<T> {
    items: Items<T>,
    _permits: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
}

/// The items of a running query.
struct Governed<T> {
    /// `None` once the query has ended or was dropped.
    query: Arc<Mutex<Option<Running<T>>>>,
    watchdog: JoinHandle<()>,
    /// The error for a query that the watchdog has dropped; `None` once the last item was returned.
    late: Option<Error>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Stream for Governed<T> {
    type Item = Result<T, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { query, watchdog, late } = self.get_mut();
        let mut query = lock(query);
        let Some(running) = &mut *query else { return Poll::Ready(late.take().map(Err)) };
        let last = match running.items.poll_next_unpin(context) {
            Poll::Ready(Some(Ok(item))) => return Poll::Ready(Some(Ok(item))),
            Poll::Ready(last) => last,
            // The watchdog needs the lock, so it can have ended only because its runtime is shutting down.
            Poll::Pending => {
                let _ = ready!(watchdog.poll_unpin(context));
                Some(Err(Error::Interrupted))
            }
        };
        (*query, *late) = (None, None);
        Poll::Ready(last)
    }
}

impl<T> Drop for Governed<T> {
    fn drop(&mut self) {
        self.watchdog.abort();
        *lock(&self.query) = None;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{TryStreamExt, future::join_all};

    use super::*;

    fn limit_of<T>(outcome: Result<T, Error>) -> Option<Limit> {
        if let Err(Error::Limit { limit, .. }) = outcome { Some(limit) } else { None }
    }

    /// A query that holds some memory for some seconds.
    async fn hold(governor: &Governor, bytes: usize, seconds: u64) -> Option<Limit> {
        let query = move |budget: Budget| {
            stream::once(async move {
                let mut held = budget.hold();
                held.set(bytes)?;
                sleep(Duration::from_secs(seconds)).await;
                Ok(())
            })
        };
        limit_of(governor.run(query).try_collect::<Vec<()>>().await)
    }

    #[tokio::test(start_paused = true)]
    async fn two_hundred_panels_wait_for_their_turn() {
        let governor = Governor::new(Limits::default());
        let outcomes = join_all((0..200).map(|_| hold(&governor, 16 << 20, 1))).await;
        assert_eq!(outcomes, [None; 200]);
    }

    #[tokio::test(start_paused = true)]
    async fn queries_beyond_the_queue_or_the_time_are_refused() {
        let governor =
            Governor::new(Limits { max_running: 1, max_waiting: 1, ..Limits::default() });
        let outcomes = join_all((0..3).map(|_| hold(&governor, 0, 1_000))).await;
        assert_eq!(outcomes, [Limit::Time, Limit::Running, Limit::Waiting].map(Some));
        assert_eq!(hold(&governor, 0, 1).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_limited_and_given_back() {
        let limits = Limits { memory_bytes: 100, total_memory_bytes: 150, ..Limits::default() };
        let governor = Governor::new(limits);
        let outcomes = join_all([101, 100, 51, 50].map(|bytes| hold(&governor, bytes, 1))).await;
        assert_eq!(outcomes, [Some(Limit::Memory), None, Some(Limit::TotalMemory), None]);
        assert_eq!(hold(&governor, 100, 1).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_stalls_or_leaves_gives_up_its_turn() {
        let governor = Governor::new(Limits { max_running: 1, ..Limits::default() });
        let mut stalled = governor.run(|_| stream::repeat_with(|| Ok(())));
        assert!(stalled.next().await.unwrap().is_ok());
        sleep(Duration::from_secs(100)).await;
        assert_eq!(hold(&governor, 0, 1).await, None);
        assert_eq!(limit_of(stalled.try_collect::<Vec<()>>().await), Some(Limit::Time));

        let mut left = governor.run(|_| stream::iter([Ok(())]).chain(stream::pending()));
        assert!(left.next().await.unwrap().is_ok());
        drop(left);
        assert_eq!(hold(&governor, 0, 100).await, None);
    }
}
