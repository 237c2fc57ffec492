//! Collects the results of the parts and rows of one write.
//!
//! Invariant: nothing here needs the batch, so the caller can refill the batch while it waits for
//! the write ([`super::sent`]).

use quorate_protocol::{
    code::{Class, Code},
    consistency::Level,
    id::{MetaIndex, ShardId, Version},
};
use tokio::sync::oneshot;

use super::{
    covered::CoveredPart, part::PartResult, refused::RefusedPart, route::RowSelection,
    rows::row_ids,
};
use crate::{
    core::versions::WriteOrderTicket,
    error::{Certainty, Explanation, FailedRows, PendingRows, RowId, WriteError},
    history::{HistoryRecorder, Step},
    receipt::{Dropped, PartReceipt, Receipt},
};

/// The write's record of a part in flight, with the positions of the part's rows in the batch. The
/// positions are kept here and not in the part, because the part may outlive the write and its
/// batch.
pub(super) struct StartedPart {
    pub(super) shard: ShardId,
    pub(super) rows: RowSelection,
    /// The rows whose values of dropped fields were left out.
    pub(super) dropped: Vec<RowId>,
    pub(super) result: oneshot::Receiver<PartResult>,
}

impl StartedPart {
    /// The record of a part whose result has already arrived.
    pub(super) fn ended(rows: RowSelection, result: PartResult) -> Self {
        let shard = result.receipt.shard;
        let (answer, receiver) = oneshot::channel();
        // This cannot fail, because the receiver is alive.
        let _ = answer.send(result);
        Self { shard, rows, dropped: Vec::new(), result: receiver }
    }
}

/// A part that has reached its consistency level, although a deletion covers some of its values.
pub(super) struct AcknowledgedPart {
    pub(super) receipt: PartReceipt,
    pub(super) rows: RowSelection,
    pub(super) dropped: Vec<RowId>,
    pub(super) covered: Option<CoveredPart>,
    /// Whether the rows that are not covered must be sent again, to get a new version.
    pub(super) needs_version: bool,
}

/// Parts that no node has stored, because their group changed after they were routed.
type MisroutedParts = Vec<(PartReceipt, FailedRows)>;

#[derive(Default)]
pub(super) struct WriteOutcomes {
    pub(super) started: Vec<StartedPart>,
    /// Finished parts, each with its failure if it missed the level.
    pub(super) parts: Vec<(PartReceipt, Option<FailedRows>)>,
    /// Finished parts with rows that a deletion covers. Those rows have yet to be located in the
    /// batch.
    pub(super) covered: Vec<AcknowledgedPart>,
    /// Parts that nodes refused because of some rows. The valid rows have yet to be separated from
    /// the invalid ones.
    pub(super) refused: Vec<(PartReceipt, FailedRows, Box<RefusedPart>)>,
    /// Subsets of the refused parts that wait to be sent again. Each subset is sent separately.
    pub(super) pieces: Vec<Vec<RowId>>,
    /// Rows that failed before they were put into a part, or separately from the other rows of
    /// their part.
    pub(super) failed: Vec<FailedRows>,
    pub(super) dropped: Option<Dropped>,
    /// The highest version with which a part has reached the level.
    highest: Option<Version>,
    /// An explanation to add to a timeout, if the write needs so many new shard groups that they
    /// are the likely cause.
    pub(super) many_groups: Option<Explanation>,
}

impl WriteOutcomes {
    pub(super) fn has_failures(&self) -> bool {
        !self.failed.is_empty() || self.parts.iter().any(|(_, why)| why.is_some())
    }

