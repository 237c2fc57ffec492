//! One peer of a pool as callers see it: its state and its connection.
//!
//! Invariants: only the worker changes the state. A connection is evicted only by its own id, so a
//! late failure cannot evict its successor. [`super::Pool`] hands out these handles to all code
//! that calls a node.

use std::{
    fmt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{code::Close, id::NodeId};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    Member,
    addresses::CandidateAddresses,
    breaker::{BreakerOutcome, BreakerTicket, CircuitBreaker, Trust},
    permit::Pass,
};
use crate::connection::{ConnectError, Connection, Lost};

/// The connection state of a peer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PeerState {
    /// The first dial is in progress, or the first after a pause or a rest of this side; it ends
    /// within `connect_timeout` unless the link is slow.
    Connecting,
    /// The peer is connected.
    Up(Arc<Connection>),
    /// The peer is connected, but has failed recently. It gets a few writes at a time, until enough
    /// of them succeed or the connection has lasted for `breaker_hold`.
    Trial(Arc<Connection>),
    /// The peer is not connected. The worker keeps dialling it.
    Down {
        /// Why the peer is down.
        reason: DownReason,
        /// When the peer went down. Further failed dials do not change this time.
        since: Instant,
    },
    /// The peer was removed from the pool.
    Removed,
}

impl PeerState {
    /// The name of the state in metrics and messages.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Connecting => "connecting",
            Self::Up(_) => "up",
            Self::Trial(_) => "trial",
            Self::Down { .. } => "down",
            Self::Removed => "removed",
        }
    }

    fn connection(self) -> Option<Arc<Connection>> {
        match self {
            Self::Up(connection) | Self::Trial(connection) => Some(connection),
            _ => None,
        }
    }
}

/// Why a peer is down.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum DownReason {
    /// The last dial failed.
    Connect(Arc<ConnectError>),
    /// The last connection was lost.
    Lost(Lost),
}

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connect(error) => error.fmt(f),
            Self::Lost(lost) => lost.fmt(f),
        }
    }
}

#[derive(Debug)]
pub(super) struct PooledPeer {
    pub(super) node: NodeId,
    /// The name that the node's certificate must carry, if it is known. A node never changes its
    /// name.
    pub(super) name: Option<String>,
    pub(super) addresses: watch::Sender<CandidateAddresses>,
    /// Why the node's address in the map fails, while the node is connected at another address.
    mapped_error: Mutex<Option<Arc<ConnectError>>>,
    /// When the peer was added to the pool.
    pub(super) since: Instant,
    pub(super) state: watch::Sender<PeerState>,
    /// Whether this side has ever had a connection to the peer.
    pub(super) has_answered: AtomicBool,
    /// The end of the last pause of this side that `state` takes into account.
    pub(super) resumed: watch::Sender<Option<Instant>>,
    /// Whether the worker rests, so that `state` may be out of date.
    pub(super) is_resting: watch::Sender<bool>,
    pub(super) nudge: Notify,
    breaker: Mutex<CircuitBreaker>,
    /// Notified when the circuit breaker changes its state.
    pub(super) breaker_changed: Notify,
    pub(super) stop: CancellationToken,
}

impl PooledPeer {
    pub(super) fn new(
        peer: Member,
        state: PeerState,
        breaker: CircuitBreaker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            node: peer.node,
            name: peer.name,
            addresses: watch::Sender::new(CandidateAddresses::new(peer.addr)),
            mapped_error: Mutex::default(),
            since: Instant::now(),
            state: watch::Sender::new(state),
            has_answered: AtomicBool::new(false),
            resumed: watch::Sender::new(None),
            is_resting: watch::Sender::new(false),
            nudge: Notify::new(),
            breaker: Mutex::new(breaker),
            breaker_changed: Notify::new(),
            stop,
        }
    }

    /// The address that is dialled first, which is usually the last address that worked.
    pub(super) fn addr(&self) -> String {
        self.addresses.borrow().all().first().cloned().unwrap_or_default()
    }

    /// The peer's name for logs. A bare id would mislead, because the node with id 3 may be named
    /// n2.
    pub(super) fn label(&self) -> String {
        match (&self.name, self.node) {
            (Some(name), _) => name.clone(),
            (None, NodeId(0)) => "seed".to_owned(),
            (None, id) => format!("id:{id}"),
        }
    }

    /// Records the address that worked, without waking the worker.
    pub(super) fn reached(&self, addr: &str) {
        self.addresses.send_if_modified(|addresses| {
            addresses.reached(addr);
            false
        });
    }

    pub(super) fn set_mapped_error(&self, why: Option<Arc<ConnectError>>) {
        *self.mapped_error.locked() = why;
    }

    /// Runs `act` on the circuit breaker, and wakes the worker if the breaker's state has changed.
    pub(super) fn breaker<T>(&self, act: impl FnOnce(&mut CircuitBreaker) -> T) -> T {
        // Only a defect of the breaker can poison the lock, and that must not stop the pool.
        let mut breaker = self.breaker.locked();
        let before = breaker.trust();
        let result = act(&mut breaker);
        let now = breaker.trust();
        drop(breaker);
        if now != before {
            if now == Trust::Nothing {
                metrics::counter!("quorate_client_breakers_opened_total").increment(1);
            }
            self.breaker_changed.notify_one();
        }
        result
    }
}

