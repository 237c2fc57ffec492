//! Reads the cluster's *trusted time*, the time by which data expires. It follows the nodes'
//! clocks, but lags for a day after they have jumped ahead. The client uses it to decide whether a
//! point is past its retention and may be dropped.
//!
//! Invariants: a reading is advanced with the monotonic clock, so a jump of this machine's wall
//! clock does not affect it. A client that writes no expired points never asks.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::message::ReadTimes;
use quorate_transport::connection::Connection;
use tokio::time::{Instant, timeout_at};

use super::{ClientCore, HedgeOptions};

/// The timeout for reading the trusted time.
const READ_TIME_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reading is used before the client asks again, in ns.
const READING_LIFETIME_NS: u64 = 10_000_000_000;

#[derive(Default)]
pub(super) struct TrustedTime {
    /// Held by the call that asks the cluster, so that only one call asks at a time.
    request_lock: tokio::sync::Mutex<()>,
    /// The last trusted time that a node reported, and the monotonic time of the request, both in
    /// ns.
    reading: Mutex<Option<(u64, u64)>>,
}

impl ClientCore {
    /// The time by which the cluster expires data, in ns since the Unix epoch. Returns `None` if no
    /// node has ever reported it.
    pub(crate) async fn trusted_time(&self, deadline: Instant) -> Option<u64> {
        let deadline = deadline.min(Instant::now() + READ_TIME_TIMEOUT);
        // Without an answer, the last reading stays in use. The future is boxed so that the future
        // of every write stays small.
        let _ = timeout_at(deadline, Box::pin(self.renew_trusted_time(deadline))).await;
        let (time, asked) = (*self.trusted_time.reading.locked())?;
        Some(time.saturating_add(self.env.clock.steady_ns().saturating_sub(asked)))
    }

    /// Discards the cached time by which the cluster expires data, so that its next use asks a node
    /// again. This is needed after an operator has confirmed a jump of the clocks.
    pub(crate) fn forget_trusted_time(&self) {
        *self.trusted_time.reading.locked() = None;
    }

    async fn renew_trusted_time(&self, deadline: Instant) {
        let _turn = self.trusted_time.request_lock.lock().await;
        let now = self.env.clock.steady_ns();
        let last = *self.trusted_time.reading.locked();
        if last.is_some_and(|(_, asked)| now.saturating_sub(asked) < READING_LIFETIME_NS) {
            return;
        }
        if self.pool.up().is_empty() {
            return;
        }

        let options = HedgeOptions::until(deadline);
        let attempt = |connection: Arc<Connection>| async move {
            let asked = self.env.clock.steady_ns();
            let answer = connection.request(&ReadTimes {}, Bytes::new(), deadline).await;
            let time = answer.ok().map(|(times, _)| times.trusted_ns);
            time.filter(|time| *time > 0).map(|time| (time, asked)).ok_or(())
        };
        if let Some(reading) = self.first_answer(options, attempt, |()| true).await {
            *self.trusted_time.reading.locked() = Some(reading);
        }
    }
}
