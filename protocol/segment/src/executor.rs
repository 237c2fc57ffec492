//! Decides where blocking work runs. One choice applies to the whole node: the journal, the hint
//! queues, the shard store and the metadata.
//!
//! Invariants: with [`Executor::Inline`] no work ever leaves the caller's thread, so that the
//! virtual clock of a simulation cannot run ahead of a disk. Hung disk calls cannot take all
//! blocking threads.

use std::{
    io,
    sync::mpsc,
    thread::{self, JoinHandle},
    time::Duration,
};

use tokio::sync::{Semaphore, oneshot};

/// How long a worker waits for its next job before it returns its free memory.
const IDLE_RELEASE_DELAY: Duration = Duration::from_secs(3);

/// The jobs that may have one of tokio's 512 blocking threads. A hung disk keeps every thread that
/// it gets, even if the caller has gone. A gateway needs the rest to unpack bodies.
static THREADS: Semaphore = Semaphore::const_new(384);

/// Where blocking work runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Executor {
    /// On other threads, which is the normal choice. The journal and the hint queues each commit on
    /// a dedicated thread. Compaction runs on low-priority threads, and everything else on tokio's
    /// blocking threads.
    #[default]
    Thread,
    /// In the task that asks, one item at a time: for simulations under a paused clock, which other
    /// threads would make irreproducible.
    Inline,
}

/// The runtime is stopping, or the work panicked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the runtime is stopping")]
pub struct Stopped;

impl From<Stopped> for io::Error {
    fn from(stopped: Stopped) -> Self {
        Self::other(stopped)
    }
}

impl Executor {
    /// Runs blocking work and gives its result back. Once started, it runs to its end even if the
    /// caller goes away.
    ///
    /// # Errors
    /// [`Stopped`], if there is no result.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        match self {
            Self::Inline => Ok(work()),
            Self::Thread => {
                // As a job, so that tokio's code for a task is compiled once and not for each
                // caller.
                let (job, result) = job(work);
                start(job).await;
                result.await.map_err(|_| Stopped)
            }
        }
    }

    /// A worker for long jobs that must not delay short ones. It has its own thread, whose priority
    /// is lower by `nice` (see `nice(1)`; 0 to 19), so that other threads run first on a busy
    /// processor. Without such a thread it works as [`Self::run`] does.
    #[must_use]
    pub fn worker(self, name: &str, nice: u8) -> Worker {
        if self == Self::Inline {
            return Worker { executor: self, thread: None };
        }
        let (jobs, work) = mpsc::sync_channel::<BlockingJob>(1);
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            crate::platform::lower_thread_priority(nice);
            // The allocator keeps freed memory for each thread, and only that thread can return it.
            let after_rest = |_| {
                quorate_memory::release();
                work.recv()
            };
            while let Ok(job) = work.recv_timeout(IDLE_RELEASE_DELAY).or_else(after_rest) {
                job();
            }
        });
        if let Err(error) = &thread {
            tracing::warn!(%error, name, "cannot start a thread of low priority");
        }
        Worker { executor: self, thread: thread.ok().map(|thread| (jobs, thread)) }
    }
}

type BlockingJob = Box<dyn FnOnce() + Send>;

/// A type-erased job, and the receiver of its result. No result arrives if the job panics or is
/// dropped.
fn job<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (BlockingJob, oneshot::Receiver<T>) {
    let (done, result) = oneshot::channel();
    // The caller may have stopped waiting.
    (Box::new(move || drop(done.send(work()))), result)
}

async fn start(job: BlockingJob) {
    // While a thread is free, the job starts at the first poll. The semaphore is never closed.
    let thread = match THREADS.try_acquire() {
        Ok(thread) => Ok(thread),
        Err(_) => THREADS.acquire().await,
    };
    tokio::task::spawn_blocking(move || {
        job();
        drop(thread);
    });
}

/// Does one piece of work at a time. Its thread ends with it, or when the work panics.
#[derive(Debug)]
pub struct Worker {
    executor: Executor,
    thread: Option<(mpsc::SyncSender<BlockingJob>, JoinHandle<()>)>,
}

impl Worker {
    /// As [`Executor::run`].
    ///
    /// # Errors
    /// As [`Executor::run`].
    pub async fn run<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let Some((jobs, _)) = &self.thread else {
            return self.executor.run(work).await;
        };
        let (job, result) = job(work);
        jobs.try_send(job).map_err(|_| Stopped)?;
        result.await.map_err(|_| Stopped)
    }

    /// Ends the worker's thread and waits for it. It must not be the last thread of the process,
    /// because that thread frees all memory, which can take many seconds at low priority on a busy
    /// machine.
    pub async fn end(self) {
        if let Some((jobs, thread)) = self.thread {
            drop(jobs);
            // Errors are ignored: they mean that a job panicked or that the runtime is stopping.
            let _ = self.executor.run(move || thread.join()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
        time::Duration,
    };

    use super::*;

    /// Says that the thread is over, some time after it was told to end.
    struct Over(Arc<AtomicBool>);

    impl Drop for Over {
        fn drop(&mut self) {
            thread::sleep(Duration::from_millis(100));
            self.0.store(true, Ordering::Release);
        }
    }

    thread_local! {
        static OVER: std::cell::OnceCell<Over> = const { std::cell::OnceCell::new() };
    }

    #[tokio::test]
    async fn hung_jobs_leave_blocking_threads_for_others() {
        let disk = Arc::new(tokio::sync::RwLock::new(()));
        let _hung = disk.write().await;
        for _ in 0..600 {
            let disk = Arc::clone(&disk);
            tokio::select! {
                biased;
                _ = Executor::Thread.run(move || drop(disk.blocking_read())) => unreachable!(),
                () = std::future::ready(()) => {}
            }
        }
        let other = tokio::task::spawn_blocking(|| ());
        assert!(tokio::time::timeout(Duration::from_secs(60), other).await.is_ok());
    }

    #[tokio::test]
    async fn a_worker_ends_with_its_thread() {
        let mut worker = Executor::Thread.worker("test", 19);
        let over = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&over);
        let first = worker.run(move || OVER.with(|cell| cell.set(Over(told)).is_ok())).await;
        assert_eq!(first, Ok(true));
        assert!(!over.load(Ordering::Acquire));
        worker.end().await;
        assert!(over.load(Ordering::Acquire), "its thread is still there");
    }
}
