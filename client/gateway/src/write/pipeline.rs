//! Pipelines the batches of one request, so that a distant cluster does not cost a round trip for
//! each batch.
//!
//! The number of batches in flight is a sliding window, as in TCP's congestion control. It grows by
//! one after each fast batch, and is halved after a slow one.
//!
//! Invariants:
//!
//! - Batches begin in the order of the request, so the later of two equal points has the higher
//!   version.
//! - Every batch holds a share of the memory budget until it is written.
//! - Every batch that has begun is awaited, so the counts of a request are exact even when it
//!   fails.
//! - A large request continues while the cluster accepts its batches. If it had to end within
//!   `timeout_ms`, its sender would retry it for ever.
//! - Other requests can run between two batches.

use std::time::Duration;

use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesOrdered};
use quorate_client::{
    Batch,
    error::{Certainty, Code},
    write::{Sent, Version},
};
use tokio::{task::yield_now, time::Instant};

use super::batching::{BatchIntake, BatchLimits, BatchSource};
use crate::{
    access::CallerIdentity,
    encoding::protobuf::MalformedBody,
    http::{memory_budget::MemoryBudget, refusal::HttpRefusal},
    shared::SharedGatewayState,
    store::{
        self, BatchWriteOutcome, WriteDestination, history::PlannedGroups, spare_batches::BatchLoan,
    },
};

/// The initial and the maximum number of a request's batches in flight.
const FIRST_WINDOW: usize = 2;
const MAX_WINDOW: usize = 32;
/// Maximum number of batches that [`send`] sends without waiting for an answer.
const MAX_UNANSWERED: usize = 16;
/// The approximate memory of a row of a known series in a batch.
const ROW_BYTES: usize = 128;

/// The state that all writes of one request use.
#[derive(Clone, Copy)]
pub(crate) struct WriteContext<'a> {
    /// The state of the gateway.
    pub(crate) shared: &'a SharedGatewayState,
    /// The budget against which the request's batches count.
    pub(crate) memory_budget: &'a MemoryBudget,
    /// The caller for whom the stored points are counted.
    pub(crate) caller: &'a CallerIdentity,
}

/// Writes all batches of a request. Points that are refused permanently are not an error.
/// `deadline` applies to the first batches; after the first answer, each further batch has its own
/// `timeout_ms`.
pub(crate) async fn write(
    context: WriteContext<'_>,
    to: &WriteDestination,
    request: &mut impl BatchSource,
    deadline: Instant,
) -> Result<(), HttpRefusal> {
    let WriteContext { shared, memory_budget, caller } = context;
    request.intake().limits = BatchLimits::within(memory_budget);
    let mut pipeline = BatchPipeline {
        shared,
        memory_budget,
        to,
        in_flight: FuturesOrdered::new(),
        only_batch: None,
        max_in_flight: FIRST_WINDOW,
        first_deadline: Some(deadline),
        failure: None,
    };

    let read = pipeline.start_batches(request, deadline + shared.config.body_timeout()).await;
    let intake = request.intake();
    if let Some(only_batch) = pipeline.only_batch.take() {
        let ended = only_batch.await;
        pipeline.record_outcome(ended, intake);
    }
    while let Some(ended) = pipeline.in_flight.next().await {
        pipeline.record_outcome(ended, intake);
    }

    shared.senders.count(caller.token_name(), intake.stored);
    if let Some(failure) = pipeline.failure {
        return Err(failure);
    }
    intake.end();
    read.map_err(|error| {
        let (points, are) = if intake.stored == 1 { ("point", "is") } else { ("points", "are") };
        HttpRefusal::invalid(format!(
            "{error}; {} {points} before the error {are} stored",
            intake.stored
        ))
    })
}

/// The outcome of one batch: the counts of its points, its result, and how long it took.
type BatchResult = (BatchWriteOutcome, Result<(), HttpRefusal>, Duration);

/// The batches of a request that are in flight.
struct BatchPipeline<'a> {
    shared: &'a SharedGatewayState,
    memory_budget: &'a MemoryBudget,
    to: &'a WriteDestination,
    in_flight: FuturesOrdered<BoxFuture<'a, BatchResult>>,
    /// The last batch, if no other is in flight. `in_flight` would wake its own task whenever that
    /// batch has to wait, and the runtime would then wake another thread.
    only_batch: Option<BoxFuture<'a, BatchResult>>,
    /// Maximum number of batches in flight.
    max_in_flight: usize,
    /// The deadline of the first batches. It is `None` after the first answer.
    first_deadline: Option<Instant>,
    /// Why the request fails. No batch begins after that.
    failure: Option<HttpRefusal>,
}

