//! Keeps a Raft append in flight when it takes longer than openraft waits for it.
//!
//! openraft abandons an append after one heartbeat interval and sends it again, so a large append
//! would never arrive over a slow link. Here the first request stays in flight, and its answer is
//! given to the retry.
//!
//! Invariants: each follower has at most one append with entries in flight. Its answer counts only
//! for the same leader and the same entries. Meanwhile the follower gets heartbeats, so that it
//! does not campaign, and their answers tell openraft that it is alive. Used by [`super::network`].

use std::time::Duration;

use openraft::{
    error::RaftError,
    raft::{AppendEntriesRequest, AppendEntriesResponse},
};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{
    command::{LogId, TermVote, Types},
    network::CallError,
};

pub(super) type AppendRequest = AppendEntriesRequest<Types>;
pub(super) type AppendResult = Result<AppendEntriesResponse<u64>, RaftError<u64>>;

/// A request in flight. It runs in a task of its own, so it continues when openraft stops waiting
/// for the answer.
pub(super) type AppendCall = AbortOnDropHandle<Result<AppendResult, CallError>>;

/// The append with entries that is in flight to one follower, if there is one.
#[derive(Default)]
pub(super) struct InFlightAppend(Option<SentEntries>);

/// An append with entries.
struct SentEntries {
    /// The vote of the leader that sent the entries.
    vote: TermVote,
    /// The id of the entry before the first one that was sent.
    previous: Option<LogId>,
    /// The id of the last entry that was sent.
    last: LogId,
    call: AppendCall,
    /// The heartbeat in flight, which asks whether the follower has `previous`. It is kept here
    /// because its answer is valid only for this append.
    heartbeat: Option<AppendCall>,
}

impl SentEntries {
    /// Whether `request`, which ends at `last`, repeats these entries, perhaps with more after
    /// them. Comparing the ids is enough, because a leader only ever appends to its log.
    fn are_in(&self, request: &AppendRequest, last: LogId) -> bool {
        self.vote == request.vote && self.previous == request.prev_log_id && self.last <= last
    }
}

/// The answer to a call. A call that panicked, or whose runtime is stopping, has no answer.
async fn answer(call: &mut AppendCall) -> Result<AppendResult, CallError> {
    call.await.unwrap_or(Err(CallError::TimedOut))
}

impl InFlightAppend {
    /// Sends `request` through `send`, unless it is already in flight, and returns the progress
    /// known within `ttl`. The future may be dropped at any time.
    pub(super) async fn append(
        &mut self,
        request: AppendRequest,
        ttl: Duration,
        send: impl Fn(&AppendRequest) -> AppendCall,
    ) -> Result<AppendResult, CallError> {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return answer(&mut send(&request)).await;
        };

        // A retry waits for the append that is in flight. Any other request aborts and replaces it.
        let known = self.0.take().filter(|entries| entries.are_in(&request, last));
        let entries = self.0.insert(known.unwrap_or_else(|| SentEntries {
            vote: request.vote,
            previous: request.prev_log_id,
            last,
            call: send(&request),
            heartbeat: None,
        }));

        let SentEntries { previous, last: sent, call, heartbeat: beat, .. } = entries;
        let previous = *previous;
        let sent = *sent;

        // If the entries take more than half of `ttl`, a heartbeat gives openraft an answer in
        // time.
        let heartbeat = async {
            sleep(ttl / 2).await;
            let call = beat.get_or_insert_with(|| {
                send(&AppendRequest {
                    vote: request.vote,
                    prev_log_id: previous,
                    entries: Vec::new(),
                    leader_commit: request.leader_commit,
                })
            });
            let beaten = answer(call).await;
            *beat = None;
            if previous.is_none() && matches!(beaten, Ok(Ok(AppendEntriesResponse::Success))) {
                // openraft accepts no partial success from a follower whose log is empty.
                std::future::pending::<()>().await;
            }
            beaten
        };

        tokio::select! {
            biased;
            answered = answer(call) => {
                self.0 = None;
                Ok(answered?.map(|answer| match answer {
                    // The retry has more entries than the append that was answered.
                    AppendEntriesResponse::Success if sent < last => {
                        AppendEntriesResponse::PartialSuccess(Some(sent))
                    }
                    other => other,
                }))
            }
            beaten = heartbeat => Ok(beaten?.map(|answer| match answer {
                // The follower has the log up to `previous`, and the entries are still in flight.
                AppendEntriesResponse::Success => AppendEntriesResponse::PartialSuccess(previous),
                other => other,
            })),
        }
    }
}
