//! Bootstraps a cluster, and starts and stops this node's member of the Raft group.
//!
//! Invariants: a directory belongs to one node id, which is stored before Raft writes anything. A
//! cluster is initialised once, with one voter, and the leader adds all other nodes. A node that
//! starts leads only after a new election. After a shutdown, the directory can be opened again.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use openraft::{
    BasicNode,
    errors::{InitializeError, RaftError},
};
use quorate_protocol::{
    boxed,
    change::{Change, Outcome},
    code::Code,
    id::{ClusterId, NodeId},
    message::Proposed,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    Meta, MetaError, NewNode, StoreError, Ticks,
    command::{MetaRaft, TermVote},
    election, inspect, lease, log, machine, membership,
    metrics::Observe,
    pre_vote, stall, stopped,
};

/// The id of the node that bootstraps a cluster.
const FIRST_NODE: NodeId = NodeId(1);

/// The key in the `state` table of the record that says which node owns this directory.
pub(super) const IDENTITY_KEY: &str = "identity";
/// The key in the `state` table of the flag that `Meta::has_forgotten` returns.
pub(super) const FORGOT_KEY: &str = "forgot";

/// The node that owns this directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MetaIdentity {
    /// The node.
    pub(super) node: NodeId,
    /// Whether its bootstrap or join was completed. Until then, a start must repeat it.
    pub(super) complete: bool,
}

impl Meta {
    /// The node this directory belongs to, once its bootstrap or join was completed: then call
    /// [`Meta::start`] with it, whatever the command line says about bootstrap and join.
    ///
    /// # Errors
    /// [`MetaError::Store`] if it cannot be read.
    pub fn identity(&self) -> Result<Option<NodeId>, MetaError> {
        let identity: Option<MetaIdentity> = self.store()?.get(IDENTITY_KEY)?;
        Ok(identity.filter(|id| id.complete).map(|id| id.node))
    }

    /// Whether this store has replaced one that was lost, and the node has not caught up since.
    /// Such a node must not vote or lead: the cluster may count on entries and promises that it no
    /// longer has.
    pub fn has_forgotten(&self) -> bool {
        self.forgotten.load(Ordering::Relaxed)
    }

    /// The ticks at which the tasks of the metadata poll. The node's other tasks share them.
    #[doc(hidden)]
    pub const fn ticks(&self) -> Ticks {
        self.ticks
    }

    /// Changes [`Meta::has_forgotten`], durably.
    #[boxed]
    pub async fn set_forgotten(&self, forgotten: bool) -> Result<(), MetaError> {
        let store = self.store()?;
        store
            .run(move |store| store.write(|store, txn| store.put(txn, FORGOT_KEY, &forgotten)))
            .await?;
        self.forgotten.store(forgotten, Ordering::Relaxed);
        Ok(())
    }

    /// Makes this node the first of a new cluster, with id 1. May be called again after a crash
    /// half-way: what is done stays done, the cluster id of the first call included, so read it
    /// from the map afterwards.
    ///
    /// # Errors
    /// [`MetaError::WrongNode`] if the directory belongs to another node, [`MetaError::Refused`] if
    /// a name or address is invalid, [`MetaError::Deadline`], or a failure of the store.
    #[boxed]
    pub async fn bootstrap(
        &self,
        cluster: ClusterId,
        name: &str,
        me: NewNode,
        deadline: Instant,
    ) -> Result<NodeId, MetaError> {
        let raft = self.raft_as(FIRST_NODE, false).await?;
        let members = BTreeMap::from([(FIRST_NODE.0, BasicNode::new(&me.addr))]);
        match raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => return Err(MetaError::Stopped(error.to_string())),
        }

        let timeout = Some(deadline.saturating_duration_since(Instant::now()));
        raft.wait(timeout)
            .metrics(|m| m.current_leader == Some(FIRST_NODE.0), "own election")
            .await
            .map_err(|_| MetaError::Deadline)?;

        if self.map().cluster == ClusterId(0) {
            let name = name.to_owned();
            let change = Change::Bootstrap { cluster, name };
            self.propose_accepted(change, deadline).await?;
        }

        let change =
            Change::AddNode { name: me.name, addr: me.addr, zone: me.zone, instance: me.instance };
        let proposed = self.propose_accepted(change, deadline).await?;
        if proposed.outcome != Outcome::Node(FIRST_NODE) {
            // Earlier versions let others in before the founder.
            let detail = "another node became the first member during the bootstrap, so this \
                          cluster cannot start: stop its nodes, empty their data directories, and \
                          start them again";
            return Err(MetaError::Refused {
                code: Code::AlreadyExists,
                detail: detail.to_owned(),
            });
        }

