//! Gives disk space back when the hints exceed their share of the disk (see `space.rs`), because
//! other data has grown since they were accepted.
//!
//! The oldest hints expire early, one segment at a time. The hints of that segment which cannot be
//! spared move to the end of the queue.
//!
//! Invariants: a hint ends only after its repair mark or its new record is durable. A segment stays
//! whole unless it can be removed, because ending some of its hints would free nothing. Memory is
//! bounded by one segment.

use std::sync::Arc;

use quorate_protocol::{boxed, id::NodeId};

use super::{
    Handoff, HandoffError, HintRecord, Look, Seen, Terminal,
    expire::mark_all,
    log::HandoffRequest,
    queue::HintQueue,
    spare::{can_spare, stored_bytes},
};
use crate::{marks::Marks, segment::header};

/// The most hints whose ends are recorded at once.
const STEP_RECORDS: usize = 4096;
/// A segment is worth rewriting only if that frees at least this part of its content.
const LEAST_GAIN_DIVISOR: u64 = 8;

/// Returns the first and last point time of a batch, or `None` if the batch cannot be read.
type TimeRange = fn(&[u8]) -> Option<(i64, i64)>;

/// The pending hints of one segment.
struct SegmentHints {
    hints: Vec<HintRecord>,
    /// The bytes of all its records, including those that have ended.
    used_bytes: u64,
}

impl Handoff {
    /// Whether the hints take so much more than their share that [`Self::shed`] is due. The margin
    /// keeps the queues from giving up old hints only to accept new ones.
    #[doc(hidden)]
    #[must_use]
    pub fn exceeds_share(&self) -> bool {
        let share = self.shared.share();
        self.shared.disk_bytes() > share.saturating_add(share / 2)
    }

    /// Replaces the oldest hints for `target` with repair marks, until all queues together are
    /// within their share. `repairable` says whether a target could get the points of a hint from
    /// another owner. Returns the number of hints that have expired.
    ///
    /// # Errors
    /// The first failure. The hints that have ended before it stay ended.
    #[doc(hidden)]
    #[boxed]
    pub async fn shed(
        &self,
        target: NodeId,
        repairable: &(dyn Fn(NodeId, &HintRecord) -> bool + Sync),
        marks: &Marks,
        range_of: TimeRange,
    ) -> Result<u64, HandoffError> {
        let Some(queue) = self.shared.queue(target) else { return Ok(0) };
        let numbers: Vec<u64> =
            queue.state().segments.iter().map(|segment| segment.header.number).collect();
        let mut expired = 0;
        let mut lacks_space = false;

        for number in numbers {
            if self.shared.disk_bytes() <= self.shared.share() {
                break;
            }

            let Some(segment) = self.read_segment(&queue, number).await? else { continue };
            let (spare, needed): (Vec<_>, Vec<_>) =
                segment.hints.into_iter().partition(|hint| can_spare(hint, target, repairable));
            let gain = segment.used_bytes.saturating_sub(stored_bytes(&needed));
            if gain < segment.used_bytes / LEAST_GAIN_DIVISOR {
                continue;
            }

            match self.requeue(target, needed).await {
                Ok(()) => {
                    expired += self.replace_with_marks(target, &spare, marks, range_of).await?
                }
                // A later segment may need less space, and free some for the next attempt.
                Err(HandoffError::DiskFull) => lacks_space = true,
                Err(error) => return Err(error),
            }
        }

        self.submit(HandoffRequest::Tidy, 0).await?;
        if lacks_space && expired == 0 {
            return Err(HandoffError::DiskFull);
        }
        Ok(expired)
    }

    /// Returns `None` if the segment is gone, or has damaged hints. Those stay for the delivery,
    /// which quarantines them.
    async fn read_segment(
        &self,
        queue: &Arc<HintQueue>,
        number: u64,
    ) -> Result<Option<SegmentHints>, HandoffError> {
        let (mut look, used_bytes) = {
            let state = queue.state();
            let Some(index) = state.index(number) else { return Ok(None) };
            let segment = &state.segments[index];
            let look =
                Look::of_segment(self, Arc::clone(queue), segment, state.sequences_end(index));
            (look, segment.end.saturating_sub(header::LENGTH))
        };

        let mut hints = Vec::new();
        loop {
            let page = look.next(intact_hint).await?;
            if page.is_empty() {
                return Ok(Some(SegmentHints { hints, used_bytes }));
            }
            for hint in page {
                let Some(hint) = hint else { return Ok(None) };
                hints.push(hint);
            }
        }
    }

    /// Adds repair marks for the hints, and then ends them as expired. Returns how many have ended.
    async fn replace_with_marks(
        &self,
        target: NodeId,
        hints: &[HintRecord],
        marks: &Marks,
        range_of: TimeRange,
    ) -> Result<u64, HandoffError> {
        mark_all(target, hints, marks, &range_of).await?;

        let mut ended = 0;
        for step in hints.chunks(STEP_RECORDS) {
            let hints = step.iter().map(|hint| (hint.sequence, hint.shard)).collect();
            let item = HandoffRequest::Discard { target, hints, terminal: Terminal::Expired };
            ended += self.submit(item, 0).await?.taken.done;
        }
        Ok(ended)
    }
}

fn intact_hint(seen: Seen) -> Option<HintRecord> {
    let Seen { sequence, shard, appended_at, any_ack, damaged, bytes, .. } = seen;
    (!damaged).then_some(HintRecord { sequence, shard, appended_at, any_ack, bytes })
}
