//! Manages *grown* shard groups, which span several weeks because their policy has little data. The
//! Raft leader collects the shard sizes that decide how long new groups are. It also ends a grown
//! group early if the group no longer suits its policy or the cluster. [`super::large_groups`] ends
//! the groups that become large.
//!
//! Invariants: if the leader has a copy of a shard, it asks no other node for the shard's size. No
//! group is ended within its first seven days, so a policy never has more groups than it would have
//! with weekly groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    encoding,
    growth::{MARGIN, WEEK, allowed_end},
    id::{GroupId, NodeId, ShardId},
    map::{ClusterMap, Group, Policy},
    message::{ShardState, Shards},
    placement::group_bounds,
    restore::Unfinished,
};
use tokio::time::Instant;

use super::{held_groups::HeldGroupNotice, large_groups};
use crate::{
    context::{NodeContext, held_groups::EarlyEndCause, shard_weights::ShardWeights},
    meta::placed_owners,
    proposals::group_length::{self, weight},
    shard::ShardStore,
};

/// The leader asks the other nodes for their shard sizes only once in this many updates of its own
/// sizes. The request is costly, because a node measures the files of all its shards to answer it.
const REMOTE_ROUNDS: u64 = 12;
/// The timeout for asking another node for the sizes of its shards.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Collects the sizes of shards at regular intervals. The Raft leader uses them to decide how many
/// weeks a new shard group may span.
pub(crate) async fn collect_sizes(cx: Arc<NodeContext>, shards: ShardStore) {
    let mut timer = cx.ticks().every(cx.config.housekeeping());
    let mut remote = ShardWeights::new();
    let mut round = 0_u64;
    loop {
        tokio::select! {
            biased;
            () = timer.tick() => {}
            () = cx.shard_weights.collect_now.notified() => {}
        }

        let lead = group_length::lead(&cx);
        let mut shards_by_reporter = reporters(&cx);
        let own = shards_by_reporter.remove(&cx.node).map_or_else(ShardWeights::new, |own| {
            let sizes = shards.sizes().into_iter();
            weights(
                &cx,
                own,
                sizes.map(|size| (size.shard, size.bytes + size.fresh_bytes, size.series)),
            )
        });

        let publish = |remote: &ShardWeights| {
            cx.shard_weights.replace(remote.clone().into_iter().chain(own.clone()).collect())
        };
        if shards_by_reporter.is_empty() {
            remote = ShardWeights::new();
            round = 0;
        } else {
            if round.is_multiple_of(REMOTE_ROUNDS) || *cx.shard_weights.lead.borrow() != lead {
                // Publish this node's own sizes before asking the other nodes, so that a slow node
                // does not delay them.
                publish(&remote);
                let reports =
                    shards_by_reporter.into_iter().map(|(node, ids)| report(&cx, node, ids));
                remote = join_all(reports).await.into_iter().flatten().flatten().collect();
            }
            round += 1;
        }

        publish(&remote);
        cx.shard_weights.lead.send_replace(lead);
    }
}

/// Chooses the owner that reports the size of each shard, preferring this node, and returns the
/// shards by owner. It covers the policies whose groups may span several weeks. The result is empty
/// unless this node is the Raft leader.
fn reporters(cx: &NodeContext) -> BTreeMap<NodeId, Vec<ShardId>> {
    let map = cx.meta.map();
    let mut shards_by_reporter = BTreeMap::<NodeId, Vec<ShardId>>::new();
    if cx.meta.leads().is_none() {
        return shards_by_reporter;
    }
    let growing = map.policies().filter(|policy| map.growth(policy) == Some(true));
    for shard in growing.flat_map(|policy| &policy.groups).flat_map(|group| &group.shards) {
        let owners = map.trusted(shard).filter(|owner| cx.is_up(*owner));
        if let Some(owner) = owners.min_by_key(|owner| (*owner != cx.node, *owner)) {
            shards_by_reporter.entry(owner).or_default().push(shard.id);
        }
    }
    shards_by_reporter
}

/// Asks `node` for the sizes of its shards, and returns the weight of each of `shards`. A weight is
/// a size in bytes that also accounts for the number of series. Returns `None` if the node does not
/// answer.
async fn report(cx: &NodeContext, node: NodeId, shards: Vec<ShardId>) -> Option<ShardWeights> {
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let max_bytes = cx.config.transport.max_message as usize;
    let connection = cx.connection(node)?;
    let (_, states) =
        connection.exchange(&Shards {}, Bytes::new(), deadline, max_bytes).await.ok()?;
    let states: Vec<ShardState> = encoding::from_bytes(&states).ok()?;
    let sizes = states
        .into_iter()
        .map(|state| (state.shard, state.bytes + state.fresh_bytes, state.series));
    Some(weights(cx, shards, sizes))
}

/// Computes the weight of each of `shards`, which is its size in bytes, raised if the shard has
/// many series. `sizes` has the id, bytes and number of series of every shard that is stored on the
/// owner. An empty shard has no files, so it is missing from `sizes` and gets the weight 0.
fn weights(
    cx: &NodeContext,
    shards: Vec<ShardId>,
    sizes: impl Iterator<Item = (ShardId, u64, u64)>,
) -> ShardWeights {
    let mut weights: ShardWeights = shards.into_iter().map(|shard| (shard, 0)).collect();
    for (shard, bytes, series) in sizes {
        weights.entry(shard).and_modify(|known| *known = weight(&cx.config, bytes, series));
    }
    weights
}

