//! The code that a backup and a restore share: progress reports, the rate limit, and retries with
//! exponential backoff.
//!
//! Invariants: all shards of a run share one rate limit, and a run does not speed up to compensate
//! for a pause. Every step is retried for a bounded time after its last progress.

use std::{
    fmt,
    num::NonZeroU64,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{
    Client,
    transport::{
        backoff::{Backoff, Retries, TransferProgress},
        rate_limit::RateLimiter,
    },
};
use quorate_memory::MutexExt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::Error;

/// The number of shards that are transferred concurrently.
pub(crate) const SHARDS_AT_ONCE: usize = 4;
/// How long a call may take that reads no values.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to read all values of a shard. The transport notices a dead node much
/// earlier.
pub(crate) const DIGEST_TIMEOUT: Duration = Duration::from_secs(1800);
/// The longest delay that a limited run may catch up on. Without it, the time of each transfer
/// would lower the rate.
const MAX_BURST_TIME: Duration = Duration::from_millis(100);

/// The part of the work that is being done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// Shards are copied out of the cluster, or into it.
    Copying,
    /// The nodes make the other replicas of restored shards.
    Replicating,
    /// The digests of restored shards are compared with the snapshot.
    Comparing,
    /// The files of a backup are read. Progress counts bytes in this phase, and shards in the
    /// others.
    Verifying,
}

/// The progress of a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The phase.
    pub phase: Phase,
    /// How much of it is done.
    pub done: u64,
    /// The value of `done` at its end.
    pub total: u64,
    /// The bytes that the run has transferred so far.
    pub bytes: u64,
}

/// An event that a run reports to [`Transfer::on_event`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Event<'a> {
    /// The run has advanced.
    Progress(Progress),
    /// A step has failed, and will be tried again. While it keeps failing, the event is repeated
    /// about every ten seconds.
    Retrying(&'a Error),
}

/// How a backup or a restore moves its data.
#[derive(Clone)]
pub struct Transfer {
    /// The most bytes of files that are written or read per second. By default there is no limit.
    pub rate: Option<NonZeroU64>,
    /// How long a step that makes no progress waits for nodes that it cannot do without. Its last
    /// attempt may end later. The default is one minute.
    pub patience: Duration,
    /// Is called for each event, and must not block.
    pub on_event: Arc<dyn Fn(Event<'_>) + Send + Sync>,
}

impl Default for Transfer {
    fn default() -> Self {
        Self { rate: None, patience: Duration::from_secs(60), on_event: Arc::new(|_| {}) }
    }
}

impl fmt::Debug for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rate, patience, .. } = self;
        f.debug_struct("Transfer")
            .field("rate", rate)
            .field("patience", patience)
            .finish_non_exhaustive()
    }
}

/// One backup or restore in progress.
#[derive(Debug)]
pub(crate) struct TransferRun {
    pub(crate) client: Client,
    transfer: Transfer,
    state: Mutex<TransferRunState>,
}

#[derive(Debug)]
struct TransferRunState {
    progress: Progress,
    limiter: RateLimiter,
    /// How long a backup waits for the next shard that it cannot read.
    shard_patience: Duration,
}

impl TransferRun {
    pub(crate) fn new(client: &Client, transfer: &Transfer) -> Self {
        let progress = Progress { phase: Phase::Copying, done: 0, total: 0, bytes: 0 };
        let state = Mutex::new(TransferRunState {
            progress,
            limiter: RateLimiter::new(MAX_BURST_TIME),
            shard_patience: transfer.patience,
        });
        Self { client: client.clone(), transfer: transfer.clone(), state }
    }

    pub(crate) fn now_ns(&self) -> u64 {
        self.client.env().clock.wall_ns()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.state.locked().progress.bytes
    }

    /// Reports that `done` of `total` shards have passed a phase.
    pub(crate) fn report_progress(&self, phase: Phase, done: usize, total: usize) {
        let done = done as u64;
        let total = total as u64;
        self.report(|progress| *progress = Progress { phase, done, total, ..*progress });
    }

    pub(crate) fn shard_done(&self) {
        self.report(|progress| progress.done += 1);
    }

    /// Counts transferred bytes, and waits until the rate allows them.
    pub(crate) async fn count_and_throttle(&self, bytes: usize) {
        self.report(|progress| progress.bytes += bytes as u64);
        let Some(rate) = self.transfer.rate else { return };

        // The bytes have passed already, so the wait lasts until the next ones may begin.
        let due = {
            let limiter = &mut self.state.locked().limiter;
            let now = Instant::now();
            limiter.reserve(bytes, rate.get() as f64, now);
            limiter.due(now)
        };
        sleep_until(due).await;
    }

    /// Repeats a step while it fails for a temporary reason, for [`Transfer::patience`].
    pub(crate) async fn retry<T, E, F>(&self, step: impl FnMut() -> F) -> Result<T, Error>
    where
        E: Into<Error>,
        F: Future<Output = Result<T, E>>,
    {
        self.retry_transfer(&TransferProgress::default(), step).await
    }

    /// As [`Self::retry`], for a long step that reports to `progress`.
    pub(crate) async fn retry_transfer<T, E, F>(
        &self,
        progress: &TransferProgress,
        mut step: impl FnMut() -> F,
    ) -> Result<T, Error>
    where
        E: Into<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let mut retries = retries_within(self.transfer.patience);
        loop {
            let error = match step().await {
                Ok(done) => return Ok(done),
                Err(error) => error.into(),
            };
            self.wait(&mut retries, progress, error).await?;
        }
    }

    /// The retry budget for backing up one shard. The run can continue without that shard.
    pub(crate) fn retries_of_shard(&self) -> Retries {
        retries_within(self.state.locked().shard_patience)
    }

    /// Halves the wait for later shards after one was given up, so that a run ends soon even if
    /// thousands cannot be read.
    pub(crate) fn halve_shard_patience(&self) {
        self.state.locked().shard_patience /= 2;
    }

    /// Pauses before the next attempt, or returns the error if there is to be none.
    pub(crate) async fn wait(
        &self,
        retries: &mut Retries,
        progress: &TransferProgress,
        error: Error,
    ) -> Result<(), Error> {
        match &error {
            Error::Cluster(error) if error.retryable() => {}
            // A node that has just returned may still be filling its replica.
            Error::Differs { .. } => {}
            _ => return Err(error),
        }

        retries.credit(progress);
        let announce = || (self.transfer.on_event)(Event::Retrying(&error));
        sleep(retries.failed(&*self.client.env().entropy, announce).ok_or(error)?).await;
        Ok(())
    }

    fn report(&self, change: impl FnOnce(&mut Progress)) {
        let progress = {
            let mut state = self.state.locked();
            change(&mut state.progress);
            state.progress
        };
        (self.transfer.on_event)(Event::Progress(progress));
    }
}

fn retries_within(patience: Duration) -> Retries {
    Retries::starting_now(
        Backoff::new(Duration::from_millis(100), Duration::from_secs(2)),
        patience,
    )
}
