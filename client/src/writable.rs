//! Whether writes of the present time can succeed through this client, for health checks.
//!
//! Invariants: the answer comes from memory, without asking a node. One policy that has lost its owners does not make a
//! client unhealthy while the cluster works for other policies, because a load balancer would then drop every gateway.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::NodeId,
    map::{ClusterMap, NodeState, Shard},
};
use tokio::time::Instant;

use crate::Client;

/// How long a refusal counts. A client that is called unhealthy may get no more writes that could prove otherwise.
const REMEMBERED: Duration = Duration::from_secs(10);

/// When each node last said that it cannot store anything.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeMap<NodeId, Instant>>);

impl Refusals {
    /// Takes note of why a node has not stored a copy.
    pub(crate) fn note(&self, node: NodeId, code: Code) {
        if matches!(code, Code::DiskFull | Code::Poisoned) {
            self.lock().insert(node, Instant::now());
        }
    }

    fn has(&self, node: NodeId) -> bool {
        self.lock().get(&node).is_some_and(|at| at.elapsed() < REMEMBERED)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Says why this client cannot write points of the present time at this level, if so: too few nodes are connected,
    /// or they have just refused writes because of their disks. It asks no node, so health checks may call it often.
    #[must_use]
    pub fn cannot_write(&self, level: Level) -> Option<String> {
        let (map, mut able) = (self.map(), self.up());
        if able.is_empty() {
            return Some("no node of the cluster is reachable".to_owned());
        }
        able.retain(|node| !self.core.refusals.has(*node));
        let now = i64::try_from(self.core.env.clock.wall_ns()).unwrap_or(i64::MAX);
        if can_write(&map, &able, level, now) {
            return None;
        }
        let others = map.active_nodes().filter(|node| !able.contains(&node.id));
        let others = others.map(|node| {
            let state =
                if self.core.is_live(node.id) { "refuses writes" } else { "is not reachable" };
            format!("{} {state}", node.name)
        });
        let others = others.collect::<Vec<_>>().join(", ");
        Some(format!("writes at consistency {level} fail: {others}; see 'quorate status'"))
    }
}

/// With a majority of the nodes, it is enough that some policy can be written. With a minority, every policy in use must
/// have its owners there, since no group can be created.
fn can_write(map: &ClusterMap, able: &[NodeId], level: Level, now: i64) -> bool {
    let reaches = |shard: &Shard| match level {
        // Any node can keep a hint.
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
