//! Tells writes and reads which nodes are live.
//!
//! Invariants: nothing here dials. Calls wait for the first dial of a node
//! ([`ClientCore::first_dials`]), so that a node which was never tried does not count as down.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::{boxed, code::Close, consistency::Level, id::NodeId};
use quorate_transport::{
    connection::{Connection, Lost},
    pool::{DownReason, Pass, PeerHandle, PeerState, Trust},
};
use tokio::time::{Instant, timeout_at};

use super::{ClientCore, HealthRank};
use crate::error::{Error, Explanation};

impl ClientCore {
    /// The nodes with a connection, by id.
    pub(crate) fn live(&self) -> Vec<NodeId> {
        if self.has_lost_runtime() {
            return Vec::new();
        }

        let peers = self.pool.peers();
        peers.iter().filter(|peer| peer.connection().is_some()).map(PeerHandle::node).collect()
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.connection(node).is_some()
    }

    /// Returns the node's rank, which decides the order in which nodes are asked. If recent
    /// failures have tripped the node's circuit breaker, the node ranks no better than `Doubted`.
    pub(crate) fn rank(&self, node: NodeId) -> HealthRank {
        let peer = self.pool.peer(node).filter(|peer| peer.connection().is_some());
        let Some(peer) = peer else { return HealthRank::Down };
        let best = if peer.trust() == Trust::Full { HealthRank::Well } else { HealthRank::Doubted };
        best.max(self.probes.with(|ranking| ranking.rank(node)))
    }

    /// Returns one connection to each live node, best rank first. Before the first map arrives,
    /// these are connections to seeds.
    pub(crate) fn ranked(&self) -> Vec<Arc<Connection>> {
        let mut up = self.pool.up();
        let mut nodes = BTreeSet::new();
        up.retain(|connection| nodes.insert(connection.node()));
        // Before the first map arrives, the pool does not know the seeds as cluster members, so
        // `rank` is the same for all of them. The second key, the rank from health probes, then
        // decides.
        let ranks = |node| (self.rank(node), self.probes.with(|ranking| ranking.rank(node)));
        up.sort_by_cached_key(|connection| ranks(connection.node()));
        up
    }

    /// Waits until some node is connected. At the deadline it just returns, and the caller reports
    /// the failure.
    pub(crate) async fn any_up(&self, deadline: Instant) {
        let mut changes = self.pool.changes();
        let up = async { while self.pool.up().is_empty() && changes.changed().await.is_ok() {} };
        let _ = timeout_at(deadline, up).await;
    }

    /// Asks a node's circuit breaker for permission to send a part. Returns `None` if the breaker
    /// holds the part back, or the node has no connection.
    pub(crate) fn breaker_pass(&self, node: NodeId) -> Option<Pass> {
        self.pool.peer(node).filter(|peer| peer.connection().is_some())?.admit()
    }

    /// Whether some of these nodes are connected, but only ones that have failed recently.
    pub(crate) fn are_on_trial(&self, nodes: &[NodeId]) -> bool {
        let states = || nodes.iter().filter_map(|node| Some(self.pool.peer(*node)?.state()));
        !states().any(|state| matches!(state, PeerState::Up(_)))
            && states().any(|state| matches!(state, PeerState::Trial(_)))
    }

    pub(crate) fn connection(&self, node: NodeId) -> Option<Arc<Connection>> {
        self.pool.peer(node)?.connection()
    }

    /// Waits until the first dial of every node has succeeded or failed, and returns whether all
    /// have. If most nodes are up, the wait is short, because a dead node never answers a dial.
    pub(crate) fn first_dials(&self, deadline: Instant) -> impl Future<Output = bool> {
        self.pool.wake();
        self.first_dials_idly(deadline)
    }

    /// Like [`Self::first_dials`], but does not count as activity.
    pub(crate) async fn first_dials_idly(&self, deadline: Instant) -> bool {
        if self.reached_idly(deadline).await.is_err() {
            return false;
        }
        let peers = self.pool.peers();
        if !peers.iter().any(|peer| matches!(peer.state(), PeerState::Connecting)) {
            return true;
        }
        let moment = Instant::now() + self.scaled_to_round_trip(self.config.settle);
        let mut all_tried = true;
        for peer in peers {
            all_tried &= wait_for_first_dial(&peer, moment.min(deadline)).await;
        }
        let live = self.live().len();
        let all = self.pool.peers().len();
        if live * 2 <= all {
            all_tried = true;
            for peer in self.pool.peers() {
                all_tried &= wait_for_first_dial(&peer, deadline).await;
            }
        }
        all_tried
    }

