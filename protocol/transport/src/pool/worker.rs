//! The task that keeps one peer connected.
//!
//! Invariants: the node is looked for by one task, whatever the number of its addresses; waits between dials grow
//! with failures and start over once a connection has held, or at once when the node was seen alive; a connection
//! to a node that has failed lately is shown to nobody before it has answered a ping; when this side's certificate
//! is renewed, the peer's CA is trusted no more, or the map gives the node another address, the new connection is up before the old one is let go,
//! which ends when its last user is done; after a pause of this side the worker starts over, and the node keeps the trust
//! that it had. Started by [`super::Pool`], one per peer.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::message::Ping;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Member,
    addresses::Addresses,
    breaker::{Breaker, Trust},
    peer::{DownReason, PeerHandle, PeerState, Shared},
    reach::reach,
};
use crate::{
    backoff::Backoff,
    connection::{Connection, Dialer, Lost},
};

/// The task that keeps one peer connected.
pub(super) struct Worker {
    dialer: Arc<Dialer>,
    shared: Arc<Shared>,
    addresses: watch::Receiver<Addresses>,
    changes: watch::Sender<u64>,
    backoff: Backoff,
    /// How many connections in a row did not live for `breaker_hold`.
    short_lived: u32,
    shown: Shown,
}

impl Worker {
    pub(super) fn spawn(
        dialer: Arc<Dialer>,
        peer: Member,
        first: Option<Arc<Connection>>,
        changes: watch::Sender<u64>,
        stop: CancellationToken,
    ) -> PeerHandle {
        let config = dialer.config();
        let state = first.clone().map_or(PeerState::Connecting, PeerState::Up);
        let shown = Shown::new(&state);
        let breaker = Breaker::new(config.breaker_failures, config.breaker_trials);
        let shared = Arc::new(Shared::new(peer, state, breaker, stop));
        shared.resumed.send_replace(dialer.resumed());
        let worker = Self {
            backoff: Backoff::new(config.backoff_min, config.backoff_max),
            addresses: shared.addresses.subscribe(),
            shared: Arc::clone(&shared),
            changes,
            dialer: Arc::clone(&dialer),
            short_lived: 0,
            shown,
        };
        dialer.tasks().spawn(worker.run(first));
        PeerHandle(shared)
    }

