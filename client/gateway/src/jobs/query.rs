//! The task that executes one continuous query. A *run* is one scheduled execution, and a
//! *candidate* is a finished window that may have received a late point.
//!
//! It has four kinds of work, in order of priority:
//!
//! - the runs that are due;
//! - the windows that have probably received late points;
//! - the runs that have failed;
//! - background work, which is a backfill and the other windows that may have received late points.
//!
//! Invariants: a query has one run in progress at a time. A run begins only when the older queries
//! that feed it have passed its time. Runs never take more than half of the gateway's slots for
//! queries.

use std::{ops::Range, pin::pin, sync::Arc, time::Duration};

use quorate_client::Client;
use quorate_influxql::{
    Error, Limits, Schedule,
    continuous::{Outcome, Purpose, Stride},
};
use quorate_memory::MutexExt;
use quorate_protocol::definition::{Backfill, Tally};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{backlog::ContinuousQueryJob, clock::ScheduleClock};

/// A run begins this long after it is due, in ns, so that most of the last points of its window
/// have reached a quorum.
const RUN_DELAY_NS: i64 = 100_000_000;
/// Progress that is further ahead than this, in ns, was made under a wrong clock.
const MAX_AHEAD_NS: i64 = 2_000_000_000;
/// A run that begins more than this after its due time, in ns, counts as missed.
const MAX_PUNCTUAL_DELAY_NS: i64 = 600_000_000_000;
/// After the clock was set back, this limits how much of the past is computed again, and for how
/// long runs count as resumed, in ns.
const MAX_RESUME_NS: i64 = 86_400_000_000_000;
/// The pause after a temporary failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// The time until runs that have failed permanently are tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The most runs that may begin at once.
const START_SLOTS: usize = 16;
/// How long a run may keep its start slot. The limit keeps a slow run from delaying other queries.
const MAX_SLOT_TIME: Duration = Duration::from_millis(500);
/// The most runs that are under way at once.
const MAX_RUNNING: u64 = 128;
/// The pause before each step of background work.
const IDLE_PAUSE: Duration = Duration::from_millis(2);

/// Publishes the due time of a query's first unfinished run to other queries.
pub(super) type NextDueSender = watch::Sender<i64>;

/// Limits the runs of all queries.
pub(super) struct QueryRunSlots {
    /// Limits the runs that have just begun. A run holds this slot for `MAX_SLOT_TIME` at most.
    starting_runs: Semaphore,
    /// Limits all runs in progress.
    running: Semaphore,
    /// Background work queues here, and runs one step at a time.
    background_steps: Semaphore,
}

impl QueryRunSlots {
    pub(super) fn new(limits: &Limits) -> Self {
        let running =
            (limits.max_running.saturating_add(limits.max_waiting) / 2).clamp(1, MAX_RUNNING);
        let starting_runs = Semaphore::new(START_SLOTS);
        let background_steps = Semaphore::new(1);
        Self { starting_runs, running: Semaphore::new(running as usize), background_steps }
    }

    async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        metrics::counter!("quorate_gateway_continuous_runs_total").increment(1);
        self.read(work).await
    }

    /// Runs `work` in the slot of a run, without counting it as a run in the metric.
    async fn read<T>(&self, work: impl Future<Output = T>) -> T {
        let _running = self.running.acquire().await;
        let slot = self.starting_runs.acquire().await;
        within(slot, work).await
    }

    /// Waits until a step of background work may begin, which is when no run waits for a slot.
    async fn idle_slot(&self) -> impl Sized {
        let slot = self.background_steps.acquire().await;
        sleep(IDLE_PAUSE).await;
        while self.starting_runs.available_permits() == 0 || self.running.available_permits() == 0 {
            sleep(MAX_SLOT_TIME / 10).await;
        }
        slot
    }
}

/// Runs `work`, and releases `slot` early if the work takes long.
async fn within<T>(slot: impl Sized, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(done) = timeout(MAX_SLOT_TIME, &mut work).await {
        return done;
    }
    drop(slot);
    work.await
}

/// Detects that the clock was set back, and returns the time until which runs may have been
/// executed before that. The evidence is the cluster's high-water mark of versions, which stays
/// ahead even after an earlier gateway has rewound the stored progress.
pub(super) fn may_have_run_until(client: &Client, now: i64) -> Option<i64> {
    let floor = super::saturating_i64(client.version_at(now.unsigned_abs()).0);
    (floor > now.saturating_add(MAX_AHEAD_NS)).then(|| floor.min(now.saturating_add(MAX_RESUME_NS)))
}

