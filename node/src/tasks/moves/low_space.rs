//! Keeps new data away from this node while its disk is nearly full.
//!
//! The node records in the map that it is nearly full, so that new groups avoid it. It then ends
//! the groups that still grow on its disk, if their successors will have better owners. Existing
//! data moves only by a rebalance.
//!
//! Invariants: a node with enough free space sends nothing. A node is recorded as nearly full only
//! if that changes a placement. No group is ended whose owners are already the best ones.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_protocol::{
    change::Change,
    id::{GroupId, NodeId, ShardId},
    map::{ClusterMap, ShardPlace},
    message::{Failure, Load},
    restore::Unfinished,
};
use tokio::time::Instant;

use super::{ANSWER_TIMEOUT, MoveCoordinator};
use crate::{
    repair::rebuild::propose,
    tasks::{large_groups, space_trend::SpaceTrend},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs for as long as the node does.
pub(crate) async fn run(shared: Arc<MoveCoordinator>, trend: Arc<SpaceTrend>) {
    loop {
        shared.cx.ticks().next(POLL_INTERVAL).await;
        let Some(free) = shared.replicas.data.free_bytes() else { continue };
        trend.note(Instant::now(), free);
        if let Err(failure) = update_room(&shared, free).await {
            tracing::debug!(
                why = failure.detail,
                "cannot yet exclude this node from new shard groups"
            );
        }
    }
}

/// Records in the map that this node is nearly full, or has room again. While it stays full, ends
/// the groups that grow on it.
async fn update_room(shared: &MoveCoordinator, free: u64) -> Result<(), Failure> {
    let map = shared.cx.meta.map();
    let node = shared.cx.node;
    let low = shared.cx.config.low_space_bytes;
    // The margin keeps a compaction from switching the state back and forth.
    let enough = low.saturating_add(low / 4);
    if !map.is_nearly_full(node) {
        if free < low && would_be_avoided(shared, &map).await {
            propose(&shared.cx, Change::SetRoom { node, has_room: false }).await?;
            tracing::warn!(free, "this node's disk is nearly full, so new shard groups avoid it");
        }
    } else if free >= enough {
        propose(&shared.cx, Change::SetRoom { node, has_room: true }).await?;
        tracing::info!(free, "this node has free space again, and gets new shard groups");
    } else {
        end_growing_groups(shared, &map).await?;
    }
    Ok(())
}

/// Whether some policy has a choice of owners, and another member has room.
async fn would_be_avoided(shared: &MoveCoordinator, map: &ClusterMap) -> bool {
    let members = map.active_nodes().count();
    let has_choice = map.policies().any(|policy| (policy.replication as usize) < members);
    let has_room = |load: &Load| load.free_bytes.is_none_or(|free| free >= load.reserved_bytes);
    has_choice && shared.loads(map, Instant::now() + ANSWER_TIMEOUT).await.values().any(has_room)
}

/// Tries to end each group of `wanted_ends`, and returns the first failure.
async fn end_growing_groups(shared: &MoveCoordinator, map: &ClusterMap) -> Result<(), Failure> {
    let sizes = shared.replicas.shards.sizes().into_iter();
    let written = sizes.filter(|size| size.fresh_bytes > 0).map(|size| size.shard).collect();
    let now_ns = shared.cx.clocks.now();
    let margin_ns = shared.cx.config.truncate_patience_ns();
    let mut result = Ok(());
    for (group, at) in wanted_ends(map, shared.cx.node, &written, now_ns, margin_ns) {
        let Some((_, group)) = map.group(group) else { continue };
        // A group that waits for a silent owner must not hold up the others.
        let ended = large_groups::end(&shared.cx, &shared.replicas.shards, group, at).await;
        if let Ok(Some(end_ns)) = ended {
            tracing::info!(
                group = %group.id,
                end_ns,
                "disk nearly full: truncated a shard group"
            );
            metrics::counter!("quorate_groups_ended_early_total").increment(1);
        }
        result = result.and(ended.map(drop));
    }
    result
}

/// The groups that grow on a nearly full node although other nodes could take its place, each with
/// the end to ask for.
fn wanted_ends(
    map: &ClusterMap,
    node: NodeId,
    written: &BTreeSet<ShardId>,
    now_ns: u64,
    margin_ns: u64,
) -> Vec<(GroupId, i64)> {
    let [now, margin] = [now_ns, margin_ns].map(|ns| i64::try_from(ns).unwrap_or(i64::MAX));
    let with_room: Vec<NodeId> = map.nodes_with_room().map(|node| node.id).collect();
    let wanted = |ShardPlace { policy, group, shard, .. }: ShardPlace<'_>| {
        let grows = group.end > now || written.contains(&shard.id);
        // A new shard would leave this node out, or would at least have more owners with room.
        let best = with_room.len().min(policy.replication as usize);
        let gains = shard.owners.iter().filter(|owner| with_room.contains(owner)).count() < best;
        // A current group ends after a margin, so that live writers do not reach the end before it
        // is decided. Any other group ends after its last point.
        let is_present = (group.start..group.end).contains(&now);
        let at = if is_present { now.saturating_add(margin) } else { group.start };
        let is_due = grows && gains && at < group.end && large_groups::may_end(group, now_ns);
        is_due.then_some((group.id, at))
    };
    let own = map.shards().filter(|place| place.shard.owners.contains(&node));
    // The groups of a restore must keep the bounds of the backup.
    let own = own.filter(|place| Unfinished::of(place.database).is_none());
    let mut ends: Vec<(GroupId, i64)> = own.filter_map(wanted).collect();
    ends.dedup();
    ends
}
