//! Which nodes are live, as the write path and the reads see it.
//!
//! Invariants: nothing here dials or waits for a dial, apart from the very first one of a node
//! ([`Core::first_dials`]), so that a node nobody has tried yet does not pass for one that is down; a node that
//! has failed lately counts as down wherever others will do, and as live where they will not.

use std::sync::Arc;

use quorate_protocol::{code::Close, consistency::Level, id::NodeId};
use tokio::time::{Instant, timeout_at};

use crate::{
    connection::{Connection, Lost},
    core::Core,
    error::Error,
    pool::{DownReason, Pass, PeerHandle, PeerState, Trust},
};

impl Core {
    /// The nodes with a connection, by id.
    pub(crate) fn live(&self) -> Vec<NodeId> {
        let peers = self.pool.peers();
        peers.iter().filter(|peer| peer.connection().is_some()).map(PeerHandle::node).collect()
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.connection(node).is_some()
    }

    /// In which order nodes are asked for what any of them can give: those that are well, those that have
    /// failed lately, those that are down.
    pub(crate) fn rank(&self, node: NodeId) -> u8 {
        match self.pool.peer(node) {
            Some(peer) if peer.connection().is_some() => u8::from(peer.trust() != Trust::Full),
            _ => 2,
        }
    }

    /// The nodes that may be given hints, of which there shall be so many copies: those that are well, or
    /// all that are live if those are too few.
    pub(crate) fn holders(&self, copies: usize) -> Vec<NodeId> {
        let live = self.live();
        let well: Vec<NodeId> = live.iter().copied().filter(|node| self.is_well(*node)).collect();
        if well.len() < copies { live } else { well }
    }

    fn is_well(&self, node: NodeId) -> bool {
        self.rank(node) == 0
    }

    /// Leave to send a part to each of its owners; none for those that count as down. Doubts about a
    /// node never put a level out of reach: if `level` needs it, it is asked.
    pub(crate) fn passes(&self, owners: &[NodeId], level: Level) -> Vec<Option<Pass>> {
        let up = |node: &NodeId| self.pool.peer(*node).filter(|peer| peer.connection().is_some());
        let peers: Vec<Option<PeerHandle>> = owners.iter().map(up).collect();
        let mut passes: Vec<Option<Pass>> =
            peers.iter().map(|peer| peer.as_ref()?.admit()).collect();
        let needed = match level {
            // Somebody else can keep a hint.
            Level::Any if self.live().iter().any(|node| self.is_well(*node)) => 0,
            Level::Any => 1,
            level => level.required(owners.len()),
        };
        let mut missing = needed.saturating_sub(passes.iter().flatten().count());
        for (pass, peer) in passes.iter_mut().zip(&peers) {
            if missing > 0
                && pass.is_none()
                && let Some(peer) = peer
            {
                *pass = Some(peer.insist());
                missing -= 1;
            }
        }
        passes
    }

    pub(crate) fn connection(&self, node: NodeId) -> Option<Arc<Connection>> {
        self.pool.peer(node)?.connection()
    }

    /// Some live connection, another one for each `turn`, of nodes that are well as long as there are
    /// any; a seed's while no node is known.
    pub(crate) fn any(&self, turn: usize) -> Option<Arc<Connection>> {
        let mut up = self.pool.up();
        if up.iter().any(|connection| self.is_well(connection.node())) {
            up.retain(|connection| self.is_well(connection.node()));
        }
        let index = turn.checked_rem(up.len())?;
        up.get(index).cloned()
    }

    /// Waits until the first dial of every node has come to something; or, with most of them up,
    /// for a moment only, since a node that is dead answers no dial. Whether all have.
    pub(crate) async fn first_dials(&self, deadline: Instant) -> bool {
        if self.reached(deadline).await.is_err() {
            return false;
        }
        let moment = Instant::now() + self.config.settle;
        let mut all_tried = true;
        for peer in self.pool.peers() {
            all_tried &= tried(&peer, moment.min(deadline)).await;
        }
        let (live, all) = (self.live().len(), self.pool.peers().len());
        if live * 2 <= all {
            all_tried = true;
            for peer in self.pool.peers() {
                all_tried &= tried(&peer, deadline).await;
            }
        }
        all_tried
    }

