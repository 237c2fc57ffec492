//! Hands this node's queued hints over to other nodes before it leaves the cluster.
//!
//! A hint goes to another holder. If the holders have no space, its points go to another owner of
//! the shard instead, together with a repair mark for the target.
//!
//! Invariant: a hint is removed here only once another node has confirmed that it has synced the
//! hint, or its points and the mark, or that the hint's shard is gone. Hints that no node accepts
//! stay. The deliveries continue meanwhile, and the outcome that is recorded first for a hint
//! counts.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::EncodedBatch,
    code::Code,
    id::{NodeId, Sequence},
    message::{Answer, Deliver, HandOn, HandedOn, HintItem, Mark, Request, Write},
};
use quorate_transport::connection::{Connection, RequestError};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{HintDeliveries, retarget, send::finish};
use crate::{
    context::{NodeContext, peer_health::PeerCondition},
    handoff::{DiscardReason, HintRecord, QuarantineReason, Terminal},
};

/// The most hints in flight.
const MAX_RECORDS_IN_FLIGHT: usize = 256;
/// The most bytes in flight.
const MAX_BYTES_IN_FLIGHT: usize = 4 << 20;
/// The pause while the deliveries have all hints in flight, or no node accepts any.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A pass may move hints to the queues of new owners, so a second one follows.
const MAX_PASSES: usize = 2;

impl HintDeliveries {
    /// Hands the hints that this node has now to other nodes, until none of them is left or the
    /// deadline has passed. Later hints are ignored, because under a steady load the queues would
    /// never be empty.
    pub(crate) async fn hand_on(self: &Arc<Self>, request: HandOn) -> HandedOn {
        let handover = Arc::new(HintHandover {
            deliveries: Arc::clone(self),
            deadline: Instant::now() + Duration::from_millis(request.deadline_ms.into()),
            full_queues: Mutex::default(),
        });

        let mut moved = 0;
        let mut passes_left = MAX_PASSES;
        while passes_left > 0 {
            let requeues = self.handoff.requeues();
            let pass = handover.pass().await;
            moved += pass.moved;
            if pass.pending > 0 {
                return HandedOn { moved, pending: pass.pending };
            }

            // A hint that was requeued meanwhile has escaped the pass.
            if self.handoff.requeues() == requeues {
                passes_left -= 1;
            }
        }
        HandedOn { moved, pending: 0 }
    }
}

/// The state of one `HandOn` request.
struct HintHandover {
    deliveries: Arc<HintDeliveries>,
    deadline: Instant,
    /// The queues on other nodes that were full, by holder and target. No more hints are offered to
    /// them.
    full_queues: Mutex<BTreeSet<(NodeId, NodeId)>>,
}

/// A holder's answer to a hint.
enum OfferOutcome {
    /// The hint can be removed from this node, with this outcome.
    Ended(Terminal),
    NoSpace,
    NotTaken,
}

impl HintHandover {
    fn cx(&self) -> &NodeContext {
        &self.deliveries.cx
    }

    fn time_left_ms(&self) -> u32 {
        let left = self.deadline.saturating_duration_since(Instant::now());
        u32::try_from(left.as_millis()).unwrap_or(u32::MAX)
    }

