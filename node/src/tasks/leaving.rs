//! What a removed node does: it gives its hints to others and then stays down.
//!
//! A node whose directory was restored from an old copy continues under a new id instead ([`crate::members::new_id`]).
//!
//! The node may not hear of its removal through Raft, because the leader drops it and its connections as soon as
//! the others have agreed. So a node that sees no leader asks its peers for a newer map, which they give to
//! anybody. Invariants: a node leaves only if a map says so. It keeps voting until it knows of a committed
//! configuration without it, because without its vote the others might never agree on one. It records that it
//! has left only when it has no pending hints.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, apply_updates},
    message::{HandOn, MetaGet, Notice, RaftRole, RaftVoters},
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::{
    core::Core, health::notices::notice, members::new_id, meta::raft::HANDOVER, repair::marks,
    tasks,
};

/// Between two looks at that.
const LOOK: Duration = Duration::from_millis(100);
/// How a removed node leaves the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LeavingConfig {
    /// How often a node without a leader asks whether it is still a member, in milliseconds. Default 2,000.
    /// With less, a node that was removed while it was down finds out sooner.
    pub ask_ms: u64,
    /// How long one peer may take to answer that, in milliseconds. Default 5,000. The map must arrive in this
    /// time.
    pub answer_ms: u64,
    /// How long a removed node waits for the others to agree to go on without its vote, in milliseconds.
    /// Default 10,000. After that it reports that it still waits. It leaves without their agreement only if
    /// all nodes that it reaches run a version that cannot tell.
    pub dropped_ms: u64,
    /// Time for one attempt to give its hints to other nodes, in milliseconds. Default 30,000. After that the
    /// node says how many hints are left, and tries again.
    pub hand_on_ms: u32,
}

impl Default for LeavingConfig {
    fn default() -> Self {
        Self { ask_ms: 2_000, answer_ms: 5_000, dropped_ms: 10_000, hand_on_ms: 30_000 }
    }
}

/// Runs until the node has left, or as long as it lives.
pub(crate) async fn watch(core: Arc<Core>) {
    let config = core.config.leaving.clone();
    let mut timer = interval(Duration::from_millis(config.ask_ms.max(1)));
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut maps = core.directory.changes();
    while !is_removed(&core.directory.current().map, core.node) {
        tokio::select! {
            biased;
            _ = timer.tick() => {
                let role = core.meta.role();
                // One with an old folder never stands for election, whatever it does not hear.
                let is_unled = core.has_forgotten() || !core.meta.has_been_led();
                if matches!(role, RaftRole::Candidate | RaftRole::Learner) || is_unled {
                    ask(&core).await;
                }
            }
            changed = maps.changed() => if changed.is_err() { return },
        }
    }
    let next = next_id(&core, Duration::from_millis(config.ask_ms.max(1))).await;
    if next.is_none() {
        tracing::warn!(
            "this node is no longer a member of the cluster; it hands its hints to other nodes"
        );
    }
    stay_needed(&core, Duration::from_millis(config.dropped_ms.max(1))).await;
    core.awaited.store(false, Ordering::Relaxed);
    if let Some(node) = next {
        return new_id::go_on(&core, node).await;
    }
    loop {
        let handed = core.hand_on(HandOn { deadline_ms: config.hand_on_ms }).await;
        if handed.pending == 0 && marks::hand_on(&core).await {
            break;
        }
        tracing::warn!(
            handed.pending,
            "this node still has hints or repair marks: no other node that is up takes them"
        );
        sleep(LOOK).await;
    }
    match core.data.save_left() {
        Ok(()) => tracing::warn!("this node has left the cluster; it will not start again"),
        // It would find out again.
        Err(error) => {
            tracing::error!(%error, "it could not be written down that this node has left")
        }
    }
    core.left.send_replace(true);
}

/// The id under which this node goes on, or none if it leaves.
async fn next_id(core: &Core, pause: Duration) -> Option<NodeId> {
    loop {
        if let Some(node) = new_id::next_id(core).await {
            return Some(node);
        }
        match new_id::take_back(core).await {
            Ok(next) => return next,
            Err(why) => tracing::warn!("this node cannot join again under a new id yet: {why}"),
        }
        sleep(pause).await;
        ask(core).await;
    }
}

