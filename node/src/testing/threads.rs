//! The threads on which the nodes of a cluster run, apart from those of the test.
//!
//! Invariants: the threads end when this value is dropped, whatever the nodes are doing. Nothing
//! here depends on the caller's runtime, which may be blocked, or may end before the nodes.

use std::{io, sync::mpsc, thread, time::Duration};

use tokio::runtime::{Builder, Handle};

/// Threads for the tasks of all nodes. Each node has a few more of its own for its disk.
const WORKERS: usize = 2;
/// How long blocking work may take to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ClusterRuntime {
    runtime: Handle,
    /// Dropping this sender ends the threads.
    alive: Option<mpsc::Sender<()>>,
    /// The thread that owns the runtime, because a task, such as a test, may not drop a runtime.
    owner: Option<thread::JoinHandle<()>>,
}

impl ClusterRuntime {
    pub(super) fn start() -> io::Result<Self> {
        let (started, runtime) = mpsc::channel();
        let (alive, end) = mpsc::channel::<()>();
        let owner = thread::Builder::new().name("cluster".to_owned()).spawn(move || {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(WORKERS).thread_name("cluster").enable_all();
            match builder.build() {
                Ok(runtime) => {
                    // The caller is waiting for this message, so sending cannot fail.
                    let _ = started.send(Ok(runtime.handle().clone()));
                    // The error of a closed channel is the signal to end.
                    let _ = end.recv();
                    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        let runtime = runtime.recv().map_err(io::Error::other)??;
        Ok(Self { runtime, alive: Some(alive), owner: Some(owner) })
    }

    /// Runs work on these threads to its end, even if the caller stops waiting.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        Ok(self.runtime.spawn(work).await?)
    }
}

impl Drop for ClusterRuntime {
    fn drop(&mut self) {
        self.alive = None;
        if let Some(owner) = self.owner.take() {
            // If the thread has panicked, the panic was printed and nothing is left to end.
            let _ = owner.join();
        }
    }
}
