//! Begins, advances and ends moves of shards between nodes, and updates them when members or shards
//! are removed. A move has up to three steps. In `Filling`, the new node copies the shard. In
//! `Counting`, it is an owner but may lack data. In `Releasing`, the old node has stopped being an
//! owner but keeps its copy. `Move::vouches` says whether the node that was just added or removed
//! counts in quorums.
//!
//! Invariants: each command adds or removes at most one owner of a shard, in a new epoch. An owner
//! is added only while no owner is lacking data, and removed only if the shard can spare it. A
//! removed owner stays in its move until the owners have pulled from it, or it is no longer a
//! member. A request that is outdated is skipped, so commands may be repeated. The model check in
//! `tests/moves/model.rs` shows that these rules are needed.

use std::{collections::BTreeMap, sync::Arc};

use quorate_protocol::{
    change::Outcome,
    id::{Epoch, NodeId, ShardId},
    map::{ClusterMap, Move, MoveReason, MoveStep, NewMove, Node, Shard},
};

use super::whole;

/// Begins moves. A move is skipped if it was planned in another epoch, if its shard is moving
/// already, or if its nodes do not fit the shard's owners.
pub(super) fn begin(map: &mut ClusterMap, at_ns: u64, moves: &[NewMove]) -> Outcome {
    let shards = live_shards(map, moves.iter().map(|new| new.shard));
    let mut changes = Vec::new();
    for &NewMove { shard, epoch, from, to, reason, counts_at_once } in moves {
        let Some(known) = shards.get(&shard).filter(|known| known.epoch == epoch) else { continue };
        if map.move_of(shard).is_some()
            || from.is_some_and(|from| !known.owners.contains(&from))
            || to.is_some_and(|to| !is_member(map, to) || known.owners.contains(&to))
        {
            continue;
        }
        let step = MoveStep::Filling;
        let new = Move { shard, from, to, reason, step, since_ns: at_ns, vouches: false };
        match to {
            Some(_) if counts_at_once => changes.extend(add_owner(map, at_ns, known, new)),
            Some(_) => put(map, new),
            // A move without a new owner only removes a copy, which needs a fully replicated shard.
            None if map.not_whole_of(shard).is_some() => {}
            None => changes.extend(release(map, at_ns, known, Move { vouches: true, ..new })),
        }
    }
    change_owners(map, changes)
}

/// Turns the nodes that have finished copying a shard into its owners.
pub(super) fn count(
    map: &mut ClusterMap,
    at_ns: u64,
    filled: &[(ShardId, Epoch, NodeId)],
) -> Outcome {
    let shards = live_shards(map, filled.iter().map(|(shard, ..)| *shard));
    let mut changes = Vec::new();
    for &(shard, epoch, node) in filled {
        let Some(known) = shards.get(&shard).filter(|known| known.epoch == epoch) else { continue };
        if let Some(&filled) =
            map.move_at(shard, MoveStep::Filling).filter(|filling| filling.to == Some(node))
        {
            changes.extend(add_owner(map, at_ns, known, filled));
        }
    }
    change_owners(map, changes)
}

/// Cancels moves. A move that is `Filling` just ends. A move that is `Counting` releases its new
/// owner again, if the shard can spare it. A move that is `Releasing` cannot be undone.
pub(super) fn cancel(map: &mut ClusterMap, at_ns: u64, shards: &[ShardId]) -> Outcome {
    let mut changes = Vec::new();
    for (id, shard) in live_shards(map, shards.iter().copied()) {
        match map.move_of(id).copied() {
            Some(Move { step: MoveStep::Filling, .. }) => end(map, id),
            Some(known @ Move { step: MoveStep::Counting, to, .. }) => {
                let back = Move { from: to, to: None, reason: MoveReason::Cancelled, ..known };
                changes.extend(release(map, at_ns, &shard, back));
            }
            _ => {}
        }
    }
    change_owners(map, changes)
}

/// Advances the moves of shards whose copies the nodes in `agreed` have just compared and found
/// equal.
pub(super) fn advance(map: &mut ClusterMap, at_ns: u64, shards: &[ShardId], agreed: &[NodeId]) {
    let moving: Vec<ShardId> =
        shards.iter().copied().filter(|id| map.move_of(*id).is_some()).collect();
    let mut changes = Vec::new();
    for (id, shard) in live_shards(map, moving) {
        let Some(&known) = map.move_of(id) else { continue };
        match (known.step, known.from) {
            (MoveStep::Releasing, Some(from)) if !agreed.contains(&from) => {
                // The owners have all writes that were acknowledged at quorum, so quorums do not
                // need the former owner. The move stays until that node has agreed too.
                put(map, Move { vouches: false, ..known });
            }
            (MoveStep::Filling, _) => {}
            (MoveStep::Counting, _) if map.not_whole_of(id).is_some() => {}
            (MoveStep::Counting, Some(_)) => {
                changes.extend(release(map, at_ns, &shard, Move { vouches: true, ..known }));
            }
            _ => end(map, id),
        }
    }
    change_owners(map, changes);
}

