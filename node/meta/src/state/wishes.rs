//! Records the operator's *wishes*, from which the leader plans moves of shards. Examples are to
//! rebalance, or to drain a node, which moves all shards off it. It also records the number of
//! copies that each group should have.
//!
//! Invariants: before the first wish nothing is recorded, and no command of an earlier version
//! records anything, so replaying an old log gives the same state as before. From then on a group
//! keeps its number of copies until an operator asks for another one. Only members are listed as
//! draining, and at least one member is not.

use std::sync::Arc;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    id::{GroupId, NodeId, PolicyId},
    map::{ClusterMap, Draining, Group, GroupCopies, Node, Policy, Wish},
};

use super::{ChangeRefusal, nodes, policies, refuse};

pub(super) fn wish(map: &mut ClusterMap, wish: Wish) -> Result<Outcome, ChangeRefusal> {
    check(map, wish)?;
    keep_copies(map);
    let wishes = Arc::make_mut(&mut map.wishes);
    match wish {
        Wish::KeepCopies => {}
        Wish::Drain { node, leave } => {
            wishes.draining.retain(|known| known.node != node);
            wishes.draining.push(Draining { node, leave });
            wishes.draining.sort_by_key(|known| known.node);
        }
        Wish::StopDrain { node } => wishes.draining.retain(|known| known.node != node),
        Wish::Rebalance => wishes.rebalance = true,
        Wish::StopRebalance => wishes.rebalance = false,
        Wish::StopAll => {
            wishes.draining = Vec::new();
            wishes.rebalance = false;
        }
        Wish::Copies { policy, copies } => {
            // Without entries of their own, all groups of the policy follow its new number.
            if let Some(all) = &mut wishes.copies {
                all.retain(|entry| entry.policy != policy);
            }
            map.policy_mut(policy).ok_or_else(policies::no_policy)?.replication = copies;
        }
    }
    Ok(Outcome::Done)
}

fn check(map: &ClusterMap, wish: Wish) -> Result<(), ChangeRefusal> {
    // The members that can take shards.
    let takers = || map.active_nodes().map(|node| node.id).filter(|node| !map.is_draining(*node));
    match wish {
        Wish::Drain { node, .. } if !is_member(map, node) => Err(nodes::not_found(node)),
        Wish::Drain { node, .. } if takers().all(|taker| taker == node) => {
            let name = map.name_of(node);
            let detail =
                format!("no other node could take the shards of node {name}; help: add a node");
            Err(refuse(Code::Invalid, detail))
        }
        Wish::Drain { node, leave: true } => nodes::keep_a_voter(map, node),
        Wish::Copies { policy, .. } if map.policies().all(|known| known.id != policy) => {
            Err(policies::no_policy())
        }
        Wish::Copies { copies: 0, .. } => {
            Err(refuse(Code::Invalid, "a shard needs at least one copy"))
        }
        Wish::Copies { copies, .. } if copies as usize > takers().count() => {
            let nodes = takers().count();
            let detail = format!(
                "{copies} copies need {copies} nodes, and only {nodes} can take shards; help: add nodes first"
            );
            Err(refuse(Code::Invalid, detail))
        }
        _ => Ok(()),
    }
}

/// Records whether a member's disk has enough free space. This is no operator's wish, so it records
/// nothing else and starts no copying.
pub(super) fn set_room(map: &mut ClusterMap, node: NodeId, has_room: bool) -> Outcome {
    if is_member(map, node) && map.is_nearly_full(node) == has_room {
        let full = &mut Arc::make_mut(&mut map.wishes).nearly_full;
        full.retain(|known| *known != node);
        if !has_room {
            full.push(node);
        }
        full.sort_unstable();
    }
    Outcome::Done
}

/// Records the number of copies that each existing group should keep, unless that was done before.
pub(super) fn keep_copies(map: &mut ClusterMap) {
    if map.wishes.copies.is_some() {
        return;
    }
    let members = map.active_nodes().count();
    let entries = map.policies().flat_map(|policy| {
        entries(policy, |group| {
            let owners = group.shards.iter().map(|shard| shard.owners.len()).max().unwrap_or(1);
            let copies = u32::try_from(owners).unwrap_or(u32::MAX);
            // A group that is on all members would have had more copies if there had been nodes for
            // them.
            if owners >= members { copies.max(policy.replication) } else { copies }
        })
    });
    let entries = entries.collect();
    set_copies(map, entries);
}

/// Records the number of copies that each group of a policy should have, so that it stays when the
/// policy's number changes.
pub(super) fn pin_copies(map: &mut ClusterMap, policy: PolicyId) {
    let Some(known) = &map.wishes.copies else { return };
    let Some(policy) = map.policies().find(|known| known.id == policy) else { return };
    let is_other = |entry: &&GroupCopies| {
        entry.policy != policy.id && map.policies().any(|live| live.id == entry.policy)
    };
    let mut all = entries(policy, |group| map.copies_wanted(policy, group.id).unwrap_or(1));
    all.extend(known.iter().filter(is_other));
    set_copies(map, all);
}

/// One entry for each run of groups that want the same number of copies.
fn entries(policy: &Policy, copies: impl Fn(&Group) -> u32) -> Vec<GroupCopies> {
    let mut groups: Vec<(GroupId, u32)> =
        policy.groups.iter().map(|group| (group.id, copies(group))).collect();
    groups.sort_unstable();
    let lasts = groups.chunk_by(|a, b| a.1 == b.1).filter_map(<[_]>::last);
    lasts.map(|&(last, copies)| GroupCopies { policy: policy.id, last, copies }).collect()
}

fn set_copies(map: &mut ClusterMap, mut entries: Vec<GroupCopies>) {
    entries.sort_by_key(|entry| (entry.policy, entry.last));
    Arc::make_mut(&mut map.wishes).copies = Some(entries);
}

/// Forgets the wishes of a node that has left, and all drains once no other member is left to take
/// shards.
pub(super) fn forget_impossible(map: &mut ClusterMap) {
    if let Some(at) = map.wishes.nearly_full.iter().position(|node| !is_member(map, *node)) {
        Arc::make_mut(&mut map.wishes).nearly_full.remove(at);
    }
    let has_taker = map.active_nodes().any(|node| !map.is_draining(node.id));
    let goes_on = |draining: &&Draining| has_taker && is_member(map, draining.node);
    let draining: Vec<Draining> = map.wishes.draining.iter().filter(goes_on).copied().collect();
    if draining != map.wishes.draining {
        Arc::make_mut(&mut map.wishes).draining = draining;
    }
}

fn is_member(map: &ClusterMap, node: NodeId) -> bool {
    map.node(node).is_some_and(Node::is_member)
}
