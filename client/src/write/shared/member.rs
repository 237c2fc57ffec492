//! Continues a call from the results that its rows have had in a shared write.
//!
//! Invariants: the call takes over the version and the position of the shared write. It never
//! reports a refusal or a deletion from a shared part, because the cause may lie in the rows of
//! another call. It sends its rows again alone, and remembers whether they may be stored. This
//! module extends [`WriteCoordinator`].

use std::{collections::HashSet, sync::Arc};

use quorate_protocol::{
    batch::Batch,
    code::{Class, Code},
    id::{DatabaseId, PolicyId, Version},
    map::ClusterMap,
};
use tokio::sync::oneshot;

use crate::{
    core::versions::WriteOrderTicket,
    error::{Certainty, Explanation, FailedRows},
    write::{
        WriteCoordinator,
        outcomes::StartedPart,
        part::PartResult,
        route::RowSelection,
        rows::{all_rows, row_ids, selection},
    },
};

/// What a shared write has done with the rows of one call. Rows that are in no part were not sent.
pub(in crate::write) struct SharedResult {
    pub(super) attempt: Arc<SharedAttempt>,
    pub(super) parts: Vec<SharedPart>,
}

/// What the calls of a shared write have in common.
pub(super) struct SharedAttempt {
    pub(super) ticket: Arc<WriteOrderTicket>,
    /// The version, unless the write has ended before it had one.
    pub(super) version: Option<Version>,
    pub(super) map: Arc<ClusterMap>,
    pub(super) database: DatabaseId,
    pub(super) policy: PolicyId,
}

/// The rows that one call has in a part, and the result of the whole part.
pub(super) struct SharedPart {
    pub(super) rows: RowSelection,
    pub(super) result: PartResult,
    /// The series hashes and times of the part's rows that a deletion covers, if it has any.
    pub(super) covered: Option<Arc<HashSet<(u64, i64)>>>,
}

impl SharedPart {
    /// Whether the result may differ from the one that the call's rows would have had alone.
    fn needs_own_attempt(&self, batch: &Batch) -> bool {
        if self.result.failure.is_some() {
            return is_refusal(&self.result);
        }

        let is_covered = self.covered.as_ref().is_some_and(|covered| {
            batch.rows_iter().any(|(_, _, series, time)| covered.contains(&(series, time)))
        });
        is_covered || self.result.needs_version || self.result.covered.is_some()
    }
}

/// Whether a part has failed for a reason that may lie in some of its rows.
pub(super) fn is_refusal(result: &PartResult) -> bool {
    result.failure.as_ref().is_some_and(|failure| {
        failure.moved.is_none()
            && (failure.refused.is_some() || failure.code.class() == Class::Never)
    })
}

impl WriteCoordinator<'_> {
    /// Takes the place of [`Self::start`] for a call that has joined a shared write.
    pub(in crate::write) async fn start_shared(
        &mut self,
        result: oneshot::Receiver<SharedResult>,
        database: &str,
        policy: Option<&str>,
    ) -> Option<(Arc<ClusterMap>, DatabaseId, PolicyId)> {
        let Ok(SharedResult { attempt, parts }) = result.await else {
            let rows = all_rows(self.batch);
            let why = Explanation::runtime_stopped();
            let failed =
                FailedRows::new(rows, None, Code::ShuttingDown, Certainty::Indefinite, why);
            self.outcomes.failed.push(failed);
            return None;
        };

        self.ticket = Some(Arc::clone(&attempt.ticket));
        if let Some(version) = attempt.version {
            self.version = version;
            self.is_version_fixed = true;
        }

        let mut unsent_rows = self.batch.rows();
        for part in parts {
            let is_unsent = part.needs_own_attempt(self.batch);
            let SharedPart { rows, mut result, .. } = part;
            if !is_unsent {
                result.receipt.rows = rows.iter().map(Vec::len).sum();
                unsent_rows -= result.receipt.rows;
                self.outcomes.started.push(StartedPart::ended(rows, result));
            } else if result.failure.is_none_or(|failure| failure.certainty != Certainty::Definite)
            {
                self.pending.note_stored(&row_ids(&rows));
            }
        }

        let shared = (Arc::clone(&attempt.map), attempt.database, attempt.policy);
        if unsent_rows == 0 {
            return Some(shared);
        }

        let sent: HashSet<_> =
            self.outcomes.started.iter().flat_map(|part| row_ids(&part.rows)).collect();
        let unsent =
            selection(self.batch, all_rows(self.batch).iter().filter(|row| !sent.contains(row)));
        // Box this rare path, so that the future of every write stays small. Even if it fails, the
        // results of the shared parts must be collected.
        let own = Box::pin(self.start(database, policy, Some(&unsent))).await;
        Some(own.unwrap_or(shared))
    }
}
