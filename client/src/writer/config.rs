//! The settings of a [`Writer`](super::Writer).

use std::time::Duration;

use quorate_protocol::consistency::Level;

use crate::config::{FOREVER, WriteOptions, setters};

/// How long a writer tries by default: nodes restart within that, and a lost one is replaced.
const RETRY_FOR: Duration = Duration::from_secs(120);

/// How a writer batches. `Default` suits many tasks that push single points.
#[derive(Clone, Debug)]
pub struct WriterConfig {
    /// How each batch is written. `timeout` limits one attempt. `retry_for` limits all attempts together, counted from
    /// the push. Its default here is 2 minutes, as in Kafka's producers; with 0, a writer stops trying after `timeout`.
    /// That time starts again after the process was suspended. `version` is not used.
    pub options: WriteOptions,
    /// How long a point may wait for others while batches of its shard are under way. Default 1 ms. A
    /// shard with nothing under way sends at once; longer makes larger batches and later answers.
    pub linger: Duration,
    /// Rows of a batch that is sent without waiting for more. Default 5,000; larger batches cost less per
    /// row and answer later.
    pub max_rows: usize,
    /// Batches of one shard that may be under way at once. Default 4. More hide the round trip, fewer make
    /// larger batches.
    pub in_flight: usize,
    /// Memory, in bytes, of points that have no outcome yet. Default 64 MiB. A push waits for room, for as
    /// long as the `timeout` of its options.
    pub budget_bytes: usize,
    /// Most attempts for each batch, including the first. Default [`u32::MAX`]: only `retry_for` ends them. Rows that
    /// were refused for good are not tried again.
    pub attempts: u32,
    /// The wait before the second attempt, doubled each time up to 1 s, with jitter. Default 20 ms.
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
            linger: Duration::from_millis(1),
            max_rows: 5_000,
            in_flight: 4,
            budget_bytes: 64 << 20,
            attempts: u32::MAX,
            backoff: Duration::from_millis(20),
        }
    }
}

impl WriterConfig {
    /// Sets the field `options.retention_policy`.
    #[must_use]
    pub fn retention_policy(self, name: impl Into<String>) -> Self {
        Self { options: self.options.retention_policy(name), ..self }
    }

    /// How long a point may take from its push on, all attempts included.
    pub(super) fn total_timeout(&self) -> Duration {
        let WriteOptions { timeout, retry_for, .. } = self.options;
        if retry_for.is_zero() { timeout } else { retry_for.min(FOREVER) }
    }
}
