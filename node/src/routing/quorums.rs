//! Decides whether some nodes form a quorum of a shard without its other owners. The module is
//! pure.
//!
//! A shard is *not whole* after it has lost or gained an owner, until its owners agree again. Its
//! *trusted* owners are those that are not known to lack data.

use std::collections::BTreeSet;

use quorate_protocol::{
    consistency::Level,
    id::NodeId,
    map::{ClusterMap, Shard},
};

/// Whether these nodes are a quorum of a shard's owners. While the shard is not whole, its earlier
/// owners may still form a quorum, so the nodes must also intersect every such quorum.
pub(crate) fn meets_every_quorum(
    map: &ClusterMap,
    shard: &Shard,
    nodes: &BTreeSet<NodeId>,
) -> bool {
    let owners = shard.owners.iter().filter(|owner| nodes.contains(owner)).count();
    let trusted = map.trusted(shard).filter(|owner| nodes.contains(owner)).count();
    // At most `may_lack` owners can miss an acknowledged write, so one more includes an owner that
    // has it.
    let trusted_needed = map.trusted(shard).count().min(map.may_lack(shard) + 1);
    owners >= Level::Quorum.required(shard.owners.len()) && trusted >= trusted_needed
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{Epoch, ShardId},
        map::NotWhole,
    };

    use super::*;

    #[test]
    fn a_new_owner_does_not_stand_in_for_one_that_the_old_quorums_had() {
        let owners = [1, 2, 4].map(NodeId).into();
        let shard = Shard { id: ShardId(1), epoch: Epoch(2), owners };
        let meets = |map: &ClusterMap, nodes: &[u64]| {
            meets_every_quorum(map, &shard, &nodes.iter().copied().map(NodeId).collect())
        };
        let whole = ClusterMap::default();
        assert!(meets(&whole, &[1, 4]) && !meets(&whole, &[1, 3]));
        let known = NotWhole { shard: shard.id, lacking: vec![NodeId(4)], gone: 0 };
        let replaced = ClusterMap { not_whole: vec![known.into()], ..whole };
        assert!(meets(&replaced, &[1, 2]));
        assert!(!meets(&replaced, &[1, 4]), "node 2 and the replaced node may not know");
    }
}
