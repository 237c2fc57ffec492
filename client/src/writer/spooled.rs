//! Sends one batch of a writer that has a spool (a queue on disk). If the cluster does not accept
//! the batch in time, the batch goes to the spool.
//!
//! Invariants: those of the module `send`, for writers without a spool, apply here too. In
//! addition, a point gets its result as soon as it is spooled. An attempt that is still in flight
//! then only decides whether the spool must send the point. The point holds its share of the budget
//! until that attempt ends. A point that the cluster refuses permanently goes to the spool too,
//! marked as refused. Its failure is definite only once that mark is synced. During an outage, the
//! writer waits once, and not for every point.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use quorate_protocol::{batch::Batch, code::Code, id::Version};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::timeout_at,
};

use super::{
    PushError, Pushed, SharedWriterState,
    send::{BatchedPoints, InFlightSlot, PendingPush, attempt, attempt_options, fail, resolve},
    stats::WriterCounters,
};
use crate::{
    error::{Certainty, Explanation, PendingRows},
    spool::{SpoolEntry, SpoolStore, is_permanent_refusal},
    write::{route::RowSelection, selection},
};

/// Tracks whether a batch has timed out waiting for the cluster. During such a stall, later batches
/// are spooled at once. One of them at a time is also sent directly, to detect when the cluster is
/// back.
pub(super) struct ClusterStall {
    is_on: AtomicBool,
    probe: Semaphore,
}

impl ClusterStall {
    pub(super) const fn new() -> Self {
        Self { is_on: AtomicBool::new(false), probe: Semaphore::const_new(1) }
    }

    fn set(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Relaxed);
    }

    /// Whether the writer is stalled. The stall ends when the spool is empty, which proves that the
    /// cluster has recovered.
    fn is_on(&self, store: &SpoolStore) -> bool {
        self.is_on.load(Ordering::Relaxed) && store.stats().points > 0
    }
}

/// Writes these points, and spools those that do not reach their level in time.
pub(super) async fn send(mut slot: InFlightSlot, points: BatchedPoints, store: Arc<SpoolStore>) {
    let BatchedPoints { batch, pushes, ticket, begun, .. } = points;
    let version = ticket.send();
    let ticket = Arc::new(ticket);
    let shared = Arc::clone(&slot.shared);
    let options = attempt_options(&shared, shared.config.options.timeout);
    let policy = options.retention_policy.as_deref();
    WriterCounters::add(&shared.counters.batches, "quorate_client_writer_batches_total", 1);

    let core = &shared.core;
    let stall = &shared.stall;
    let attempt = async {
        let pending = PendingRows::all(Some(version));
        let result = attempt(&shared, &batch, pending, &options, &ticket).await;
        if result.is_ok() {
            stall.set(false);
        }
        result
    };
    tokio::pin!(attempt);

    let is_stalled = stall.is_on(&store) || core.is_unreachable();
    let in_time = if is_stalled {
        None
    } else {
        timeout_at(begun + store.cluster_timeout, &mut attempt).await.ok()
    };
    let result = match in_time {
        Some(result) => result,
        None => {
            stall.set(true);
            // The attempt in flight and the spool must give the points the same version.
            let version = ticket.hand_over(version, [slot.key.shard()], false).lowest;
            let (written, in_flight) = oneshot::channel();
            let entry = SpoolEntry::new(&batch, &rows_of(&batch, pushes.iter()), version, policy);
            let kept = store.keep(entry, ticket.number(), Some(in_flight)).await;
            if kept.is_ok() {
                let shares = spooled(&shared, pushes, version);
                // Free the slot now, so that the next batch need not wait for a slow cluster.
                slot.end();
                let probe = is_stalled.then(|| stall.probe.try_acquire());
                if !core.topology.is_known() || matches!(probe, Some(Err(_))) {
                    // No attempt is in flight, so the memory can be released. The spool sends the
                    // points.
                    return;
                }
                if attempt.await.is_ok() {
                    // Tell the spool that it need not send these points. If its task has stopped,
                    // the next writer that opens the spool sends them again, which is harmless.
                    let _ = written.send(());
                }
                drop(shares);
                return;
            }

            // The spool has failed, but the cluster may still accept the points.
            let mut result = attempt.await;

            // After a failed sync the record may still be on disk, and the next process would send
            // it.
            if let Err(error) = &mut result
                && kept.is_err_and(|why| why.code() == Code::Io)
            {
                for failed in &mut error.failed {
                    failed.certainty = Certainty::Indefinite;
                }
            }
            result
        }
    };

    let failed = resolve(&shared, pushes, &result, version, |_| true);
    slot.unresolved_points = failed.len();
    let mut waiting = result.err().map(|error| error.failed).unwrap_or_default();
    waiting.retain(|failed| !is_permanent_refusal(failed.code, &shared.target));
    let waits = |error: &PushError| waiting.iter().any(|failed| failed.code == error.code);
    let (failed, refused): (Vec<_>, Vec<_>) =
        failed.into_iter().partition(|(_, error)| waits(error));
    if !refused.is_empty() {
        // A deletion may be the reason, so these rows keep the version with which they were sent.
        let sent = ticket.hand_over(version, [], true).lowest;
        set_aside(&shared, &store, &batch, sent, ticket.number(), refused).await;
        slot.unresolved_points = failed.len();
    }

    if !failed.is_empty() {
        let shards = waiting.iter().map(|failed| failed.shard);
        let version = ticket.hand_over(version, shards, false).lowest;
        let rows = rows_of(&batch, failed.iter().map(|(push, _)| push));
        match store
            .keep(SpoolEntry::new(&batch, &rows, version, policy), ticket.number(), None)
            .await
        {
            Ok(()) => {
                spooled(&shared, failed.into_iter().map(|(push, _)| push), version);
            }
            Err(why) => {
                let both = |(push, error): (PendingPush, PushError)| {
                    let outcome = match error.certainty {
                        Certainty::Definite => "the cluster has not stored the point",
                        Certainty::Indefinite => "the cluster may or may not have the point",
                    };
                    let cluster = Explanation::new(format!("{outcome}: {error}"));
                    let causes = why.explanation().join(cluster.advise(error.advice()));
                    let is_doubtful = why.code() == Code::Io;
                    let certainty =
                        if is_doubtful { Certainty::Indefinite } else { error.certainty };
                    (push, PushError::new(why.code(), certainty, Some(version), causes))
                };
                fail(&shared, failed.into_iter().map(both).collect());
            }
        }
    }

    slot.end();
}

