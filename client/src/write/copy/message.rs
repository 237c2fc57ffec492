//! Sends the requests that deliver a part to a node. A write request can carry the node's own copy,
//! hints for other owners, or both. A separate request leaves a repair mark.
//!
//! Invariant: if a hint may be on a node's disk, even though its answer was lost, the part's
//! `HintGate` records that before any task learns the hint's result. The gate then keeps the write
//! from being reported as definitely failed.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{MetaIndex, NodeId},
    message::{HintAnswer, Mark, OrderedWrite, OrderedWritten, Write, Written},
};
use tokio::time::Instant;

use super::{FullNode, HintPlacement, PiggybackedHint};
use crate::{
    core::ClientCore,
    error::{Advice, Explanation},
    history::Step,
    write::part::{OutgoingPart, WriteRequirements},
};
use quorate_transport::{
    connection::{NotSent, RequestError},
    pool::PeerHandle,
};

/// Timeout for one node to store a repair mark.
const MARK_TIMEOUT: Duration = Duration::from_secs(5);
const MARKS_METRIC: &str = "quorate_client_marks_total";
const HINTS_METRIC: &str = "quorate_client_hints_total";

/// The detail of a refusal by `place`, which is a node or a shard.
pub(crate) fn refusal_detail(place: &str, code: Option<Code>) -> Explanation {
    let advice = match code {
        Some(Code::SeriesLimit) => Some(Advice::ReduceSeries),
        Some(Code::ClockSkew) => Some(Advice::SetClock),
        _ => None,
    };
    Explanation::new(place).advise(advice)
}

/// Asks `holders` in turn to store a repair mark for `owner`, and returns the first node that does.
pub(crate) async fn mark(
    core: &ClientCore,
    part: &OutgoingPart,
    owner: NodeId,
    holders: &[NodeId],
) -> Option<NodeId> {
    part.recorder.of(owner, || Step::MarkAsked);
    let request = Mark { shard: part.shard, owner, from: part.from, to: part.to };
    for holder in holders {
        let Some(connection) = core.connection(*holder) else { continue };
        let deadline = Instant::now() + MARK_TIMEOUT;
        let reply = connection.request(&request, bytes::Bytes::new(), deadline).await;
        if reply.is_ok_and(|(marked, _)| marked.answer.error.is_none()) {
            metrics::counter!(MARKS_METRIC, "outcome" => "kept").increment(1);
            return Some(*holder);
        }
    }
    metrics::counter!(MARKS_METRIC, "outcome" => "refused").increment(1);
    None
}

/// Sends hints without a copy, to a node that is not an owner.
pub(crate) async fn send_hints_only(
    core: Arc<ClientCore>,
    part: Arc<OutgoingPart>,
    requirements: WriteRequirements,
    node: NodeId,
    mut piggybacked: Vec<PiggybackedHint>,
) {
    let _ = write(&core, &part, requirements, node, false, &mut piggybacked).await;
}

/// Why a write message failed.
pub(super) struct WriteMessageRefusal {
    pub(super) code: Code,
    pub(super) retry_after: Duration,
    pub(super) sent: bool,
    /// The index of the node's map, or 0 if the refusal did not depend on the map.
    pub(super) index: MetaIndex,
    pub(super) detail: Explanation,
}

impl WriteMessageRefusal {
    pub(super) fn internal(node: &str) -> Self {
        let detail = format!("node {node} answered without saying whether it has stored the write");
        let code = Code::Internal;
        let index = MetaIndex(0);
        Self { code, retry_after: Duration::ZERO, sent: true, index, detail: detail.into() }
    }

    fn from_request(node: &str, error: RequestError) -> Self {
        let detail = Explanation::from_node(&error.describe(node));
        let (code, retry_after_ms) = match &error {
            RequestError::Failure(failure) => (failure.code, failure.retry_after_ms),
            // Any loss of the connection means that the node is down. A disk error would arrive as
            // an answer.
            RequestError::NotSent(NotSent::Disconnected(_)) | RequestError::Lost(_) => {
                (Code::Unavailable, 0)
            }
            other => (other.code(), 0),
        };
        let sent = error.may_have_effect();
        let retry_after = Duration::from_millis(retry_after_ms.into());
        Self { code, retry_after, sent, index: MetaIndex(0), detail }
    }
}

