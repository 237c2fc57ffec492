//! Keeps the Raft group's members equal to the map's active nodes.
//!
//! Invariants: only the leader acts, one change at a time. A node becomes a voter only if it has
//! followed the log since it was added, and the map lets it vote. It gets a free place among
//! `max_voters`, or the place of a voter in a [fuller zone](super::zone_spread). Such a swap begins
//! only while all voters are up, and keeps their number. A node that the map does not know (after
//! an unfinished bootstrap) is left alone. Voters change only while a majority of both the old and
//! the new voters answers, so that no change stops halfway. Voters that are down lose their vote
//! first. The leader loses its vote last, after a handover, because a leader that removes itself
//! could leave with the only log that records the removal. [`next_step`] is the pure decision, and
//! [`reconcile`] is the task that carries it out while the node runs.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{
    BasicNode, ChangeMembers,
    errors::{ChangeMembershipError, ClientWriteError, ForwardReason, RaftError},
};
use quorate_protocol::{
    id::NodeId,
    map::{ClusterMap, Node, NodeState},
};
use quorate_transport::backoff::Backoff;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    command::{MetaRaft, RaftMembership, Types},
    handover::HandoverOutcome,
    metrics::{MetaRaftMetrics, Observe},
    quorum::{decides, majority},
    raft_control::RaftControl,
    zone_spread::{self, VoteSwap},
};

/// Entries a learner may be behind and still count as caught up.
const MAX_LEARNER_LAG: u64 = 64;

/// Longest time for one change of members; it needs a quorum's answers.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// What the leader should do next.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MembershipStep {
    /// Finish a half-done change of voters (Raft's joint configuration), so that these are the
    /// voters.
    LeaveJoint(BTreeSet<u64>),
    /// Let another voter lead: this node is to lose its vote.
    HandOver,
    /// Take the vote from a node that has left, and drop it.
    RemoveVoter(u64),
    /// Take the vote from a node that goes on as a learner.
    Demote(u64),
    /// Drop a follower that has left.
    RemoveLearner(u64),
    /// Let a new node follow.
    AddLearner(u64, String),
    /// Give a node that has caught up a vote.
    Promote(u64),
    /// Move a vote to another zone, so that these are the voters. It is one change of Raft's, so
    /// the number of voters is the same wherever a fault interrupts it.
    Swap(BTreeSet<u64>),
    /// Look again soon: a node that should vote has not caught up, or too few voters are up.
    Wait,
}

impl MembershipStep {
    /// Whether this step changes the voters, and so depends on which members are up.
    const fn changes_voters(&self) -> bool {
        !matches!(self, Self::RemoveLearner(_) | Self::AddLearner(..) | Self::Wait)
    }

    /// Says for the log what this step does.
    fn describe(&self, map: &ClusterMap) -> String {
        let name = |id: &u64| map.name_of(NodeId(*id));
        match self {
            Self::LeaveJoint(voters) | Self::Swap(voters) => {
                let names: Vec<String> = voters.iter().map(name).collect();
                format!("set the voters to {}", names.join(", "))
            }
            Self::HandOver => "transfer the leadership".to_owned(),
            Self::RemoveVoter(id) => format!("remove voter {}", name(id)),
            Self::Demote(id) => format!("demote {} to a learner", name(id)),
            Self::RemoveLearner(id) => format!("remove learner {}", name(id)),
            Self::AddLearner(id, addr) => format!("add {} at {addr} as a learner", name(id)),
            Self::Promote(id) => format!("promote {} to a voter", name(id)),
            Self::Wait => "wait".to_owned(),
        }
    }
}

/// The leader's view of how far each follower's log reaches, and of which members are up.
struct ReplicationProgress {
    leader: u64,
    last_index: u64,
    /// The index of the last entry that each follower is known to have.
    matched: BTreeMap<u64, u64>,
    up: BTreeSet<u64>,
}

