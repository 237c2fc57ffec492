//! Decides which repairs replace a lost copy, and so get the guaranteed share of the node's
//! resources from [`crate::shard::healing`].
//!
//! Invariant: the decision depends only on the map and on the requesting node, so the owners that
//! supply the rows need not be told. Comparisons between sound owners, backups, drains and
//! rebalances have no share, because it would reduce the share of healing.
//!
//! Such a repair is called *healing*.

use quorate_protocol::{
    id::{NodeId, ShardId},
    map::{ClusterMap, MoveReason, NotWhole},
};

use super::RepairService;
use crate::shard::healing;

impl RepairService {
    /// Runs work on a shard for the node `asker`, which may be this one. The work counts as healing
    /// if either node is replacing a lost copy of that shard.
    pub(crate) fn on_behalf_of<F: Future>(
        &self,
        asker: NodeId,
        shard: ShardId,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let map = &self.cx.routing.current().map;
        healing::scope(
            is_replacing_lost_copy(map, shard, asker)
                || is_replacing_lost_copy(map, shard, self.cx.node),
            work,
        )
    }
}

/// Whether a node is replacing a lost copy of a shard.
fn is_replacing_lost_copy(map: &ClusterMap, shard: ShardId, node: NodeId) -> bool {
    let planned = map.move_of(shard).filter(|known| known.reason != MoveReason::LostCopy);
    // A client has no id, and the new owner of a planned move replaces no lost data.
    if node == NodeId(0) || planned.is_some_and(|known| known.to == Some(node)) {
        return false;
    }
    // After an owner has gone, the others have to agree before a new copy can be made.
    let takes_part =
        |known: &NotWhole| known.lacking.contains(&node) || (known.gone > 0 && planned.is_none());
    map.filling(shard) == Some(node) || map.not_whole_of(shard).is_some_and(takes_part)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_protocol::map::{Move, MoveStep};

    use super::*;

    const SHARD: ShardId = ShardId(7);

    /// Which of a client and the nodes 1 to 4 heal. A move goes to node 4.
    fn healers(lacking: &[u64], gone: u32, moving: Option<(MoveReason, MoveStep)>) -> Vec<u64> {
        let mut map = ClusterMap::default();
        if !lacking.is_empty() || gone > 0 {
            let lacking = lacking.iter().copied().map(NodeId).collect();
            map.not_whole.push(Arc::new(NotWhole { shard: SHARD, lacking, gone }));
        }
        map.moves.extend(moving.map(|(reason, step)| {
            Arc::new(Move {
                shard: SHARD,
                from: None,
                to: Some(NodeId(4)),
                reason,
                step,
                since_ns: 0,
                vouches: false,
            })
        }));
        assert!(
            (0..=4).all(|node| !is_replacing_lost_copy(&map, ShardId(8), NodeId(node))),
            "another shard"
        );
        (0..=4).filter(|node| is_replacing_lost_copy(&map, SHARD, NodeId(*node))).collect()
    }

    #[test]
    fn only_those_who_make_up_for_a_lost_copy_heal() {
        use MoveReason::{Balance, LostCopy};
        use MoveStep::{Counting, Filling, Releasing};
        assert_eq!(healers(&[3], 0, None), [3], "a lost disk");
        assert_eq!(healers(&[], 1, None), [1, 2, 3, 4], "a lost node");
        assert_eq!(healers(&[], 0, Some((LostCopy, Filling))), [4]);
        assert_eq!(healers(&[4], 0, Some((LostCopy, Counting))), [4]);
        assert_eq!(healers(&[3], 0, Some((Balance, Filling))), [3], "a disk lost during a move");
        for (lacking, gone, step) in
            [(&[][..], 0, Filling), (&[4], 0, Counting), (&[], 1, Releasing)]
        {
            assert!(healers(lacking, gone, Some((Balance, step))).is_empty(), "{step:?}");
        }
    }
}