/// Runs a query until the task is dropped. `upstream` are the older queries that feed it.
pub(super) async fn run(
    job: Arc<ContinuousQueryJob>,
    client: Client,
    clock: Arc<ScheduleClock>,
    slots: Arc<QueryRunSlots>,
    upstream: Vec<watch::Receiver<i64>>,
    done: NextDueSender,
) {
    let resumed_until = job.resumed_until;
    let retry = (Instant::now(), (String::new(), i64::MIN));
    let mut task = ContinuousQueryTask {
        job: &job,
        client,
        clock,
        slots: &slots,
        upstream,
        done,
        resumed_until,
        missed_until: job.missed_until,
        retry,
        retry_length: i64::MAX,
        stride: (0, Stride::default()),
    };

    loop {
        task.correct_progress();
        let ran = task.run_due().await;
        let repeated = task.compute_late(true).await;
        if !(task.retry_failed().await || ran || repeated) {
            task.wait_for_work().await;
        }
    }
}

/// The state of a query's task between two pieces of work.
struct ContinuousQueryTask<'a> {
    job: &'a ContinuousQueryJob,
    client: Client,
    clock: Arc<ScheduleClock>,
    slots: &'a QueryRunSlots,
    upstream: Vec<watch::Receiver<i64>>,
    done: NextDueSender,
    /// Runs that are due until this time may have been executed before.
    resumed_until: i64,
    /// Runs that are due until this time were missed, and must be caught up.
    missed_until: i64,
    /// The time of the next retry of failed windows, and the measurement and timestamp at which it
    /// continues.
    retry: (Instant, (String, i64)),
    /// The most time that the next retry covers, in ns.
    retry_length: i64,
    /// The id of the latest backfill, and what that backfill has learnt about the source.
    stride: (u64, Stride),
}

impl<'a> ContinuousQueryTask<'a> {
    fn next_due_time(&self) -> i64 {
        *self.done.borrow()
    }

