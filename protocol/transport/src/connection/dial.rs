//! Opens a connection: resolves the name, runs the QUIC and TLS handshake, checks certificates, and
//! exchanges `Hello` and `Welcome`.
//!
//! Invariants: a connection is returned only after `Welcome` has arrived, because a node rejects
//! our certificate only after the TLS handshake looks complete on this side. The error of a dial
//! says how to fix the cause, and [`attempts`] limits its time. The pool's workers dial, and so
//! does code that needs a single connection.

mod attempts;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock, atomic::AtomicUsize},
    time::Duration,
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use quinn::crypto::rustls::QuicClientConfig;
use quorate_certs::{Credentials, Identity, PeerError, SERVER_NAME};
use quorate_memory::MutexExt;
use quorate_protocol::{
    boxed,
    code::Close,
    frame::{Frame, FrameError, Message},
    hello::{ALPN, Hello, Introduction, MINOR, OLDEST_MINOR, Welcome},
    id::{ClusterId, NodeId},
    message::Failure,
    succession::Kin,
};
use rustls_pki_types::CertificateDer;
use tokio::{sync::watch, time::Instant};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{ConnectError, Connection, HandshakeOutcome, canonical, close_code};
use crate::{
    config::TransportConfig,
    direct::{DirectOffer, StreamOpener},
    env::{BoxFuture, Env},
    lane::{
        LANES,
        framed::{FrameReader, FrameWriter, StreamError},
    },
    local_node::LocalNode,
    patience::stretch,
    pauses::ProcessPauseDetector,
    quiet,
    rest::IdleDialBackoff,
    translation::Translation,
};

/// A hook that sees each new connection before any caller can use it.
pub trait Greeter: Send + Sync {
    /// Inspects the node's `Welcome`. The hook may also send requests, for at most `timeout`.
    fn greeted<'a>(&'a self, connection: &'a Connection, timeout: Duration) -> BoxFuture<'a, ()>;

    /// Runs before a pool hands a new connection out. It is no part of the dial, so it must limit
    /// its own time.
    fn admit<'a>(&'a self, _connection: &'a Arc<Connection>) -> BoxFuture<'a, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Decides whether this side may follow a cluster that was recovered from its own. By default
    /// it may.
    ///
    /// # Errors
    /// The reason for refusing the successor; the dial then fails with it.
    fn check_successor(&self, _successor: ClusterId) -> Result<(), String> {
        Ok(())
    }
}

/// The identity that this side announces in `Hello`. It changes when a node joins a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Local {
    /// The highest minor version that this side speaks, normally [`MINOR`]. Tests of mixed versions
    /// set another value.
    pub minor: u16,
    /// The cluster, 0 while unknown.
    pub cluster: ClusterId,
    /// The node, 0 for clients.
    pub node: NodeId,
}

impl Default for Local {
    /// The current minor version, with no cluster and no node id.
    fn default() -> Self {
        Self { minor: MINOR, cluster: ClusterId(0), node: NodeId(0) }
    }
}

impl Local {
    /// Whether this side accepts messages from `cluster`. The id 0 means that a side does not know
    /// its cluster yet, and matches every cluster.
    #[must_use]
    pub fn is_ours(&self, cluster: ClusterId) -> bool {
        let unknown = ClusterId(0);
        cluster == self.cluster || cluster == unknown || self.cluster == unknown
    }
}

/// The node that must answer a dial.
#[derive(Clone, Copy)]
struct ExpectedNode<'a> {
    /// The node's id, or 0 for any id.
    id: NodeId,
    /// The name that the node's certificate must have, if the caller knows it.
    name: Option<&'a str>,
}

/// The credentials and QUIC configuration for new handshakes.
pub(crate) struct DialerTls {
    pub(super) credentials: Credentials,
    quic: quinn::ClientConfig,
}

