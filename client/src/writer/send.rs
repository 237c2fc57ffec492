//! Sends one batch of a writer, with retries, until each of its points has a result.
//!
//! Invariants: every push gets its result, even if the write panics or its task is dropped. Retried
//! rows keep the version of the first attempt, so an earlier value never wins over a later value.
//! Rows that have a result are not sent again. A writer with a spool uses `spooled` instead.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::Batch,
    code::{Class, Code},
    id::Version,
};
use tokio::{
    sync::{OwnedSemaphorePermit, oneshot},
    time::{Instant, sleep_until},
};

use super::{
    PushError, Pushed, SharedWriterState, key::BatchingKey, span::BatchSpan, stats::WriterCounters,
};
use crate::{
    config::WriteOptions,
    core::versions::WriteOrderTicket,
    error::{Certainty, FailedRows, PendingRows, RowId, WriteError},
    receipt::Receipt,
    write::interrupted,
};
use quorate_transport::backoff::Backoff;

/// Longest wait between attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Points of one shard that are written together.
pub(super) struct BatchedPoints {
    pub(super) batch: Batch,
    pub(super) pushes: Vec<PendingPush>,
    /// The batch's position in the order of the client's writes, which decides the version of its
    /// points.
    pub(super) ticket: WriteOrderTicket,
    /// When the first point was pushed. Sending adds the time for which the batch has lingered.
    pub(super) begun: Instant,
    pub(super) span: BatchSpan,
}

/// A point that waits for its outcome.
pub(super) struct PendingPush {
    pub(super) row: RowId,
    pub(super) time: i64,
    pub(super) done: oneshot::Sender<Result<Pushed, PushError>>,
    /// The point's share of the budget.
    pub(super) share: OwnedSemaphorePermit,
}

impl BatchedPoints {
    pub(super) fn new(batch: Batch, ticket: WriteOrderTicket, begun: Instant) -> Self {
        Self { batch, pushes: Vec::new(), ticket, begun, span: BatchSpan::new() }
    }
}

/// A batch's in-flight slot in its shard queue. If it is dropped before the batch has finished, the
/// runtime has stopped or a task has panicked. No waiting batch could be sent then, so the writer
/// gives up all points.
pub(super) struct InFlightSlot {
    pub(super) shared: Arc<SharedWriterState>,
    pub(super) key: BatchingKey,
    number: u64,
    /// The number of points in the batch that have no result yet.
    pub(super) unresolved_points: usize,
    ended: bool,
}

impl InFlightSlot {
    /// Creates the slot for a batch of `waiting` points.
    pub(super) const fn new(
        shared: Arc<SharedWriterState>,
        key: BatchingKey,
        number: u64,
        waiting: usize,
    ) -> Self {
        Self { shared, key, number, unresolved_points: waiting, ended: false }
    }

    pub(super) fn end(mut self) {
        self.ended = true;
        let jobs = self.shared.state.locked().sent(&self.shared, self.key, self.number);
        self.shared.start(jobs);
    }
}

impl Drop for InFlightSlot {
    fn drop(&mut self) {
        if !self.ended {
            self.shared.give_up(self.unresolved_points);
        }
    }
}

/// Writes these points, and retries those with a retryable error.
pub(super) async fn send(mut slot: InFlightSlot, points: BatchedPoints) {
    write(&mut slot, points).await;
    slot.end();
}

async fn write(slot: &mut InFlightSlot, points: BatchedPoints) {
    let BatchedPoints { batch, mut pushes, ticket, begun, .. } = points;
    let version = ticket.send();
    let ticket = Arc::new(ticket);
    let shared = Arc::clone(&slot.shared);
    let core = &shared.core;
    let config = &shared.config;

    let until = || {
        // If the process was suspended, the retry time starts again, because no attempt was
        // possible meanwhile.
        let last = core.or_resumed(begun) + config.total_timeout();
        // A process that closes its writer may be killed soon, so retries end one `timeout` after
        // the close.
        let closed = shared.closed_at.get().map(|closed| *closed + config.options.timeout);
        closed.map_or(last, |closed| closed.min(last))
    };

    let mut backoff = Backoff::new(config.backoff, BACKOFF_MAX);
    let mut pending = PendingRows::all(Some(version));
    WriterCounters::add(&shared.counters.batches, "quorate_client_writer_batches_total", 1);
    for attempts in 1.. {
        let left = until().saturating_duration_since(Instant::now());
        let options = attempt_options(&shared, left);
        let result = attempt(&shared, &batch, pending, &options, &ticket).await;

        let next = Instant::now() + backoff.failed(&*core.env.entropy);
        // Retry every error whose code is not permanent. Unlike `PushError::retryable`, this
        // includes the errors of a client that is closed, or whose certificate the cluster refuses.
        let goes_on = |code: Code| code.class() != Class::Never;
        let mut failed = resolve(&shared, pushes, &result, version, goes_on);
        let error = match result {
            Err(error) if !failed.is_empty() => error,
            _ => return,
        };

        if attempts >= config.attempts || next >= until() || core.cancel.is_cancelled() {
            let version = ticket.hand_over_failed(version, &error.failed, []).lowest;
            for (_, error) in &mut failed {
                error.version = Some(version);
            }
            return fail(&shared, failed);
        }

        slot.unresolved_points = failed.len();
        pushes = failed.into_iter().map(|(push, _)| push).collect();
        pending = PendingRows::after(&error, error.failed.iter().filter(|rows| goes_on(rows.code)));
        let rows = pushes.len() as u64;
        WriterCounters::add(
            &shared.counters.retries,
            "quorate_client_writer_retried_points_total",
            rows,
        );
        tokio::select! {
            biased;
            // If the client is closed, stop waiting. The next attempt then fails at once.
            () = core.cancel.cancelled() => {}
            () = sleep_until(next) => {}
        }
    }
}

