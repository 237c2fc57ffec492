//! The three ways in which a writer ends: [`Writer::close`], [`Writer::finish`], and
//! [`Client::close`] for all writers of a client.
//!
//! Invariants: closing a client reaches every writer that still has points, even if the application
//! has dropped that writer. The client has only weak references to its writers, but unfinished
//! batches keep a writer alive. Closing a client flushes its writers, and returns true only if
//! nothing was given up.
//!
//! [`Client::close`]: crate::Client::close

use std::sync::{Arc, Mutex, Weak};

use quorate_memory::MutexExt;
use quorate_protocol::boxed;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use super::{SharedWriterState, Writer};
use crate::{
    core::ClientCore,
    error::{GivenUp, PushError},
};

impl Writer {
    /// Stops accepting points, in all clones of this writer, and waits until every point has a
    /// result.
    ///
    /// Use this in a process that must end soon. From now on, points are retried for at most the
    /// write `timeout` (default 10 s), even if more of their `retry_for` is left; [`Self::finish`]
    /// allows the full time. A spooled writer then sends its spooled points, for at most
    /// [`Spool::close_timeout`](crate::spool::Spool::close_timeout).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the writer stays closed and keeps sending its points. Call it
    /// again to finish closing.
    #[boxed]
    pub async fn close(&self) {
        // Only the first call sets the time, so a second call does not extend the deadline.
        let _ = self.shared.closed_at.set(Instant::now());
        self.end().await;
    }

    /// Stops accepting points, and waits until every point has a result. Unlike [`Self::close`], it
    /// lets every point use its whole `retry_for` (by default 2 minutes from its push).
    ///
    /// # Errors
    /// [`GivenUp`] if any point has failed since the writer was created. Points that remain in the
    /// spool have not failed; [`Self::spool`] counts them.
    ///
    /// # Cancel safety
    /// As for [`Self::close`].
    #[boxed]
    pub async fn finish(&self) -> Result<(), GivenUp> {
        self.end().await;
        let stats = self.stats();
        match stats.failed + stats.given_up {
            0 => Ok(()),
            points => {
                let last = self.shared.state.locked().last_failure.clone();
                let last = last.unwrap_or_else(PushError::runtime_stopped);
                Err(GivenUp { points, pushed: stats.pushed, last })
            }
        }
    }

    async fn end(&self) {
        self.refuse_pushes();
        self.flush().await;
        if let Some(store) = &self.shared.store {
            store.send_rest().await;
            store.finish().await;
        }
    }

    fn refuse_pushes(&self) {
        let hooks = std::mem::take(&mut self.shared.state.locked().before_close);
        for hook in hooks {
            hook(self);
        }
        self.shared.state.locked().closed = true;
        self.shared.budget.close();
    }
}

/// Creates the writers of a client, and keeps a list of them.
pub(crate) struct WriterRegistry {
    pub(super) core: Arc<ClientCore>,
    pub(super) alive: Arc<DropGuard>,
    writers: Mutex<Vec<Weak<SharedWriterState>>>,
}

impl WriterRegistry {
    /// Every writer holds a clone of `alive`, so the client's tasks run as long as any writer does.
    pub(crate) fn new(core: Arc<ClientCore>, alive: Arc<DropGuard>) -> Self {
        Self { core, alive, writers: Mutex::default() }
    }

    pub(super) fn add(&self, writer: &Arc<SharedWriterState>) {
        let mut all = self.writers.locked();
        all.retain(|writer| writer.strong_count() > 0);
        all.push(Arc::downgrade(writer));
    }

    /// Makes every writer refuse further points and send its queued points.
    pub(crate) fn close(&self) -> ClosingWriters {
        let alive = self.writers.locked().iter().filter_map(Weak::upgrade).collect::<Vec<_>>();
        let writers: Vec<Writer> = alive.into_iter().map(Writer::new).collect();
        for writer in &writers {
            writer.shared.state.locked().closed_with_client = true;
            writer.refuse_pushes();
            writer.shared.send_all();
        }
        ClosingWriters(writers)
    }
}

/// The writers of a client that is being closed.
pub(crate) struct ClosingWriters(Vec<Writer>);

impl ClosingWriters {
    /// Waits until every point has a result, and the spools have sent as many points as they can.
    pub(crate) async fn flush(&self) {
        for writer in &self.0 {
            writer.flush().await;
        }
        for store in self.0.iter().filter_map(|writer| writer.shared.store.as_ref()) {
            store.send_rest().await;
        }
    }

    /// Unlocks the spools. Call this only when no batch is left that could need its spool.
    #[boxed]
    pub(crate) async fn finish(self) {
        for store in self.0.iter().filter_map(|writer| writer.shared.store.as_ref()) {
            store.finish().await;
        }
    }
}
