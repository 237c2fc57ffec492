//! Leader duties that openraft lacks: finding out which members are up, refusing changes that would
//! leave too few voters, and handing over leadership.
//!
//! Invariant: the leader decides all of this before it proposes anything. The state machine does
//! not know which members are up.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::BasicNode;
use quorate_protocol::{boxed, change::Change, id::NodeId};
use tokio::{sync::RwLock, time::Instant};

use super::{
    Meta, MetaConfig, MetaError, RaftTransport, Ticks,
    command::{MetaRaft, TermVote},
    handover,
    metrics::{MetaRaftMetrics, Observe},
    network::RaftConnector,
    quorum, removal_advice,
};

/// A node's handle for controlling its Raft instance.
pub(super) struct RaftControl {
    pub(super) node: u64,
    pub(super) raft: MetaRaft,
    pub(super) network: RaftConnector,
    pub(super) transport: Arc<dyn RaftTransport>,
    pub(super) config: Arc<MetaConfig>,
    pub(super) ticks: Ticks,
    /// Each proposal holds this lock for reading, and a handover holds it for writing.
    pub(super) proposals: Arc<RwLock<()>>,
}

impl RaftControl {
    pub(super) fn metrics(&self) -> MetaRaftMetrics {
        self.raft.observe(Clone::clone)
    }

    /// The members that answer this node as their leader now, itself included. Returns early once
    /// `enough` accepts the members that have answered.
    pub(super) async fn up(&self, enough: impl Fn(&BTreeSet<u64>) -> bool) -> BTreeSet<u64> {
        let now = self.metrics();
        if !now.state.is_leader() {
            return BTreeSet::from([self.node]);
        }
        // The published vote is the stored one, which lags behind a won election.
        let vote = TermVote::new_committed(now.current_term, self.node);

        let with_me = |others: &BTreeSet<u64>| -> BTreeSet<u64> {
            others.iter().copied().chain([self.node]).collect()
        };
        let others = now.membership_config.nodes().filter(|(id, _)| **id != self.node);
        let others: Vec<(u64, BasicNode)> = others.map(|(id, at)| (*id, at.clone())).collect();

        // Wait as long as a follower waits for a message from its leader.
        let limit = Duration::from_millis(self.config.election_timeout_ms);
        let up = self.network.announce_vote(vote, others, limit, |up| enough(&with_me(up))).await;
        with_me(&up)
    }
}

impl Meta {
    /// The reason, if any, why this leader refuses a change that the state machine would accept.
    pub(super) async fn refusal(&self, change: &Change, deadline: Instant) -> Option<String> {
        self.leads()?;
        let why = self.restore_refusal(change, deadline).await;
        match why.or_else(|| removal_advice::last_undrained_node(&self.map(), change)) {
            None => self.vote_refusal(change, deadline).await,
            why => why,
        }
    }

    /// The reason, if any, why this leader refuses a change that removes a voter. A member that
    /// seems to be down gets a moment to answer, because it may have just started.
    async fn vote_refusal(&self, change: &Change, deadline: Instant) -> Option<String> {
        let node = quorum::loses_vote(change)?;
        let (id, raft) = self.raft.get()?;
        let control = self.control(id.0, raft.clone());
        let max_wait = Duration::from_millis(self.config.election_timeout_ms);
        let until = deadline.min(Instant::now() + max_wait);
        loop {
            let now = control.metrics();
            if !now.state.is_leader() {
                return None;
            }
            let voters = now.membership_config.voter_ids().collect();
            let map = self.map();
            let why = |up: &_| quorum::refusal(&map, &voters, node, up);
            let up = control.up(|up| why(up).is_none()).await;
            let why = why(&up)?;
            if Instant::now() >= until {
                return Some(why);
            }
            tokio::time::sleep(Duration::from_millis(self.config.heartbeat_ms)).await;
        }
    }

    /// Hands leadership to another voter, if this node leads and the others have a majority without
    /// it. Called by a node that is about to stop. Takes a bounded time, whatever the result.
    #[boxed]
    pub async fn hand_over(&self) {
        let Some((id, raft)) = self.raft.get() else { return };
        let control = self.control(id.0, raft.clone());
        let now = control.metrics();
        if !now.state.is_leader() {
            return;
        }
        let configs = now.membership_config.membership().get_joint_config();
        let has_majority_without_me = |up: &_| handover::has_majority_without(configs, id.0, up);

        // With fewer than three voters, the others have no majority without this node.
        if configs.iter().all(|voters| voters.len() < 3) {
            return;
        }
        let up = control.up(has_majority_without_me).await;
        if has_majority_without_me(&up) {
            let ended = control.hand_over(&self.map(), &up).await;
            let outcome = match ended {
                handover::HandoverOutcome::Done => "has transferred its leadership",
                handover::HandoverOutcome::Failed => "could not transfer its leadership in time",
                handover::HandoverOutcome::Impossible => "no other voter can take over",
            };
            tracing::info!("the metadata leader is stopping, and {outcome}");
        }
    }

    /// Stands for election at once, on behalf of `leader`, which leads in `term` and is about to
    /// stop.
    ///
    /// # Errors
    /// [`MetaError::NoLeader`] if this node cannot, or does not follow that leader.
    #[boxed]
    pub async fn stand(&self, leader: NodeId, term: u64) -> Result<(), MetaError> {
        let (id, raft) = self.raft.get().ok_or(MetaError::NotStarted)?;
        if self.stall.is_on() || self.election_timer.is_held() {
            return Err(MetaError::NoLeader);
        }
        self.control(id.0, raft.clone()).stand(leader, term).await
    }

    /// Waits briefly until this node knows a leader other than `old`, which may be itself. Returns
    /// whether it does.
    #[boxed]
    pub async fn follows_other(&self, old: Option<NodeId>, deadline: Instant) -> bool {
        let Some((_, raft)) = self.raft.get() else { return false };
        let max_wait = Duration::from_millis(2 * self.config.heartbeat_ms);
        let until = deadline.min(Instant::now() + max_wait);
        let other = raft
            .reaches(|now| now.current_leader.is_some_and(|leader| old != Some(NodeId(leader))));
        tokio::time::timeout_at(until, other).await.unwrap_or(false)
    }

    /// The voters of the newest committed configuration that this node knows. Returns `None` while
    /// a change of voters is half done.
    #[boxed]
    pub async fn voters(&self) -> Option<Vec<NodeId>> {
        let (_, raft) = self.raft.get()?;
        let committed = raft.with_raft_state(|state| {
            let members = state.membership_state.committed().membership().clone();
            (members.get_joint_config().len() == 1).then(|| members.voter_ids().collect::<Vec<_>>())
        });
        let voters = committed.await.ok()??;
        Some(voters.into_iter().map(NodeId).collect())
    }

    pub(super) fn connector(&self) -> RaftConnector {
        RaftConnector {
            transport: Arc::clone(&self.transport),
            map: self.watch(),
            config: Arc::clone(&self.config),
            stop: self.cancel.clone(),
        }
    }

    pub(super) fn control(&self, node: u64, raft: MetaRaft) -> RaftControl {
        RaftControl {
            ticks: self.ticks,
            node,
            raft,
            network: self.connector(),
            transport: Arc::clone(&self.transport),
            config: Arc::clone(&self.config),
            proposals: Arc::clone(&self.proposals),
        }
    }
}
