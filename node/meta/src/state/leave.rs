//! Removes a member from the cluster. Its shards continue with their other owners.
//!
//! Invariants: owners and membership change in one command, so no map ever has an owner that is no
//! member, and no shard is ever left without an owner. Each shard counts the owners that have left,
//! until the remaining owners have compared their copies and agree ([`super::whole`]). Meanwhile a
//! member cannot leave if the shard still needs it.
//!
//! Commands from before this count existed keep their old meaning: they begin no new epoch. Among
//! `n` owners, a quorum without the leaving member still intersects every quorum of the remaining
//! `n - 1`.

use std::sync::Arc;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    id::{NodeId, PolicyId},
    map::{ClusterMap, Group, NodeState, Policy, ShardPlace},
    shell,
    text::counted,
};

use super::{
    ChangeRefusal, moves,
    nodes::{active, keep_a_voter, not_found},
    refuse, truncate, whole,
};
use crate::if_gone_for_good;

/// The most shards that a refusal names.
const MAX_NAMED_SHARDS: usize = 8;

/// Applies `LeaveNode`, the command from before shards counted the owners that have left. It counts
/// the owner only if some shard is already recorded as not fully replicated.
pub(super) fn leave_uncounted(map: &mut ClusterMap, id: NodeId) -> Result<Outcome, ChangeRefusal> {
    let counts = !map.not_whole.is_empty();
    remove_member(map, id, counts)
}

pub(super) fn leave(map: &mut ClusterMap, id: NodeId) -> Result<Outcome, ChangeRefusal> {
    remove_member(map, id, true)
}

/// Removes a member. With `counts`, each of its shards begins a new epoch and counts the lost
/// owner.
fn remove_member(map: &mut ClusterMap, id: NodeId, counts: bool) -> Result<Outcome, ChangeRefusal> {
    match map.node(id) {
        None => return Err(not_found(id)),
        Some(node) if !node.is_member() => return Ok(Outcome::Done),
        Some(_) => {}
    }
    if map.active_nodes().count() == 1 {
        return Err(refuse(Code::Invalid, "the last node cannot leave"));
    }
    let only: Vec<String> = map.sole_shards(id).map(|place| whole::name(&place)).collect();
    if !only.is_empty() {
        return Err(refuse(Code::Invalid, sole_owner(map, id, &only)));
    }
    if counts {
        check_removable(map, id)?;
    }
    keep_a_voter(map, id)?;

    active(map, id)?.state = NodeState::Removed;
    let owns = |group: &Group| group.shards.iter().any(|shard| shard.owners.contains(&id));
    let any_owned = |policy: &&Policy| policy.groups.iter().any(|group| owns(group));
    let touched: Vec<PolicyId> = map.policies().filter(any_owned).map(|policy| policy.id).collect();
    let mut left = Vec::new();
    for policy in touched {
        let Some(policy) = map.policy_mut(policy) else { continue };
        for group in policy.groups.iter_mut().filter(|group| owns(group)) {
            let shards = Arc::make_mut(group).shards.iter_mut();
            for shard in shards.filter(|shard| shard.owners.contains(&id)) {
                shard.owners.retain(|owner| *owner != id);
                if counts {
                    whole::begin_epoch(shard);
                    left.push(shard.id);
                }
            }
        }
    }

    for shard in left {
        whole::note_gone(map, shard, id);
        moves::distrust(map, shard);
    }
    truncate::gone(map, id);
    Ok(Outcome::Done)
}

/// Refuses if a shard could lose acknowledged writes without this member, because the shard is not
/// fully replicated.
fn check_removable(map: &ClusterMap, id: NodeId) -> Result<(), ChangeRefusal> {
    let needs = |place: &ShardPlace<'_>| {
        place.shard.owners.contains(&id) && !map.can_spare(place.shard, id)
    };
    let needing: Vec<ShardPlace<'_>> = map.shards().filter(needs).collect();
    let Some(first) = needing.first() else { return Ok(()) };

    let name = |id: NodeId| map.node(id).map_or_else(|| id.to_string(), |node| node.name.clone());
    let lacking = map.not_whole_of(first.shard.id).map_or(&[][..], |known| &known.lacking);
    let lacking: Vec<String> =
        lacking.iter().filter(|node| **node != id).map(|node| name(*node)).collect();
    let why = if lacking.is_empty() {
        "has lost a replica, and the others are not in sync yet".to_owned()
    } else {
        format!("is rebuilding on {}", lacking.join(" and "))
    };
    let more = match needing.len() - 1 {
        0 => String::new(),
        1 => ", and 1 more shard is not fully replicated".to_owned(),
        more => format!(", and {more} more shards are not fully replicated"),
    };

    let who = name(id);
    Err(refuse(
        Code::Invalid,
        format!(
            "{who} cannot leave yet: {} {why}{more}; help: keep the other replicas up and try \
             again. If the disk of {who} is lost, start {who} with an empty data directory instead",
            whole::name(first)
        ),
    ))
}

/// The message that refuses to remove the only owner of the shards in `only`.
fn sole_owner(map: &ClusterMap, id: NodeId, only: &[String]) -> String {
    let name = map.name_of(id);
    let more = only.len().saturating_sub(MAX_NAMED_SHARDS);
    let named: Vec<&str> = only.iter().take(MAX_NAMED_SHARDS).map(String::as_str).collect();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!(
        "node {name} has the only replica of {}: {}{more}; help: while it runs, 'quorate node-ctl \
         drain {}' moves them. {}",
        counted(only.len(), "shard"),
        named.join(", "),
        shell::operand(&name),
        if_gone_for_good(map, id)
    )
}
