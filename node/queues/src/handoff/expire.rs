//! Expires hints that are too old.
//!
//! Invariant: a hint counts as expired only after its repair mark is durable. The only copy of a
//! write at level `any` is quarantined instead. Any other hint that cannot be spared begins a new
//! term at the end of its queue, because its cause may pass by itself. Hints in flight are left to
//! the delivery, except those that it has set aside. Expiry has its own timer, so that deliveries
//! cannot delay it.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::id::{NodeId, ShardId};
use serde::Serialize;

use super::log::HandoffRequest;
use super::outcome::{QuarantineReason, Terminal};
use super::queue::HintRecord;
use super::reading::HandOutLimits;
use super::spare::{RepairPredicate, can_spare};
use super::{Handoff, HandoffError};
use crate::marks::{Mark, MarkReason, Marks};

/// Hints handled in one step.
const STEP_RECORDS: usize = 256;
const STEP_BYTES: usize = 4 << 20;

/// The hints that have reached the age limit in one pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Expiry {
    /// Hints replaced by repair marks.
    pub expired: u64,
    /// Hints moved to quarantine.
    pub quarantined: u64,
    /// Hints that stay for another term, because no repair could replace them now.
    pub renewed: u64,
}

impl Handoff {
    /// Gives up every hint older than the age limit and removes the files of empty queues.
    /// `range_of` tells the first and last point time of a batch; `None` marks all times. A hint
    /// expires only if `repairable` says that its target could get its points from another owner.
    ///
    /// # Errors
    /// The first failure; hints whose end is not recorded yet stay pending and are tried again next
    /// time.
    pub async fn expire(
        &self,
        now_ns: u64,
        repairable: &(dyn Fn(NodeId, &HintRecord) -> bool + Sync),
        marks: &Marks,
        range_of: impl Fn(&[u8]) -> Option<(i64, i64)>,
    ) -> Result<Expiry, HandoffError> {
        let age = u64::try_from(self.config.max_age().as_nanos()).unwrap_or(u64::MAX);
        let before = Some(now_ns.saturating_sub(age));
        let limits = HandOutLimits { max_records: STEP_RECORDS, max_bytes: STEP_BYTES, before };
        let mut expiry = Expiry::default();

        for queue in self.shared.all() {
            loop {
                let records = self.hand_out(Arc::clone(&queue), limits).await?;
                if records.is_empty() {
                    break;
                }

                let all: Vec<_> = records.iter().map(|record| record.sequence).collect();
                let step = OldHints::sort(records, queue.target, now_ns, repairable);
                expiry.expired += step.spare.len() as u64;
                expiry.quarantined += step.only_copies.len() as u64;
                expiry.renewed += step.renewed.len() as u64;

                if let Err(error) = self.end_old_hints(queue.target, step, marks, &range_of).await {
                    self.put_back(queue.target, &all);
                    return Err(error);
                }
            }
        }

        self.submit(HandoffRequest::Tidy, 0).await?;
        Ok(expiry)
    }

    async fn end_old_hints(
        &self,
        target: NodeId,
        hints: OldHints,
        marks: &Marks,
        range_of: &impl Fn(&[u8]) -> Option<(i64, i64)>,
    ) -> Result<(), HandoffError> {
        mark_all(target, &hints.spare, marks, range_of).await?;

        let too_old = Terminal::Quarantined(QuarantineReason::TooOld);
        let expired = hints.spare.iter().map(|hint| (hint.sequence, Terminal::Expired));
        let quarantined = hints.only_copies.iter().map(|hint| (hint.sequence, too_old));
        let ends = expired.chain(quarantined).collect();
        match self.complete_all(target, ends).await {
            // An operator has dropped some of the hints meanwhile.
            Ok(()) | Err(HandoffError::NotPending { .. }) => {}
            Err(error) => return Err(error),
        }

        self.requeue(target, hints.renewed).await
    }
}

/// The hints of one step, by what becomes of them.
#[derive(Default)]
struct OldHints {
    spare: Vec<HintRecord>,
    only_copies: Vec<HintRecord>,
    renewed: Vec<HintRecord>,
}

impl OldHints {
    fn sort(
        hints: Vec<HintRecord>,
        target: NodeId,
        now_ns: u64,
        repairable: RepairPredicate<'_>,
    ) -> Self {
        let mut sorted = Self::default();
        for hint in hints {
            if can_spare(&hint, target, repairable) {
                sorted.spare.push(hint);
            } else if hint.any_ack {
                sorted.only_copies.push(hint);
            } else {
                sorted.renewed.push(HintRecord { appended_at: now_ns, ..hint });
            }
        }
        sorted
    }
}

/// Adds one mark for each shard of the hints, because each mark costs a sync.
pub(super) async fn mark_all(
    owner: NodeId,
    records: &[HintRecord],
    marks: &Marks,
    range_of: &impl Fn(&[u8]) -> Option<(i64, i64)>,
) -> Result<(), HandoffError> {
    let mut ranges: BTreeMap<ShardId, (i64, i64)> = BTreeMap::new();
    for record in records {
        let (from, to) = range_of(&record.bytes).unwrap_or((i64::MIN, i64::MAX));
        let range = ranges.entry(record.shard).or_insert((from, to));
        *range = (range.0.min(from), range.1.max(to));
    }
    for (shard, (from, to)) in ranges {
        let reason = MarkReason::HintExpired;
        marks.add(Mark { shard, owner, reason, from, to }).await?;
    }
    Ok(())
}