/// Opens connections to nodes. A process has one dialler per endpoint.
pub struct Dialer {
    env: Env,
    endpoint: quinn::Endpoint,
    config: TransportConfig,
    tls: watch::Sender<Arc<DialerTls>>,
    local: ArcSwap<Local>,
    introduction: ArcSwap<Introduction>,
    /// A client's hook, which learns the highest version that each node has accepted.
    greeter: Option<Arc<dyn Greeter>>,
    translation: Translation,
    local_node: Option<LocalNode>,
    /// Detects pauses of this process, if [`Self::redialling_after_pauses`] was called.
    pauses: Option<Arc<ProcessPauseDetector>>,
    /// The cluster that succeeds ours after a recovery, once one of its nodes has been seen.
    successor: watch::Sender<Option<ClusterId>>,
    quickest_answer: Mutex<Option<Duration>>,
    pub(crate) idle_backoff: IdleDialBackoff,
    /// The number of nodes that the pool keeps connected.
    pub(crate) peer_count: AtomicUsize,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Dialer {
    /// Dials from `endpoint`, which a node also listens on.
    ///
    /// # Errors
    /// If the TLS library cannot use the credentials.
    pub fn new(
        env: Env,
        endpoint: quinn::Endpoint,
        credentials: Credentials,
        config: TransportConfig,
    ) -> Result<Self, rustls::Error> {
        Ok(Self {
            tls: watch::Sender::new(Arc::new(DialerTls::new(credentials, &config)?)),
            env,
            endpoint,
            config: config.bounded(),
            local: ArcSwap::default(),
            introduction: ArcSwap::default(),
            greeter: None,
            translation: Translation::default(),
            local_node: None,
            pauses: None,
            successor: watch::Sender::new(None),
            peer_count: AtomicUsize::new(0),
            quickest_answer: Mutex::default(),
            idle_backoff: IdleDialBackoff::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        })
    }

    /// Passes every new connection to `greeter` before the dial returns it.
    #[must_use]
    pub fn with_greeter(self, greeter: Arc<dyn Greeter>) -> Self {
        Self { greeter: Some(greeter), ..self }
    }

    /// Translates every address before it is resolved.
    #[doc(hidden)]
    #[must_use]
    pub fn with_translation(self, translation: Translation) -> Self {
        Self { translation, ..self }
    }

    /// The translation of the addresses that it dials.
    #[doc(hidden)]
    #[must_use]
    pub fn translation(&self) -> &Translation {
        &self.translation
    }

    /// Makes pools dial all peers again after this side did not run for half of `idle_timeout`,
    /// without counting the lost connections against them. Must be called within a Tokio runtime.
    #[must_use]
    pub fn redialling_after_pauses(self) -> Self {
        let pauses =
            ProcessPauseDetector::new(Arc::clone(&self.env.clock), self.config.idle_timeout / 2);
        let pauses = Arc::new(pauses);
        // The task ends when the dialler is dropped, even without a call of `shutdown`.
        self.tasks.spawn(
            self.stop
                .clone()
                .run_until_cancelled_owned(ProcessPauseDetector::tick(Arc::downgrade(&pauses))),
        );
        Self { pauses: Some(pauses), ..self }
    }

    /// When the last pause of this side ended; see [`Self::redialling_after_pauses`].
    #[must_use]
    pub fn resumed(&self) -> Option<Instant> {
        self.pauses.as_ref()?.resumed()
    }

    /// Waits for the end of a later pause than `known`.
    pub(crate) async fn resumed_after(&self, known: Option<Instant>) -> Option<Instant> {
        match &self.pauses {
            Some(pauses) => pauses.after(known).await,
            None => std::future::pending().await,
        }
    }

    /// Uses these credentials from the next dial on. Open connections to peers that the credentials
    /// reject are closed: at once, or after `connect_timeout` if only the peer's CA is no longer
    /// trusted. The pool replaces those connections, and also connections on which this side
    /// presented an older certificate.
    ///
    /// # Errors
    /// If the TLS library cannot use the credentials. The old credentials then stay in use.
    pub fn set_credentials(&self, credentials: Credentials) -> Result<(), rustls::Error> {
        self.tls.send_replace(Arc::new(DialerTls::new(credentials, &self.config)?));
        Ok(())
    }

    /// Sets the identity that `Hello` announces from the next dial on.
    pub fn set_local(&self, local: Local) {
        self.local.store(Arc::new(local));
    }

    /// The identity that `Hello` announces.
    #[must_use]
    pub fn local(&self) -> Local {
        **self.local.load()
    }

    /// Sets the introduction that is sent from the next dial on.
    pub fn set_introduction(&self, introduction: Introduction) {
        self.introduction.store(Arc::new(introduction));
    }

    /// The introduction that is sent to peers.
    #[must_use]
    pub fn introduction(&self) -> Arc<Introduction> {
        self.introduction.load_full()
    }

    /// Records the cluster of a peer if it is a successor of ours. A client switches to that
    /// cluster at once; a node must take further steps to switch.
    pub fn met(&self, cluster: ClusterId) {
        let local = self.local();
        if local.cluster.kin(cluster) == Kin::Successor {
            if local.node == NodeId(0) {
                self.set_local(Local { cluster, ..local });
            }
            self.successor.send_if_modified(|known| {
                let newer = known.is_none_or(|known| known.kin(cluster) == Kin::Successor);
                if newer {
                    *known = Some(cluster);
                }
                newer
            });
        }
    }

    /// Watches for the cluster that succeeds ours after a recovery. See
    /// [`succession`](quorate_protocol::succession).
    #[must_use]
    pub fn successor(&self) -> watch::Receiver<Option<ClusterId>> {
        self.successor.subscribe()
    }

    /// The identity in this side's certificate.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.tls.borrow().credentials.identity().clone()
    }

