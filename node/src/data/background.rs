//! Runs the blocking I/O on a running node's small files away from the threads that serve the
//! network.
//!
//! Invariants: no disk call runs on a thread that serves the network. Once a node serves, its tasks
//! touch these files only within [`DataDir::run`]. Work that has begun ends even if its task is
//! cancelled, and a stop waits for it. Health checks get the free space from memory.

use std::sync::{Arc, Mutex};

use quorate_memory::MutexExt;
use tokio_util::task::TaskTracker;

use super::{DataDir, DataError};
use crate::executor::{Executor, Worker};

/// The state for running blocking I/O on the directory's files.
#[derive(Debug, Default)]
pub(super) struct BackgroundIo {
    executor: Executor,
    running: TaskTracker,
    free_bytes: Mutex<Option<u64>>,
}

impl DataDir {
    /// Prepares the directory for the tasks of a node. This call blocks.
    pub(crate) fn share(mut self, executor: Executor) -> Arc<Self> {
        self.background.executor = executor;
        self.note_free_bytes();
        Arc::new(self)
    }

    /// Runs `work` on a thread that may block.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, DataError> + Send + 'static,
    ) -> Result<T, DataError> {
        let data = Arc::clone(self);
        let token = self.background.running.token();
        let done = self.background.executor.run(move || {
            let done = work(&data);
            // Drop the handle before the token, because the handle keeps the directory locked.
            drop((data, token));
            done
        });
        done.await.map_err(|stopped| self.failed(stopped.into()))?
    }

    /// Waits for the work that cancelled tasks have left behind.
    pub(crate) async fn settle(&self) {
        self.background.running.close();
        self.background.running.wait().await;
    }

    /// Asks the system how many bytes may still be written here.
    pub(crate) async fn measure_free_bytes(self: &Arc<Self>) -> Option<u64> {
        self.run(|data| Ok(data.note_free_bytes())).await.ok()?
    }

    /// A dedicated thread for the periodic measurements of free space. The runtime would start a
    /// new thread for each.
    pub(crate) fn space_meter(&self) -> Worker {
        self.background.executor.worker("space", 0)
    }

    /// Like [`Self::measure_free_bytes`], on the thread of [`Self::space_meter`].
    pub(crate) async fn measure_free_bytes_on(&self, meter: &mut Worker) {
        let disk = self.disk();
        let path = self.path.clone();
        if let Ok(free) = meter.run(move || disk.available(&path).ok()).await {
            *self.background.free_bytes.locked() = free;
        }
    }

    /// The result of the last measurement.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        *self.background.free_bytes.locked()
    }

    fn note_free_bytes(&self) -> Option<u64> {
        let free = self.disk.available(&self.path).ok();
        *self.background.free_bytes.locked() = free;
        free
    }
}