        self.wait_for(proposed.index, deadline).await?;
        self.set_identity(FIRST_NODE, true).await?;
        Ok(FIRST_NODE)
    }

    /// Starts Raft as `node`: after a restart with [`Meta::identity`], or after a join with the id
    /// that join gave. The leader then sends the log and makes it a member.
    ///
    /// # Errors
    /// [`MetaError::WrongNode`] if the directory belongs to another node; failures of the store.
    #[boxed]
    pub async fn start(&self, node: NodeId) -> Result<(), MetaError> {
        self.raft_as(node, true).await.map(drop)
    }

    /// Stops taking part and closes the environment, so that the directory can be opened again.
    /// What was committed stays committed.
    #[boxed]
    pub async fn shutdown(&self) {
        self.cancel.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        if let Some((_, raft)) = self.raft.get()
            && let Err(error) = raft.shutdown().await
        {
            tracing::warn!(%error, "the metadata store did not stop cleanly");
        }
        let store = self.lock_store().take();
        let Some(store) = store else { return };
        let is_closed = store.close();
        // The library's tasks drop their handles as they end, without a signal. The wait is
        // bounded, because a directory that stays open a little longer does no harm.
        for _ in 0..500 {
            if is_closed() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        tracing::warn!("the metadata store is still open after the shutdown");
    }

    /// Starts Raft as `node`, unless it runs already. `complete` is stored in the directory's
    /// `MetaIdentity`.
    async fn raft_as(&self, node: NodeId, complete: bool) -> Result<&MetaRaft, MetaError> {
        let start = || self.start_raft(node, complete);
        let (running, raft) = self.raft.get_or_try_init(start).await?;
        if *running != node {
            return Err(MetaError::WrongNode { stored: *running, asked: node });
        }
        Ok(raft)
    }

    /// Claims the directory for `node`, creates the Raft instance, and spawns its background tasks.
    async fn start_raft(
        &self,
        node: NodeId,
        complete: bool,
    ) -> Result<(NodeId, MetaRaft), MetaError> {
        if node == NodeId(0) {
            return Err(MetaError::Malformed { what: "node id 0" });
        }

        let store = self.store()?;
        let log = log::RaftLogStore::new(store.clone(), self.config.append_bytes as usize);
        match store.get::<MetaIdentity>(IDENTITY_KEY)? {
            Some(identity) if identity.node != node => {
                return Err(MetaError::WrongNode { stored: identity.node, asked: node });
            }
            Some(identity) if identity.complete => {}
            None if !log.is_pristine()? => {
                return Err(StoreError::Corrupt { what: "identity" }.into());
            }

            // The id is stored before Raft writes anything, so that no other id can ever take this
            // log over.
            Some(_) | None => self.set_identity(node, complete).await?,
        }

        let entries = log.indexes()?;
        let members = store.get(machine::MEMBERSHIP_KEY)?.unwrap_or_default();
        let vote: Option<TermVote> = store.get(log::VOTE_KEY)?;
        let has_led = vote.is_some_and(|vote| vote.committed && vote.leader_id.node_id == node.0);

        let machine = machine::MapStateMachine::open(
            store.clone(),
            Arc::clone(&self.map_history),
            Arc::clone(&self.gate),
        )?;

        let config = Arc::new(self.config.raft(node.0));
        let raft = MetaRaft::new(node.0, config, self.connector(), log, machine)
            .await
            .map_err(|error| MetaError::Stopped(error.to_string()))?;

        // A former leader waits like any other voter, unless it can have no successor.
        if has_led && inspect::votes_alone(&members, node) {
            self.lead_again(&raft).await?;
        }
        self.election_timer.apply_to(&raft);
        self.purge_surplus(&raft, entries).await;

        self.tasks.spawn(
            membership::reconcile(
                self.control(node.0, raft.clone()),
                self.watch(),
                self.cancel.clone(),
            )
            .boxed(),
        );
        self.tasks.spawn(
            stall::hold(
                raft.clone(),
                store,
                Arc::clone(&self.election_timer),
                Duration::from_millis(2 * self.config.raft(node.0).election_timeout_max),
                self.cancel.clone(),
            )
            .boxed(),
        );
        self.tasks.spawn(
            election::watch(
                raft.clone(),
                Arc::clone(&self.election_timer),
                node.0,
                Arc::clone(&self.config),
                self.ticks,
                self.cancel.clone(),
            )
            .boxed(),
        );
        self.tasks.spawn(
            lease::watch(
                self.control(node.0, raft.clone()),
                Arc::clone(&self.election_timer),
                Arc::clone(&self.stall),
                self.cancel.clone(),
            )
            .boxed(),
        );
        let pre_vote =
            pre_vote::watch(self.control(node.0, raft.clone()), Arc::clone(&self.election_timer));
        self.tasks.spawn(self.cancel.clone().run_until_cancelled_owned(pre_vote).boxed());

        Ok((node, raft))
    }

    /// Lets the only voter elect itself. If the disk holds that up, the node starts without a
    /// leader, and its map still counts as current.
    async fn lead_again(&self, raft: &MetaRaft) -> Result<(), MetaError> {
        raft.trigger().elect(false).await.map_err(|error| stopped(&error))?;
        let limit = Duration::from_millis(self.config.election_timeout_ms);
        let _ = tokio::time::timeout(limit, raft.reaches(|now| now.state.is_leader())).await;
        Ok(())
    }

    /// Purges old log entries at startup. The library purges only after a snapshot, which it takes
    /// after a number of entries counted from its start, so the log of a node that restarts often
    /// would otherwise never shrink.
    async fn purge_surplus(&self, raft: &MetaRaft, entries: RangeInclusive<u64>) {
        let keep = self.config.log_keep;
        let limit = keep.saturating_add(self.config.snapshot_after);
        if entries.end().saturating_sub(*entries.start()) > limit
            && let Err(error) = raft.trigger().purge_log(entries.end() - keep).await
        {
            tracing::warn!(%error, "cannot remove old entries from the metadata log");
        }
    }

    async fn set_identity(&self, node: NodeId, complete: bool) -> Result<(), MetaError> {
        let identity = MetaIdentity { node, complete };
        let store = self.store()?;
        let written = store
            .run(move |store| store.write(|store, txn| store.put(txn, IDENTITY_KEY, &identity)));
        Ok(written.await?)
    }

    /// Proposes a change, and turns a refusal into an error.
    async fn propose_accepted(
        &self,
        change: Change,
        deadline: Instant,
    ) -> Result<Proposed, MetaError> {
        let proposed = self.propose(change, deadline).await?;
        match proposed.outcome {
            Outcome::Refused { code, detail } => Err(MetaError::Refused { code, detail }),
            _ => Ok(proposed),
        }
    }
}
