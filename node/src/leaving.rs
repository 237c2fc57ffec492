//! Takes a removed node out of service: it gives its hints, marks and rows to other nodes, and then
//! stays down.
//!
//! A node whose directory was restored from an old copy continues under a new id instead
//! ([`crate::members::new_id`]).
//!
//! The node may not hear of its removal through Raft, because the leader drops it and its
//! connections as soon as the others have agreed. So a node that sees no leader asks its peers for
//! a newer map, which they give to any node.
//!
//! Invariants: a node leaves only if a map says so. It keeps voting until it knows of a committed
//! configuration without it, because without its vote the others might never commit that
//! configuration. It records that it has left only when it has no pending hints, no rows after the
//! end of their group, and no revocations that a recovered cluster lacks. A client is told that a
//! node has left only once its vote is dropped, so that the operator may then stop it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId},
    map::{ClusterMap, NodeState, apply_updates},
    message::{Failure, HandOn, MetaGet, Notice, RaftRole, RaftVoters},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use crate::{
    context::NodeContext,
    data::DataDir,
    hint_delivery::HintDeliveries,
    members::{ClusterMembership, new_id},
    notice::notice,
    repair::{RepairService, marks, push_missing},
};

/// How often a removed node checks whether its vote still counts, and retries handing its hints on.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a node checks whether a vote has been dropped, while a client waits for that.
const VOTE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of this node's departure from the cluster, and the handles that it uses.
pub(crate) struct NodeDeparture {
    cx: Arc<NodeContext>,
    data: Arc<DataDir>,
    membership: Arc<ClusterMembership>,
    deliveries: Arc<HintDeliveries>,
    repairs: Arc<RepairService>,
    /// Set when the node has left and has nothing more to hand on.
    pub(crate) left: watch::Sender<bool>,
    /// Set while the node is removed, but the others still need its vote.
    is_vote_needed: AtomicBool,
}

impl NodeDeparture {
    pub(crate) fn new(
        cx: Arc<NodeContext>,
        data: Arc<DataDir>,
        membership: Arc<ClusterMembership>,
        deliveries: Arc<HintDeliveries>,
        repairs: Arc<RepairService>,
    ) -> Self {
        let left = watch::Sender::new(false);
        let is_vote_needed = AtomicBool::new(false);
        Self { cx, data, membership, deliveries, repairs, left, is_vote_needed }
    }
}

/// Waits until this node is removed from the cluster, and then carries out its departure.
pub(crate) async fn run(departure: Arc<NodeDeparture>) {
    let config = departure.cx.config.leaving.clone();
    let mut timer = departure.cx.ticks().every(Duration::from_millis(config.ask_ms.max(1)));
    let mut maps = departure.cx.routing.changes();

    while !is_removed(&departure.cx.routing.current().map, departure.cx.node) {
        tokio::select! {
            biased;
            () = timer.tick() => {
                let role = departure.cx.meta.role();
                // A node with an old directory never campaigns, so its role does not show that it
                // has no leader.
                let has_no_leader =
                    departure.membership.has_forgotten() || !departure.cx.meta.has_been_led();
                if matches!(role, RaftRole::Candidate | RaftRole::Learner) || has_no_leader {
                    ask_for_removal(&departure.cx).await;
                }
            }
            changed = maps.changed() => if changed.is_err() { return },
        }
    }

    // A node that continues under a new id keeps its data, and hands nothing on.
    let next = next_id(&departure, Duration::from_millis(config.ask_ms.max(1))).await;
    if next.is_none() {
        tracing::warn!(
            "this node is no longer a member of the cluster; it hands its hints to other nodes"
        );
    }
    wait_until_vote_is_dropped(&departure, Duration::from_millis(config.dropped_ms.max(1))).await;
    departure.is_vote_needed.store(false, Ordering::Relaxed);
    if let Some(node) = next {
        return new_id::switch_to(&departure.membership, node).await;
    }

    loop {
        let handed = departure.deliveries.hand_on(HandOn { deadline_ms: config.hand_on_ms }).await;
        if !departure.deliveries.has_pending_hints() && marks::hand_on(&departure.repairs).await {
            break;
        }
        tracing::warn!(
            handed.pending,
            "no running node accepts this node's remaining hints or repair marks; retrying"
        );
        sleep(POLL_INTERVAL).await;
    }

    push_missing::before_leaving(&departure.repairs).await;
    departure.membership.submit_revocations_before_leaving().await;
    match departure.data.run(DataDir::save_left).await {
        Ok(()) => tracing::warn!("this node has left the cluster; it will not start again"),
        // After a restart, the node would learn of its removal again.
        Err(error) => {
            tracing::error!(
                %error,
                "cannot record in the data directory that this node has left the cluster"
            )
        }
    }
    departure.left.send_replace(true);
}

