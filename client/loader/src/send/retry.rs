//! Sends one batch, and retries with exponential backoff until the batch is written, is refused
//! permanently, or runs out of time.
//!
//! Invariants: a resend contains only the rows that failed, with their first version, so that it
//! does not overwrite newer values. Waiting ends at once when the load is interrupted. If a part of
//! the batch was written, or shard groups were created for it, the attempt counts as progress, and
//! the rest is sent again.

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Client, Env, WriteOptions,
    error::{Blocked, WriteError},
    transport::backoff::Backoff,
    write::Receipt,
};
use quorate_protocol::{
    batch::Batch,
    code::{Class, Code},
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::outage::{OutageClock, RetryOutlook};
use crate::{
    event::{Event, LoadObserver},
    options::LoadOptions,
    read::ReadingControl,
};

/// The pause between two attempts starts at the first value, and doubles up to the second.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Decides how long failed batches are sent again. The batches of a load share clones of one
/// policy.
#[derive(Clone)]
pub(crate) struct RetryPolicy {
    pub(crate) outage: Arc<OutageClock>,
    env: Env,
    observer: LoadObserver,
    /// Cancelled when the load is interrupted, which ends all retries.
    pub(crate) stop: CancellationToken,
}

/// The result of all attempts to write a batch.
pub(crate) struct BatchSendOutcome {
    /// The receipts of the attempts that have stored or dropped rows, except a last attempt that
    /// ended in `error`.
    pub(crate) receipts: Vec<Receipt>,
    /// The rows that were not written in the end.
    pub(crate) error: Option<WriteError>,
}

impl RetryPolicy {
    pub(crate) fn new(options: &LoadOptions, stream: Option<ReadingControl>) -> Self {
        Self {
            outage: Arc::new(OutageClock::new(options, stream)),
            env: options.env.clone(),
            observer: options.observer.clone(),
            stop: CancellationToken::new(),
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
        let mut parked = None;
        loop {
            let receipt = result.as_ref().unwrap_or_else(|error| &error.receipt);
            let reached = receipt.parts.iter().filter(|part| part.reached);
            self.outage.stored(reached.map(|part| part.shard));

            let error = match result {
                Ok(receipt) => {
                    receipts.push(receipt);
                    return BatchSendOutcome { receipts, error: None };
                }
                Err(error) => error,
            };

            let before = std::mem::replace(&mut known, metadata_counters(client));
            let failed = error.rows().count();
            let wrote_some = std::mem::replace(&mut left, failed) > failed;
            let has_new_groups = known > before && waits_for_metadata(&error);

            // The certificate of a client that is locked out may be renewed meanwhile.
            let is_temporary = error.retryable() || error.blocked() == Some(Blocked::LockedOut);
            if has_new_groups {
                self.outage.progressed();
            }

            if parked.is_none() && error.failed.iter().any(|rows| rows.code == Code::Unavailable) {
                parked = self.outage.park();
            }

            // After progress, the rest is sent again at once.
            let skips_pause = (wrote_some || has_new_groups) && error.retryable();
            let tries_again = is_temporary
                && !self.stop.is_cancelled()
                && (skips_pause || self.pause(&error, &mut backoff).await);
            if !tries_again {
                return BatchSendOutcome { receipts, error: Some(error) };
            }

            result = client.resend(database, batch, &error, options).await;
            // A stream may retry for days, and the other receipts count for nothing.
            if wrote_some {
                receipts.push(*error.receipt);
            }
        }
    }

    /// Waits before the next attempt. Returns false if there is none, because the outage has lasted
    /// too long or the load is interrupted.
    async fn pause(&self, error: &WriteError, backoff: &mut Backoff) -> bool {
        let temporary = error.failed.iter().filter(|rows| rows.code.class() != Class::Never);
        let shards = temporary.filter_map(|rows| rows.shard);
        let RetryOutlook { time_left, is_report_due } = self.outage.failed(Instant::now(), shards);
        let pause = backoff.failed(&*self.env.entropy);
        if pause > time_left {
            return false;
        }

        if is_report_due {
            self.observer.emit(Event::Retrying { error, limit: time_left });
        }
        self.stop.run_until_cancelled(sleep(pause)).await.is_some()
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
