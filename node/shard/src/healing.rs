//! Guarantees *healing* a share of the node's time: [`Config::heal_percent`]. Healing is the repair
//! that replaces a lost copy. A task declares with [`scope`] that it heals. All other repairs take
//! only the time that writes leave.
//!
//! A flood of writes starves a repair in two ways. Its reads have a low priority, so they wait for
//! a CPU. And it needs the shard's write lock, which folds then hold all the time, so only one
//! short ingest follows each long fold.
//!
//! Invariants: a healing job gets normal priority if earlier ones have run for less than their
//! share of the time in which they were runnable. While healing has a [`Claim`] on a shard, the
//! shard's folds pause for healing's share of the time.
//! Live writes then slow down to the rate of the folds (`memtable::throttle`). A node with spare
//! CPU time notices none of this.

use std::{
    collections::BTreeMap,
    fs,
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::id::ShardId;

use super::{ShardStore, StoreState};
use crate::config::Config;

/// The largest share, in percent. Without time for folds, the node would take no writes at all.
const MAX_PERCENT: u32 = 90;
/// The most CPU time beyond the share that counts against later jobs, in ns. It is small, so that a
/// flood cannot starve repairs for long.
const MAX_CREDIT_NS: i64 = 250_000_000;
/// The most missed CPU time that later jobs may make up for, in ns. One job may wait for seconds.
const MAX_DEBT_NS: i64 = 2_000_000_000;
/// The longest pause after a fold. Otherwise a fold that has waited for a stalled disk would hold
/// writes up for as long again.
const MAX_FOLD_PAUSE: Duration = Duration::from_secs(4);

tokio::task_local! {
    /// Whether the repairs of the current task count as healing.
    static HEALS: bool;
}

/// Runs `work`, whose repairs count as healing or not. A task that it spawns needs a scope of its
/// own.
pub fn scope<F: Future>(heals: bool, work: F) -> impl Future<Output = F::Output> {
    HEALS.scope(heals, work)
}

/// Whether the calling task heals.
pub fn is_healing() -> bool {
    HEALS.try_with(|heals| *heals).unwrap_or(false)
}

/// Tracks the CPU time that healing has got lately, and the shards that it is writing.
#[derive(Debug)]
pub(super) struct HealingTimeShare {
    percent: u32,
    /// The CPU time by which healing jobs have fallen short of their share, in ns. It is negative
    /// if they have had more.
    owed_ns: AtomicI64,
    /// The number of claims on each shard that has any.
    claims: Mutex<BTreeMap<ShardId, usize>>,
}

/// Until it is dropped, a claim tells the scheduler that healing needs the write lock of a shard
/// repeatedly.
pub struct Claim<'a> {
    store: &'a StoreState,
    shard: ShardId,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.store.healing_share.claims.locked().retain(|shard, count| {
            *count -= usize::from(*shard == self.shard);
            *count > 0
        });
        // The shard's folds may go on at once.
        self.store.work_wanted.notify_one();
    }
}

/// How long a thread has run, and how long it has waited for a CPU, in ns.
#[derive(Clone, Copy, Debug)]
struct ThreadTimes {
    ran: i64,
    waited: i64,
}

impl ThreadTimes {
    /// The times of this thread, if the system tells them.
    fn now() -> Option<Self> {
        let text = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        let mut numbers = text.split_whitespace().map(str::parse);
        Some(Self { ran: numbers.next()?.ok()?, waited: numbers.next()?.ok()? })
    }
}

impl HealingTimeShare {
    pub(super) fn new(config: &Config) -> Self {
        let percent = config.heal_percent.min(MAX_PERCENT);
        Self { percent, owed_ns: AtomicI64::new(0), claims: Mutex::default() }
    }

    /// Whether the calling task has a right to the share.
    pub(super) fn applies(&self) -> bool {
        self.percent > 0 && is_healing()
    }

    /// Whether the next job that heals gets normal priority.
    pub(super) fn is_owed(&self) -> bool {
        self.owed_ns.load(Relaxed) > 0
    }

