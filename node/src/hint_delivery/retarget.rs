//! Checks hints against the current map, and redirects or drops those whose target no longer needs
//! them.
//!
//! Invariant: this node uses only a map that is at least as new as the batch, so a node that is
//! behind never gives up a hint. If the target no longer owns the shard, the hint is removed here
//! only when every present owner has it durably. If this node is one of them and can never accept
//! the batch, it is enough to quarantine the hint.

use std::collections::BTreeSet;

use quorate_protocol::{
    batch::EncodedBatch,
    code::Code,
    id::{NodeId, ShardId},
};

use super::{
    HintDeliveries,
    send::{end_of_refused, finish},
    strays,
};
use crate::{
    handoff::{DiscardReason, HintRecord, QuarantineReason, Terminal},
    routing::RoutingSnapshot,
};

fn is_member(snapshot: &RoutingSnapshot, node: NodeId) -> bool {
    snapshot.map.active_nodes().any(|member| member.id == node)
}

/// The live shards that a member owns, and so can get hints for.
pub(super) fn owned(snapshot: &RoutingSnapshot, node: NodeId) -> BTreeSet<ShardId> {
    if !is_member(snapshot, node) {
        return BTreeSet::new();
    }
    let owned = snapshot.map.shards().filter(|place| place.shard.owners.contains(&node));
    owned.map(|place| place.shard.id).collect()
}

/// Where a hint goes.
#[derive(Debug)]
enum HintDestination {
    /// The hint is for the target, or this node cannot tell.
    Deliver,
    /// The hint's shard is gone.
    Gone,
    /// The hint is for the present owners of its shard.
    Retarget(EncodedBatch, Vec<NodeId>),
}

fn destination(snapshot: &RoutingSnapshot, target: NodeId, record: &HintRecord) -> HintDestination {
    let place = snapshot.shard(record.shard);
    if place.is_some_and(|place| place.owners.contains(&target)) && is_member(snapshot, target) {
        return HintDestination::Deliver;
    }
    match EncodedBatch::parse(record.bytes.clone()) {
        Ok(batch) if batch.header().part.meta_index <= snapshot.map.index => match place {
            Some(place) => HintDestination::Retarget(batch, place.owners.clone()),
            None => HintDestination::Gone,
        },
        // This node's map is behind, or the hint is invalid and the target will refuse it.
        _ => HintDestination::Deliver,
    }
}

/// The result of [`sort`].
pub(super) struct TriagedHints {
    /// The hints that are still for the target.
    pub(super) left: Vec<HintRecord>,
    /// The shards of the hints that were dropped or redirected.
    pub(super) ended: BTreeSet<ShardId>,
}

/// Drops or redirects the hints that `target` no longer needs, and returns the others. Returns
/// `None` if some could not be handled now.
pub(super) async fn sort(
    deliveries: &HintDeliveries,
    target: NodeId,
    records: Vec<HintRecord>,
) -> Option<TriagedHints> {
    let snapshot = deliveries.cx.routing.current();
    let gaps = deliveries.cx.meta.gaps();
    let is_lost = |shard: ShardId| gaps.iter().any(|gap| gap.shards().contains(&shard.0));

    let mut triaged =
        TriagedHints { left: Vec::with_capacity(records.len()), ended: BTreeSet::new() };
    let mut ends = Vec::new();
    let mut is_complete = true;
    for record in &records {
        let end = match destination(&snapshot, target, record) {
            HintDestination::Deliver => {
                triaged.left.push(record.clone());
                continue;
            }
            // The write was acknowledged by nodes whose metadata was lost, so this hint may be its
            // only copy.
            HintDestination::Gone if is_lost(record.shard) => {
                Terminal::Quarantined(QuarantineReason::Refused(Code::ShardGone.number()))
            }
            HintDestination::Gone => Terminal::Discarded(DiscardReason::ShardGone),
            HintDestination::Retarget(batch, owners) => {
                match retarget(deliveries, &owners, record, &batch).await {
                    Some(end) => end,
                    // The following hints may belong to a shard without this problem.
                    None => {
                        is_complete = false;
                        continue;
                    }
                }
            }
        };
        triaged.ended.insert(record.shard);
        ends.push((record.sequence, end));
    }

    strays::save(deliveries, &records, &mut ends).await;
    // The finished hints are recorded even if others failed.
    (finish(deliveries, target, ends).await && is_complete).then_some(triaged)
}

