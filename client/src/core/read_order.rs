//! Orders the owners of a shard for a read: healthy ones first, and among those the nearest.
//!
//! The nearest is the node in the client's own process, then come the nodes of its zone, and then
//! the others by their round trip. Owners that are equal in all this keep the order of the map.
//! Repeated reads therefore meet warm caches, and different shards are read from different nodes.
//!
//! Invariants: the order only decides which owners are asked first, and never how many must answer.
//! Health comes before distance, so a sick own node is avoided like any other.

use std::{sync::Arc, time::Duration};

use quorate_protocol::{id::NodeId, map::ClusterMap};
use quorate_transport::connection::Connection;

use super::{ClientCore, HealthRank};

/// A node is farther than another if its round trip exceeds twice the other's by this much. Smaller
/// differences are noise, and following them would only spoil the nodes' caches.
const FAR_MARGIN: Duration = Duration::from_millis(2);
/// The smoothed round trip counts once it exceeds the shortest one by this factor.
const REROUTED_FACTOR: u32 = 4;

/// The order in which one read asks owners.
#[derive(Clone)]
pub(crate) struct ReadOrder {
    /// The distance of each connected node when the read began, ascending by id.
    distances: Arc<[(NodeId, NodeDistance)]>,
    /// The owners that have failed in this read, the latest last.
    failed: Vec<NodeId>,
}

/// How far a node is from this client. The fields compare in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NodeDistance {
    is_other_process: bool,
    is_other_zone: bool,
    /// Nodes with similar round trips share a tier, and the nearest have tier 0.
    tier: usize,
}

impl NodeDistance {
    /// The distance of a node that had no connection when the read began.
    const UNKNOWN: Self = Self { is_other_process: true, is_other_zone: true, tier: usize::MAX };
}

/// What a connection tells about the distance of its node.
struct RouteToNode {
    node: NodeId,
    is_own_node: bool,
    round_trip: Duration,
}

impl RouteToNode {
    fn of(connection: &Connection) -> Self {
        // The shortest round trip is the distance, whereas the smoothed one grows with the load.
        // But the shortest never notices that a route has become longer.
        let round_trip = connection.min_rtt().max(connection.rtt() / REROUTED_FACTOR);
        Self { node: connection.node(), is_own_node: connection.is_direct(), round_trip }
    }
}

impl ReadOrder {
    pub(crate) fn new(core: &ClientCore, map: &ClusterMap) -> Self {
        let connections = map.active_nodes().filter_map(|node| core.connection(node.id));
        Self::over(connections.map(|connection| RouteToNode::of(&connection)).collect(), map)
    }

    fn over(mut routes: Vec<RouteToNode>, map: &ClusterMap) -> Self {
        let zone_of = |node: NodeId| map.node(node)?.zone.as_deref();
        let own_node = routes.iter().find(|route| route.is_own_node);
        let own_zone = own_node.and_then(|route| zone_of(route.node));

        routes.sort_by_key(|route| route.round_trip);
        let mut distances = Vec::with_capacity(routes.len());
        let mut tier = 0;
        let mut nearest_of_tier = None;
        for route in routes {
            // The own node is reached through memory, so it is no measure for the network.
            if !route.is_own_node {
                let nearest = *nearest_of_tier.get_or_insert(route.round_trip);
                if route.round_trip > 2 * nearest + FAR_MARGIN {
                    tier += 1;
                    nearest_of_tier = Some(route.round_trip);
                }
            }

            let is_other_process = !route.is_own_node;
            let is_other_zone = own_zone.is_none() || zone_of(route.node) != own_zone;
            distances.push((route.node, NodeDistance { is_other_process, is_other_zone, tier }));
        }

        distances.sort_unstable();
        Self { distances: distances.into(), failed: Vec::new() }
    }

    /// Sorts owners so that the one to ask first comes first. `rank` gives the health of a node.
    pub(crate) fn sort(&self, owners: &mut [NodeId], mut rank: impl FnMut(NodeId) -> HealthRank) {
        owners.sort_by_cached_key(|owner| {
            let failure = self.failed.iter().position(|failed| failed == owner);
            (rank(*owner), failure, self.distance(*owner))
        });
    }

    /// Puts an owner behind the others of its rank. A failure that concerns only one shard does not
    /// lower the node's rank, and the rest of the read would otherwise ask that owner first again.
    pub(crate) fn note_failure(&mut self, owner: NodeId) {
        self.failed.retain(|failed| *failed != owner);
        self.failed.push(owner);
    }

    fn distance(&self, node: NodeId) -> NodeDistance {
        let found = self.distances.binary_search_by_key(&node, |(known, _)| *known);
        found.map_or(NodeDistance::UNKNOWN, |at| self.distances[at].1)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::map::{Node, NodeState};

    use super::*;

    /// The order for nodes 1, 2 and so on, which have these zones and round trips in microseconds.
    fn order(nodes: &[(Option<&str>, u64)], own: Option<u64>) -> ReadOrder {
        let mut map = ClusterMap::default();
        let mut routes = Vec::new();
        for ((zone, micros), id) in nodes.iter().zip(1..) {
            map.nodes.push(Node {
                id: NodeId(id),
                name: format!("n{id}"),
                addr: format!("host:{id}"),
                zone: zone.map(str::to_owned),
                state: NodeState::Active,
                instance: u128::from(id),
            });
            let round_trip = Duration::from_micros(*micros);
            routes.push(RouteToNode { node: NodeId(id), is_own_node: own == Some(id), round_trip });
        }
        ReadOrder::over(routes, &map)
    }

    fn sorted(order: &ReadOrder, owners: &[u64], sick: Option<u64>) -> Vec<u64> {
        let mut owners: Vec<NodeId> = owners.iter().copied().map(NodeId).collect();
        let rank = |node: NodeId| {
            if sick == Some(node.0) { HealthRank::Doubted } else { HealthRank::Well }
        };
        order.sort(&mut owners, rank);
        owners.iter().map(|owner| owner.0).collect()
    }

    #[test]
    fn the_own_node_comes_first_and_then_its_zone_and_then_the_near_nodes() {
        let nodes = [(Some("c"), 20_000), (Some("b"), 300), (Some("a"), 9_000), (Some("a"), 50)];
        assert_eq!(sorted(&order(&nodes, Some(4)), &[1, 2, 3, 4], None), [4, 3, 2, 1]);
        assert_eq!(sorted(&order(&nodes, None), &[3, 1, 2, 4], None), [2, 4, 3, 1]);
    }

    #[test]
    fn far_nodes_are_told_apart_and_similar_ones_keep_the_order_of_the_map() {
        let order = order(&[(None, 50), (None, 5_000), (None, 40_000), (None, 7_000)], Some(1));
        assert_eq!(sorted(&order, &[3, 4, 2, 1], None), [1, 4, 2, 3]);
        assert_eq!(sorted(&order, &[9, 3, 2, 4], None), [2, 4, 3, 9], "node 9 is not connected");
    }

    #[test]
    fn a_sick_or_failed_own_node_comes_last() {
        let mut order = order(&[(None, 50), (None, 300), (None, 40_000)], Some(1));
        assert_eq!(sorted(&order, &[1, 2, 3], Some(1)), [2, 3, 1]);

        order.note_failure(NodeId(2));
        order.note_failure(NodeId(1));
        assert_eq!(sorted(&order, &[1, 2, 3], None), [3, 2, 1]);
        assert_eq!(sorted(&order, &[1, 2, 3], Some(3)), [2, 1, 3]);
    }
}