    /// Waits for every started part. Returns the parts whose shard group has changed, so that their
    /// rows may be routed again. Also returns the lowest map index that has all those changes.
    pub(super) async fn collect(&mut self) -> (MisroutedParts, Option<MetaIndex>) {
        let mut moved = Vec::new();
        let mut newest = None;
        for StartedPart { shard, rows, dropped, result } in std::mem::take(&mut self.started) {
            // A part's task always sends its result, unless its runtime drops it.
            let Ok(PartResult { receipt, failure, covered, version, needs_version }) = result.await
            else {
                self.failed.push(FailedRows::new(
                    row_ids(&rows),
                    Some(shard),
                    Code::ShuttingDown,
                    Certainty::Indefinite,
                    Explanation::runtime_stopped(),
                ));
                continue;
            };

            let Some(failure) = failure else {
                self.highest = self.highest.max(Some(version));
                if covered.is_some() || !dropped.is_empty() {
                    self.covered.push(AcknowledgedPart {
                        receipt,
                        rows,
                        dropped,
                        covered,
                        needs_version,
                    });
                } else {
                    self.parts.push((receipt, None));
                }
                continue;
            };

            let failed = FailedRows::new(
                row_ids(&rows),
                Some(shard),
                failure.code,
                failure.certainty,
                failure.detail,
            );
            if failure.moved.is_some() {
                newest = newest.max(failure.moved);
                moved.push((receipt, failed));
            } else if let Some(refused) = failure.refused {
                self.refused.push((receipt, failed, refused));
            } else {
                self.parts.push((receipt, Some(failed)));
            }
        }
        (moved, newest)
    }

    /// Records parts as failed, instead of sending their rows again.
    pub(super) fn give_up(&mut self, moved: MisroutedParts) {
        self.parts.extend(moved.into_iter().map(|(part, failed)| (part, Some(failed))));
    }

    /// Fails all rows of a part, because a deletion covers some of them and it is unknown which. A
    /// resend can find out.
    pub(super) fn doubt(
        &mut self,
        AcknowledgedPart { receipt, rows, .. }: AcknowledgedPart,
        ticket: Option<&WriteOrderTicket>,
    ) {
        if let Some(ticket) = ticket {
            ticket.note_covered_rows();
        }
        let failed = FailedRows::new(
            row_ids(&rows),
            Some(receipt.shard),
            Code::StaleMeta,
            Certainty::Indefinite,
            Explanation::with_remedy(
                "a deletion covers some of these rows",
                "retry the write to find out which rows are affected",
            ),
        );
        self.parts.push((PartReceipt { reached: false, ..receipt }, Some(failed)));
    }

    /// Builds the result of a write that was first sent with `version`. If the write's `ticket`
    /// (its position among the client's writes) is given, the write's versions become final here.
    pub(super) fn finish(
        self,
        version: Version,
        ticket: Option<&WriteOrderTicket>,
        mut pending: PendingRows,
        meta_index: MetaIndex,
        level: Level,
        recorder: &HistoryRecorder,
    ) -> Result<Receipt, WriteError> {
        let Self { parts: mut ended, refused, mut failed, dropped, highest, many_groups, .. } =
            self;

        // A write that no longer has its batch cannot divide its refused parts. They fail whole,
        // and the caller may resend their valid rows.
        let undivided: Vec<ShardId> = refused.iter().map(|(part, ..)| part.shard).collect();
        ended.extend(refused.into_iter().map(|(part, rows, _)| (part, Some(rows))));

        let mut parts = Vec::with_capacity(ended.len());
        for (part, why) in ended {
            parts.push(part);
            failed.extend(why);
        }

        if let Some(cause) = many_groups {
            // Add the cause only to the first retryable failure. Callers show only that one, and
            // there can be thousands.
            let first = failed.iter_mut().find(|failed| failed.code.class() != Class::Never);
            let is_late = |failed: &&mut FailedRows| {
                matches!(failed.code, Code::DeadlineExceeded | Code::Busy)
            };
            if let Some(first) = first.filter(is_late) {
                first.detail = format!("{}: {cause}", first.detail);
                first.advice.extend(cause.advice);
            }
        }

        recorder.add(|| Step::Returned { reached: failed.is_empty() });
        let history = recorder.history();
        let mut receipt = Receipt { version, meta_index, level, parts, dropped, history };
        if failed.is_empty() {
            return Ok(Receipt { version: highest.unwrap_or(version), ..receipt });
        }

        if let Some(ticket) = ticket {
            let versions = ticket.hand_over_failed(version, &failed, undivided);
            receipt.version = versions.lowest;
            pending.by_shard = versions.by_shard;
        }
        Err(pending.into_error(receipt, failed))
    }
}