/// One attempt to write the pending rows of a batch. It ends at once when the client is closed.
pub(super) async fn attempt(
    shared: &SharedWriterState,
    batch: &Batch,
    pending: PendingRows,
    options: &WriteOptions,
    ticket: &Arc<WriteOrderTicket>,
) -> Result<Receipt, WriteError> {
    let core = &shared.core;
    // Nothing is sent if the client is closed already.
    let certainty =
        if core.cancel.is_cancelled() { Certainty::Definite } else { Certainty::Indefinite };
    let write = shared.target.write(batch, pending.clone(), options, Some(ticket));
    let result = core.cancel.run_until_cancelled(write).await;
    result.unwrap_or_else(|| Err(interrupted(core, batch, pending, options, certainty)))
}

/// The options for one attempt, when the time `left` remains for all attempts.
pub(super) fn attempt_options(shared: &SharedWriterState, left: Duration) -> WriteOptions {
    let options = &shared.config.options;
    WriteOptions {
        timeout: options.timeout.min(left),
        retry_for: Duration::ZERO,
        ..options.clone()
    }
}

/// Reports the result of one attempt to the tasks that pushed the points. A failed point for whose
/// code `goes_on` is true gets no result yet, and is returned so that it can be retried.
pub(super) fn resolve(
    shared: &SharedWriterState,
    pushes: Vec<PendingPush>,
    result: &Result<Receipt, WriteError>,
    version: Version,
    goes_on: impl Fn(Code) -> bool,
) -> Vec<(PendingPush, PushError)> {
    let (receipt, failed) = match result {
        Ok(receipt) => (receipt, &[][..]),
        Err(error) => (error.receipt.as_ref(), &error.failed[..]),
    };
    let mut failed = errors_by_row(failed, version);

    let mut left = Vec::new();
    let mut refused = Vec::new();
    let mut written = 0;
    let mut dropped = 0;
    for push in pushes {
        let outcome = match failed.remove(&push.row) {
            Some(error) => {
                let list = if goes_on(error.code) { &mut left } else { &mut refused };
                list.push((push, error));
                continue;
            }
            // The receipt does not list the expired rows. But the client drops exactly the points
            // that are older than the retention, so a point was dropped if its time is at most the
            // latest dropped time.
            None if receipt.dropped.is_some_and(|dropped| push.time <= dropped.max_time) => {
                dropped += 1;
                Pushed::Dropped
            }
            None => {
                written += 1;
                Pushed::Written(receipt.version)
            }
        };
        // The caller may have dropped its `Pending`.
        let _ = push.done.send(Ok(outcome));
    }

    let counters = &shared.counters;
    WriterCounters::add(&counters.written, "quorate_client_writer_written_points_total", written);
    WriterCounters::add(&counters.dropped, "quorate_client_writer_dropped_points_total", dropped);
    fail(shared, refused);
    left
}

/// Resolves these pushes with their errors.
pub(super) fn fail(shared: &SharedWriterState, failed: Vec<(PendingPush, PushError)>) {
    let lost = failed.len() as u64;
    let Some((_, last)) = failed.last() else { return };
    let is_closed = {
        let mut state = shared.state.locked();
        state.last_failure = Some(last.clone());
        state.closed_with_client
    };

    // A stopping runtime closes the client, and one of its threads may poll this task once more
    // before the task is dropped. The points count the same whichever happens first.
    if shared.core.has_lost_runtime() && last.code.class() != Class::Never {
        shared.count_given_up(lost);
    } else {
        let name = "quorate_client_writer_failed_points_total";
        WriterCounters::add(&shared.counters.failed, name, lost);
    }

    for (push, error) in failed {
        let is_unobserved = push.done.send(Err(error)).is_err();
        if is_unobserved || is_closed {
            shared.core.note_loss();
        }
    }
}

/// The failures of one attempt, by row.
fn errors_by_row(failures: &[FailedRows], version: Version) -> HashMap<RowId, PushError> {
    let mut errors = HashMap::new();
    for failed in failures {
        let error =
            PushError::new(failed.code, failed.certainty, Some(version), failed.explanation());
        errors.extend(failed.rows.iter().map(|row| (*row, error.clone())));
    }
    errors
}
