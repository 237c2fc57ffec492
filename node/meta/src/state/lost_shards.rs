//! Records that a member has lost the files of some shards, and continues with empty ones.
//!
//! Invariant: for these shards, the member is treated like a node with an empty disk
//! ([`super::replace`]). Each shard begins a new epoch, so that the lost copy no longer counts. The
//! member is marked as lacking until other owners have agreed with it ([`super::whole`]). A shard
//! with a single owner is left unchanged, because no other node could restore its data.

use std::collections::BTreeSet;

use quorate_protocol::{
    change::Outcome,
    id::{NodeId, ShardId},
    map::{ClusterMap, Move, Shard},
};

use super::{ChangeRefusal, moves, nodes::active, whole};

pub(super) fn lose(
    map: &mut ClusterMap,
    node: NodeId,
    shards: &[ShardId],
) -> Result<Outcome, ChangeRefusal> {
    active(map, node)?;
    let lost: BTreeSet<ShardId> = shards.iter().copied().collect();
    let loses = |shard: &Shard| {
        lost.contains(&shard.id) && shard.owners.len() > 1 && shard.owners.contains(&node)
    };
    for shard in whole::renew(map, loses, |_| {}) {
        whole::note(map, shard, |known| {
            if let Err(at) = known.lacking.binary_search(&node) {
                known.lacking.insert(at, node);
            }
        });
    }

    // If a move has just added or removed this node, its copy must not count in quorums any more.
    for shard in lost {
        if map.move_of(shard).and_then(Move::voucher) == Some(node) {
            moves::distrust(map, shard);
        }
    }
    Ok(Outcome::Done)
}
