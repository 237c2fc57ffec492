//! Sends parsed batches and counts their results.
//!
//! Invariants: the number of batches in flight is limited. Every line counts as written, rejected,
//! dropped or failed, and is reported if it was rejected or failed. Results count in the order of
//! the input, so there is always a checkpoint before which everything has been counted and after
//! which nothing has. Of two lines for one point, the later one wins. A load with a state file
//! stops at a batch that could succeed later.

mod in_flight;
mod outage;
mod retry;

use std::{collections::BTreeMap, future::poll_fn, sync::Arc, task::Poll, time::Duration};

use quorate_client::{Client, WriteOptions, error::WriteError, transport::rate_limit::RateLimiter};
use quorate_protocol::line::Options;
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, sleep_until},
};

pub(crate) use self::in_flight::InFlight;
use self::retry::{BatchSendOutcome, RetryPolicy};
use crate::{
    MixedTypes,
    error::Error,
    event::{Event, LoadObserver, Progress},
    input::InputCheckpoint,
    options::LoadOptions,
    read::{BatchSize, ParsedBatch, ReadingControl},
    rejects::RejectsWriter,
    report::{Report, Tally},
    state::LoadCheckpointer,
};

/// A load with a rate limit sends the points of this much time at once. It is short, so that the
/// load sends evenly.
const BURST_DURATION: Duration = Duration::from_millis(100);

/// The timeout of a batch that is sent after an interruption during an outage. Many may be left,
/// and the user waits.
const INTERRUPTED_TIMEOUT: Duration = Duration::from_millis(250);

/// Limits the batches that have begun but are not counted yet, as a multiple of the batches in
/// flight.
const MAX_UNCOUNTED_FACTOR: u64 = 4;

/// While batches are parked, this limits the uncounted batches in place of their number.
const MAX_PARKED_BYTES: usize = 64 << 20;
/// The memory of a batch is about this multiple of its text, and that of its task.
const TEXT_MEMORY_FACTOR: usize = 3;
const TASK_BYTES: usize = 8 << 10;

/// A batch that has its answer. Its rows have been freed.
struct AnsweredBatch {
    number: u64,
    parsed: ParsedBatch,
    /// None if nothing was sent.
    outcome: Option<BatchSendOutcome>,
}

/// Writes the batches of one run of a load.
pub(crate) struct LoadSender {
    /// Without a client nothing is sent, and parsed points count as written.
    client: Option<Client>,
    database: String,
    options: Arc<WriteOptions>,
    in_flight: InFlight,
    pub(crate) retry: RetryPolicy,
    /// The limit in points per second, if there is one.
    rate: Option<u64>,
    limiter: RateLimiter,
    /// Batches that take at least this long are traced, and so are failed batches.
    trace: Option<Duration>,
    observer: LoadObserver,
    /// How the text is parsed. The lines of failed points are found by parsing it again.
    pub(crate) parser_options: Options,
    /// The number of lines in the next batches.
    pub(crate) batch_size: BatchSize,
    pub(crate) rejects: RejectsWriter,
    tally: Tally,
    checkpointer: Option<LoadCheckpointer>,
    /// Points that earlier runs have written.
    points_before: usize,
    /// Everything before this checkpoint has been counted. It does not move for blocks.
    checkpoint: InputCheckpoint,
    /// Raw bytes that had been read at the checkpoint.
    raw_bytes: Option<u64>,
    started: Option<Instant>,
    tasks: JoinSet<AnsweredBatch>,
    /// Number of batches that have begun.
    batches_begun: u64,
    /// Number of batches that have been counted, which are always the first batches.
    batches_counted: u64,
    /// The estimated memory of the batches that have begun, and have not been counted.
    uncounted_bytes: usize,
    /// Answered batches that wait for an earlier batch to be counted.
    answered_out_of_order: BTreeMap<u64, AnsweredBatch>,
}

impl LoadSender {
    pub(crate) fn new(
        options: &LoadOptions,
        parsing: Options,
        rejects: RejectsWriter,
        in_flight: InFlight,
        stream: Option<ReadingControl>,
    ) -> Self {
        let convert_integers = options.reading.mixed_types != Some(MixedTypes::Split);
        let write = WriteOptions { convert_integers, ..options.write.clone() };

        let mut batch_size = BatchSize::new(options.batch);
        if let Some(rate) = options.rate {
            let lines = lines_at(rate, batch_size.get());
            batch_size = batch_size.limited(lines);
        }

        Self {
            client: None,
            database: options.database.clone(),
            options: Arc::new(if options.trace.is_some() { write.with_history() } else { write }),
            in_flight,
            retry: RetryPolicy::new(options, stream),
            rate: options.rate,
            limiter: RateLimiter::new(BURST_DURATION),
            trace: options.trace,
            observer: options.observer.clone(),
            parser_options: parsing,
            batch_size,
            rejects,
            tally: Tally::default(),
            checkpointer: None,
            points_before: 0,
            checkpoint: InputCheckpoint::start(),
            raw_bytes: None,
            started: None,
            tasks: JoinSet::new(),
            batches_begun: 0,
            batches_counted: 0,
            uncounted_bytes: 0,
            answered_out_of_order: BTreeMap::new(),
        }
    }