impl<'a> BatchPipeline<'a> {
    /// Starts the batches one after the other, until the request is fully read or has failed.
    async fn start_batches(
        &mut self,
        request: &mut impl BatchSource,
        end: Instant,
    ) -> Result<(), MalformedBody> {
        while let Some(batch) = request.next_batch()? {
            let is_last = !request.intake().was_full;
            let version = request.intake().version;
            request.intake().version = version.map(|version| Version(version.0.saturating_add(1)));
            let loan = request.loan();
            let kept_bytes = request.kept_bytes();
            let client = self.shared.store.client();
            let planned = PlannedGroups::of(client, self.to, &batch);
            if let Err(refusal) = self.begin(batch, loan, kept_bytes, version, is_last) {
                self.failure = Some(refusal);
            } else if let Some(planned) = planned {
                // The batch has its memory now, but is not sent before it is polled.
                let own_deadline = Instant::now() + self.shared.config.timeout();
                let deadline = self.first_deadline.unwrap_or(own_deadline);
                Box::pin(planned.create(client, deadline)).await;
            }
            if is_last {
                break;
            }

            self.wait_for_turn(request.intake()).await;
            if Instant::now() >= end {
                self.failure.get_or_insert_with(too_long);
            }
            if self.failure.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Reserves memory for a batch, and queues its write. `kept_bytes` is the memory that the
    /// parser holds meanwhile.
    fn begin(
        &mut self,
        batch: Batch,
        loan: Option<BatchLoan>,
        kept_bytes: usize,
        version: Option<Version>,
        is_last: bool,
    ) -> Result<(), HttpRefusal> {
        if batch.is_empty() {
            return Ok(());
        }

        let store = &self.shared.store;
        let to = self.to;
        let begun = Instant::now();
        let all = store::memory(&batch);
        let bytes = all.saturating_sub(loan.as_ref().map_or(0, BatchLoan::bytes));
        // An encoded part waits for the client's budget before that budget counts it, so it is
        // counted here.
        let encoded = (bytes + ROW_BYTES * batch.rows()).min(all) / 2;
        let share = self.memory_budget.take_for_work(bytes + encoded + kept_bytes)?;

        let deadline = self.first_deadline.unwrap_or(begun + self.shared.config.timeout());
        let writing: BoxFuture<'a, BatchResult> = Box::pin(async move {
            let mut written = BatchWriteOutcome::default();
            let result = if is_last && version.is_none() {
                store.write_last(to, &batch, deadline, &mut written).await
            } else {
                store.write(to, &batch, version, deadline, &mut written).await
            };
            match loan {
                Some(loan) => loan.give_back(batch),
                None => drop(batch),
            }
            drop(share);
            (written, result, begun.elapsed())
        });

        if is_last && self.in_flight.is_empty() {
            self.only_batch = Some(writing);
        } else {
            self.in_flight.push_back(writing);
        }
        Ok(())
    }

    /// Waits until another batch may be built. A request runs ahead of the cluster only while spare
    /// memory is available.
    async fn wait_for_turn(&mut self, intake: &mut BatchIntake) {
        // This also starts the newest batch.
        while let Some(Some(ended)) = self.in_flight.next().now_or_never() {
            self.record_outcome(ended, intake);
        }
        yield_now().await;
        while (self.in_flight.len() >= self.max_in_flight || !self.memory_budget.has_spare())
            && let Some(ended) = self.in_flight.next().await
        {
            self.record_outcome(ended, intake);
        }
    }

    /// Adds the outcome of a batch to the request, and adjusts the window.
    fn record_outcome(&mut self, ended: BatchResult, intake: &mut BatchIntake) {
        let (written, result, took) = ended;
        intake.add(written);
        if let Err(refusal) = result {
            self.failure.get_or_insert(refusal);
        }
        self.first_deadline = None;
        self.max_in_flight = next_window(self.max_in_flight, took, self.shared.config.timeout());
    }
}

/// The window doubles with every round trip until batches get slow. On a narrow link, more batches
/// would wait for each other until they time out.
fn next_window(max_in_flight: usize, took: Duration, timeout: Duration) -> usize {
    if took < timeout / 4 {
        (max_in_flight + 1).min(MAX_WINDOW)
    } else {
        (max_in_flight / 2).max(1)
    }
}

fn too_long() -> HttpRefusal {
    HttpRefusal::too_large(
        "only a part of the request could be stored within timeout_ms and body_timeout_ms together; send less at once",
    )
}

