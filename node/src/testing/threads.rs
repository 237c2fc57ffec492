//! The threads that the nodes of a cluster run on, apart from those of the test.
//!
//! Invariants: they end with this value, whatever the nodes are doing; nothing here depends on the runtime of the
//! caller, which may be blocked, or over before the nodes are. Used by [`super::Cluster`].

use std::{io, sync::mpsc, thread, time::Duration};

use tokio::runtime::{Builder, Handle};

/// Threads for the tasks of all nodes. Each node has a few more of its own for its disk.
const WORKERS: usize = 2;
/// How long work that blocks may take to end.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Threads {
    runtime: Handle,
    /// Dropped to end them.
    alive: Option<mpsc::Sender<()>>,
    /// Owns the runtime: a task, which a test is, may not drop one.
    owner: Option<thread::JoinHandle<()>>,
}

impl Threads {
    pub(super) fn start() -> io::Result<Self> {
        let (started, runtime) = mpsc::channel();
        let (alive, end) = mpsc::channel::<()>();
        let owner = thread::Builder::new().name("cluster".to_owned()).spawn(move || {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(WORKERS).thread_name("cluster").enable_all();
            match builder.build() {
                Ok(runtime) => {
                    // Whoever has asked waits for it.
                    let _ = started.send(Ok(runtime.handle().clone()));
                    // An error is the end that is waited for.
                    let _ = end.recv();
                    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        let runtime = runtime.recv().map_err(io::Error::other)??;
        Ok(Self { runtime, alive: Some(alive), owner: Some(owner) })
    }

    /// Runs work to its end there, also if the caller stops waiting.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        Ok(self.runtime.spawn(work).await?)
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.alive = None;
        if let Some(owner) = self.owner.take() {
            // If it has panicked, that was printed, and there is nothing left to end.
            let _ = owner.join();
        }
    }
}
