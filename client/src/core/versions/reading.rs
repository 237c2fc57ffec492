//! Asks a node for the cluster's time, and keeps the answer as a *reading*. Nodes refuse versions
//! that are too far ahead of that time, so the client uses the reading to judge versions too.
//!
//! Invariant: a reading is advanced with the monotonic clock, so setting the wall clock does not
//! change it.

use bytes::Bytes;
use quorate_protocol::message::ReadTimes;
use quorate_transport::{connection::Connection, env::Clock};
use tokio::time::Instant;

/// The times that one node has reported, in ns.
#[derive(Clone, Copy)]
pub(super) struct ClusterTimeReading {
    pub(super) median: u64,
    /// The cluster's floor (its high-water mark of versions), or 0 if the node has none.
    pub(super) floor: u64,
    /// A time that a majority of the nodes has confirmed. The client accepts a version from
    /// elsewhere only if it is not too far ahead of this time. `median`, the median of the nodes'
    /// clocks, is not safe for that check, because a node that is cut off reports its own clock as
    /// the median.
    pub(super) majority_time: u64,
    /// The monotonic time at which the request was sent. Advancing the reading from here can only
    /// overestimate the time.
    pub(super) requested_at: u64,
}

impl ClusterTimeReading {
    pub(super) async fn ask(
        node: &Connection,
        clock: &dyn Clock,
        deadline: Instant,
    ) -> Option<Self> {
        let requested_at = clock.steady_ns();
        let (said, _) = node.request(&ReadTimes {}, Bytes::new(), deadline).await.ok()?;
        let floor = said.floor_ns;
        let majority_time = floor.max(said.trusted_ns);
        Some(Self { median: said.clock.median_ns, floor, majority_time, requested_at })
    }

    /// The time against which the node checks versions, `age` ns after it was asked.
    pub(super) fn time(self, age: u64) -> u64 {
        self.median.saturating_add(age).max(self.floor.saturating_add(age / 2))
    }
}