/// Chooses the next change that brings Raft's membership closer to the map, or `None` if there is
/// nothing to do. Removals come first, then new learners, then promotions, then swaps.
fn next_step(
    map: &ClusterMap,
    membership: &RaftMembership,
    progress: &ReplicationProgress,
    max_voters: u32,
) -> Option<MembershipStep> {
    let configs = membership.membership().get_joint_config();
    if configs.len() > 1 {
        return Some(leave_joint(configs, progress));
    }

    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let members: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
    let gone = |node: &&Node| node.state == NodeState::Removed && !voters.contains(&node.id.0);
    if let Some(node) = map.nodes.iter().filter(gone).find(|node| members.contains(&node.id.0)) {
        return Some(MembershipStep::RemoveLearner(node.id.0));
    }

    // Take votes away, first from nodes that are down and last from the leader. A step is skipped
    // unless both the old and the remaining voters have a majority that is up.
    let loses = |node: &&Node| node.state != NodeState::Active && voters.contains(&node.id.0);
    let mut losing: Vec<&Node> = map.nodes.iter().filter(loses).collect();
    losing.sort_by_key(|node| (progress.up.contains(&node.id.0), node.id.0 == progress.leader));
    for node in &losing {
        let id = node.id.0;
        let rest = voters.iter().copied().filter(|voter| *voter != id).collect();
        if !decides(&[voters.clone(), rest], &progress.up) {
            continue;
        }
        return Some(match node.state {
            _ if id == progress.leader => MembershipStep::HandOver,
            NodeState::Removed => MembershipStep::RemoveVoter(id),
            _ => MembershipStep::Demote(id),
        });
    }

    // The result if no step below applies: look again soon if a voter still has to lose its vote.
    // The last voter keeps its vote until another node has one.
    let otherwise = (!losing.is_empty() && voters.len() > 1).then_some(MembershipStep::Wait);
    if let Some(node) = map.active_nodes().find(|n| !members.contains(&n.id.0)) {
        return Some(MembershipStep::AddLearner(node.id.0, node.addr.clone()));
    }

    // The latest membership entry is no older than the one that added the learner. A learner that
    // has this entry has therefore followed the log since it was added.
    let added = membership.log_id().map_or(0, |id| id.index);
    let has_caught_up = |node: &&Node| {
        progress.matched.get(&node.id.0).is_some_and(|matched| {
            *matched >= added && matched.saturating_add(MAX_LEARNER_LAG) >= progress.last_index
        }) && progress.up.contains(&node.id.0)
    };
    let learners = || possible_voters(map, &voters);
    if learners().next().is_none() {
        return otherwise;
    }

    if (voters.len() as u64) < u64::from(max_voters) {
        let next = zone_spread::next_voter(map, &voters, learners().filter(has_caught_up));
        let next = next.filter(|_| majority(&voters, &progress.up));
        return Some(next.map_or(MembershipStep::Wait, |node| MembershipStep::Promote(node.id.0)));
    }

    // A swap is never urgent, so it does not add a change of voters to a fault.
    if !losing.is_empty() || !voters.is_subset(&progress.up) {
        return otherwise;
    }
    let leader = progress.leader;
    match zone_spread::better_swap(map, &voters, leader, learners().filter(has_caught_up)) {
        Some(VoteSwap { promoted, demoted }) => {
            let staying = voters.iter().copied().filter(|voter| *voter != demoted);
            Some(MembershipStep::Swap(staying.chain([promoted]).collect()))
        }
        None => {
            let running = learners().filter(|node| progress.up.contains(&node.id.0));
            zone_spread::better_swap(map, &voters, leader, running).map(|_| MembershipStep::Wait)
        }
    }
}

/// The nodes that the map lets vote, and that are not among these voters.
fn possible_voters<'m>(
    map: &'m ClusterMap,
    voters: &'m BTreeSet<u64>,
) -> impl Iterator<Item = &'m Node> {
    map.nodes.iter().filter(|node| node.state == NodeState::Active && !voters.contains(&node.id.0))
}

/// The learner that gets a vote by the next swap, or by the one that is under way.
pub(super) fn incoming_voter(
    map: &ClusterMap,
    membership: &RaftMembership,
    leader: u64,
) -> Option<NodeId> {
    let incoming = match &membership.membership().get_joint_config()[..] {
        [voters] => {
            zone_spread::better_swap(map, voters, leader, possible_voters(map, voters))?.promoted
        }
        [old, new] => *new.difference(old).next()?,
        _ => return None,
    };
    Some(NodeId(incoming))
}

/// The members of the map that do not follow the log yet, or should be voters and are not.
pub(super) fn unsettled(
    map: &ClusterMap,
    membership: &RaftMembership,
    max_voters: u32,
) -> Vec<NodeId> {
    // While the voters change, a node has its vote only if it is among both the old and the new
    // ones.
    let configs = membership.membership().get_joint_config();
    let is_in_all = |id: &u64| configs.iter().all(|voters| voters.contains(id));
    let voters: BTreeSet<u64> = membership.voter_ids().filter(is_in_all).collect();
    let members: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
    let more = (voters.len() as u64) < u64::from(max_voters);
    let is_unsettled = |node: &&Node| {
        let lacks_vote = more && node.state == NodeState::Active && !voters.contains(&node.id.0);
        !members.contains(&node.id.0) || lacks_vote
    };
    map.active_nodes().filter(is_unsettled).map(|node| node.id).collect()
}

