//! Checks that the version of a write is credible, which means not too far ahead of the cluster's
//! time. That time is the later of the median of the clocks and the floor.
//!
//! Invariants: a version that was admitted under a known median stays credible, whatever the clocks
//! do later. Before the node refuses a version, it can ask the other members for their floor. While
//! all versions are credible, it asks nothing.
//!
//! The *floor* is a high-water mark that keeps versions increasing after the clocks were set back;
//! see `clock/floor.rs`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_protocol::{hlc::MAX_CLOCK_SKEW_NS, id::Version, message::ReadTimes};
use tokio::time::{Instant, timeout_at};

use super::NodeContext;

/// How long a request whose version is too far ahead waits for the floors of the other members.
const FLOOR_TIMEOUT: Duration = Duration::from_millis(500);

impl NodeContext {
    /// The version that a client with a correct clock would assign now.
    pub(crate) fn version_now(&self) -> Version {
        Version(self.clocks.now().max(self.clocks.floor.now()))
    }

    /// The highest version that a client within the allowed clock skew could assign now.
    pub(crate) fn highest_credible(&self) -> Version {
        self.limit(self.clocks.latest(), self.config.max_clock_skew_ns())
    }

    /// Like [`Self::highest_credible`], for a version that is meant for other nodes, which may
    /// allow more skew than this one.
    pub(crate) fn highest_credible_elsewhere(&self) -> Version {
        self.limit(self.clocks.latest(), self.usual_skew_ns())
    }

    /// The later of `latest` and the floor, plus the allowed skew.
    fn limit(&self, latest: u64, skew_ns: u64) -> Version {
        Version(latest.max(self.clocks.floor.now()).saturating_add(skew_ns))
    }

    /// The allowed clock skew, but at least the default.
    fn usual_skew_ns(&self) -> u64 {
        self.config.max_clock_skew_ns().max(MAX_CLOCK_SKEW_NS)
    }

    /// Returns whether a version is credible. If it is, raises the floor so that it stays credible.
    pub(crate) fn admit_version(&self, version: Version) -> bool {
        let earliest = self.clocks.earliest();
        let latest = self.clocks.latest();
        let is_credible = version <= self.limit(latest, self.config.max_clock_skew_ns());
        if is_credible {
            self.clocks.floor.accept(version, earliest, latest);
        }
        is_credible
    }

    /// How far the floor is ahead of the clocks in ns, if that is more than clocks may differ.
    pub(crate) fn floor_lead(&self) -> Option<u64> {
        let lead = self.clocks.floor.now().saturating_sub(self.clocks.latest());
        (Duration::from_nanos(lead) > self.config.clock_tolerance()).then_some(lead)
    }

    /// Brings the floor up to date with the members and the deletions of the map.
    pub(crate) fn judge_floor(&self) {
        let map = self.meta.map();
        // A map from before this node joined may lack other members too.
        if map.node(self.node).is_none() {
            return;
        }
        let others: Vec<_> =
            map.active_nodes().map(|node| node.id).filter(|id| *id != self.node).collect();
        self.clocks.floor.judge_by(others);
        // Keep the version of the newest deletion reachable for clients. Otherwise the deletion
        // would cover every later write.
        self.clocks.floor.raise(map.deleted_version().0.saturating_sub(self.usual_skew_ns()));
    }

    /// Asks the other members for their floor, until a version is credible or all have answered.
    pub(crate) async fn learn_floor_for(&self, version: Version) {
        if version > self.highest_credible() {
            let deadline = Instant::now() + FLOOR_TIMEOUT;
            // After a timeout, the known floor decides. The box keeps the future of every write
            // small.
            let _ = timeout_at(deadline, Box::pin(self.ask_for_floor(version, deadline))).await;
        }
    }

    /// Runs one round of asking all connected members. It ends early once `version` is credible.
    async fn ask_for_floor(&self, version: Version, deadline: Instant) {
        let called = Instant::now();
        // Requests that have queued behind one round share the next one.
        let mut last_round = self.floor_asked.lock().await;
        if last_round.is_some_and(|begun| begun > called) {
            return;
        }

        let begun = Instant::now();
        let mut asked = FuturesUnordered::new();
        self.judge_floor();
        for connection in self.pool.up() {
            asked.push(async move {
                let answer = connection.request(&ReadTimes {}, Bytes::new(), deadline).await;
                if let Ok((reply, _)) = answer {
                    self.clocks.floor.record_member_floor(connection.node(), &reply);
                }
            });
        }

        while version > self.highest_credible() {
            if asked.next().await.is_none() {
                *last_round = Some(begun);
                return;
            }
        }
    }
}
