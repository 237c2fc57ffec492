//! Decides whether a repair mark can stand for a hint, and moves the other hints to the end of
//! their queue. There they hold up neither the expiry of later hints, nor the removal of a segment.
//!
//! Invariants: expiry and shedding give a hint up only if [`can_spare`] allows it. A hint that is
//! requeued ends only after its new record is synced. A crash in between leaves it twice in the
//! queue, and a second delivery changes nothing.

use std::sync::atomic::Ordering;

use quorate_protocol::id::NodeId;

use super::{
    DiscardReason, Handoff, HandoffError, HintRecord, Terminal,
    log::{HandoffLog, HandoffRequest, HandoffResult},
    queue::ANY_ACK,
};
use crate::segment::{RecordMeta, record, writer::capacity_for};

/// Says whether a target could now get the points of a hint from another owner.
pub(super) type RepairPredicate<'a> = &'a (dyn Fn(NodeId, &HintRecord) -> bool + Sync);

/// Whether a repair could bring the target the points of this hint.
pub(super) fn can_spare(
    hint: &HintRecord,
    target: NodeId,
    repairable: RepairPredicate<'_>,
) -> bool {
    !hint.any_ack && repairable(target, hint)
}

/// The bytes that these hints take in a segment.
pub(super) fn stored_bytes(hints: &[HintRecord]) -> u64 {
    hints.iter().map(|hint| record::total(hint.bytes.len() as u64)).sum()
}

impl Handoff {
    /// Appends pending hints to their queue again, and ends their old records.
    pub(super) async fn requeue(
        &self,
        target: NodeId,
        hints: Vec<HintRecord>,
    ) -> Result<(), HandoffError> {
        if hints.is_empty() {
            return Ok(());
        }
        let bytes = hints.iter().map(|hint| hint.bytes.len()).sum();
        self.submit(HandoffRequest::Requeue { target, hints }, bytes).await.map(drop)
    }

    /// A number that grows whenever pending hints get new sequences, before their old ones end.
    #[doc(hidden)]
    #[must_use]
    pub fn requeues(&self) -> u64 {
        self.shared.requeue_count.load(Ordering::SeqCst)
    }
}

impl HandoffLog {
    /// Carries out [`Handoff::requeue`]. The limits on space do not apply, because the queue gains
    /// no hint.
    pub(super) fn requeue(
        &mut self,
        target: NodeId,
        mut hints: Vec<HintRecord>,
    ) -> Result<(), HandoffError> {
        let open_segment_start = {
            let state = self.tail(target)?.queue.state();
            hints.retain(|hint| state.accounts.is_pending(hint.sequence.0));
            state.segments.back().map_or(0, |segment| segment.header.first_sequence)
        };
        // A hint must leave its segment, or that could never be removed.
        let mut must_rotate = hints.iter().any(|hint| hint.sequence.0 >= open_segment_start);

        let mut answers: Vec<HandoffResult> = Vec::new();
        answers.resize_with(hints.len(), || Err(HandoffError::Closed));
        let mut rotated = Ok(());
        for (index, hint) in hints.iter().enumerate() {
            let tail = self.tail(target)?;
            if must_rotate || !tail.fits(hint.bytes.len()) {
                tail.flush(&mut answers);
                must_rotate = false;
                rotated = self.open_segment_for(target, &hints[index..]);
                if rotated.is_err() {
                    break;
                }
            }

            let flags = if hint.any_ack { ANY_ACK } else { 0 };
            let meta =
                RecordMeta { sequence: 0, shard: hint.shard.0, stamp: hint.appended_at, flags };
            self.tail(target)?.push(meta, &hint.bytes, index);
        }
        self.tail(target)?.flush(&mut answers);
        self.shared.requeue_count.fetch_add(1, Ordering::SeqCst);
        self.shared.notify();

        let synced = hints.iter().zip(&answers).filter(|(_, answer)| answer.is_ok());
        let synced: Vec<_> = synced.map(|(hint, _)| (hint.sequence, hint.shard)).collect();
        self.discard(target, &synced, Terminal::Discarded(DiscardReason::Retargeted))?;

        rotated?;
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }

    /// Opens a segment of the usual size. If the disk is too full for that, the segment gets only
    /// the size that these hints need.
    fn open_segment_for(
        &mut self,
        target: NodeId,
        hints: &[HintRecord],
    ) -> Result<(), HandoffError> {
        let needed = capacity_for(0, stored_bytes(hints) as usize);
        let usual = self.segment_bytes_for(hints.first().map_or(0, |hint| hint.bytes.len()), false);
        let first_choice = usual.max(needed.min(self.config.segment_bytes));

        match self.open_segment(target, first_choice) {
            Err(HandoffError::DiskFull) if needed < first_choice => {
                self.open_segment(target, needed)
            }
            opened => opened,
        }
    }
}