    /// The credentials that new handshakes present.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        self.tls.borrow().credentials.clone()
    }

    /// Waits until new handshakes present another certificate than `own`.
    pub async fn replaced(&self, own: &CertificateDer<'static>) {
        let mut tls = self.tls.subscribe();
        let other = |tls: &Arc<DialerTls>| tls.credentials.chain().first() != Some(own);
        if tls.wait_for(other).await.is_err() {
            std::future::pending().await
        }
    }

    /// The clock, randomness and sockets that this dialler uses.
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.env
    }

    /// The settings of its connections.
    #[must_use]
    pub fn config(&self) -> &TransportConfig {
        &self.config
    }

    /// The endpoint it dials from.
    #[must_use]
    pub fn endpoint(&self) -> &quinn::Endpoint {
        &self.endpoint
    }

    /// The tasks of its connections.
    pub(crate) fn tasks(&self) -> &TaskTracker {
        &self.tasks
    }

    /// Cancelled when the tasks of its connections must end.
    pub(super) fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    /// Closes every dialled connection and waits until their tasks have ended. Later dials fail.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Connects to `HOST:PORT` and waits for `Welcome`. `expect` is the node that must answer, 0
    /// for any node of our cluster.
    ///
    /// # Errors
    /// See [`ConnectError`]. An address that does not answer takes `connect_timeout`, or longer for
    /// a client on a slow link.
    pub async fn dial(&self, addr: &str, expect: NodeId) -> Result<Arc<Connection>, ConnectError> {
        self.dial_named(addr, expect, None).await
    }

    /// Like [`Self::dial`], but the node's certificate must also carry `name`. The id in `Welcome`
    /// is only the node's own claim.
    ///
    /// # Errors
    /// As [`Self::dial`], and [`ConnectError::WrongNode`] if the certificate has another name.
    #[boxed]
    pub async fn dial_named(
        &self,
        addr: &str,
        expect: NodeId,
        name: Option<&str>,
    ) -> Result<Arc<Connection>, ConnectError> {
        if self.stop.is_cancelled() {
            return Err(ConnectError::Local {
                addr: addr.into(),
                detail: "this side is shutting down".into(),
            });
        }
        loop {
            let cluster = self.local().cluster;
            match self.try_addresses(addr, ExpectedNode { id: expect, name }).await {
                // This side has followed a recovery since its `Hello`, so the refusal is out of
                // date.
                Err(ConnectError::WrongCluster { .. }) if self.local().cluster != cluster => {}
                ended => return ended,
            }
        }
    }

    /// The shortest time in which any node has answered a dial, or zero before the first answer.
    #[must_use]
    pub fn quickest_answer(&self) -> Duration {
        self.quickest_answer.locked().unwrap_or_default()
    }

    fn answered_within(&self, took: Duration) {
        let mut quickest = self.quickest_answer.locked();
        *quickest = Some(quickest.map_or(took, |before| before.min(took)));
    }

    /// Shows a pool's new connection to the greeter; see [`Greeter::admit`].
    pub(crate) async fn admit(&self, connection: &Arc<Connection>) {
        if let Some(greeter) = &self.greeter {
            greeter.admit(connection).await;
        }
    }

    /// Whether `addr` currently resolves to the socket address `to`.
    pub(crate) async fn resolves_to(&self, addr: &str, to: SocketAddr) -> bool {
        let translated = self.translation.of(addr);
        let found = self.env.sockets.resolve(translated.as_deref().unwrap_or(addr)).await;
        found.is_ok_and(|found| found.into_iter().any(|addr| canonical(addr) == to))
    }

    /// Sets `answered` to the time that the node's first answer took.
    async fn handshake(
        &self,
        addr: &str,
        remote: SocketAddr,
        expected: ExpectedNode<'_>,
        answered: &OnceLock<Duration>,
    ) -> Result<Arc<Connection>, ConnectError> {
        let ExpectedNode { id: expect, name } = expected;
        let begun = Instant::now();
        let mut watch = self.tls.subscribe();
        let tls = Arc::clone(&watch.borrow_and_update());
        let local = self.local();
        let broken = |error: &quinn::ConnectionError| ConnectError::from_quic(addr, expect, error);

        let mut connecting = self
            .endpoint
            .connect_with(self.quic_for_link(&tls, remote), remote, SERVER_NAME)
            .map_err(|error| ConnectError::Local {
                addr: addr.into(),
                detail: error.to_string(),
            })?;
        let has_answered = connecting.handshake_data().await.is_ok();
        if has_answered {
            self.answered_within(*answered.get_or_init(|| begun.elapsed()));
        }
        let quic = connecting.await.map_err(|error| broken(&error))?;
        // The first answer is late if a packet was lost, or if the node has only just started.
        self.answered_within(quic.rtt());

        // From here on, a refusal sends its reason to the peer.
        let refuse = |code: Close, error: ConnectError| {
            quic.close(close_code(code), error.to_string().as_bytes());
            error
        };
        let identity = verify(&tls.credentials, &quic, addr, expect, name)
            .map_err(|(code, error)| refuse(code, error))?;

        // Streams cost nothing until they are written to; the first one carries `Hello` and stays
        // open as the control lane.
        let mut lanes = Vec::with_capacity(LANES.len());
        for _ in LANES {
            let (send, recv) = quic.open_bi().await.map_err(|error| broken(&error))?;
            lanes.push((FrameWriter::new(send), FrameReader::new(recv)));
        }

        let offer = self.env.sockets.neighbours().and_then(|all| DirectOffer::new(all, &quic));
        let Local { minor, cluster, node } = local;
        let hello = Hello { minor, features: 0, cluster, node, expect };
        let introduction = self.introduction();
        let answer = match lanes.first_mut() {
            Some((writer, reader)) => exchange_hello(writer, reader, &hello, &introduction).await,
            None => Err(StreamError::Ended),
        };

        let garbled = |detail: String| ConnectError::Garbled { addr: addr.into(), detail };
        let answer = match answer {
            Ok(answer) => answer,
            Err(StreamError::Connection(error)) => return Err(broken(&error)),
            Err(error) => return Err(refuse(Close::Protocol, garbled(error.to_string()))),
        };

        let unread = |error: FrameError| refuse(Close::Protocol, garbled(error.to_string()));
        let welcome: Welcome = answer.message().map_err(unread)?;
        if let Some(greeter) = &self.greeter
            && self.local().cluster.kin(welcome.cluster) == Kin::Successor
            && let Err(detail) = greeter.check_successor(welcome.cluster)
        {
            let error = ConnectError::WrongCluster { addr: addr.into(), detail };
            return Err(refuse(Close::WrongCluster, error));
        }

        self.met(welcome.cluster);
        check(&welcome, &identity, local, expect, addr)
            .map_err(|(code, error)| refuse(code, error))?;
        let (_, introduction) =
            answer.message_with_more::<Welcome, Introduction>().map_err(unread)?;

        let own_certificate = tls.credentials.chain().first().cloned();
        let own_certificate = own_certificate.unwrap_or_else(|| CertificateDer::from(Vec::new()));
        let own_identity = tls.credentials.identity().clone();
        let handshake = HandshakeOutcome { welcome, introduction, identity };
        let opener = StreamOpener::new(quic, offer, &self.config);
        if opener.is_direct() {
            for lane in &mut lanes {
                *lane = opener.open().await.map_err(|error| broken(&error))?;
            }
        }

        let connection =
            Connection::start(opener, handshake, lanes, watch, own_certificate, own_identity, self);
        if let Some(greeter) = &self.greeter {
            greeter.greeted(&connection, stretch(self.config.mute_after, connection.rtt())).await;
        }
        Ok(connection)
    }
}

