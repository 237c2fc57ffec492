//! Applies a follower's condition on tags to the batches that it is sent.
//!
//! Invariants: no write waits for a filter, which runs only when a batch is sent. Small batches are
//! filtered in the follower's task. All other work of all filters takes turns on one blocking
//! thread. A filter may leave in series that fail the condition, because the follower tests them
//! too.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    batch::EncodedBatch,
    select::{Condition, Matcher, SelectionError},
};
use tokio::{sync::Mutex, time::Instant};

use crate::{
    executor::{Executor, Stopped},
    shard::condition_bytes,
};

/// A batch counts as small if its rows times the bytes of the condition are at most this. That
/// allows about a hundred rows for one tag, and none for a pattern.
const MAX_INLINE_COST: usize = 64 << 10;
/// After this time, the remaining series of a batch pass untested, so that a costly condition does
/// not hold up the other followers.
const MAX_TIME_PER_BATCH: Duration = Duration::from_millis(50);

/// Runs one job of a node's filters at a time, in the order of their arrival.
#[derive(Clone)]
pub(super) struct FilterQueue(Arc<Mutex<Executor>>);

impl FilterQueue {
    pub(super) fn new(executor: Executor) -> Self {
        Self(Arc::new(Mutex::new(executor)))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let turn = Arc::clone(&self.0).lock_owned().await;
        let executor = *turn;
        // The job holds the turn, because it runs to its end even if the follower has gone.
        let job = move || {
            let _turn = turn;
            work()
        };
        executor.run(job).await
    }
}

/// The compiled condition of one follower.
pub(super) struct SeriesFilter {
    matcher: Arc<Matcher>,
    max_inline_rows: usize,
    queue: FilterQueue,
}

impl SeriesFilter {
    pub(super) async fn compile(
        condition: Condition,
        queue: FilterQueue,
    ) -> Result<Result<Self, SelectionError>, Stopped> {
        let max_inline_rows = MAX_INLINE_COST / condition_bytes(&condition);
        let matcher = queue.run(move || Matcher::new(&condition)).await?;
        Ok(matcher.map(|matcher| Self { matcher: Arc::new(matcher), max_inline_rows, queue }))
    }

    /// The payload to send for a batch. It is empty if no series meets the condition.
    pub(super) async fn apply(&self, batch: EncodedBatch) -> Result<Bytes, Stopped> {
        if batch.header().rows as usize <= self.max_inline_rows {
            return Ok(matching_series(&batch, &self.matcher));
        }
        let matcher = Arc::clone(&self.matcher);
        self.queue.run(move || matching_series(&batch, &matcher)).await
    }
}

fn matching_series(batch: &EncodedBatch, matcher: &Matcher) -> Bytes {
    let deadline = Instant::now() + MAX_TIME_PER_BATCH;
    let is_wanted = |key: &[u8]| Instant::now() > deadline || matcher.decide(key) != Some(false);
    match batch.with_series(&is_wanted) {
        Ok(Some(subset)) => subset.bytes().clone(),
        Ok(None) => Bytes::new(),
        // The follower then finds the same error, and turns to another owner.
        Err(_) => batch.bytes().clone(),
    }
}
