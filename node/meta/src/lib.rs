//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The cluster metadata, replicated with Raft: the nodes, databases, shard groups and field types
//! that the whole cluster agrees on. Programs use `quorate-node` instead of this crate, so only the
//! settings and errors that `quorate-node` exposes are documented here.
//!
//! The nodes form one Raft group, implemented with openraft. No type of openraft appears outside
//! this crate. This file has the handle that a node uses.
//!
//! - The log holds a `command` in each entry, and `state` says what a command does to the map.
//!   `version_gate` holds back the commands that some member does not know yet, and `map_history`
//!   sends the changes of the map to its watchers, as far as `visibility` lets them see.
//! - `store`, `rows`, `log` and `machine` keep the log and the map on disk. `inspect` checks the
//!   file before it is opened, and `stall` waits while the disk is full. The only voter keeps a
//!   `second_copy` of the file, and `copy_verdict` says when that replaces it.
//! - `network` and `serve` carry Raft's messages, `message` has their encodings, and `links` finds
//!   a way around a link that does not work. `metrics` reads the state of Raft.
//! - `membership` makes voters of the nodes that have joined. `raft_control` asks which voters are
//!   up, and `quorum` decides which membership changes are then safe. `zone_spread` spreads the
//!   votes over the zones, and `zone_advice` says when the loss of a zone would stop the cluster.
//! - `election` replaces a silent leader, `handover` replaces one that stops, and `lease` deposes
//!   one that no majority confirms. `forced_recovery` founds a new group after the majority is
//!   lost, and `former` reads the old group's log.
//! - `pre_vote` keeps a follower from deposing a leader that the others hear, and `resign` keeps an
//!   unhealthy node from leading.
//! - `authors` keeps the commands of revoked certificates out of the log.
//! - `restoring` refuses changes of a database that is being restored, `inherited_drains` remembers
//!   the drain of a node that has got a new id, and `removal_advice` says what to do about a member
//!   that is gone.
//! - `position` says when the map is current, and `start` starts and stops the node's part in the
//!   group.
//!
//! Invariants: a map that a node has published is committed and never taken back. A cluster is
//! bootstrapped once, by one node. A directory belongs to one node id for ever. Elections need no
//! randomness: each node has a fixed timeout, staggered by id (see [`MetaConfig`]), and a tie goes
//! to the larger id.

mod authors;
mod command;
mod config;
mod copy_verdict;
mod election;
mod error;
mod forced_recovery;
mod former;
mod handover;
mod inherited_drains;
mod inspect;
mod lease;
#[doc(hidden)]
pub mod links;
mod log;
mod log_table;
mod machine;
mod map_history;
mod membership;
mod message;
mod metrics;
mod network;
mod newest_time;
mod position;
mod pre_vote;
mod quorum;
#[doc(hidden)]
pub mod raft;
mod raft_control;
mod removal_advice;
mod resident;
mod resign;
mod restoring;
mod rows;
mod second_copy;
mod serve;
mod stall;
mod start;
mod state;
mod store;
mod version_gate;
mod visibility;
mod zone_advice;
mod zone_spread;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod vectors;

