//! Handles Raft's messages from peers. This is the server half of [`super::network`].
//!
//! Invariant: an unreadable payload, including a damaged snapshot, is refused before Raft sees it.
//! The state machine would otherwise treat it as damage to its own disk and stop.

use bytes::Bytes;
use openraft::{Snapshot, raft::AppendEntriesResponse};
use quorate_protocol::encoding;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    MetaError,
    command::MetaRaft,
    election::ElectionTimer,
    machine::decode_snapshot,
    network::{RaftOp, SnapshotMessage},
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
            let answer = raft.append_entries(decode("append", payload)?).await;
            if !matches!(answer, Err(_) | Ok(AppendEntriesResponse::HigherVote(_))) {
                election_timer.follow();
                election_timer.set_loyal(raft, true);
            }
            encode(&answer)
        }
        RaftOp::Vote => encode(&raft.vote(decode("vote", payload)?).await),
        RaftOp::Snapshot => {
            let message: SnapshotMessage = decode("snapshot", payload)?;
            if decode_snapshot(&message.data).is_err() {
                return Err(MetaError::Malformed { what: "snapshot content" });
            }
            let snapshot =
                Snapshot { meta: message.meta, snapshot: Box::new(Vec::from(message.data)) };

            // A large snapshot takes a while to install, and that time must not count as the
            // leader's silence.
            election_timer.note();
            let answer = raft.install_full_snapshot(message.vote, snapshot).await;
            election_timer.note();
            encode(&answer)
        }
    }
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
