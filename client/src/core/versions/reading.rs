//! What a node has told of the times by which it judges versions.
//!
//! Invariant: a reading goes on by the steady clock, so setting the wall clock does not change it.

use bytes::Bytes;
use quorate_protocol::message::{ReadClock, ReadTimes};
use quorate_transport::{connection::Connection, env::Clock};
use tokio::time::Instant;

/// One answer. All times are in ns.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    pub(super) median: u64,
    /// The floor of versions, or 0 if the node has none.
    pub(super) floor: u64,
    /// The time by which the client adopts versions. A majority stands behind it, whereas a node that is cut off tells its own
    /// clock as the median.
    pub(super) vouched: u64,
    /// When the node was asked, by the steady clock. The reading thus errs on the late side.
    pub(super) asked: u64,
}

impl Reading {
    pub(super) async fn ask(
        node: &Connection,
        clock: &dyn Clock,
        deadline: Instant,
    ) -> Option<Self> {
        let minor = node.welcome().minor;
        let asked = clock.steady_ns();
        if minor >= ReadTimes::MINOR {
            let (said, _) = node.request(&ReadTimes {}, Bytes::new(), deadline).await.ok()?;
            let median = said.clock.median_ns;
            let floor = said.floor_ns;
            return Some(Self { median, floor, vouched: floor.max(said.trusted_ns), asked });
        }
        let median = if minor >= ReadClock::MINOR {
            node.request(&ReadClock {}, Bytes::new(), deadline).await.ok()?.0.median_ns
        } else {
            // Nodes of the first release tell no time, so this machine's clock must do.
            clock.wall_ns()
        };
        Some(Self { median, floor: 0, vouched: median, asked })
    }

    /// The time by which the node judges versions, `age` after it was asked.
    pub(super) fn time(self, age: u64) -> u64 {
        self.median.saturating_add(age).max(self.floor.saturating_add(age / 2))
    }
}
