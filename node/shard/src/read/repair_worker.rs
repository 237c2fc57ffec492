//! The threads of repairs.
//!
//! A low priority keeps repairs out of the way of acknowledgements. [`crate::healing`] decides when a job gets
//! normal priority instead.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::{
    ShardStore,
    disk_watch::Call,
    executor::{Executor, Stopped, Worker},
};

/// The threads of repairs.
#[derive(Debug, Default)]
pub(crate) struct RepairThreads {
    /// The threads without a job, each with its priority. They are used again, because each new thread would touch new
    /// memory. A thread cannot raise its priority, so another priority takes another thread.
    idle: Mutex<Vec<(u8, Worker)>>,
}

impl RepairThreads {
    fn idle(&self) -> MutexGuard<'_, Vec<(u8, Worker)>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, nice: u8) -> Option<Worker> {
        let mut idle = self.idle();
        let at = idle.iter().rposition(|(known, _)| *known == nice)?;
        Some(idle.remove(at).1)
    }

    /// Ends the threads that have no job, and waits for them.
    pub(crate) async fn end_idle(&self) {
        let idle = std::mem::take(&mut *self.idle());
        for (_, thread) in idle {
            thread.end().await;
        }
    }
}

impl ShardStore {
    /// Like [`Self::run_repair`], for work that only reads, and that the watch of the disk counts as a read.
    pub(super) async fn read_for_repair<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let disk = self.inner.disk.clone();
        disk.simulate(Call::Read).await;
        self.run_repair(move || disk.time(Call::Read, work)).await
    }

    /// Runs the blocking work of a repair. Once started, it runs to its end even if the caller goes away.
    pub async fn run_repair<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let (store, threads) = (Arc::clone(&self.inner), &self.inner.repair_threads);
        let has_share = store.share.applies();
        let nice = if has_share && store.share.is_owed() { 0 } else { store.config.repair_nice };
        if has_share {
            let priority = if nice == 0 { "normal" } else { "low" };
            metrics::counter!("quorate_shard_healing_jobs_total", "priority" => priority)
                .increment(1);
        }
        let is_measured = has_share && store.executor == Executor::Thread;
        let mut thread =
            threads.take(nice).unwrap_or_else(|| store.executor.worker("repair", nice));
        let measured = move || if is_measured { store.share.measure(work) } else { work() };
        let done = thread.run(measured).await?;
        threads.idle().push((nice, thread));
        Ok(done)
    }
}
