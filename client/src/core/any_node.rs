//! Sends a request that any node can answer, through [`ClientCore::first_answer`].
//!
//! Grants, tokens and deletions are read this way, because they are not part of the client's copy
//! of the map.
//!
//! Invariants: the answering node's map is at least as new as the client's, so a caller sees its
//! own changes. A request that could do harm if it were applied late is never in flight on two
//! nodes at once.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::{Class, Code},
    frame::Message,
    id::{MetaIndex, NodeId},
    message::{CheckPassword, ListDefinitions, Request, Tokens},
};
use quorate_transport::connection::{Connection, Lost, Reply, RequestError};
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    ClientCore, HealthRank, HedgeOptions, hedge::RETRY_PAUSE, probes::read_vitals,
    ranking::ProbeFinding,
};
use crate::{
    config::deadline_in,
    error::{Error, Explanation},
};

/// A reply, and the connection on which it arrived.
type ReplyOnConnection<R> = (Arc<Connection>, Reply<R>);

/// Why a request to one node has failed.
struct NodeRequestFailure {
    error: Error,
    /// Whether the node stopped responding after it was sent the request. It may then still apply
    /// the request.
    is_silent: bool,
}

impl ClientCore {
    /// Sends the request that `request` builds from the client's map index. Any node may answer.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node was ever reached. [`Error::Refused`] with the code of the
    /// last node that has failed, or with [`Code::Unavailable`] if none is up within `timeout`.
    pub(crate) async fn ask_any<R: Request<Reply: Send> + Send + Sync>(
        &self,
        request: impl Fn(MetaIndex) -> R + Sync,
        timeout: Duration,
    ) -> Result<(R::Reply, Bytes), Error> {
        let deadline = deadline_in(timeout);
        // A gateway polls for tokens and definitions (users, continuous queries and subscriptions)
        // even when it has no traffic. These two requests must not count as activity, or its
        // connection pool would never become idle.
        if R::OP != Tokens::OP && R::OP != ListDefinitions::OP {
            self.pool.wake();
        }
        self.reached_idly(deadline).await?;
        self.any_up(deadline).await;

        let mut last = None;
        let attempt = |connection: Arc<Connection>| {
            let request = request(self.topology.map().index);
            async move { self.exchange(&connection, &request, Bytes::new(), deadline).await }
        };

        let options = HedgeOptions { is_large: true, ..HedgeOptions::until(deadline) };
        let answer = self.first_answer(options, attempt, |error| {
            last = Some(match error {
                RequestError::Failure(failure) => {
                    Error::refused(failure.code, Explanation::from_node(&failure.detail))
                }
                other => Error::refused(other.code(), other.to_string()),
            });
            Instant::now() < deadline
        });
        let answer = answer.await;
        answer.ok_or_else(|| last.unwrap_or(Error::refused(Code::Unavailable, "no node is up")))
    }