/// Writes permanently refused points to the spool with their reasons, and fails their pushes once
/// that is synced. Neither this process nor a later one sends them. The spool moves them to
/// `refused/` together with other refused points.
async fn set_aside(
    shared: &SharedWriterState,
    store: &SpoolStore,
    batch: &Batch,
    version: Version,
    ticket: u64,
    mut refused: Vec<(PendingPush, PushError)>,
) {
    let policy = shared.config.options.retention_policy.as_deref();
    // Sort by row, so that the reasons have the same order as the lines of the record.
    refused.sort_by_key(|(push, _)| push.row);
    let reasons: Vec<String> = refused.iter().map(|(_, error)| format!("{error:#}")).collect();
    let rows = rows_of(batch, refused.iter().map(|(push, _)| push));
    let entry = SpoolEntry::new(batch, &rows, version, policy).refused(&reasons);

    if let Err(why) = store.keep(entry, ticket, None).await {
        let unsaved = why.explanation().map_facts(|why| format!("the point is not saved: {why}"));
        for (_, error) in &mut refused {
            let causes = error.explanation().join(unsaved.clone());
            *error = PushError::new(error.code, Certainty::Indefinite, error.version, causes);
        }
    }
    fail(shared, refused);
}

fn rows_of<'p>(batch: &Batch, pushes: impl Iterator<Item = &'p PendingPush>) -> RowSelection {
    selection(batch, pushes.map(|push| &push.row))
}

/// Resolves these pushes as spooled, and returns their shares of the budget.
fn spooled(
    shared: &SharedWriterState,
    pushes: impl IntoIterator<Item = PendingPush>,
    version: Version,
) -> Vec<OwnedSemaphorePermit> {
    let resolved = pushes.into_iter().map(|push| {
        let _ = push.done.send(Ok(Pushed::Spooled(version)));
        push.share
    });
    let shares: Vec<_> = resolved.collect();
    let count = shares.len() as u64;
    let name = "quorate_client_writer_spooled_points_total";
    WriterCounters::add(&shared.counters.spooled, name, count);
    shares
}
