//! Serves the connection of one peer: the handshake, the streams with their requests, and the
//! shutdown.
//!
//! Invariants:
//!
//! - Nothing is served before the peer's `Hello` message was checked.
//! - Every QUIC stream is handled in the same way, whether it carries many requests or a single
//!   one.
//! - The number and the bytes of unanswered requests are limited for each connection and each
//!   certificate ([`crate::limits`]).
//! - If a peer breaks the protocol, its connection is closed with a reason, and no other peer is
//!   affected.
//! - New credentials end a session only if the peer's certificate is revoked, or its CA is dropped.
//!
//! [`crate::server`] runs one task for each connection (a *session*), and two for each stream.

mod access;
mod handshake;
mod open;
mod reply;
mod service;
mod small_writes;
mod stream;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use quorate_certs::{Credentials, Serial};
use quorate_protocol::{code::Close, id::NodeId};
use quorate_transport::{
    connection::{canonical, close_code, peer_chain},
    direct::Acceptor,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    limits::{self, CertificateQuotas, FlowWindowLease, MIN_WINDOW},
    meta::Author,
};

pub use access::{CHANGES, Denied, Grant, OPS, Rule, Who, allowed, rule};
pub(crate) use handshake::{AdmittedPeer, handshake, has_left, refusal};
pub use reply::{Gone, ReplySink, failure};
pub(crate) use service::SharedServerState;
pub use service::{Greeting, Service};

pub use crate::peer::Peer;

/// Counts a request that was refused for lack of permission. `why` is `role` if the peer's
/// certificate does not allow the request, and `grant` if its rights in the database do not.
pub(crate) fn count_denied(why: &'static str) {
    metrics::counter!("quorate_session_denied_total", "why" => why).increment(1);
}

/// How long a closing session waits for its peer to receive the last answers.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// How often a session with another node reports that node's current address to
/// `Service::connected`.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The state of one peer's connection, which all of its streams share.
struct PeerSession {
    quic: quinn::Connection,
    peer: Arc<Peer>,
    /// The serial numbers of the peer's certificates. They identify who has made the requests of
    /// this session.
    author: Author,
    shared: Arc<SharedServerState>,
    /// The limits that this session shares with other connections of the same certificate.
    quotas: Arc<CertificateQuotas>,
    /// The memory reserved for the QUIC receive and send windows of a client. `None` if the peer is
    /// a node.
    _windows: Option<(FlowWindowLease, FlowWindowLease)>,
    /// The time of the last request, in milliseconds since `begun`.
    asked_ms: AtomicU64,
    begun: Instant,
    /// The number of requests that are not answered yet.
    open: AtomicUsize,
    /// The number of `Follow` requests, which subscribe to a shard. They are not counted in `open`.
    followers: AtomicUsize,
    /// The payload bytes of unanswered requests that count against the connection's credit, which
    /// is its flow-control limit for writes.
    bytes: AtomicU64,
    /// The payload bytes of unanswered requests that are limited separately from the writes in
    /// `bytes`.
    others: AtomicU64,
    /// The tasks that answer requests.
    requests: TaskTracker,
    /// The tasks that read and write the streams.
    streams: TaskTracker,
    /// Tracks the streams on which the peer has sent its last request, but has not yet acknowledged
    /// all answers. A shutdown waits for these streams, so that their answers arrive.
    finished: TaskTracker,
    /// Cancelled to end all streams of the session. In a shutdown, that happens only after the
    /// running requests have had time to finish.
    end: CancellationToken,
}

impl PeerSession {
    /// Closes the connection because its peer broke the rules.
    fn close_for_violation(&self, code: Close, why: &'static str, reason: &str) {
        if self.quic.close_reason().is_none() {
            limits::closed(why);
            let line = format_args!("closed connection of {}: {reason}", self.peer);
            self.shared.limits.log.warn(line);
            self.quic.close(close_code(code), reason.as_bytes());
        }
    }

    /// Whether this peer's use counts against the limits. Limits never delay nodes of the cluster.
    fn is_counted(&self) -> bool {
        !self.peer.identity.is_node()
    }

