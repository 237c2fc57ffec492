//! The requests that the gateway which runs continuous queries and subscriptions sends to every
//! node. Its lease on that role is called the turn. Since minor 5.
//!
//! Invariant: none of these ops writes to a disk.

use serde::{Deserialize, Serialize};

use crate::id::{BatchId, MetaIndex, PolicyId, Sequence, ShardId};

/// Renews the gateway's turn (its lease on running continuous queries) in the memory of one node,
/// or asks whether the turn has ended. Op `0x0080`, on its own stream. The payload is a
/// postcard-encoded list of [`Progress`](crate::definition::Progress), with the records that differ
/// from the stored ones. Since minor 6, a [`Handover`] may follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepTurn {
    /// The random number that identifies the gateway.
    pub runner: u128,
}

impl KeepTurn {
    /// The first minor version of the protocol that has this op, [`ReadCheckpoint`] and
    /// [`ListArrivedTimes`].
    pub const MINOR: u16 = 5;
    /// How long a node considers a turn valid after a renewal, in ns.
    pub const LEASE_NS: u64 = 15_000_000_000;
}

/// The answer to [`KeepTurn`]. Times are in ns since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnKept {
    /// Whether all members support this op. Until they do, turns are renewed with
    /// [`Change::Run`](crate::change::Change::Run).
    pub is_in_use: bool,
    /// Whether the requester holds the turn (lease), which is now renewed on this node.
    pub is_renewed: bool,
    /// Whether the latest turn has ended, as far as this node knows.
    pub has_ended: bool,
    /// The end of the latest turn, or 0 if there was none.
    pub until_ns: u64,
    /// The latest time at which the gateway that holds the turn is known to have been running.
    pub heard_ns: u64,
}

/// Asks for the stored state of the continuous queries. Op `0x0081`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCheckpoint {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
}

/// The payload is the postcard encoding of the stored [`Runs`](crate::definition::Runs), and then
/// of the [`Checkpoint`](crate::definition::Checkpoint).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointRead {}

/// Asks for the times of the rows that have entered a node's shards, by a write, a hint or a repair. Op `0x0082`, on its own
/// stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListArrivedTimes {
    /// The `position` from an earlier answer, after which to list arrivals. With `None`, the answer
    /// has only the current position.
    pub after: Option<u64>,
}

/// The answer to [`ListArrivedTimes`]. The payload is a postcard-encoded list of [`ArrivedTimes`],
/// ascending by policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrivedTimesList {
    /// The latest position in the node's log of arrivals.
    pub position: u64,
    /// Whether the list covers all arrivals after the requested position.
    pub is_complete: bool,
}

/// A range of times in which rows may have arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ArrivedTimes {
    /// The policy.
    pub policy: PolicyId,
    /// The first time, in ns, or `i64::MIN` if the node does not know it.
    pub from: i64,
    /// The end of the time range (exclusive), in ns.
    pub to: i64,
    /// A lower bound on how long ago the last of these rows arrived, in ms.
    pub age_ms: u32,
}

/// Asks a node how far its writes have been forwarded to subscriptions. Op `0x0086`, on its own
/// stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadHandover {}

impl ReadHandover {
    /// The first minor version of the protocol that has this op.
    pub const MINOR: u16 = 6;
}

/// The answer to [`ReadHandover`]. The payload is the [`Handover`] of the latest renewal, if that had one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverRead {
    /// The node's last synced journal record at the latest renewal, or 0 if there was no renewal
    /// since the node started.
    pub sequence: Sequence,
}

/// The forwarding progress that the gateway with the turn stores on one node, so that its successor
/// can resume from there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The policies that have subscriptions.
    pub policies: Vec<ForwardedPolicy>,
    /// Batches that have already been forwarded, but that may come after the saved position in some
    /// owner's journal.
    pub batches: Vec<BatchName>,
}

/// How far the writes of one policy were forwarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedPolicy {
    /// The policy.
    pub policy: PolicyId,
    /// The subscription queues that have been filled up to the positions in `shards`.
    pub queues: Vec<ForwardingQueue>,
    /// The position of each shard in this node's journal.
    pub shards: Vec<ShardPosition>,
}

/// One queue of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ForwardingQueue {
    /// The subscription.
    pub subscription: u64,
    /// The number of the queue's first destination, from 0.
    pub destination: u32,
}

/// A follower's position in the journal of one owner of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPosition {
    /// The shard.
    pub shard: ShardId,
    /// The record of the owner's journal after which the follower goes on.
    pub sequence: Sequence,
    /// Whether the follower is certain that it has received all earlier batches of this owner.
    pub is_proven: bool,
}

/// Identifies a batch across its owners, as [`Followed`](super::Followed) does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BatchName {
    /// Its id.
    pub batch: BatchId,
    /// The checksum in its header.
    pub checksum: u32,
    /// Its length in bytes.
    pub length: u32,
}
