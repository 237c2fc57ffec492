//! The planner's model of the cluster: which node will own which shard, and how full that makes
//! each node.
//!
//! Invariants: the model includes the moves that have begun, as if they were complete. Nodes and
//! shards are named by their positions in the model. A planned move never adds to a node's free
//! space, because the space is freed only after the copy is made.

use std::collections::{BTreeMap, HashMap};

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::{ClusterMap, MoveReason, MoveStep, Node, ShardPlace},
    message::NodeForecast,
};

use super::{Loads, ShardMove};

/// A member of the cluster, as the planner models it.
pub(super) struct PlannedNode<'m> {
    pub(super) node: &'m Node,
    /// Equal for the members of a zone. A member without a zone is a zone of its own.
    zone: usize,
    pub(super) is_draining: bool,
    pub(super) is_silent: bool,
    /// The bytes of the shards that it will own.
    pub(super) bytes: u64,
    /// The bytes of the shards that it owns now.
    bytes_now: u64,
    free_bytes: Option<u64>,
    pub(super) reserved_bytes: u64,
    /// The bytes that moves may still add. They are unlimited if the member has not reported its
    /// free space.
    pub(super) room: u64,
    /// The bytes that moves add to its disk, and those that they free.
    added: u64,
    freed: u64,
}

impl PlannedNode<'_> {
    pub(super) fn free_bytes_after(&self) -> Option<u64> {
        self.free_bytes.map(|free| free.saturating_add(self.freed).saturating_sub(self.added))
    }

    fn receive(&mut self, bytes: u64) {
        self.added = self.added.saturating_add(bytes);
        self.room = self.room.saturating_sub(bytes);
    }

    pub(super) fn forecast(&self) -> NodeForecast {
        NodeForecast {
            node: self.node.id,
            bytes: self.bytes_now,
            bytes_after: self.bytes,
            free_bytes: self.free_bytes,
            free_bytes_after: self.free_bytes_after(),
        }
    }
}

/// A shard, with the owners that it will have under the plan.
pub(super) struct PlannedShard<'m> {
    pub(super) place: ShardPlace<'m>,
    /// The size of its largest copy.
    pub(super) bytes: u64,
    /// The members that will own it.
    pub(super) owners: Vec<usize>,
    /// The position of the first shard of its group.
    first_of_group: usize,
}

pub(super) struct PlannedLayout<'m> {
    pub(super) hosts: Vec<PlannedNode<'m>>,
    pub(super) shards: Vec<PlannedShard<'m>>,
    /// The moves that have begun.
    pub(super) running: Vec<ShardMove<'m>>,
    /// The moves that were planned, in their order.
    pub(super) planned: Vec<ShardMove<'m>>,
}

impl<'m> PlannedLayout<'m> {
    pub(super) fn new(map: &'m ClusterMap, loads: &Loads) -> Self {
        let hosts = hosts(map, loads);
        let mut layout =
            Self { hosts, shards: Vec::new(), running: Vec::new(), planned: Vec::new() };

        // A shard counts with the size of its largest copy.
        let mut sizes: HashMap<ShardId, u64> = HashMap::new();
        for (shard, bytes) in loads.values().flat_map(|load| &load.shards) {
            sizes.entry(*shard).and_modify(|known| *known = *bytes.max(known)).or_insert(*bytes);
        }
        for place in map.shards() {
            layout.add(place, sizes.get(&place.shard.id).copied().unwrap_or(0));
        }

        for host in &mut layout.hosts {
            host.bytes_now = host.bytes;
        }
        layout.complete_running(map, loads);
        layout
    }

    fn add(&mut self, place: ShardPlace<'m>, bytes: u64) {
        let owners = place.shard.owners.iter().filter_map(|owner| self.position(*owner));
        let owners: Vec<usize> = owners.collect();
        for owner in &owners {
            self.hosts[*owner].bytes += bytes;
        }
        let before = self.shards.last().filter(|last| last.place.group.id == place.group.id);
        let first_of_group = before.map_or(self.shards.len(), |last| last.first_of_group);
        self.shards.push(PlannedShard { place, bytes, owners, first_of_group });
    }

