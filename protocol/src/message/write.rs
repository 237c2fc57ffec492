//! Writes, and the hints and repair marks that stand in for a copy which an owner did not take.
//!
//! Invariant: every copy, hint and mark has an answer of its own, so that one can fail while the others succeed.

use serde::{Deserialize, Serialize};

use super::Request;
use crate::{
    code::Code,
    frame::Message,
    id::{Epoch, MetaIndex, NodeId, Sequence, ShardId, Version},
};

/// One encoded batch (the payload) for one shard. Op `0x0010`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The shard; the same as in the batch.
    pub shard: ShardId,
    /// The shard's epoch in the sender's map.
    pub epoch: Epoch,
    /// The metadata index the batch was resolved at.
    pub meta_index: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
    /// Whether the receiver shall store a copy as an owner.
    pub store: bool,
    /// Whether an `any` acknowledgement rests on the hints.
    pub any: bool,
    /// Nodes for which the receiver shall keep a hint.
    pub hint_for: Vec<NodeId>,
}

/// What became of one copy or hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The reason for a failure, or `None` after success.
    pub error: Option<Code>,
    /// Where it stands in the journal or queue if it did not.
    pub sequence: Sequence,
    /// When to come back, in milliseconds, if `error` is [`Code::Busy`].
    pub retry_after_ms: u32,
}

/// A hint's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintAnswer {
    /// For whom the hint is.
    pub target: NodeId,
    /// What became of it.
    pub answer: Answer,
}

/// The answer to [`Write`]: copy and hints separately. Since minor 3, the payload names the rows that a deletion covers
/// ([`CoveredRows`](crate::deletion::CoveredRows)), and the answers are about the other values. Since minor 6, it also
/// names the rows for which the node refuses the part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The owner's copy, if one was asked for.
    pub copy: Option<Answer>,
    /// One per node in `hint_for`, in that order.
    pub hints: Vec<HintAnswer>,
    /// The highest version this node has accepted.
    pub highest_version: Version,
    /// The node's metadata index.
    pub meta_index: MetaIndex,
    /// The copy is written and not yet synced, as the node's operator chose.
    pub buffered: bool,
}

/// A [`Write`] with the field that minor 4 appends to it. It has the same op.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedWrite {
    /// The fields of earlier minor versions.
    pub write: Write,
    /// Whether the batch's version is ahead of the sender's clock, so that later writes must be told of it.
    pub is_ahead: bool,
}

/// The answer to [`OrderedWrite`]: a [`Written`] with one more field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedWritten {
    /// The fields of earlier minor versions.
    pub written: Written,
    /// The highest version that the node knows to have been ahead, apart from the writes of this connection.
    pub ahead: Version,
}

impl OrderedWrite {
    /// The minor version that the appended fields came with.
    pub const MINOR: u16 = 4;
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

/// Hints for the receiver, from a holder's queue. Op `0x0011`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deliver {
    /// The holder's metadata index.
    pub meta_index: MetaIndex,
    /// Time left for the answer, in milliseconds.
    pub deadline_ms: u32,
    /// At most 1,024.
    pub items: Vec<HintItem>,
}

/// The answer to [`Deliver`]: one answer per record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivered {
    /// In the order of the request's items.
    pub answers: Vec<Answer>,
}

/// Asks an owner that has a batch to keep a durable repair mark for an owner whose copy was given
/// up: it lacks something of this shard in this time range. Op `0x0012`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The shard.
    pub shard: ShardId,
    /// The owner that may lack points.
    pub owner: NodeId,
    /// First time, in ns.
    pub from: i64,
    /// Last time, in ns, included.
    pub to: i64,
}

/// The answer to [`Mark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marked {
    /// What became of the mark.
    pub answer: Answer,
}

/// Asks a holder what has become of one of its hints. Op `0x0013`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintFate {
    /// For whom the hint is.
    pub target: NodeId,
    /// Its place in the holder's queue.
    pub sequence: Sequence,
}

/// How a hint stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fate {
    /// The hint waits for its delivery.
    Pending,
    /// The target has acknowledged it.
    Delivered,
    /// The hint is in quarantine, and an operator must look at it.
    Quarantined,
    /// The hint has expired, and a repair mark stands for it.
    Expired,
    /// The hint is no longer needed: its shard is gone, or an operator has dropped it.
    Discarded,
    /// The hint went to the shard's present owners, or to another holder.
    Retargeted,
    /// The holder has forgotten the hint's end, or never accepted such a hint.
    Unknown,
}

/// The answer to [`HintFate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintFated {
    /// How the hint stands.
    pub fate: Fate,
}

/// Asks a holder to give its hints to other nodes that are up, before it leaves. Op `0x0014`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandOn {
    /// Time left for it, in milliseconds.
    pub deadline_ms: u32,
}

/// The answer to [`HandOn`], when nothing is pending any more or the time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandedOn {
    /// Hints that others keep now.
    pub moved: u64,
    /// Hints that are still here.
    pub pending: u64,
}
