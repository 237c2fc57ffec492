//! The state that the tasks of an import share, the limit on their concurrency, and their retries
//! with exponential backoff.
//!
//! Invariants: dropping a [`BoundedTaskPool`] ends its tasks. A request is retried only for a
//! bounded time.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use quorate_client::{
    Client,
    transport::backoff::{Backoff, Retries, TransferProgress},
};
use quorate_protocol::id::Version;
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    checkpoints::StepCheckpoints,
    error::Error,
    options::{Event, ImportOptions},
    source::InfluxSource,
};

/// The maximum number of cursors that InfluxDB may have open for an import. A cursor on numbers
/// takes about 20 kB.
pub(crate) const MAX_CURSORS: usize = 1_280;
/// How long a request is retried during an outage of InfluxDB or of the cluster.
pub(crate) const OUTAGE_RETRY_LIMIT: Duration = Duration::from_secs(60);
/// How long a statement that InfluxDB has refused is repeated. Most such errors are final, but a
/// server that shuts down or has too many queries answers in the same way.
const REFUSAL_RETRY_LIMIT: Duration = Duration::from_secs(3);
/// The pause between two attempts starts at the first value, and doubles up to the second.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// The two sides of an import, and its options.
#[derive(Debug)]
pub(crate) struct ImportContext {
    pub(crate) source: InfluxSource,
    pub(crate) client: Client,
    pub(crate) options: ImportOptions,
    pub(crate) checkpoints: Arc<StepCheckpoints>,
    /// The cursors that InfluxDB may still open for this import.
    pub(crate) cursors: Semaphore,
    /// How far the cluster's clock is ahead of this process, in ns.
    pub(crate) clock_skew_ns: i64,
    /// How far the clock of this process is ahead of the cluster's trusted time, in ns.
    pub(crate) trusted_time_lead_ns: u64,
}

impl ImportContext {
    /// Reads the cluster's clock, and the checkpoints of an unfinished import of files.
    pub(crate) async fn new(
        source: InfluxSource,
        client: &Client,
        options: ImportOptions,
    ) -> Result<Self, Error> {
        let now = client.admin().definitions().await?.now_ns;
        let skew = now.cast_signed().saturating_sub(options.now());
        client.read_version_floor().await;
        let trusted = client.admin().trusted_time(client.options().timeout).await;
        let lead = options.env.clock.wall_ns().saturating_sub(trusted.unwrap_or(0));

        let checkpoints = match (&source, &options.state) {
            (InfluxSource::Files(_), Some(state)) => {
                let import = format!("{source} {}", client.map().cluster.0);
                StepCheckpoints::read(state, xxh3_64(import.as_bytes()))?
            }
            _ => StepCheckpoints::default(),
        };

        Ok(Self {
            source,
            client: client.clone(),
            options,
            checkpoints: Arc::new(checkpoints),
            cursors: Semaphore::new(MAX_CURSORS),
            clock_skew_ns: skew,
            trusted_time_lead_ns: lead,
        })
    }

    /// The earliest time that a policy with this retention keeps now.
    pub(crate) fn earliest_retained_time(&self, retention: u64) -> i64 {
        let now = self.options.now().saturating_sub_unsigned(self.trusted_time_lead_ns);
        if retention == 0 { i64::MIN } else { now.saturating_sub_unsigned(retention) }
    }

    /// The version that stands for the cluster's present time.
    pub(crate) fn version(&self) -> Version {
        self.client
            .version_at(self.options.env.clock.wall_ns().saturating_add_signed(self.clock_skew_ns))
    }

    /// Repeats an attempt until it succeeds, or has failed for too long.
    pub(crate) async fn retry<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.retry_transfer(&TransferProgress::default(), attempt).await
    }

    /// As [`Self::retry`], for long attempts that report to `progress`.
    pub(crate) async fn retry_transfer<T, F>(
        &self,
        progress: &TransferProgress,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let retries =
            |patience| Retries::starting_now(Backoff::new(FIRST_PAUSE, LONGEST_PAUSE), patience);
        let mut outages = retries(OUTAGE_RETRY_LIMIT);
        let mut refusals = retries(REFUSAL_RETRY_LIMIT);
        loop {
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let retries = match &error {
                Error::Connection(_) => &mut outages,
                Error::Client(error) if error.retryable() => &mut outages,
                // The next attempt has a later version than the deletion.
                error if error.is_deleted() => &mut outages,
                Error::Statement(_) => &mut refusals,
                _ => return Err(error),
            };

            retries.credit(progress);
            let announce = || self.options.emit(Event::Retrying(&error));
            sleep(retries.failed(&*self.options.env.entropy, announce).ok_or(error)?).await;
        }
    }
}

/// Runs a limited number of tasks at once, and collects their results in any order.
pub(crate) struct BoundedTaskPool<T> {
    tasks: JoinSet<Result<T, Error>>,
    limit: usize,
    results: Vec<T>,
}

impl<T: Send + 'static> BoundedTaskPool<T> {
    pub(crate) fn new(limit: usize) -> Self {
        Self { tasks: JoinSet::new(), limit, results: Vec::new() }
    }

    /// Waits until fewer than `limit` tasks run, and starts a task. A returned error comes from an
    /// earlier task.
    pub(crate) async fn spawn(
        &mut self,
        task: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<(), Error> {
        if self.tasks.len() >= self.limit
            && let Some(ended) = self.tasks.join_next().await
        {
            self.results.push(ended??);
        }
        self.tasks.spawn(task.boxed());
        Ok(())
    }

    /// Takes the results that have been collected so far.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = T> {
        self.results.drain(..)
    }

    /// Waits for all tasks, or for the first error.
    pub(crate) async fn finish(mut self) -> Result<Vec<T>, Error> {
        while let Some(ended) = self.tasks.join_next().await {
            self.results.push(ended??);
        }
        Ok(self.results)
    }
}
