//! Small cluster maps for the unit tests of this crate.

use std::sync::Arc;

use quorate_protocol::{
    id::{DatabaseId, Epoch, GroupId, MetaIndex, NodeId, PolicyId, ShardId},
    map::{
        ClusterMap, Database, Group, Move, MoveReason, MoveStep, Node, NodeState, Policy, Shard,
    },
};

use super::{RoutingSnapshot, RoutingTable};

/// The shard of [`map_of_owners`].
pub(crate) const SHARD: ShardId = ShardId(4);

/// A map without nodes, whose only database has only this policy.
pub(crate) fn map_of_policy(policy: Policy) -> ClusterMap {
    let database = Database {
        id: DatabaseId(1),
        name: "d".to_owned(),
        default_policy: policy.id,
        policies: vec![policy.into()],
        measurements: Vec::new(),
    };
    ClusterMap { databases: vec![database.into()], ..ClusterMap::default() }
}

/// A map without nodes, whose only group has these shards and the times from 0 to 10.
pub(crate) fn map_of_shards(shards: Vec<Shard>, replication: u32) -> ClusterMap {
    let group = Group { id: GroupId(1), start: 0, end: 10, shards, truncation: None };
    map_of_policy(Policy {
        id: PolicyId(1),
        name: "p".to_owned(),
        duration: 0,
        group_duration: 10,
        replication,
        groups: vec![group.into()],
        deleted: Vec::new(),
    })
}

/// A map with the members 1 to 4, whose only shard has these owners and is the newest.
pub(crate) fn map_of_owners(owners: &[NodeId]) -> ClusterMap {
    let member = |id| Node {
        id: NodeId(id),
        name: format!("n{id}"),
        addr: String::new(),
        zone: None,
        state: NodeState::Active,
        instance: id.into(),
    };
    let shard = Shard { id: SHARD, epoch: Epoch(1), owners: owners.to_vec() };

    let mut map = map_of_shards(vec![shard], 2);
    map.index = MetaIndex(1);
    map.nodes = (1..=4).map(member).collect();
    map.next.shard = SHARD.0 + 1;
    map
}

/// A move of [`SHARD`] for a drain.
pub(crate) fn move_at(step: MoveStep, from: NodeId, to: NodeId) -> Move {
    let from = Some(from);
    let to = Some(to);
    Move { shard: SHARD, from, to, reason: MoveReason::Drain, step, since_ns: 1, vouches: true }
}

/// The routing snapshot that a node makes of a map.
pub(crate) fn snapshot_of(map: ClusterMap, node: NodeId) -> RoutingSnapshot {
    let routing = RoutingTable::new(node);
    routing.install(Arc::new(map));
    RoutingSnapshot::clone(&routing.current())
}
