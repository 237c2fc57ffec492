//! Polls the answer of a query within its tracing span, and enforces its deadline.
//!
//! Invariants: a query that misses its deadline is dropped before the error is returned. A query
//! that has already ended never times out. The span never contains the text of the query, because
//! that may hold a password.

use std::task::{Poll, ready};

use futures_util::{FutureExt, StreamExt, stream};
use quorate_client::{read::Deadline, spans::if_traced};
use tokio::time::Instant;
use tracing::{Span, field::Empty};

use crate::{Chunk, Chunks, Context, Error, WriteCounter};

/// The span of a query that begins now.
pub(super) fn span(context: &Context) -> Span {
    if_traced(|| {
        tracing::info_span!(
            "query",
            db = context.database.as_deref(),
            level = context.level.name(),
            outcome = Empty,
            duration_us = Empty
        )
    })
}

/// Records the end of a query when it is dropped.
struct QueryEndGuard {
    span: Span,
    began: Instant,
    outcome: &'static str,
}

impl Drop for QueryEndGuard {
    fn drop(&mut self) {
        let took = u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.span.record("outcome", self.outcome).record("duration_us", took);
    }
}

/// How much of an answer its reader takes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadExtent {
    All,
    FirstRow,
}

/// The answers of the statements, one after the other. They end at the first error or at the
/// deadline.
pub(super) fn watched(
    mut statements: impl ExactSizeIterator<Item = (Chunks, WriteCounter)> + Send + 'static,
    wanted: ReadExtent,
    span: Span,
    deadline: Option<Deadline>,
) -> Chunks {
    if span.is_disabled() && deadline.is_none() {
        return stream::iter(statements).flat_map(|(chunks, _)| chunks).boxed();
    }

    let report = QueryEndGuard { span, began: Instant::now(), outcome: "dropped" };
    let first: Chunks = stream::empty().boxed();
    let mut running = Some((first, deadline.map(Deadline::passed), report));

    // `held` is a chunk that is kept back. Once `running` is dropped, the stream returns that
    // chunk, and then the failure.
    let mut held: Option<Chunk> = None;
    let mut failure: Option<Error> = None;
    let mut counter = WriteCounter::default();

    let watched = stream::poll_fn(move |context| {
        while let Some((chunks, late, report)) = &mut running {
            let next = match late.as_mut().map(|late| late.poll_unpin(context)) {
                Some(Poll::Ready(error)) => Some(Err(counter.explain(Error::Cluster(error)))),
                _ => ready!(report.span.in_scope(|| chunks.poll_next_unpin(context))),
            };
            match next {
                // The reader wants only this chunk, so the query ends here as a success.
                Some(Ok(chunk)) if wanted == ReadExtent::FirstRow && !chunk.is_empty() => {
                    held = Some(chunk);
                }
                // Run the last statement one chunk ahead, so that it has ended by the time the
                // reader gets its last rows.
                Some(Ok(chunk)) if late.is_some() && statements.len() == 0 => {
                    match held.replace(chunk) {
                        Some(earlier) => return Poll::Ready(Some(Ok(earlier))),
                        None => continue,
                    }
                }
                Some(Ok(chunk)) => return Poll::Ready(Some(Ok(chunk))),
                Some(Err(error)) => failure = Some(error),
                None => {
                    if let Some(statement) = report.span.in_scope(|| statements.next()) {
                        (*chunks, counter) = statement;
                        continue;
                    }
                }
            }

            report.outcome = failure.as_ref().map_or("ok", |error| error.reason().code().name());
            running = None;
        }
        Poll::Ready(held.take().map(Ok).or_else(|| failure.take().map(Err)))
    });
    watched.boxed()
}
