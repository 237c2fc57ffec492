//! Leadership transfer: another voter becomes the leader before the current one stops or loses its
//! vote.
//!
//! openraft's own transfer needs a message that the protocol lacks, and a voter refuses every
//! candidate while its leader's lease lasts. So the leader blocks new proposals, waits until a
//! voter has its whole log, and asks that voter to stand for election
//! ([`super::RaftTransport::stand`]). The successor first announces the vote that it is about to
//! request, because a voter that accepts any higher vote gives up the lease.
//!
//! Invariants: votes are accepted and persisted by openraft's own rules, which never return to a
//! lower vote. A leader is elected as always, by a majority whose logs are no longer than its own,
//! so a handover decides only when the election happens. A failed handover leaves the leader in
//! place, or leads to an election that no lease delays.

use std::{collections::BTreeSet, time::Duration};

use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, NodeState},
};
use tokio::time::{Instant, timeout_at};

use super::{
    MetaError, Peer,
    command::TermVote,
    metrics::{MetaRaftMetrics, Observe},
    quorum::{decides, majority},
    raft_control::RaftControl,
};

/// How a handover ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandoverOutcome {
    /// Another node leads.
    Done,
    /// The handover timed out and can be tried again.
    Failed,
    /// No voter that is up could take over, or one of them is too old to be part of it.
    Impossible,
}

impl RaftControl {
    /// Transfers leadership to another voter. Voters that keep their vote are tried in turn, the
    /// one with the longest log first.
    pub(super) async fn hand_over(&self, map: &ClusterMap, up: &BTreeSet<u64>) -> HandoverOutcome {
        self.hand_over_within(map, up, Duration::from_millis(self.config.handover_ms)).await
    }

    pub(super) async fn hand_over_within(
        &self,
        map: &ClusterMap,
        up: &BTreeSet<u64>,
        limit: Duration,
    ) -> HandoverOutcome {
        let deadline = Instant::now() + limit;
        // Pending proposals finish first, and new ones wait for the next leader.
        let Ok(_closed) = timeout_at(deadline, self.proposals.write()).await else {
            return HandoverOutcome::Failed;
        };
        let now = self.metrics();
        if !now.state.is_leader() {
            return HandoverOutcome::Done;
        }

        let successors = successors(map, &now, up);
        if successors.is_empty() {
            return HandoverOutcome::Impossible;
        }

        for successor in successors {
            if self.has_all(successor, deadline).await
                && self.request_takeover(map, successor, deadline).await
            {
                tracing::info!(node = successor, "transferred the metadata leadership");
                return HandoverOutcome::Done;
            }
        }
        HandoverOutcome::Failed
    }

    /// Waits until a follower has all of this leader's log.
    async fn has_all(&self, id: u64, deadline: Instant) -> bool {
        let has = |now: &MetaRaftMetrics| matched(now, id) >= now.last_log_index;
        timeout_at(deadline, self.raft.reaches(has)).await.unwrap_or(false)
    }

    /// Asks a voter to stand for election, and returns whether another node leads by the deadline.
    async fn request_takeover(&self, map: &ClusterMap, id: u64, deadline: Instant) -> bool {
        let now = self.metrics();
        let member = now.membership_config.membership().get_node(&id);
        let known = map.node(NodeId(id)).map(|node| &node.addr);
        let addr = known.or(member.map(|node| &node.addr)).cloned().unwrap_or_default();
        let left = deadline.saturating_duration_since(Instant::now());
        let peer = Peer { id: NodeId(id), addr };
        let asked = self.transport.stand(peer, now.current_term, left);
        match timeout_at(deadline, asked).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                tracing::info!(node = id, %error, "cannot transfer the metadata leadership to this node");
                return false;
            }
            Err(_) => return false,
        }
        let other =
            |now: &MetaRaftMetrics| now.current_leader.is_some_and(|leader| leader != self.node);
        timeout_at(deadline, self.raft.reaches(other)).await.unwrap_or(false)
    }

    /// Stands for election at once, if `leader` leads this node in `term` and asks for it.
    pub(super) async fn stand(&self, leader: NodeId, term: u64) -> Result<(), MetaError> {
        let now = self.metrics();
        let configs = now.membership_config.membership().get_joint_config().clone();
        let votes = configs.iter().any(|voters| voters.contains(&self.node));
        if now.vote != TermVote::new_committed(term, leader.0) || !votes {
            return Err(MetaError::NoLeader);
        }

        // Announce the vote that the election will request. The voters that accept it give up the
        // old leader's lease, which would otherwise make them refuse this candidate.
        let vote = TermVote::new(term + 1, self.node);
        let membership = now.membership_config.membership();
        let others = now.membership_config.voter_ids().filter(|id| *id != self.node);
        let others = others.filter_map(|id| Some((id, membership.get_node(&id)?.clone())));
        let limit = Duration::from_millis(self.config.heartbeat_ms);
        let freed = |taken: &BTreeSet<u64>| {
            decides(&configs, &taken.iter().copied().chain([self.node]).collect())
        };
        let taken =
            self.network.announce_vote(vote, others.collect::<Vec<_>>(), limit, freed).await;
        if taken.is_empty() {
            return Err(MetaError::NoLeader);
        }

        tracing::info!(
            leader = leader.0,
            "the metadata leader asked this node to take over; starting an election"
        );
        let elected = self.raft.trigger().elect(false).await;
        elected.map_err(|error| super::stopped(&error))
    }
}

/// How far a follower's log reaches, as the leader knows.
fn matched(now: &MetaRaftMetrics, id: u64) -> Option<u64> {
    now.replication.as_ref()?.get(&id)?.as_ref().map(|at| at.index)
}

/// The voters that may take over, the one with the longest log first. They are up, and keep their
/// vote even after a membership change that is under way.
fn successors(map: &ClusterMap, now: &MetaRaftMetrics, up: &BTreeSet<u64>) -> Vec<u64> {
    let configs = now.membership_config.membership().get_joint_config();
    let stays = |id: &u64| {
        configs.iter().all(|voters| voters.contains(id))
            && map.node(NodeId(*id)).is_none_or(|node| node.state == NodeState::Active)
    };
    let voters = configs.last().into_iter().flatten().copied();
    let mut all: Vec<u64> =
        voters.filter(|id| *id != now.id && up.contains(id) && stays(id)).collect();
    all.sort_by_key(|id| std::cmp::Reverse(matched(now, *id)));
    all
}

/// Whether the voters that are up have a majority without `node`. Otherwise a handover would only
/// leave the group without a leader.
pub(super) fn has_majority_without(
    configs: &[BTreeSet<u64>],
    node: u64,
    up: &BTreeSet<u64>,
) -> bool {
    let others: BTreeSet<u64> = up.iter().copied().filter(|id| *id != node).collect();
    configs.iter().all(|voters| majority(voters, &others))
}
