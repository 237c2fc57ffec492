//! Sends the requests of a quorum write, and turns their answers into its events.
//!
//! Invariant: every request ends in exactly one event, unless the part was released. The versions
//! and rows that an answer reports are recorded before the write learns of that answer.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use quorate_protocol::{
    code::Code,
    id::NodeId,
    message::{Mark, OrderedWrite, OrderedWritten, Write, Written},
};
use quorate_transport::connection::{Connection, RequestError};
use tokio::time::Instant;

use super::Attempt;
use crate::{
    core::ClientCore,
    history::Step,
    write::quorum::{Cause, Event, Failure, HintOutcome, Request, Stored},
};

const MARKS_METRIC: &str = "quorate_client_marks_total";
const HINTS_METRIC: &str = "quorate_client_hints_total";

/// A request in flight. Dropping it cancels the request.
pub(super) struct OpenRequest {
    pub(super) has_copy: bool,
    end: BoxFuture<'static, RequestEnd>,
}

enum RequestEnd {
    /// A node's answer to a write with its payload, or why there is none.
    Write(Request, Result<(OrderedWritten, Bytes), Failure>),
    Mark {
        replica: usize,
        holder: Option<NodeId>,
    },
}

impl Attempt {
    /// Polls all requests in turn. A part has so few that a queue of wakers would cost more.
    pub(super) fn poll_requests(&mut self, context: &mut Context<'_>) -> Poll<Event> {
        for position in 0..self.requests.len() {
            let Poll::Ready(end) = self.requests[position].end.poll_unpin(context) else {
                continue;
            };
            self.requests.remove(position);
            return Poll::Ready(match end {
                RequestEnd::Write(request, answer) => self.read_answer(&request, answer),
                RequestEnd::Mark { replica, holder } => Event::Marked { replica, holder },
            });
        }
        Poll::Pending
    }

    pub(super) fn send(&mut self, request: Request) {
        let node = request.node;
        let has_copy = request.copy.is_some();
        if request.copy.is_some_and(|replica| self.passes[replica].is_some()) {
            self.backlog_entry.wait(node);
        }

        let Some(connection) = self.core.connection(node) else {
            let failure = Failure::new(Code::Unavailable, Cause::Down(node));
            let end = std::future::ready(RequestEnd::Write(request, Err(failure))).boxed();
            return self.requests.push(OpenRequest { has_copy, end });
        };

        let recorder = &self.part.recorder;
        if has_copy {
            recorder.of(node, || Step::Sent { hints: request.hints.len() });
        }
        for &(target, why) in &request.hints {
            let step = || Step::HintAsked { holder: node, why, with_copy: has_copy };
            recorder.of(self.part.owners[target], step);
        }

        let deadline = request.deadline;
        let time_left = deadline.saturating_duration_since(Instant::now());
        let write = Write {
            shard: self.part.shard,
            epoch: self.part.epoch,
            meta_index: self.part.meta_index,
            deadline_ms: u32::try_from(time_left.as_millis()).unwrap_or(u32::MAX),
            store: has_copy,
            any: request.counts_hints,
            hint_for: request.hints.iter().map(|(target, _)| self.part.owners[*target]).collect(),
        };
        let message = OrderedWrite { write, is_ahead: self.part.is_ahead };

        self.core.note_request();
        let core = Arc::clone(&self.core);
        let bytes = self.part.bytes.clone();
        let exchange = async move {
            let answer = match connection.request(&message, bytes, deadline).await {
                Ok(answer) => answer,
                Err(error) => {
                    let failure = request_failure(&core, node, &connection, &error);
                    return RequestEnd::Write(request, Err(failure));
                }
            };
            let (OrderedWritten { written, ahead }, _) = &answer;
            let highest = written.highest_version.max(*ahead);
            core.versions.observe_reported(highest, &connection, deadline).await;
            RequestEnd::Write(request, Ok(answer))
        };
        self.requests.push(OpenRequest { has_copy, end: exchange.boxed() });
    }

