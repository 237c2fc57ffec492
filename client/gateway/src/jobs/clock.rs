//! The cluster's time, by which runs are due and results get their versions.
//!
//! Invariant: the time goes on from a node's last answer by a clock that nobody can set. This machine's own clock only places
//! that answer within the time that the request has taken.

use std::{sync::Mutex, time::Duration};

use quorate_protocol::hlc::MAX_CLOCK_SKEW_NS;
use tokio::time::Instant;

use super::{lock, signed};

#[derive(Default)]
pub(super) struct Clock(Mutex<Option<Reading>>);

#[derive(Clone, Copy)]
struct Reading {
    cluster_ns: i64,
    at: Instant,
    /// Whether this machine's clock was further from the cluster's than the nodes allow for writes.
    is_wrong: bool,
}

impl Clock {
    /// Takes the time from an answer that has just come, to a request that began at `asked`. Returns whether the cluster's
    /// clock was set back by much.
    pub(super) fn set(&self, answered_ns: i64, asked: Instant, own_ns: i64) -> bool {
        let expected = self.now();
        let latest = answered_ns.saturating_add(signed(asked.elapsed().as_nanos()));
        let cluster_ns = own_ns.clamp(answered_ns, latest);
        let error = own_ns.abs_diff(cluster_ns);
        let is_wrong = error > MAX_CLOCK_SKEW_NS;
        let before = lock(&self.0).replace(Reading { cluster_ns, at: Instant::now(), is_wrong });
        if is_wrong && !before.is_some_and(|it| it.is_wrong) {
            tracing::warn!(
                by = ?Duration::from_secs(error / 1_000_000_000),
                "this machine's clock differs from the cluster's, so this gateway leaves continuous queries and \
                 subscriptions to others; set the clock, for example with 'chronyc makestep'"
            );
        }
        expected.saturating_sub(cluster_ns) > signed(MAX_CLOCK_SKEW_NS)
    }

    pub(super) fn is_wrong(&self) -> bool {
        lock(&self.0).is_some_and(|it| it.is_wrong)
    }

    /// The time in ns since the Unix epoch, or 0 before the first answer.
    pub(super) fn now(&self) -> i64 {
        lock(&self.0)
            .map_or(0, |it| it.cluster_ns.saturating_add(signed(it.at.elapsed().as_nanos())))
    }
}