    /// Continues from the counts and the checkpoint of a state file, and keeps that file up to
    /// date.
    pub(crate) fn resume(&mut self, checkpointer: LoadCheckpointer) {
        let state = checkpointer.state();
        self.tally = state.tally.clone();
        self.checkpoint = state.checkpoint.clone();
        self.parser_options.default_time = state.default_time;
        self.points_before = self.tally.points;
        self.checkpointer = Some(checkpointer);
    }

    /// Sets the client, and starts the clock of this run.
    pub(crate) fn start(&mut self, client: Option<&Client>) {
        self.client = client.cloned();
        self.started = Some(Instant::now());
    }

    fn elapsed(&self) -> Duration {
        self.started.map_or(Duration::ZERO, |started| started.elapsed())
    }

    /// The number of the first line that has not been counted.
    pub(crate) const fn next_line(&self) -> usize {
        self.checkpoint.line
    }

    /// The results so far. `guesses_times` says whether the input is CSV without a time format.
    pub(crate) fn report(&self, guesses_times: bool) -> Report {
        let saved = self.checkpointer.as_ref();
        let elapsed = self.elapsed();
        let seconds = saved.map_or(elapsed.as_secs_f64(), |saved| saved.seconds(elapsed));
        let tally = self.tally.clone();
        let precision = self.parser_options.precision;
        Report {
            state: saved.map(LoadCheckpointer::describe),
            ..Report::new(tally, seconds, self.next_line(), precision, guesses_times)
        }
    }

    /// Records in the state file that all of the input has been sent and answered.
    pub(crate) fn mark_finished(&mut self) -> Result<(), Error> {
        self.checkpointer.as_mut().map_or(Ok(()), LoadCheckpointer::finish)
    }

    /// Whether no further batch may begin, while `parked` of them wait for replicas that are down.
    fn is_full(&self, parked: usize) -> bool {
        let limit = self.in_flight.limit(self.batch_size.get());
        let has_too_many_uncounted = match parked {
            0 => self.batches_begun - self.batches_counted >= limit as u64 * MAX_UNCOUNTED_FACTOR,
            _ => self.uncounted_bytes >= MAX_PARKED_BYTES,
        };
        has_too_many_uncounted || self.tasks.len().saturating_sub(parked) >= limit
    }

    /// Waits until another batch may be in flight, and sends it. If this is cancelled, the batch
    /// was not sent.
    pub(crate) async fn send(&mut self, parsed: ParsedBatch) -> Result<(), Error> {
        let mut parked = self.retry.outage.parked.subscribe();
        loop {
            let count = *parked.borrow_and_update();
            if !self.is_full(count) {
                break;
            }
            tokio::select! {
                answered = self.tasks.join_next() => self.answered(answered)?,
                _ = parked.changed() => {}
            }
        }

        let due = self.limiter.due(Instant::now());
        while Instant::now() < due {
            tokio::select! {
                () = sleep_until(due) => {}
                answered = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    self.answered(answered)?;
                }
            }
        }
        if let Some(rate) = self.rate {
            self.limiter.reserve(parsed.points, rate.max(1) as f64, Instant::now());
        }

        let number = self.batches_begun;
        self.batches_begun += 1;
        self.uncounted_bytes += memory(&parsed);
        let Some(client) = self.client.clone().filter(|_| !parsed.batch.is_empty()) else {
            return self.answered(Some(Ok(AnsweredBatch { number, parsed, outcome: None })));
        };

        let database = self.database.clone();
        let mut options = Arc::clone(&self.options);
        if let Some(policy) = &parsed.policy {
            Arc::make_mut(&mut options).retention_policy = Some(policy.clone());
        }
        if !parsed.is_line_protocol() {
            Arc::make_mut(&mut options).convert_integers = false;
        }
        if self.retry.stop.is_cancelled() && self.retry.outage.is_running() {
            Arc::make_mut(&mut options).timeout = self.options.timeout.min(INTERRUPTED_TIMEOUT);
        }

        let retry = self.retry.clone();
        let mut write = Box::pin(async move {
            let mut parsed = parsed;
            let batch = std::mem::take(&mut parsed.batch);
            let outcome = Some(retry.send(&client, &database, &batch, &options).await);
            AnsweredBatch { number, parsed, outcome }
        });

