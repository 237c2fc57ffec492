//! Exponential backoff after a failed attempt that may have read a whole shard.
//!
//! Invariant: each pause is twice as long as the one before, up to [`MAX_PAUSE`].

use std::time::Duration;

use quorate_transport::backoff::Backoff;
use tokio::time::Instant;

const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// A backoff timer. The default value has seen no failure, and is not waiting.
#[derive(Clone, Copy, Debug)]
pub(super) struct BackoffTimer {
    until: Option<Instant>,
    lengths: Backoff,
}

impl Default for BackoffTimer {
    fn default() -> Self {
        Self { until: None, lengths: Backoff::new(MIN_PAUSE, MAX_PAUSE) }
    }
}

impl BackoffTimer {
    pub(super) fn begin(&mut self) {
        self.until = Some(Instant::now() + self.lengths.step());
    }

    pub(super) fn is_over(&self) -> bool {
        self.until.is_none_or(|until| until <= Instant::now())
    }
}
