//! Raft's pre-vote: a follower asks the other voters before it campaigns against a leader that has
//! fallen silent.
//!
//! Each campaign raises the term, and so deposes the leader. A follower that was suspended, or
//! whose own link is bad, would cost the cluster an election each time. openraft's own pre-vote
//! needs a message that the protocol lacks, so its election timer is off while the node follows a
//! leader.
//!
//! Invariants: this only delays a campaign, and by at most [`MAX_PRE_VOTE_ROUNDS`] rounds, because
//! a leader that this node cannot use may have to be deposed although the others hear it. The limit
//! counts rounds instead of time, so a suspended process uses none of it up.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_protocol::id::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::{election::ElectionTimer, quorum::decides, raft_control::RaftControl};

/// How often a follower asks in vain before it campaigns all the same. A round takes a heartbeat or
/// more.
const MAX_PRE_VOTE_ROUNDS: u32 = 16;

/// Lets a follower campaign, by clearing its `is_loyal` flag, once a majority misses the leader
/// too. Runs until it is dropped.
pub(super) async fn watch(control: RaftControl, election_timer: Arc<ElectionTimer>) {
    // After this silence a node reports that it has no leader, and no voter campaigns sooner.
    let limit = Duration::from_millis(2 * control.config.election_timeout_ms);
    let mut rounds = 0;
    loop {
        let left = limit.saturating_sub(election_timer.silence());
        if !left.is_zero() || !election_timer.is_loyal() {
            rounds = 0;
            sleep(if left.is_zero() { limit } else { left }).await;
            continue;
        }

        rounds += 1;
        let next = Instant::now() + Duration::from_millis(control.config.heartbeat_ms);
        let may_campaign = rounds > MAX_PRE_VOTE_ROUNDS || is_missed_by_majority(&control).await;

        // The leader may have spoken while the others were being asked.
        if may_campaign && election_timer.silence() >= limit {
            election_timer.set_loyal(&control.raft, false);
        }
        sleep_until(next).await;
    }
}

/// Whether a majority of the voters, counting this node, says that it has no leader.
async fn is_missed_by_majority(control: &RaftControl) -> bool {
    let members = control.metrics().membership_config;
    let limit = Duration::from_millis(control.config.election_timeout_ms / 2);
    let ask =
        |id| async move { control.transport.lacks_leader(NodeId(id), limit).await.then_some(id) };
    let mut answers: FuturesUnordered<_> =
        members.voter_ids().filter(|id| *id != control.node).map(ask).collect();
    let mut missing = BTreeSet::from([control.node]);
    while !decides(members.membership().get_joint_config(), &missing) {
        let Some(answer) = answers.next().await else { return false };
        missing.extend(answer);
    }
    true
}
