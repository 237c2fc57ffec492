//! The interface between sessions and the service that answers their requests. A *session* is the
//! node's side of one connection from a client or another node.
//!
//! Invariant: sessions know the node only through [`Service`]. The public paths of these types are
//! in `server`.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicU64},
};

use quorate_certs::{Credentials, Identity};
use quorate_protocol::{
    frame::Frame,
    hello::{Hello, Introduction, MINOR},
    id::{ClusterId, MetaIndex, NodeId, Version},
    message::Vitals,
};
use quorate_transport::{config::TransportConfig, direct::Neighbours, env::BoxFuture};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::ReplySink;
use crate::{limits::ServerLimits, peer::Peer};

/// The facts that a node states in `Welcome`. The server asks for them again for every connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// The node's highest minor version, normally [`MINOR`]. Other values are for tests of mixed
    /// versions.
    pub minor: u16,
    /// The cluster, 0 before the node has joined one.
    pub cluster: ClusterId,
    /// The node, 0 before it has joined.
    pub node: NodeId,
    /// The node's metadata index.
    pub meta_index: MetaIndex,
    /// The highest version of a batch that the node has accepted.
    pub highest_version: Version,
}

impl Default for Greeting {
    /// The greeting of a node of this version that has no cluster yet.
    fn default() -> Self {
        Self {
            minor: MINOR,
            cluster: ClusterId(0),
            node: NodeId(0),
            meta_index: MetaIndex(0),
            highest_version: Version(0),
        }
    }
}

/// Answers the requests of sessions.
pub trait Service: Send + Sync + 'static {
    /// The node's greeting.
    fn greeting(&self) -> Greeting;

    /// The node's health indicators for `ReadVitals`, taken from memory. If this returns `None`,
    /// the request goes to [`Self::call`] like any other.
    fn vitals(&self, _asker: NodeId) -> Option<Vitals> {
        None
    }

    /// The details about itself that the node sends to a peer after `Welcome`.
    fn introduction(&self) -> Arc<Introduction> {
        Arc::default()
    }

    /// The registry through which a client in the node's own process, such as its gateway, offers
    /// to carry its streams in memory instead of over QUIC. With `None`, all streams use QUIC.
    #[doc(hidden)]
    fn neighbours(&self) -> Option<Arc<Neighbours>> {
        None
    }

    /// Called with a peer's `Hello`, before that is checked. An error refuses the peer with this
    /// reason. The future may wait until the node knows its own id.
    fn knock<'a>(
        &'a self,
        _who: &'a Identity,
        _hello: &'a Hello,
        _addr: SocketAddr,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The name that belongs to a node's id, if that is known. Must not wait for anything.
    fn name_of(&self, _node: NodeId) -> Option<String> {
        None
    }

    /// Decides whether an authenticated peer may enter. The error is the reason for a refusal.
    fn admit<'a>(&'a self, _peer: &'a Peer) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// Resolves when an admitted peer must be disconnected, and returns the reason.
    fn dismissed(&self, _peer: &Peer) -> BoxFuture<'static, String> {
        Box::pin(std::future::pending())
    }

    /// Resolves when this process no longer answers an admitted peer, and returns the reason.
    /// Unlike [`Self::dismissed`], this does not blame the peer.
    #[doc(hidden)]
    fn stepped_back(&self, _peer: &Peer) -> BoxFuture<'static, String> {
        Box::pin(std::future::pending())
    }

    /// Called when another node connects, with the cluster id from its `Hello`. That may be the id
    /// of a different cluster. Must not wait for anything.
    fn met(&self, _cluster: ClusterId) {}

    /// Called when a peer was admitted. Must not wait for anything.
    fn seen(&self, _peer: &Peer) {}

    /// Called each second for each open connection of another node, with the address that its
    /// packets come from now. Must not wait for anything.
    fn connected(&self, _node: NodeId, _from: SocketAddr) {}

    /// Answers one request, which `peer` is allowed to make. The future must send exactly one final
    /// answer through `reply`. If it ends without one, the peer gets the error `Internal`. The
    /// future is dropped when the peer cancels the request or disconnects. A request that was sent
    /// in several frames arrives here as one frame.
    fn call(&self, peer: Arc<Peer>, request: Frame, reply: ReplySink) -> BoxFuture<'static, ()>;
}

/// The state that all sessions share.
pub(crate) struct SharedServerState {
    pub(crate) service: Arc<dyn Service>,
    pub(crate) config: TransportConfig,
    /// Sessions watch the credentials, so that a revoked peer is disconnected.
    pub(crate) credentials: watch::Sender<Arc<Credentials>>,
    /// The QUIC configuration for clients that ask for a *quiet* connection, on which the node
    /// sends no keep-alives.
    pub(crate) quiet: watch::Sender<Option<Arc<quinn::ServerConfig>>>,
    /// Cancelled when the node stops, after which sessions accept no new requests.
    pub(crate) stop: CancellationToken,
    pub(crate) limits: Arc<ServerLimits>,
    pub(crate) last_session: AtomicU64,
}
