//! Serves the connection of one peer: the handshake, the streams with their requests, and the
//! shutdown.
//!
//! Invariants: nothing is served before `Hello` was checked. Every stream is handled in the same
//! way, whether it is a lane or has a single request. Requests and their unanswered bytes are
//! limited for each connection and each certificate ([`crate::limits`]). A peer that breaks the
//! protocol is closed with a reason, and no other peer is affected. [`crate::server`] runs one task
//! for each session and two for each stream.

mod access;
mod handshake;
mod open;
mod reply;
mod service;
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
    limits::{self, LEAST_WINDOW, Share, Window},
    meta::Author,
};

pub use access::{CHANGES, Denied, Grant, OPS, Rule, Who, allowed, rule};
pub(crate) use handshake::{Greeted, handshake, has_left, refusal};
pub use reply::{Gone, ReplySink, failure};
pub(crate) use service::Shared;
pub use service::{Greeting, Service};

pub use crate::peer::Peer;

/// Counts a request that was refused for what the peer's certificate (`role`) or its grants (`grant`) do
/// not allow.
pub(crate) fn count_denied(why: &'static str) {
    metrics::counter!("quorate_session_denied_total", "why" => why).increment(1);
}

/// How long a closing session waits for its peer to take the last answers.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// How often the service hears of the open session of a node.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// What the streams of a session share.
struct Session {
    quic: quinn::Connection,
    peer: Arc<Peer>,
    /// The peer's certificates, for which its requests run.
    author: Author,
    shared: Arc<Shared>,
    /// The limits that this session shares with other connections of the same certificate.
    share: Arc<Share>,
    /// The QUIC windows of a client.
    _windows: Option<(Window, Window)>,
    /// The time of the last request, in milliseconds since `begun`.
    asked_ms: AtomicU64,
    begun: Instant,
    /// Open requests.
    open: AtomicUsize,
    /// Followers, which do not count as open requests.
    followers: AtomicUsize,
    /// The payload bytes of open requests that count against the credit.
    bytes: AtomicU64,
    /// Payload bytes of open requests that no credit is granted for.
    others: AtomicU64,
    /// The tasks that answer requests.
    requests: TaskTracker,
    /// The readers and writers of streams.
    streams: TaskTracker,
    /// The streams that the peer has finished, until it has acknowledged their answers.
    finished: TaskTracker,
    /// Cancelled when the streams must end, which is after the requests.
    end: CancellationToken,
}

impl Session {
    /// Closes the connection because its peer broke the rules.
    fn violated(&self, code: Close, why: &'static str, reason: &str) {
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

    /// Tells the service where the packets of a node come from, which may change at any time. Never returns.
    async fn report_address(&self) {
        while self.peer.node != NodeId(0) {
            self.shared.service.connected(self.peer.node, canonical(self.quic.remote_address()));
            sleep(REPORT_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Waits until a client has asked nothing for too long.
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

/// Serves a greeted peer until it leaves, is revoked, or the node stops. `credentials` was subscribed to before the
/// handshake.
pub(crate) async fn run(
    quic: quinn::Connection,
    greeted: Greeted,
    credentials: watch::Receiver<Arc<Credentials>>,
    shared: Arc<Shared>,
) {
    let windows = widen(&quic, &greeted.peer, &shared);
    let session = Arc::new(Session {
        author: peer_chain(&quic).iter().filter_map(Serial::of).collect(),
        quic,
        share: greeted.share,
        _windows: windows,
        asked_ms: AtomicU64::new(0),
        begun: Instant::now(),
        peer: Arc::new(greeted.peer),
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
    stream::spawn(&session, greeted.writer, greeted.reader);
    let mut acceptor = greeted.acceptor;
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
            session.violated(Close::Superseded, "two_processes", &why);
            false
        }
        () = session.report_address() => false,
        why = refused(&session, credentials) => {
            metrics::counter!("quorate_tls_sessions_revoked_total").increment(1);
            session.violated(Close::Unauthorised, "certificate", &why);
            false
        }
    };
    session.requests.close();
    session.streams.close();
    session.finished.close();
    if stopping {
        // New requests are refused meanwhile; see `stream`.
        let limit = session.shared.config.drain_timeout;
        if timeout(limit, session.requests.wait()).await.is_err() {
            tracing::warn!("requests of {} did not finish in {limit:?}", session.peer);
        }
        // The peer gives up the connection when a lane ends, so the answers on other streams must arrive before that.
        let farewell = Instant::now() + CLOSE_GRACE;
        let _ = timeout_at(farewell, session.finished.wait()).await;
        session.end.cancel();
        // Closing discards what the peer has not acknowledged, so its streams end first.
        let _ = timeout_at(farewell, session.streams.wait()).await;
        let code = close_code(Close::Shutdown);
        session.quic.close(code, b"the node is shutting down");
    }
    session.end.cancel();
    // Both end by themselves now: requests are cancelled with their streams.
    let all = async {
        session.streams.wait().await;
        session.requests.wait().await;
    };
    if timeout(CLOSE_GRACE, all).await.is_err() {
        tracing::warn!("requests of {} cannot be stopped; leaving them", session.peer);
    }
}

/// Waits until new credentials of the node refuse the peer, and returns the reason.
async fn refused(session: &Session, mut credentials: watch::Receiver<Arc<Credentials>>) -> String {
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

/// Widens the windows of an authenticated peer. A node gets the largest windows, and a client gets a share of the pool.
fn widen(quic: &quinn::Connection, peer: &Peer, shared: &Shared) -> Option<(Window, Window)> {
    let config = &shared.config;
    let receive = config.receive_window();
    let send = u64::from(config.send_window);
    let windows = (!peer.identity.is_node()).then(|| shared.limits.windows(receive, send));
    let (receive, send) = match &windows {
        Some((received, sent)) => (received.bytes(), sent.bytes()),
        None => (receive, send),
    };
    let receive = quinn::VarInt::from_u64(receive.max(LEAST_WINDOW));
    quic.set_receive_window(receive.unwrap_or(quinn::VarInt::MAX));
    quic.set_send_window(send);
    windows
}

/// Takes streams until the connection is gone.
async fn accept(session: &Arc<Session>, acceptor: &mut Acceptor) -> quinn::ConnectionError {
    loop {
        match acceptor.accept().await {
            Ok((writer, reader)) => {
                if session.is_counted() && session.share.streams.wait().await {
                    limits::busy("peer_streams_per_s");
                }
                stream::spawn(session, writer, reader);
            }
            Err(error) => return error,
        }
    }
}