use std::{
    path::Path,
    sync::{Arc, Mutex, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use openraft::{BasicNode, errors::Fatal};
use quorate_memory::MutexExt;
use quorate_node_disk::{disk_watch, lmdb, ticks::Ticks};
use quorate_protocol::{
    boxed,
    change::{Change, Outcome},
    code::Code,
    id::{MetaIndex, NodeId},
    map::ClusterMap,
    message::{Proposed, RaftRole},
    restore::RestoreStep,
};
use quorate_segment::executor::{self, Executor};
use tokio::{
    sync::{OnceCell, RwLock, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use command::{LogCommand, MetaRaft, RaftMembership, Types};
use metrics::{MetaRaftMetrics, Observe};
use store::MetaStore;

#[doc(hidden)]
pub use self::{
    authors::{Author, revoked_by},
    copy_verdict::{CopyVerdict, judge_copy},
    forced_recovery::{Gap, former_map},
    former::Former,
    inspect::{Intact, Stored, inspect},
    map_history::News,
    network::{Peer, RaftOp, RaftTransport, TransportError, TransportFuture},
    removal_advice::if_gone_for_good,
    restoring::unfinished_restore,
    second_copy::{CommitWitness, remove_copy},
    stall::Trouble,
    state::{NearlyFull, Withdrawn, may_forget, placed_owners, with_wish, withdraw},
    visibility::{limits, visible},
};
pub use self::{
    config::MetaConfig,
    error::{MetaError, StoreError},
};

/// Tells the wall clock's time in ns since the Unix epoch.
#[doc(hidden)]
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// What a node says about itself when it bootstraps; the same as in [`Change::AddNode`].
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct NewNode {
    /// Name as in its certificate.
    pub name: String,
    /// Where peers and clients dial it, `HOST:PORT`.
    pub addr: String,
    /// Its failure domain.
    pub zone: Option<String>,
    /// Drawn once per data directory.
    pub instance: u128,
}

/// The end of a node's log, as indexes of entries; 0 if there are none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct LogEnd {
    /// The last entry that is there.
    pub last: u64,
    /// The last entry that the map includes.
    pub applied: u64,
}

/// This node's part of the metadata group.
#[doc(hidden)]
pub struct Meta {
    config: Arc<MetaConfig>,
    clock: WallClock,
    transport: Arc<dyn RaftTransport>,
    /// Taken out by a shutdown, so that the environment closes.
    store: Mutex<Option<MetaStore>>,
    /// The newest map, and the latest changes that led to it.
    map_history: Arc<map_history::MapHistory>,
    /// This node's id and its Raft instance, once it has started.
    raft: OnceCell<(NodeId, MetaRaft)>,
    /// When a leader was last heard from, and whether this node may campaign.
    election_timer: Arc<election::ElectionTimer>,
    /// The protocol versions of the members, which limit the commands that may be proposed.
    gate: Arc<version_gate::VersionGate>,
    /// Whether writes are waiting for a full or failing disk.
    stall: Arc<stall::DiskStallTracker>,
    /// See [`Meta::has_forgotten`].
    forgotten: AtomicBool,
    /// See [`raft_control::RaftControl`].
    proposals: Arc<RwLock<()>>,
    /// The leader's state for refusing the commands of revoked certificates.
    append_lock: authors::AppendLock,
    cancel: CancellationToken,
    tasks: TaskTracker,
    ticks: Ticks,
}

impl Meta {
    /// Opens or creates the environment in `dir` and loads the map as it was; it contacts no peer
    /// before [`Meta::start`] or [`Meta::bootstrap`].
    ///
    /// # Errors
    /// [`MetaError::Config`], or [`MetaError::Store`] if the directory cannot be used.
    #[boxed]
    pub async fn open(
        config: MetaConfig,
        dir: &Path,
        transport: Arc<dyn RaftTransport>,
        clock: WallClock,
        executor: Executor,
    ) -> Result<Self, MetaError> {
        config.check()?;
        let store = MetaStore::open(dir, &config, executor)?;

        let map_history = Arc::new(map_history::MapHistory::new(config.delta_bytes as usize));
        // Also publishes the stored map; Raft gets a machine of its own when it starts.
        let gate = Arc::new(version_gate::VersionGate::load(&store)?);
        machine::MapStateMachine::open(store.clone(), Arc::clone(&map_history), Arc::clone(&gate))?;
        let stall = Arc::clone(&store.stall);
        let forgotten = AtomicBool::new(store.get(start::FORGOT_KEY)?.unwrap_or_default());

        Ok(Self {
            config: Arc::new(config),
            clock,
            transport,
            store: Mutex::new(Some(store)),
            map_history,
            raft: OnceCell::new(),
            election_timer: Arc::new(election::ElectionTimer::new()),
            gate,
            proposals: Arc::default(),
            append_lock: authors::AppendLock::default(),
            cancel: stall.stop.clone(),
            stall,
            forgotten,
            tasks: TaskTracker::new(),
            ticks: Ticks::default(),
        })
    }

    /// The map as this node knows it.
    #[must_use]
    pub fn map(&self) -> Arc<ClusterMap> {
        self.map_history.map()
    }

    /// Returns a receiver that sees every new map.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map_history.watch()
    }

    /// The updates that lead from the map at `after` to this node's newest map.
    #[must_use]
    pub fn since(&self, after: MetaIndex) -> News {
        self.map_history.since(after)
    }

    /// Commits a change if this node leads. The outcome may be a refusal; see
    /// [`quorate_protocol::change::Outcome`].
    ///
    /// # Errors
    /// [`MetaError::Forward`] names the leader to ask instead, [`MetaError::NoLeader`] means to try
    /// again; both say that nothing was proposed, as do [`MetaError::Earlier`] and
    /// [`MetaError::Unheard`], which name members that may not know this change.
    /// [`MetaError::Deadline`] leaves it open.
    #[boxed]
    pub async fn propose(&self, change: Change, deadline: Instant) -> Result<Proposed, MetaError> {
        self.propose_at((self.clock)(), change, deadline).await
    }

    /// As [`Self::propose`], where the caller says what time it is, in ns since the Unix epoch.
    ///
    /// # Errors
    /// The same as for `propose`.
    #[boxed]
    pub async fn propose_at(
        &self,
        at_ns: u64,
        mut change: Change,
        deadline: Instant,
    ) -> Result<Proposed, MetaError> {
        let (_, raft) = self.raft.get().ok_or(MetaError::NotStarted)?;

        // A leadership transfer holds this lock exclusively, so a proposal waits for its end.
        let proposes = tokio::time::timeout_at(deadline, self.proposals.read()).await;
        let _proposes = proposes.map_err(|_| MetaError::Deadline)?;

        if self.leads().is_some() {
            let map = self.map();
            change = self.gate.newest(&map, change);
            self.gate.check(&map, &change)?;
        }
        let command = LogCommand { at_ns, change };
        self.check_size(&command)?;

        if self.stall.is_on() || self.has_resigned() {
            // Raft would not answer until the disk works again.
            let other = self.leader().filter(|leader| Some(leader.id) != self.node());
            return Err(other.map_or(MetaError::NoLeader, |leader| MetaError::Forward { leader }));
        }
        if self.lease_has_expired() {
            // Raft would keep the change until the deadline, while another node could commit it.
            return Err(MetaError::NoLeader);
        }

        if let Some(detail) = self.refusal(&command.change, deadline).await {
            let outcome = Outcome::Refused { code: Code::Invalid, detail };
            return Ok(Proposed { index: self.map().index, outcome });
        }
        self.commit(raft, command, deadline).await
    }

    /// The highest minor version of any change that was applied: a node that speaks an earlier one
    /// could not read the log.
    #[must_use]
    pub fn level(&self) -> u16 {
        self.gate.level()
    }

    /// Whether this node's version differs from the recorded one; see [`Meta::note_minor`].
    pub fn is_news(&self, node: NodeId, minor: u16) -> bool {
        self.gate.is_news(node, minor)
    }

    /// Takes note of the minor version that a member, or this node, speaks.
    #[boxed]
    pub async fn note_minor(&self, node: NodeId, minor: u16) {
        let Ok(store) = self.store() else { return };
        if let Err(error) = self.gate.note(&store, node, minor).await {
            tracing::warn!(%node, %error, "cannot save the protocol version of a member");
        }
    }

    /// This node's part of the Raft group; a learner before it has started. A leader that no
    /// majority confirms counts as a candidate.
    #[must_use]
    pub fn role(&self) -> RaftRole {
        use openraft::ServerState;
        let state = self.observe(|now| now.state);
        match state {
            Some(ServerState::Leader) if self.has_resigned() => RaftRole::Follower,
            Some(ServerState::Leader) if !self.lease_has_expired() => RaftRole::Leader,
            Some(ServerState::Follower) => RaftRole::Follower,
            Some(ServerState::Leader | ServerState::Candidate) => RaftRole::Candidate,
            Some(ServerState::Learner | ServerState::Shutdown) | None => RaftRole::Learner,
        }
    }

    /// The term in which this node leads the group, if it does.
    #[must_use]
    pub fn leads(&self) -> Option<u64> {
        let term = self.observe(|now| now.state.is_leader().then_some(now.current_term))?;
        term.filter(|_| !self.has_resigned())
    }

    /// The current leader, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<Peer> {
        self.observe(|now| {
            let id = now.current_leader?;
            Some(self.peer(id, now.membership_config.membership().get_node(&id)))
        })?
    }

    /// The leader that this node has last voted for or heard of, whether it can be asked or not.
    pub fn known_leader(&self) -> Option<NodeId> {
        self.observe(|now| now.current_leader)?.map(NodeId)
    }

    /// Why this node has no usable leader, if it has none. Either it knows no leader, or it leads
    /// and no majority has answered it for two election timeouts, or it has heard from no leader
    /// for that long. A non-voter notices only in the last way: it never campaigns, so Raft keeps
    /// reporting the last leader that it knew.
    #[must_use]
    pub fn leaderless(&self) -> Option<&'static str> {
        let Some((_, raft)) = self.raft.get() else {
            return Some("the metadata store has not started");
        };
        if self.stall.is_on() {
            return Some("this node cannot write its metadata until its disk recovers");
        }
        let now = raft.observe(Clone::clone);
        if now.current_leader.is_none() {
            return Some("no leader is known: more than half of the voting nodes must be up");
        }

        // A follower waits this long before it campaigns: for the leader's lease, and then its
        // timeout.
        let silence_limit = Duration::from_millis(2 * self.config.election_timeout_ms);
        if !now.state.is_leader() {
            let silent = self.election_timer.silence() >= silence_limit;
            return silent.then_some("the last known leader no longer answers");
        }
        if self.has_resigned() {
            return Some(
                "this node stepped down as metadata leader, and no new leader is known yet",
            );
        }
        let answered =
            metrics::since_majority_answered(&now).is_some_and(|age| age < silence_limit);
        (!answered).then_some(
            "this node is the metadata leader, but cannot reach a majority of the voting nodes",
        )
    }

    /// Whether this node has led, or followed a leader, since it has started.
    pub fn has_been_led(&self) -> bool {
        self.election_timer.is_led() || self.leads().is_some()
    }

    /// Sets whether this node is barred from campaigning. Vote requests are filtered before they
    /// get here.
    pub fn hold_elections(&self, held: bool) {
        self.election_timer.hold(held);
        if let Some((_, raft)) = self.raft.get() {
            self.election_timer.apply_to(raft);
        }
    }

    /// The members of the Raft group as this node knows them. A node that has left the map stays
    /// one until the leader has dropped it.
    #[must_use]
    pub fn members(&self) -> Vec<NodeId> {
        let Some(members) = self.membership() else { return Vec::new() };
        members.nodes().map(|(id, _)| NodeId(*id)).collect()
    }

    /// The members of the map that do not follow the log yet, or should be voters and are not. The
    /// list is empty unless this node leads.
    #[must_use]
    pub fn unsettled(&self) -> Vec<NodeId> {
        let led =
            self.observe(|now| now.state.is_leader().then(|| Arc::clone(&now.membership_config)));
        let Some(members) = led.flatten() else { return Vec::new() };
        membership::unsettled(&self.map(), &members, self.config.max_voters)
    }

    /// The learner that is to take a vote from a fuller zone. Only the leader names one.
    #[must_use]
    pub fn incoming_voter(&self) -> Option<NodeId> {
        self.leads()?;
        let id = self.node()?;
        let members = self.membership()?;
        membership::incoming_voter(&self.map(), &members, id.0)
    }

    /// What the loss of a zone would cost, and the command that prevents it. Only the leader says
    /// so, because the risk is the whole cluster's.
    #[must_use]
    pub fn zone_risk(&self) -> Option<String> {
        self.leads()?;
        let id = self.node()?;
        let members = self.membership()?;
        let voters = members.membership().get_joint_config().last()?;
        let votes = zone_advice::VoterConfig {
            voters: voters.iter().copied().map(NodeId).collect(),
            leader: id,
            max_voters: self.config.max_voters as usize,
        };
        zone_advice::zone_risk(&self.map(), &votes)
    }

    /// The promotions that would raise the voters to three. Only the leader names them.
    #[must_use]
    pub fn too_few_voters(&self) -> Option<String> {
        self.leads()?;
        zone_advice::too_few_voters(&self.map(), self.config.max_voters as usize)
    }

    /// How far this node's log reaches, and how much of it the map includes.
    #[must_use]
    pub fn log(&self) -> LogEnd {
        let end = self.observe(|now| LogEnd {
            last: now.last_log_index.unwrap_or_default(),
            applied: now.last_applied.map_or(0, |id| id.index),
        });
        end.unwrap_or_default()
    }

    /// The Raft term of this node, which grows with every election.
    pub fn term(&self) -> u64 {
        self.observe(|now| now.current_term).unwrap_or(0)
    }

    /// Why the Raft group of this node has stopped by itself, if it has: what is on the disk is
    /// damaged, or the library has failed.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let (_, raft) = self.raft.get()?;
        let has_ended = raft.has_ended();
        match raft.observe(|now| now.running_state.clone()) {
            // Raft's task has ended without reporting an error, or because another task has.
            Ok(()) | Err(Fatal::Stopped) if has_ended && !self.cancel.is_cancelled() => {
                Some("its task has panicked".to_owned())
            }
            Ok(()) | Err(Fatal::Stopped) => None,
            Err(error) => Some(error.to_string()),
        }
    }

    /// Whether a restart on the same files may help after the Raft group has stopped.
    #[must_use]
    pub fn restart_helps(&self) -> bool {
        self.failure().is_some() && (!self.stall.is_damaged() || self.has_copy())
    }

    /// What is wrong with the disk of the metadata, if anything.
    #[must_use]
    pub fn trouble(&self) -> Option<Trouble> {
        self.stall.trouble()
    }

    /// The map once it includes `index`.
    ///
    /// # Errors
    /// [`MetaError::Deadline`] if it does not in time.
    #[boxed]
    pub async fn wait_for(
        &self,
        index: MetaIndex,
        deadline: Instant,
    ) -> Result<Arc<ClusterMap>, MetaError> {
        let mut watch = self.watch();
        let included = watch.wait_for(|map| map.index >= index);
        match tokio::time::timeout_at(deadline, included).await {
            Ok(Ok(map)) => Ok(Arc::clone(&map)),
            Ok(Err(_)) => Err(MetaError::NotStarted),
            Err(_) => Err(MetaError::Deadline),
        }
    }

    /// Handles a peer's message and returns the payload of the answer. The caller has checked that
    /// the peer is a node of this cluster.
    ///
    /// # Errors
    /// [`MetaError::NotStarted`] or [`MetaError::Malformed`]; Raft's own errors are in the answer.
    #[boxed]
    pub async fn serve(&self, op: RaftOp, payload: &[u8]) -> Result<Bytes, MetaError> {
        let (_, raft) = self.raft.get().ok_or(MetaError::NotStarted)?;
        if self.refuses_messages() {
            // Raft would hold the message until the disk works. The refusal is delayed, because
            // some senders retry at once.
            tokio::time::sleep(Duration::from_millis(self.config.heartbeat_ms / 2)).await;
            return Err(MetaError::Disk);
        }
        serve::serve(raft, &self.election_timer, op, payload).await
    }

    fn lease_has_expired(&self) -> bool {
        self.observe(|now| lease::has_expired(now, &self.election_timer, &self.config))
            .unwrap_or(false)
    }

    /// Reads the state of Raft, once it has started.
    fn observe<T>(&self, read: impl FnOnce(&MetaRaftMetrics) -> T) -> Option<T> {
        self.raft.get().map(|(_, raft)| raft.observe(read))
    }

    /// The newest members in this node's log, once Raft has started.
    fn membership(&self) -> Option<Arc<RaftMembership>> {
        self.observe(|now| Arc::clone(&now.membership_config))
    }

    /// The part of `map_size` that the file has taken. LMDB never gives any of it back.
    pub fn file_bytes(&self) -> u64 {
        self.store().map_or(0, |store| store.record_cache.get().file_bytes)
    }

    /// This node's id, once Raft has started.
    fn node(&self) -> Option<NodeId> {
        self.raft.get().map(|(node, _)| *node)
    }

    fn check_size(&self, command: &LogCommand) -> Result<(), MetaError> {
        let limit = match command.change {
            Change::Restore { step: RestoreStep::Finish { .. } } => self.config.finish_bytes(),
            _ => self.config.command_bytes,
        };
        let size = postcard::serialized_size(command);
        match size {
            Ok(bytes) if bytes <= limit as usize => Ok(()),
            Ok(bytes) => Err(MetaError::TooLarge { bytes, limit }),
            Err(_) => Err(MetaError::Malformed { what: "command" }),
        }
    }

    /// A member with its address. The address in the map takes precedence over the one in Raft's
    /// membership.
    fn peer(&self, id: u64, member: Option<&BasicNode>) -> Peer {
        let map = self.map();
        let known = map.node(NodeId(id)).map(|node| node.addr.as_str());
        let addr = known.or(member.map(|node| node.addr.as_str()));
        Peer { id: NodeId(id), addr: addr.unwrap_or_default().to_owned() }
    }

    fn store(&self) -> Result<MetaStore, MetaError> {
        let store = self.lock_store().clone();
        store.ok_or_else(|| MetaError::Stopped("shut down".to_owned()))
    }

    fn lock_store(&self) -> std::sync::MutexGuard<'_, Option<MetaStore>> {
        self.store.locked()
    }
}

impl Drop for Meta {
    /// Stops without a clean shutdown, as in a crash. openraft stops by itself when its last handle
    /// is gone.
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

fn stopped(error: &Fatal<Types>) -> MetaError {
    MetaError::Stopped(error.to_string())
}
