//! A pool that keeps one connection per peer, and reconnects in the background.
//!
//! Invariants: a caller never dials and never waits for a dial; it sees at once which peers are up.
//! Each peer has one worker, so a dead node is dialled once per backoff period, however many writes
//! need it. Every task belongs to the pool and ends with [`Pool::shutdown`].
//!
//! Clients use the pool for all calls, and nodes use it for hint delivery, Raft and forwarding. Two
//! nodes that call each other have one connection in each direction, which keeps the roles simple
//! and needs no tie-breaking.

mod addresses;
mod breaker;
mod peer;
mod permit;
mod probe;
mod reach;
mod seeds;
mod worker;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{boxed, code::Close, id::NodeId, map::Node};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::connection::{Connection, Dialer};
pub use breaker::Trust;
pub use peer::{DownReason, PeerHandle, PeerState};
pub use permit::Pass;
pub use probe::probe;
use seeds::SeedDiscovery;
use worker::ReconnectTask;

/// Time for the last close frames to leave this process.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(2);

/// The connections of a process.
pub struct Pool {
    dialer: Arc<Dialer>,
    peers: Arc<Mutex<PeerTable>>,
    /// Counts state changes of all peers, so that one receiver can watch them all.
    changes: watch::Sender<u64>,
    stop: CancellationToken,
}

#[derive(Default)]
struct PeerTable {
    by_id: BTreeMap<NodeId, PeerHandle>,
    /// The seeds that are being dialled.
    seeds: BTreeMap<String, PeerHandle>,
    discovery: SeedDiscovery,
}

/// A node that a pool shall keep a connection to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's id.
    pub node: NodeId,
    /// The name that the node's certificate must carry, if it is known.
    pub name: Option<String>,
    /// The node's address, `HOST:PORT`.
    pub addr: String,
}

impl From<(NodeId, String)> for Member {
    fn from((node, addr): (NodeId, String)) -> Self {
        Self { node, name: None, addr }
    }
}

impl From<&Node> for Member {
    fn from(node: &Node) -> Self {
        Self { node: node.id, name: Some(node.name.clone()), addr: node.addr.clone() }
    }
}

impl Member {
    /// Whether a connection leads to this node, judged by both its certificate and the id in its
    /// `Welcome`.
    fn matches(&self, connection: &Connection) -> bool {
        let named = self.name.as_ref().is_none_or(|name| name == connection.identity().name());
        connection.node() == self.node && named
    }
}

impl Pool {
    /// An empty pool.
    #[must_use]
    pub fn new(dialer: Arc<Dialer>) -> Self {
        Self {
            dialer,
            peers: Arc::default(),
            changes: watch::Sender::new(0),
            stop: CancellationToken::new(),
        }
    }

    /// The dialler that opens the pool's connections.
    #[must_use]
    pub fn dialer(&self) -> &Arc<Dialer> {
        &self.dialer
    }

    fn with<T>(&self, act: impl FnOnce(&mut PeerTable) -> T) -> T {
        act(&mut self.peers.locked())
    }

    fn spawn(&self, peer: Member, first: Option<Arc<Connection>>) -> PeerHandle {
        let stop = self.stop.child_token();
        let dialer = Arc::clone(&self.dialer);
        ReconnectTask::spawn(dialer, peer, first, self.changes.clone(), stop)
    }

    /// Keeps connections to these addresses (`HOST:PORT`) until [`Self::update`] lists the
    /// cluster's nodes. The pool dials the seeds again when none of those nodes is up. Seeds that
    /// it already has are unaffected.
    pub fn seed<I: IntoIterator<Item = String>>(&self, addresses: I) {
        if self.stop.is_cancelled() {
            return;
        }
        self.with(|peers| {
            for addr in addresses {
                peers.discovery.known.insert(addr.clone());
                peers
                    .seeds
                    .entry(addr)
                    .or_insert_with_key(|addr| self.spawn((NodeId(0), addr.clone()).into(), None));
            }
        });
    }

    /// Adds fallback addresses (`HOST:PORT`). The pool dials them while any node is unreachable at
    /// its known addresses.
    pub fn further<I: IntoIterator<Item = String>>(&self, addresses: I) {
        self.with(|peers| {
            peers.discovery.eager = true;
            peers.discovery.known.extend(addresses);
        });
    }

    /// Sets the pool's peers to exactly these nodes: it dials new nodes, follows changed addresses,
    /// and drops all other peers. A node takes over the connection of a seed that leads to it. The
    /// first non-empty list stops the seeds.
    pub fn update<I: IntoIterator<Item: Into<Member>>>(&self, nodes: I) {
        if self.stop.is_cancelled() {
            return;
        }
        let nodes = nodes.into_iter().map(|node| {
            let member: Member = node.into();
            (member.node, member)
        });
        let nodes: BTreeMap<NodeId, Member> = nodes.collect();
        self.dialer.peer_count.store(nodes.len(), Ordering::Relaxed);

        let gone = self.with(|peers| {
            let mut gone = Vec::new();
            if !nodes.is_empty() && peers.by_id.is_empty() {
                gone.extend(std::mem::take(&mut peers.seeds).into_values());
            }
            if !nodes.is_empty() && !std::mem::replace(&mut peers.discovery.is_searching, true) {
                let dialer = Arc::clone(&self.dialer);
                let stop = self.stop.clone();
                let all = Arc::clone(&self.peers);
                let changes = self.changes.clone();
                self.dialer.tasks().spawn(seeds::search(dialer, all, changes, stop));
            }

            peers.by_id.retain(|node, peer| {
                let stays = nodes.contains_key(node);
                if !stays {
                    gone.push(peer.clone());
                }
                stays
            });

            for (node, member) in nodes {
                if let Some(peer) = peers.by_id.get(&node) {
                    peer.set_mapped(&member.addr);
                    continue;
                }
                let first = gone
                    .iter()
                    .chain(peers.seeds.values())
                    .filter_map(PeerHandle::connection)
                    .find(|connection| member.matches(connection));
                peers.by_id.insert(node, self.spawn(member, first));
            }
            gone
        });

        for peer in gone {
            peer.stop();
        }
    }

