//! Scales the client's internal timeouts to a link with a long round-trip time.
//!
//! Invariants: only the nearest node counts, so a distant node does not delay the client's work
//! with near ones. The timeouts that callers set for writes are never scaled.

use std::time::Duration;

use quorate_transport::patience::stretch;
use tokio::time::Instant;

use super::ClientCore;
use crate::error::Error;

impl ClientCore {
    /// Scales `wait` to the round-trip time of the nearest node.
    pub(crate) fn scaled_to_round_trip(&self, wait: Duration) -> Duration {
        let nearest = self.pool.up().iter().map(|connection| connection.rtt()).min();
        stretch(wait, nearest.unwrap_or_else(|| self.pool.dialer().quickest_answer()))
    }

    /// Waits until a new client has its first map. Unlike [`Self::reached`], this extends the wait
    /// beyond the deadline if a node has answered with a long round-trip time.
    pub(crate) async fn first_reached(&self, deadline: Instant) -> Result<(), Error> {
        let reached = self.reached(deadline).await;
        if reached.is_ok() || Instant::now() < deadline {
            return reached;
        }
        let usual = self.config.connect_timeout;
        self.reached(deadline + self.scaled_to_round_trip(usual).saturating_sub(usual)).await
    }
}