impl DialerTls {
    fn new(credentials: Credentials, config: &TransportConfig) -> Result<Self, rustls::Error> {
        let quic = client_config(&credentials, config)?;
        Ok(Self { credentials, quic })
    }
}

/// Builds the QUIC configuration for outgoing handshakes.
///
/// # Errors
/// If the TLS library cannot use the credentials.
pub fn client_config(
    credentials: &Credentials,
    config: &TransportConfig,
) -> Result<quinn::ClientConfig, rustls::Error> {
    let tls = credentials.client_config(ALPN)?;
    let tls = QuicClientConfig::try_from(tls)
        .map_err(|error| rustls::Error::General(error.to_string()))?;
    let mut quic = quinn::ClientConfig::new(Arc::new(tls));
    if is_quiet(credentials.identity()) {
        quic.transport_config(config.quiet_quic())
            .initial_dst_cid_provider(Arc::new(quiet::first_id));
    } else {
        quic.transport_config(config.quic());
    }
    Ok(quic)
}

/// Whether a dialler asks other processes for [`quiet`] connections. Nodes do so only in a large
/// cluster, and still send frequent keep-alives, because they must soon hear of restarts.
pub(super) fn is_quiet(own: &Identity) -> bool {
    !own.is_node()
}

async fn exchange_hello(
    writer: &mut FrameWriter,
    reader: &mut FrameReader,
    hello: &Hello,
    introduction: &Introduction,
) -> Result<Frame, StreamError> {
    let frame = Frame::new(0, hello, Bytes::new())?.with_more(introduction)?;
    writer.write(&[frame]).await?;
    let answer = reader.next().await?.ok_or(StreamError::Ended)?;
    if answer.op == Failure::OP {
        return Err(StreamError::UnexpectedId(answer.id));
    }
    Ok(answer)
}

