//! Operators' requests to inspect and manage hint queues and repair marks.
//!
//! Invariant: only [`HintsDo`] changes anything. Inspecting a queue removes no hint and delays no
//! delivery.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::{DatabaseId, NodeId, PolicyId, Sequence, ShardId, Version};

/// Lists the hints that a node keeps for another, in the order they were accepted. Op `0x0051`, on
/// its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hints {
    /// The node that the hints are meant for.
    pub target: NodeId,
    /// Whether to list the hints in quarantine, which are damaged or were refused for good, instead
    /// of the pending ones.
    pub quarantined: bool,
    /// Whether to include each hint's batch.
    pub content: bool,
    /// The maximum number of hints to list, or 0 for all.
    pub limit: u64,
}

/// The answer to `Hints`. The payload may span several frames, and has one entry per hint:
/// `u32 length | info | u32 length | batch`. The info is a postcard-encoded [`HintInfo`]. The batch
/// is empty if it was not requested or cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintList {}

/// The description of one hint in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintInfo {
    /// The hint's position in the queue, or 0 if it is unknown. If the entry stands for several
    /// lost hints, this is the position of the first.
    pub sequence: Sequence,
    /// The number of hints that this entry stands for. It exceeds 1 only if several hints were lost
    /// together.
    pub count: u64,
    /// The shard; 0 if not known.
    pub shard: ShardId,
    /// When the hint was accepted, in ns, or 0 if that is unknown.
    pub appended_at: u64,
    /// Whether a write at level `any` is known to have been acknowledged because of this hint.
    pub any: bool,
    /// The code of the reason why the hint is quarantined, as the queue records it. It is 0 for a
    /// pending hint.
    pub reason: u32,
    /// The size of the batch in bytes, or of its remains if it is damaged.
    pub bytes: u64,
    /// The content of the hint, or `None` if it is damaged.
    pub batch: Option<HintBatch>,
}

/// The content of a hint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintBatch {
    /// The database.
    pub database: DatabaseId,
    /// The retention policy.
    pub policy: PolicyId,
    /// The version of all rows.
    pub version: Version,
    /// The number of rows.
    pub rows: u32,
    /// The first time, in ns.
    pub from: i64,
    /// The end of the time range (inclusive), in ns.
    pub to: i64,
    /// The number of measurements.
    pub measurements: u32,
    /// The unescaped names of the first measurements, at most 8.
    pub names: Vec<Bytes>,
}

/// Asks a node to retry or drop the hints that it keeps for another node. Op `0x0052`, on its own
/// stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintsDo {
    /// The node that the hints are meant for.
    pub target: NodeId,
    /// What to do.
    pub action: HintAction,
    /// Restricts the action to the hints of this shard.
    pub shard: Option<ShardId>,
    /// Whether to drop even the hints on which an acknowledgement at level `any` depends.
    pub force_any: bool,
}

/// An operator's action on a hint queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HintAction {
    /// Quarantined hints become pending again.
    Retry,
    /// Pending hints are dropped, and counted as discarded.
    Drop,
    /// Quarantined hints are removed.
    DropQuarantined,
}

/// The durable result of an action on hints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintsDone {
    /// The number of hints that were retried or dropped.
    pub done: u64,
    /// The number of hints that were kept because an acknowledgement at level `any` depends on
    /// them.
    pub any: u64,
    /// The number of hints that were kept because they cannot be read.
    pub damaged: u64,
}

/// Asks for the repair marks of a node. Op `0x0053`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marks {}

/// The answer to `Marks`. The payload is a postcard-encoded list of [`MarkInfo`], ascending by
/// shard, owner and reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkList {}

/// A repair mark: a note that an owner may be missing points of a shard in a time range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkInfo {
    /// The shard.
    pub shard: ShardId,
    /// The owner that may lack points.
    pub owner: NodeId,
    /// The code of the reason for the mark, as it is stored on disk.
    pub reason: u32,
    /// The first time, in ns.
    pub from: i64,
    /// The end of the time range (inclusive), in ns.
    pub to: i64,
}

/// Asks a node to read all its hint queues and repair marks, and to verify every checksum. Changes
/// nothing. Op `0x0054`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintsVerify {}

/// The answer to `HintsVerify`. The payload is a postcard-encoded list of [`QueueVerified`],
/// ascending by the node that the hints are meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintsVerified {}

/// The result of verifying one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueVerified {
    /// The node that the queue's hints are meant for. The value 0 stands for the repair marks and
    /// the other files in their directory.
    pub target: NodeId,
    /// The number of segment files.
    pub segments: u64,
    /// The number of intact records in the segments. If `target` is 0, this is the number of repair
    /// marks.
    pub records: u64,
    /// The number of intact records that are still pending.
    pub pending: u64,
    /// Intact records in quarantine.
    pub aside: u64,
    /// Records that are damaged or missing.
    pub damaged: u64,
    /// The number of files and directories that do not belong to a queue.
    pub unknown: u64,
    /// Whether the last segment ends in a torn write. Such a record was never acknowledged.
    pub torn: bool,
    /// The total number of hints ever accepted, according to the queue's counters.
    pub accepted: u64,
    /// Whether the queue's counters add up (accepted = delivered + pending + quarantined +
    /// expired + discarded), and every hint that they count as pending exists.
    pub balanced: bool,
    /// How many problems there are.
    pub found: u64,
    /// Human-readable descriptions of the first 100 problems, each of at most 400 bytes.
    pub problems: Vec<String>,
}
