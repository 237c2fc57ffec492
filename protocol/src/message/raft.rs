//! The messages by which nodes agree on the metadata.
//!
//! Invariant: the types of the Raft library travel only as raw payloads, so the message structs
//! here do not depend on that library.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Raft's AppendEntries; the payload is the library's request in postcard. Op `0x0040`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftAppend {}

/// The answer to [`RaftAppend`]. The payload is the Raft library's postcard-encoded result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftAppended {}

/// Raft's RequestVote; the payload is the library's request in postcard. Op `0x0041`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftVote {}

/// The answer to [`RaftVote`]. The payload is the Raft library's postcard-encoded result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftVoted {}

/// A snapshot of the metadata, over several frames, on its own stream. Op `0x0042`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftSnapshot {}

/// The answer to [`RaftSnapshot`]. The payload is the Raft library's postcard-encoded result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftInstalled {}

/// A leader that is about to stop asks a voter to stand for election at once. Op `0x0043`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftStand {
    /// The term in which the requester leads.
    pub term: u64,
}

/// The answer to [`RaftStand`] from a node that will stand for election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftStanding {}

/// Asks which nodes are the voters of the metadata's Raft group. Op `0x0044`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftVoters {}

/// The answer to [`RaftVoters`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftVoting {
    /// The voters in the newest configuration that the node knows to be committed, ascending by id.
    /// It is `None` during a change of voters.
    pub voters: Option<Vec<NodeId>>,
}
