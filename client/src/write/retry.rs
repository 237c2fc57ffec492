//! Retries the failed rows of a write with exponential backoff, for the time that
//! `WriteOptions::retry_for` allows.
//!
//! Invariants: only rows with a retryable error are sent again, with the version of the first
//! attempt. A row that an earlier attempt may have stored is never reported as definitely failed. A
//! write without `retry_for` is retried only if the client's process was suspended during its
//! attempt, and only within its original deadline. This module extends [`super::WriteCoordinator`].

use std::{collections::HashSet, mem, time::Duration};

use quorate_protocol::code::{Class, Code};
use tokio::time::{Instant, sleep_until};

use super::{WhenBudgetFull, WriteCoordinator, route::RowSelection, selection};
use crate::{
    config::{FOREVER, WriteOptions},
    error::{Certainty, FailedRows, RowId},
};
use quorate_transport::backoff::Backoff;

/// The wait before the second attempt; it doubles, with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// The longest wait between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The retry state of a write: its time limits, and the rows that earlier attempts may have stored.
pub(super) struct WriteRetries {
    /// The timeout of one attempt.
    timeout: Duration,
    /// The deadline of all attempts, or `None` if there is only one attempt.
    deadline: Option<Instant>,
    backoff: Backoff,
    /// The time at which the process last resumed from a suspension. It is read when an attempt
    /// starts, so that a suspension during the attempt can be detected.
    resumed: Option<Instant>,
    /// Rows that an earlier attempt may have stored.
    pub(super) possibly_stored: HashSet<RowId>,
}

impl WriteRetries {
    pub(super) fn new(options: &WriteOptions, started: Instant, resumed: Option<Instant>) -> Self {
        let until =
            (!options.retry_for.is_zero()).then(|| started + options.retry_for.min(FOREVER));
        let backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        Self {
            timeout: options.timeout.min(FOREVER),
            deadline: until,
            backoff,
            resumed,
            possibly_stored: HashSet::new(),
        }
    }

    /// The deadline of an attempt that starts at `now`.
    pub(super) fn deadline(&self, now: Instant) -> Instant {
        let own = now + self.timeout;
        self.deadline.map_or(own, |until| until.min(own))
    }

    /// Remembers the rows of an indefinite failure before they are sent again, because they may
    /// already be stored.
    pub(super) fn note_doubt(&mut self, failed: &FailedRows) {
        if failed.certainty == Certainty::Indefinite {
            self.possibly_stored.extend(failed.rows.iter().copied());
        }
    }

    /// Marks a failure as indefinite if an earlier attempt may have stored one of its rows.
    pub(super) fn doubt(&self, failed: &mut [FailedRows]) {
        if self.possibly_stored.is_empty() {
            return;
        }
        for failed in failed {
            if failed.rows.iter().any(|row| self.possibly_stored.contains(row)) {
                failed.certainty = Certainty::Indefinite;
            }
        }
    }
}

impl WriteCoordinator<'_> {
    /// Waits for the backoff and returns the rows to retry. Returns `None` if no row is retryable
    /// or no time is left.
    pub(super) async fn wait_for_retry(&mut self) -> Option<RowSelection> {
        if !self.outcomes.has_failures() || self.core.cancel.is_cancelled() {
            return None;
        }
        let resumed = self.core.pool.dialer().resumed();
        let was_paused = mem::replace(&mut self.retries.resumed, resumed) != resumed;
        let until = self.retries.deadline.or(was_paused.then_some(self.requirements.deadline))?;
        let next = Instant::now() + self.retries.backoff.failed(&*self.core.env.entropy);
        if next >= until {
            return None;
        }
        let rows = self.take_failed();
        if rows.is_empty() {
            return None;
        }
        tokio::select! {
            biased;
            // If the client is closed, stop waiting. The next attempt then fails at once.
            () = self.core.cancel.cancelled() => {}
            () = sleep_until(next) => {}
        }
        self.requirements.deadline = self.retries.deadline(Instant::now()).min(until);
        Some(selection(self.batch, rows.iter()))
    }

    /// Takes the retryable rows, and discards the receipts of their parts, which the next attempt
    /// replaces.
    fn take_failed(&mut self) -> Vec<RowId> {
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
        for failed in again.iter() {
            self.retries.note_doubt(failed);
        }
        again.into_iter().flat_map(|failed| failed.rows).collect()
    }
}