    /// Sends a request that any node may answer, and returns the first reply. Unlike
    /// [`Self::ask_any`], this retries until the deadline, unless a node refuses permanently.
    /// `request` builds the request from the client's map index and the remaining time in
    /// milliseconds.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the last failure.
    pub(crate) async fn ask_until<R: Request<Reply: Send> + Send + Sync>(
        &self,
        request: impl Fn(MetaIndex, u32) -> R + Sync,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<ReplyOnConnection<R>, Error> {
        self.pool.wake();
        let mut last = None;
        let attempt = |connection| self.attempt(connection, &request, &payload, deadline);
        let options = HedgeOptions {
            retries_failed_nodes: true,
            is_heavy: R::OP == CheckPassword::OP,
            ..HedgeOptions::until(deadline)
        };
        let answer = self.first_answer(options, attempt, |failure: NodeRequestFailure| {
            last.insert(failure.error).code().class() != Class::Never
        });
        let answer = answer.await;
        answer.ok_or_else(|| self.no_answer_error(last))
    }

    /// Sends a request to one node at a time, and returns the first reply. Use this instead of
    /// [`Self::ask_until`] for a request that could do harm if a node applied it after the call has
    /// returned. The request goes to a node that has just passed a health check. Another node is
    /// tried only after that node has failed.
    pub(crate) async fn ask_one_at_a_time<R: Request>(
        &self,
        request: impl Fn(MetaIndex, u32) -> R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<ReplyOnConnection<R>, Error> {
        self.pool.wake();
        let mut last = None;
        let mut tried = Vec::new();
        loop {
            if let Some(connection) = self.well_node(&mut tried, deadline).await {
                let node = connection.node();
                tried.push(node);
                match self.attempt(connection, &request, &payload, deadline).await {
                    Ok(answered) => return Ok(answered),
                    Err(NodeRequestFailure { error, is_silent: true }) => {
                        let (code, why) = error.into_reason();
                        let node = self.name_of(node);
                        let doubt =
                            |why: &str| format!("node {node} may still apply the change: {why}");
                        return Err(Error::refused(code, why.map_facts(doubt)));
                    }
                    Err(NodeRequestFailure { error, .. })
                        if error.code().class() == Class::Never =>
                    {
                        return Err(error);
                    }
                    Err(NodeRequestFailure { error, .. }) => last = Some(error),
                }
            }

            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(self.no_answer_error(last));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Finds a node that reports good health now, or else the least unhealthy node. Nodes in
    /// `tried` are skipped as long as another node is healthy.
    async fn well_node(
        &self,
        tried: &mut Vec<NodeId>,
        deadline: Instant,
    ) -> Option<Arc<Connection>> {
        let mut unwell: Vec<(ProbeFinding, Arc<Connection>)> = Vec::new();
        let attempt = |connection: Arc<Connection>| async move {
            let vitals = read_vitals(&connection, deadline).await.ok_or(None)?;
            let finding = ProbeFinding::of(&vitals);
            match finding.rank(&ProbeFinding::default()) {
                HealthRank::Well => Ok(connection),
                _ => Err(Some((finding, connection))),
            }
        };

        if !tried.is_empty() {
            let options = HedgeOptions { excluded_nodes: tried, ..HedgeOptions::until(deadline) };
            let other = self.first_answer(options, attempt, |_| true);
            let end = deadline.min(Instant::now() + self.patience());
            if let Ok(Some(connection)) = timeout_at(end, other).await {
                return Some(connection);
            }
            tried.clear();
        }

        // Stop once more than half of the nodes have turned out unhealthy. The remaining ones are
        // not worth waiting for.
        let half = self.ranked().len() / 2;
        let well = self.first_answer(HedgeOptions::until(deadline), attempt, |found| {
            unwell.extend(found);
            unwell.len() <= half
        });
        let well = well.await;

        unwell.sort_by_key(|(finding, _)| (finding.vitals.is_withdrawn, finding.vitals.sync_ms));
        well.or(unwell.into_iter().next().map(|(_, connection)| connection))
    }

    #[expect(clippy::result_large_err, reason = "the caller takes the failure apart at once")]
    async fn attempt<R: Request>(
        &self,
        connection: Arc<Connection>,
        request: &impl Fn(MetaIndex, u32) -> R,
        payload: &Bytes,
        deadline: Instant,
    ) -> Result<ReplyOnConnection<R>, NodeRequestFailure> {
        let left = deadline.saturating_duration_since(Instant::now()).as_millis();
        let request = request(self.topology.map().index, u32::try_from(left).unwrap_or(u32::MAX));
        let error = match self.exchange(&connection, &request, payload.clone(), deadline).await {
            Ok(reply) => return Ok((connection, reply)),
            Err(error) => error,
        };

        let is_silent = matches!(
            error,
            RequestError::Deadline | RequestError::Lost(Lost::Mute | Lost::TimedOut)
        );
        let error = match error {
            RequestError::Failure(failure) => {
                Error::refused(failure.code, Explanation::from_node(&failure.detail))
            }
            // The request itself cannot be sent, so trying another node would not help.
            error if error.not_sent() && !error.retryable() => {
                Error::refused(error.code(), error.to_string())
            }
            error => Error::refused(Code::NoLeader, error.to_string()),
        };
        Err(NodeRequestFailure { error, is_silent })
    }

    async fn exchange<R: Request>(
        &self,
        connection: &Arc<Connection>,
        request: &R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<Reply<R>, RequestError> {
        let most = self.config.transport.max_message as usize;
        let reply = connection.exchange(request, payload, deadline, most).await;
        reply.inspect_err(|error| self.note_failure(connection.node(), error.code()))
    }

    /// Builds the error of a call that got no answer, from its `last` failure. If no node is
    /// connected any more, reports the reason for that instead, unless `last` is permanent.
    fn no_answer_error(&self, last: Option<Error>) -> Error {
        let is_final = last.as_ref().is_some_and(|error| error.code().class() == Class::Never);
        match self.last_failure().filter(|_| !is_final && self.pool.up().is_empty()) {
            Some(why) => Error::refused(Code::NoLeader, why),
            None => last.unwrap_or(Error::refused(Code::NoLeader, "no node answered in time")),
        }
    }
}
