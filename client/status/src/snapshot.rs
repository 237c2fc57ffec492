//! Takes one snapshot of the status of all nodes and their replicas.
//!
//! Invariant: the node states and the replica states of a snapshot come from the same responses.

use std::time::Duration;

use quorate_client::Client;
use quorate_protocol::{
    boxed,
    id::{NodeId, ShardId},
    message::MovePlan,
};

use crate::{
    replicas::{Health, Replicas},
    survey::{STATUS_TIMEOUT, Survey},
};

/// The status of all nodes and of their replicas at one moment.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The nodes.
    pub survey: Survey,
    /// The replicas on the nodes that answered.
    pub replicas: Replicas,
    /// The moves of shards. They are `None` if they were not asked for, or no node could list them.
    pub moves: Option<MovePlan>,
}

impl Snapshot {
    /// Takes a snapshot, and gives each node the usual time to answer.
    #[boxed]
    pub async fn take(client: &Client) -> Self {
        let moves = client.admin().moves(STATUS_TIMEOUT);
        let (status, moves) = tokio::join!(Self::within(client, STATUS_TIMEOUT), moves);
        Self { moves: moves.ok(), ..status }
    }

    /// Takes a snapshot without the moves, and gives each node this long to answer.
    #[boxed]
    pub async fn within(client: &Client, timeout: Duration) -> Self {
        let (mut survey, replicas) = Survey::with_replicas(client, timeout).await;
        survey.try_directions(client, timeout).await;
        Self { survey, replicas, moves: None }
    }

    /// The reasons why the cluster is not healthy.
    pub fn complaints(&self) -> Vec<String> {
        let mut all = self.survey.complaints();
        for place in self.survey.map.shards() {
            // A node that is down is reported once, not for each of its shards.
            let unusable = self.replicas.healths(place.shard);
            let unusable =
                unusable.filter(|(_, health)| !health.is_usable() && *health != Health::Down);
            all.extend(unusable.map(|(node, health)| {
                let node = self.survey.name(node);
                let shard = place.shard.id;
                format!("shard {shard} on node {node} is {}", health.word())
            }));
        }
        all.extend(self.uncompared().map(|(shard, node)| {
            format!("shard {shard} on node {} is not compared yet", self.survey.name(node))
        }));
        all
    }

    /// The usable replicas that are not compared yet.
    pub(crate) fn uncompared(&self) -> impl Iterator<Item = (ShardId, NodeId)> {
        self.survey.map.shards().flat_map(|place| {
            let usable =
                self.replicas.healths(place.shard).filter(|(_, health)| health.is_usable());
            let open = usable.filter(|(node, _)| self.replicas.is_uncompared(*node, place.shard));
            open.map(|(node, _)| (place.shard.id, node))
        })
    }
}