    fn read_answer(
        &mut self,
        request: &Request,
        answer: Result<(OrderedWritten, Bytes), Failure>,
    ) -> Event {
        let node = request.node;
        let written = answer.map(|(OrderedWritten { written, ahead }, payload)| {
            self.core.observe(written.highest_version, written.meta_index);
            self.reported = self.reported.max(ahead);
            let covered = self.refusals.add(node, &self.part.bytes, &written, &payload);
            self.coverage.add(&self.part, covered, written.meta_index);
            written
        });
        if written.as_ref().is_err_and(|failure| failure.may_be_stored) {
            self.coverage.note_unreported();
        }

        let copy = request.copy.map(|replica| (replica, self.read_copy(node, &written)));
        let targets = request.hints.iter().map(|(target, _)| *target);
        let hints = targets.map(|target| (target, self.read_hint(node, target, &written)));
        Event::Answered { node, copy, hints: hints.collect() }
    }

    fn read_copy(
        &self,
        node: NodeId,
        written: &Result<Written, Failure>,
    ) -> Result<Stored, Failure> {
        let result = match written {
            Ok(Written { copy: Some(answer), meta_index, buffered, .. }) => {
                let sequence = Failure::check(node, *answer, *meta_index);
                sequence.map(|sequence| Stored { sequence, buffered: *buffered })
            }
            Ok(Written { copy: None, .. }) => {
                let name = self.core.name_of(node);
                let text =
                    format!("node {name} answered without saying whether it has stored the write");
                let failure = Failure::new(Code::Internal, Cause::Request(text));
                Err(Failure { may_be_stored: true, ..failure })
            }
            Err(failure) => Err(failure.clone()),
        };

        if let Err(failure) = &result {
            self.core.note_failure(node, failure.code);
            self.core.disk_refusals.note(node, failure.code);
            if failure.is_withdrawal() {
                self.core.doubt(node);
            }
        }
        result
    }

    fn read_hint(
        &self,
        holder: NodeId,
        target: usize,
        written: &Result<Written, Failure>,
    ) -> HintOutcome {
        let owner = self.part.owners[target];
        let (error, outcome) = match written {
            Ok(written) => match written.hints.iter().find(|hint| hint.target == owner) {
                Some(hint) => (hint.answer.error, HintOutcome::of(hint.answer, written.meta_index)),
                None => {
                    let code = Code::Internal;
                    (Some(code), HintOutcome::Failed { code, may_be_stored: true })
                }
            },
            &Err(Failure { code, may_be_stored, .. }) => {
                (Some(code), HintOutcome::Failed { code, may_be_stored })
            }
        };

        let label = if error.is_some() { "refused" } else { "kept" };
        metrics::counter!(HINTS_METRIC, "outcome" => label).increment(1);
        self.part.recorder.note(Some(owner), || Some(Step::HintRefused { holder, code: error? }));
        outcome
    }

    /// Asks `holders` in turn to store a repair mark for a replica, until one does.
    pub(super) fn mark(&mut self, replica: usize, holders: Vec<NodeId>, timeout: Duration) {
        let owner = self.part.owners[replica];
        self.part.recorder.of(owner, || Step::MarkAsked);

        let core = Arc::clone(&self.core);
        let mark = Mark { shard: self.part.shard, owner, from: self.part.from, to: self.part.to };
        let exchange = async move {
            for holder in holders {
                let Some(connection) = core.connection(holder) else { continue };
                let deadline = Instant::now() + timeout;
                let reply = connection.request(&mark, Bytes::new(), deadline).await;
                if reply.is_ok_and(|(marked, _)| marked.answer.error.is_none()) {
                    metrics::counter!(MARKS_METRIC, "outcome" => "kept").increment(1);
                    return RequestEnd::Mark { replica, holder: Some(holder) };
                }
            }
            metrics::counter!(MARKS_METRIC, "outcome" => "refused").increment(1);
            RequestEnd::Mark { replica, holder: None }
        };
        self.requests.push(OpenRequest { has_copy: false, end: exchange.boxed() });
    }
}

fn request_failure(
    core: &ClientCore,
    node: NodeId,
    connection: &Connection,
    error: &RequestError,
) -> Failure {
    let mut failure =
        Failure::new(error.code(), Cause::Request(error.describe(&core.name_of(node))));
    failure.may_be_stored = error.may_have_effect();
    match error {
        RequestError::Failure(refusal) => {
            failure.retry_after = Duration::from_millis(refusal.retry_after_ms.into());
        }
        // An unreadable answer means that this connection can no longer be trusted.
        RequestError::Protocol(_) => {
            if let Some(peer) = core.pool.peer(node) {
                peer.evict(connection);
            }
        }
        _ => {}
    }
    failure
}
