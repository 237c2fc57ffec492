//! The worker threads that run the blocking work of repairs.
//!
//! A low priority keeps repairs out of the way of acknowledgements. A job gets normal priority
//! instead while a request waits for a repair, or while [`crate::healing`] has had less than its
//! share of the time. A job that writes to a shard or verifies it always has it, because folds wait
//! for its locks.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_memory::MutexExt;
use tokio::time::Instant;

use crate::{
    ShardStore,
    disk_watch::Call,
    executor::{Executor, Stopped, Worker},
};

/// The threads of repairs.
#[derive(Debug, Default)]
pub(crate) struct RepairThreads {
    /// The threads without a job, each with its priority. They are reused, because each new thread
    /// would touch new memory. A thread cannot raise its priority, so a job with another priority
    /// needs another thread.
    idle_workers: Mutex<Vec<(u8, Worker)>>,
    /// The time until which a request waits for a repair.
    awaited_until: Mutex<Option<Instant>>,
}

impl RepairThreads {
    fn take(&self, nice: u8) -> Option<Worker> {
        let mut idle = self.idle_workers.locked();
        let at = idle.iter().rposition(|(known, _)| *known == nice)?;
        Some(idle.remove(at).1)
    }

    /// Ends the threads that have no job, and waits for them.
    pub(crate) async fn end_idle(&self) {
        let idle = std::mem::take(&mut *self.idle_workers.locked());
        for (_, thread) in idle {
            thread.end().await;
        }
    }
}

impl ShardStore {
    /// Gives normal priority to the repair jobs that begin within `time`, because a request waits
    /// for a repair. This applies to all shards, since that repair may queue behind those of other
    /// shards.
    #[doc(hidden)]
    pub fn hurry_repairs(&self, time: Duration) {
        *self.inner.repair_threads.awaited_until.locked() = Some(Instant::now() + time);
    }

    /// Like [`Self::run_repair`], for work that only reads. The disk watchdog times it as a read.
    pub(super) async fn read_for_repair<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let disk = self.inner.disk.clone();
        disk.simulate(Call::Read).await;
        self.run_repair(move || disk.time(Call::Read, work)).await
    }

    /// Runs the blocking work of a repair. Once started, it runs to its end even if the caller goes
    /// away.
    pub async fn run_repair<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.run_repair_at(self.inner.config.repair_nice, work).await
    }

    /// Like [`Self::run_repair`], for work that keeps folds or merges from its shard.
    pub(crate) async fn run_as_fold<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.run_repair_at(self.inner.config.fold_nice, work).await
    }

    /// Runs a job with the priority `nice`, unless it is urgent.
    async fn run_repair_at<T: Send + 'static>(
        &self,
        nice: u8,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let store = Arc::clone(&self.inner);
        let threads = &self.inner.repair_threads;

        // The repair of a lost copy is guaranteed a share of the time. While it is behind that
        // share, its jobs run at normal priority.
        let has_share = store.healing_share.applies();
        let is_awaited = threads.awaited_until.locked().is_some_and(|until| Instant::now() < until);
        let is_urgent = is_awaited || (has_share && store.healing_share.is_owed());
        let nice = if is_urgent { 0 } else { nice };
        if has_share {
            let priority = if nice == 0 { "normal" } else { "low" };
            metrics::counter!("quorate_shard_healing_jobs_total", "priority" => priority)
                .increment(1);
        }
        let is_measured = has_share && store.executor == Executor::Thread;
        let mut thread =
            threads.take(nice).unwrap_or_else(|| store.executor.worker("repair", nice));
        let measured = move || if is_measured { store.healing_share.measure(work) } else { work() };
        let done = thread.run(measured).await?;
        threads.idle_workers.locked().push((nice, thread));
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Config,
        tests::support::{scratch, tiny},
    };

    /// The nice value of the calling thread.
    fn nice() -> i32 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        stat.rsplit_once(") ").unwrap().1.split(' ').nth(16).unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn repairs_have_normal_priority_only_while_a_request_waits() {
        let dir = scratch();
        let config = Config { repair_nice: 10, ..tiny() };
        let store = ShardStore::open(config, dir.path(), Executor::Thread).unwrap();
        let normal = nice();
        let low = (nice() + 10).min(19);
        assert_eq!(store.run_repair(nice).await.unwrap(), low);
        store.hurry_repairs(Duration::from_secs(3_600));
        assert_eq!(store.run_repair(nice).await.unwrap(), normal);
        store.hurry_repairs(Duration::ZERO);
        assert_eq!(store.run_repair(nice).await.unwrap(), low);
    }

    #[tokio::test]
    async fn a_verification_has_the_priority_of_the_folds_that_may_wait_for_it() {
        let dir = scratch();
        let config = Config { repair_nice: 10, ..tiny() };
        let store = ShardStore::open(config, dir.path(), Executor::Thread).unwrap();
        assert_eq!(store.run_verification(nice).await.unwrap(), nice());
    }
}