    /// Runs a job in this thread, and records how much CPU time it has got.
    pub(super) fn measure<T>(&self, job: impl FnOnce() -> T) -> T {
        let before = ThreadTimes::now();
        let done = job();
        if let Some(before) = before
            && let Some(after) = ThreadTimes::now()
        {
            let ran = after.ran - before.ran;
            let waited = after.waited - before.waited;
            self.record(ThreadTimes { ran, waited });
        }
        done
    }

    /// Adds the difference between a job's share of its runnable time and the time that it has run.
    fn record(&self, ThreadTimes { ran, waited }: ThreadTimes) {
        let missed = (ran + waited) / 100 * i64::from(self.percent) - ran;
        let add = |owed: i64| Some((owed + missed).clamp(-MAX_CREDIT_NS, MAX_DEBT_NS));
        // The update cannot fail, because `add` always has a result.
        let _ = self.owed_ns.try_update(Relaxed, Relaxed, add);
    }

    pub(super) fn is_claimed(&self, shard: ShardId) -> bool {
        self.claims.locked().contains_key(&shard)
    }

    /// How long the folds of a shard pause after a fold that took this long.
    pub(super) fn rest_after_fold(&self, shard: ShardId, took: Duration) -> Duration {
        if !self.is_claimed(shard) {
            return Duration::ZERO;
        }

        // The pause takes `percent` of the time of the fold and the pause together.
        (took.saturating_mul(self.percent) / (100 - self.percent)).min(MAX_FOLD_PAUSE)
    }
}

impl ShardStore {
    /// Claims a shard, if the calling task heals.
    pub fn claim(&self, shard: ShardId) -> Option<Claim<'_>> {
        let store = &*self.inner;
        store.healing_share.applies().then(|| {
            *store.healing_share.claims.locked().entry(shard).or_default() += 1;
            Claim { store, shard }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::*;

    const MS: i64 = 1_000_000;

    #[test]
    fn jobs_get_their_share_of_a_processor_that_low_priority_would_deny_them() {
        for heal_percent in [25, 50, 75] {
            let share = HealingTimeShare::new(&Config { heal_percent, ..tiny() });
            let mut all = 0;
            // An idle time before the flood must not count against the repair.
            share.record(ThreadTimes { ran: 60_000 * MS, waited: 0 });
            for _ in 0..1_000 {
                let ran = 100 * MS;
                let waited = if share.is_owed() { 0 } else { 1_000 * MS };
                share.record(ThreadTimes { ran, waited });
                all += ran + waited;
            }
            let got = 100 * (1_000 * 100 * MS) / all;
            assert!(got.abs_diff(heal_percent.into()) <= 1, "{got} % instead of {heal_percent} %");
        }
    }

    #[test]
    fn a_long_wait_earns_normal_priority_only_for_seconds() {
        let share = HealingTimeShare::new(&tiny());
        share.record(ThreadTimes { ran: 0, waited: 3_600_000 * MS });
        share.record(ThreadTimes { ran: 3_000 * MS, waited: 0 });
        assert!(share.is_owed());
        share.record(ThreadTimes { ran: 2_000 * MS, waited: 0 });
        assert!(!share.is_owed());
    }

    #[test]
    fn folds_rest_by_the_share_and_only_while_healing_claims_their_shard() {
        let cases = [
            (true, 20, 400, 100),
            (true, 50, 60_000, 4_000),
            (true, 1_000, 100, 900),
            (true, 0, 400, 0),
            (false, 50, 400, 0),
        ];
        for (heals, heal_percent, took, rest) in cases {
            let dir = scratch();
            let store = open(Config { heal_percent, ..tiny() }, dir.path());
            let took = Duration::from_millis(took);
            let rest_of =
                |shard| store.inner.healing_share.rest_after_fold(shard, took).as_millis();
            let (first, second) =
                now(scope(heals, async { (store.claim(SHARD), store.claim(SHARD)) }));
            drop(first);
            assert_eq!([rest_of(SHARD), rest_of(ShardId(99))], [rest, 0], "{heal_percent} %");
            drop(second);
            assert_eq!(rest_of(SHARD), 0);
        }
    }
}
