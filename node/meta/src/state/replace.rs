//! Replaces a node whose disk is lost with a new node.
//!
//! Invariants: the new node has a new id, so that a copy on the lost disk is never attributed to
//! it. A node that returns with an empty disk keeps its name. One command gives the new node the
//! old node's shards and ends the old node's membership. Each of these shards begins a new epoch,
//! and the new node is marked as lacking until other owners have agreed with it ([`super::whole`]).
//! A replacement is never refused because too few copies remain, since the disk is lost in any
//! case.

use quorate_protocol::{
    change::Outcome,
    code::Code,
    id::NodeId,
    map::{ClusterMap, Node, NodeState, Shard},
};

use super::{
    ChangeRefusal, check_name, moves,
    nodes::{active, check_place, not_found, place},
    refuse, take_id, truncate, whole,
};

/// The new node, as it describes itself.
pub(super) struct ReplacementNode<'a> {
    pub(super) name: &'a str,
    pub(super) addr: &'a str,
    pub(super) zone: Option<&'a str>,
    /// The random number that identifies its data directory.
    pub(super) instance: u128,
}

/// Replaces the node `old`, and returns the id of the node that has taken its place.
pub(super) fn replace(
    map: &mut ClusterMap,
    old: NodeId,
    new: &ReplacementNode<'_>,
) -> Result<Outcome, ChangeRefusal> {
    let ReplacementNode { name, addr, zone, instance } = *new;
    check_name("node", name)?;
    check_place(addr, zone)?;
    let lost = map.node(old).ok_or_else(|| not_found(old))?;

    // `now` is the newcomer's id, if it is a member already.
    let now = map.member_named(name).filter(|now| now.instance == instance).map(|now| now.id);
    if let Some(id) = now.filter(|now| *now == old || !lost.is_member()) {
        // The request is a repetition, so only the address and the zone can change.
        place(active(map, id)?, addr, zone);
        return Ok(Outcome::Node(id));
    }

    if !lost.is_member() {
        let detail = match map.member_named(&lost.name) {
            Some(now) => {
                format!(
                    "node {} was replaced already: its id is {} now, not {old}",
                    now.name, now.id
                )
            }
            None => {
                format!(
                    "node {} has left; help: join with a new name and an empty directory",
                    lost.name
                )
            }
        };
        return Err(refuse(Code::AlreadyExists, detail));
    }

    if let Some(id) = now {
        // An operator has chosen an existing member to take the place of the lost one.
        hand_over(map, old, id)?;
        return Ok(Outcome::Node(id));
    }

    if lost.name != name && map.nodes.iter().any(|node| node.name == name) {
        let detail = format!(
            "another node has or had the name {name}; help: use the name {}, or a new one",
            lost.name
        );
        return Err(refuse(Code::AlreadyExists, detail));
    }

    // The new node inherits the operator's choice of whether the lost one may vote.
    let state = lost.state;
    let id = NodeId(take_id!(map.next.node)?);
    map.nodes.push(Node {
        id,
        name: name.to_owned(),
        addr: addr.to_owned(),
        zone: zone.map(str::to_owned),
        state,
        instance,
    });
    hand_over(map, old, id)?;
    Ok(Outcome::Node(id))
}

/// Removes the member `old`, and gives its shards to `new`. It refuses if both own the same shard,
/// because two copies on one disk count as one.
fn hand_over(map: &mut ClusterMap, old: NodeId, new: NodeId) -> Result<(), ChangeRefusal> {
    let owns_both = |owners: &[NodeId]| owners.contains(&old) && owners.contains(&new);
    if let Some(place) = map.shards().find(|place| owns_both(&place.shard.owners)) {
        let shard = place.shard.id;
        let old = map.name_of(old);
        let new = map.name_of(new);
        let detail = format!(
            "nodes {old} and {new} both have a replica of shard {shard}; help: choose a new node, which \
             has no shards yet"
        );
        return Err(refuse(Code::Invalid, detail));
    }
    active(map, old)?.state = NodeState::Removed;
    let take_over = |shard: &mut Shard| {
        shard.owners.iter_mut().filter(|owner| **owner == old).for_each(|owner| *owner = new);
    };
    for shard in whole::renew(map, |shard| shard.owners.contains(&old), take_over) {
        whole::note(map, shard, |known| {
            known.lacking.retain(|node| *node != old);
            known.lacking.push(new);
            known.lacking.sort_unstable();
        });
    }
    moves::hand_over(map, old, new);
    truncate::gone(map, old);
    Ok(())
}