    async fn run(mut self, mut first: Option<Arc<Connection>>) {
        let (stop, dialer) = (self.shared.stop.clone(), Arc::clone(&self.dialer));
        loop {
            let known = *self.shared.resumed.borrow();
            let resumed = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                resumed = dialer.resumed_after(known) => resumed,
                () = self.keep(first.take()) => break,
            };
            // Whether the node was up or down before the pause says nothing about it now.
            self.backoff.reset();
            self.set(PeerState::Connecting);
            self.shared.resumed.send_replace(resumed);
        }
        // The connection closes when its last user lets go of it.
        self.set(PeerState::Removed);
    }

    async fn keep(&mut self, mut first: Option<Arc<Connection>>) {
        loop {
            let connection = match first.take() {
                Some(connection) => connection,
                None => self.connect().await,
            };
            let since = Instant::now();
            let lost = self.hold(connection).await;
            let config = self.dialer.config();
            // A peer that accepts and drops us at once must not be dialled in a tight loop.
            if since.elapsed() >= config.mute_after {
                self.backoff.reset();
            }
            let short = since.elapsed() < config.breaker_hold;
            self.short_lived = if short { self.short_lived.saturating_add(1) } else { 0 };
            let doubtful = doubtful(&lost, self.short_lived);
            self.shared.breaker(|breaker| breaker.lost(doubtful));
            tracing::info!(node = %self.shared.node, addr = %self.shared.addr(), "connection lost: {lost}");
            self.down(DownReason::Lost(lost));
            self.pause().await;
        }
    }

    /// Shows a connection for as long as it lives, and brings a node that has failed back to full trust.
    async fn hold(&mut self, mut connection: Arc<Connection>) -> Lost {
        loop {
            let trust = self.shared.breaker(|breaker| breaker.trust());
            self.set(match trust {
                Trust::Full => PeerState::Up(Arc::clone(&connection)),
                Trust::Trial | Trust::Nothing => PeerState::Trial(Arc::clone(&connection)),
            });
            let (shared, dialer) = (Arc::clone(&self.shared), Arc::clone(&self.dialer));
            let renewed = tokio::select! {
                biased;
                lost = connection.closed() => return lost,
                new = follow(&dialer, &shared, &mut self.addresses, &connection) => Some(new),
                () = shared.turned.notified() => None,
                () = regain(&dialer, &shared, &mut self.backoff, trust, &connection) => None,
                new = renew(&dialer, &shared, &connection) => Some(new),
            };
            if let Some(new) = renewed {
                connection = new;
            }
        }
    }

    /// Dials until it works.
    async fn connect(&mut self) -> Arc<Connection> {
        loop {
            match reach(&self.dialer, &self.shared, &mut self.addresses).await {
                Ok((connection, addr)) => {
                    self.shared.reached(&addr);
                    let trusted = self.shared.breaker(|breaker| breaker.trust()) != Trust::Nothing;
                    if trusted || ping(&self.dialer, &self.shared, &connection).await {
                        return connection;
                    }
                    let lost = connection.lost().unwrap_or(Lost::Mute);
                    tracing::debug!(node = %self.shared.node, "it came up and answered no ping: {lost}");
                    self.down(DownReason::Lost(lost));
                }
                Err(error) => {
                    if error.retryable() {
                        tracing::debug!(node = %self.shared.node, "{error}");
                    } else {
                        tracing::warn!(node = %self.shared.node, "{error}");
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
        tokio::select! {
            biased;
            () = self.shared.nudge.notified() => {}
            // The sender is in `shared`, so it cannot be gone.
            _ = self.addresses.changed() => {}
            () = sleep(wait) => {}
        }
    }

    fn down(&mut self, reason: DownReason) {
        let since = match &*self.shared.state.borrow() {
            PeerState::Down { since, .. } => *since,
            _ => Instant::now(),
        };
        self.set(PeerState::Down { reason, since });
    }

    fn set(&mut self, state: PeerState) {
        self.shown.change(&state);
        self.shared.state.send_replace(state);
        self.changes.send_modify(|count| *count += 1);
    }
}

/// Returns when the node may be somewhere else.
async fn changed(addresses: &mut watch::Receiver<Addresses>) {
    if addresses.changed().await.is_err() {
        std::future::pending().await
    }
}

/// A connection to where the map says that the node is, once it is reached there and this one leads elsewhere.
async fn follow(
    dialer: &Dialer,
    shared: &Shared,
    addresses: &mut watch::Receiver<Addresses>,
    connection: &Connection,
) -> Arc<Connection> {
    let pause = dialer.config().breaker_hold;
    let mut now = addresses.borrow_and_update().clone();
    // A node that has moved needs a moment to have the map say so.
    let mut wait = pause;
    loop {
        let mapped = now.mapped();
        if now.is_mapped() || dialer.leads(mapped, connection.remote_addr()).await {
            shared.set_astray(None);
            changed(addresses).await;
        } else if timeout(wait, changed(addresses)).await.is_err() {
            match dialer.dial_named(mapped, shared.node, shared.name.as_deref()).await {
                Ok(new) => {
                    shared.reached(mapped);
                    shared.set_astray(None);
                    return new;
                }
                Err(error) => {
                    tracing::debug!(node = %shared.node, "not where the map says: {error}");
                    shared.set_astray(Some(Arc::new(error)));
                }
            }
        }
        let next = addresses.borrow_and_update().clone();
        wait = if next.mapped() == mapped { pause } else { Duration::ZERO };
        now = next;
    }
}

/// A connection with new certificates, once this side has another than it presented on this one, or trusts the
/// peer's no more.
async fn renew(dialer: &Dialer, shared: &Shared, connection: &Connection) -> Arc<Connection> {
    let config = dialer.config();
    let pause = tokio::select! {
        biased;
        // This one ends after `connect_timeout`, and the peer may have its new certificate a moment later.
        () = connection.outdated() => config.connect_timeout / 8,
        // The old one is as good as ever, unless a side closes it.
        () = spread(dialer, connection) => config.backoff_max,
    };
    loop {
        match reach(dialer, shared, &mut shared.addresses.subscribe()).await {
            Ok((new, _)) => return new,
            Err(error) => {
                tracing::debug!(node = %shared.node, "not connected anew yet: {error}");
                sleep(pause).await;
            }
        }
    }
}

/// Returns some time after this side's certificate was renewed, so that not all who renew theirs dial at once.
async fn spread(dialer: &Dialer, connection: &Connection) {
    dialer.replaced(connection.own()).await;
    let spread = u64::try_from(dialer.config().renew_spread.as_nanos()).unwrap_or(u64::MAX);
    sleep(Duration::from_nanos(dialer.env().entropy.next_u64() % spread.max(1))).await;
}

/// What brings a connected node one step nearer to full trust.
async fn regain(
    dialer: &Dialer,
    shared: &Shared,
    backoff: &mut Backoff,
    trust: Trust,
    connection: &Connection,
) {
    match trust {
        Trust::Full | Trust::Trial => {
            sleep(dialer.config().breaker_hold).await;
            shared.breaker(Breaker::held);
            if trust == Trust::Full {
                std::future::pending().await
            }
        }
        Trust::Nothing => {
            sleep(backoff.failed(&*dialer.env().entropy)).await;
            ping(dialer, shared, connection).await;
        }
    }
}

/// Whether the node answers a ping, which puts it on trial.
async fn ping(dialer: &Dialer, shared: &Shared, connection: &Connection) -> bool {
    let deadline = Instant::now() + dialer.config().mute_after;
    let answered = connection.request(&Ping {}, Bytes::new(), deadline).await.is_ok();
    if answered {
        shared.breaker(Breaker::answered);
    }
    answered
}

/// Whether a node whose connection was lost like this may be expected to fail again at once, by how many
/// connections in a row have lived briefly. Nodes are restarted, also twice; one that leaves again and
/// again is not well.
const fn doubtful(lost: &Lost, short_lived: u32) -> bool {
    match lost {
        Lost::Local => false,
        Lost::Closed { .. } | Lost::Reset => short_lived > 2,
        Lost::Mute | Lost::TimedOut | Lost::Protocol(_) | Lost::Transport(_) => true,
    }
}

/// The peer's place in the gauge of states, until it is dropped.
struct Shown(&'static str);

impl Shown {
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

impl Drop for Shown {
    fn drop(&mut self) {
        metrics::gauge!("quorate_client_peers", "state" => self.0).decrement(1);
    }
}
