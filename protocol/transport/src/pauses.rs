//! Detects that this process was paused: its runtime was idle between two calls of `block_on`, its
//! container was frozen, or its machine was suspended. Peers drop a connection that is silent for
//! that long.
//!
//! Invariants: the first task that checks after a pause detects it, so a timeout that the pause
//! caused is never blamed on a peer. Only the ticking task proves that the runtime runs, because a
//! caller's future may be polled while the runtime is idle.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex, Weak},
    task::Poll,
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::env::Clock;

/// The shortest pause that can be distinguished from ordinary scheduling delays.
const MIN_DETECTABLE_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct ProcessPauseDetector {
    clock: Arc<dyn Clock>,
    /// A gap between ticks that is longer than this counts as a pause.
    pause_threshold: Duration,
    /// When the runtime was last seen running, and how long the machine had been suspended until
    /// then.
    last_seen_running: Mutex<(Instant, u64)>,
    /// When the last pause ended.
    resumed: watch::Sender<Option<Instant>>,
}

impl ProcessPauseDetector {
    pub(crate) fn new(clock: Arc<dyn Clock>, limit: Duration) -> Self {
        let seen = Mutex::new((Instant::now(), clock.suspended_ns()));
        Self {
            clock,
            pause_threshold: limit.max(MIN_DETECTABLE_PAUSE),
            last_seen_running: seen,
            resumed: watch::Sender::new(None),
        }
    }

    /// Records periodically that the runtime runs, until the last strong reference to `pauses` is
    /// dropped.
    pub(crate) async fn tick(pauses: Weak<Self>) {
        while let Some(limit) = pauses
            .upgrade()
            .inspect(|pauses| pauses.check(true))
            .map(|pauses| pauses.pause_threshold)
        {
            sleep(limit / 4).await;
        }
    }

    /// When the last pause ended, if there was one.
    pub(crate) fn resumed(&self) -> Option<Instant> {
        self.check(false);
        *self.resumed.borrow()
    }

    /// Waits for the end of a later pause than `known`. It checks the clocks whenever it is polled,
    /// so in a biased `select!` it comes before anything else that the pause has made ready.
    pub(crate) async fn after(&self, known: Option<Instant>) -> Option<Instant> {
        let mut resumed = self.resumed.subscribe();
        let mut notified = pin!(async { resumed.wait_for(|at| *at != known).await.is_ok() });
        poll_fn(|context| match self.resumed() {
            at if at != known => Poll::Ready(at),
            _ => notified.as_mut().poll(context).map(|_| self.resumed()),
        })
        .await
    }

    fn check(&self, is_tick: bool) {
        let mut seen = self.last_seen_running.locked();
        let now = Instant::now();
        let suspended = self.clock.suspended_ns();
        let gap = (now - seen.0) + Duration::from_nanos(suspended.saturating_sub(seen.1));
        if gap > self.pause_threshold {
            tracing::debug!(
                ?gap,
                "this process was suspended for a while, and reconnects to its peers"
            );
            self.resumed.send_replace(Some(now));
        }
        if is_tick || gap > self.pause_threshold {
            *seen = (now, suspended);
        }
    }
}
