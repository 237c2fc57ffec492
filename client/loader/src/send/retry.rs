//! Sends one batch, and retries with exponential backoff until the batch is written, is refused
//! permanently, or runs out of time.
//!
//! Invariants: a resend contains only the rows that failed, with their first version, so that it
//! does not overwrite newer values. Waiting ends at once when the load is interrupted. If a part of
//! the batch was written, or shard groups were created for it, the attempt counts as progress, and
//! the rest is sent again.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{
    Client, Env, WriteOptions,
    error::{Blocked, WriteError},
    transport::backoff::Backoff,
    write::Receipt,
};
use quorate_memory::MutexExt;
use quorate_protocol::{batch::Batch, code::Class};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::{
    event::{Event, LoadObserver},
    options::LoadOptions,
};

/// The pause between two attempts starts at the first value, and doubles up to the second.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// How often a load reports an outage that lasts.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Decides how long failed batches are sent again. The batches of a load share clones of one
/// policy.
#[derive(Clone)]
pub(crate) struct RetryPolicy {
    /// How long a batch is sent again after it last made progress; zero for no retries.
    pub(crate) limit: Duration,
    env: Env,
    observer: LoadObserver,
    /// Cancelled when the load is interrupted, which ends all retries.
    pub(crate) stop: CancellationToken,
    /// When an outage was last reported, if no batch has been written since.
    outage_reported_at: Arc<Mutex<Option<Instant>>>,
}

/// The result of all attempts to write a batch.
pub(crate) struct BatchSendOutcome {
    /// The receipts of all attempts, except a last attempt that ended in `error`.
    pub(crate) receipts: Vec<Receipt>,
    /// The rows that were not written in the end.
    pub(crate) error: Option<WriteError>,
}

impl RetryPolicy {
    pub(crate) fn new(options: &LoadOptions) -> Self {
        Self {
            limit: options.retry_limit(),
            env: options.env.clone(),
            observer: options.observer.clone(),
            stop: CancellationToken::new(),
            outage_reported_at: Arc::default(),
        }
    }

    /// Sends a batch. The first attempt begins, and takes its version, when this is first polled.
    pub(crate) async fn send(
        &self,
        client: &Client,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> BatchSendOutcome {
        let mut receipts = Vec::new();
        let mut known = metadata_counters(client);
        let mut left = batch.rows();
        let mut result = client.write(database, batch, options).await;

        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut until = self.deadline();
        loop {
            let error = match result {
                Ok(receipt) => {
                    *self.outage_reported_at.locked() = None;
                    receipts.push(receipt);
                    return BatchSendOutcome { receipts, error: None };
                }
                Err(error) => error,
            };

            // After progress, the rest is sent again at once, and the time limit starts anew.
            let before = std::mem::replace(&mut known, metadata_counters(client));
            let failed = error.rows().count();
            let wrote_some = std::mem::replace(&mut left, failed) > failed;
            if (wrote_some || (known > before && waits_for_metadata(&error)))
                && error.retryable()
                && !self.stop.is_cancelled()
            {
                result = client.resend(database, batch, &error, options).await;
                receipts.push(*error.receipt);
                until = self.deadline();
                continue;
            }

            let next = Instant::now() + backoff.failed(&*self.env.entropy);
            // The certificate of a client that is locked out may be renewed meanwhile.
            if !(error.retryable() || error.blocked() == Some(Blocked::LockedOut))
                || until.is_some_and(|until| next > until)
                || self.stop.is_cancelled()
            {
                return BatchSendOutcome { receipts, error: Some(error) };
            }

            self.report(&error, until);
            tokio::select! {
                () = self.stop.cancelled() => return BatchSendOutcome { receipts, error: Some(error) },
                () = sleep_until(next) => {}
            }

            result = client.resend(database, batch, &error, options).await;
            receipts.push(*error.receipt);
        }
    }

    /// Reports an outage when it begins, and then from time to time, with the time that is left.
    fn report(&self, error: &WriteError, until: Option<Instant>) {
        let now = Instant::now();
        let earlier = {
            let mut reported = self.outage_reported_at.locked();
            if reported.is_some_and(|at| now - at < REPORT_INTERVAL) {
                return;
            }
            reported.replace(now)
        };

        let limit = match (earlier, until) {
            (Some(_), Some(until)) => Duration::from_secs((until - now).as_secs().max(1)),
            _ => self.limit,
        };
        self.observer.emit(Event::Retrying { error, limit });
    }

    /// When retries that begin now must end; none if the limit is too large for the clock.
    fn deadline(&self) -> Option<Instant> {
        Instant::now().checked_add(self.limit)
    }
}

/// The next ids of shard groups and fields. They grow whenever the cluster creates either.
fn metadata_counters(client: &Client) -> (u64, u32) {
    let next = client.map().next;
    (next.group, next.field)
}

/// Whether all failed rows were still waiting for their shard at the timeout.
fn waits_for_metadata(error: &WriteError) -> bool {
    error.failed.iter().all(|rows| rows.shard.is_none() && rows.code.class() != Class::Never)
}