    /// Applies the moves that have begun to the model, as if they were complete.
    fn complete_running(&mut self, map: &ClusterMap, loads: &Loads) {
        let progress = loads.values().flat_map(|load| &load.moves);
        let copied: BTreeMap<ShardId, u64> =
            progress.map(|progress| (progress.shard, progress.copied_bytes)).collect();
        for at in 0..self.shards.len() {
            let PlannedShard { place, bytes, .. } = self.shards[at];
            let Some(running) = map.move_of(place.shard.id) else { continue };
            let from = running.from;
            let to = running.to;
            let reason = running.reason;
            let position = |node: Option<NodeId>| self.position(node?);
            let source = position(from);
            let target = position(to);
            let copied_bytes = match running.step {
                MoveStep::Releasing => bytes,
                _ => copied.get(&place.shard.id).map_or(0, |copied| bytes.min(*copied)),
            };
            self.apply_move(at, source, target, bytes - copied_bytes);
            self.running.push(ShardMove { place, from, to, reason, bytes, copied_bytes });
        }
    }

    fn position(&self, node: NodeId) -> Option<usize> {
        self.hosts.binary_search_by_key(&node, |host| host.node.id).ok()
    }

    /// Adds a move to the plan.
    pub(super) fn plan(
        &mut self,
        planned: usize,
        from: Option<usize>,
        to: Option<usize>,
        reason: MoveReason,
    ) {
        let PlannedShard { place, bytes, .. } = self.shards[planned];
        self.apply_move(planned, from, to, bytes);
        let id = |host: Option<usize>| host.map(|host| self.hosts[host].node.id);
        let from = id(from);
        let to = id(to);
        self.planned.push(ShardMove { place, from, to, reason, bytes, copied_bytes: 0 });
    }

    /// Applies the part of a move that has not happened yet to the model. `missing` is the number
    /// of bytes that are still to be copied.
    fn apply_move(&mut self, planned: usize, from: Option<usize>, to: Option<usize>, missing: u64) {
        let PlannedShard { bytes, owners, .. } = &mut self.shards[planned];
        if let Some(from) = from {
            self.hosts[from].freed += *bytes;
            if owners.contains(&from) {
                owners.retain(|owner| *owner != from);
                self.hosts[from].bytes -= *bytes;
            }
        }
        if let Some(to) = to {
            self.hosts[to].receive(missing);
            if !owners.contains(&to) {
                owners.push(to);
                self.hosts[to].bytes += *bytes;
            }
        }
    }

    /// The members that could become owners of a shard, if they have enough free space.
    pub(super) fn candidates(&self, planned: usize) -> impl Iterator<Item = usize> {
        let owners = &self.shards[planned].owners;
        (0..self.hosts.len())
            .filter(|host| !self.hosts[*host].is_draining && !owners.contains(host))
    }

    pub(super) fn has_room(&self, host: usize, planned: usize) -> bool {
        self.hosts[host].room > self.shards[planned].bytes
    }

    /// The number of a shard's owners in the zone of `host`, without the owner that is `leaving`.
    pub(super) fn in_zone(&self, planned: usize, host: usize, leaving: Option<usize>) -> usize {
        let staying = self.shards[planned].owners.iter().filter(|owner| Some(**owner) != leaving);
        staying.filter(|owner| self.hosts[**owner].zone == self.hosts[host].zone).count()
    }

    /// For each member, how many shards it owns in the group of this shard.
    pub(super) fn in_group(&self, planned: usize) -> Vec<usize> {
        let PlannedShard { place, first_of_group, .. } = self.shards[planned];
        let mut counts = vec![0; self.hosts.len()];
        let group = self.shards.iter().skip(first_of_group).take(place.group.shards.len());
        for owner in group.flat_map(|planned| &planned.owners) {
            counts[*owner] += 1;
        }
        counts
    }
}

fn hosts<'m>(map: &'m ClusterMap, loads: &Loads) -> Vec<PlannedNode<'m>> {
    let host = |(at, node): (usize, &'m Node)| {
        let load = loads.get(&node.id);
        let free_bytes = load.and_then(|load| load.free_bytes);
        let reserved_bytes = load.map_or(0, |load| load.reserved_bytes);
        let room = free_bytes.map_or(u64::MAX, |free| free.saturating_sub(reserved_bytes));
        let is_near = |other: &Node| other.zone.is_some() && other.zone == node.zone;
        PlannedNode {
            node,
            // A zone is numbered by the position of its first member.
            zone: map.active_nodes().position(is_near).unwrap_or(at),
            is_draining: map.is_draining(node.id),
            is_silent: load.is_none(),
            bytes: 0,
            bytes_now: 0,
            free_bytes,
            reserved_bytes,
            room: if map.is_nearly_full(node.id) { 0 } else { room },
            added: 0,
            freed: 0,
        }
    };
    map.active_nodes().enumerate().map(host).collect()
}
