//! Builds the advice on how to remove a member that is permanently gone, and says when a member
//! must not be removed.
//!
//! Invariant: the advice is a pure function of the map, and names only steps that work without the
//! member. It follows the rules of `state/leave.rs`, so it names `remove` alone only if that
//! command would be accepted.

use std::collections::BTreeMap;

use quorate_protocol::{
    change::Change,
    id::{NodeId, PolicyId},
    map::{ClusterMap, ShardPlace},
    restore::Unfinished,
    shell,
};

/// The advice names the groups of a policy one by one up to this number. Beyond it, it names the
/// whole policy if every group has lost a shard.
const NAMED_GROUPS: usize = 8;
/// The most commands that the advice names.
const NAMED_COMMANDS: usize = 12;

/// What to do about a member that will not return, as a sentence without its full stop.
pub fn if_gone_for_good(map: &ClusterMap, node: NodeId) -> String {
    let name = map.name_of(node);
    let remove = format!("'quorate node-ctl remove {}'", shell::arguments(&[&name], "--yes"));
    let start_empty = format!("run 'quorate node' as {name} with an empty data directory");

    let is_needed = |place: &ShardPlace<'_>| {
        place.shard.owners.contains(&node) && !map.can_spare(place.shard, node)
    };
    let needed: Vec<ShardPlace<'_>> = map.shards().filter(is_needed).collect();
    if needed.is_empty() {
        return format!("If it is gone for good, run {remove}");
    }
    // Other owners still have points of such a shard, so it must not be deleted.
    if needed.iter().any(|place| place.shard.owners.len() > 1) {
        return format!(
            "If it is gone for good, {start_empty}, because its shards have too few complete copies to remove it"
        );
    }

    let mut commands = delete_commands(&needed);
    let more = match commands.len().saturating_sub(NAMED_COMMANDS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    commands.truncate(NAMED_COMMANDS);

    // Writers create a deleted group again at once, and the node must get no shard of that one.
    let has_taker =
        map.active_nodes().any(|member| member.id != node && !map.is_draining(member.id));
    let keep_off = if has_taker && !map.is_draining(node) {
        format!("keep new shards off it with 'quorate node-ctl drain {}', ", shell::operand(&name))
    } else {
        String::new()
    };

    format!(
        "If it is gone for good, so are the shards that only it had. To remove it, \
         {keep_off}delete the data that includes those shards, on all nodes, with {}{more}, and \
         then run {remove}. To keep the rest of that data, {start_empty} instead",
        commands.join(" and ")
    )
}

/// The reason, if any, to refuse a removal because all other members are being drained. The state
/// machine would accept the removal, and silently end all drains.
pub(super) fn last_undrained_node(map: &ClusterMap, change: &Change) -> Option<String> {
    let (Change::Leave { node } | Change::LeaveNode { node } | Change::RemoveNode { node }) =
        change
    else {
        return None;
    };
    let mut takers = map.active_nodes().filter(|member| !map.is_draining(member.id));
    let drained = map.wishes.draining.first().filter(|_| takers.all(|taker| taker.id == *node))?;
    Some(format!(
        "all members but {} are being drained, so no node could take its shards; help: add a node, \
         or end a drain with 'quorate node-ctl drain {}'",
        map.name_of(*node),
        shell::arguments(&[&map.name_of(drained.node)], "--stop")
    ))
}

/// The commands that delete these shards.
fn delete_commands(places: &[ShardPlace<'_>]) -> Vec<String> {
    let mut by_policy: BTreeMap<PolicyId, Vec<ShardPlace<'_>>> = BTreeMap::new();
    for place in places.iter() {
        by_policy.entry(place.policy.id).or_default().push(*place);
    }
    let mut commands = Vec::new();
    for mut places in by_policy.into_values() {
        places.dedup_by_key(|place| place.group.id);
        let Some(&ShardPlace { database, policy, .. }) = places.first() else { continue };
        let name = database.name.as_str();

        // If every one of a policy's many groups is affected, one drop replaces a long list of
        // commands.
        let is_whole = places.len() > NAMED_GROUPS && places.len() == policy.groups.len();
        if Unfinished::of(database).is_some() || (is_whole && database.policies.len() == 1) {
            commands.push(format!("'quorate db drop {}'", shell::operand(name)));
        } else if is_whole && policy.id != database.default_policy {
            let arguments = shell::arguments(&[name, &policy.name], "--yes");
            commands.push(format!("'quorate rp drop {arguments}'"));
        } else {
            for place in places {
                let arguments = shell::arguments(&[name, &place.group.id.to_string()], "--yes");
                commands.push(format!("'quorate rp delete-group {arguments}'"));
            }
        }
    }
    commands.dedup();
    commands
}
