//! Schedules folds, merges, purges and dense passes on one pool of threads for all shards of a
//! node. The scheduler measures ages in *ticks*, which come every [`crate::Config::tick`].
//!
//! Invariants: folds go before merges, and merges before dense passes, but a shard with too many
//! unmerged runs is merged before it is folded again. With two or more threads, one is always free
//! for folds, and dense passes have a further thread, because they take minutes. Shards are merged
//! in round-robin order. A shard has at most one fold, and one merge or dense pass, at a time.
//! After a failed job, a shard waits for the next tick, or longer if it has made an unreadable
//! block. All threads end when the store is closed.
//!
//! The folds of a shard pause for a while when *pruning* (removing overwritten rows from a run) or
//! *healing* (the repair of a lost copy) needs the CPU time, and live writes slow down with them.
//!
//! Each tick finds the shards that need a purge. A purge uses the thread of dense passes, but goes
//! before merges.
//!
//! Writes wait for folds, and folds for merges and purges. So these have normal priority, and get
//! their share of a busy CPU. They let acknowledgements go first by yielding, which unlike a low
//! priority can end when they fall behind. Only a dense pass that has a thread to itself writes at
//! a low priority, and no fold waits for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::id::{Sequence, ShardId};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::{
    fold_timing::FoldDelays,
    prune, purge,
    refusals::CompactionKind,
    watchdog::{self, Watchdog},
};
use crate::{
    StoreState,
    build::work::log_failure,
    disk_watch::Call,
    error::ShardError,
    executor::{Executor, Worker},
    store::{backlog::merges_are_behind, slot::ShardStateSlot},
};

/// A job for one shard.
enum ShardJob {
    Fold(Arc<ShardStateSlot>),
    Merge(Arc<ShardStateSlot>),
    Purge(Arc<ShardStateSlot>),
    Dense(Arc<ShardStateSlot>),
}

/// The jobs that are running, and those that are due.
#[derive(Default)]
struct JobSchedule {
    folding: BTreeSet<ShardId>,
    /// The shards with a running merge, purge or dense pass.
    merging: BTreeSet<ShardId>,
    /// The number of purges and dense passes among them.
    running_rewrites: usize,
    /// The shards with a dense pass among them.
    densifying: BTreeSet<ShardId>,
    /// The shards that get no fold or merge until the next tick, because a job has failed or a fold
    /// has found nothing to do.
    failed: BTreeSet<ShardId>,
    /// The shards whose last merge failed. Their folds do not wait for the next merge.
    unmergeable: BTreeSet<ShardId>,
    /// The last accepted record at each of the last two ticks, the newer first.
    accepted_at_ticks: [Sequence; 2],
    /// How long the shards have collected rows for their next folds.
    fold_delays: FoldDelays,
    /// The shard that was merged last. The round-robin search begins after it.
    last_merged_shard: ShardId,
    /// The idle shards that wait for a dense pass.
    awaiting_dense_pass: BTreeMap<ShardId, Arc<ShardStateSlot>>,
    /// The shards that wait for a purge.
    unpurged: BTreeMap<ShardId, Arc<ShardStateSlot>>,
    /// The shards that wait after a purge, and when the next one may begin.
    purge_cooldowns: BTreeMap<ShardId, Instant>,
    /// The compactions that have produced an unreadable block, and when they may be tried again.
    refused_until: BTreeMap<(ShardId, CompactionKind), Instant>,
    /// The shards whose folds are paused.
    resting_folds: BTreeMap<ShardId, FoldPause>,
    /// The next time at which a shard's load counts as ended, unless it gets more writes.
    next_pause: Option<Instant>,
}

impl JobSchedule {
    /// Whether the shard has no running compaction, and need not wait after one of this kind has
    /// produced an unreadable block.
    fn is_free_for(&self, shard: ShardId, kind: CompactionKind) -> bool {
        !self.merging.contains(&shard) && !self.refused_until.contains_key(&(shard, kind))
    }

