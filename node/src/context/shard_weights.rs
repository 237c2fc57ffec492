//! Holds the shard sizes that the leader has collected. The leader uses them to choose the time
//! span of a new shard group.

use std::{collections::BTreeMap, sync::Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::{NodeId, ShardId},
    map::Group,
};
use tokio::sync::{Notify, watch};

/// The term in which this node leads, and the members that it reaches.
pub(crate) type LeaderReach = Option<(u64, Vec<NodeId>)>;

/// The size of each shard in bytes, or more for one with many series.
pub(crate) type ShardWeights = BTreeMap<ShardId, u64>;

/// The last reported shard sizes of the policies whose groups may grow longer. Only the leader
/// collects them.
#[derive(Default)]
pub(crate) struct ReportedWeights {
    weights: Mutex<ShardWeights>,
    /// The term and the reachable members at the time of the collection.
    pub(crate) lead: watch::Sender<LeaderReach>,
    /// Asks for a collection before the next regular one.
    pub(crate) collect_now: Notify,
}

impl ReportedWeights {
    pub(crate) fn replace(&self, weights: ShardWeights) {
        *self.weights.locked() = weights;
    }

    /// The weight of a group's heaviest shard, if all were reported.
    pub(crate) fn of(&self, group: &Group) -> Option<u64> {
        let weights = self.weights.locked();
        group.shards.iter().try_fold(0_u64, |most, shard| Some(most.max(*weights.get(&shard.id)?)))
    }
}
