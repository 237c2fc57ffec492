//! Decides whether a shard group can end while some members are silent.
//!
//! Invariants: only a group that fills a nearly full disk ends without an answer of every member.
//! The owners that do answer know every write that was acknowledged at quorum, so the end lies
//! after all of those. A silent member may hold later points of writes at `one` or `any`, so it
//! must run a version that moves them when it returns.

use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, Group, Shard},
};

/// Returns one of the `silent` members whose answer is needed to end the group, if there is one.
pub(crate) fn needed_to_end(map: &ClusterMap, group: &Group, silent: &[NodeId]) -> Option<NodeId> {
    let mut owners = group.shards.iter().flat_map(|shard| &shard.owners);
    if !owners.any(|owner| map.is_nearly_full(*owner)) {
        return silent.iter().copied().min();
    }
    let needed = |shard: &Shard| {
        let (silent_owners, heard): (Vec<NodeId>, Vec<NodeId>) =
            shard.owners.iter().partition(|owner| silent.contains(owner));
        // A node that has just left the shard may stand in for an owner, so it counts as one here.
        let former = silent.iter().copied().find(|node| map.releasing(shard.id) == Some(*node));
        silent_owners.first().copied().or(former).filter(|_| !map.is_enough(shard, &heard))
    };
    group.shards.iter().find_map(needed)
}
