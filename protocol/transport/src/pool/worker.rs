//! The task that keeps one peer connected.
//!
//! Invariants:
//!
//! - One task dials a node, however many addresses the node has. [`super::Pool`] starts one task
//!   per peer.
//! - The delay between dials is an exponential backoff, which resets once a connection has lasted.
//!   A nudge (evidence that the node is alive) skips the delay. An idle client adds a further
//!   delay, called a rest.
//! - While a node's circuit breaker is open, a new connection is published only after the node has
//!   answered a ping.
//! - A connection is replaced when this side's certificate is renewed, the peer's CA is no longer
//!   trusted, or the map gives the node another address. The new connection is up first, and the
//!   old one closes after its last use, so no request fails.
//! - After a pause of this process the worker reconnects, and the circuit breaker keeps its state.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::message::Ping;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Member,
    addresses::CandidateAddresses,
    breaker::{CircuitBreaker, Trust},
    peer::{DownReason, PeerHandle, PeerState, PooledPeer},
    reach::reach,
};
use crate::{
    backoff::Backoff,
    connection::{Connection, Dialer, Lost},
    patience::stretch,
    rest,
};

/// The task that keeps one peer connected.
pub(super) struct ReconnectTask {
    dialer: Arc<Dialer>,
    peer: Arc<PooledPeer>,
    addresses: watch::Receiver<CandidateAddresses>,
    changes: watch::Sender<u64>,
    backoff: Backoff,
    /// How many connections in a row did not live for `breaker_hold`.
    short_lived: u32,
    /// When the peer went down, during the dial that follows a rest.
    down_since: Option<Instant>,
    /// When the last connection was lost, until there is a new one.
    lost_at: Option<Instant>,
    gauge: StateGauge,
}

impl ReconnectTask {
    pub(super) fn spawn(
        dialer: Arc<Dialer>,
        peer: Member,
        first: Option<Arc<Connection>>,
        changes: watch::Sender<u64>,
        stop: CancellationToken,
    ) -> PeerHandle {
        let config = dialer.config();
        let state = first.clone().map_or(PeerState::Connecting, PeerState::Up);
        let gauge = StateGauge::new(&state);
        let breaker = CircuitBreaker::new(config.breaker_failures, config.breaker_trials);
        let peer = Arc::new(PooledPeer::new(peer, state, breaker, stop));
        peer.resumed.send_replace(dialer.resumed());
        let worker = Self {
            backoff: Backoff::new(config.backoff_min, config.backoff_max),
            addresses: peer.addresses.subscribe(),
            peer: Arc::clone(&peer),
            changes,
            dialer: Arc::clone(&dialer),
            short_lived: 0,
            down_since: None,
            lost_at: None,
            gauge,
        };
        dialer.tasks().spawn(worker.run(first));
        PeerHandle(peer)
    }

