//! The first exchange of a session: certificate, `Hello`, `Welcome`.
//!
//! Invariants: a peer of another cluster, a peer that expects another node, and a peer that claims
//! a node id without the certificate of that node each get a close code of their own. A refused
//! peer gets that code before its stream ends. Both sides speak the lower of their two minor
//! versions, and a peer below the oldest is refused. The stream of `Hello` continues as the peer's
//! first lane, unless the connection is direct. [`crate::server`] limits how long the handshake may
//! take.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use quinn::{ConnectionError, TransportErrorCode};
use quorate_certs::PeerError;
use quorate_protocol::{
    code::Close,
    frame::{Frame, FrameError, MAX_FRAME},
    hello::{Hello, Introduction, OLDEST_MINOR, Welcome},
    id::{ClusterId, NodeId},
    succession::Kin,
};
use quorate_transport::{
    connection::{alert, alert_text, close_code, peer_chain},
    direct::Acceptor,
    lane::{
        Class,
        framed::{FrameReader, FrameWriter, StreamError},
    },
};

use super::{Greeting, Peer, SharedServerState};
use crate::limits::{AdmittedSlot, CertificateQuotas, ConnectionLimit};

/// A peer that may be served, and its first stream.
pub(crate) struct AdmittedPeer {
    pub(super) peer: Peer,
    pub(super) quotas: Arc<CertificateQuotas>,
    pub(super) slot: AdmittedSlot,
    pub(super) writer: FrameWriter,
    pub(super) reader: FrameReader,
    /// The source of its further streams.
    pub(super) acceptor: Acceptor,
}

/// Why a peer is not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeRefusal {
    #[error(transparent)]
    Certificate(#[from] PeerError),
    #[error(
        "{who} belongs to cluster {theirs:032x}, this is {ours:032x}: it has the same name but was bootstrapped separately"
    )]
    Cluster { who: String, theirs: u128, ours: u128 },
    #[error(
        "{who} belongs to cluster {theirs:032x}, which has lost its majority and was recovered as this one, {ours:032x}"
    )]
    Outdated { who: String, theirs: u128, ours: u128 },
    #[error(
        "{who} belongs to cluster {theirs:032x}, which was recovered from this one, {ours:032x}: \
         this node now joins it"
    )]
    Newer { who: String, theirs: u128, ours: u128 },
    #[error(
        "{who} expects node id {expected}, but this node has id {ours}; its addresses are out of date"
    )]
    Node { who: String, expected: NodeId, ours: NodeId },
    #[error(
        "{who} speaks protocol 1.{minor}, and this node needs 1.{OLDEST_MINOR} or later: upgrade it"
    )]
    Version { who: String, minor: u16 },
    #[error("{0}")]
    Taken(String),
    #[error("{0}")]
    Closed(String),
    #[error("no connection for {who}: {limit}")]
    TooManyConnections { who: String, limit: ConnectionLimit },
    #[error("{0} claims to be a node, but does not have a node's certificate")]
    Claim(String),
    #[error("{who} claims to be node {node}, which is '{name}'")]
    Name { who: String, node: NodeId, name: String },
    #[error("first message is not Hello: {0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Stream(#[from] StreamError),
}

impl HandshakeRefusal {
    fn code(&self) -> Close {
        match self {
            Self::Certificate(PeerError::OtherCluster { .. })
            | Self::Cluster { .. }
            | Self::Outdated { .. }
            | Self::Newer { .. } => Close::WrongCluster,
            Self::Certificate(_) | Self::Claim(_) | Self::Name { .. } => Close::Unauthorised,
            Self::Node { .. } => Close::WrongNode,
            Self::Version { .. } => Close::Version,
            Self::Taken(_) => Close::Superseded,
            // The peer did nothing wrong, and may dial again.
            Self::Closed(_) => Close::Done,
            Self::TooManyConnections { .. } => Close::Overloaded,
            Self::Frame(_) | Self::Stream(_) => Close::Protocol,
        }
    }

    /// The label for the metric.
    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::Certificate(_) | Self::Claim(_) | Self::Name { .. } => "certificate",
            Self::Cluster { .. }
            | Self::Outdated { .. }
            | Self::Newer { .. }
            | Self::Node { .. } => "stranger",
            Self::Taken(_) => "two_processes",
            Self::Closed(_) => "not_open",
            Self::TooManyConnections { limit, .. } => limit.label(),
            Self::Version { .. } | Self::Frame(_) | Self::Stream(_) => "protocol",
        }
    }

    /// Whether the peer disconnected before it could be served.
    pub(crate) fn has_left(&self) -> bool {
        matches!(self, Self::Stream(StreamError::Connection(error)) if has_left(error))
    }

    /// Closes the connection with the reason.
    pub(crate) fn close(&self, quic: &quinn::Connection) {
        quic.close(close_code(self.code()), self.to_string().as_bytes());
    }
}

