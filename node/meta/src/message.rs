//! Raft's messages as they travel between nodes.
//!
//! Invariant: the encodings are those of the specification (`docs/spec/metadata.md`), whatever
//! openraft's own types become, because nodes of two releases share one group. Where its type has
//! the specified encoding it is used as it is, and a test pins it.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use openraft::{
    errors::{Fatal, RaftError},
    raft::{AppendEntriesRequest, AppendError, AppendResult},
};
use serde::{Deserialize, Serialize};

use super::command::{LogId, SnapshotMeta, TermVote, Types};

/// An index that no log reaches. An append that names it as its previous entry always conflicts,
/// and so changes no log.
const UNREACHABLE_INDEX: u64 = u64::MAX / 2;

pub(super) type AppendRequest = AppendEntriesRequest<Types>;

/// An append that carries a vote and nothing else. It fits no log, so it changes none.
pub(super) fn announcement(vote: TermVote) -> AppendRequest {
    let prev_log_id = Some(LogId::new(vote.leader_id, UNREACHABLE_INDEX));
    AppendRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None }
}

/// A follower's answer to an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AppendAnswer {
    /// The follower has stored the whole append.
    Success,
    /// No node sends this variant. It keeps the numbers of the next ones.
    Reserved,
    /// The follower has accepted the vote, but lacks the previous entry.
    Conflict,
    /// The follower has refused the vote, and this is its own.
    HigherVote(TermVote),
}

impl From<AppendResult<Types>> for AppendAnswer {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendAnswer {
    /// What this answer tells the leader that has sent `request`, or `None` if it cannot be an
    /// answer to it.
    pub(super) fn result_of(self, request: &AppendRequest) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(request.last_log_id()),
            Self::Reserved => return None,
            Self::Conflict => {
                Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None })
            }
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A candidate's request for a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VoteMessage {
    pub(super) vote: TermVote,
    /// The last entry of the candidate's log.
    pub(super) last_log_id: Option<LogId>,
}

/// A whole snapshot.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotMessage {
    pub(super) vote: TermVote,
    pub(super) meta: SnapshotMeta,
    pub(super) data: Bytes,
}

/// Why a peer's Raft has stopped. A snapshot gets this error in place of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(super) enum StopCause {
    /// A description may follow, which is ignored. Some nodes cannot read this variant without
    /// one, so it is never sent.
    #[error("the peer's metadata store has failed")]
    Storage,
    #[error("the peer's Raft has panicked")]
    Panicked,
    #[error("the peer's Raft has stopped")]
    Stopped,
}

impl From<Fatal<Types>> for StopCause {
    fn from(error: Fatal<Types>) -> Self {
        match error {
            Fatal::Panicked => Self::Panicked,
            // The node reports the failure of its store itself.
            Fatal::StorageError(_) | Fatal::Stopped => Self::Stopped,
        }
    }
}

/// The error that an append or a request for a vote gets in place of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(super) enum PeerError {
    /// No node sends this variant. It keeps the number of the next one.
    #[error("the peer has sent an unknown error")]
    Reserved,
    #[error(transparent)]
    Stopped(StopCause),
}

impl From<RaftError<Types>> for PeerError {
    fn from(error: RaftError<Types>) -> Self {
        Self::Stopped(error.into_fatal().map_or(StopCause::Stopped, StopCause::from))
    }
}