    async fn run(mut self, mut first: Option<Arc<Connection>>) {
        let stop = self.peer.stop.clone();
        let dialer = Arc::clone(&self.dialer);
        loop {
            let known = *self.peer.resumed.borrow();
            let resumed = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                resumed = dialer.resumed_after(known) => resumed,
                () = self.keep(first.take()) => break,
            };
            // Whether the node was up or down before the pause says nothing about it now.
            self.backoff.reset();
            self.set(PeerState::Connecting);
            self.peer.resumed.send_replace(resumed);
        }
        // The connection closes when its last user drops it.
        self.set(PeerState::Removed);
    }

    async fn keep(&mut self, mut first: Option<Arc<Connection>>) {
        loop {
            let connection = match first.take() {
                Some(connection) => connection,
                None => self.connect().await,
            };
            self.peer.has_answered.store(true, Ordering::Relaxed);
            if let Some(lost_at) = self.lost_at.take() {
                let after = lost_at.elapsed();
                tracing::info!(node = %self.peer.label(), addr = %self.peer.addr(), "connection restored after {after:.1?}");
            }

            let since = Instant::now();
            let lost = self.hold(connection).await;
            self.lost_at = Some(Instant::now());
            let config = self.dialer.config();
            // A peer that accepts and drops us at once must not be dialled in a tight loop.
            if since.elapsed() >= config.mute_after {
                self.backoff.reset();
            }
            let short = since.elapsed() < config.breaker_hold;
            self.short_lived = if short { self.short_lived.saturating_add(1) } else { 0 };
            let suspicious = suggests_instability(&lost, self.short_lived);
            self.peer.breaker(|breaker| breaker.lost(suspicious));
            tracing::info!(node = %self.peer.label(), addr = %self.peer.addr(), "connection lost: {lost}");
            self.down(DownReason::Lost(lost));
            self.pause().await;
        }
    }

    /// Publishes a connection for as long as it lives, and drives the recovery of the circuit
    /// breaker.
    async fn hold(&mut self, mut connection: Arc<Connection>) -> Lost {
        loop {
            let trust = self.peer.breaker(|breaker| breaker.trust());
            self.set(match trust {
                Trust::Full => PeerState::Up(Arc::clone(&connection)),
                Trust::Trial | Trust::Nothing => PeerState::Trial(Arc::clone(&connection)),
            });
            let peer = Arc::clone(&self.peer);
            let dialer = Arc::clone(&self.dialer);
            let renewed = tokio::select! {
                biased;
                lost = connection.closed() => return lost,
                new = follow_map(&dialer, &peer, &mut self.addresses, &connection) => Some(new),
                () = peer.breaker_changed.notified() => None,
                () = recover(&dialer, &peer, &mut self.backoff, trust, &connection) => None,
                new = renew(&dialer, &peer, &connection) => Some(new),
            };
            if let Some(new) = renewed {
                connection = new;
            }
        }
    }

    /// Dials until a connection is established.
    async fn connect(&mut self) -> Arc<Connection> {
        loop {
            match reach(&self.dialer, &self.peer, &mut self.addresses).await {
                Ok((connection, addr)) => {
                    self.peer.reached(&addr);
                    let trusted = self.peer.breaker(|breaker| breaker.trust()) != Trust::Nothing;
                    if trusted || ping(&self.dialer, &self.peer, &connection).await {
                        self.dialer.admit(&connection).await;
                        return connection;
                    }
                    let lost = connection.lost().unwrap_or(Lost::Mute);
                    tracing::debug!(node = %self.peer.label(), "the node connected but answered no ping: {lost}");
                    self.down(DownReason::Lost(lost));
                }
                Err(error) => {
                    if error.retryable() {
                        tracing::debug!(node = %self.peer.label(), "{error}");
                    } else {
                        tracing::warn!(node = %self.peer.label(), "{error}");
                    }
                    self.down(DownReason::Connect(Arc::new(error)));
                }
            }
            self.pause().await;
        }
    }

    /// Waits before the next dial: the backoff, a nudge or a new address.
    async fn pause(&mut self) {
        let wait = self.backoff.failed(&*self.dialer.env().entropy);
        let rests_since = self.rests_since();
        let wait = if rests_since.is_some() { wait + rest::EXTRA_DIAL_DELAY } else { wait };
        self.peer.is_resting.send_replace(rests_since.is_some());
        tokio::select! {
            biased;
            () = self.peer.nudge.notified() => {}
            // The sender is in `peer`, so it cannot be gone.
            _ = self.addresses.changed() => {}
            () = self.dialer.idle_backoff.until_call(), if rests_since.is_some() => {}
            () = sleep(wait) => {}
        }
        if rests_since.is_some() {
            self.set(PeerState::Connecting);
            self.down_since = rests_since;
        }
    }

    /// When the peer went down, if the worker shall rest before the next dial.
    fn rests_since(&self) -> Option<Instant> {
        let PeerState::Down { since, .. } = *self.peer.state.borrow() else { return None };
        let is_due = since.elapsed() >= rest::IDLE_THRESHOLD && self.dialer.idle_backoff.is_idle();
        (is_due && !self.dialer.identity().is_node()).then_some(since)
    }

    fn down(&mut self, reason: DownReason) {
        let since = match &*self.peer.state.borrow() {
            PeerState::Down { since, .. } => *since,
            _ => self.down_since.unwrap_or_else(Instant::now),
        };
        self.set(PeerState::Down { reason, since });
    }

    fn set(&mut self, state: PeerState) {
        self.gauge.change(&state);
        self.down_since = None;
        self.peer.state.send_replace(state);
        self.peer.is_resting.send_replace(false);
        self.changes.send_modify(|count| *count += 1);
    }
}

/// Waits until the node's addresses change.
async fn changed(addresses: &mut watch::Receiver<CandidateAddresses>) {
    if addresses.changed().await.is_err() {
        std::future::pending().await
    }
}

