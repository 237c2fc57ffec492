//! Finds the shards that a query must read, and the owners that can answer for them.
//!
//! Invariant: all shards of a query come from one map, and share one memory budget.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{Epoch, MetaIndex, NodeId, PolicyId, ShardId},
    map::{ClusterMap, DeleteReason, Group, Node, Policy, Tombstone},
};

use super::{owners::budget::PageBudget, query::Query, run::ReadContext};
use crate::{
    core::{ClientCore, HealthRank, ReadOrder},
    error::Error,
    lookup,
};

/// A shard that may hold rows of a query, with everything that is needed to read it.
#[derive(Clone)]
pub(super) struct ShardReadPlan {
    pub(super) core: Arc<ClientCore>,
    pub(super) budget: PageBudget,
    /// The read that this shard belongs to, once the read has started.
    pub(super) read_context: ReadContext,
    pub(super) id: ShardId,
    /// The shard's policy, if the read may go on without the shard once its group is deleted.
    pub(super) policy: Option<PolicyId>,
    /// The index of the map that names these owners.
    pub(super) index: MetaIndex,
    pub(super) owners: Vec<NodeId>,
    /// Decides which of the owners are asked first.
    pub(super) order: ReadOrder,
    /// Whether the query names the only node that may answer.
    pub(super) is_pinned: bool,
    pub(super) level: Level,
    /// The epoch in which every answering node must be an owner; `None` accepts any epoch.
    pub(super) epoch: Option<Epoch>,
    /// The start of the time range of the shard's group, in ns.
    pub(super) group_start: i64,
    /// Whether the time range of the shard's group lies in the past.
    pub(super) has_ended: bool,
    /// A lower bound for the query's series keys in this shard. It is empty if nothing is known.
    pub(super) floor: Bytes,
    /// The key after which the shard is read; `None` reads it from its beginning.
    pub(super) after: Option<Bytes>,
    /// Whether as many owners as the level requires have reported the same digest of the shard.
    /// `owners` then lists only those, and reading one of them is enough.
    pub(super) has_equal_copies: bool,
}

impl ShardReadPlan {
    /// The number of owners that must answer for this shard.
    pub(super) fn required(&self) -> usize {
        if self.has_equal_copies { 1 } else { self.level.required(self.owners.len()) }
    }

    /// Whether the shard's group has expired or was deleted since the read was planned, while its
    /// policy still exists.
    pub(super) fn has_lost_its_group(&self) -> bool {
        let map = self.core.topology.map();
        let Some(policy) = map.policies().find(|policy| Some(policy.id) == self.policy) else {
            return false;
        };

        // A map keeps only the latest tombstones. Groups expire in the order of their times, so the
        // tombstone of a later group stands for this one too.
        let covers = |tombstone: &Tombstone| {
            tombstone.shards.contains(&self.id)
                || (tombstone.reason == DeleteReason::Expired && tombstone.end > self.group_start)
        };
        policy.deleted.iter().any(covers) && map.shard(self.id).is_none()
    }

    /// The owners that would have to answer if `node` did not.
    pub(super) fn without(&self, node: NodeId) -> OtherOwners {
        let nodes = self.owners.iter().copied().filter(|owner| *owner != node).collect();
        OtherOwners { nodes, required: self.required() }
    }
}

/// All owners of a shard but one, and how many of them must answer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OtherOwners {
    nodes: Vec<NodeId>,
    required: usize,
}

impl OtherOwners {
    /// The worst rank among the owners that a read would use, if it chose the required number of
    /// owners, healthiest first. The result is `Down` if there are too few owners.
    pub(super) fn rank(&self, core: &ClientCore) -> HealthRank {
        let ranks = self.nodes.iter().map(|node| core.rank(*node));
        let suffices = |worst: &HealthRank| {
            ranks.clone().filter(|rank| rank <= worst).count() >= self.required
        };
        ranks.clone().filter(suffices).min().unwrap_or(HealthRank::Down)
    }
}

/// The shards of a query, in order of time. `budget` creates the memory budget that they share,
/// given the number of owners that are read at once.
pub(super) fn plan(
    core: &Arc<ClientCore>,
    query: &Query,
    budget: impl FnOnce(usize) -> PageBudget,
) -> Result<Vec<ShardReadPlan>, Error> {
    let map = core.topology.map();
    let now = core.env.clock.wall_ns().cast_signed();
    let policy = policy(&map, query)?;
    let shards = groups(policy, query)
        .flat_map(|group| group.shards.iter().map(|shard| (shard, &**group)))
        .filter(|(shard, _)| query.node.is_none_or(|node| shard.owners.contains(&node)));

    let level = if query.node.is_some() { Level::One } else { query.level };
    let budget = budget(shards.clone().map(|(shard, _)| level.required(shard.owners.len())).sum());

    let order = ReadOrder::new(core, &map);
    let mut planned = Vec::with_capacity(shards.clone().count());
    planned.extend(shards.map(|(shard, group)| ShardReadPlan {
        core: Arc::clone(core),
        budget: budget.clone(),
        read_context: ReadContext::default(),
        id: shard.id,
        policy: Some(policy.id),
        index: map.index,
        owners: query.node.map_or_else(|| shard.owners.clone(), |node| vec![node]),
        order: order.clone(),
        is_pinned: query.node.is_some(),
        level,
        // A read from a single owner needs no common epoch.
        epoch: matches!(level, Level::Quorum | Level::All).then_some(shard.epoch),
        group_start: group.start,
        has_ended: group.end <= now,
        floor: Bytes::new(),
        after: None,
        has_equal_copies: false,
    }));
    Ok(planned)
}

/// The number of replicas that a query reads, according to this map.
pub(super) fn replicas(map: &ClusterMap, query: &Query) -> usize {
    let Ok(policy) = policy(map, query) else { return 0 };
    let shards = groups(policy, query).flat_map(|group| &group.shards);
    shards.map(|shard| query.node.map_or(query.level.required(shard.owners.len()), |_| 1)).sum()
}

/// Whether the client is connected to all owners of a query's shards, as this map has them.
pub(super) fn is_connected(core: &ClientCore, map: &ClusterMap, query: &Query) -> bool {
    let Ok(policy) = policy(map, query) else { return false };
    let live = core.live();
    let shards = groups(policy, query).flat_map(|group| &group.shards);
    shards.flat_map(|shard| &shard.owners).all(|owner| live.contains(owner))
}

/// The groups that overlap the times of a query.
fn groups<'m>(policy: &'m Policy, query: &Query) -> impl Iterator<Item = &'m Arc<Group>> + Clone {
    policy.groups.iter().filter(|group| group.start < query.to && query.from < group.end)
}

/// Looks up the policy of a query, and checks that its database and node exist.
fn policy<'m>(map: &'m ClusterMap, query: &Query) -> Result<&'m Policy, Error> {
    let policy = lookup::policy(lookup::database(map, &query.database)?, query.policy.as_deref())?;
    // A node that is not a member owns nothing, and its empty answer would look like a complete
    // one.
    if let Some(node) = query.node
        && !map.node(node).is_some_and(Node::is_member)
    {
        let node = map.name_of(node);
        let detail = format!("node {node} is no member of the cluster");
        return Err(Error::refused(Code::NodeNotFound, detail));
    }
    Ok(policy)
}
