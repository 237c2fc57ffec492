//! Requests for running continuous queries and subscriptions. One gateway at a time runs them,
//! under a lease that is called the *turn*. That gateway sends these requests to every node, to
//! renew the lease and to learn what data has arrived.
//!
//! Invariant: none of these ops writes to a disk.

use serde::{Deserialize, Serialize};

use crate::id::{BatchId, MetaIndex, PolicyId, Sequence, ShardId};

/// Renews a gateway's turn (its lease on running continuous queries) in the memory of one node.
/// Another gateway sends it to ask whether the turn has ended. Op `0x0080`, on its own stream.
///
/// The payload is a postcard-encoded list of the [`Progress`](crate::definition::Progress) records
/// that differ from those in the metadata. A [`Handover`] may follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepTurn {
    /// The random number that identifies the gateway.
    pub runner: u128,
}

impl KeepTurn {
    /// How long a node considers a gateway's lease valid after a renewal, in ns.
    pub const LEASE_NS: u64 = 15_000_000_000;
}

/// The answer to [`KeepTurn`]. Times are in ns since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnKept {
    /// Whether all members support `KeepTurn`. Until they do, a gateway renews its lease on running
    /// continuous queries through Raft, with [`Change::Run`](crate::change::Change::Run).
    pub is_in_use: bool,
    /// Whether the requester holds the turn (lease), which is now renewed on this node.
    pub is_renewed: bool,
    /// Whether the latest lease of any gateway has ended, as far as this node knows.
    pub has_ended: bool,
    /// When the latest lease of any gateway ends or ended, or 0 if there was none.
    pub until_ns: u64,
    /// The latest time at which the gateway that holds the lease is known to have been running.
    pub heard_ns: u64,
}

/// Asks for the stored state of the continuous queries. Op `0x0081`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCheckpoint {
    /// The node answers only once its map has reached this index.
    pub meta_index: MetaIndex,
}

/// The answer to `ReadCheckpoint`. The payload is the postcard encoding of the stored
/// [`Runs`](crate::definition::Runs), and then of the
/// [`Checkpoint`](crate::definition::Checkpoint).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointRead {}

/// Asks for the times of the rows that have entered a node's shards, by a write, a hint or a
/// repair. Op `0x0082`, on its own stream.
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
    /// The latest position in the node's log of the data that has entered its shards.
    pub position: u64,
    /// Whether the list covers all arrivals after the requested position.
    pub is_complete: bool,
}

/// A range of timestamps in which a policy may have received new rows.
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

/// Asks a node how far its writes have been forwarded to subscriptions. A gateway that takes over
/// the forwarding resumes from there. Op `0x0086`, on its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadHandover {}

/// The answer to [`ReadHandover`]. The payload is the [`Handover`] that the forwarding gateway sent
/// with its latest `KeepTurn`, if it sent one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverRead {
    /// The position of the node's last synced journal record when the latest `KeepTurn` renewed the
    /// gateway's lease. It is 0 if there was no renewal since the node started.
    pub sequence: Sequence,
}

/// How far one node's writes have been forwarded to subscriptions. The gateway that forwards them
/// leaves this on the node, so that another gateway can take over and resume from there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// The policies that have subscriptions.
    pub policies: Vec<ForwardedPolicy>,
    /// The batches that the next gateway can skip, because they have already been forwarded. That
    /// gateway resumes at the journal positions in `policies`, and may meet these batches again in
    /// the journal of some owner.
    pub batches: Vec<BatchName>,
}

/// How far the writes of one policy were forwarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedPolicy {
    /// The policy.
    pub policy: PolicyId,
    /// The subscriptions' outgoing queues that have handled all batches up to the positions in
    /// `shards`.
    pub queues: Vec<ForwardingQueue>,
    /// For each shard, the position in this node's journal up to which its batches were forwarded.
    pub shards: Vec<ShardPosition>,
}

/// Identifies one of a subscription's queues of batches to forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ForwardingQueue {
    /// The subscription.
    pub subscription: u64,
    /// The zero-based index of the queue's first destination among those of the subscription.
    pub destination: u32,
}

/// How far a subscriber has read the batches of one shard in one owner's journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPosition {
    /// The shard.
    pub shard: ShardId,
    /// The position in the owner's journal after which the subscriber continues.
    pub sequence: Sequence,
    /// Whether the subscriber is certain that it has received all earlier batches from this owner.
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