    /// Whether a merge will soon reduce the shard's runs. A dense pass gives up after a fold, but
    /// at its low priority that may take long.
    fn expects_merge(&self, slot: &ShardStateSlot) -> bool {
        (self.merging.contains(&slot.id) || slot.backlog.is_unmerged())
            && !self.unmergeable.contains(&slot.id)
            && !self.densifying.contains(&slot.id)
            && slot.health.poisoned().is_none()
    }

    /// The next time at which a job may become due without a notification.
    fn next_wakeup(&self) -> Option<Instant> {
        self.resting_folds.values().map(|pause| pause.until).chain(self.next_pause).min()
    }
}

/// A pause in the folds of a shard, which leaves the shard to pruning or healing.
struct FoldPause {
    until: Instant,
    /// Whether the pause is for healing, and not for pruning.
    is_for_claim: bool,
}

impl FoldPause {
    /// Whether healing or pruning still needs the time.
    fn is_needed(&self, store: &StoreState, shard: ShardId) -> bool {
        let is_overdue =
            |slot: Arc<ShardStateSlot>| slot.backlog.is_overdue.load(Ordering::Relaxed);
        store.healing_share.is_claimed(shard)
            || (!self.is_for_claim && store.slot(shard).is_some_and(is_overdue))
    }
}

/// The state that the threads share.
struct CompactionPool {
    store: Arc<StoreState>,
    /// The maximum number of concurrent merges, and also of dense passes.
    max_merges: usize,
    /// The maximum number of merges and dense passes together.
    max_compactions: usize,
    /// The number of ticks without a fold after which a shard is idle.
    idle_after_ticks: u32,
    schedule: Mutex<JobSchedule>,
}

/// Starts the background tasks.
pub(crate) fn start(store: &Arc<StoreState>) {
    let threads = match store.executor {
        Executor::Inline => 1,
        Executor::Thread => store.config.compaction_threads.max(1),
    };
    // Each compaction keeps a shard open, so leave one place in the pool of open shards for folds.
    // `spare` is the further thread for dense passes.
    let most = store.open.limits.most - 1;
    let merges = (threads - 1).min(most).max(1);
    let spare = usize::from(threads > 1 && merges < most);
    let mut schedule = JobSchedule::default();
    schedule.accepted_at_ticks[0] = store.accepted();
    let schedule = Mutex::new(schedule);
    let idle = u128::from(store.config.dense_idle_ms).div_ceil(store.config.tick().as_millis());
    let idle = u32::try_from(idle).unwrap_or(u32::MAX);
    let compactions = merges + spare;
    let pool = Arc::new(CompactionPool {
        store: Arc::clone(store),
        max_merges: merges,
        max_compactions: compactions,
        idle_after_ticks: idle,
        schedule,
    });
    for _ in 0..threads + spare {
        store.tasks.spawn(work(Arc::clone(&pool)).boxed());
    }
    // An inline job that hangs would block the watchdog too.
    if store.executor == Executor::Thread {
        store.tasks.spawn(watch(Arc::clone(&pool)).boxed());
    }
    store.tasks.spawn(tick(pool).boxed());
}

/// Runs one job at a time, on a thread of its own.
async fn work(pool: Arc<CompactionPool>) {
    let mut worker = pool.store.executor.worker("fold", pool.store.config.fold_nice);
    until_closed(&pool, &mut worker).await;
    worker.end().await;
}

