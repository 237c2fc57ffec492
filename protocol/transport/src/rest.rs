//! Makes an idle client dial unreachable peers rarely, because dials are costly on a metered link.
//! The additional delay between two dials is called a *rest*.
//!
//! Invariants: no worker rests before the first call of [`IdleDialBackoff::wake`], and every such
//! call ends all rests. A peer whose rest has ended counts as connecting, so a request waits for
//! its dial as it does in a new client.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

/// A worker rests once its peer has been down, and the client has made no call, for this long.
pub(crate) const IDLE_THRESHOLD: Duration = Duration::from_secs(300);
/// The length of a rest, which is added to the usual delay between two dials.
pub(crate) const EXTRA_DIAL_DELAY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct IdleDialBackoff {
    /// When the last call began. Only a call that ends an idle time notifies.
    last_call: watch::Sender<Option<Instant>>,
    has_rested: AtomicBool,
}

fn is_idle(last_call: Option<Instant>) -> bool {
    last_call.is_some_and(|at| at.elapsed() >= IDLE_THRESHOLD)
}

impl IdleDialBackoff {
    /// Records a call.
    pub(crate) fn wake(&self) {
        self.last_call.send_if_modified(|last| is_idle(last.replace(Instant::now())));
    }

    pub(crate) fn is_idle(&self) -> bool {
        is_idle(*self.last_call.borrow())
    }

    /// Whether any worker has ever rested.
    pub(crate) fn has_rested(&self) -> bool {
        self.has_rested.load(Ordering::Relaxed)
    }

    /// Rests until the next call.
    pub(crate) async fn until_call(&self) {
        self.has_rested.store(true, Ordering::Relaxed);
        // The sender is in `self`, so it cannot be gone.
        let _ = self.last_call.subscribe().wait_for(|last| !is_idle(*last)).await;
    }
}