    /// Waits until a quorum of each of these lists of owners has said `Welcome`, or as many have been dialled
    /// in vain that none can come about.
    pub(crate) async fn heard(&self, shards: &[Vec<NodeId>], deadline: Instant) {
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

    /// The connection to a node, for whose first dial it waits, but for no other's.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if it is down, or no node has been reached yet.
    pub(crate) async fn dialled_connection(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> Result<Arc<Connection>, Error> {
        self.reached(deadline).await?;
        let mut connection = None;
        if let Some(peer) = self.pool.peer(node) {
            tried(&peer, deadline).await;
            connection = peer.connection();
        }
        connection.ok_or_else(|| Error::Unreachable {
            seeds: format!("node {}", self.name_of(node)),
            reason: "down".to_owned(),
        })
    }

    /// Whether a node without a connection may soon have one: its first is dialled, or its last was lost, and none was
    /// dialled in vain since.
    pub(crate) fn may_come(&self, node: NodeId) -> bool {
        let may = |peer: PeerHandle| match peer.state() {
            PeerState::Connecting | PeerState::Up(_) | PeerState::Trial(_) => true,
            PeerState::Down { reason: DownReason::Lost(_), .. } => refusal(&peer).is_none(),
            _ => false,
        };
        self.pool.peer(node).is_some_and(may)
    }

    /// Waits for a connection to a node. Whether there is one in time.
    pub(crate) async fn is_back(&self, node: NodeId, deadline: Instant) -> bool {
        let Some(peer) = self.pool.peer(node) else { return false };
        matches!(timeout_at(deadline, peer.wait_up()).await, Ok(Some(_)))
    }

    /// Whether this client has never reached its cluster, and every seed was dialled in vain.
    pub(crate) fn is_unreachable(&self) -> bool {
        let is_down = |seed: &PeerHandle| matches!(seed.state(), PeerState::Down { .. });
        !self.topology.is_known() && self.pool.seeds().iter().all(is_down)
    }

    /// Ends when every seed has refused this client, or is refused by it, for a reason that no
    /// further dial can change.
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

    /// Why a node refuses this client, or the client that node, if no further dial can change it: its
    /// certificate was revoked or has expired, say.
    pub(crate) fn refusal(&self, nodes: &[NodeId]) -> Option<String> {
        let peers = nodes.iter().filter_map(|node| self.pool.peer(*node));
        peers.filter_map(|peer| refusal(&peer)).next()
    }

    /// Why a seed or node is down, for whoever could not connect at all.
    pub(crate) fn last_failure(&self) -> Option<String> {
        let peers = self.pool.seeds().into_iter().chain(self.pool.peers());
        let mut down = peers.filter_map(|peer| match peer.state() {
            PeerState::Down { reason, .. } => Some(reason.to_string()),
            _ => None,
        });
        down.next()
    }
}

fn refusal(peer: &PeerHandle) -> Option<String> {
    match peer.state() {
        PeerState::Down { reason: DownReason::Connect(error), .. } if !error.retryable() => {
            Some(error.to_string())
        }
        PeerState::Down { reason: DownReason::Lost(lost), .. } => {
            let refused = matches!(lost, Lost::Closed { code: Close::Unauthorised, .. });
            refused.then(|| lost.to_string())
        }
        _ => None,
    }
}

/// Waits until the first dial of a node has come to something. Whether it has.
async fn tried(peer: &PeerHandle, deadline: Instant) -> bool {
    if matches!(peer.state(), PeerState::Connecting) {
        let mut watch = peer.watch();
        let tried = watch.wait_for(|state| !matches!(state, PeerState::Connecting));
        // At the deadline the node counts as down, which it is for this call.
        return timeout_at(deadline, tried).await.is_ok();
    }
    true
}