/// The id under which this node continues, or `None` if it leaves.
async fn next_id(departure: &NodeDeparture, pause: Duration) -> Option<NodeId> {
    loop {
        if let Some(node) = new_id::next_id(&departure.membership).await {
            return Some(node);
        }
        match new_id::take_back(&departure.membership).await {
            Ok(next) => return next,
            Err(why) => tracing::warn!("this node cannot join again under a new id yet: {why}"),
        }
        sleep(pause).await;
        ask_for_removal(&departure.cx).await;
    }
}

/// Whether the map lists this node as a former member.
fn is_removed(map: &ClusterMap, node: NodeId) -> bool {
    map.node(node).is_some_and(|node| !node.is_member())
}

/// Waits until the other members no longer need this node's vote.
async fn wait_until_vote_is_dropped(departure: &NodeDeparture, timeout: Duration) {
    let mut until = Instant::now() + timeout;
    loop {
        if !vote_counts(&departure.cx).await {
            return;
        }
        if Instant::now() >= until {
            until += timeout;
            departure.is_vote_needed.store(true, Ordering::Relaxed);
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl NodeDeparture {
    /// Reports that this node cannot leave yet.
    pub(crate) fn leaving_notice(&self) -> Option<Notice> {
        self.is_vote_needed.load(Ordering::Relaxed).then(|| {
            let detail = "this node has left, but the others still need its vote: start those \
                          that are down, or remove them with 'quorate node-ctl remove NODE --yes'";
            notice("left_awaited", false, detail)
        })
    }
}

/// Waits until a node has lost the vote that the change at `index` takes away. The leader drops a
/// vote only after that change, and until then the others may need the node for their majority.
pub(crate) async fn confirm_vote_is_dropped(
    cx: &NodeContext,
    node: NodeId,
    index: MetaIndex,
    deadline: Instant,
) -> Result<(), Failure> {
    let dropped = async {
        while !has_lost_vote(cx, node, index).await {
            sleep(VOTE_POLL_INTERVAL).await;
        }
    };

    timeout_at(deadline, dropped).await.map_err(|_| {
        let detail = format!(
            "the change is made, but node {} still has its vote, because too few voters are up; \
             help: stop no node, start those that are down, and try again",
            cx.name_of(node)
        );
        cx.failure(Code::DeadlineExceeded, detail)
    })
}

/// Whether the committed voters lack this node, or a later change has let it vote again.
async fn has_lost_vote(cx: &NodeContext, node: NodeId, index: MetaIndex) -> bool {
    let map = cx.meta.map();
    let is_current = map.index >= index;
    if is_current && map.node(node).is_some_and(|node| node.state == NodeState::Active) {
        return true;
    }
    if node == cx.node {
        return !vote_counts(cx).await;
    }

    // Before this node has the change, its voters may be from before the other node got its vote.
    is_current && cx.meta.voters().await.is_some_and(|voters| !voters.contains(&node))
}

/// Whether this node is a voter in the committed configuration.
async fn vote_counts(cx: &NodeContext) -> bool {
    let without = |voters: Option<Vec<NodeId>>| voters.is_some_and(|all| !all.contains(&cx.node));
    if without(cx.meta.voters().await) {
        return false;
    }

    // This node may never receive that configuration, so ask the peers too.
    for connection in cx.pool.up() {
        let deadline = Instant::now() + Duration::from_millis(cx.config.leaving.answer_ms);
        let answer = connection.request(&RaftVoters {}, Bytes::new(), deadline).await;
        if answer.is_ok_and(|(answer, _)| without(answer.voters)) {
            return false;
        }
    }
    true
}

/// Installs a peer's map if it says that this node has left. Other maps arrive through Raft.
async fn ask_for_removal(cx: &NodeContext) {
    for connection in cx.pool.up() {
        let request = MetaGet { after: cx.routing.index() };
        let deadline = Instant::now() + Duration::from_millis(cx.config.leaving.answer_ms);
        let max_bytes = cx.config.transport.max_message as usize;
        let answer = connection.exchange(&request, Bytes::new(), deadline, max_bytes).await;
        let Ok((_, payload)) = answer else { continue };
        let known = &cx.routing.current().map;
        let Ok(Some(mut map)) = apply_updates(known, &payload) else { continue };
        // A peer's map has no grants, tokens or deletions, and the known ones must stay in force.
        let updated = Arc::make_mut(&mut map);
        updated.grants.clone_from(&known.grants);
        updated.tokens.clone_from(&known.tokens);
        updated.deletions.clone_from(&known.deletions);
        if map.cluster == cx.cluster && is_removed(&map, cx.node) {
            cx.install(map);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::map::Node;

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
