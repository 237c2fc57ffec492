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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_protocol::map::{MoveStep, NotWhole};

    use super::*;
    use crate::routing::testing::{SHARD, map_of_owners, move_at};

    const FULL: NodeId = NodeId(1);
    const THREE_OWNERS: [NodeId; 3] = [FULL, NodeId(2), NodeId(3)];

    fn nearly_full(owners: &[NodeId]) -> ClusterMap {
        let mut map = map_of_owners(owners);
        Arc::make_mut(&mut map.wishes).nearly_full.push(FULL);
        map
    }

    fn needed(map: &ClusterMap, silent: &[u64]) -> Option<u64> {
        let group = map.shard(SHARD).unwrap().group;
        let silent: Vec<_> = silent.iter().copied().map(NodeId).collect();
        needed_to_end(map, group, &silent).map(|node| node.0)
    }

    #[test]
    fn a_group_ends_without_a_member_only_on_a_full_disk() {
        let full = nearly_full(&THREE_OWNERS);
        assert_eq!(needed(&full, &[3, 4]), None);

        assert_eq!(needed(&map_of_owners(&THREE_OWNERS), &[4]), Some(4));
    }

    #[test]
    fn the_owners_that_answer_must_know_every_write_at_quorum() {
        assert_eq!(needed(&nearly_full(&THREE_OWNERS), &[2, 3]), Some(2));

        // The only intact owner is not enough, so the former owner would have to stand in.
        let mut releasing = nearly_full(&THREE_OWNERS[..2]);
        releasing.moves.push(move_at(MoveStep::Releasing, NodeId(3), NodeId(2)).into());
        assert_eq!(needed(&releasing, &[3]), None);
        let not_whole = NotWhole { shard: SHARD, lacking: vec![NodeId(2)], gone: 1 };
        releasing.not_whole.push(not_whole.into());
        assert_eq!(needed(&releasing, &[3]), Some(3));
    }
}
