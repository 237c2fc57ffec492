//! Sends a request that any node can answer to the connected nodes in turn, until one answers.
//!
//! Invariant: the answer comes from a map that is at least as new as the client's, so a caller sees its own changes.
//! Grants and tokens are read this way, because they are not part of the map.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{code::Code, id::MetaIndex, message::Request};
use quorate_transport::connection::RequestError;
use tokio::time::{Instant, timeout_at};

use super::Core;
use crate::error::Error;

impl Core {
    /// Sends the request that `request` builds from the client's map index. Skips nodes with a minor version below
    /// `minor`.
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
        // If no node connects in time, the loop below reports that.
        let _ = timeout_at(deadline, up).await;
        let (mut failed, most) = (None, self.config.transport.max_message as usize);
        for connection in self.pool.up() {
            if connection.welcome().minor < minor {
                let old =
                    format!("node {} runs an earlier version", self.name_of(connection.node()));
                failed.get_or_insert_with(|| Error::refused(Code::Unsupported, old));
                continue;
            }
            let request = request(self.topology.map().index);
            match connection.exchange(&request, Bytes::new(), deadline, most).await {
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