    /// Hands on the hints that are pending at the start.
    async fn pass(self: &Arc<Self>) -> HandedOn {
        let handoff = &self.deliveries.handoff;
        let backlog = handoff.next_sequences();
        let mut moved = 0;
        loop {
            let mut progress = 0;
            for (target, _) in &backlog {
                progress += self.step(*target).await;
            }
            moved += progress;

            let left = backlog.iter().map(|(target, end)| handoff.pending_before(*target, *end));
            let pending = left.sum();
            if pending == 0 || Instant::now() >= self.deadline || self.cx().cancel.is_cancelled() {
                return HandedOn { moved, pending };
            }

            if progress == 0 {
                // An operator may free some space meanwhile.
                self.full_queues.locked().clear();
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Gives some hints for one target to other nodes. Returns their number.
    async fn step(self: &Arc<Self>, target: NodeId) -> u64 {
        let deliveries = &self.deliveries;
        let next = deliveries.handoff.peek(target, MAX_RECORDS_IN_FLIGHT, MAX_BYTES_IN_FLIGHT);
        let records = match next.await {
            Ok(records) => records,
            Err(error) => {
                tracing::warn!(%target, %error, "cannot read the queued hints");
                return 0;
            }
        };
        let all: Vec<Sequence> = records.iter().map(|record| record.sequence).collect();
        if all.is_empty() {
            return 0;
        }

        let mut moved = 0;
        if let Some(triaged) = retarget::sort(deliveries, target, records).await {
            let mut under_way = JoinSet::new();
            for record in triaged.left {
                let handover = Arc::clone(self);
                under_way.spawn(async move {
                    let end = handover.hand_over_hint(target, &record).await?;
                    Some((record.sequence, end))
                });
            }
            let ends: Vec<_> = under_way.join_all().await.into_iter().flatten().collect();
            let count = ends.len() as u64;
            if finish(deliveries, target, ends).await {
                moved = count;
            }
        }

        // The queue ignores the hints that were finished above.
        deliveries.handoff.put_back(target, &all);
        moved
    }

    /// Hands one hint to the first holder that accepts it, or else to an owner. Returns the hint's
    /// outcome on this node.
    async fn hand_over_hint(&self, target: NodeId, record: &HintRecord) -> Option<Terminal> {
        let batch = EncodedBatch::parse(record.bytes.clone()).ok()?;
        let holders = holders(self.cx(), target, record);

        let mut lacks_space = false;
        for holder in &holders {
            match self.offer(holder, target, record, &batch).await {
                OfferOutcome::Ended(end) => return Some(end),
                OfferOutcome::NoSpace => lacks_space = true,
                OfferOutcome::NotTaken => {}
            }
        }
        if !lacks_space {
            return None;
        }

        // A repair mark alone is not enough, because this node may have the only copy of the
        // points.
        let snapshot = self.cx().routing.current();
        let owners = &snapshot.shard(record.shard)?.owners;
        for owner in holders.iter().filter(|holder| owners.contains(&holder.node())) {
            if self.store_and_mark(owner, target, &batch).await {
                return Some(Terminal::Discarded(DiscardReason::Retargeted));
            }
        }
        None
    }

    /// Asks a node to keep a hint.
    async fn offer(
        &self,
        holder: &Connection,
        target: NodeId,
        record: &HintRecord,
        batch: &EncodedBatch,
    ) -> OfferOutcome {
        // A hint that is the only copy of its points may be accepted by a queue that is full for
        // other hints.
        let queue = (holder.node(), target);
        if !record.any_ack && self.full_queues.locked().contains(&queue) {
            return OfferOutcome::NoSpace;
        }

        let part = batch.header().part;
        let request = Write {
            shard: record.shard,
            epoch: part.epoch,
            meta_index: self.cx().routing.index().max(part.meta_index),
            deadline_ms: self.time_left_ms(),
            store: false,
            any: record.any_ack,
            hint_for: vec![target],
        };
        let written = match self.ask(holder, &request, record.bytes.clone()).await {
            Some(Ok(written)) => written,
            Some(Err(RequestError::Failure(failure))) => return outcome_of_failure(failure.code),
            Some(Err(_)) | None => return OfferOutcome::NotTaken,
        };

        let Some(hint) = written.hints.first() else { return OfferOutcome::NotTaken };
        if matches!(hint.answer.error, Some(Code::QueueFull | Code::DiskFull)) {
            self.full_queues.locked().insert(queue);
        }
        outcome_of_answer(hint.answer.error)
    }

    /// Asks an owner to store the points of a hint, and then to set a repair mark for the target.
    /// Returns whether it did both.
    async fn store_and_mark(
        &self,
        owner: &Connection,
        target: NodeId,
        batch: &EncodedBatch,
    ) -> bool {
        let header = batch.header();
        let shard = header.part.shard;
        let deliver = Deliver {
            meta_index: self.cx().routing.index(),
            deadline_ms: self.time_left_ms(),
            // The cast is safe, because a record is smaller than a frame.
            items: vec![HintItem { shard, length: batch.bytes().len() as u32 }],
        };
        let delivered = self.ask(owner, &deliver, batch.bytes().clone()).await;
        if !is_confirmed(delivered, |delivered| delivered.answers.first().copied()) {
            return false;
        }

        let mark = Mark { shard, owner: target, from: header.min_time, to: header.max_time };
        let marked = self.ask(owner, &mark, Bytes::new()).await;
        is_confirmed(marked, |marked| Some(marked.answer))
    }

    /// Sends a request. Returns `None` if the node withdraws before it answers.
    async fn ask<R: Request>(
        &self,
        node: &Connection,
        request: &R,
        payload: Bytes,
    ) -> Option<Result<R::Reply, RequestError>> {
        let answer = node.request(request, payload, self.deadline);
        let answer =
            self.cx().unless_peer_is(PeerCondition::Withdrawn, node.node(), answer).await?;
        Some(answer.map(|(reply, _)| reply))
    }
}

/// Whether a node has replied, and its reply has an answer without an error.
fn is_confirmed<R>(
    reply: Option<Result<R, RequestError>>,
    answer_of: impl FnOnce(R) -> Option<Answer>,
) -> bool {
    let answer = reply.and_then(Result::ok).and_then(answer_of);
    answer.is_some_and(|answer| answer.error.is_none())
}

/// The outcome of an offer whose whole request has failed.
const fn outcome_of_failure(code: Code) -> OfferOutcome {
    match code {
        // The hint breaks a rule that an earlier release did not check, so no owner will ever
        // accept it.
        Code::Corrupt | Code::TypeConflict => OfferOutcome::Ended(quarantined(code)),
        _ => OfferOutcome::NotTaken,
    }
}

/// The outcome of an offer that the holder has answered.
const fn outcome_of_answer(error: Option<Code>) -> OfferOutcome {
    match error {
        None => OfferOutcome::Ended(Terminal::Discarded(DiscardReason::Retargeted)),
        Some(Code::ShardGone) => OfferOutcome::Ended(Terminal::Discarded(DiscardReason::ShardGone)),
        // No owner will ever accept the hint, so it is kept for an operator.
        Some(code @ Code::OutOfGroup) => OfferOutcome::Ended(quarantined(code)),
        Some(Code::QueueFull | Code::DiskFull | Code::TooLarge) => OfferOutcome::NoSpace,
        Some(_) => OfferOutcome::NotTaken,
    }
}

const fn quarantined(code: Code) -> Terminal {
    Terminal::Quarantined(QuarantineReason::Refused(code.number()))
}

/// The connections to the nodes that may hold a hint. The owners of its shard come first, because
/// they have its data. Sick nodes come last.
fn holders(cx: &NodeContext, target: NodeId, record: &HintRecord) -> Vec<Arc<Connection>> {
    let snapshot = cx.routing.current();
    let owners = snapshot.shard(record.shard).map(|place| place.owners.clone()).unwrap_or_default();
    let mut nodes: Vec<NodeId> = snapshot.map.active_nodes().map(|node| node.id).collect();
    nodes.retain(|node| *node != target && *node != cx.node);
    nodes.sort_by_cached_key(|node| (cx.is_sick(*node), !owners.contains(node), *node));
    nodes.into_iter().filter_map(|node| cx.pool.peer(node)?.connection()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_dropped(outcome: OfferOutcome) -> bool {
        match outcome {
            OfferOutcome::Ended(end) => !matches!(end, Terminal::Quarantined(_)),
            OfferOutcome::NoSpace | OfferOutcome::NotTaken => false,
        }
    }

    #[test]
    fn a_leaving_node_drops_a_hint_only_if_a_holder_has_it_or_its_shard_is_gone() {
        assert!(is_dropped(outcome_of_answer(None)));

        for code in Code::ALL.iter().copied().chain([Code::Unknown(999)]) {
            let is_gone = code == Code::ShardGone;
            assert_eq!(is_dropped(outcome_of_answer(Some(code))), is_gone, "{code:?}");
            assert!(!is_dropped(outcome_of_failure(code)), "{code:?}");
        }
    }

    #[test]
    fn only_an_answer_without_an_error_confirms_that_an_owner_has_stored_something() {
        let answer = |error| Some(Answer { error, sequence: Sequence(1), retry_after_ms: 0 });
        let confirms = |reply| is_confirmed(reply, |answer| answer);
        assert!(confirms(Some(Ok(answer(None)))));

        assert!(!confirms(Some(Ok(answer(Some(Code::DiskFull))))));
        assert!(!confirms(Some(Ok(None))), "the reply has no answer");
        assert!(!confirms(Some(Err(RequestError::Deadline))));
        assert!(!confirms(None), "the node has withdrawn");
    }
}