/// Sends one write request to `node`, with the hints in `piggybacked` and, if `store` is set, the
/// node's own copy. If the node's answer for a hint is final, the hint is removed from
/// `piggybacked` and its result is reported.
pub(super) async fn write(
    core: &ClientCore,
    part: &OutgoingPart,
    requirements: WriteRequirements,
    node: NodeId,
    store: bool,
    piggybacked: &mut Vec<PiggybackedHint>,
) -> Result<Written, WriteMessageRefusal> {
    let peer = core.pool.peer(node);
    let Some(connection) = peer.as_ref().and_then(PeerHandle::connection) else {
        let detail = format!("node {} is down", core.name_of(node)).into();
        let code = Code::Unavailable;
        for piggybacked in piggybacked.iter() {
            hint_refused(part, piggybacked.target, node, code);
        }
        return Err(WriteMessageRefusal {
            code,
            retry_after: Duration::ZERO,
            sent: false,
            index: MetaIndex(0),
            detail,
        });
    };

    if store {
        part.recorder.of(node, || Step::Sent { hints: piggybacked.len() });
    }
    for PiggybackedHint { target, why, .. } in piggybacked.iter() {
        part.recorder.of(*target, || Step::HintAsked { holder: node, why: *why, with_copy: store });
    }

    let left = requirements.deadline.saturating_duration_since(Instant::now());
    let request = Write {
        shard: part.shard,
        epoch: part.epoch,
        meta_index: part.meta_index,
        deadline_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
        store,
        any: requirements.level == Level::Any && !part.is_stored.load(Ordering::Relaxed),
        hint_for: piggybacked.iter().map(|piggybacked| piggybacked.target).collect(),
    };

    core.note_request();
    let bytes = part.bytes.clone();
    let deadline = requirements.deadline;
    let request = OrderedWrite { write: request, is_ahead: part.is_ahead };
    let reply = connection.request(&request, bytes, deadline).await;

    let (OrderedWritten { written, ahead }, covered) = reply.map_err(|error| {
        if let (RequestError::Protocol(_), Some(peer)) = (&error, &peer) {
            // An unreadable answer means that this connection can no longer be trusted.
            peer.evict(&connection);
        }
        let refusal = WriteMessageRefusal::from_request(&core.name_of(node), error);
        for piggybacked in piggybacked.iter() {
            hint_refused(part, piggybacked.target, node, refusal.code);
            if refusal.sent {
                piggybacked.under_way.placed();
            }
        }
        refusal
    })?;

    let highest = written.highest_version.max(ahead);
    core.versions.observe_reported(highest, &connection, deadline).await;
    core.observe(written.highest_version, written.meta_index);
    part.reported.add(ahead);
    part.note_rows(node, &written, &covered);
    let has_stored = written.copy.is_some_and(|copy| copy.error.is_none());
    part.is_stored.fetch_or(has_stored, Ordering::Relaxed);

    for HintAnswer { target, answer } in &written.hints {
        let Some(at) = piggybacked.iter().position(|piggybacked| piggybacked.target == *target)
        else {
            continue;
        };
        match answer.error {
            Some(code) => hint_refused(part, *target, node, code),
            None => metrics::counter!(HINTS_METRIC, "outcome" => "kept").increment(1),
        }
        match answer.error {
            None => {
                let PiggybackedHint { done, under_way, .. } = piggybacked.swap_remove(at);
                // Record that the hint is on disk before sending its result. The same node may have
                // refused its own copy. If the part's task saw only that refusal, it could wrongly
                // report that nothing was stored.
                under_way.placed();
                let _ = done.send(HintPlacement::Kept { holder: node, sequence: answer.sequence });
            }
            Some(
                code @ (Code::ShardGone
                | Code::SeriesLimit
                | Code::OutOfGroup
                | Code::GroupClosing
                | Code::ClockSkew),
            ) => {
                let refused = HintPlacement::Refused { code, index: written.meta_index };
                let _ = piggybacked.swap_remove(at).done.send(refused);
            }
            // The node has no space for the hint. Report that only if the node has stored its own
            // copy, or was not asked to. If its copy has failed too, the hint is sent again with
            // the next attempt.
            Some(Code::QueueFull | Code::DiskFull | Code::TooLarge) if has_stored || !store => {
                let _ = piggybacked
                    .swap_remove(at)
                    .done
                    .send(HintPlacement::NoSpace(FullNode { node, has_stored }));
            }
            // After a failed sync the hint may still be on disk.
            Some(Code::Io | Code::Internal | Code::Unknown(_)) => {
                piggybacked[at].under_way.placed()
            }
            Some(_) => {}
        }
    }

    Ok(written)
}

fn hint_refused(part: &OutgoingPart, target: NodeId, holder: NodeId, code: Code) {
    metrics::counter!(HINTS_METRIC, "outcome" => "refused").increment(1);
    part.recorder.of(target, || Step::HintRefused { holder, code });
}
