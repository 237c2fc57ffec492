//! A member has lost the files of shards, and goes on with empty ones.
//!
//! Invariant: for these shards it is what a node with an empty disk is ([`super::replace`]): in a new epoch, so that no
//! copy counts that is gone, and lacking until others have agreed with it ([`super::whole`]). An only owner stays as it
//! is, since nobody could give it anything back.

use std::collections::BTreeSet;

use quorate_protocol::{
    change::Outcome,
    id::{NodeId, ShardId},
    map::{ClusterMap, Move, Shard},
};

use super::{Refusal, moves, nodes::active, whole};

pub(super) fn lose(
    map: &mut ClusterMap,
    node: NodeId,
    shards: &[ShardId],
) -> Result<Outcome, Refusal> {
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
    for shard in lost {
        if map.move_of(shard).and_then(Move::voucher) == Some(node) {
            moves::distrust(map, shard);
        }
    }
    Ok(Outcome::Done)
}