/// The chain the peer of a connection presented, leaf first; empty if it presented none.
#[must_use]
pub fn peer_chain(quic: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    quic.peer_identity()
        .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok())
        .map_or_else(Vec::new, |chain| *chain)
}

fn verify(
    credentials: &Credentials,
    quic: &quinn::Connection,
    addr: &str,
    expected: NodeId,
    name: Option<&str>,
) -> Result<Identity, (Close, ConnectError)> {
    let addr = addr.to_owned();
    match credentials.verify_node(&peer_chain(quic), name) {
        Ok(identity) => Ok(identity),
        Err(error @ PeerError::OtherNode { .. }) => {
            let detail = error.to_string();
            Err((Close::WrongNode, ConnectError::WrongNode { addr, expected, detail }))
        }
        Err(error @ PeerError::OtherCluster { .. }) => Err((
            Close::WrongCluster,
            ConnectError::WrongCluster { addr, detail: error.to_string() },
        )),
        Err(error) => Err((
            Close::Unauthorised,
            ConnectError::Unauthorised { addr, detail: error.to_string() },
        )),
    }
}

fn check(
    welcome: &Welcome,
    peer: &Identity,
    local: Local,
    expect: NodeId,
    addr: &str,
) -> Result<(), (Close, ConnectError)> {
    let addr = addr.to_owned();
    // This side could not decode messages of a higher minor version than its own.
    if welcome.minor > local.minor {
        let detail = format!(
            "it chose minor version {} of the protocol, and we speak only up to {}",
            welcome.minor, local.minor
        );
        return Err((Close::Protocol, ConnectError::Garbled { addr, detail }));
    }
    if welcome.minor < OLDEST_MINOR {
        return Err((Close::Version, ConnectError::Version { addr }));
    }
    if !local.is_ours(welcome.cluster) {
        let detail = match local.cluster.kin(welcome.cluster) {
            Kin::Successor => {
                "this cluster lost its majority and was recovered as the peer's cluster"
            }
            Kin::Predecessor => "that cluster lost its majority and was recovered as our cluster",
            Kin::Same | Kin::Stranger => "it has the same name but was bootstrapped separately",
        };
        let detail = detail.into();
        return Err((Close::WrongCluster, ConnectError::WrongCluster { addr, detail }));
    }
    if expect != NodeId(0) && welcome.node != expect {
        let detail = format!("node {} answers there, with id {}", peer.name(), welcome.node);
        return Err((Close::WrongNode, ConnectError::WrongNode { addr, expected: expect, detail }));
    }
    Ok(())
}