/// Whether the map knows this node as one that is no member any more.
fn is_removed(map: &ClusterMap, node: NodeId) -> bool {
    map.node(node).is_some_and(|node| !node.is_member())
}

/// Waits until the rest can agree on anything without this node's vote.
async fn stay_needed(core: &Core, patience: Duration) {
    let mut until = Instant::now() + patience;
    loop {
        match counts(core).await {
            Some(false) => return,
            // As far as it knows itself.
            None if !follows(core) || Instant::now() >= until => return,
            _ => {}
        }
        if Instant::now() >= until {
            until += patience;
            core.awaited.store(true, Ordering::Relaxed);
        }
        sleep(LOOK).await;
    }
}

impl Core {
    /// That this node cannot leave yet, if so.
    pub(crate) fn leaving_notice(&self) -> Option<Notice> {
        self.awaited.load(Ordering::Relaxed).then(|| {
            let detail = "this node has left, but the others have not agreed to go on without its vote: start \
                          those that are down, or remove them with 'quorate node-ctl remove NODE --yes'";
            notice("left_awaited", false, detail)
        })
    }
}

/// Whether this node has a vote by what it knows itself, which need not be agreed on.
fn follows(core: &Core) -> bool {
    let role = core.meta.role();
    let votes = matches!(role, RaftRole::Leader | RaftRole::Follower);
    votes && core.meta.members().contains(&core.node)
}

/// Whether this node's vote counts, by a committed configuration; none if there is nobody but older nodes to
/// ask.
async fn counts(core: &Core) -> Option<bool> {
    let without = |voters: Option<Vec<NodeId>>| voters.is_some_and(|all| !all.contains(&core.node));
    if without(core.meta.voters().await) {
        return Some(false);
    }
    let mut able = core.pool.up();
    let alone = able.is_empty();
    able.retain(|peer| peer.welcome().minor >= HANDOVER);
    if able.is_empty() && !alone {
        return None;
    }
    for connection in able {
        let deadline = Instant::now() + Duration::from_millis(core.config.leaving.answer_ms);
        let answer = connection.request(&RaftVoters {}, Bytes::new(), deadline).await;
        if answer.is_ok_and(|(answer, _)| without(answer.voters)) {
            return Some(false);
        }
    }
    Some(true)
}

/// Takes a peer's map if it says that this node has left; otherwise Raft brings it.
async fn ask(core: &Core) {
    for connection in core.pool.up() {
        let request = MetaGet { after: core.directory.index() };
        let deadline = Instant::now() + Duration::from_millis(core.config.leaving.answer_ms);
        let most = core.config.transport.max_message as usize;
        let answer = connection.exchange(&request, Bytes::new(), deadline, most).await;
        let Ok((_, payload)) = answer else { continue };
        let known = &core.directory.current().map;
        let Ok(Some(mut map)) = apply_updates(known, &payload) else { continue };
        // What is told has no grants and no tokens; those that are known must go on to hold.
        let told = Arc::make_mut(&mut map);
        told.grants.clone_from(&known.grants);
        told.tokens.clone_from(&known.tokens);
        if map.cluster == core.cluster && is_removed(&map, core.node) {
            tasks::install(core, map);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::map::{Node, NodeState};

    use super::*;

    #[test]
    fn only_a_map_that_knows_a_node_can_say_that_it_has_left() {
        let node = |state| Node {
            id: NodeId(2),
            name: "n2".to_owned(),
            addr: "h:1".to_owned(),
            zone: None,
            state,
            instance: 1,
        };
        let map = |nodes| ClusterMap { nodes, ..ClusterMap::default() };
        assert!(!is_removed(&map(vec![]), NodeId(2)), "a map from before it joined");
        assert!(!is_removed(&map(vec![node(NodeState::Active)]), NodeId(2)));
        assert!(!is_removed(&map(vec![node(NodeState::NonVoter)]), NodeId(2)));
        assert!(is_removed(&map(vec![node(NodeState::Removed)]), NodeId(2)));
    }
}