    /// The handle of a node, if it is known.
    #[must_use]
    pub fn peer(&self, node: NodeId) -> Option<PeerHandle> {
        self.with(|peers| peers.by_id.get(&node).cloned())
    }

    /// All nodes, by id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerHandle> {
        self.with(|peers| peers.by_id.values().cloned().collect())
    }

    /// The connections that are up, nodes by id, then seeds.
    #[must_use]
    pub fn up(&self) -> Vec<Arc<Connection>> {
        self.with(|peers| {
            let all = peers.by_id.values().chain(peers.seeds.values());
            all.filter_map(PeerHandle::connection).collect()
        })
    }

    /// The seeds that are being dialled. Once the nodes are known, this is empty unless the pool is
    /// searching for a node.
    #[must_use]
    pub fn seeds(&self) -> Vec<PeerHandle> {
        self.with(|peers| peers.seeds.values().cloned().collect())
    }

    /// One of the seeds, by the address it was given as.
    #[must_use]
    pub fn seed_at(&self, address: &str) -> Option<PeerHandle> {
        self.with(|peers| peers.seeds.get(address).cloned())
    }

    /// A number that changes whenever any peer comes up or goes down.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Records that a call needs the peers. Once this has been called, a client's pool dials a
    /// missing peer only about once a minute after five minutes without a call. The next call has
    /// it dialled at once; see [`Self::awake`].
    pub fn wake(&self) {
        self.dialer.idle_backoff.wake();
    }

    /// After [`Self::wake`], waits until every peer that was dialled seldom counts as connecting.
    pub async fn awake(&self) {
        if !self.dialer.idle_backoff.has_rested() {
            return;
        }
        for PeerHandle(peer) in self.peers().into_iter().chain(self.seeds()) {
            let mut is_resting = peer.is_resting.subscribe();
            // A worker ends its rest when it stops, too.
            let _ = is_resting.wait_for(|rests| !rests || self.dialer.idle_backoff.is_idle()).await;
        }
    }

    /// After a pause of this process, waits until the pool has discarded all connections from
    /// before the pause, and either a new connection is up or every dial has failed. See
    /// [`Dialer::redialling_after_pauses`]. It waits likewise for the dials that [`Self::wake`] has
    /// caused.
    pub async fn redialled(&self) {
        let resumed = self.dialer.resumed();
        if resumed.is_none() && !self.dialer.idle_backoff.has_rested() {
            return;
        }
        let peers = self.peers();
        for PeerHandle(peer) in &peers {
            let mut known = peer.resumed.subscribe();
            peer.stop
                .run_until_cancelled(async { known.wait_for(|at| *at >= resumed).await.is_ok() })
                .await;
        }
        let mut changes = self.changes();
        let is_dialled = |peer: &PeerHandle| matches!(peer.state(), PeerState::Connecting);
        while peers.iter().any(is_dialled) && self.up().is_empty() {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Dials a node now if it is down. Call this when there is evidence that the node is alive.
    pub fn nudge(&self, node: NodeId) {
        if let Some(peer) = self.peer(node) {
            peer.nudge();
        }
    }

    /// Dials every peer that is down, now.
    pub fn nudge_all(&self) {
        let all = self.with(|peers| {
            let all = peers.by_id.values().chain(peers.seeds.values());
            all.cloned().collect::<Vec<_>>()
        });
        for peer in all {
            peer.nudge();
        }
    }

    /// Closes all connections and waits until every task has ended. The pool never connects again.
    #[boxed]
    pub async fn shutdown(&self) {
        self.stop.cancel();
        self.dialer.shutdown().await;
        self.with(|peers| *peers = PeerTable::default());
    }

    /// As [`Self::shutdown`], and closes the endpoint, for processes that own it and do not listen
    /// on it.
    #[boxed]
    pub async fn shutdown_endpoint(&self) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        self.shutdown().await;
        let endpoint = self.dialer.endpoint();
        endpoint.close(crate::connection::close_code(Close::Done), b"");
        // Established peers have confirmed the close by now. Peers of unfinished handshakes get a
        // close frame too, but never answer it.
        let _ = timeout_at(deadline, endpoint.wait_idle()).await;
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with(|peers| {
            f.debug_struct("Pool")
                .field("peers", &peers.by_id)
                .field("seeds", &peers.seeds)
                .finish_non_exhaustive()
        })
    }
}