/// The state that [`send`] leaves for another attempt at the same request.
#[derive(Debug, Default)]
pub(crate) struct WriteAttemptState {
    /// The first version for another attempt. With versions from here on, storing the rows again
    /// changes nothing.
    pub(crate) again: Option<Version>,
    /// The points that have reached the level.
    pub(crate) stored: usize,
    /// Whether some of the points that have failed may be stored.
    pub(crate) is_in_doubt: bool,
}

/// Batches that [`send`] has sent.
#[derive(Debug, Default)]
pub(crate) struct SentBatches {
    /// Each sent batch, with the number of its rows.
    sent: Vec<(Sent, usize)>,
    /// Whether the request may have more than one batch.
    is_divided: bool,
    /// Whether the request is malformed or late, in which case [`write()`] produces the error.
    pub(crate) is_cut_short: bool,
}

/// Sends the first batches of a request without waiting for the cluster, and returns each batch to
/// the request at once for reuse. Few requests have more batches; [`write()`] sends those. The
/// caller sets the limits of the batches.
pub(crate) async fn send(
    shared: &SharedGatewayState,
    to: &WriteDestination,
    request: &mut impl BatchSource,
    deadline: Instant,
) -> SentBatches {
    let mut sent_batches = SentBatches::default();
    while sent_batches.sent.len() < MAX_UNANSWERED {
        let batch = match request.next_batch() {
            Ok(None) => break,
            Ok(Some(batch)) if Instant::now() < deadline => batch,
            _ => return SentBatches { is_cut_short: true, ..sent_batches },
        };
        if !batch.is_empty() {
            sent_batches
                .sent
                .push((shared.store.send_before_reuse(to, &batch, deadline).await, batch.rows()));
        }
        request.intake().give_back(batch);
        if request.intake().was_full {
            sent_batches.is_divided = true;
            yield_now().await;
        }
    }
    sent_batches
}

impl SentBatches {
    /// Waits for the answers to the sent batches. Returns false if the whole request must be sent
    /// again through [`write()`], which finds out which rows can be stored.
    ///
    /// `attempt` then has the version with which that second attempt begins. The version is as low
    /// as possible, so that it undoes no deletion. But a later batch must still replace the rows
    /// that an earlier batch has stored here.
    pub(crate) async fn await_outcomes(
        self,
        intake: &mut BatchIntake,
        deadline: Instant,
        attempt: &mut WriteAttemptState,
    ) -> Result<bool, HttpRefusal> {
        let mut is_stored = !self.is_cut_short;
        let mut in_time = Ok(());
        // `as_sent` is the highest version with which a batch was first sent. `raised` also
        // includes the higher versions with which the client has sent rows again. `is_covered` says
        // whether some rows have met a deletion.
        let mut as_sent = None;
        let mut raised = None;
        let mut is_covered = false;

        for (sent, rows) in self.sent {
            as_sent = as_sent.max(Some(sent.version()));
            let outcome = sent.outcome().await;
            let mut written = BatchWriteOutcome::default();
            written.add(rows, &outcome);
            intake.add(written);

            let highest = outcome
                .as_ref()
                .map_or_else(|error| error.highest_version(), |receipt| receipt.version);
            raised = raised.max(Some(highest));
            let Err(error) = outcome else { continue };
            if is_stored && Instant::now() >= deadline {
                in_time = store::check_permanent(&error);
            }
            is_stored = false;
            // Rows that meet a deletion fail with this code, and must not be raised above it.
            for failed in &error.failed {
                let meets_deletion = failed.code == Code::StaleMeta;
                is_covered |= meets_deletion;
                attempt.is_in_doubt |= !meets_deletion && failed.certainty == Certainty::Indefinite;
            }
        }

        if intake.stored == 0 {
            in_time?;
        }

        // A single batch is repeated with its own version. Several batches start above the highest
        // version so far, but ignore raised versions if that could pass a deletion.
        let highest = if is_covered || !self.is_divided { as_sent } else { raised };
        attempt.again =
            highest.map(|version| Version(version.0.saturating_add(self.is_divided.into())));
        attempt.stored = intake.stored;
        Ok(is_stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_grows_while_batches_are_quick_and_shrinks_when_they_are_slow() {
        let after = |max_in_flight, millis, batches| {
            let took = Duration::from_millis(millis);
            (0..batches).fold(max_in_flight, |max_in_flight, _| {
                next_window(max_in_flight, took, Duration::from_secs(4))
            })
        };
        assert_eq!([after(2, 50, 2), after(2, 50, 100)], [4, MAX_WINDOW]);
        assert_eq!([after(MAX_WINDOW, 1_000, 1), after(MAX_WINDOW, 1_000, 100)], [16, 1]);
    }
}
