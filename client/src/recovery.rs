//! The way out of a lost majority, as an operator takes it.
//!
//! Invariant: the node that goes on decides by what it hears itself; what is told here before is for the
//! operator. Called through [`Client`].

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::NodeId,
    message::{Recover, RecoverStep, Recovery, Standing},
};
use tokio::time::Instant;

use crate::{
    Client,
    connection::{Connection, RequestError},
    core::Core,
    error::Error,
};

/// The minor version from which on nodes can do this.
const SINCE: u16 = 1;
/// How much longer than its members the node that was asked may take.
const GRACE: Duration = Duration::from_secs(2);
/// Bytes of an answer at most.
const MAX_ANSWER: usize = 1 << 20;

impl Client {
    /// Asks a node how new the metadata of each member is, and whether one of them may continue without a majority. The
    /// members have `timeout` to answer.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node is up; [`Error::Refused`] with the node's code.
    pub async fn recovery(&self, timeout: Duration) -> Result<(Recovery, Vec<Standing>), Error> {
        self.core.reached(Instant::now() + timeout).await?;
        let mut failed = None;
        for connection in self.core.pool.up() {
            match ask(&self.core, &connection, RecoverStep::Look, timeout).await {
                Ok(answer) => return Ok(answer),
                Err(error) => failed = Some(error),
            }
        }
        Err(failed.unwrap_or_else(|| down("no node is up".to_owned())))
    }

    /// Has the node that [`Client::recovery`] names continue without a majority, as the first node of a new cluster. If
    /// lost nodes come back, they can join it with their data. Changes of metadata that only lost nodes had are lost.
    /// The answer refuses this while it is not necessary.
    ///
    /// # Errors
    /// As [`Self::recovery`].
    pub async fn recover(&self, node: NodeId, timeout: Duration) -> Result<Recovery, Error> {
        self.core.reached(Instant::now() + timeout).await?;
        let up = self.core.pool.up();
        let connection = up.iter().find(|connection| connection.node() == node);
        let connection =
            connection.ok_or_else(|| down(format!("node {} is down", self.core.name_of(node))))?;
        ask(&self.core, connection, RecoverStep::Begin, timeout).await.map(|(recovery, _)| recovery)
    }
}

async fn ask(
    core: &Core,
    connection: &Arc<Connection>,
    step: RecoverStep,
    timeout: Duration,
) -> Result<(Recovery, Vec<Standing>), Error> {
    let node = core.name_of(connection.node());
    if connection.welcome().minor < SINCE {
        let detail = format!("node {node} runs an earlier version: upgrade it first");
        return Err(Error::refused(Code::Unsupported, detail));
    }
    let deadline_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    let request = Recover { deadline_ms, step };
    let deadline = Instant::now() + timeout + GRACE;
    let answer = connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER).await;
    let (recovery, list) = answer.map_err(|error| match error {
        RequestError::Failure(failure) => Error::refused(failure.code, failure.detail),
        other => down(format!("node {node}: {other}")),
    })?;
    let standings = postcard::from_bytes(&list).map_err(|why| {
        Error::refused(
            Code::Malformed,
            format!("node {node} sent a list that cannot be read: {why}"),
        )
    })?;
    Ok((recovery, standings))
}

fn down(reason: String) -> Error {
    Error::Unreachable { seeds: "the cluster".to_owned(), reason }
}
