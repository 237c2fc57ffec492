//! The settings of a [`Writer`](crate::Writer).

use std::time::Duration;

use quorate_protocol::consistency::Level;
use tokio::sync::Semaphore;

use super::{FOREVER, WriteOptions, bound, setters};

/// The default time for retries. It is long enough for a node to restart or be replaced.
const RETRY_FOR: Duration = Duration::from_secs(120);

/// How a writer batches and retries. `Default` suits many tasks that push single points.
///
/// Begin with [`Client::writer_config`](crate::Client::writer_config). `Default` does not know the
/// client's [write options](crate::ClientBuilder::write_options), so it writes to the default
/// policy at quorum.
///
/// ```
/// use std::time::Duration;
///
/// # fn example(client: quorate_client::Client) {
/// let config = client.writer_config().linger(Duration::from_millis(20));
/// let writer = client.writer("metrics", config);
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct WriterConfig {
    /// How each batch is written. `timeout` limits one attempt. `retry_for` limits all attempts
    /// together, counted from the push, and starts again after the process was suspended. With a
    /// `retry_for` of 0, the writer stops after `timeout`. `version` is ignored.
    ///
    /// A writer's default `retry_for` is 2 minutes, as in Kafka's producers, but
    /// [`WriteOptions::default`] has 0. To keep the 2 minutes, change single options with setters
    /// such as [`Self::consistency`].
    pub options: WriteOptions,
    /// How long a batch is held back to collect more points, as `linger.ms` in Kafka's producers. A
    /// longer time makes larger batches and fewer syncs, but delays the results. The time limits of
    /// `options` start after it. A batch leaves earlier if it is full, if the writer is flushed or
    /// closed, or if more than half of `budget_bytes` is in use. It also leaves when the order of
    /// writes requires a new batch, as after a [`Client::write`](crate::Client::write) to the same
    /// database.
    ///
    /// With the default of 0, an idle shard sends at once, and a shard with batches in flight
    /// collects points for at most 1 ms.
    pub linger: Duration,
    /// A batch with this many rows is sent without waiting for more. Default 5,000. Larger batches
    /// cost less per row, but delay the results.
    pub max_rows: usize,
    /// Maximum number of batches in flight per shard. Default 4. A higher limit hides more network
    /// latency, and a lower limit makes larger batches. A write of the same client outside the
    /// writer, such as `Client::write`, ends the current batch early. Such a batch does not count
    /// towards this limit.
    pub in_flight: usize,
    /// Maximum memory, in bytes, of points that have no result yet. Default 64 MiB. When it is used
    /// up, a push waits for at most `options.timeout`.
    pub budget_bytes: usize,
    /// Maximum number of attempts per batch, including the first. Default [`u32::MAX`], so only
    /// `retry_for` ends the retries. Permanently refused rows are never retried.
    pub attempts: u32,
    /// The delay before the first retry. It doubles with each retry up to 1 s, with jitter. Default
    /// 20 ms.
    pub backoff: Duration,
}

setters!(WriterConfig {
    options: WriteOptions,
    consistency in options: Level,
    timeout in options: Duration,
    retry_for in options: Duration,
    linger: Duration,
    max_rows: usize,
    in_flight: usize,
    budget_bytes: usize,
    attempts: u32,
    backoff: Duration,
});

impl Default for WriterConfig {
    fn default() -> Self {
        Self {
            options: WriteOptions { retry_for: RETRY_FOR, ..WriteOptions::default() },
            linger: Duration::ZERO,
            max_rows: 5_000,
            in_flight: 4,
            budget_bytes: 64 << 20,
            attempts: u32::MAX,
            backoff: Duration::from_millis(20),
        }
    }
}

impl From<&WriteOptions> for WriterConfig {
    /// The default settings with these write options. A `retry_for` of 0 becomes the writer's
    /// default.
    fn from(options: &WriteOptions) -> Self {
        let retry_for = if options.retry_for.is_zero() { RETRY_FOR } else { options.retry_for };
        Self { options: WriteOptions { retry_for, ..options.clone() }, ..Self::default() }
    }
}

impl WriterConfig {
    /// Sets the field `options.retention_policy`.
    #[must_use]
    pub fn retention_policy(self, name: impl Into<String>) -> Self {
        Self { options: self.options.retention_policy(name), ..self }
    }

    /// Caps the settings at values that cannot overflow in the writer's arithmetic.
    pub(crate) fn bounded(mut self) -> Self {
        bound([&mut self.options.timeout, &mut self.backoff, &mut self.linger]);
        self.budget_bytes = self.budget_bytes.min(Semaphore::MAX_PERMITS);
        self.in_flight = self.in_flight.min(usize::MAX / 2);
        self
    }

    /// The total time limit of a point, counted from its push and including all attempts.
    pub(crate) fn total_timeout(&self) -> Duration {
        let WriteOptions { timeout, retry_for, .. } = self.options;
        if retry_for.is_zero() { timeout } else { retry_for.min(FOREVER) }
    }
}
