//! The routing table: the map indexed by shard, with everything that a node needs to accept or
//! refuse a batch.
//!
//! Invariant: snapshots are immutable. Each new map produces a new snapshot from the differences,
//! so a request sees a single version of the map throughout.

pub(crate) mod quorums;
#[cfg(test)]
pub(crate) mod testing;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{DatabaseId, Epoch, MetaIndex, NodeId, PolicyId, ShardId, Version},
    map::{ClusterMap, Database, GroupDifferences},
};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// The routing data of one live shard.
#[derive(Clone, Debug)]
pub(crate) struct ShardRoute {
    pub(crate) database: DatabaseId,
    pub(crate) policy: PolicyId,
    pub(crate) start: i64,
    pub(crate) end: i64,
    /// While the group is being truncated, times from this one on are refused.
    pub(crate) closing: Option<i64>,
    pub(crate) epoch: Epoch,
    pub(crate) owners: Vec<NodeId>,
    /// The number of shards in the group, and this shard's position among them.
    pub(crate) shards: usize,
    pub(crate) index: usize,
    /// The shards of the group that this node owns.
    pub(crate) local_shards: Arc<[ShardId]>,
}

/// One map and its shards by id.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoutingSnapshot {
    pub(crate) map: Arc<ClusterMap>,
    /// The highest version of any deletion.
    pub(crate) deleted: Version,
    /// Shared with the previous snapshot unless a group has changed.
    shards: Arc<HashMap<ShardId, Arc<ShardRoute>>>,
}

impl RoutingSnapshot {
    /// Builds the snapshot of another map from this one and the differences.
    fn follow(&self, map: Arc<ClusterMap>, node: NodeId) -> Self {
        let mut shards = Arc::clone(&self.shards);
        let differences = GroupDifferences::between(&self.map, &map);
        for shard in differences.gone.iter().flat_map(|group| &group.shards) {
            Arc::make_mut(&mut shards).remove(&shard.id);
        }

        for (database, policy, group) in differences.changed {
            let own = group.shards.iter().filter(|shard| shard.owners.contains(&node));
            let local_shards: Arc<[ShardId]> = own.map(|shard| shard.id).collect();
            Arc::make_mut(&mut shards).extend(group.shards.iter().enumerate().map(
                |(index, shard)| {
                    let place = ShardRoute {
                        database,
                        policy,
                        start: group.start,
                        end: group.end,
                        closing: group.closing().map(|truncation| truncation.at),
                        epoch: shard.epoch,
                        owners: shard.owners.clone(),
                        shards: group.shards.len(),
                        index,
                        local_shards: Arc::clone(&local_shards),
                    };
                    (shard.id, Arc::new(place))
                },
            ));
        }

        Self { deleted: map.deleted_version(), map, shards }
    }

    pub(crate) fn shard(&self, id: ShardId) -> Option<&ShardRoute> {
        self.shards.get(&id).map(AsRef::as_ref)
    }

    /// As [`ClusterMap::holds`], for a live shard.
    pub(crate) fn holds(&self, id: ShardId, node: NodeId) -> bool {
        self.shard(id).is_some_and(|place| place.owners.contains(&node))
            || [self.map.filling(id), self.map.releasing(id)].contains(&Some(node))
    }
}

/// Whether two maps differ in their deletions, but have the same members, policies, groups and
/// moves.
fn only_deletes(old: &ClusterMap, new: &ClusterMap) -> bool {
    let is_same = |(old, new): (&Arc<Database>, &Arc<Database>)| {
        Arc::ptr_eq(old, new) || (&old.name, &old.policies) == (&new.name, &new.policies)
    };
    old.deletions != new.deletions
        && (&old.nodes, &old.not_whole, &old.moves, &old.wishes)
            == (&new.nodes, &new.not_whole, &new.moves, &new.wishes)
        && old.databases.len() == new.databases.len()
        && old.databases.iter().zip(&new.databases).all(is_same)
}

/// Holds the newest snapshot.
#[derive(Debug)]
pub(crate) struct RoutingTable {
    node: NodeId,
    current: ArcSwap<RoutingSnapshot>,
    /// Held while the next snapshot is built.
    guard: Mutex<()>,
    index: watch::Sender<MetaIndex>,
    /// The index of the newest map that was not made by a deletion alone.
    layout: watch::Sender<MetaIndex>,
}

impl RoutingTable {
    /// An empty table for this node.
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            current: ArcSwap::default(),
            guard: Mutex::default(),
            index: watch::Sender::new(MetaIndex(0)),
            layout: watch::Sender::new(MetaIndex(0)),
        }
    }

    /// Installs a map, unless it is not newer than the current one.
    pub(crate) fn install(&self, map: Arc<ClusterMap>) {
        let _guard = self.guard.locked();
        let index = map.index;
        if index <= self.index() {
            return;
        }
        let old = self.current();
        let keeps_layout = only_deletes(&old.map, &map);
        self.current.store(Arc::new(old.follow(map, self.node)));
        self.index.send_replace(index);
        if !keeps_layout {
            self.layout.send_replace(index);
        }
    }

    pub(crate) fn current(&self) -> Arc<RoutingSnapshot> {
        self.current.load_full()
    }

    pub(crate) fn index(&self) -> MetaIndex {
        *self.index.borrow()
    }

    /// Watches the index, which changes after the snapshot has changed.
    pub(crate) fn changes(&self) -> watch::Receiver<MetaIndex> {
        self.index.subscribe()
    }

    /// Like [`Self::changes`], for tasks that go through all shards. It leaves out the maps that
    /// only record deletions, which may come by the thousand.
    pub(crate) fn layout_changes(&self) -> watch::Receiver<MetaIndex> {
        self.layout.subscribe()
    }

    /// Waits for a snapshot at or beyond `index`. Returns `None` if none arrives within `timeout`.
    pub(crate) async fn reach(
        &self,
        index: MetaIndex,
        timeout: Duration,
    ) -> Option<Arc<RoutingSnapshot>> {
        let mut watch = self.index.subscribe();
        let reached = watch.wait_for(|current| *current >= index);
        timeout_at(Instant::now() + timeout, reached).await.ok()?.ok()?;
        Some(self.current())
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::deletion::Deletions;

    use super::*;

    #[test]
    fn a_deletion_wakes_no_task_that_goes_through_all_shards() {
        let table = RoutingTable::new(NodeId(1));
        let all = table.changes();
        let layout = table.layout_changes();
        let deletions = vec![Arc::new(Deletions::new(DatabaseId(1)))];
        let deleted = ClusterMap { index: MetaIndex(1), deletions, ..ClusterMap::default() };
        table.install(Arc::new(deleted.clone()));
        assert!(all.has_changed().unwrap() && !layout.has_changed().unwrap());
        table.install(Arc::new(ClusterMap { index: MetaIndex(2), ..deleted }));
        assert!(layout.has_changed().unwrap());
    }
}
