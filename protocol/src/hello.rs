//! The first exchange on a connection: who the peers are, and which version they speak.
//!
//! The side that dialled sends `Hello`, and the other side answers with `Welcome`. Invariant:
//! nothing else is sent before `Welcome` has arrived. Until then, a client cannot tell whether its
//! certificate was accepted, because the connection looks open either way.

use serde::{Deserialize, Serialize};

use crate::{
    frame::Message,
    id::{ClusterId, MetaIndex, NodeId, Version},
};

/// The ALPN token: the major version of the protocol.
pub const ALPN: &[u8] = b"quorate/1";
/// The highest minor version this side speaks.
pub const MINOR: u16 = 11;
/// The lowest minor version that a peer may speak.
pub const OLDEST_MINOR: u16 = 10;

/// The first message on a connection, which the side that dialled sends. Op `0x0001`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Highest minor version of the dialler.
    pub minor: u16,
    /// Optional features of the dialler, a bit set; none is defined yet.
    pub features: u64,
    /// The cluster the dialler belongs to, 0 if it has not learnt it.
    pub cluster: ClusterId,
    /// The dialler's node id, 0 for clients and for nodes that have not joined.
    pub node: NodeId,
    /// The node that the dialler means to reach, or 0 for any node.
    pub expect: NodeId,
}

/// The answer to [`Hello`]; the connection is up when it has arrived. Op `0x8001`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The minor version both will speak: the lower of the two.
    pub minor: u16,
    /// The features both know.
    pub features: u64,
    /// The cluster of the answering node, 0 if it has not joined one.
    pub cluster: ClusterId,
    /// The answering node, 0 if it has not joined.
    pub node: NodeId,
    /// Its metadata index.
    pub meta_index: MetaIndex,
    /// The highest version of any batch that the answering node has accepted.
    pub highest_version: Version,
    /// The largest frame that the answering node accepts, in bytes.
    pub max_frame: u32,
    /// The flow-control window: how many payload bytes the dialler may have unanswered on this
    /// connection.
    pub credit: u64,
}

/// What a peer says about itself after [`Hello`] or [`Welcome`]. No certificate proves these
/// claims, so the receiver must check any that it relies on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The address at which the node is reached, as `HOST:PORT`. It is empty for clients.
    pub addr: String,
    /// A random number that is drawn at each start, to distinguish two processes of one node.
    pub start: u128,
    /// When the process began to serve as this node, in milliseconds since the Unix epoch by its
    /// own clock. If two processes claim to be the same node, the older one continues. The value is
    /// `u64::MAX` while this process waits for the other one to end.
    pub since_ms: u64,
}

impl Message for Hello {
    const OP: u16 = 0x0001;
}

impl Message for Welcome {
    const OP: u16 = 0x8001;
}