/// Checks the peer and welcomes it.
///
/// The stream of `Hello` stays in `stream` if the handshake fails or is cancelled. The caller must
/// close the connection before it drops that stream, or the peer may see the end of the stream
/// instead of the reason.
pub(crate) async fn handshake(
    quic: &quinn::Connection,
    shared: &SharedServerState,
    addr: SocketAddr,
    session: u64,
    stream: &mut Option<(FrameWriter, FrameReader)>,
) -> Result<AdmittedPeer, HandshakeRefusal> {
    let credentials = Arc::clone(&shared.credentials.borrow());
    let identity = credentials.verify_peer(&peer_chain(quic))?;
    let admitted = shared.limits.admit_peer(&identity, addr);
    let (quotas, slot) = admitted.map_err(|limit| HandshakeRefusal::TooManyConnections {
        who: identity.to_string(),
        limit,
    })?;

    let (send, recv) = quic.accept_bi().await.map_err(StreamError::from)?;
    let (writer, reader) = stream.insert((FrameWriter::new(send), FrameReader::new(recv)));
    let first = reader.next().await?.ok_or(StreamError::Ended)?;
    let hello: Hello = first.message()?;

    if hello.minor < OLDEST_MINOR {
        return Err(HandshakeRefusal::Version { who: identity.to_string(), minor: hello.minor });
    }

    shared.service.knock(&identity, &hello, addr).await.map_err(HandshakeRefusal::Closed)?;
    let ours = shared.service.greeting();
    let minor = hello.minor.min(ours.minor);
    let (_, introduction) = first.message_with_more::<Hello, Introduction>()?;
    let introduction = introduction.map(Arc::new);
    let peer = Peer { identity, node: hello.node, addr, minor, session, introduction };

    if peer.identity.is_node() {
        shared.service.met(hello.cluster);
    }
    // A node of the cluster that this one was recovered from still gets `Welcome`, and is refused
    // only after it.
    let outdated = ours.cluster.kin(hello.cluster) == Kin::Predecessor;
    if !outdated {
        check(&hello, &ours, &peer)?;
    }

    if peer.node != NodeId(0)
        && let Some(name) = shared.service.name_of(peer.node)
        && name != peer.identity.name()
    {
        let who = peer.identity.to_string();
        return Err(HandshakeRefusal::Name { who, node: peer.node, name });
    }
    if !outdated {
        shared.service.admit(&peer).await.map_err(HandshakeRefusal::Taken)?;
    }

    let welcome = Welcome {
        minor: peer.minor,
        features: 0,
        cluster: ours.cluster,
        node: ours.node,
        meta_index: ours.meta_index,
        highest_version: ours.highest_version,
        max_frame: MAX_FRAME,
        credit: shared.config.granted_credit().into(),
    };

    writer.set_priority(Class::Control.priority());
    let answer = Frame::new(first.id, &welcome, Bytes::new())?;
    let answer = answer.with_more(&*shared.service.introduction())?;
    let acceptor = Acceptor::new(quic.clone(), shared.service.neighbours());
    writer.write(&[answer]).await?;

    if outdated {
        // The peer reads its successor cluster from `Welcome` and leaves. It is served nothing
        // else.
        quic.closed().await;
        check(&hello, &ours, &peer)?;
    }

    let (writer, reader) = stream.take().ok_or(StreamError::Ended)?;
    shared.service.seen(&peer);
    Ok(AdmittedPeer { peer, quotas, slot, writer, reader, acceptor })
}

/// Refuses a peer of another cluster, one that expects another node, and a client that claims a
/// node id.
fn check(hello: &Hello, ours: &Greeting, peer: &Peer) -> Result<(), HandshakeRefusal> {
    let who = || peer.identity.to_string();
    let unknown = ClusterId(0);
    if hello.cluster != ours.cluster && hello.cluster != unknown && ours.cluster != unknown {
        let who = who();
        let theirs = hello.cluster.0;
        let ours = ours.cluster.0;
        return Err(match ClusterId(ours).kin(hello.cluster) {
            Kin::Predecessor => HandshakeRefusal::Outdated { who, theirs, ours },
            Kin::Successor => HandshakeRefusal::Newer { who, theirs, ours },
            Kin::Same | Kin::Stranger => HandshakeRefusal::Cluster { who, theirs, ours },
        });
    }
    if hello.expect != NodeId(0) && hello.expect != ours.node {
        return Err(HandshakeRefusal::Node { who: who(), expected: hello.expect, ours: ours.node });
    }
    if hello.node != NodeId(0) && !peer.identity.is_node() {
        return Err(HandshakeRefusal::Claim(who()));
    }
    Ok(())
}

/// Whether a peer has closed the connection without an error, as a finished command does while its
/// last dials are in progress.
pub(crate) fn has_left(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ApplicationClosed(close) => close.error_code == close_code(Close::Done),
        // QUIC does not transmit an application's close code before the handshake is over.
        ConnectionError::ConnectionClosed(close) => {
            [TransportErrorCode::NO_ERROR, TransportErrorCode::APPLICATION_ERROR]
                .contains(&close.error_code)
        }
        _ => false,
    }
}

/// Explains a failed handshake to an operator.
pub(crate) fn refusal(error: &ConnectionError) -> String {
    const NO_APPLICATION_PROTOCOL: u8 = 120;
    match error {
        ConnectionError::TransportError(error) => match alert(error.code.into()) {
            Some(NO_APPLICATION_PROTOCOL) => {
                "it supports none of this node's protocol versions".into()
            }
            // These are the TLS alerts `unknown_ca` and `decrypt_error`.
            Some(48 | 51) => "certificate of another CA".into(),
            Some(alert) => format!("bad certificate: {}", alert_text(alert)),
            None => error.to_string(),
        },
        ConnectionError::ConnectionClosed(close) => match alert(close.error_code.into()) {
            Some(alert) => format!("it does not accept our certificate: {}", alert_text(alert)),
            None => close.to_string(),
        },
        ConnectionError::TimedOut => "it stopped responding during the handshake".into(),
        other => other.to_string(),
    }
}
