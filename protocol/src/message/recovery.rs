//! Recovery after the loss of a majority: how new the metadata of every member is, and which node continues.
//!
//! Invariant: a node that is asked to continue asks the other members itself, and decides by their present answers.
//! Earlier answers do not count.

use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NodeId};

/// Asks for the state of the members' metadata, or to continue without a majority. Op `0x0056`, on its own stream, of
/// minor 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recover {
    /// Time that members have to answer, in milliseconds.
    pub deadline_ms: u32,
    /// The step to take.
    pub step: RecoverStep,
}

/// What [`Recover`] wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoverStep {
    /// The node speaks for itself only: another node asks.
    Tell,
    /// The node asks all others and says what could be done.
    Look,
    /// Like `Look`. If the node itself has the newest metadata and recovery is allowed, it also begins the recovery.
    Begin,
}

/// The answer to [`Recover`]. The payload is the postcard of a list of [`Standing`], ascending by node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The node with the newest metadata among those that have answered.
    pub newest: NodeId,
    /// Why recovery is refused, in one line for operators. It is `None` if `newest` may recover.
    pub refused: Option<String>,
    /// The id of the successor cluster, or 0 if no recovery has begun.
    pub cluster: ClusterId,
}

/// How far a member's metadata is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The member.
    pub node: NodeId,
    /// Whether it is up.
    pub alive: bool,
    /// Why the node does not report its log, in one line for operators. The following fields are empty then.
    pub failure: Option<String>,
    /// The term of its last log entry.
    pub term: u64,
    /// The index of its last log entry.
    pub last: u64,
    /// The last entry that its map includes.
    pub applied: u64,
    /// The voters by the node's log. There are two lists while the voters are being changed.
    pub voters: Vec<Vec<NodeId>>,
    /// The leader that it counts on.
    pub leader: Option<NodeId>,
}