    fn schedule(&self) -> &'a Schedule {
        &self.job.executor.query.schedule
    }

    /// Rewinds progress that lies in the future because a clock was ahead. The runs under that
    /// clock found their windows empty or unfinished, so they must be repeated.
    fn correct_progress(&mut self) {
        let due = self.next_due_time();
        let now = self.clock.now();
        if due <= self.schedule().next_due(now.saturating_add(MAX_AHEAD_NS)).max(self.job.first_due)
        {
            return;
        }

        let since = now.saturating_sub(due.saturating_sub(now).min(MAX_RESUME_NS));
        // Current windows go first if the past ones can follow as candidates for late points.
        let from = if self.job.executor.is_repeatable() { now } else { since };
        self.done.send_replace(self.schedule().last_due(from).max(self.job.first_due));
        self.resumed_until = due.min(now.saturating_add(MAX_RESUME_NS));
        self.job.mark_late(since..now, due);
        let [(_, database), (_, name)] = &self.job.labels;
        tracing::warn!(
            "a clock was ahead, so continuous query {name} on {database} goes back and computes \
             its latest windows again"
        );
    }

    /// Executes the next run if it is due, and returns whether it was.
    async fn run_due(&mut self) -> bool {
        let job = self.job;
        let schedule = self.schedule();
        let due = self.next_due_time();
        let mut until = self.clock.now().saturating_sub(RUN_DELAY_NS);
        if due > until {
            return false;
        }

        // One run may cover several due times, but must not mix resumed, missed and punctual ones,
        // because each kind has its own rules for overwriting results.
        if due <= self.resumed_until {
            until = if job.executor.is_repeatable() { until.min(self.resumed_until) } else { due };
        } else if due <= self.missed_until {
            until = until.min(self.missed_until);
        }

        let mut run = schedule.run(due, until);
        for older in &mut self.upstream {
            // The channel of a query that was dropped is closed.
            let _ = older.wait_for(|due| *due > run.due).await;
        }
        let fed_until =
            self.upstream.iter().map(|due| due.borrow().saturating_sub(1)).fold(until, i64::min);

        let purpose = if due <= self.resumed_until {
            Purpose::Resumed
        } else if due
            <= self.missed_until.max(self.clock.now().saturating_sub(MAX_PUNCTUAL_DELAY_NS))
        {
            Purpose::Missed
        } else {
            Purpose::Punctual(schedule.open_before(due))
        };

        // The time range in which this run may write results.
        let kept = job.from.max(run.times.start)..schedule.written_by(&run).end;
        let outcome = self.slots.run(job.executor.run(purpose, run.clone(), kept.clone())).await;
        // After a temporary failure, the run may be partly written, so its next attempt counts as
        // resumed.
        if !self.settle(&kept, None, &outcome).await {
            self.resumed_until = self.resumed_until.max(run.due);
            self.missed_until = self.clock.now();
            return true;
        }

        // After a long outage or a jump of the clock, skip all runs whose source has no shard group
        // in one step.
        let first =
            job.executor.query.first_window(&self.client.map(), schedule.pending_after(run.due));
        let passed = schedule.last_due(first.min(fed_until));
        if outcome.is_ok() && passed > run.due && schedule.times(passed).end <= first {
            run.due = passed;
        }
        self.done.send_replace(schedule.next_due(run.due));
        true
    }

    /// The next step through the candidate windows that no pending run will compute. The newest
    /// come first, because they are the most likely to have changed.
    fn late_step(&self, only_urgent: bool) -> Option<Range<i64>> {
        let schedule = self.schedule();
        let backlog = self.job.backlog.locked();
        let finished = schedule.open_before(self.next_due_time());
        let all = if only_urgent { &backlog.urgent } else { &backlog.candidates };
        let last = all.within(i64::MIN..finished).next_back()?;

        // A candidate that was stored under other rules of the time zone ends within a window.
        let end = schedule.window(last.end.saturating_sub(1)).end;
        Some(schedule.window(end.saturating_sub(schedule.step()).max(last.start)).start..end)
    }

    /// Computes one step of candidates, and returns whether there was one.
    async fn compute_late(&mut self, only_urgent: bool) -> bool {
        let job = self.job;
        let Some(step) = self.late_step(only_urgent) else { return false };

        {
            let mut backlog = job.backlog.locked();
            backlog.candidates.remove(&step);
            backlog.urgent.remove(&step);
            backlog.working = step.clone();
        }

        let windows = step.start.max(job.from)..step.end;
        let outcome = if job.executor.is_repeatable() {
            self.repeat(Purpose::Again, &windows, None).await
        } else {
            Ok(Outcome::default())
        };

        let is_final = self.settle(&windows, None, &outcome).await;
        let mut backlog = job.backlog.locked();
        if !is_final {
            backlog.candidates.add(step);
        }
        backlog.working = 0..0;
        true
    }

    /// Retries some failed windows if a retry is due, and returns whether one was.
    async fn retry_failed(&mut self) -> bool {
        // Go through the failed windows in round-robin order, by measurement and time. Continue
        // after the last retry, and wrap around at the end.
        let next = {
            let backlog = self.job.backlog.locked();
            let (name, from) = &self.retry.1;
            let all = backlog.failed.iter().flat_map(|(name, (windows, _))| {
                windows.as_slice().iter().map(move |range| (name, range))
            });
            let behind = all.clone().find(|(own, range)| (*own, range.end) > (name, *from));
            let behind = behind.map(|(own, range)| {
                let start = if own == name { range.start.max(*from) } else { range.start };
                (own, start..range.end)
            });
            behind
                .or_else(|| all.clone().next().map(|(own, range)| (own, range.clone())))
                .map(|(own, range)| (own.clone(), range))
        };

        let Some((name, next)) = next.filter(|_| self.retry.0 <= Instant::now()) else {
            return false;
        };

        let end = next.start.saturating_add(self.retry_length).min(next.end);
        let windows = self.schedule().step_from(next.start..end);
        let outcome = self.repeat(Purpose::Retry, &windows, Some(&name)).await;
        let is_final = self.job.settle(&windows, Some(&name), &outcome);

        // A window that always fails must not keep the others from being computed, so a step that
        // fails is halved.
        let length = windows.end.saturating_sub(windows.start);
        let mut pause = Duration::ZERO;
        let mut from = windows.end;
        if outcome.is_ok_and(|outcome| outcome.failures.is_empty()) {
            self.retry_length = length.saturating_mul(2);
        } else if is_final && self.schedule().window(windows.start).end < windows.end {
            self.retry_length = (length / 2).max(1);
            from = windows.start;
        } else {
            pause = RETRY_INTERVAL;
        }

        self.retry = (Instant::now() + pause, (name, from));
        true
    }

    /// Waits for work, and meanwhile does one step of background work.
    async fn wait_for_work(&mut self) {
        let left =
            self.next_due_time().saturating_add(RUN_DELAY_NS).saturating_sub(self.clock.now());
        // The cluster's time may jump, so it is read again now and then.
        let mut wake =
            Instant::now() + Duration::from_nanos(left.max(0).unsigned_abs()).min(RETRY_INTERVAL);
        if !self.job.backlog.locked().failed.is_empty() {
            wake = wake.min(self.retry.0);
        }

        let backfill = self.open_backfill();
        let slots = self.slots;
        let slot = tokio::select! {
            () = sleep_until(wake) => return,
            () = self.job.wake.notified() => return,
            slot = slots.idle_slot(), if backfill.is_some() || self.late_step(false).is_some() => slot,
        };

        // A long backfill must not keep late points waiting.
        let step = async {
            self.compute_late(false).await;
            if let Some((id, times, tally)) = backfill {
                self.backfill(id, times, tally).await;
            }
        };
        within(slot, step).await;
    }

    /// The id of the unfinished backfill, its remaining time range, and its counts so far.
    fn open_backfill(&self) -> Option<(u64, Range<i64>, Tally)> {
        let backlog = self.job.backlog.locked();
        let Backfill { id, from, to } = backlog.backfill?;
        let (_, done, tally) = backlog
            .backfilled
            .filter(|(stored_id, ..)| *stored_id == id)
            .unwrap_or((id, from, Tally::default()));
        (done < to).then_some((id, done..to, tally))
    }

    /// Computes one step of the backfill.
    async fn backfill(&mut self, id: u64, times: Range<i64>, mut tally: Tally) {
        if self.stride.0 != id {
            self.stride = (id, Stride::default());
        }

        let job = self.job;
        let slots = self.slots;
        let due = self.next_due_time();
        let step = slots.read(job.executor.next_step(&mut self.stride.1, (times, due))).await;
        let windows = step.windows.clone();

        // Retry failed windows first. The user may just have removed the cause, and must not see
        // the old error again.
        let failed = self.job.backlog.locked().failed.clone();
        for (name, (all, _)) in &failed {
            for windows in all.within(windows.clone()) {
                let partial_step = step.within(self.schedule(), windows.clone());
                let only = Some(name.as_str()).filter(|name| !name.is_empty());
                let outcome =
                    slots.run(job.executor.compute(Purpose::Retry, partial_step, only)).await;
                self.job.settle(&windows, Some(name), &outcome);
                if let Ok(Outcome { tally: Tally { added, replaced, .. }, .. }) = outcome {
                    tally += Tally { added, replaced, ..Tally::default() };
                }
            }
        }

        let is_empty = step.is_empty();
        let work = job.executor.compute(Purpose::Again, step, None);
        let outcome = if is_empty { slots.read(work).await } else { slots.run(work).await };
        if !self.settle(&windows, None, &outcome).await {
            return;
        }

        tally += outcome.map(|outcome| outcome.tally).unwrap_or_default();
        // Nothing is left to do where the source has no shard group, or after the runs that have
        // ended.
        let end = self.job.executor.query.first_window(&self.client.map(), windows.end);
        let end = if end >= due { i64::MAX } else { end };
        self.job.backlog.locked().backfilled = Some((id, end, tally));
    }

    /// Computes windows again, for the measurement `only`, or for all if it is `None` or empty.
    async fn repeat(
        &self,
        purpose: Purpose,
        windows: &Range<i64>,
        only: Option<&str>,
    ) -> Result<Outcome, Error> {
        let step = (windows.clone(), self.next_due_time());
        let only = only.filter(|name| !name.is_empty());
        self.slots.run(self.job.executor.repeat(purpose, step, only)).await
    }

    /// Like [`ContinuousQueryJob::settle`], and pauses after a failure.
    async fn settle(
        &mut self,
        windows: &Range<i64>,
        only: Option<&str>,
        outcome: &Result<Outcome, Error>,
    ) -> bool {
        let is_final = self.job.settle(windows, only, outcome);
        if !is_final {
            sleep(FAILURE_PAUSE).await;
        } else if !outcome.as_ref().is_ok_and(|outcome| outcome.failures.is_empty()) {
            self.retry.0 = self.retry.0.max(Instant::now() + FAILURE_PAUSE);
        }
        is_final
    }
}