/// Advances a move to `Counting`, and returns the shard's owners with the new one added. Does
/// nothing while an owner lacks data. The new owner takes the place of one that has left, if any,
/// so the number of trusted owners that must agree does not fall.
fn add_owner(map: &mut ClusterMap, at_ns: u64, shard: &Shard, known: Move) -> Option<NextReplicas> {
    let to = known.to?;
    let before = map.not_whole_of(shard.id);
    if before.is_some_and(|before| !before.lacking.is_empty()) {
        return None;
    }
    let vouches = before.is_none();
    put(map, Move { step: MoveStep::Counting, since_ns: at_ns, vouches, ..known });
    whole::note(map, shard.id, |known| {
        known.lacking.push(to);
        known.gone = known.gone.saturating_sub(1);
    });
    Some((shard.id, [&shard.owners[..], &[to]].concat()))
}

/// Advances a move to `Releasing`, and returns the shard's owners without the node `from`. Does
/// nothing unless the shard can spare that node.
fn release(map: &mut ClusterMap, at_ns: u64, shard: &Shard, known: Move) -> Option<NextReplicas> {
    let from = known.from.filter(|from| map.can_spare(shard, *from))?;
    put(map, Move { step: MoveStep::Releasing, since_ns: at_ns, ..known });
    whole::note_gone(map, shard.id, from);
    Some((shard.id, shard.owners.iter().copied().filter(|owner| *owner != from).collect()))
}

/// A shard and its next owners.
type NextReplicas = (ShardId, Vec<NodeId>);

/// Gives the shards their new owners, each in a new epoch.
fn change_owners(map: &mut ClusterMap, changes: Vec<NextReplicas>) -> Outcome {
    let changes: BTreeMap<ShardId, Vec<NodeId>> = changes.into_iter().collect();
    if !changes.is_empty() {
        let change =
            |shard: &mut Shard| shard.owners = changes.get(&shard.id).cloned().unwrap_or_default();
        whole::renew(map, |shard| changes.contains_key(&shard.id), change);
    }
    Outcome::Done
}

/// Updates the moves after `new` has replaced the lost owner `old`. It takes that node's place in
/// the moves that are `Counting`. A move from `old` that is still `Filling` ends.
pub(super) fn hand_over(map: &mut ClusterMap, old: NodeId, new: NodeId) {
    for known in cloned_moves(map) {
        let swap = |node: Option<NodeId>| node.map(|node| if node == old { new } else { node });
        match known.step {
            MoveStep::Counting => {
                let vouches = known.vouches && known.to != Some(old);
                put(map, Move { from: swap(known.from), to: swap(known.to), vouches, ..known });
            }
            MoveStep::Filling if known.from == Some(old) => end(map, known.shard),
            _ => {}
        }
    }
}

/// Keeps the node that a shard's move has just added or removed from counting in quorums.
pub(super) fn distrust(map: &mut ClusterMap, shard: ShardId) {
    if let Some(&known) = map.move_of(shard) {
        put(map, Move { vouches: false, ..known });
    }
}

/// Ends the moves that cannot go on, because their shard is gone, or their node has left or was
/// made an owner otherwise.
pub(super) fn forget_impossible(map: &mut ClusterMap) {
    let shards = live_shards(map, map.moves.iter().map(|known| known.shard));
    for known in cloned_moves(map) {
        let Some(shard) = shards.get(&known.shard) else {
            end(map, known.shard);
            continue;
        };
        let owns = |node: &NodeId| shard.owners.contains(node);
        let is_outside = |node: NodeId| is_member(map, node) && !owns(&node);
        let goes_on = match known.step {
            MoveStep::Filling => known.to.is_some_and(is_outside),
            MoveStep::Counting => known.to.as_ref().is_some_and(owns),
            MoveStep::Releasing => known.from.is_some_and(is_outside),
        };
        if !goes_on {
            end(map, known.shard);
        } else if known.step != MoveStep::Releasing && known.from.is_some_and(|from| !owns(&from)) {
            // The owner has left by itself, so the new copy makes up for it.
            put(map, Move { from: None, reason: MoveReason::LostCopy, ..known });
        }
    }
}

/// A copy of the list of moves, so that the caller can change the map while it iterates.
fn cloned_moves(map: &ClusterMap) -> Vec<Move> {
    map.moves.iter().map(|known| **known).collect()
}

/// The shards with these ids that still exist.
fn live_shards(
    map: &ClusterMap,
    ids: impl IntoIterator<Item = ShardId>,
) -> BTreeMap<ShardId, Shard> {
    let mut ids: Vec<ShardId> = ids.into_iter().collect();
    if ids.is_empty() {
        return BTreeMap::new();
    }
    ids.sort_unstable();
    let wanted = map.shards().filter(|place| ids.binary_search(&place.shard.id).is_ok());
    wanted.map(|place| (place.shard.id, place.shard.clone())).collect()
}

fn is_member(map: &ClusterMap, node: NodeId) -> bool {
    map.node(node).is_some_and(Node::is_member)
}

fn put(map: &mut ClusterMap, known: Move) {
    match map.moves.binary_search_by_key(&known.shard, |other| other.shard) {
        Ok(at) => map.moves[at] = Arc::new(known),
        Err(at) => map.moves.insert(at, Arc::new(known)),
    }
}

fn end(map: &mut ClusterMap, shard: ShardId) {
    map.moves.retain(|known| known.shard != shard);
}
