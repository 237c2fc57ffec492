//! Small cluster maps for the unit tests of this crate.

use quorate_protocol::{
    id::{DatabaseId, GroupId, PolicyId},
    map::{ClusterMap, Database, Group, Policy, Shard},
};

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