/// If the current connection does not lead to the node's address in the map, dials that address
/// until it works. Returns the new connection.
async fn follow_map(
    dialer: &Dialer,
    peer: &PooledPeer,
    addresses: &mut watch::Receiver<CandidateAddresses>,
    connection: &Connection,
) -> Arc<Connection> {
    let pause = dialer.config().breaker_hold;
    let mut now = addresses.borrow_and_update().clone();
    // A node that has moved needs some time to update the map.
    let mut wait = pause;

    loop {
        let mapped = now.mapped();
        if now.is_mapped() || dialer.resolves_to(mapped, connection.remote_addr()).await {
            peer.set_mapped_error(None);
            changed(addresses).await;
        } else if timeout(wait, changed(addresses)).await.is_err() {
            match dialer.dial_named(mapped, peer.node, peer.name.as_deref()).await {
                Ok(new) => {
                    peer.reached(mapped);
                    peer.set_mapped_error(None);
                    return new;
                }
                Err(error) => {
                    tracing::debug!(node = %peer.label(), "the node does not answer at its address in the cluster map: {error}");
                    peer.set_mapped_error(Some(Arc::new(error)));
                }
            }
        }

        let next = addresses.borrow_and_update().clone();
        wait = if next.mapped() == mapped { pause } else { Duration::ZERO };
        now = next;
    }
}

/// Waits until this side has a new certificate or no longer trusts the peer's CA, then returns a
/// new connection.
async fn renew(dialer: &Dialer, peer: &PooledPeer, connection: &Connection) -> Arc<Connection> {
    let config = dialer.config();
    let pause = tokio::select! {
        biased;
        // The old connection ends after `connect_timeout`, and the peer may get its new certificate
        // at any moment.
        () = connection.outdated() => config.connect_timeout / 8,
        // The old connection stays usable, so there is no hurry.
        () = renewal_delay(dialer, connection) => config.backoff_max,
    };
    loop {
        match reach(dialer, peer, &mut peer.addresses.subscribe()).await {
            Ok((new, _)) => return new,
            Err(error) => {
                tracing::debug!(node = %peer.label(), "not reconnected yet: {error}");
                sleep(pause).await;
            }
        }
    }
}

/// Waits for the renewal of this side's certificate and then for a random delay, so that peers do
/// not all redial at once.
async fn renewal_delay(dialer: &Dialer, connection: &Connection) {
    dialer.replaced(connection.own()).await;
    let spread = u64::try_from(dialer.config().renew_spread.as_nanos()).unwrap_or(u64::MAX);
    sleep(Duration::from_nanos(dialer.env().entropy.next_u64() % spread.max(1))).await;
}

/// Takes the next step towards closing the circuit breaker of a connected node.
async fn recover(
    dialer: &Dialer,
    peer: &PooledPeer,
    backoff: &mut Backoff,
    trust: Trust,
    connection: &Connection,
) {
    match trust {
        Trust::Full | Trust::Trial => {
            sleep(dialer.config().breaker_hold).await;
            peer.breaker(CircuitBreaker::held);
            if trust == Trust::Full {
                std::future::pending().await
            }
        }
        Trust::Nothing => {
            sleep(backoff.failed(&*dialer.env().entropy)).await;
            ping(dialer, peer, connection).await;
        }
    }
}

/// Pings the node and returns whether it answered. An answer starts a trial.
async fn ping(dialer: &Dialer, peer: &PooledPeer, connection: &Connection) -> bool {
    let deadline = Instant::now() + stretch(dialer.config().mute_after, connection.rtt());
    let answered = connection.request(&Ping {}, Bytes::new(), deadline).await.is_ok();
    if answered {
        peer.breaker(CircuitBreaker::answered);
    }
    answered
}

/// Whether this loss of a connection suggests that the node will fail again soon. `short_lived`
/// counts consecutive short connections. One or two restarts are normal; more in a row indicate a
/// flapping node.
const fn suggests_instability(lost: &Lost, short_lived: u32) -> bool {
    match lost {
        Lost::Local => false,
        Lost::Closed { .. } | Lost::Reset => short_lived > 2,
        Lost::Mute | Lost::TimedOut | Lost::Protocol(_) | Lost::Transport(_) => true,
    }
}

/// Counts a peer in the gauge of its state, until it is dropped.
struct StateGauge(&'static str);

impl StateGauge {
    fn new(state: &PeerState) -> Self {
        metrics::gauge!("quorate_client_peers", "state" => state.name()).increment(1);
        Self(state.name())
    }

    fn change(&mut self, state: &PeerState) {
        if state.name() != self.0 {
            *self = Self::new(state);
        }
    }
}

impl Drop for StateGauge {
    fn drop(&mut self) {
        metrics::gauge!("quorate_client_peers", "state" => self.0).decrement(1);
    }
}
