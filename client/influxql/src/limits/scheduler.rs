//! Cooperative scheduling of queries. Semaphores decide which queries may use the CPU, so that one
//! thread stays free for writes and cheap queries overtake expensive ones.
//!
//! | Work that | needs one of | and keeps it |
//! |---|---|---|
//! | is older than [`SLOT_FREE_TIME`] | the `max_running` slots | for [`SLOT_LEASE`], even while it waits for nodes |
//! | has computed for more than [`MAX_CHEAP_CPU_TIME`] | as many permits as there are threads for queries | for one step |
//! | computes | the runtime's threads but one, or its only one | for one step |
//!
//! Invariants: a *step* is one poll, so it ends whenever the work waits. Work that waits here is
//! not in the runtime's queue. A write therefore waits for at most one step of one query, and a
//! cheap query for at most one step of the expensive ones. A query asks for a slot only when its
//! reader asks for an item, and the slot is released automatically.

use std::{
    future::poll_fn,
    mem::replace,
    pin::pin,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use futures_util::{Stream, StreamExt, stream};
use quorate_memory::MutexExt;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, oneshot},
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::error::Limit;

/// Work that has computed for longer than this counts as expensive, and lets cheaper work go first.
const MAX_CHEAP_CPU_TIME: Duration = Duration::from_millis(20);

/// How long a new query may run without a slot.
pub(super) const SLOT_FREE_TIME: Duration = Duration::from_secs(1);

/// How long a query keeps a slot before it queues for one again.
pub(super) const SLOT_LEASE: Duration = Duration::from_millis(250);

/// Shares CPU time among all queries of a [`Governor`](super::Governor).
#[derive(Clone, Debug)]
pub struct Scheduler(Arc<CpuSemaphores>);

/// The three semaphores, in the order of the table in the module's header.
#[derive(Debug)]
struct CpuSemaphores {
    slots: Arc<Semaphore>,
    expensive_slots: Semaphore,
    threads: Semaphore,
}

/// The time for which a query may continue before it queues for a slot.
pub(super) struct CpuSlotLease {
    end: Instant,
    /// The task that holds the slot until `end`. Dropping it releases the slot at once.
    slot_holder: JoinSet<()>,
}

impl CpuSlotLease {
    /// The lease of a query that starts now.
    pub(super) fn new() -> Self {
        Self { end: Instant::now() + SLOT_FREE_TIME, slot_holder: JoinSet::new() }
    }
}

impl Scheduler {
    /// A scheduler for the current runtime.
    pub(super) fn new(slots: usize) -> Self {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        let [expensive_slots, threads] = [threads.saturating_sub(1).max(1); 2].map(Semaphore::new);
        Self(Arc::new(CpuSemaphores {
            slots: Arc::new(Semaphore::new(slots)),
            expensive_slots,
            threads,
        }))
    }

    /// Runs `work` step by step. A server runs all work of a request in this way, including the
    /// encoding of its answer.
    ///
    /// # Cancel safety
    /// Cancelling the call drops `work`, so it is as cancel safe as that is.
    pub async fn run<F: Future>(&self, work: F) -> F::Output {
        self.continue_after(&mut Duration::default(), work).await
    }

    /// Computes the items of a stream step by step.
    ///
    /// # Cancel safety
    /// No item is lost if a wait for it is cancelled. But the stream may then hold a turn that
    /// other queries need, so poll it again soon, or drop it.
    pub fn stream<S: Stream + Unpin>(self, items: S) -> impl Stream<Item = S::Item> {
        stream::unfold((self, items, Duration::ZERO), |(own, mut items, mut spent)| async move {
            let item = own.continue_after(&mut spent, items.next()).await?;
            Some((item, (own, items, spent)))
        })
    }

    /// Runs `work` step by step. `spent` is the time for which it has already computed, and is
    /// increased.
    async fn continue_after<F: Future>(&self, spent: &mut Duration, work: F) -> F::Output {
        let mut work = pin!(work);
        loop {
            let first = if *spent > MAX_CHEAP_CPU_TIME {
                Some(self.0.expensive_slots.acquire().await)
            } else {
                None
            };
            let thread = self.0.threads.acquire().await;
            let began = Instant::now();
            let step = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await;
            *spent += began.elapsed();
            drop((thread, first));
            if let Poll::Ready(output) = step {
                return output;
            }
            // Wait for one wake-up. `work` has the waker of this task, and calls it when it can
            // continue.
            let mut woken = false;
            poll_fn(|_| if replace(&mut woken, true) { Poll::Ready(()) } else { Poll::Pending })
                .await;
        }
    }

    /// Returns the next item of a query, which computes only during its leases. `awaited` is set to
    /// show whether the query is waiting for a slot.
    pub(super) async fn next<S: Stream + Unpin>(
        &self,
        items: &mut S,
        lease: &mut CpuSlotLease,
        awaited: &Mutex<Limit>,
    ) -> Option<S::Item> {
        loop {
            let step = poll_fn(|context| {
                if Instant::now() < lease.end {
                    items.poll_next_unpin(context).map(Some)
                } else {
                    Poll::Ready(None)
                }
            });
            if let Some(item) = step.await {
                return item;
            }
            *awaited.locked() = Limit::Running;
            lease.slot_holder = JoinSet::new();
            // The keeper task also does the waiting for the slot, because a reader that cancels
            // this call may not poll again for a long time.
            let slots = Arc::clone(&self.0.slots);
            let (granted, grant) = oneshot::channel();
            lease.slot_holder.spawn(async move {
                let _slot = slots.acquire_owned().await;
                let _ = granted.send(());
                sleep(SLOT_LEASE).await;
            });
            let _ = grant.await;
            *awaited.locked() = Limit::Time;
            lease.end = Instant::now() + SLOT_LEASE;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use futures_util::FutureExt;
    use tokio::{task::yield_now, time::timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_query_that_is_no_longer_polled_while_it_waits_for_a_place_does_not_keep_it() {
        let scheduler = Scheduler::new(1);
        let awaited = Mutex::new(Limit::Time);
        let [mut first, mut second, mut third] = [(); 3].map(|()| CpuSlotLease::new());
        let mut items = stream::repeat(());
        let mut unread = stream::repeat(());
        sleep(SLOT_FREE_TIME).await;
        assert!(scheduler.next(&mut items, &mut first, &awaited).await.is_some());
        let mut cancelled = pin!(scheduler.next(&mut unread, &mut second, &awaited));
        assert!(cancelled.as_mut().now_or_never().is_none());
        let next = timeout(3 * SLOT_LEASE, scheduler.next(&mut items, &mut third, &awaited)).await;
        assert_eq!(next, Ok(Some(())));
        assert!(cancelled.await.is_some());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn queries_leave_a_thread_free_and_one_that_waits_holds_up_no_other() {
        let scheduler = Scheduler::new(1);
        let computing = Arc::new(AtomicUsize::new(0));
        let waiting = scheduler.clone();
        let waiting = tokio::spawn(async move { waiting.run(std::future::pending::<()>()).await });
        let mut queries = JoinSet::new();
        for _ in 0..8 {
            let scheduler = scheduler.clone();
            let computing = Arc::clone(&computing);
            let work = async move {
                for _ in 0..20 {
                    assert_eq!(computing.fetch_add(1, SeqCst), 0);
                    std::thread::sleep(Duration::from_micros(50));
                    computing.fetch_sub(1, SeqCst);
                    yield_now().await;
                }
            };
            queries.spawn(async move { scheduler.run(work).await });
        }
        assert_eq!(queries.join_all().await.len(), 8);
        waiting.abort();
    }
}
