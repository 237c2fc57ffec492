//! Finds the shards that a command line names.

use quorate_protocol::{
    id::{NodeId, PolicyId, ShardId},
    map::ClusterMap,
};

use crate::fail::Fail;

/// A shard that the command line selects.
pub(crate) struct SelectedShard {
    pub(crate) id: ShardId,
    /// The start of its time range, in ns.
    pub(crate) start: i64,
    pub(crate) owners: Vec<NodeId>,
}

/// The meaning of the name on the command line.
enum ShardSelector {
    All,
    Policies(Vec<PolicyId>),
    Shard(ShardId),
}

/// Selects the shards that overlap a time range, in order of time. `name` is a database or the id
/// of a shard; without it, all shards are selected. `policy` limits a database to one of its
/// policies.
pub(crate) fn wanted(
    map: &ClusterMap,
    name: Option<&str>,
    policy: Option<PolicyId>,
    from: i64,
    to: i64,
) -> Result<Vec<SelectedShard>, Fail> {
    let target = match name {
        None => ShardSelector::All,
        Some(name) => target(map, name, policy)?,
    };
    let places = map.shards().filter(|place| match &target {
        ShardSelector::All => true,
        ShardSelector::Policies(policies) => policies.contains(&place.policy.id),
        ShardSelector::Shard(shard) => place.shard.id == *shard,
    });
    let within = places.filter(|place| place.group.start < to && from < place.group.end);
    let selected = within.map(|place| SelectedShard {
        id: place.shard.id,
        start: place.group.start,
        owners: place.shard.owners.clone(),
    });
    let mut shards: Vec<SelectedShard> = selected.collect();
    shards.sort_by_key(|shard| (shard.start, shard.id));
    Ok(shards)
}

fn target(map: &ClusterMap, name: &str, policy: Option<PolicyId>) -> Result<ShardSelector, Fail> {
    if let Some(database) = map.database_named(name) {
        let all = database.policies.iter().map(|policy| policy.id);
        return Ok(ShardSelector::Policies(
            all.filter(|id| policy.is_none_or(|one| one == *id)).collect(),
        ));
    }
    let number = name.parse().ok().map(ShardId);
    let shard = number.filter(|number| map.shards().any(|place| place.shard.id == *number));
    shard.map(ShardSelector::Shard).ok_or_else(|| {
        Fail::failed(format!("{name:?} is neither a database nor a shard"))
            .help("'quorate shard ls' lists the shards with their databases")
    })
}

/// The name of a node, or its id if the map no longer has the node.
pub(crate) fn name_of(map: &ClusterMap, id: NodeId) -> String {
    map.node(id).map_or_else(|| id.to_string(), |node| node.name.clone())
}