        // A write gets its version when it is first polled, so the first poll happens here, in the
        // order of the input. Tasks may start in any order, and then an earlier line could win over
        // a later line.
        match poll_fn(|context| Poll::Ready(write.as_mut().poll(context))).await {
            Poll::Ready(answered) => self.answered(Some(Ok(answered))),
            Poll::Pending => {
                self.tasks.spawn(write);
                Ok(())
            }
        }
    }

    /// Whether the load has a state file, from which it can continue after an interruption.
    pub(crate) const fn has_state(&self) -> bool {
        self.checkpointer.is_some()
    }

    /// Waits until every batch has its answer.
    pub(crate) async fn drain(&mut self) -> Result<(), Error> {
        while !self.tasks.is_empty() {
            let answered = self.tasks.join_next().await;
            self.answered(answered)?;
        }
        Ok(())
    }

    /// Records an answer, and counts every answered batch that has no unanswered batch before it.
    /// This is not async, so that a cancelled caller cannot lose an answer.
    fn answered(&mut self, next: Option<Result<AnsweredBatch, JoinError>>) -> Result<(), Error> {
        let Some(next) = next else { return Ok(()) };
        let next = next.map_err(Error::Task)?;
        if let Some(client) = self.client.as_ref().filter(|_| next.outcome.is_some()) {
            let farthest = client.admin().traffic().iter().map(|node| node.rtt).max();
            self.in_flight.answered(Instant::now(), farthest.unwrap_or_default());
        }

        self.answered_out_of_order.insert(next.number, next);
        let before = self.batches_counted;
        let mut stopped = None;
        while let Some(mut next) = self.answered_out_of_order.remove(&self.batches_counted) {
            stopped = self.stop_at(&mut next);
            if stopped.is_some() {
                break;
            }
            self.batches_counted += 1;
            self.uncounted_bytes -= memory(&next.parsed);
            self.count(next)?;
        }

        if self.batches_counted > before {
            let points = self.tally.points - self.points_before;
            let elapsed = self.elapsed();
            self.observer.emit(Event::Progress(Progress {
                bytes: self.raw_bytes,
                points,
                elapsed,
            }));
            if let Some(checkpointer) = &mut self.checkpointer {
                checkpointer.advance(&self.checkpoint, &self.tally, &mut self.rejects, elapsed)?;
            }
        }
        stopped.map_or(Ok(()), Err)
    }

    /// A load that can resume ends at the first batch that may succeed later, because skipping the
    /// batch would lose it.
    fn stop_at(&self, answered: &mut AnsweredBatch) -> Option<Error> {
        let can_resume = self.has_state() && self.retry.outage.allows_retries();
        let may_succeed = |error: &WriteError| error.retryable() || error.blocked().is_some();
        let source =
            answered.outcome.as_mut()?.error.take_if(|error| can_resume && may_succeed(error))?;
        Some(Error::Stopped { line: self.next_line(), source })
    }

    /// Adds a batch to the tally and the rejects file, and moves the checkpoint past it.
    fn count(&mut self, answered: AnsweredBatch) -> Result<(), Error> {
        let AnsweredBatch { number, parsed, outcome } = answered;
        if let Some(event) = self
            .trace
            .zip(outcome.as_ref())
            .and_then(|(slow, outcome)| trace(number, outcome, slow))
        {
            self.observer.emit(event);
        }

        self.rejects.record_unparsed(&parsed)?;
        self.tally.count_parsed(&parsed);
        match outcome {
            None => self.tally.count_unsent(parsed.points),
            Some(BatchSendOutcome { receipts, error }) => {
                let parts = receipts.first().map_or(0, |receipt| receipt.parts.len());
                self.batch_size.adapt(parsed.points, parts);
                self.tally.count_sent(parsed.points, &receipts, error.as_ref());
                if let Some(error) = error {
                    self.rejects.failed(parsed.chunks, self.parser_options, &error.failed)?;
                }
            }
        }

        if let Some((checkpoint, raw_bytes)) = parsed.end {
            self.checkpoint = checkpoint;
            self.raw_bytes = Some(raw_bytes);
        }
        Ok(())
    }
}

/// Estimates the memory of a batch that has begun, in bytes.
fn memory(parsed: &ParsedBatch) -> usize {
    let text: usize = parsed.chunks.iter().map(|chunk| chunk.text.len()).sum();
    TEXT_MEMORY_FACTOR * text + TASK_BYTES
}

/// Returns the maximum number of lines in a batch at this rate. It is the size of one burst, but no
/// more than `wanted`.
fn lines_at(rate: u64, wanted: usize) -> usize {
    let lines = u128::from(rate) * BURST_DURATION.as_millis() / 1_000;
    usize::try_from(lines).unwrap_or(usize::MAX).min(wanted).max(1)
}

/// The trace of a batch's last attempt, if that attempt failed or took at least `slow`.
fn trace(number: u64, outcome: &BatchSendOutcome, slow: Duration) -> Option<Event<'_>> {
    let history = match &outcome.error {
        Some(error) => error.history()?,
        None => outcome.receipts.last()?.history.as_ref()?,
    };
    let failed = outcome.error.is_some();
    let is_slow = history.took().is_none_or(|took| took >= slow);
    (failed || is_slow).then_some(Event::Trace { batch: number + 1, failed, history })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_small_where_the_rate_is() {
        let lines = |rate| lines_at(rate, 5000);
        assert_eq!([1, 9, 1000, 49_999, 1 << 40].map(lines), [1, 1, 100, 4999, 5000]);
    }
}