/// The way out of a joint configuration: on to the new voters, or back to the old ones if only
/// those have a majority that is up.
fn leave_joint(configs: &[BTreeSet<u64>], progress: &ReplicationProgress) -> MembershipStep {
    let Some(side) = configs.iter().rev().find(|voters| majority(voters, &progress.up)) else {
        return MembershipStep::Wait;
    };
    if !side.contains(&progress.leader) && decides(configs, &progress.up) {
        return MembershipStep::HandOver;
    }
    MembershipStep::LeaveJoint(side.clone())
}

/// Why a step failed; it is tried again.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("no quorum answered in time")]
    TimedOut,
    #[error("no other voter became the leader in time")]
    NoSuccessor,
    #[error("a majority must first confirm this leader")]
    Unconfirmed,
    #[error("{0}")]
    Raft(String),
}

async fn carry_out(raft: &MetaRaft, step: MembershipStep) -> Result<(), StepError> {
    let set = |id: u64| BTreeSet::from([id]);
    // Voters that have left are dropped; learners stay in any case.
    let retain = matches!(
        step,
        MembershipStep::Demote(_) | MembershipStep::LeaveJoint(_) | MembershipStep::Swap(_)
    );
    let change = match step {
        MembershipStep::LeaveJoint(voters) | MembershipStep::Swap(voters) => {
            ChangeMembers::ReplaceAllVoters(voters)
        }
        MembershipStep::RemoveVoter(id) | MembershipStep::Demote(id) => {
            ChangeMembers::RemoveVoters(set(id))
        }
        MembershipStep::RemoveLearner(id) => ChangeMembers::RemoveNodes(set(id)),
        MembershipStep::AddLearner(id, addr) => {
            ChangeMembers::AddNodes(BTreeMap::from([(id, BasicNode { addr })]))
        }
        MembershipStep::Promote(id) => ChangeMembers::AddVoterIds(set(id)),
        MembershipStep::HandOver | MembershipStep::Wait => return Ok(()),
    };
    let changed = tokio::time::timeout(STEP_TIMEOUT, raft.change_membership(change, retain));
    match changed.await {
        Err(_) => Err(StepError::TimedOut),
        Ok(Err(RaftError::APIError(error))) => refused(&error),
        Ok(Err(error)) => Err(StepError::Raft(error.to_string())),
        Ok(Ok(_)) => Ok(()),
    }
}

/// The result of a step that Raft has refused or abandoned.
fn refused(error: &ClientWriteError<Types>) -> Result<(), StepError> {
    match error {
        ClientWriteError::ForwardToLeader(to) if to.reason == ForwardReason::LeaseExpired => {
            Err(StepError::Unconfirmed)
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_)) => {
            Err(StepError::Unconfirmed)
        }
        // Another node leads, and its task continues the work.
        ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_) => Ok(()),
        _ => Err(StepError::Raft(error.to_string())),
    }
}

/// The followers' progress, assuming that every member is up.
fn progress(metrics: &MetaRaftMetrics) -> ReplicationProgress {
    let replication = metrics.replication.iter().flatten();
    ReplicationProgress {
        leader: metrics.id,
        last_index: metrics.last_log_index.unwrap_or(0),
        matched: replication
            .filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)))
            .collect(),
        up: metrics.membership_config.nodes().map(|(id, _)| *id).collect(),
    }
}

/// Decides the next step. Members are probed only if the step depends on which of them are up.
async fn decide(
    control: &RaftControl,
    maps: &watch::Receiver<Arc<ClusterMap>>,
) -> (Option<MembershipStep>, BTreeSet<u64>) {
    let now = control.metrics();
    let mut progress = progress(&now);
    // The probe takes time, and a node that was demoted or has left meanwhile must get no vote.
    let next = |progress: &ReplicationProgress| {
        let map = Arc::clone(&maps.borrow());
        next_step(&map, &now.membership_config, progress, control.config.max_voters)
    };
    let mut step = next(&progress);
    if step.as_ref().is_some_and(MembershipStep::changes_voters) {
        progress.up = control.up(|_| false).await;
        step = next(&progress);
    }
    (step, progress.up)
}

