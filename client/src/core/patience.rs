//! Fits the client's own waits to a slow or long link.
//!
//! Invariants: only the nearest node counts, so a distant node does not delay the client's work with near ones. The timeouts
//! of writes are the caller's, and never change.

use std::time::Duration;

use quorate_transport::patience::stretch;
use tokio::time::Instant;

use super::Core;
use crate::error::Error;

impl Core {
    /// The length of a wait for nodes on this client's link.
    pub(crate) fn stretched(&self, wait: Duration) -> Duration {
        let nearest = self.pool.up().iter().map(|connection| connection.rtt()).min();
        stretch(wait, nearest.unwrap_or_else(|| self.pool.dialer().quickest_answer()))
    }

    /// Like [`Self::reached`] for a new client, which waits longer if a node has answered over a slow link.
    pub(crate) async fn first_reached(&self, deadline: Instant) -> Result<(), Error> {
        let reached = self.reached(deadline).await;
        if reached.is_ok() || Instant::now() < deadline {
            return reached;
        }
        let usual = self.config.connect_timeout;
        self.reached(deadline + self.stretched(usual).saturating_sub(usual)).await
    }
}
