//! Hands this node's queued hints over to other nodes before it leaves the cluster.
//!
//! Invariant: a hint is removed here only once another node has confirmed that it has synced the
//! hint, or that the hint's shard is gone. Hints that no node accepts stay. The deliveries continue
//! meanwhile, and the outcome that is recorded first for a hint counts.

use std::{sync::Arc, time::Duration};

use quorate_protocol::{
    batch::EncodedBatch,
    code::Code,
    id::{NodeId, Sequence},
    message::{HandOn, HandedOn, Write},
};
use quorate_transport::connection::{Connection, RequestError};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{Deliveries, retarget, send::finish};
use crate::{
    context::{Context, peer_health::Condition},
    handoff::{DiscardReason, HintRecord, QuarantineReason, Terminal},
};

/// The most hints in flight.
const MAX_RECORDS_IN_FLIGHT: usize = 256;
/// The most bytes in flight.
const MAX_BYTES_IN_FLIGHT: usize = 4 << 20;
/// The pause while the deliveries have all hints in flight, or no node accepts any.
const PAUSE: Duration = Duration::from_millis(100);

impl Deliveries {
    /// Gives this node's hints to other nodes until none is left or the time is over.
    pub(crate) async fn hand_on(self: &Arc<Self>, request: HandOn) -> HandedOn {
        let deadline = Instant::now() + Duration::from_millis(request.deadline_ms.into());
        let mut moved = 0;
        loop {
            let mut some = 0;
            for target in self.handoff.targets() {
                some += hand_on(self, target, deadline).await;
            }
            moved += some;
            let pending = self.handoff.all_pending();
            if pending == 0 || Instant::now() >= deadline || self.cx.cancel.is_cancelled() {
                return HandedOn { moved, pending };
            }
            if some == 0 {
                sleep(PAUSE).await;
            }
        }
    }
}

/// Gives some hints for one target to other holders. Returns their number.
async fn hand_on(deliveries: &Arc<Deliveries>, target: NodeId, deadline: Instant) -> u64 {
    let records =
        match deliveries.handoff.peek(target, MAX_RECORDS_IN_FLIGHT, MAX_BYTES_IN_FLIGHT).await {
            Ok(records) => records,
            Err(error) => {
                tracing::warn!(%target, %error, "hints cannot be read");
                return 0;
            }
        };
    let all: Vec<Sequence> = records.iter().map(|record| record.sequence).collect();
    if all.is_empty() {
        return 0;
    }
    let mut moved = 0;
    if let Some(sorted) = retarget::sort(deliveries, target, records).await {
        let mut under_way = JoinSet::new();
        for record in sorted.left {
            let deliveries = Arc::clone(deliveries);
            under_way.spawn(async move { give(&deliveries.cx, target, record, deadline).await });
        }
        let ends: Vec<_> = under_way.join_all().await.into_iter().flatten().collect();
        let count = ends.len() as u64;
        if finish(deliveries, target, ends).await {
            moved = count;
        }
    }
    // The hints that have ended are not put back.
    deliveries.handoff.put_back(target, &all);
    moved
}

/// Gives one hint to the first holder that accepts it. Returns how the hint ends on this node.
async fn give(
    cx: &Context,
    target: NodeId,
    record: HintRecord,
    deadline: Instant,
) -> Option<(Sequence, Terminal)> {
    let batch = EncodedBatch::parse(record.bytes.clone()).ok()?;
    let part = batch.header().part;
    for holder in holders(cx, target, &record) {
        let left = deadline.saturating_duration_since(Instant::now());
        let request = Write {
            shard: record.shard,
            epoch: part.epoch,
            meta_index: cx.routing.index().max(part.meta_index),
            deadline_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            store: false,
            any: record.any_ack,
            hint_for: vec![target],
        };
        let answer = holder.request(&request, record.bytes.clone(), deadline);
        let answer = cx.unless_peer_is(Condition::Withdrawn, holder.node(), answer).await;
        let Some(answer) = answer else { continue };
        let written = match answer {
            Ok((written, _)) => written,
            // The hint breaks a rule that an earlier release did not check, so no owner will ever accept it.
            Err(RequestError::Failure(failure))
                if matches!(failure.code, Code::Corrupt | Code::TypeConflict) =>
            {
                let end = QuarantineReason::Refused(failure.code.number());
                return Some((record.sequence, Terminal::Quarantined(end)));
            }
            Err(_) => continue,
        };
        let end = match written.hints.first().map(|hint| hint.answer.error) {
            Some(None) => DiscardReason::Retargeted,
            Some(Some(Code::ShardGone)) => DiscardReason::ShardGone,
            // No owner will ever accept the hint, so it is kept for an operator.
            Some(Some(code @ Code::OutOfGroup)) => {
                let end = Terminal::Quarantined(QuarantineReason::Refused(code.number()));
                return Some((record.sequence, end));
            }
            _ => continue,
        };
        return Some((record.sequence, Terminal::Discarded(end)));
    }
    None
}

/// The connections to the nodes that may hold a hint. The owners of its shard come first, because they have its data.
/// Sick nodes come last.
fn holders(cx: &Context, target: NodeId, record: &HintRecord) -> Vec<Arc<Connection>> {
    let snapshot = cx.routing.current();
    let owners = snapshot.shard(record.shard).map(|place| place.owners.clone()).unwrap_or_default();
    let mut nodes: Vec<NodeId> = snapshot.map.active_nodes().map(|node| node.id).collect();
    nodes.retain(|node| *node != target && *node != cx.node);
    nodes.sort_by_cached_key(|node| (cx.is_sick(*node), !owners.contains(node), *node));
    nodes.into_iter().filter_map(|node| cx.pool.peer(node)?.connection()).collect()
}
