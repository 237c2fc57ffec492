//! The threads of repairs, and the share of the processor that they are guaranteed while copies are missing.
//!
//! A low priority keeps repairs out of the way of acknowledgements, but a flood of writes would starve them. Invariant:
//! while the node heals, a job gets normal priority if earlier jobs have waited for a processor longer than they have run.
//! A node with processor time to spare never reaches that point.

use std::{
    fs,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
};

use crate::{
    executor::{Executor, Stopped, Worker},
    shard::ShardStore,
};

/// How much waiting or running is remembered, in ns, so that the priority follows a change of the load within a second.
const MEMORY_NS: i64 = 500_000_000;

/// How repairs have fared lately.
#[derive(Debug, Default)]
struct Share {
    is_healing: AtomicBool,
    /// By how much they have waited longer than they have run, in ns.
    owed_ns: AtomicI64,
}

impl Share {
    fn is_owed(&self) -> bool {
        self.is_healing.load(Ordering::Relaxed) && self.owed_ns.load(Ordering::Relaxed) > 0
    }

    fn add(&self, ns: i64) {
        let add = |owed: i64| Some(owed.saturating_add(ns).clamp(-MEMORY_NS, MEMORY_NS));
        // The update cannot fail, because `add` always has a result.
        let _ = self.owed_ns.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
    }
}

/// By how much this thread has waited for a processor longer than it has run, in ns, if the system says.
fn time_owed() -> Option<i64> {
    let text = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let mut numbers = text.split_whitespace().map(str::parse::<i64>);
    let (ran, waited) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    waited.checked_sub(ran)
}

/// The threads of repairs.
#[derive(Debug, Default)]
pub(in crate::shard) struct RepairThreads {
    share: Share,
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
    pub(in crate::shard) async fn end_idle(&self) {
        let idle = std::mem::take(&mut *self.idle());
        for (_, thread) in idle {
            thread.end().await;
        }
    }
}

impl ShardStore {
    /// Says whether this node takes part in making up for lost copies.
    pub(crate) fn set_healing(&self, is_healing: bool) {
        self.inner.repair_threads.share.is_healing.store(is_healing, Ordering::Relaxed);
    }

    /// Runs the blocking work of a repair. Once started, it runs to its end even if the caller goes away.
    pub(crate) async fn run_repair<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let (store, threads) = (Arc::clone(&self.inner), &self.inner.repair_threads);
        let nice = if threads.share.is_owed() { 0 } else { store.config.repair_nice };
        let mut thread =
            threads.take(nice).unwrap_or_else(|| store.executor.worker("repair", nice));
        let is_measured =
            store.executor == Executor::Thread && threads.share.is_healing.load(Ordering::Relaxed);
        let measured = move || {
            let before = is_measured.then(time_owed).flatten();
            let done = work();
            if let Some(owed) = before.and_then(|before| time_owed()?.checked_sub(before)) {
                store.repair_threads.share.add(owed);
            }
            done
        };
        let done = thread.run(measured).await?;
        threads.idle().push((nice, thread));
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_healing_is_owed_its_share_and_old_debts_fade() {
        let share = Share::default();
        share.add(100 * MEMORY_NS);
        assert!(!share.is_owed());
        share.is_healing.store(true, Ordering::Relaxed);
        assert!(share.is_owed());
        share.add(-MEMORY_NS);
        assert!(!share.is_owed());
        share.add(i64::MIN);
        share.add(MEMORY_NS + 1);
        assert!(share.is_owed());
    }
}
