//! A request that any node can answer, to the nodes that are up until one does.
//!
//! Invariant: the answer is of a map at least as new as this client's, so that whoever has just made a change sees it.
//! Used for what is beside the map: grants and tokens.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{code::Code, id::MetaIndex, message::Request};
use tokio::time::{Instant, timeout_at};

use crate::{connection::RequestError, core::Core, error::Error};

/// Bytes of an answer at most: of as many grants or tokens as there can be.
const MAX_ANSWER: usize = 4 << 20;

impl Core {
    /// Asks for something of a map at or beyond an index. Nodes that speak an earlier minor version are passed over.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no node was ever reached. [`Error::Refused`] with the code of the last node that was
    /// asked, [`Code::Unsupported`] if all are too old, [`Code::Unavailable`] if none is up within `timeout`.
    pub(crate) async fn ask_any<R: Request>(
        &self,
        minor: u16,
        request: impl Fn(MetaIndex) -> R,
        timeout: Duration,
    ) -> Result<(R::Reply, Bytes), Error> {
        let deadline = Instant::now() + timeout;
        self.reached(deadline).await?;
        let mut changes = self.pool.changes();
        let up = async { while self.pool.up().is_empty() && changes.changed().await.is_ok() {} };
        // Without one, the loop below has nobody to ask.
        let _ = timeout_at(deadline, up).await;
        let mut failed = None;
        for connection in self.pool.up() {
            if connection.welcome().minor < minor {
                let old =
                    format!("node {} runs an earlier version", self.name_of(connection.node()));
                failed.get_or_insert_with(|| Error::refused(Code::Unsupported, old));
                continue;
            }
            let request = request(self.topology.map().index);
            match connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER).await {
                Ok(answer) => return Ok(answer),
                Err(RequestError::Failure(failure)) => {
                    failed = Some(Error::refused(failure.code, failure.detail));
                }
                Err(other) => failed = Some(Error::refused(other.code(), other.to_string())),
            }
        }
        Err(failed.unwrap_or_else(|| Error::refused(Code::Unavailable, "no node is up")))
    }
}
