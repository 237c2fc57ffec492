//! Keeps queries from taking the threads that writes need.
//!
//! Invariants: a query computes only while it has a turn, and gives the turn up whenever it waits. There is one turn less
//! than the runtime has threads, but at least one. Queries that wait for a turn are not in the runtime's queue, so
//! however many there are, a write waits for at most one step of one query. Queries that have computed for long queue
//! among themselves first, so a step of a cheap query waits for at most one step of theirs.

use std::{future::poll_fn, mem::replace, pin::pin, sync::Arc, task::Poll, time::Duration};

use futures_util::{Stream, StreamExt, stream};
use tokio::{runtime::Handle, sync::Semaphore, time::Instant};

/// How long work may compute before cheaper work goes first.
const CHEAP: Duration = Duration::from_millis(20);

/// The right to compute, which all queries of a [`Governor`](super::Governor) share.
#[derive(Clone, Debug)]
pub struct Turns(Arc<Queues>);

#[derive(Debug)]
struct Queues {
    all: Semaphore,
    expensive: Semaphore,
}

impl Turns {
    /// The turns for the current runtime.
    pub(super) fn new() -> Self {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        let turns = || Semaphore::new(threads.saturating_sub(1).max(1));
        Self(Arc::new(Queues { all: turns(), expensive: turns() }))
    }

    /// Runs `work`, and takes a turn for each of its steps.
    pub async fn run<F: Future>(&self, work: F) -> F::Output {
        self.continue_after(&mut Duration::default(), work).await
    }

    /// Runs work that has computed for the time `spent` already, and adds to that.
    async fn continue_after<F: Future>(&self, spent: &mut Duration, work: F) -> F::Output {
        let mut work = pin!(work);
        loop {
            let first = if *spent > CHEAP { Some(self.0.expensive.acquire().await) } else { None };
            let (turn, began) = (self.0.all.acquire().await, Instant::now());
            let step = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await;
            *spent += began.elapsed();
            drop((turn, first));
            if let Poll::Ready(output) = step {
                return output;
            }
            // `work` has the waker of this task, and wakes it when it can go on.
            let mut woken = false;
            poll_fn(|_| if replace(&mut woken, true) { Poll::Ready(()) } else { Poll::Pending })
                .await;
        }
    }

    /// Computes the items of a stream in turns.
    pub fn stream<S: Stream + Unpin>(self, items: S) -> impl Stream<Item = S::Item> {
        stream::unfold((self, items, Duration::ZERO), |(turns, mut items, mut spent)| async move {
            let item = turns.continue_after(&mut spent, items.next()).await?;
            Some((item, (turns, items, spent)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn queries_leave_a_thread_free_and_one_that_waits_holds_up_no_other() {
        let (turns, computing) = (Turns::new(), Arc::new(AtomicUsize::new(0)));
        let waiting = turns.clone();
        let waiting = tokio::spawn(async move { waiting.run(std::future::pending::<()>()).await });
        let mut queries = JoinSet::new();
        for _ in 0..8 {
            let (turns, computing) = (turns.clone(), Arc::clone(&computing));
            let work = async move {
                for _ in 0..20 {
                    assert_eq!(computing.fetch_add(1, SeqCst), 0);
                    std::thread::sleep(Duration::from_micros(50));
                    computing.fetch_sub(1, SeqCst);
                    yield_now().await;
                }
            };
            queries.spawn(async move { turns.run(work).await });
        }
        assert_eq!(queries.join_all().await.len(), 8);
        waiting.abort();
    }
}