/// Makes a hint durable for every current owner of its shard. Returns the hint's outcome, or `None`
/// if that is not possible for some owner now. This node is handled first, because if it refuses
/// the hint permanently, the others would too.
async fn retarget(
    deliveries: &HintDeliveries,
    owners: &[NodeId],
    record: &HintRecord,
    batch: &EncodedBatch,
) -> Option<Terminal> {
    let shard = record.shard;
    let failed = |owner: NodeId, error: &dyn std::fmt::Display| {
        tracing::warn!(%shard, %owner, %error, "cannot pass a hint to the shard's new replica");
    };

    if owners.contains(&deliveries.cx.node)
        && let Err(refusal) = deliveries.replicas.take_hint(batch.clone()).await
    {
        let end = end_of_refused(refusal.code);
        // `Busy` is no fault: live writes go first, and the delivery retries later.
        if end.is_none() && refusal.code != Code::Busy {
            failed(deliveries.cx.node, &refusal.code);
        }
        return end;
    }

    // The hint moves between queues, which the answer to a truncation may be reading just now. The
    // note keeps its time visible.
    let note = deliveries.replicas.accepted.note(shard, batch.header().max_time);
    for owner in owners.iter().filter(|owner| **owner != deliveries.cx.node) {
        if let Err(error) = deliveries.handoff.append_moved(*owner, record).await {
            failed(*owner, &error);
            return None;
        }
    }
    note.end();
    Some(Terminal::Discarded(DiscardReason::Retargeted))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use quorate_protocol::{
        batch::{Batch, PartHeader, Selection, encode_part},
        id::{FieldId, MetaIndex, Sequence},
        map::{ClusterMap, Node, NodeState, Shard},
        point::Point,
    };

    use super::*;
    use crate::routing::RoutingTable;
    use crate::routing::testing::map_of_shards;

    const SHARD: ShardId = ShardId(4);
    const TARGET: NodeId = NodeId(3);

    /// A hint whose batch was resolved at this index.
    fn record(index: u64) -> HintRecord {
        let mut batch = Batch::new();
        batch.push(&Point::builder("m").field("f", 1.0).at(0).unwrap());
        let header =
            PartHeader { shard: SHARD, meta_index: MetaIndex(index), ..PartHeader::default() };
        let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
        let bytes = encode_part(&batch, &header, Selection::All, &id).unwrap();
        let sequence = Sequence(1);

        HintRecord { sequence, shard: SHARD, appended_at: 7, any_ack: false, bytes }
    }

    /// What a map at index 5 says that has the shard with these owners, or not at all.
    fn verdict(owners: Option<&[u64]>, state: NodeState, record: &HintRecord) -> String {
        let owners = owners.map(|owners| owners.iter().copied().map(NodeId).collect());
        let shard = owners.map(|owners| Shard { id: SHARD, epoch: Default::default(), owners });
        let shards = shard.into_iter().collect();

        let name = "n3".to_owned();
        let addr = String::new();
        let node = Node { id: TARGET, name, addr, zone: None, state, instance: 1 };
        let map = ClusterMap { index: MetaIndex(5), nodes: vec![node], ..map_of_shards(shards, 2) };

        let routing = RoutingTable::new(NodeId(1));
        routing.install(Arc::new(map));
        match destination(&routing.current(), TARGET, record) {
            HintDestination::Deliver => "deliver".to_owned(),
            HintDestination::Gone => "gone".to_owned(),
            HintDestination::Retarget(_, owners) => format!("{owners:?}"),
        }
    }

    #[test]
    fn a_hint_goes_to_who_owns_its_shard_now() {
        use NodeState::{Active, Removed};
        let known = record(5);
        assert_eq!(verdict(Some(&[2, 3]), Active, &known), "deliver");
        let owners = |owners: &[u64]| {
            format!("{:?}", owners.iter().copied().map(NodeId).collect::<Vec<_>>())
        };
        assert_eq!(verdict(Some(&[1, 2]), Active, &known), owners(&[1, 2]));
        assert_eq!(verdict(Some(&[2, 3]), Removed, &known), owners(&[2, 3]));
        assert_eq!(verdict(None, Active, &known), "gone");
    }

    #[test]
    fn a_node_that_is_behind_gives_no_hint_up() {
        let ahead = record(6);
        for owners in [None, Some(&[1, 2][..])] {
            assert_eq!(verdict(owners, NodeState::Active, &ahead), "deliver");
        }
        // What cannot be read is for the target to refuse.
        let broken = HintRecord { bytes: Bytes::from_static(b"?"), ..ahead };
        assert_eq!(verdict(None, NodeState::Active, &broken), "deliver");
    }
}
