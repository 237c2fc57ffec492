//! Writes a request of remote write or OTLP through the [cache of series](KnownSeries), and again
//! without the cache if that attempt does not store all of it.
//!
//! Invariants: a request holds a cached batch only until its rows are encoded, and never while it
//! waits for the cluster. Failed rows can be named only with their batch, which another request may
//! be using by then. That is why the second attempt reads the request again.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    batching::BatchSource,
    pipeline::{self, WriteAttemptState, WriteContext},
};
#[cfg(doc)]
use crate::store::known_series::KnownSeries;
use crate::{
    http::refusal::HttpRefusal,
    store::{WriteDestination, known_series::CachedBatch},
};

/// A request that can fill a cached batch.
pub(crate) trait CachingSource: BatchSource {
    /// Bounds the memory that the request adds to a cached batch, and returns that bound in bytes.
    fn bound_memory(&mut self) -> usize;
}

/// A request that has been read, and the result of its write.
pub(crate) struct WrittenRequest<R> {
    pub(crate) request: R,
    pub(crate) result: Result<(), HttpRefusal>,
}

/// Writes a request of `bytes` bytes. `open` begins to read it into a batch, once for each attempt.
pub(crate) async fn write<R, F>(
    context: WriteContext<'_>,
    to: &WriteDestination,
    bytes: usize,
    deadline: Instant,
    open: impl Fn(CachedBatch) -> F,
) -> Result<WrittenRequest<R>, HttpRefusal>
where
    R: CachingSource,
    F: Future<Output = Result<R, HttpRefusal>>,
{
    let mut first = WriteAttemptState::default();
    if let Some(written) = write_known(context, to, bytes, deadline, &open, &mut first).await? {
        return Ok(written);
    }

    let mut request = open(CachedBatch::default()).await?;
    request.intake().version = first.again;
    let deadline = context.shared.with_time_left(deadline);
    let result = pipeline::write(context, to, &mut request, deadline).await;

    let intake = request.intake();
    intake.lookups.report();
    if first.is_in_doubt {
        intake.rejected.note_earlier_doubt();
    }
    // The points that the first attempt has stored still count if the second attempt fails early.
    if result.is_err() {
        intake.stored = intake.stored.max(first.stored);
    }
    Ok(WrittenRequest { request, result })
}

/// The attempt with the cache. Returns `None` if the request must be written without the cache,
/// because the cache is busy for too long or some rows have failed.
async fn write_known<R, F>(
    context: WriteContext<'_>,
    to: &WriteDestination,
    bytes: usize,
    deadline: Instant,
    open: impl Fn(CachedBatch) -> F,
    attempt: &mut WriteAttemptState,
) -> Result<Option<WrittenRequest<R>>, HttpRefusal>
where
    R: CachingSource,
    F: Future<Output = Result<R, HttpRefusal>>,
{
    let WriteContext { shared, memory_budget, .. } = context;
    let wait = Duration::from_millis(shared.config.known_series_wait_ms);
    let wait = wait.min(deadline.saturating_duration_since(Instant::now()) / 2);
    let known = &shared.known_series;
    let Some(permit) = known.permit(bytes, wait).await else { return Ok(None) };

    let mut request = open(known.take()).await?;
    let Ok(share) = memory_budget.take_for_work(request.bound_memory()) else {
        known.keep(request.intake().take_cached());
        return Ok(None);
    };

    let sent = pipeline::send(shared, to, &mut request, deadline).await;
    if !sent.is_cut_short {
        known.keep(request.intake().take_cached());
    }
    drop((permit, share));

    if !sent.await_outcomes(request.intake(), deadline, attempt).await? {
        return Ok(None);
    }

    // Only a very long request has anything left.
    let deadline = Instant::now() + shared.config.timeout();
    let result = pipeline::write(context, to, &mut request, deadline).await;
    request.intake().lookups.report();
    Ok(Some(WrittenRequest { request, result }))
}
