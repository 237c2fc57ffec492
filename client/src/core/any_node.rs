//! Sends a request that any node can answer to the connected nodes in turn, until one answers.
//!
//! Invariant: the answer comes from a map that is at least as new as the client's, so a caller sees its own changes.
//! Grants, tokens and deletions are read this way, because they are not part of the map.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_protocol::{
    code::{Class, Code},
    frame::Message,
    id::MetaIndex,
    message::{ListDefinitions, Request, Tokens},
};
use quorate_transport::connection::{Connection, Reply, RequestError};
use tokio::time::{Instant, sleep, timeout_at};

use super::Core;
use crate::{config::deadline_in, error::Error};

/// The pause before the next node is asked.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The longest that a silent node keeps the next one from being asked.
const PATIENCE: Duration = Duration::from_secs(2);

impl Core {
    /// Sends the request that `request` builds from the client's map index. Skips nodes with a minor version below
    /// `minor`.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node was ever reached. [`Error::Refused`] with the code of the last node that has
    /// failed, [`Code::Unsupported`] if all are too old, [`Code::Unavailable`] if none is up within `timeout`.
    pub(crate) async fn ask_any<R: Request>(
        &self,
        minor: u16,
        request: impl Fn(MetaIndex) -> R,
        timeout: Duration,
    ) -> Result<(R::Reply, Bytes), Error> {
        let deadline = deadline_in(timeout);
        // An idle gateway polls these two all the time.
        if R::OP != Tokens::OP && R::OP != ListDefinitions::OP {
            self.pool.wake();
        }
        self.reached_idly(deadline).await?;
        let mut changes = self.pool.changes();
        let up = async { while self.pool.up().is_empty() && changes.changed().await.is_ok() {} };
        // If no node connects in time, the loop below reports that.
        let _ = timeout_at(deadline, up).await;
        let most = self.config.transport.max_message as usize;
        let (mut able, old): (Vec<_>, Vec<_>) =
            self.pool.up().into_iter().partition(|it| it.welcome().minor >= minor);
        let mut failed = old.first().map(|connection| self.too_old(connection));
        able.reverse();
        let mut asked = FuturesUnordered::new();
        loop {
            asked.extend(able.pop().map(|connection| {
                let request = request(self.topology.map().index);
                async move { connection.exchange(&request, Bytes::new(), deadline, most).await }
            }));
            // A node that is cut off from the others waits for the client's map, so the next one is asked beside it.
            let answer = tokio::select! {
                biased;
                answer = asked.next() => answer,
                () = sleep((timeout / 4).min(PATIENCE)), if !able.is_empty() => continue,
            };
            failed = Some(match answer {
                None => break,
                Some(Ok(answer)) => return Ok(answer),
                Some(Err(RequestError::Failure(it))) => Error::refused(it.code, it.detail),
                Some(Err(other)) => Error::refused(other.code(), other.to_string()),
            });
        }
        Err(failed.unwrap_or_else(|| Error::refused(Code::Unavailable, "no node is up")))
    }

    /// Like [`Self::ask_any`], but tries again until the deadline unless a node refuses permanently. `request` also gets
    /// the time that is left, in milliseconds. Returns the answer with its connection.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the last failure. [`Code::Unsupported`] as soon as one node is too old, for
    /// requests that need all members to know them.
    pub(crate) async fn ask_until<R: Request>(
        &self,
        minor: u16,
        request: impl Fn(MetaIndex, u32) -> R,
        payload: Bytes,
        deadline: Instant,
    ) -> Result<(Arc<Connection>, Reply<R>), Error> {
        self.pool.wake();
        let mut last = Error::refused(Code::NoLeader, "no node answered in time");
        let most = self.config.transport.max_message as usize;
        for attempt in 0.. {
            if let Some(connection) = self.any(attempt) {
                if connection.welcome().minor < minor {
                    return Err(self.too_old(&connection));
                }
                let left = deadline.saturating_duration_since(Instant::now()).as_millis();
                let request =
                    request(self.topology.map().index, u32::try_from(left).unwrap_or(u32::MAX));
                last = match connection.exchange(&request, payload.clone(), deadline, most).await {
                    Ok(reply) => return Ok((connection, reply)),
                    Err(RequestError::Failure(failure)) => {
                        Error::refused(failure.code, failure.detail)
                    }
                    // No node could be sent this request.
                    Err(error) if error.not_sent() && !error.retryable() => {
                        Error::refused(error.code(), error.to_string())
                    }
                    Err(error) => Error::refused(Code::NoLeader, error.to_string()),
                };
            } else if let Some(why) = self.last_failure() {
                last = Error::refused(Code::NoLeader, why);
            }
            if last.code().class() == Class::Never || Instant::now() + RETRY_PAUSE >= deadline {
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(last)
    }

    fn too_old(&self, connection: &Connection) -> Error {
        let node = self.name_of(connection.node());
        Error::refused(Code::Unsupported, format!("node {node} runs an earlier version"))
    }
}