    /// Waits until enough owners have reported their highest versions, which a node does when the
    /// client connects to it. `shards` lists the owners of each shard. The wait for a shard ends
    /// when a quorum of its owners is connected, or when the first dial of each owner has ended.
    pub(crate) async fn wait_for_highest_versions(
        &self,
        shards: &[Vec<NodeId>],
        deadline: Instant,
    ) {
        let mut changes = self.pool.changes();
        let open = |owners: &Vec<NodeId>| {
            let peers: Vec<PeerHandle> =
                owners.iter().filter_map(|owner| self.pool.peer(*owner)).collect();
            let up = peers.iter().filter(|peer| peer.connection().is_some()).count();
            let dialled = |peer: &PeerHandle| matches!(peer.state(), PeerState::Connecting);
            up < Level::Quorum.required(owners.len()) && peers.iter().any(dialled)
        };
        loop {
            changes.mark_unchanged();
            if !shards.iter().any(open) {
                return;
            }
            if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }

    /// Returns the connection to a node. Waits for the first dial of this node only.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the node is down, or no node has been reached yet.
    #[boxed]
    pub(crate) async fn dialled_connection(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<Arc<Connection>, Error> {
        self.reached(deadline).await?;
        let mut connection = None;
        if let Some(peer) = self.pool.peer(node) {
            wait_for_first_dial(&peer, deadline).await;
            connection = peer.connection();
        }
        connection.ok_or_else(|| {
            let why = self.with_silent_nodes("it is down".into());
            Error::unreachable(format!("node {}", self.name_of(node)), why)
        })
    }

    /// Whether a node without a connection may soon have one: its first dial is in progress, or its
    /// connection was lost and no dial has failed since.
    pub(crate) fn may_reconnect(&self, node: NodeId) -> bool {
        let may = |peer: PeerHandle| match peer.state() {
            PeerState::Connecting | PeerState::Up(_) | PeerState::Trial(_) => true,
            PeerState::Down { reason: DownReason::Lost(_), .. } => refusal(&peer).is_none(),
            _ => false,
        };
        self.pool.peer(node).is_some_and(may)
    }

    /// Waits for a connection to a node. Returns whether there is one before the deadline.
    pub(crate) async fn reconnects(&self, node: NodeId, deadline: Instant) -> bool {
        let Some(peer) = self.pool.peer(node) else { return false };
        matches!(timeout_at(deadline, peer.wait_up()).await, Ok(Some(_)))
    }

    /// Whether this client has never reached its cluster, and the dial of every seed has failed.
    pub(crate) fn is_unreachable(&self) -> bool {
        let is_down = |seed: &PeerHandle| matches!(seed.state(), PeerState::Down { .. });
        !self.topology.is_known() && self.pool.seeds().iter().all(is_down)
    }

    /// Waits until the client has its first map, and returns true. Returns false as soon as it [is
    /// unreachable](Self::is_unreachable) instead.
    pub(crate) async fn finds_cluster(&self) -> bool {
        let mut maps = self.topology.watch();
        let mut peers = self.pool.changes();
        while !self.topology.is_known() {
            if self.is_unreachable() {
                return false;
            }

            // Neither channel closes, because this state owns both senders.
            tokio::select! {
                biased;
                _ = maps.changed() => {}
                _ = peers.changed() => {}
            }
        }
        true
    }

    /// Returns when every seed has refused this client, or was refused by it, for a reason that
    /// another dial cannot change.
    pub(crate) async fn refused_by_all(&self) {
        let mut changes = self.pool.changes();
        loop {
            let seeds = self.pool.seeds();
            if !seeds.is_empty() && seeds.iter().all(|peer| refusal(peer).is_some()) {
                return;
            }
            if changes.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// The reason why one of these nodes and this client refuse each other permanently, such as a
    /// revoked or expired certificate.
    pub(crate) fn refusal(&self, nodes: &[NodeId]) -> Option<Explanation> {
        let mut peers = nodes.iter().filter_map(|node| self.pool.peer(*node));
        peers.find_map(|peer| refusal(&peer).map(|why| self.with_translation(why, &peer.addr())))
    }
}

fn refusal(peer: &PeerHandle) -> Option<Explanation> {
    match peer.state() {
        PeerState::Down { reason: DownReason::Connect(error), .. } if !error.retryable() => {
            Some(super::silence::dial_failure(&error))
        }
        PeerState::Down { reason: DownReason::Lost(lost), .. } => {
            let refused = matches!(lost, Lost::Closed { code: Close::Unauthorised, .. });
            refused.then(|| lost.to_string().into())
        }
        _ => None,
    }
}

/// Waits until the first dial of a node has succeeded or failed. Returns false at the deadline.
async fn wait_for_first_dial(peer: &PeerHandle, deadline: Instant) -> bool {
    if matches!(peer.state(), PeerState::Connecting) {
        let mut watch = peer.watch();
        let tried = watch.wait_for(|state| !matches!(state, PeerState::Connecting));
        // At the deadline the node counts as down for this call.
        return timeout_at(deadline, tried).await.is_ok();
    }
    true
}
