//! Runs the answer of a query within its span and its deadline.
//!
//! Invariants: a query that is late is dropped before its error is returned. The span never has the text of the query,
//! because that may hold a password.

use std::task::{Poll, ready};

use futures_util::{FutureExt, StreamExt, stream};
use quorate_client::read::Deadline;
use tokio::time::Instant;
use tracing::{Span, field::Empty};

use crate::{Chunks, Context, Error};

/// The span of a query that begins now.
pub(super) fn span(context: &Context) -> Span {
    tracing::info_span!(
        "query",
        db = context.database.as_deref(),
        level = context.level.name(),
        outcome = Empty,
        duration_us = Empty
    )
}

/// Records the end of a query when it is dropped.
struct Report {
    span: Span,
    began: Instant,
    outcome: &'static str,
}

impl Drop for Report {
    fn drop(&mut self) {
        let took = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.span.record("outcome", self.outcome).record("duration_us", took);
    }
}

/// The same answer, which ends at its first error or at the deadline.
pub(super) fn watched(chunks: Chunks, span: Span, deadline: Option<Deadline>) -> Chunks {
    if span.is_disabled() && deadline.is_none() {
        return chunks;
    }
    let report = Report { span, began: Instant::now(), outcome: "dropped" };
    let mut running = Some((chunks, deadline.map(Deadline::passed), report));
    let watched = stream::poll_fn(move |context| {
        let Some((chunks, late, report)) = &mut running else { return Poll::Ready(None) };
        let next = match late.as_mut().map(|late| late.poll_unpin(context)) {
            Some(Poll::Ready(error)) => Some(Err(Error::Cluster(error))),
            _ => ready!(report.span.in_scope(|| chunks.poll_next_unpin(context))),
        };
        report.outcome = match &next {
            Some(Ok(_)) => return Poll::Ready(next),
            Some(Err(error)) => error.code().name(),
            None => "ok",
        };
        running = None;
        Poll::Ready(next)
    });
    watched.boxed()
}
