//! Retries the failed rows of a write with exponential backoff, for the time that
//! `WriteOptions::retry_for` allows.
//!
//! Invariants: only rows with a retryable error are sent again, with the version of the first
//! attempt. A write without `retry_for` is retried only if the client's process was suspended
//! during its attempt, and only within its original deadline. This module extends
//! [`super::WriteCoordinator`].

use std::{mem, time::Duration};

use quorate_protocol::code::{Class, Code};
use tokio::time::{Instant, sleep_until};

use super::{WhenBudgetFull, WriteCoordinator};
use crate::{
    config::{FOREVER, WriteOptions},
    error::FailedRows,
};
use quorate_transport::backoff::Backoff;

/// The wait before the second attempt; it doubles, with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// The longest wait between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The time limits of the attempts of a write.
pub(super) struct WriteRetries {
    /// The timeout of one attempt.
    timeout: Duration,
    /// The deadline of all attempts, or `None` if there is only one attempt.
    deadline: Option<Instant>,
    backoff: Backoff,
    /// The time at which the process last resumed from a suspension. It is read when an attempt
    /// starts, so that a suspension during the attempt can be detected.
    resumed: Option<Instant>,
}

impl WriteRetries {
    pub(super) fn new(options: &WriteOptions, started: Instant, resumed: Option<Instant>) -> Self {
        let until =
            (!options.retry_for.is_zero()).then(|| started + options.retry_for.min(FOREVER));
        let backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        Self { timeout: options.timeout.min(FOREVER), deadline: until, backoff, resumed }
    }

    /// The deadline of an attempt that starts at `now`.
    pub(super) fn deadline(&self, now: Instant) -> Instant {
        let own = now + self.timeout;
        self.deadline.map_or(own, |until| until.min(own))
    }
}

impl WriteCoordinator<'_> {
    /// Makes the retryable rows the pending ones, and waits for the backoff. Returns false if no
    /// row is retryable or no time is left.
    pub(super) async fn wait_for_retry(&mut self) -> bool {
        if !self.outcomes.has_failures() || self.core.cancel.is_cancelled() {
            return false;
        }

        let resumed = self.core.pool.dialer().resumed();
        let was_paused = mem::replace(&mut self.retries.resumed, resumed) != resumed;
        let until = self.retries.deadline.or(was_paused.then_some(self.requirements.deadline));
        let Some(until) = until else { return false };
        let next = Instant::now() + self.retries.backoff.failed(&*self.core.env.entropy);
        if next >= until {
            return false;
        }

        let retryable = self.take_retryable();
        if retryable.iter().all(|failed| failed.rows.is_empty()) {
            return false;
        }
        self.pending.retry(&retryable);

        tokio::select! {
            biased;
            // If the client is closed, stop waiting. The next attempt then fails at once.
            () = self.core.cancel.cancelled() => {}
            () = sleep_until(next) => {}
        }
        self.requirements.deadline = self.retries.deadline(Instant::now()).min(until);
        true
    }

    /// Takes the retryable rows, and discards the receipts of their parts, which the next attempt
    /// replaces.
    fn take_retryable(&mut self) -> Vec<FailedRows> {
        // `try_write` must fail at once if the client's memory budget is full, so do not retry the
        // rows that failed for that reason.
        let no_room = |failed: &FailedRows| {
            self.when_full == WhenBudgetFull::Refuse
                && failed.shard.is_none()
                && failed.code == Code::Busy
        };
        let may_succeed =
            |failed: &FailedRows| failed.code.class() != Class::Never && !no_room(failed);
        let failed = mem::take(&mut self.outcomes.failed);
        let (mut again, failed): (Vec<_>, Vec<_>) = failed.into_iter().partition(may_succeed);
        self.outcomes.failed = failed;
        for (part, failed) in mem::take(&mut self.outcomes.parts) {
            match failed {
                Some(failed) if may_succeed(&failed) => again.push(failed),
                failed => self.outcomes.parts.push((part, failed)),
            }
        }
        again
    }
}
