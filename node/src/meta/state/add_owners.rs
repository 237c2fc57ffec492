//! Shards that have lost an owner get another one, so that new writes have all their copies again.
//!
//! Invariants: a shard gets one owner at a time, in a new epoch, and only while none of its owners is lacking. The new
//! owner lacks the shard until the others have agreed with it ([`super::whole`]). It takes the place of an owner that
//! has left, so the number of trusted owners that must agree does not fall. The proposer has fenced the owners
//! ([`crate::repair::add_owners`]).

use std::collections::BTreeMap;

use quorate_protocol::{
    change::Outcome,
    id::{Epoch, NodeId, ShardId},
    map::{ClusterMap, Shard, ShardPlace},
};

use super::whole;

/// Skips the shards for which the request is outdated: the proposer sees that in the map, and asks again.
pub(super) fn add_owners(map: &mut ClusterMap, shards: &[(ShardId, Epoch, NodeId)]) -> Outcome {
    let asked: BTreeMap<ShardId, (Epoch, NodeId)> =
        shards.iter().map(|(shard, epoch, node)| (*shard, (*epoch, *node))).collect();
    let granted = |place: ShardPlace<'_>| {
        let (shard, (epoch, node)) = (place.shard, *asked.get(&place.shard.id)?);
        let is_free = map.node(node)?.is_member() && !shard.owners.contains(&node);
        let is_due = shard.epoch == epoch && map.wants_owner(&place);
        (is_free && is_due).then_some((shard.id, (node, shard.owners.len() + 1)))
    };
    let granted: BTreeMap<ShardId, (NodeId, usize)> = map.shards().filter_map(granted).collect();
    let add =
        |shard: &mut Shard| shard.owners.extend(granted.get(&shard.id).map(|(node, _)| *node));
    whole::renew(map, |shard| granted.contains_key(&shard.id), add);
    for (shard, (node, owners)) in granted {
        // If a trusted owner left now, an even number of owners would have majorities that miss those from before this
        // command. Counting one owner as gone refuses such a leave until the shard is whole. Two owners need no count,
        // because the only trusted one cannot leave.
        let least = u32::from(owners > 2 && owners.is_multiple_of(2));
        whole::note(map, shard, |known| {
            known.lacking.push(node);
            known.gone = known.gone.saturating_sub(1).max(least);
        });
    }
    Outcome::Done
}
