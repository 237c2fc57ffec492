//! Adds, updates and removes the members of the cluster.
//!
//! Invariant: a node's id and instance belong together for ever, so an id is never given to another
//! disk. The *instance* is a random number that identifies a data directory. Only
//! [`super::replace`] gives a node's name to another disk, and then under a new id.

use quorate_protocol::{
    change::Outcome,
    code::Code,
    id::NodeId,
    map::{ClusterMap, Node, NodeState},
    shell,
};

use super::{ChangeRefusal, check_name, refuse, take_id, truncate};

/// Adds a member. If it is a member already with the same data directory, this only updates its
/// address and zone.
pub(super) fn add(
    map: &mut ClusterMap,
    name: &str,
    addr: &str,
    zone: Option<&str>,
    instance: u128,
) -> Result<Outcome, ChangeRefusal> {
    check_name("node", name)?;
    check_place(addr, zone)?;

    // Several nodes may have had this name, because a replaced node stays in the map. `replaced` is
    // a former member with this data directory. `known` is the member with the name if there is
    // one, and otherwise a former member.
    let named = |node: &Node| node.name == name;
    let replaced = map.nodes.iter().find(|node| named(node) && node.instance == instance);
    let replaced = replaced.filter(|node| !node.is_member()).map(|node| node.id);
    let is_member = map.member_named(name).is_some();
    if let Some(known) =
        map.nodes.iter_mut().find(|node| named(node) && node.is_member() == is_member)
    {
        if !is_member {
            return Err(refuse(
                Code::AlreadyExists,
                format!("node {name} has left; help: join with a new name and an empty directory"),
            ));
        }
        if let Some(replaced) = replaced {
            return Err(refuse(
                Code::AlreadyExists,
                format!(
                    "this is an old data directory of node {name}, whose id has changed from \
                     {replaced} to {}; help: stop one of the two processes",
                    known.id
                ),
            ));
        }
        if known.instance != instance {
            return Err(refuse(
                Code::AlreadyExists,
                format!(
                    "node {name} is registered with another data directory; help: if that is lost, \
                     start the node again once all members run this version"
                ),
            ));
        }

        place(known, addr, zone);
        return Ok(Outcome::Node(known.id));
    }

    let id = NodeId(take_id!(map.next.node)?);
    map.nodes.push(Node {
        id,
        name: name.to_owned(),
        addr: addr.to_owned(),
        zone: zone.map(str::to_owned),
        state: NodeState::Active,
        instance,
    });
    Ok(Outcome::Node(id))
}

pub(super) fn update(
    map: &mut ClusterMap,
    id: NodeId,
    addr: &str,
    zone: Option<&str>,
) -> Result<Outcome, ChangeRefusal> {
    check_place(addr, zone)?;
    place(active(map, id)?, addr, zone);
    Ok(Outcome::Done)
}

/// Removes a member that owns no shards. An owner is refused, because its copies would be lost
/// silently.
pub(super) fn remove(map: &mut ClusterMap, id: NodeId) -> Result<Outcome, ChangeRefusal> {
    match map.node(id) {
        None => return Err(not_found(id)),
        Some(node) if node.state == NodeState::Removed => return Ok(Outcome::Done),
        Some(_) => {}
    }
    if map.shards().any(|place| place.shard.owners.contains(&id)) {
        return Err(refuse(
            Code::Invalid,
            format!(
                "node {0} still has shards; help: 'quorate node-ctl drain {1}' moves them",
                map.name_of(id),
                shell::operand(&map.name_of(id))
            ),
        ));
    }
    if map.active_nodes().count() == 1 {
        return Err(refuse(Code::Invalid, "the last node cannot leave"));
    }
    active(map, id)?.state = NodeState::Removed;
    truncate::gone(map, id);
    Ok(Outcome::Done)
}

/// Sets whether a member may vote. At least one must, because without a voter the metadata could
/// never change again.
pub(super) fn set_voting(
    map: &mut ClusterMap,
    id: NodeId,
    votes: bool,
) -> Result<Outcome, ChangeRefusal> {
    if !votes {
        keep_a_voter(map, id)?;
    }
    active(map, id)?.state = if votes { NodeState::Active } else { NodeState::NonVoter };
    Ok(Outcome::Done)
}

/// Refuses unless a node other than `without` may vote.
pub(super) fn keep_a_voter(map: &ClusterMap, without: NodeId) -> Result<(), ChangeRefusal> {
    let mut others = map.nodes.iter().filter(|node| node.id != without);
    if others.any(|node| node.state == NodeState::Active) {
        return Ok(());
    }
    Err(refuse(Code::Invalid, "no other node may vote on metadata; help: promote one first"))
}

pub(super) fn set_zone(
    map: &mut ClusterMap,
    id: NodeId,
    zone: Option<&str>,
) -> Result<Outcome, ChangeRefusal> {
    if let Some(zone) = zone {
        check_name("zone", zone)?;
    }
    active(map, id)?.zone = zone.map(str::to_owned);
    Ok(Outcome::Done)
}

/// The member with this id, whether it votes or not.
pub(super) fn active(map: &mut ClusterMap, id: NodeId) -> Result<&mut Node, ChangeRefusal> {
    map.nodes.iter_mut().find(|node| node.id == id && node.is_member()).ok_or_else(|| not_found(id))
}

pub(super) fn not_found(id: NodeId) -> ChangeRefusal {
    refuse(Code::NodeNotFound, format!("no member has id {id}"))
}

/// Sets a node's address and zone.
pub(super) fn place(node: &mut Node, addr: &str, zone: Option<&str>) {
    addr.clone_into(&mut node.addr);
    node.zone = zone.map(str::to_owned);
}

/// Refuses an invalid address or zone.
pub(super) fn check_place(addr: &str, zone: Option<&str>) -> Result<(), ChangeRefusal> {
    let valid = addr.len() <= 255
        && addr.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
    if !valid {
        return Err(refuse(Code::Invalid, "node address must be HOST:PORT, at most 255 bytes"));
    }
    match zone {
        Some(zone) => check_name("zone", zone),
        None => Ok(()),
    }
}
