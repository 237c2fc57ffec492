//! The request for a node's status, and its answer: the node's role in Raft, its journal and its
//! hint queues.
//!
//! Invariant: the node answers from what it knows, without asking another node.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, NodeId};

/// Asks a node for its status. Op `0x0050`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {}

/// A node's role in the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRole {
    /// The node is the leader.
    Leader,
    /// The node is a voter that follows the leader.
    Follower,
    /// The node is a voter that is standing for election.
    Candidate,
    /// The node replicates the log, but does not vote.
    Learner,
}

impl RaftRole {
    /// The role's name in output for operators.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
        }
    }
}

/// The counters of one hint queue. They satisfy: accepted = delivered + pending + quarantined +
/// expired + discarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// The node that the hints are meant for.
    pub target: NodeId,
    /// Hints ever accepted.
    pub accepted: u64,
    /// Hints the target has acknowledged.
    pub delivered: u64,
    /// Hints still to be delivered.
    pub pending: u64,
    /// Hints that were ever put into quarantine, because they were damaged or refused for good.
    /// This includes those that have been retried or dropped since.
    pub quarantined: u64,
    /// Hints that grew too old.
    pub expired: u64,
    /// Hints whose shard or target is gone.
    pub discarded: u64,
    /// Bytes on disk.
    pub bytes: u64,
    /// When the oldest pending hint was appended, ns since the Unix epoch; 0 if none.
    pub oldest_ns: u64,
}

impl QueueStatus {
    /// Adds the hints of another queue.
    pub fn add(&mut self, other: &Self) {
        self.accepted += other.accepted;
        self.delivered += other.delivered;
        self.pending += other.pending;
        self.quarantined += other.quarantined;
        self.expired += other.expired;
        self.discarded += other.discarded;
    }
}

/// A node's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The answering node.
    pub node: NodeId,
    /// The node's role in the Raft group.
    pub role: RaftRole,
    /// The leader, as far as the node knows.
    pub leader: Option<NodeId>,
    /// Its metadata index.
    pub meta_index: MetaIndex,
    /// Whether a failed sync has stopped its writes.
    pub poisoned: bool,
    /// The bytes of the batches that are held in memory and have not been folded (flushed) to shard
    /// files yet.
    pub fresh_bytes: u64,
    /// Bytes of the journal.
    pub journal_bytes: u64,
    /// Its hint queues.
    pub queues: Vec<QueueStatus>,
    /// The software version.
    pub version: String,
    /// The longest time for which an acknowledged write may remain unsynced, in milliseconds. With
    /// 0, every write is synced before it is acknowledged.
    pub sync_interval_ms: u32,
    /// The index of the last entry in the node's metadata log.
    pub log_index: u64,
    /// The index of the last log entry that the node has applied to its map. The node's lag is the
    /// leader's `log_index` minus this.
    pub applied_index: u64,
    /// The last moment at which peers accept its certificate, in seconds since 1970.
    pub certificate_expires_s: u64,
}
