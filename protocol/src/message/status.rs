//! A node's report about itself.
//!
//! Invariant: the node answers from what it knows, without asking another node.

use serde::{Deserialize, Serialize};

use crate::id::{MetaIndex, NodeId};

/// Asks a node how it is. Op `0x0050`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {}

/// A node's part of the Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRole {
    /// Leads.
    Leader,
    /// Votes and follows.
    Follower,
    /// Votes and is campaigning.
    Candidate,
    /// Follows without a vote.
    Learner,
}

impl RaftRole {
    /// Its name in reports.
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

/// One hint queue. accepted = delivered + pending + quarantined + expired + discarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// For whom the hints are.
    pub target: NodeId,
    /// Hints ever accepted.
    pub accepted: u64,
    /// Hints the target has acknowledged.
    pub delivered: u64,
    /// Hints still to be delivered.
    pub pending: u64,
    /// Hints that were ever put into quarantine, including those that have been retried or dropped since.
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
    /// Its part of the Raft group.
    pub role: RaftRole,
    /// The leader, as far as the node knows.
    pub leader: Option<NodeId>,
    /// Its metadata index.
    pub meta_index: MetaIndex,
    /// Whether a failed sync has stopped its writes.
    pub poisoned: bool,
    /// Bytes of fresh batches in memory, not yet folded into runs.
    pub fresh_bytes: u64,
    /// Bytes of the journal.
    pub journal_bytes: u64,
    /// Its hint queues.
    pub queues: Vec<QueueStatus>,
    /// The software version.
    pub version: String,
    /// How long a write may be answered before its sync, in milliseconds; 0: it never is.
    pub sync_interval_ms: u32,
    /// The last entry of the metadata's log that it has.
    pub log_index: u64,
    /// The last entry of it that its map includes. A node is behind the leader by the leader's
    /// `log_index` less this.
    pub applied_index: u64,
    /// The last moment at which peers accept its certificate, in seconds since 1970.
    pub certificate_expires_s: u64,
}
