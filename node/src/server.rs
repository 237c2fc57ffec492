//! Accepts connections and runs a session for each.
//!
//! Invariants: connections and handshakes are limited ([`crate::limits`]). Beyond a limit on
//! handshakes a peer is refused at once, or must first prove its address. Every session belongs to
//! the server's tracker, so that [`Server::shutdown`] leaves nothing behind. The log names each
//! refused peer with its address and a reason. Requests go to the [`Service`].

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt;
use quinn::{Connecting, ConnectionError, Incoming};
use quorate_certs::Credentials;
use quorate_protocol::{boxed, code::Close};
use quorate_transport::{
    config::TransportConfig,
    connection::{canonical, close_code},
    patience::{self, stretch},
    quiet,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    endpoint,
    limits::{self, ConnectionVerdict, HandshakePermit, LimitsConfig, ServerLimits},
    session::{self, SharedServerState},
};

pub use crate::session::{Greeting, Service};

/// A running server; dropping it stops it without waiting.
pub struct Server {
    endpoint: quinn::Endpoint,
    shared: Arc<SharedServerState>,
    tasks: TaskTracker,
    /// Held while the node derives new credentials from those in use, so that no change undoes
    /// another.
    pub(crate) renewal: std::sync::Mutex<()>,
}

impl Server {
    /// Starts accepting on an endpoint of [`endpoint::bind`], with the default limits of peers.
    #[must_use]
    pub fn start(
        endpoint: quinn::Endpoint,
        credentials: Credentials,
        config: TransportConfig,
        service: Arc<dyn Service>,
    ) -> Self {
        Self::start_with(endpoint, credentials, config, LimitsConfig::default(), service)
    }

    /// Starts accepting with these limits of peers.
    #[must_use]
    pub fn start_with(
        endpoint: quinn::Endpoint,
        credentials: Credentials,
        config: TransportConfig,
        limits: LimitsConfig,
        service: Arc<dyn Service>,
    ) -> Self {
        let limits =
            ServerLimits::new(limits, config.max_connections, config.max_handshakes.max(1));
        let shared = Arc::new(SharedServerState {
            service,
            config: config.bounded(),
            credentials: watch::Sender::new(Arc::new(credentials.clone())),
            quiet: watch::Sender::new(None),
            stop: CancellationToken::new(),
            limits: Arc::new(limits),
            last_session: AtomicU64::new(0),
        });
        // The endpoint was bound with these credentials, so they are usable.
        let _ = configure(&endpoint, &shared, &credentials);
        let tasks = TaskTracker::new();
        tasks.spawn(accept(endpoint.clone(), Arc::clone(&shared), tasks.clone()).boxed());
        Self { endpoint, shared, tasks, renewal: Default::default() }
    }

    /// The address on which the server listens.
    ///
    /// # Errors
    /// If the operating system does not return it.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Uses these credentials for connections from now on. Open ones stay, except those of peers
    /// that the new credentials refuse: these are closed and told why.
    ///
    /// # Errors
    /// If the TLS library cannot use them; the old ones stay.
    pub fn set_credentials(&self, credentials: Credentials) -> Result<(), rustls::Error> {
        configure(&self.endpoint, &self.shared, &credentials)?;
        self.shared.credentials.send_replace(Arc::new(credentials));
        Ok(())
    }

    /// Open sessions.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.shared.limits.connections() as usize
    }

    /// The limits for peers, and their present use.
    pub(crate) fn limits(&self) -> Arc<ServerLimits> {
        Arc::clone(&self.shared.limits)
    }

    /// Stops accepting, answers new requests with `ShuttingDown`, lets those in progress finish
    /// for up to `drain_timeout`, closes all sessions and waits for them. The endpoint stays open
    /// for what the node itself dials.
    #[boxed]
    pub async fn shutdown(&self) {
        self.endpoint.set_server_config(None);
        self.shared.stop.cancel();
        self.tasks.close();
        // A session bounds its own end; this bound only guards against a service that blocks.
        let bound = self.shared.config.drain_timeout + session::CLOSE_GRACE * 3;
        if timeout(bound, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                "some sessions did not end in time; shutting down without waiting for them"
            );
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("addr", &self.endpoint.local_addr().ok())
            .field("sessions", &self.sessions())
            .finish_non_exhaustive()
    }
}

/// Sets how the endpoint answers handshakes. Both kinds of connections share the key of their
/// address tokens.
fn configure(
    endpoint: &quinn::Endpoint,
    shared: &SharedServerState,
    credentials: &Credentials,
) -> Result<(), rustls::Error> {
    let mut server = endpoint::server_config(credentials, &shared.config)?;
    endpoint.set_server_config(Some(server.clone()));
    server.transport_config(shared.config.quiet_quic_for_strangers());
    shared.quiet.send_replace(Some(Arc::new(server)));
    Ok(())
}

