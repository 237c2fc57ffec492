//! Drops pending hints for an operator.
//!
//! Invariant: a hint that is reported as dropped has durably ended. The only copy of a write at
//! level `any` is dropped only if the operator passes a separate flag. A hint on its way to its
//! target is dropped too: it may still arrive, which does no harm, and counts once.

use quorate_protocol::{
    boxed,
    id::{NodeId, Sequence, ShardId},
};

use super::log::HandoffRequest;
use super::retry::{Choice, Taken};
use super::{DiscardReason, Handoff, HandoffError, Terminal};

impl Handoff {
    /// Drops the chosen hints for `target` that are pending now. Unreadable hints stay for the
    /// delivery, which quarantines them.
    ///
    /// # Errors
    /// The first failure. The hints that were dropped before it stay dropped.
    #[boxed]
    pub async fn discard(&self, target: NodeId, choice: Choice) -> Result<Taken, HandoffError> {
        let mut taken = Taken::default();
        let Some(mut look) = self.look(target, false) else {
            return Ok(taken);
        };

        loop {
            let brief = |seen: super::Seen| {
                (seen.sequence, seen.shard, seen.count, seen.any_ack, seen.damaged)
            };
            let page = look.next(brief).await?;
            if page.is_empty() {
                return Ok(taken);
            }

            let mut hints: Vec<(Sequence, ShardId)> = Vec::with_capacity(page.len());
            for (sequence, shard, count, any_ack, damaged) in page {
                if !choice.takes(shard) {
                    continue;
                }
                if damaged {
                    taken.damaged += count;
                } else if any_ack && !choice.force_any {
                    taken.any += count;
                } else {
                    hints.push((sequence, shard));
                }
            }

            if !hints.is_empty() {
                let terminal = Terminal::Discarded(DiscardReason::Dropped);
                let outcome =
                    self.submit(HandoffRequest::Discard { target, hints, terminal }, 0).await?;
                taken.done += outcome.taken.done;
            }
        }
    }
}
