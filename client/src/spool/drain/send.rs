//! One record of a spool, from the folder to the cluster.
//!
//! Invariants: only what may still succeed is tried again, with the version it has; where the cluster takes nothing,
//! one record at a time finds out whether it does again, and all others wait for that.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_protocol::{
    batch::Batch,
    code::{Class, Code},
};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::sleep,
};

use super::refused::Refused;
use crate::{
    backoff::Backoff,
    config::WriteOptions,
    core::Core,
    error::{FailedRows, WriteError},
    receipt::Receipt,
    spool::{
        catalog::StoredEntry,
        entry::{Entry, write_rows},
        store::Store,
    },
    write::{route::Selection, selection, target::Target},
};

/// The wait before something is tried again that has failed; it doubles.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// The longest such wait.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// What all records of a spool share on their way.
pub(super) struct Sender {
    target: Arc<Target>,
    /// How each record is written, but for its version and policy.
    options: WriteOptions,
    pub(super) store: Arc<Store>,
    /// The turn to try again.
    turn: Mutex<Backoff>,
    /// Counts attempts that went well.
    successes: AtomicU64,
    /// Whether people know that the cluster takes nothing.
    has_warned: AtomicBool,
}

/// What has become of a record.
pub(super) struct Delivery {
    pub(super) sequence: u64,
    pub(super) points: u32,
    /// Of its lines.
    pub(super) bytes: usize,
    /// Whether it may leave the folder.
    pub(super) has_ended: bool,
    pub(super) refused: Refused,
}

impl Sender {
    pub(super) fn new(target: Arc<Target>, options: WriteOptions, store: Arc<Store>) -> Self {
        Self {
            target,
            options,
            store,
            turn: Mutex::new(Backoff::new(BACKOFF_MIN, BACKOFF_MAX)),
            successes: AtomicU64::new(0),
            has_warned: AtomicBool::new(false),
        }
    }

    pub(super) fn core(&self) -> &Arc<Core> {
        &self.target.core
    }

    /// Nothing waits any more.
    pub(super) fn all_sent(&self) {
        if self.has_warned.swap(false, Ordering::Relaxed) {
            tracing::info!(
                db = self.target.database,
                "the cluster has everything that was spooled"
            );
        }
    }

    async fn write(
        &self,
        entry: &Entry,
        batch: &Batch,
        only: Option<&Selection>,
    ) -> Result<Receipt, WriteError> {
        let options = WriteOptions {
            version: Some(entry.version),
            retention_policy: entry.policy.clone(),
            ..self.options.clone()
        };
        self.target.write(batch, only, &options).await
    }

    /// Returns when the writer is being closed and no node was ever reached: then nothing is on its way.
    async fn closed_without_cluster(&self) {
        self.store.closing.cancelled().await;
        if self.core().topology.is_known() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits for the turn to try again, after a failure when there had been so many successes. None if the writer is
    /// being closed: then nothing is tried again.
    async fn turn(&self, successes: u64, why: &FailedRows) -> Option<MutexGuard<'_, Backoff>> {
        let wait = async {
            let mut turn = self.turn.lock().await;
            // Whoever had the turn before may have found that all is well again.
            if self.successes.load(Ordering::Relaxed) == successes {
                if !self.has_warned.swap(true, Ordering::Relaxed) {
                    let FailedRows { code, detail, .. } = why;
                    let db = &self.target.database;
                    tracing::warn!(db, %code, detail, "points wait in a spool until the cluster takes them");
                }
                sleep(turn.failed(&*self.core().env.entropy)).await;
            }
            turn
        };
        tokio::select! {
            biased;
            () = self.store.closing.cancelled() => None,
            turn = wait => Some(turn),
        }
    }
}

/// Whether these rows will never be taken. What is missing or forbidden as a whole is no reason to give up a point.
fn is_permanent(failed: &FailedRows) -> bool {
    let is_about_all =
        matches!(failed.code, Code::DatabaseNotFound | Code::Unauthorised | Code::Unsupported);
    failed.code.class() == Class::Never && !is_about_all
}

/// Brings a record to its end, or leaves it when the writer is being closed.
pub(super) async fn send(sender: Arc<Sender>, stored: StoredEntry) -> Delivery {
    let StoredEntry { sequence, entry } = stored;
    let (points, bytes) = (entry.points, entry.lines.len());
    let mut sent =
        Delivery { sequence, points, bytes, has_ended: true, refused: Refused::default() };
    if let Some(in_flight) = sender.store.catalog.in_flight(sequence)
        && in_flight.await.is_ok()
    {
        return sent;
    }
    // Later points must win, also where it took a node to say that this machine's clock is behind.
    sender.core().versions.observe(entry.version);
    let (batch, errors) = entry.batch();
    if let Some(error) = errors.first() {
        sent.refused.add(&entry, &error.to_string(), &entry.lines, points);
        return sent;
    }
    let (mut only, mut turn): (Option<Selection>, Option<MutexGuard<'_, Backoff>>) = (None, None);
    loop {
        let successes = sender.successes.load(Ordering::Relaxed);
        let result = tokio::select! {
            biased;
            result = sender.write(&entry, &batch, only.as_ref()) => result,
            () = sender.closed_without_cluster() => {
                sent.has_ended = false;
                return sent;
            }
        };
        let failed = match result {
            Ok(_) => Vec::new(),
            Err(error) => error.failed,
        };
        let (refused, again): (Vec<_>, Vec<_>) = failed.into_iter().partition(is_permanent);
        for FailedRows { rows, code, detail, .. } in &refused {
            let mut lines = Vec::new();
            let points = write_rows(&mut lines, &batch, &selection(&batch, rows.iter()));
            sent.refused.add(&entry, &format!("{code}: {detail}"), &lines, points);
        }
        let Some(why) = again.first() else {
            sender.successes.fetch_add(1, Ordering::Relaxed);
            if let Some(turn) = &mut turn {
                turn.reset();
            }
            return sent;
        };
        only = Some(selection(&batch, again.iter().flat_map(|failed| &failed.rows)));
        drop(turn.take());
        turn = sender.turn(successes, why).await;
        if turn.is_none() {
            sent.has_ended = false;
            return sent;
        }
    }
}
