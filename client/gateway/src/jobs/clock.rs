//! Tracks two times for continuous queries. The *cluster's time* decides when runs are due. The
//! *trusted time* decides when their source data expires, and lags behind after the nodes' clocks
//! have jumped ahead.
//!
//! Invariant: the time advances from a node's last answer by the monotonic clock. This machine's
//! wall clock only refines that answer, within the duration of the request.

use std::{sync::Mutex, time::Duration};

use quorate_client::Client;
use quorate_influxql::continuous::Times;
use quorate_memory::MutexExt;
use quorate_protocol::hlc::MAX_CLOCK_SKEW_NS;
use tokio::time::{Instant, timeout};

use super::{POLL_INTERVAL, saturating_i64};

#[derive(Default)]
pub(super) struct ScheduleClock {
    /// The latest reading of the cluster's time.
    median: Mutex<Option<ScheduleClockReading>>,
    /// The trusted time, and when it was read.
    trusted: Mutex<Option<(i64, Instant)>>,
}

#[derive(Clone, Copy)]
struct ScheduleClockReading {
    cluster_ns: i64,
    at: Instant,
    /// Whether this machine's clock was further from the cluster's than the nodes allow for writes.
    is_wrong: bool,
}

impl ScheduleClock {
    /// Sets the clock from the time `answered_ns` that a node has just reported, for a request that
    /// began at `asked`. `own_ns` is this machine's wall clock. Returns whether the cluster's clock
    /// has jumped.
    pub(super) fn set(&self, answered_ns: i64, asked: Instant, own_ns: i64) -> bool {
        let expected = self.now();
        // The node read its clock at some moment during the request, so the cluster's time lies
        // between the answer and the answer plus the round trip.
        let latest = answered_ns.saturating_add(saturating_i64(asked.elapsed().as_nanos()));
        let cluster_ns = own_ns.clamp(answered_ns, latest);
        let error = own_ns.abs_diff(cluster_ns);
        let is_wrong = error > MAX_CLOCK_SKEW_NS;

        // Warn only when this machine's clock becomes wrong, and not at every reading.
        let before = self.median.locked().replace(ScheduleClockReading {
            cluster_ns,
            at: Instant::now(),
            is_wrong,
        });
        if is_wrong && !before.is_some_and(|reading| reading.is_wrong) {
            tracing::warn!(
                by = ?Duration::from_secs(error / 1_000_000_000),
                "this machine's clock differs from the cluster's, so this gateway runs no \
                 continuous queries or subscriptions. Set the clock, for example with 'chronyc \
                 makestep'"
            );
        }
        before.is_some() && expected.abs_diff(cluster_ns) > MAX_CLOCK_SKEW_NS
    }

    /// Refreshes the trusted time and the client's *floor*, which is the high-water mark that keeps
    /// versions rising after the clocks were set back.
    pub(super) async fn read_other_times(&self, client: &Client) {
        let _ = timeout(POLL_INTERVAL, client.read_version_floor()).await;
        let trusted = client.admin().trusted_time(POLL_INTERVAL).await;
        *self.trusted.locked() = trusted.map(|time| (saturating_i64(time), Instant::now()));
    }

    /// The cluster's time and the trusted time. The trusted time is 0 until a node has reported it,
    /// so that no data counts as expired.
    pub(super) fn times(&self) -> Times {
        let now = self.now();
        let read = *self.trusted.locked();
        let trusted = read
            .map_or(0, |(time, at)| time.saturating_add(saturating_i64(at.elapsed().as_nanos())));
        Times { now, trusted: trusted.min(now) }
    }

    /// Whether this machine's clock was too far from the cluster's at the last reading.
    pub(super) fn is_wrong(&self) -> bool {
        self.median.locked().is_some_and(|reading| reading.is_wrong)
    }

    /// The time in ns since the Unix epoch, or 0 before the first answer.
    pub(super) fn now(&self) -> i64 {
        self.median.locked().map_or(0, |reading| {
            reading.cluster_ns.saturating_add(saturating_i64(reading.at.elapsed().as_nanos()))
        })
    }
}