/// Ends shard groups of several weeks early in two cases. Either the group is longer than its
/// policy now allows, or a new group would get better owners, for example because nodes were added.
pub(crate) async fn end_outdated(cx: Arc<NodeContext>, shards: ShardStore) {
    let mut timer = cx.ticks().every(cx.config.housekeeping());
    let mut logged = None;
    let mut notice = HeldGroupNotice::new(EarlyEndCause::Outdated);
    loop {
        timer.tick().await;
        let map = cx.meta.map();
        let early_ends = wanted_ends(&map, cx.clocks.now());
        notice.update(&cx, &shards, &early_ends).await;
        if cx.meta.leads().is_none() {
            continue;
        }

        for &(id, at) in &early_ends {
            let Some((_, group)) = map.group(id) else { continue };
            if !large_groups::may_end(group, cx.clocks.now()) {
                continue;
            }
            match large_groups::end(&cx, &shards, group, at).await {
                Ok(Some(end_ns)) => {
                    tracing::info!(
                        group = %id,
                        end_ns,
                        "truncated an extended shard group, because its policy or the cluster \
                         has changed"
                    );
                    metrics::counter!("quorate_groups_ended_early_total").increment(1);
                }
                Ok(None) => {}
                Err(failure) => {
                    if logged.replace(id) != Some(id) {
                        tracing::warn!(
                            group = %id,
                            detail = failure.detail,
                            "cannot yet truncate an extended shard group that no longer suits its \
                             policy or the cluster"
                        );
                    }
                    // Do not try the remaining groups now. A member that does not respond would
                    // block ending them too.
                    break;
                }
            }
        }
    }
}

/// Returns the groups that should end early, each with the new end to propose.
fn wanted_ends(map: &ClusterMap, now_ns: u64) -> Vec<(GroupId, i64)> {
    let now = i64::try_from(now_ns).unwrap_or(i64::MAX);
    let mut ends = Vec::new();
    // Skip databases that are being restored, because their groups must keep the time ranges that
    // they have in the backup.
    let databases = map.databases.iter().filter(|database| Unfinished::of(database).is_none());
    for policy in databases.flat_map(|database| &database.policies) {
        let grows = map.growth(policy) == Some(true);
        let open = policy.groups.iter().rev().take_while(|group| group.end > now);
        for group in open.filter(|group| is_grown(policy, group)) {
            let mut at = allowed_end(policy, grows, group, now);
            // If the group's owners are outdated, end it at the next boundary between weeks. An
            // ordinary weekly group would have kept its owners until then too.
            let next_week = group_bounds(now.saturating_add(MARGIN), WEEK).1.max(first_end(group));
            if next_week < at && has_outdated_owners(map, policy, group) {
                at = next_week;
            }
            if at < group.end {
                ends.push((group.id, at));
            }
        }
    }
    ends
}

/// Whether a group is longer than a week, and longer than its policy's group duration. This checks
/// the length itself and not the map's record of which policies let their groups grow, because old
/// backups lack that record.
fn is_grown(policy: &Policy, group: &Group) -> bool {
    group.end.abs_diff(group.start) > policy.group_duration.max(WEEK)
}

/// The earliest time at which a group of several weeks may be ended, which is one week after its
/// start.
const fn first_end(group: &Group) -> i64 {
    group.start.saturating_add_unsigned(WEEK)
}

/// For each shard in a group of several weeks, returns the earliest time at which that group may be
/// ended.
pub(super) fn first_ends(map: &ClusterMap) -> BTreeMap<ShardId, i64> {
    let mut ends = BTreeMap::new();
    for policy in map.policies() {
        for group in policy.groups.iter().filter(|group| is_grown(policy, group)) {
            ends.extend(group.shards.iter().map(|shard| (shard.id, first_end(group))));
        }
    }
    ends
}

/// Whether a group that is created now would get better owners than `group`, wherever its placement
/// begins. Better means that its number of replicas differs, or that it uses more nodes or more
/// zones.
fn has_outdated_owners(map: &ClusterMap, policy: &Policy, group: &Group) -> bool {
    let shape = |shards: &[Vec<NodeId>]| {
        // A node without a zone is a failure domain of its own.
        let zone = |id: &NodeId| map.node(*id).and_then(|node| node.zone.as_deref()).ok_or(*id);
        let zones = |owners: &Vec<NodeId>| owners.iter().map(zone).collect::<BTreeSet<_>>().len();
        let nodes = shards.iter().flatten().collect::<BTreeSet<_>>().len();
        (shards.iter().map(Vec::len).min(), nodes, shards.iter().map(zones).min())
    };
    let own: Vec<_> = group.shards.iter().map(|shard| shard.owners.clone()).collect();
    let (copies, nodes, zones) = shape(&own);
    // Try each node as the starting point of the placement, because with zones of unequal sizes the
    // result depends on it.
    (0..map.active_nodes().count() as u64).all(|offset| {
        let (new_copies, new_nodes, new_zones) =
            shape(&placed_owners(map, policy.replication, offset));
        new_copies.is_some() && (new_copies != copies || new_nodes > nodes || new_zones > zones)
    })
}