/// Carries out a step. No handover runs meanwhile.
async fn take(
    control: &RaftControl,
    map: &ClusterMap,
    up: &BTreeSet<u64>,
    step: MembershipStep,
) -> Result<(), StepError> {
    if step != MembershipStep::HandOver {
        let _proposes = control.proposals.read().await;
        return carry_out(&control.raft, step).await;
    }
    match control.hand_over(map, up).await {
        HandoverOutcome::Done => Ok(()),
        HandoverOutcome::Failed => Err(StepError::NoSuccessor),
        // With voters that cannot take over, the leader removes itself.
        HandoverOutcome::Impossible => {
            let now = control.metrics();
            let configs = now.membership_config.membership().get_joint_config();
            let left = map.nodes.iter().any(|n| n.id.0 == now.id && n.state == NodeState::Removed);
            let step = match &configs[..] {
                [_, next] => MembershipStep::LeaveJoint(next.clone()),
                _ if left => MembershipStep::RemoveVoter(now.id),
                _ => MembershipStep::Demote(now.id),
            };
            let _proposes = control.proposals.read().await;
            carry_out(&control.raft, step).await
        }
    }
}

/// Whether the node's role or the group's members have changed.
fn has_new_duties(before: &MetaRaftMetrics, now: &MetaRaftMetrics) -> bool {
    before.state != now.state
        || before.vote != now.vote
        || before.membership_config.log_id() != now.membership_config.log_id()
        || before.committed_membership_config.log_id() != now.committed_membership_config.log_id()
}

/// While this node leads, changes Raft's membership step by step to match the map. Runs until
/// `cancel` fires.
pub(super) async fn reconcile(
    control: RaftControl,
    mut map: watch::Receiver<Arc<ClusterMap>>,
    cancel: CancellationToken,
) {
    let raft = &control.raft;
    let config = &control.config;
    let first_retry = Duration::from_millis(config.heartbeat_ms);
    let mut backoff = Backoff::new(first_retry, Duration::from_millis(config.retry_max_ms));

    loop {
        let mut pause = Duration::from_millis(config.reconcile_ms);
        map.borrow_and_update();
        let now = control.metrics();
        let voted_out =
            now.state.is_leader() && now.membership_config.voter_ids().all(|voter| voter != now.id);

        // openraft lets a leader continue after it has lost its vote. Such a leader stops its
        // heartbeats here, so that a voter takes over. A node without peers need not wake for them.
        let has_peers = now.membership_config.nodes().any(|(id, _)| *id != now.id);
        raft.runtime_config().heartbeat(has_peers && !voted_out);
        if voted_out && now.committed_membership_config == now.membership_config {
            // This ends the lead of a node that is no member any more. An error means that Raft has
            // stopped, which `Meta::failure` reports.
            let membership = *now.membership_config.log_id();
            let _ = raft.trigger().refresh_server_state(Some(now.vote), membership).await;
        }

        // The result is `None` if there is nothing to do. Otherwise it has the step's name, and its
        // result unless the step was to wait.
        let work = async {
            if !now.state.is_leader() || voted_out {
                return None;
            }
            let (step, up) = decide(&control, &map).await;
            let step = step?;
            let now_map = Arc::clone(&map.borrow());
            let what = step.describe(&now_map);
            let result = match step {
                MembershipStep::Wait => None,
                step => Some(take(&control, &now_map, &up, step).await),
            };
            Some((what, result))
        };
        let done = tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            done = work => done,
        };

        match done {
            None => backoff.reset(),
            Some((_, None | Some(Err(StepError::Unconfirmed)))) => pause = first_retry,
            Some((step, Some(Ok(())))) => {
                tracing::info!(step, "changed the metadata group's members");
                backoff.reset();
                // The metrics may lag behind the answer; their change ends the pause.
                pause = first_retry;
            }
            Some((step, Some(Err(error)))) => {
                tracing::warn!(step, %error, "cannot change the metadata group's members; will retry");
                pause = backoff.step();
            }
        }

        let failed = backoff.peek() > first_retry;
        tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
            // After a failure only the timer ends the pause, because the map changes much more
            // often than the cause does.
            changed = map.changed(), if !failed => if changed.is_err() { return },
            runs = raft.reaches(|next| has_new_duties(&now, next)), if !failed => if !runs { return },
        }
    }
}
