//! The requests that recover a cluster after it has lost its Raft majority. They find out how up to
//! date each member's metadata is, and choose the node whose metadata the cluster continues from.
//!
//! Invariant: a node that is asked to recover the cluster queries the other members itself, and
//! decides by their current answers. Earlier answers do not count.

use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NodeId};

/// Asks for the state of the members' metadata, or to continue without a majority. Op `0x0056`, on
/// its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recover {
    /// Time that members have to answer, in milliseconds.
    pub deadline_ms: u32,
    /// The step to take.
    pub step: RecoverStep,
}

/// The action that a [`Recover`] request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoverStep {
    /// The node reports only its own state. Another node sends this step to collect the states.
    Tell,
    /// The node collects the state of all members and reports whether recovery is possible, without
    /// starting it.
    Look,
    /// The node collects the state of all members, and reports whether recovery is possible. If
    /// recovery is allowed and this node has the newest metadata, it also begins the recovery.
    Begin,
}

/// The answer to [`Recover`]. The payload is a postcard-encoded list of [`Standing`], ascending by
/// node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The node with the newest metadata among those that have answered.
    pub newest: NodeId,
    /// Why recovery is refused, as one human-readable line. It is `None` if `newest` may recover.
    pub refused: Option<String>,
    /// The new id that the cluster gets in the recovery, or 0 if no recovery has begun.
    pub cluster: ClusterId,
}

/// How up to date a member's metadata is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The member.
    pub node: NodeId,
    /// Whether it is up.
    pub alive: bool,
    /// Why the node does not report its log, as one human-readable line. The following fields are
    /// empty then.
    pub failure: Option<String>,
    /// The term of its last log entry.
    pub term: u64,
    /// The index of its last log entry.
    pub last: u64,
    /// The index of the last log entry that the member has applied to its map.
    pub applied: u64,
    /// The voters according to the node's log. There are two lists during a change of voters (joint
    /// consensus).
    pub voters: Vec<Vec<NodeId>>,
    /// The node that this member takes to be the leader.
    pub leader: Option<NodeId>,
}
