//! The requests that read the cluster map, watch it for changes, and change it.
//!
//! Invariant: an answer carries the map in its payload, as a sequence of updates. They start from
//! the index of the map that the requester says it has.

use serde::{Deserialize, Serialize};

use crate::{
    change::Outcome,
    id::{ClusterId, MetaIndex, NodeId},
};

/// Asks once for the changes to the cluster map since the index `after`. Op `0x0020`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaGet {
    /// The index of the requester's map; 0 for none.
    pub after: MetaIndex,
}

/// The updates that bring the requester's map to that of the answering node. The payload is a
/// sequence of [`crate::map::MapUpdate`]s in postcard, in several frames if it is large. It is
/// empty if nothing is newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaState {
    /// The metadata index of the answering node.
    pub index: MetaIndex,
}

/// Subscribes to the changes to the cluster map since the index `after`, for as long as the stream
/// is open. Op `0x0023`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaWatch {
    /// The index of the requester's map; 0 for none.
    pub after: MetaIndex,
}

/// One frame of the answer to [`MetaWatch`]. The payload holds [`crate::map::MapUpdate`]s as in
/// [`MetaState`], and continues in the next frame while `left` is not 0. The highest version of any
/// deletion is encoded after these fields, if the cluster has a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaChanged {
    /// The index that the updates lead to.
    pub index: MetaIndex,
    /// Bytes of these updates that follow in further frames.
    pub left: u32,
}

/// Proposes a change of metadata. The payload is the result of [`crate::change::Change::encode`].
/// Op `0x0021`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Propose {
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
    /// Whether a node has already forwarded this request. It is never forwarded twice.
    pub forwarded: bool,
    /// The index of the requester's map; 0 for none.
    pub after: MetaIndex,
}

/// The answer to `Propose`: the change is committed and applied. The payload holds map updates, as
/// in [`MetaState`]. They bring the requester's map to `index` or beyond, so that the requester
/// sees its own change at once.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proposed {
    /// The index at which the change was applied.
    pub index: MetaIndex,
    /// The result of applying the change.
    pub outcome: Outcome,
}

/// A node asks to become a member. Op `0x0022`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The address peers and clients shall dial, `HOST:PORT`.
    pub addr: String,
    /// The failure domain it is in.
    pub zone: Option<String>,
    /// A random number that identifies the node's data directory. Another directory under the same
    /// node name counts as a different node.
    pub instance: u128,
    /// Set if a member has forwarded this request. It holds the name of the joining node, as that
    /// member saw it on their connection.
    pub forwarded_for: Option<String>,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
}

/// The answer to `Join`: the node is now in the map. The leader adds it to the Raft group next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The cluster.
    pub cluster: ClusterId,
    /// The new node's id.
    pub node: NodeId,
    /// The index at which the node was added.
    pub index: MetaIndex,
}