/// Waits for the end of the TLS handshake. A peer gets more time than `limit` if it turns out to be
/// on a slow link, or is still retransmitting while it waits for the node's first answer. The outer
/// error is the time after which the node gave up.
async fn secure(
    connecting: Connecting,
    limit: Duration,
) -> Result<Result<quinn::Connection, ConnectionError>, Duration> {
    // The early handle is only for measurements. Nothing is sent or read on it before the handshake
    // has ended.
    let (quic, mut ended) = match connecting.into_0rtt() {
        Ok(early) => early,
        Err(connecting) => return timeout(limit, connecting).await.map_err(|_| limit),
    };
    let begun = Instant::now();

    // The number of datagrams at the last check. More of them without any acknowledgement mean that
    // the peer is retransmitting.
    let mut heard = 1;
    while timeout(limit, &mut ended).await.is_err() {
        let stats = quic.stats();
        let is_waiting = stats.frame_rx.acks == 0 && stats.udp_rx.datagrams > heard;
        let allowed = if is_waiting { limit * patience::MOST } else { stretch(limit, quic.rtt()) };
        if begun.elapsed() >= allowed {
            return Err(allowed);
        }
        heard = stats.udp_rx.datagrams;
    }
    Ok(match quic.close_reason() {
        // Only a peer that has finished the handshake can send an application's close code.
        None | Some(ConnectionError::ApplicationClosed(_)) => Ok(quic),
        Some(error) => Err(error),
    })
}

/// Admits or refuses incoming connections until the server stops, and spawns a task for each
/// admitted one.
async fn accept(endpoint: quinn::Endpoint, shared: Arc<SharedServerState>, tasks: TaskTracker) {
    loop {
        let incoming = tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            incoming = endpoint.accept() => incoming,
        };
        let Some(incoming) = incoming else { return };
        let remote = canonical(incoming.remote_address());
        let proven = incoming.remote_address_validated();
        let may_retry = incoming.may_retry();
        match shared.limits.admit_connection(remote, proven, may_retry) {
            ConnectionVerdict::Enter(handshake) => {
                tasks.spawn(serve(incoming, remote, Arc::clone(&shared), handshake).boxed());
            }
            // This fails only for peers that may not be asked to retry.
            ConnectionVerdict::Retry => drop(incoming.retry()),
            ConnectionVerdict::Refuse(limit) => {
                incoming.refuse();
                let line = format_args!("refused client from {remote}: at the limit ({limit})");
                shared.limits.log.warn(line);
            }
        }
    }
}

/// Runs one connection: the TLS handshake, the exchange of `Hello`, and then the session.
async fn serve(
    incoming: Incoming,
    remote: SocketAddr,
    shared: Arc<SharedServerState>,
    mut handshake: HandshakePermit,
) {
    let _slot = handshake.slot();
    let limit = shared.config.connect_timeout;
    // The subscription begins before the handshake, so that the session notices a change in
    // between.
    let credentials = shared.credentials.subscribe();
    let refuse = |reason: &'static str, why: fmt::Arguments<'_>| {
        limits::refused(reason);
        shared.limits.log.warn(format_args!("refused client from {remote}: {why}"));
    };

    let quiet = quiet::is_wanted(&incoming).then(|| shared.quiet.borrow().clone()).flatten();
    let connecting = match quiet {
        Some(quiet) => incoming.accept_with(quiet),
        None => incoming.accept(),
    };
    let secured = match connecting {
        Ok(connecting) => secure(connecting, limit).await,
        Err(error) => Ok(Err(error)),
    };
    let quic = match secured {
        Ok(Ok(quic)) => quic,
        Ok(Err(error)) if session::has_left(&error) => {
            return tracing::debug!("{remote} left during the handshake");
        }
        Ok(Err(error)) => {
            return refuse("handshake", format_args!("{}", session::refusal(&error)));
        }
        Err(limit) => return refuse("timeout", format_args!("handshake took over {limit:?}")),
    };

    let limit = stretch(limit, quic.rtt());
    let session = shared.last_session.fetch_add(1, Ordering::Relaxed) + 1;

    // The stream outlives the close of a refused connection, so that the peer gets the reason
    // first.
    let mut stream = None;
    let greeting = session::handshake(&quic, &shared, remote, session, &mut stream);
    match timeout(limit, greeting).await {
        Ok(Ok(greeted)) => {
            drop(handshake);
            session::run(quic, greeted, credentials, Arc::clone(&shared)).await;
        }
        Ok(Err(refused)) if refused.has_left() => {
            tracing::debug!("{remote} disconnected before its session began");
        }
        Ok(Err(refused)) => {
            refuse(refused.reason(), format_args!("{refused}"));
            refused.close(&quic);
            // The endpoint sends the close; nothing is left to do here.
        }
        Err(_) => {
            refuse(
                "timeout",
                format_args!("the client did not begin the handshake within {limit:?}"),
            );
            quic.close(close_code(Close::Protocol), b"no Hello in time");
        }
    }
}
