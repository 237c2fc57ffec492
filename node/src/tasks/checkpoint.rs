//! Checkpointing: saves the state that the node derives from its journal, and then lets the journal
//! delete those records.
//!
//! Invariant: the ledger and the highest version are saved before the journal deletes any record
//! that they cover. Until then a start recovers both from the journal, so they need to be saved
//! only rarely, which saves disk writes.
//!
//! The *ledger* is anti-entropy's log of writes. *Releasing* deletes the journal's segments whose
//! records are all folded. A *trim* also frees the rest of an idle journal.

use std::sync::Arc;

use quorate_protocol::id::Sequence;
use tokio::time::Instant;

use crate::replica::{LocalReplicas, SAVE_INTERVAL};

/// The state of checkpointing.
pub(super) struct JournalCheckpointer {
    /// The record up to which everything was folded at the last save, and the time of that save.
    saved: (Sequence, Instant),
    /// The journal's last record, and since when it has been folded.
    idle: (Sequence, Instant),
    /// The last record at the last trim.
    trimmed: Option<Sequence>,
}

impl JournalCheckpointer {
    pub(super) fn new() -> Self {
        let start = (Sequence(0), Instant::now());
        Self { saved: start, idle: start, trimmed: None }
    }

    /// Releases folded segments, and trims the journal and the cache of checked series when they
    /// are idle.
    pub(super) async fn advance(&mut self, replicas: &Arc<LocalReplicas>) {
        let folded = replicas.shards.applied_through();
        let journal = replicas.journal.stats();
        let last = journal.last_sequence;
        let is_idle = last == self.idle.0 && last <= folded;
        if !is_idle {
            self.idle = (last, Instant::now());
        }

        let is_due = self.saved.1.elapsed() >= SAVE_INTERVAL;
        // A trim that has failed is repeated with each regular save.
        let trims = is_idle
            && self.idle.1.elapsed() >= replicas.cx.config.idle_trim()
            && (is_due || self.trimmed != Some(last));
        let frees = trims || journal.oldest_end.is_some_and(|end| end <= folded);
        if frees || is_due || replicas.ledger.is_urgent() || replicas.has_urgent_versions().await {
            // If this fails, a start that finds a record neither in the journal nor in the ledger
            // compares whole shards, which is safe.
            replicas.save_ledger().await;
            match replicas.save_versions().await {
                Ok(()) => self.saved = (folded, Instant::now()),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        help = "check the disk",
                        "cannot save the highest write version"
                    )
                }
            }
        }

        // Also call `release` if the journal's saved bound is behind, because that call saves the
        // bound, and no further write may come.
        if (frees || journal.bound < last)
            && let Err(error) = replicas.journal.release(self.saved.0).await
        {
            tracing::warn!(
                %error,
                help = "check the disk",
                "cannot release old journal segments, so the journal grows"
            );
        }

        if trims && self.saved.0 == folded {
            // The journal itself logs any error of the disk.
            let _ = replicas.journal.trim(folded).await;
            replicas.checker.forget();
            self.trimmed = Some(last);
        }
    }
}
