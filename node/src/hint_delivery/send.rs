//! Sends one message of hints, and handles the answer for each record.
//!
//! Invariant: a record leaves the queue only once the target has answered for it, and that is
//! recorded before the delivery continues. A record that is refused permanently goes to quarantine
//! and delays nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use quorate_protocol::{
    code::{Class, Code},
    id::{NodeId, Sequence, ShardId},
    message::{Answer, Deliver, HintItem},
};
use quorate_transport::connection::Connection;
use tokio::time::Instant;

use super::{HintDeliveries, deferred::RefusedHints, strays};
use crate::handoff::{DiscardReason, HandoffError, HintRecord, QuarantineReason, Terminal};

/// The result of one message.
#[derive(Debug, Default)]
pub(super) struct HintSendOutcome {
    /// The bytes of the hints that were delivered, discarded or quarantined.
    pub(super) bytes: usize,
    /// The shards of those hints.
    pub(super) taken: BTreeSet<ShardId>,
    /// Hints of shards that the target cannot take now.
    pub(super) refused: BTreeMap<ShardId, RefusedHints>,
    /// Whether the target accepts no hints now, for any shard.
    pub(super) stop: bool,
}

impl HintSendOutcome {
    /// The result of a message without a usable answer.
    fn unanswered_outcome() -> Self {
        Self { stop: true, ..Self::default() }
    }
}

/// The meaning of the answer to one hint.
enum HintVerdict {
    Ended(Terminal),
    /// The shard cannot accept the hint now.
    Retry {
        after: Duration,
        busy: bool,
    },
    /// The target accepts no hints now.
    Stop,
}

/// Sends one message of records, and saves the final outcomes among the answers.
pub(super) async fn send(
    deliveries: Arc<HintDeliveries>,
    connection: Arc<Connection>,
    target: NodeId,
    records: Vec<HintRecord>,
    timeout_ms: u32,
) -> HintSendOutcome {
    let request = Deliver {
        meta_index: deliveries.cx.routing.index(),
        deadline_ms: timeout_ms,
        items: records
            .iter()
            // The cast is safe, because a record is smaller than a frame.
            .map(|record| HintItem { shard: record.shard, length: record.bytes.len() as u32 })
            .collect(),
    };

    let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
    let answers = match connection.request(&request, join(&records), deadline).await {
        Ok((delivered, _)) if delivered.answers.len() == records.len() => delivered.answers,
        Ok(_) => return HintSendOutcome::unanswered_outcome(),
        Err(error) => {
            tracing::debug!(%target, %error, "hints not delivered");
            return HintSendOutcome::unanswered_outcome();
        }
    };

    let mut sent = HintSendOutcome::default();
    let mut ends = Vec::with_capacity(records.len());
    for (record, answer) in records.iter().zip(answers) {
        match verdict(answer) {
            HintVerdict::Ended(terminal) => {
                ends.push((record.sequence, terminal));
                sent.taken.insert(record.shard);
                sent.bytes += record.bytes.len();
            }
            HintVerdict::Retry { after, busy } => {
                let refused = sent.refused.entry(record.shard).or_default();
                refused.sequences.push(record.sequence);
                refused.retry_after = refused.retry_after.max(after);
                refused.busy |= busy;
            }
            HintVerdict::Stop => sent.stop = true,
        }
    }

    strays::save(&deliveries, &records, &mut ends).await;
    if !finish(&deliveries, target, ends).await {
        sent.stop = true;
    }
    sent
}

fn verdict(answer: Answer) -> HintVerdict {
    let Some(code) = answer.error else { return HintVerdict::Ended(Terminal::Delivered) };
    if let Some(end) = end_of_refused(code) {
        return HintVerdict::Ended(end);
    }

    let after = Duration::from_millis(answer.retry_after_ms.into());
    match code {
        Code::DiskFull | Code::ShuttingDown => HintVerdict::Stop,
        _ => HintVerdict::Retry { after, busy: code == Code::Busy },
    }
}

/// The outcome of a hint that an owner has refused with this code, or `None` if the hint stays
/// pending. `NotOwner` is no outcome, because the two nodes' maps will agree soon.
pub(super) fn end_of_refused(code: Code) -> Option<Terminal> {
    match code {
        Code::ShardGone => Some(Terminal::Discarded(DiscardReason::ShardGone)),
        _ if code.class() == Class::Never => {
            Some(Terminal::Quarantined(QuarantineReason::Refused(code.number())))
        }
        _ => None,
    }
}

/// Saves the final outcomes of hints in their queue. Returns false if that failed.
pub(super) async fn finish(
    deliveries: &HintDeliveries,
    target: NodeId,
    ends: Vec<(Sequence, Terminal)>,
) -> bool {
    let refused = ends.iter().filter(|(_, end)| matches!(end, Terminal::Quarantined(_))).count();
    if refused > 0 {
        let target = deliveries.cx.name_of(target);
        tracing::warn!(
            %target,
            refused,
            help = "see 'quorate hints ls'",
            "quarantined hints that were permanently refused"
        );
    }
    match deliveries.handoff.complete_all(target, ends).await {
        // The age limit or an earlier delivery may have removed a hint already.
        Ok(()) | Err(HandoffError::NotPending { .. }) => true,
        Err(error) => {
            // The hints stay pending and are delivered again, which is idempotent.
            tracing::warn!(
                %target,
                %error,
                "cannot record that hints were delivered; they will be sent again"
            );
            false
        }
    }
}

/// Concatenates the records into one payload. A single record is not copied.
fn join(records: &[HintRecord]) -> Bytes {
    if let [only] = records {
        return only.bytes.clone();
    }
    let mut joined = BytesMut::with_capacity(records.iter().map(|r| r.bytes.len()).sum());
    for record in records {
        joined.extend_from_slice(&record.bytes);
    }
    joined.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(error: Option<Code>) -> Option<Terminal> {
        match verdict(Answer { error, sequence: Sequence(0), retry_after_ms: 0 }) {
            HintVerdict::Ended(end) => Some(end),
            HintVerdict::Retry { .. } | HintVerdict::Stop => None,
        }
    }

    #[test]
    fn a_hint_is_dropped_only_if_its_target_has_stored_it_or_its_shard_is_gone() {
        assert_eq!(end(None), Some(Terminal::Delivered));

        for code in Code::ALL.iter().copied().chain([Code::Unknown(999)]) {
            let quarantined = Terminal::Quarantined(QuarantineReason::Refused(code.number()));
            let expected = match (code, code.class()) {
                (Code::ShardGone, _) => Some(Terminal::Discarded(DiscardReason::ShardGone)),
                (_, Class::Never) => Some(quarantined),
                (_, Class::Retry | Class::RetryElsewhere | Class::RefreshMeta) => None,
            };
            assert_eq!(end(Some(code)), expected, "{code:?}");
        }
    }
}
