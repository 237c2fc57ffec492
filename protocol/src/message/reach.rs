//! Requests that test which nodes can reach each other, and that relay Raft messages around a
//! broken link.
//!
//! Invariant: a request is passed on at most once.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// A leader asks a member to relay a Raft message to a node that the leader cannot reach. The
/// payload is that of the message. Op `0x0083`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    /// The receiver of the message.
    pub to: NodeId,
    /// Whether the message is a [`super::RaftSnapshot`]. Otherwise it is a [`super::RaftAppend`].
    pub is_snapshot: bool,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
}

/// The answer to `Relay`. Its payload is the payload of the final receiver's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relayed {}

/// Asks a node to test whether it can reach some members now. A gateway that runs in the node's
/// process makes the same test. Op `0x0084`, on its own stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// The node that should make the attempts. Any other node forwards the request to it.
    pub from: NodeId,
    /// Whether a node has passed the request on already.
    pub forwarded: bool,
    /// Time that the members have to answer, in milliseconds.
    pub deadline_ms: u32,
    /// The members to reach.
    pub to: Vec<NodeId>,
}

/// The answer to [`Probe`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probed {
    /// The attempts that have failed.
    pub unreached: Vec<Unreached>,
}

/// A failed attempt to reach a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreached {
    /// The node that was not reached, or 0 if it is no member yet.
    pub node: NodeId,
    /// Whether the gateway has made the attempt. Otherwise the node itself has.
    pub by_gateway: bool,
    /// A human-readable reason, or `None` if there was no response at all.
    pub reason: Option<String>,
}

/// Lets a host that is about to join check that clients can reach it. The member that gets this
/// request dials the host's address from a new port, as a client would. The host must answer there
/// with a certificate for the same name that it used for this request. Op `0x0085`, on its own
/// stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialBack {
    /// The address that the host will advertise, `HOST:PORT`.
    pub addr: String,
}

/// The answer to [`DialBack`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DialledBack {
    /// The failure, if the dial has failed.
    pub unreached: Option<Unreached>,
}
