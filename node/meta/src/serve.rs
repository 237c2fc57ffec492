//! Handles Raft's messages from peers. This is the server half of [`super::network`].
//!
//! Invariant: an unreadable payload, including a damaged snapshot, is refused before Raft sees it.
//! The state machine would otherwise treat it as damage to its own disk and stop.

use bytes::Bytes;
use openraft::{errors::RaftError, raft::VoteRequest};
use quorate_protocol::encoding;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    MetaError,
    command::{LeaderId, LogId, MetaRaft, Snapshot, TermVote, Types},
    election::ElectionTimer,
    machine::decode_snapshot,
    message::{AppendAnswer, AppendRequest, PeerError, SnapshotMessage, StopCause, VoteMessage},
    network::RaftOp,
};

/// Hands a peer's message to Raft and returns the payload of the answer.
pub(super) async fn serve(
    raft: &MetaRaft,
    election_timer: &ElectionTimer,
    op: RaftOp,
    payload: &[u8],
) -> Result<Bytes, MetaError> {
    match op {
        RaftOp::Append => {
            let answer = append(raft, decode("append", payload)?).await;
            if !matches!(answer, Err(_) | Ok(AppendAnswer::HigherVote(_))) {
                election_timer.follow();
                election_timer.set_loyal(raft, true);
            }
            encode(&answer.map_err(PeerError::from))
        }
        RaftOp::Vote => {
            let VoteMessage { vote, last_log_id } = decode("vote", payload)?;
            let answer = raft.vote(VoteRequest::new(vote, last_log_id)).await;
            encode(&answer.map_err(PeerError::from))
        }
        RaftOp::Snapshot => {
            let message: SnapshotMessage = decode("snapshot", payload)?;
            if decode_snapshot(&message.data).is_err() {
                return Err(MetaError::Malformed { what: "snapshot content" });
            }
            let snapshot = Snapshot { meta: message.meta, snapshot: message.data.into() };

            // A large snapshot takes a while to install, and that time must not count as the
            // leader's silence.
            election_timer.note();
            let answer = raft.install_full_snapshot(message.vote, snapshot).await;
            election_timer.note();
            encode(&answer.map_err(StopCause::from))
        }
    }
}

async fn append(raft: &MetaRaft, request: AppendRequest) -> Result<AppendAnswer, RaftError<Types>> {
    // openraft takes appends only from elected leaders. Any other one announces a vote.
    if !request.vote.is_committed() {
        return take_vote(raft, request.vote).await;
    }
    raft.append_entries(request).await.map(AppendAnswer::from)
}

/// Takes a vote that has won no election, unless this node has a higher one. That ends the lease
/// of its leader, and its own lead.
///
/// It elects nobody. The answer is not a granted vote, and when the candidate asks for one, its
/// log is compared with this node's as always.
pub(super) async fn take_vote(
    raft: &MetaRaft,
    vote: TermVote,
) -> Result<AppendAnswer, RaftError<Types>> {
    // openraft changes its vote only for a log that is no shorter than its own, and within a lease
    // only on behalf of the leader that holds the lease.
    let longest = LogId::new(LeaderId { term: u64::MAX, node_id: u64::MAX }, u64::MAX - 1);
    let held = raft.with_raft_state(|state| *state.vote_ref()).await?;
    let request =
        VoteRequest { vote, last_log_id: Some(longest), leadership_transfer_from: Some(held) };

    let response = raft.vote(request).await?;
    Ok(if response.vote_granted {
        AppendAnswer::Conflict
    } else {
        AppendAnswer::HigherVote(response.vote)
    })
}

fn decode<T: DeserializeOwned>(what: &'static str, payload: &[u8]) -> Result<T, MetaError> {
    encoding::from_bytes(payload).map_err(|_| MetaError::Malformed { what })
}

fn encode<T: Serialize>(answer: &T) -> Result<Bytes, MetaError> {
    match encoding::to_vec(answer) {
        Ok(bytes) => Ok(bytes.into()),
        Err(_) => Err(MetaError::Malformed { what: "answer" }),
    }
}
