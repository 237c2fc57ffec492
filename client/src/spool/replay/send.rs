//! Delivers one record of a spool (a writer's queue on disk) to the cluster, with retries.
//!
//! Invariants: rows that were refused permanently are not sent again. Each attempt uses the
//! record's current version, which a clock correction may have replaced. While the cluster accepts
//! nothing, only one record at a time is retried, and all other records wait. A closing spool waits
//! for the client's first connection, unless every seed is down.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_protocol::batch::Batch;
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep},
};

use super::refused::RefusedSpoolPoints;
use crate::{
    config::WriteOptions,
    core::ClientCore,
    error::{FailedRows, PendingRows, RowId, WriteError},
    receipt::Receipt,
    spool::{catalog::StoredEntry, is_permanent_refusal, store::SpoolStore},
    write::target::TargetDatabase,
};
use quorate_transport::backoff::Backoff;

/// Delay before the first retry. It doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Maximum delay between retries.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long the sending of a record waits to learn the cluster's current time. That time is needed
/// if the client's versions may lie too far in the future.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// State that all records in flight share.
pub(super) struct SpoolRecordSender {
    target: Arc<TargetDatabase>,
    /// The write options. Each record supplies its own version and policy.
    options: WriteOptions,
    pub(super) store: Arc<SpoolStore>,
    /// The shared backoff. Only the record that holds this lock may retry.
    retry_backoff: Mutex<Backoff>,
    /// The number of successful attempts, by any record.
    successes: AtomicU64,
    /// Whether the current outage has been logged.
    has_warned: AtomicBool,
}

/// The result of sending a record.
pub(super) struct RecordDelivery {
    pub(super) sequence: u64,
    pub(super) place: u64,
    pub(super) points: u32,
    /// The size of the record's lines.
    pub(super) bytes: usize,
    /// Whether the record may be removed from the spool.
    pub(super) has_ended: bool,
    pub(super) refused: RefusedSpoolPoints,
}

impl SpoolRecordSender {
    pub(super) fn new(
        target: Arc<TargetDatabase>,
        options: WriteOptions,
        store: Arc<SpoolStore>,
    ) -> Self {
        Self {
            target,
            options,
            store,
            retry_backoff: Mutex::new(Backoff::new(BACKOFF_MIN, BACKOFF_MAX)),
            successes: AtomicU64::new(0),
            has_warned: AtomicBool::new(false),
        }
    }

    pub(super) fn core(&self) -> &Arc<ClientCore> {
        &self.target.core
    }

    /// Logs the end of an outage, once the spool is empty.
    pub(super) fn all_sent(&self) {
        if self.has_warned.swap(false, Ordering::Relaxed) {
            tracing::info!(
                db = self.target.database,
                "the cluster has stored all points of the spool"
            );
        }
    }

    async fn write(
        &self,
        stored: &StoredEntry,
        batch: &Batch,
        mut pending: PendingRows,
    ) -> Result<Receipt, WriteError> {
        self.core().check_versions(Instant::now() + CLOCK_TIMEOUT).await;
        pending.version = Some(self.store.version(stored));
        let options =
            WriteOptions { retention_policy: stored.entry.policy.clone(), ..self.options.clone() };
        self.target.write(batch, pending, &options, None).await
    }

    /// Completes when the writer is closing, no node was ever reached, and every seed is down. No
    /// write can be in flight then.
    async fn closed_without_cluster(&self) {
        self.store.closing.cancelled().await;
        if self.core().finds_cluster().await {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until this record may retry. `successes` is the value that `self.successes` had before
    /// this record's failed attempt. Returns `None` if the writer is closing, which ends the
    /// waiting.
    async fn wait_for_retry(
        &self,
        successes: u64,
        why: &FailedRows,
    ) -> Option<MutexGuard<'_, Backoff>> {
        let wait = async {
            let mut permit = self.retry_backoff.lock().await;
            // If another record has succeeded in the meantime, the cluster is back and no delay is
            // needed.
            if self.successes.load(Ordering::Relaxed) == successes {
                if !self.has_warned.swap(true, Ordering::Relaxed) {
                    let code = why.code;
                    let detail = format!("{:#}", why.explanation());
                    let db = &self.target.database;
                    tracing::warn!(db, %code, detail, "points wait in a spool until the cluster takes them");
                }
                sleep(permit.failed(&*self.core().env.entropy)).await;
            }
            permit
        };
        tokio::select! {
            biased;
            () = self.store.closing.cancelled() => None,
            permit = wait => Some(permit),
        }
    }
}

/// Sends a record until it succeeds or is refused permanently. Stops early if the writer is
/// closing.
pub(super) async fn send(sender: Arc<SpoolRecordSender>, stored: StoredEntry) -> RecordDelivery {
    let sequence = stored.sequence;
    let place = stored.place;
    let entry = &stored.entry;
    let points = entry.points;
    let bytes = entry.lines.len();
    let mut sent = RecordDelivery {
        sequence,
        place,
        points,
        bytes,
        has_ended: true,
        refused: RefusedSpoolPoints::default(),
    };
    if let Some(in_flight) = sender.store.catalog.in_flight(sequence)
        && in_flight.await.is_ok()
    {
        return sent;
    }

    let (batch, errors) = entry.batch();
    if let Some(error) = errors.first() {
        sent.refused = RefusedSpoolPoints::whole(entry, &error.to_string());
        return sent;
    }
    if let Some(reasons) = entry.reasons() {
        let mut reasons = reasons.into_iter();
        sent.refused = RefusedSpoolPoints::rows(entry, &batch, |_| reasons.next());
        return sent;
    }

    let mut reasons = BTreeMap::<RowId, Arc<str>>::new();
    let mut pending = PendingRows::all(None);
    let mut permit: Option<MutexGuard<'_, Backoff>> = None;
    loop {
        let successes = sender.successes.load(Ordering::Relaxed);
        let was_connecting = !sender.core().topology.is_known();
        let result = tokio::select! {
            biased;
            result = sender.write(&stored, &batch, pending) => result,
            () = sender.closed_without_cluster() => {
                sent.has_ended = false;
                return sent;
            }
        };

        let failures = result.as_ref().err().map_or(&[][..], |error| &error.failed[..]);
        let (refused, again): (Vec<&FailedRows>, Vec<&FailedRows>) =
            failures.iter().partition(|failed| is_permanent_refusal(failed.code, &sender.target));
        for failed in &refused {
            let reason: Arc<str> = format!("{}: {:#}", failed.code, failed.explanation()).into();
            reasons.extend(failed.rows.iter().map(|row| (*row, Arc::clone(&reason))));
        }

        let (Err(error), Some(why)) = (&result, again.first()) else {
            if !reasons.is_empty() {
                sent.refused = RefusedSpoolPoints::rows(entry, &batch, |row| reasons.remove(&row));
            }
            sender.successes.fetch_add(1, Ordering::Relaxed);
            if let Some(permit) = &mut permit {
                permit.reset();
            }
            return sent;
        };

        pending = PendingRows::after(error, again.iter().copied());
        drop(permit.take());
        permit = sender.wait_for_retry(successes, why).await;
        if permit.is_some() {
            continue;
        }

        // The writer is closing. An attempt that began before the first map may never have reached
        // the cluster, so it does not count as the last one.
        let gets_last_attempt = was_connecting && sender.core().finds_cluster().await;
        if !gets_last_attempt {
            sent.has_ended = false;
            return sent;
        }
    }
}
