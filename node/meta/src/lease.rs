//! Makes a leader step down when no majority confirms it. Raft implementations call this "check
//! quorum".
//!
//! openraft lets a leader keep its term for as long as it hears of no higher one. That is safe only
//! while every voter remembers its vote. A voter that has helped to elect another leader, and has
//! then lost its metadata, would follow the old leader again, and the two would commit a second
//! history.
//!
//! Invariants: if no majority has answered a leader for two election timeouts, and a direct check
//! finds no majority either, the leader needs a new election. A node that has lost its metadata
//! does not vote in it. The former leader campaigns only once it reaches a majority again, because
//! each campaign raises its term, and a higher term would depose the leader that the others have
//! elected meanwhile. A leader that no majority confirms refuses changes, so that the client asks
//! another node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_protocol::id::NodeId;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    MetaConfig,
    command::TermVote,
    election::ElectionTimer,
    metrics::{MetaRaftMetrics, Observe, since_majority_answered},
    quorum::decides,
    raft_control::RaftControl,
    serve::take_vote,
    stall::DiskStallTracker,
};

/// No node has this id. A vote for it is the lowest of its term, so it stands in no candidate's
/// way.
const NO_NODE_ID: u64 = 0;

/// Whether this node leads, and no majority has answered it for so long that the others may have
/// elected another leader.
pub(super) fn has_expired(
    metrics: &MetaRaftMetrics,
    election_timer: &ElectionTimer,
    config: &MetaConfig,
) -> bool {
    // A new leader has had no answer yet, so its silence counts from its election.
    let silence = since_majority_answered(metrics).unwrap_or_else(|| election_timer.silence());
    metrics.state.is_leader() && silence >= Duration::from_millis(2 * config.election_timeout_ms)
}

/// Checks at every heartbeat whether this leader must step down, until `cancel` fires.
pub(super) async fn watch(
    control: RaftControl,
    election_timer: Arc<ElectionTimer>,
    stall: Arc<DiskStallTracker>,
    cancel: CancellationToken,
) {
    let work = async {
        loop {
            control.ticks.next(Duration::from_millis(control.config.heartbeat_ms)).await;
            // While the disk is stalled, Raft's timers stand still, and no vote can be stored.
            if !stall.is_on()
                && !stall.has_resigned()
                && control.raft.observe(|now| has_expired(now, &election_timer, &control.config))
            {
                step_down_unless_confirmed(&control, &election_timer).await;
            }
        }
    };
    tokio::select! {
        biased;
        () = cancel.cancelled() => {}
        () = work => {}
    }
}

/// Asks the voters directly, and steps down unless a majority answers. After stepping down, it
/// returns only when the node may campaign again.
async fn step_down_unless_confirmed(control: &RaftControl, election_timer: &ElectionTimer) {
    let before = control.metrics();
    let configs = before.membership_config.membership().get_joint_config();
    let is_majority = |up: &BTreeSet<u64>| decides(configs, up);
    // Heartbeats may have been delayed by this node itself, for example while it was suspended.
    if is_majority(&control.up(is_majority).await) || control.metrics().vote != before.vote {
        return;
    }

    tracing::warn!(
        "this node is no longer the metadata leader, because no majority of the voting nodes \
         answers"
    );
    // The library has no call for stepping down, but it steps down when it sees a higher term.
    let higher = TermVote::new(before.current_term + 1, NO_NODE_ID);
    election_timer.isolate(true);
    election_timer.apply_to(&control.raft);
    // An error means that Raft has stopped, which `Meta::failure` reports.
    let _ = take_vote(&control.raft, higher).await;

    // Once a majority is connected again, its leader gets an election timeout to speak first.
    let mut alone_at = Instant::now();
    while alone_at.elapsed() < Duration::from_millis(control.config.election_timeout_ms) {
        sleep(Duration::from_millis(control.config.heartbeat_ms)).await;
        if control.metrics().vote != higher {
            break;
        }
        let is_connected =
            |id: &u64| *id == control.node || control.transport.is_connected(NodeId(*id));
        if !is_majority(&before.membership_config.voter_ids().filter(is_connected).collect()) {
            alone_at = Instant::now();
        }
    }
    election_timer.isolate(false);
    election_timer.apply_to(&control.raft);
}
