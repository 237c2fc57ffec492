//! The requests that write a batch to a node. If an owner does not take its copy, they also keep a
//! hint or a repair mark for that owner, and deliver the hint later.
//!
//! Invariant: every copy, hint and mark has an answer of its own, so that one can fail while the
//! others succeed.

use serde::{Deserialize, Serialize};

use super::Request;
use crate::{
    code::Code,
    frame::Message,
    id::{Epoch, MetaIndex, NodeId, Sequence, ShardId, Version},
};

/// Writes one encoded batch, which is the payload, to one shard. Op `0x0010`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The shard; the same as in the batch.
    pub shard: ShardId,
    /// The shard's epoch in the sender's map.
    pub epoch: Epoch,
    /// The index of the map that the sender used to resolve the batch's shard and field ids.
    pub meta_index: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
    /// Whether the receiver shall store a copy as an owner.
    pub store: bool,
    /// Whether the hints will be used to acknowledge the write at level `any`.
    pub any: bool,
    /// Nodes for which the receiver shall keep a hint.
    pub hint_for: Vec<NodeId>,
}

/// The result of storing one copy or hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The reason for a failure, or `None` after success.
    pub error: Option<Code>,
    /// After success, the position of the record in the journal or hint queue.
    pub sequence: Sequence,
    /// How long to wait before a retry, in milliseconds, if `error` is [`Code::Busy`].
    pub retry_after_ms: u32,
}

/// The result of storing a hint for one target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintAnswer {
    /// The node that the hint is meant for.
    pub target: NodeId,
    /// Whether the hint was stored.
    pub answer: Answer,
}

/// The answer to [`Write`], with separate results for the owner's copy and for each hint.
///
/// The payload names the rows that a deletion covers
/// ([`CoveredRows`](crate::deletion::CoveredRows)). The results then refer only to the remaining
/// values. It also names any rows that made the node refuse the write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The owner's copy, if one was asked for.
    pub copy: Option<Answer>,
    /// The result for each node in `hint_for`, in the same order.
    pub hints: Vec<HintAnswer>,
    /// The highest version this node has accepted.
    pub highest_version: Version,
    /// The node's metadata index.
    pub meta_index: MetaIndex,
    /// Whether the copy is written but not yet synced, because the operator has configured a sync
    /// interval.
    pub buffered: bool,
}

/// A [`Write`] with one more field, which a client may leave out. It has the same op.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedWrite {
    /// The fields that every write has.
    pub write: Write,
    /// Whether the batch's version is ahead of the sender's clock. Other writers must then learn
    /// that version, so that their later writes get higher ones.
    pub is_ahead: bool,
}

/// The answer to [`OrderedWrite`]: a [`Written`] with one more field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedWritten {
    /// The fields that every answer has.
    pub written: Written,
    /// The highest version that other connections have written to this node with `is_ahead` set,
    /// which marks a version that is ahead of its writer's clock. To overwrite the values of those
    /// writes, the requester must use a higher version.
    pub ahead: Version,
}

impl Message for OrderedWrite {
    const OP: u16 = Write::OP;
}

impl Message for OrderedWritten {
    const OP: u16 = Written::OP;
}

impl Request for OrderedWrite {
    type Reply = OrderedWritten;
}

/// One record of a [`Deliver`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintItem {
    /// The shard.
    pub shard: ShardId,
    /// Bytes of the batch in the payload, which holds the batches in order.
    pub length: u32,
}

/// Delivers hints from the node that has kept them to the owner that they are meant for.
/// Op `0x0011`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deliver {
    /// The holder's metadata index.
    pub meta_index: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
    /// The hints in the payload, at most 1,024.
    pub items: Vec<HintItem>,
}

/// The answer to [`Deliver`]: one answer per record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivered {
    /// The result for each of the request's items, in the same order.
    pub answers: Vec<Answer>,
}

/// Asks an owner that has stored a batch to record a durable repair mark for another owner, to
/// which the batch could not be delivered. The mark says that the other owner is missing points of
/// this shard in this time range. Op `0x0012`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The shard.
    pub shard: ShardId,
    /// The owner that may lack points.
    pub owner: NodeId,
    /// The start of the time range, in ns.
    pub from: i64,
    /// The end of the time range (inclusive), in ns.
    pub to: i64,
}

/// The answer to [`Mark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marked {
    /// Whether the mark was stored.
    pub answer: Answer,
}

/// Asks a node for the state of a hint that it has accepted. Op `0x0013`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintFate {
    /// The node that the hint is meant for.
    pub target: NodeId,
    /// The hint's position in the holder's queue.
    pub sequence: Sequence,
}

/// The state of a hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fate {
    /// The hint waits for its delivery.
    Pending,
    /// The target has acknowledged it.
    Delivered,
    /// The hint is in quarantine, because it is damaged or was refused for good. An operator must
    /// look at it.
    Quarantined,
    /// The hint has expired, and was replaced by a repair mark.
    Expired,
    /// The hint is no longer needed: its shard is gone, or an operator has dropped it.
    Discarded,
    /// The hint was passed on to the shard's present owners, or to another node that keeps it
    /// instead.
    Retargeted,
    /// The holder no longer remembers what happened to the hint, or never accepted it.
    Unknown,
}

/// The answer to [`HintFate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintFated {
    /// The state of the hint.
    pub fate: Fate,
}

/// Asks a node that is about to leave to hand its hints to other nodes that are up. Op `0x0014`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOn {
    /// Time left for handing the hints on, in milliseconds.
    pub deadline_ms: u32,
}

/// The answer to [`HandOn`], when nothing is pending any more or the time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandedOn {
    /// The number of hints that were handed to other nodes.
    pub moved: u64,
    /// The number of hints that this node still holds.
    pub pending: u64,
}
