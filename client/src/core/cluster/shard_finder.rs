//! Finds a shard in a map by its id, without a search of all shards.
//!
//! Invariant: the lookup table only suggests where in the map to look. The shard itself always
//! comes from the given map, so an outdated table never causes a wrong answer.

use std::{collections::HashMap, sync::Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{DatabaseId, PolicyId, ShardId},
    map::{ClusterMap, ShardPlace},
};

/// An index from each shard's id to its database, policy and group start, which never change. It is
/// built on first use.
#[derive(Default)]
pub(crate) struct ShardFinder(Mutex<HashMap<ShardId, ShardGroupLocator>>);

type ShardGroupLocator = (DatabaseId, PolicyId, i64);

impl ShardFinder {
    pub(crate) fn find<'m>(&self, map: &'m ClusterMap, id: ShardId) -> Option<ShardPlace<'m>> {
        let mut index = self.0.locked();
        if let Some(place) = index.get(&id).and_then(|address| shard_at(map, *address, id)) {
            return Some(place);
        }
        let place = map.shard(id)?;
        let address = |place: ShardPlace<'_>| {
            (place.shard.id, (place.database.id, place.policy.id, place.group.start))
        };
        *index = map.shards().map(address).collect();
        Some(place)
    }
}

fn shard_at(map: &ClusterMap, address: ShardGroupLocator, id: ShardId) -> Option<ShardPlace<'_>> {
    let (database, policy, start) = address;
    let database = map.database(database)?;
    let policy = database.policy(policy)?;
    let group = policy.group_at(start)?;
    let shard = group.shards.iter().find(|shard| shard.id == id)?;
    Some(ShardPlace { database, policy, group, shard })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_protocol::map::{Database, Group, Policy, Shard};

    use super::*;

    /// A map with one group for each start time. Each group has one shard, whose id is that start
    /// time.
    fn map(starts: impl Iterator<Item = u64>) -> ClusterMap {
        let group = |id: u64| {
            let shards = vec![Shard { id: ShardId(id), epoch: 1.into(), owners: Vec::new() }];
            let start = id.cast_signed();
            Arc::new(Group { id: id.into(), start, end: start + 1, shards, truncation: None })
        };
        let id = PolicyId(1);
        let name = String::new();
        let groups = starts.map(group).collect();
        let policy = Policy {
            id,
            name,
            duration: 0,
            group_duration: 1,
            replication: 1,
            groups,
            deleted: Vec::new(),
        };
        let name = String::new();
        let policies = vec![Arc::new(policy)];
        let database = Database {
            id: DatabaseId(1),
            name,
            default_policy: id,
            policies,
            measurements: Vec::new(),
        };
        ClusterMap { databases: vec![Arc::new(database)], ..ClusterMap::default() }
    }

    #[test]
    fn one_search_indexes_all_shards_and_the_map_decides() {
        let finder = ShardFinder::default();
        let old = map(1..100);
        let new = map(50..200);
        let start = |map, id| finder.find(map, ShardId(id)).map(|place| place.group.start);
        assert_eq!(start(&old, 7), Some(7));
        let index = finder.0.lock().unwrap().clone();
        assert!((1..100).map(ShardId).all(|id| shard_at(&old, index[&id], id).is_some()));
        assert_eq!([start(&new, 7), start(&new, 150), start(&old, 150)], [None, Some(150), None]);
    }
}
