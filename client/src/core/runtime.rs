//! Notices that the Tokio runtime in which a client was created has stopped, while the client lives
//! on in a `static` or in another runtime. The client's connections and its map are then frozen in
//! their last state.
//!
//! Invariant: once the runtime has dropped its tasks, the client counts as closed, its writers take
//! no points, and its errors name the runtime.

use std::sync::{Arc, atomic::Ordering};

use super::ClientCore;
use crate::error::Error;

/// Closes the client if it is dropped while the client is open. Only a stopping runtime does that.
struct RuntimeGuard(Arc<ClientCore>);

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        let Self(core) = self;
        if core.cancel.is_cancelled() {
            return;
        }

        // Copies that were in progress have ended with the runtime, and nothing knows whether they
        // arrived.
        core.note_loss();
        core.has_lost_runtime.store(true, Ordering::Release);
        core.cancel.cancel();
    }
}

impl ClientCore {
    /// Starts a task that does nothing but to notice the end of the current runtime.
    pub(crate) fn watch_runtime(self: &Arc<Self>) {
        // The guard exists before the task runs, because a runtime may stop without ever polling
        // the task.
        let guard = RuntimeGuard(Arc::clone(self));
        self.spawn_cold(async move {
            let RuntimeGuard(core) = &guard;
            core.cancel.cancelled().await;
        });
    }

    /// Whether the client's runtime has stopped while the client was open.
    pub(crate) fn has_lost_runtime(&self) -> bool {
        self.has_lost_runtime.load(Ordering::Acquire)
    }

    /// The error for a call of a client that is closed, by the application or by the end of its
    /// runtime.
    pub(crate) fn closed(&self) -> Error {
        if self.has_lost_runtime() { Error::runtime_stopped() } else { Error::Closed }
    }

    /// Fails if the client is closed.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        if self.cancel.is_cancelled() { Err(self.closed()) } else { Ok(()) }
    }
}
