//! Describes the other side of a session.
//!
//! Invariant: the identity comes from a verified certificate. The public path of [`Peer`] is
//! `session::Peer`.

use std::{fmt, net::SocketAddr, sync::Arc};

use quorate_certs::Identity;
use quorate_protocol::{hello::Introduction, id::NodeId};

/// The other side of a session.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The identity in the peer's certificate.
    pub identity: Identity,
    /// The node id that the peer claims. It is 0 for clients and for nodes that have not joined.
    /// Only a peer with a node's certificate can claim another.
    pub node: NodeId,
    /// The peer's address.
    pub addr: SocketAddr,
    /// The minor version that both sides speak.
    pub minor: u16,
    /// A number that is unique among the sessions of this process.
    pub session: u64,
    /// The peer's introduction, if it has sent one.
    pub introduction: Option<Arc<Introduction>>,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.identity, self.addr)
    }
}
