//! Tells health checks whether this client can currently write points with present-day timestamps.
//!
//! Invariants: the answer comes from memory, without asking a node. One policy that has lost its
//! owners does not make a client unhealthy while the cluster works for other policies. Otherwise
//! all gateways would fail their health checks at once, and a load balancer would drop them all.

use quorate_protocol::{
    consistency::Level,
    id::NodeId,
    map::{ClusterMap, NodeState, Shard},
};

use crate::{
    core::ClientCore,
    error::{Advice, Explanation},
};

/// Returns the reason why writes at this level would fail now, if there is one.
pub(crate) fn cannot_write(core: &ClientCore, level: Level) -> Option<Explanation> {
    if let Err(closed) = core.check_open() {
        return Some(closed.into_reason().1);
    }

    let map = core.topology.map();
    let mut able = core.live();
    if able.is_empty() {
        let unreachable = "no node of the cluster is reachable";
        return Some(match core.lockout() {
            Some(lockout) => lockout.map_facts(|lockout| format!("{unreachable}; {lockout}")),
            None => core.with_expiry(unreachable.into()),
        });
    }
    able.retain(|node| !core.disk_refusals.has(*node));
    let now = i64::try_from(core.env.clock.wall_ns()).unwrap_or(i64::MAX);
    if can_write(&map, &able, level, now) {
        return None;
    }
    let others = map.active_nodes().filter(|node| !able.contains(&node.id));
    let others = others.map(|node| {
        let state = if core.is_live(node.id) { "refuses writes" } else { "is not reachable" };
        format!("{} {state}", node.name)
    });
    let others = others.collect::<Vec<_>>().join(", ");
    let facts = format!("writes at consistency {level} fail: {others}");
    Some(Explanation::new(facts).advise([Advice::CheckNodes]))
}

/// Whether writes can succeed if only the nodes in `able` accept them. If those nodes are a
/// majority, one writable policy is enough. If they are a minority, no shard group can be created,
/// so every policy that has a group for the present time must be writable.
fn can_write(map: &ClusterMap, able: &[NodeId], level: Level, now: i64) -> bool {
    let reaches = |shard: &Shard| match level {
        // Level `any` needs only one node, because any node can keep a hint.
        Level::Any => !able.is_empty(),
        level => {
            let owners = shard.owners.iter().filter(|owner| able.contains(owner));
            owners.count() >= level.required(shard.owners.len())
        }
    };
    let groups = map.policies().filter_map(|policy| policy.group_at(now));
    let writable: Vec<bool> = groups.map(|group| group.shards.iter().all(reaches)).collect();
    let voters = map.nodes.iter().filter(|node| node.state == NodeState::Active);
    if 2 * voters.clone().filter(|node| able.contains(&node.id)).count() > voters.count() {
        writable.is_empty() || writable.contains(&true)
    } else {
        !writable.is_empty() && !writable.contains(&false)
    }
}