    /// Records the time of a request.
    fn asked(&self) {
        let now = self.begun.elapsed().as_millis();
        self.asked_ms.store(u64::try_from(now).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// If the peer is a node, reports its source address to the service at regular intervals,
    /// because the address may change at any time. Never returns.
    async fn report_address(&self) {
        while self.peer.node != NodeId(0) {
            self.shared.service.connected(self.peer.node, canonical(self.quic.remote_address()));
            sleep(REPORT_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Returns when a client has had no request for longer than the idle timeout. It never returns
    /// if the peer is a node.
    async fn idle(&self) {
        let limit = self.shared.limits.config.idle().filter(|_| !self.peer.identity.is_node());
        let Some(limit) = limit else { return std::future::pending().await };
        loop {
            let asked = Duration::from_millis(self.asked_ms.load(Ordering::Relaxed));
            let quiet = self.begun.elapsed().saturating_sub(asked);
            if self.open.load(Ordering::Relaxed) + self.followers.load(Ordering::Relaxed) > 0 {
                self.asked();
                sleep(limit).await;
            } else if quiet >= limit {
                return;
            } else {
                sleep(limit - quiet).await;
            }
        }
    }
}

/// Serves a peer after its handshake, until the peer disconnects, its certificate is revoked, or
/// the node stops. The caller must subscribe to `credentials` before the handshake, so that no
/// revocation is missed.
pub(crate) async fn run(
    quic: quinn::Connection,
    admitted: AdmittedPeer,
    credentials: watch::Receiver<Arc<Credentials>>,
    shared: Arc<SharedServerState>,
) {
    let _slot = admitted.slot;
    let windows = enlarge_windows(&quic, &admitted.peer, &shared);
    let session = Arc::new(PeerSession {
        author: peer_chain(&quic).iter().filter_map(Serial::of).collect(),
        quic,
        quotas: admitted.quotas,
        _windows: windows,
        asked_ms: AtomicU64::new(0),
        begun: Instant::now(),
        peer: Arc::new(admitted.peer),
        open: AtomicUsize::new(0),
        followers: AtomicUsize::new(0),
        bytes: AtomicU64::new(0),
        others: AtomicU64::new(0),
        requests: TaskTracker::new(),
        streams: TaskTracker::new(),
        finished: TaskTracker::new(),
        end: CancellationToken::new(),
        shared,
    });

    tracing::debug!("session with {}", session.peer);
    stream::spawn(&session, admitted.writer, admitted.reader);
    let mut acceptor = admitted.acceptor;

    // Serve until something ends the session. Only a stop of the node lets running requests finish.
    let stopping = tokio::select! {
        biased;
        () = session.shared.stop.cancelled() => true,
        () = session.idle() => {
            limits::closed("idle");
            session.quic.close(close_code(Close::Done), b"idle (idle_s)");
            false
        }
        error = accept(&session, &mut acceptor) => {
            tracing::debug!("session with {} ended: {error}", session.peer);
            false
        }
        why = session.shared.service.dismissed(&session.peer) => {
            session.close_for_violation(Close::Superseded, "two_processes", &why);
            false
        }
        why = session.shared.service.stepped_back(&session.peer) => {
            session.quic.close(close_code(Close::Done), why.as_bytes());
            false
        }
        () = session.report_address() => false,
        why = refused(&session, credentials) => {
            metrics::counter!("quorate_tls_sessions_revoked_total").increment(1);
            session.close_for_violation(Close::Unauthorised, "certificate", &why);
            false
        }
    };

    session.requests.close();
    session.streams.close();
    session.finished.close();
    if stopping {
        // Let the running requests finish. The `stream` module refuses new requests meanwhile.
        let limit = session.shared.config.drain_timeout;
        if timeout(limit, session.requests.wait()).await.is_err() {
            tracing::warn!("requests of {} did not finish in {limit:?}", session.peer);
        }

        // The peer closes the whole connection as soon as one of its long-lived streams ends. So
        // first wait until the answers on its other streams have arrived.
        let farewell = Instant::now() + CLOSE_GRACE;
        let _ = timeout_at(farewell, session.finished.wait()).await;
        session.end.cancel();
        // Closing the connection discards all data that the peer has not acknowledged, so wait for
        // the streams to end first.
        let _ = timeout_at(farewell, session.streams.wait()).await;
        let code = close_code(Close::Shutdown);
        session.quic.close(code, b"the node is shutting down");
    }

    session.end.cancel();
    // The tasks of the streams and of the requests now end by themselves, because ending a stream
    // cancels its requests.
    let all = async {
        session.streams.wait().await;
        session.requests.wait().await;
    };
    if timeout(CLOSE_GRACE, all).await.is_err() {
        tracing::warn!(
            "requests of {} did not stop in time; closing the session without them",
            session.peer
        );
    }
}

/// Waits until the node loads new credentials that no longer accept the peer's certificate, for
/// example because it was revoked. Returns the reason.
async fn refused(
    session: &PeerSession,
    mut credentials: watch::Receiver<Arc<Credentials>>,
) -> String {
    let chain = peer_chain(&session.quic);
    loop {
        if credentials.changed().await.is_err() {
            return std::future::pending().await;
        }
        let now = Arc::clone(&credentials.borrow_and_update());
        if let Err(why) = now.still_accepts(&chain) {
            return why.to_string();
        }
    }
}

/// Enlarges the QUIC flow-control windows once a peer is authenticated. A node gets the largest
/// windows. A client gets a share of the memory that is set aside for the windows of all clients.
fn enlarge_windows(
    quic: &quinn::Connection,
    peer: &Peer,
    shared: &SharedServerState,
) -> Option<(FlowWindowLease, FlowWindowLease)> {
    let config = &shared.config;
    let receive = config.receive_window();
    let send = u64::from(config.send_window);
    let windows = (!peer.identity.is_node()).then(|| shared.limits.windows(receive, send));
    let (receive, send) = match &windows {
        Some((received, sent)) => (received.bytes(), sent.bytes()),
        None => (receive, send),
    };
    let receive = quinn::VarInt::from_u64(receive.max(MIN_WINDOW));
    quic.set_receive_window(receive.unwrap_or(quinn::VarInt::MAX));
    quic.set_send_window(send);
    windows
}

/// Accepts the peer's new streams until the connection is closed.
async fn accept(session: &Arc<PeerSession>, acceptor: &mut Acceptor) -> quinn::ConnectionError {
    loop {
        match acceptor.accept().await {
            Ok((writer, reader)) => {
                if session.is_counted() && session.quotas.streams.wait().await {
                    limits::busy("peer_streams_per_s");
                }
                stream::spawn(session, writer, reader);
            }
            Err(error) => return error,
        }
    }
}