/// A peer, up or down; cheap to clone.
#[derive(Clone)]
pub struct PeerHandle(pub(super) Arc<PooledPeer>);

impl PeerHandle {
    /// The node; 0 for a seed.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// The address that is dialled first, which is usually the last address that worked.
    #[must_use]
    pub fn addr(&self) -> String {
        self.0.addr()
    }

    /// Whether this side has ever had a connection to the peer, so that a way to it exists.
    #[doc(hidden)]
    #[must_use]
    pub fn has_answered(&self) -> bool {
        self.0.has_answered.load(Ordering::Relaxed)
    }

    /// Why the node's address in the map fails, while the node is connected at another address.
    #[must_use]
    pub fn astray(&self) -> Option<Arc<ConnectError>> {
        self.0.mapped_error.locked().clone()
    }

    /// The current state of the peer.
    #[must_use]
    pub fn state(&self) -> PeerState {
        // The worker may not have seen the cancellation yet.
        if self.0.stop.is_cancelled() {
            return PeerState::Removed;
        }
        self.0.state.borrow().clone()
    }

    /// The peer's connection, if it has one that is still open.
    #[must_use]
    pub fn connection(&self) -> Option<Arc<Connection>> {
        self.state().connection().filter(|connection| connection.lost().is_none())
    }

    /// How many writes the peer's circuit breaker admits while the peer is up.
    #[must_use]
    pub fn trust(&self) -> Trust {
        self.0.breaker(|breaker| breaker.trust())
    }

    /// Returns a pass for one write, if the circuit breaker admits it.
    #[must_use]
    pub fn admit(&self) -> Option<Pass> {
        let ticket = self.0.breaker(CircuitBreaker::admit)?;
        Some(Pass::new(self.clone(), ticket))
    }

    /// Returns a pass regardless of the circuit breaker, for a write that no other node can take.
    #[must_use]
    pub fn insist(&self) -> Pass {
        Pass::new(self.clone(), self.0.breaker(CircuitBreaker::insist))
    }

    pub(super) fn ended(&self, ticket: BreakerTicket, outcome: BreakerOutcome) {
        self.0.breaker(|breaker| breaker.ended(ticket, outcome));
    }

    /// Watches the state of the peer.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<PeerState> {
        self.0.state.subscribe()
    }

    /// Waits until the peer is up. Returns `None` if the peer is removed from the pool.
    pub async fn wait_up(&self) -> Option<Arc<Connection>> {
        let mut state = self.watch();
        loop {
            state.mark_unchanged();
            if let Some(connection) = self.connection() {
                return Some(connection);
            }
            if matches!(self.state(), PeerState::Removed) {
                return None;
            }
            state.changed().await.ok()?;
        }
    }

    /// Closes a connection that a caller found broken, unless the pool has already replaced it.
    pub fn evict(&self, failed: &Connection) {
        if let Some(current) = self.state().connection()
            && current.stable_id() == failed.stable_id()
        {
            current.close(Close::Done, "evicted");
        }
    }

    /// Dials the peer now if it is down, because it was seen alive. Each call causes at most one
    /// dial.
    pub fn nudge(&self) {
        // A stored nudge would be stale by the time the connection is lost.
        if self.connection().is_none() {
            self.0.nudge.notify_one();
        }
    }

    /// Adds a reported address of the peer. The node that answers there must still prove its
    /// identity.
    pub fn add_addr(&self, addr: &str) {
        self.0.addresses.send_if_modified(|addresses| addresses.add(addr));
    }

    /// Like [`Self::add_addr`], but the address is tried after all others.
    pub fn add_last_addr(&self, addr: &str) {
        self.0.addresses.send_if_modified(|addresses| addresses.add_last(addr));
    }

    pub(super) fn set_mapped(&self, addr: &str) {
        self.0.addresses.send_if_modified(|addresses| addresses.set_mapped(addr));
    }

    /// Whether a connection leads to this node, judged by both its certificate and the id in its
    /// `Welcome`.
    pub(super) fn matches(&self, connection: &Connection) -> bool {
        let named = self.0.name.as_ref().is_none_or(|name| name == connection.identity().name());
        connection.node() == self.0.node && named
    }

    /// Whether `addr` is already among the peer's addresses.
    pub(super) fn has_addr(&self, addr: &str) -> bool {
        self.0.addresses.borrow().all().iter().any(|known| known == addr)
    }

    /// How long the peer has been unreachable, or `None` if it is connected.
    #[must_use]
    pub fn missed(&self) -> Option<Duration> {
        match self.state() {
            _ if self.connection().is_some() => None,
            PeerState::Down { since, .. } => Some(since.elapsed()),
            _ => Some(self.0.since.elapsed()),
        }
    }

    pub(super) fn stop(&self) {
        self.0.stop.cancel();
    }
}

impl fmt::Debug for PeerHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerHandle")
            .field("node", &self.0.node)
            .field("state", &*self.0.state.borrow())
            .finish_non_exhaustive()
    }
}