/// Waits for jobs and runs them, until the store is closed.
async fn until_closed(pool: &Arc<CompactionPool>, worker: &mut Worker) {
    let store = &pool.store;
    loop {
        let wakeup = pool.schedule.locked().next_wakeup();
        tokio::select! {
            biased;
            () = store.cancel.cancelled() => return,
            () = store.work_wanted.notified() => {}
            () = sleep_until(wakeup.unwrap_or_else(Instant::now)), if wakeup.is_some() => {}
        }
        while let Some(job) = pool.next() {
            // Wake another worker, because there may be more jobs.
            store.work_wanted.notify_one();
            store.disk.simulate(Call::Bulk).await;
            if store.cancel.is_cancelled() {
                return;
            }
            let inner = Arc::clone(store);
            let job_pool = Arc::clone(pool);
            // The closure updates the plan itself, so the job ends properly even if this task is
            // dropped.
            if worker.run(move || job_pool.run(&inner, job)).await.is_err() {
                return;
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Updates the plan at each tick, and wakes a worker.
async fn tick(pool: Arc<CompactionPool>) {
    let store = &pool.store;
    let mut ticks = interval(store.config.tick());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = store.cancel.cancelled() => return,
            _ = ticks.tick() => {}
        }
        pool.tick();
        store.work_wanted.notify_one();
    }
}

/// Checks regularly whether a running job hangs.
async fn watch(pool: Arc<CompactionPool>) {
    let mut watchdog = Watchdog::default();
    while pool.store.cancel.run_until_cancelled(sleep(watchdog::CHECK_INTERVAL)).await.is_some() {
        let running = {
            let schedule = pool.schedule.locked();
            &schedule.folding | &schedule.merging
        };
        watchdog.check(&pool.store, &running);
    }
}

impl CompactionPool {
    /// Finds the shards that need a purge or a dense pass, and ends the waits that have expired.
    fn tick(&self) {
        let slots = self.store.slots_snapshot();
        let quiet = slots.iter().filter(|slot| slot.is_quiet(self.idle_after_ticks));
        let quiet: Vec<Arc<ShardStateSlot>> = quiet.map(Arc::clone).collect();
        let unpurged = slots.iter().filter(|slot| self.store.needs_purge(slot));
        let mut unpurged: BTreeMap<_, _> =
            unpurged.map(|slot| (slot.id, Arc::clone(slot))).collect();
        let mut schedule = self.schedule.locked();
        let now = Instant::now();
        schedule.purge_cooldowns.retain(|_, until| *until > now);
        schedule.refused_until.retain(|_, until| *until > now);
        unpurged.retain(|id, _| !schedule.purge_cooldowns.contains_key(id));
        schedule.unpurged = unpurged;
        schedule.accepted_at_ticks = [self.store.accepted(), schedule.accepted_at_ticks[0]];
        schedule.fold_delays.tick(&slots, self.store.budget.folded(), &self.store.config);
        schedule.failed.clear();
        // A shard reports only once that it is idle, so the plan remembers it until its dense pass
        // runs.
        schedule.awaiting_dense_pass.extend(quiet.into_iter().map(|slot| (slot.id, slot)));
    }

    /// Takes the most urgent job, if there is one.
    fn next(&self) -> Option<ShardJob> {
        let schedule = &mut *self.schedule.locked();
        let slots = self.store.slots_snapshot();
        let now = Instant::now();
        schedule
            .resting_folds
            .retain(|shard, pause| pause.until > now && pause.is_needed(&self.store, *shard));

        // The shards share the threads, so the merge of any shard may hold up the one that is
        // behind.
        let is_behind = |slot: &Arc<ShardStateSlot>| {
            merges_are_behind(&self.store.config, slot) && schedule.expects_merge(slot)
        };
        self.store.has_merge_backlog.store(slots.iter().any(is_behind), Ordering::Relaxed);

        if let Some(slot) = self.next_fold(&slots, schedule, now) {
            schedule.folding.insert(slot.id);
            return Some(ShardJob::Fold(slot));
        }

        if schedule.merging.len() >= self.max_compactions {
            return None;
        }

        // A purge goes before merges, because a hot shard may always have one to do.
        if schedule.running_rewrites < self.max_merges
            && let Some(id) =
                schedule.unpurged.keys().copied().find(|id| !schedule.merging.contains(id))
        {
            schedule.merging.insert(id);
            schedule.running_rewrites += 1;
            return schedule.unpurged.remove(&id).map(ShardJob::Purge);
        }

        if let Some(slot) = self.next_merge(&slots, schedule) {
            schedule.last_merged_shard = slot.id;
            schedule.merging.insert(slot.id);
            return Some(ShardJob::Merge(slot));
        }

        if schedule.running_rewrites >= self.max_merges {
            return None;
        }

        // A shard that was folded meanwhile has to become idle again.
        schedule.awaiting_dense_pass.retain(|_, slot| slot.stays_quiet(self.idle_after_ticks));
        let id = *schedule
            .awaiting_dense_pass
            .keys()
            .find(|id| schedule.is_free_for(**id, CompactionKind::Dense))?;
        schedule.merging.insert(id);
        schedule.densifying.insert(id);
        schedule.running_rewrites += 1;
        schedule.awaiting_dense_pass.remove(&id).map(ShardJob::Dense)
    }

    /// The next shard in round-robin order that may have runs to merge.
    fn next_merge(
        &self,
        slots: &[Arc<ShardStateSlot>],
        schedule: &JobSchedule,
    ) -> Option<Arc<ShardStateSlot>> {
        if schedule.merging.len() >= self.max_merges + schedule.running_rewrites {
            return None;
        }
        let is_free = |id: ShardId| {
            schedule.is_free_for(id, CompactionKind::Merge) && !schedule.failed.contains(&id)
        };
        let (before, after) =
            slots.split_at(slots.partition_point(|slot| slot.id <= schedule.last_merged_shard));
        let mut in_turn = after.iter().chain(before);
        in_turn
            .find(|slot| {
                is_free(slot.id) && slot.health.poisoned().is_none() && slot.backlog.take_unmerged()
            })
            .map(Arc::clone)
    }

    /// The shard that most needs a fold, if any does.
    fn next_fold(
        &self,
        slots: &[Arc<ShardStateSlot>],
        schedule: &mut JobSchedule,
        now: Instant,
    ) -> Option<Arc<ShardStateSlot>> {
        // When memory is short, fold each shard that holds at least an average share. If a shard
        // that cannot be folded holds most of the memory, folding smaller ones would create many
        // runs and free little.
        let store = &self.store;
        let count = slots.len() as u64;
        let held = || slots.iter().map(|slot| slot.fresh().bytes()).sum::<u64>();
        let share = if store.budget.is_short() { held() / count.max(1) } else { u64::MAX };
        let enough = share.min(store.config.fold_bytes);

        let mut best: Option<(u64, &Arc<ShardStateSlot>)> = None;
        schedule.next_pause = None;

        for slot in slots {
            let taken = schedule.folding.contains(&slot.id) || schedule.failed.contains(&slot.id);
            if taken
                || schedule.resting_folds.contains_key(&slot.id)
                || slot.health.poisoned().is_some()
            {
                continue;
            }
            if slot.health.is_unread() {
                return Some(Arc::clone(slot));
            }

            // Folds wait at `max_runs`. Otherwise merges could fall behind for ever, and reads
            // would get ever slower.
            if slot.backlog.mergeable() >= store.config.max_runs && schedule.expects_merge(slot) {
                continue;
            }

            let fresh = slot.fresh();
            let Some(first) = fresh.first() else { continue };
            let bytes = fresh.bytes();
            let load_ends = fresh.load_ends(&store.config);
            drop(fresh);

            // A shard is folded if it has enough bytes, if its oldest batch has waited long enough,
            // or if its load has ended. Of those shards, the one with the most bytes wins.
            let has_ended = load_ends.is_some_and(|end| end <= now);
            schedule.next_pause =
                load_ends.filter(|_| !has_ended).into_iter().chain(schedule.next_pause).min();
            let is_due =
                first <= schedule.accepted_at_ticks[1] && !schedule.fold_delays.is_delayed(slot.id);
            let worth = bytes >= enough || is_due || has_ended;
            if worth && best.is_none_or(|(most, _)| bytes > most) {
                best = Some((bytes, slot));
            }
        }

        best.map(|(_, slot)| Arc::clone(slot))
    }

    /// Pauses the folds of a shard after a fold that took this long, if pruning or healing needs
    /// the time.
    fn rest_folds(&self, slot: &ShardStateSlot, took: Duration) {
        let for_claim = self.store.healing_share.rest_after_fold(slot.id, took);
        let for_pruning = prune::rest_after_fold(slot, took);
        let length = for_claim.max(for_pruning);
        if !length.is_zero() {
            let pause =
                FoldPause { until: Instant::now() + length, is_for_claim: for_pruning < length };
            let cause = if pause.is_for_claim { "healing" } else { "pruning" };
            metrics::counter!("quorate_shard_fold_rests_total", "cause" => cause).increment(1);
            self.schedule.locked().resting_folds.insert(slot.id, pause);
        }
    }

    /// How much lower the priority of a dense pass is than that of other jobs. Without a thread to
    /// itself, it holds up merges, and so must not be starved either.
    fn dense_nice(&self) -> u8 {
        let config = &self.store.config;
        let has_own_thread = self.max_compactions > self.max_merges;
        if has_own_thread { config.merge_nice.saturating_sub(config.fold_nice) } else { 0 }
    }

    /// Runs a job and records its outcome in the plan.
    fn run(&self, store: &StoreState, job: ShardJob) {
        let began = Instant::now();

        let (slot, done) = match &job {
            ShardJob::Fold(slot) => (slot, store.fold(slot)),
            ShardJob::Merge(slot) => (slot, store.merge(slot)),
            ShardJob::Purge(slot) => (slot, store.purge(slot)),
            ShardJob::Dense(slot) => {
                (slot, store.densify(slot, store.config.dense_ratio_percent, self.dense_nice()))
            }
        };
        let done = done.map_err(|error| store.stop_if_damaged(slot, error));
        let failed = done.is_err();

        let refused = match (&job, &done) {
            (ShardJob::Merge(_), Err(ShardError::UnreadableBlock(_))) => {
                Some(CompactionKind::Merge)
            }
            (ShardJob::Dense(_), Err(ShardError::UnreadableBlock(_))) => {
                Some(CompactionKind::Dense)
            }
            _ => None,
        };
        let more = log_failure(slot.id, done);

        match &job {
            ShardJob::Merge(slot) if more || failed => slot.backlog.set_unmerged(),
            ShardJob::Dense(slot) if failed => slot.backlog.restart_idle_count(),
            ShardJob::Fold(slot) => self.rest_folds(slot, began.elapsed()),
            _ => {}
        }

        let mut schedule = self.schedule.locked();
        schedule.running_rewrites -=
            usize::from(matches!(job, ShardJob::Purge(_) | ShardJob::Dense(_)));
        if more && matches!(job, ShardJob::Fold(_)) {
            schedule.fold_delays.restart(slot.id);
        }

        if let Some(kind) = refused {
            // The same rows would fail again, perhaps only after minutes of work.
            schedule
                .refused_until
                .insert((slot.id, kind), Instant::now() + purge::rest(began.elapsed(), true));
        }

        if matches!(job, ShardJob::Purge(_)) {
            schedule.unpurged.remove(&slot.id);
            schedule
                .purge_cooldowns
                .insert(slot.id, Instant::now() + purge::rest(began.elapsed(), failed));
        }

        match &job {
            ShardJob::Fold(_) => schedule.folding.remove(&slot.id),
            ShardJob::Merge(_) | ShardJob::Purge(_) | ShardJob::Dense(_) => {
                schedule.densifying.remove(&slot.id);
                schedule.merging.remove(&slot.id)
            }
        };
        match &job {
            ShardJob::Merge(_) if failed => schedule.unmergeable.insert(slot.id),
            ShardJob::Merge(_) => schedule.unmergeable.remove(&slot.id),
            _ => false,
        };

        if failed || (matches!(job, ShardJob::Fold(_)) && !more) {
            schedule.failed.insert(slot.id);
        }
    }
}

#[cfg(test)]
mod tests;
