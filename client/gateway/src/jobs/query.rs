//! The task of one continuous query.
//!
//! It has four kinds of work, in this order: the runs that are due, the windows that have got late points, the runs that
//! have failed, and what can wait. That is a backfill, and the windows that may have got late points while no gateway looked.
//!
//! Invariants: a query has one run under way at a time. Its recorded progress never passes a run that has not succeeded, so
//! the next gateway makes up for that. A run begins only when the older queries that feed it have passed its time.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_influxql::{Error, Schedule, admin::ContinuousQuery, ast::Matcher};
use quorate_protocol::definition::{self, Backfill, Progress};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};

use super::{brief, compute::Computer, lock, now, ranges::Ranges};

/// A run begins this long after it is due, in ns, so that most of the last points of its window have reached a quorum.
const DELAY: i64 = 100_000_000;
/// A run that begins later than this, in ns, leaves out the windows whose source has begun to expire.
const OVERDUE: i64 = 3_600_000_000_000;
/// How long a late point waits: until a quorum has it, and so that one run takes in many.
const SETTLE: Duration = Duration::from_secs(3);
/// The pause after a failure that may pass, and the time until runs that have failed for good are tried again.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// The names of a database and a policy.
pub(super) type Place = (String, String);

/// What the task shares with the runner and with the followers of its sources.
pub(super) struct Query {
    pub(super) id: u64,
    pub(super) schedule: Schedule,
    pub(super) sources: Vec<(Place, Matcher)>,
    /// The measurement is `None` for `:MEASUREMENT`.
    pub(super) target: (Place, Option<String>),
    /// The start of the first window that is this query's to compute.
    pub(super) from: i64,
    /// When the first run is due that has not ended. The channel closes with the task.
    pub(super) done: watch::Receiver<i64>,
    /// The labels of its metrics.
    labels: [(&'static str, String); 2],
    progress: Arc<Mutex<Progress>>,
    backlog: Mutex<Backlog>,
    wake: Notify,
}

#[derive(Default)]
struct Backlog {
    /// The windows that have got late points, and when they are to be computed.
    late: Option<(Ranges, Instant)>,
    /// The windows that may have got some.
    stale: Ranges,
    backfill: Option<Backfill>,
}

impl Query {
    pub(super) fn new(
        definition: &definition::ContinuousQuery,
        progress: Arc<Mutex<Progress>>,
    ) -> Result<(Arc<Self>, watch::Sender<i64>), Error> {
        let parsed = ContinuousQuery::parse(&definition.text)?;
        let place = |database: &Option<String>, policy: &Option<String>| {
            (database.clone().unwrap_or_default(), policy.clone().unwrap_or_default())
        };
        let target = parsed
            .select
            .into
            .as_ref()
            .ok_or_else(|| Error::statement("a continuous query needs INTO"))?;
        let (sender, done) = watch::channel(lock(&progress).due);
        let query = Self {
            id: definition.id,
            schedule: Schedule::of(&parsed)?,
            sources: parsed
                .sources()
                .into_iter()
                .map(|it| (place(&it.database, &it.policy), it.name.clone()))
                .collect(),
            target: (place(&target.database, &target.policy), target.measurement.clone()),
            from: definition.from,
            done,
            labels: [("database", parsed.database.clone()), ("name", parsed.name.clone())],
            progress,
            backlog: Mutex::default(),
            wake: Notify::new(),
        };
        Ok((Arc::new(query), sender))
    }

    /// Whether another query may read what this one writes.
    pub(super) fn feeds(&self, other: &Self) -> bool {
        let (place, measurement) = &self.target;
        let overlaps = |own: &Matcher, read: &Matcher| match (own, read) {
            (Matcher::Name(name), other) | (other, Matcher::Name(name)) => other.matches(name),
            _ => true,
        };
        other.sources.iter().filter(|(at, _)| at == place).any(|(_, read)| match measurement {
            Some(name) => read.matches(name),
            None => self.sources.iter().any(|(_, own)| overlaps(own, read)),
        })
    }

    pub(super) fn mark_late(&self, windows: Range<i64>) {
        lock(&self.backlog)
            .late
            .get_or_insert_with(|| (Ranges::default(), Instant::now() + SETTLE))
            .0
            .add(windows);
        self.wake.notify_one();
    }

    pub(super) fn mark_stale(&self, windows: Range<i64>) {
        lock(&self.backlog).stale.add(windows.start.max(self.from)..windows.end);
        self.wake.notify_one();
    }

    pub(super) fn ask_for_backfill(&self, backfill: Option<Backfill>) {
        if std::mem::replace(&mut lock(&self.backlog).backfill, backfill) != backfill {
            self.wake.notify_one();
        }
    }

    /// Sets the metrics for this time, or to 0.
    pub(super) fn publish(&self, now: Option<i64>) {
        let progress = lock(&self.progress);
        let lag = now.map_or(0, |now| now.saturating_sub(progress.due).max(0));
        let is_failing = now.is_some() && progress.error.is_some();
        metrics::gauge!("quorate_gateway_continuous_query_lag_seconds", &self.labels)
            .set(lag as f64 / 1e9);
        metrics::gauge!("quorate_gateway_continuous_query_failing", &self.labels)
            .set(f64::from(u8::from(is_failing)));
    }

    /// The next windows of the backfill, with its id.
    fn backfill_step(&self) -> Option<(u64, Range<i64>)> {
        let Backfill { id, from, to } = lock(&self.backlog).backfill?;
        let done = lock(&self.progress)
            .backfilled
            .filter(|(known, _)| *known == id)
            .map_or(from, |(_, done)| done);
        (done < to).then(|| (id, self.step_from(done, to)))
    }

    /// The whole windows of one step that begins at `from`, and does not pass the window before `to`.
    fn step_from(&self, from: i64, to: i64) -> Range<i64> {
        let start = self.schedule.window(from).start;
        start
            ..self
                .schedule
                .window(start.saturating_add(self.schedule.step()).min(to).saturating_sub(1))
                .end
    }
}

impl Drop for Query {
    fn drop(&mut self) {
        self.publish(None);
    }
}

/// Runs a query until the task is dropped. `upstream` are the older queries that feed it.
pub(super) async fn run(
    query: Arc<Query>,
    computer: Arc<Computer>,
    upstream: Vec<watch::Receiver<i64>>,
    done: watch::Sender<i64>,
) {
    let mut task = Task {
        query,
        computer,
        upstream,
        done,
        failed: Ranges::default(),
        retry: (Instant::now(), i64::MIN),
    };
    loop {
        let (ran, repeated) = (task.run_due().await, task.count_late().await);
        if !(task.retry_failed().await || ran || repeated) {
            task.rest().await;
        }
    }
}

struct Task {
    query: Arc<Query>,
    computer: Arc<Computer>,
    upstream: Vec<watch::Receiver<i64>>,
    done: watch::Sender<i64>,
    /// The windows of runs that have failed for a reason that does not pass by itself. Later runs go on meanwhile.
    failed: Ranges,
    /// When some of those are tried again, and from which time on.
    retry: (Instant, i64),
}

impl Task {
    fn due(&self) -> i64 {
        *self.done.borrow()
    }

    /// Executes the next run if it is due, and returns whether it was.
    async fn run_due(&mut self) -> bool {
        let (query, until) =
            (Arc::clone(&self.query), now(&self.computer.client).saturating_sub(DELAY));
        if self.due() > until {
            return false;
        }
        let mut run = query.schedule.run(self.due(), until);
        for older in &mut self.upstream {
            // The channel of a query that was dropped is closed.
            let _ = older.wait_for(|due| *due > run.due).await;
        }
        let mut kept = query.from.max(run.times.start)..run.times.end;
        if until.saturating_sub(run.due) > OVERDUE {
            kept.start = kept.start.max(self.computer.unexpired(&query));
            // After a long outage, the runs that could write nothing are passed over at once.
            let passed = query.schedule.last_due(kept.start.min(until - OVERDUE));
            if query.schedule.times(passed).end <= kept.start {
                run.due = run.due.max(passed);
            }
        }
        let outcome = self.computer.run(&query, &run, kept.clone(), None).await;
        if self.settle(&outcome).await {
            if outcome.is_err() {
                self.failed.add(kept);
                self.retry.0 = self.retry.0.max(Instant::now() + RETRY.0);
            }
            self.done.send_replace(query.schedule.next_due(run.due));
            self.record(&outcome);
        }
        true
    }

    /// Computes the windows that have got late points, if their time has come, and returns whether it had.
    async fn count_late(&mut self) -> bool {
        let query = Arc::clone(&self.query);
        let Some((windows, _)) = lock(&query.backlog).late.take_if(|(_, at)| *at <= Instant::now())
        else {
            return false;
        };
        for windows in windows.as_slice() {
            let windows = windows.start.max(query.from)..windows.end;
            let outcome = self.computer.repeat(&query, windows.clone(), self.due()).await;
            if self.settle(&outcome).await {
                self.record(&outcome)
            } else {
                query.mark_late(windows)
            }
        }
        true
    }

    /// Tries some failed windows again, if their time has come, and returns whether it had.
    async fn retry_failed(&mut self) -> bool {
        let (query, (at, from)) = (Arc::clone(&self.query), self.retry);
        let behind = self
            .failed
            .as_slice()
            .iter()
            .find(|it| it.end > from)
            .map(|it| it.start.max(from)..it.end);
        let next = behind.or_else(|| self.failed.as_slice().first().cloned());
        let Some(next) = next.filter(|_| at <= Instant::now()) else { return false };
        let windows = query.step_from(next.start, next.end);
        let unexpired = windows.start.max(self.computer.unexpired(&query))..windows.end;
        let outcome = self.computer.make_up(&query, unexpired, self.due(), None).await;
        // A window that always fails must not keep the others from being tried.
        self.retry =
            (Instant::now() + if outcome.is_ok() { Duration::ZERO } else { RETRY.1 }, windows.end);
        if outcome.is_ok() {
            self.failed.remove(&windows);
        }
        self.record(&outcome);
        true
    }

    /// Waits for work, and meanwhile does one step of what can wait.
    async fn rest(&mut self) {
        let query = Arc::clone(&self.query);
        let left = self.due().saturating_add(DELAY).saturating_sub(now(&self.computer.client));
        // The clock may be set, so it is read again now and then.
        let due = Instant::now() + Duration::from_nanos(left.max(0).unsigned_abs()).min(RETRY.1);
        let (late, stale) = {
            let backlog = lock(&query.backlog);
            (backlog.late.as_ref().map(|(_, at)| *at), backlog.stale.as_slice().last().cloned())
        };
        let wake = [late, (!self.failed.is_empty()).then_some(self.retry.0)]
            .into_iter()
            .flatten()
            .fold(due, Instant::min);
        // The newest windows come first, because they are the most likely to have changed.
        let stale = stale.map(|it| {
            query
                .step_from(it.end.saturating_sub(query.schedule.step()).max(it.start), it.end)
                .start..it.end
        });
        let (backfill, computer) = (query.backfill_step(), Arc::clone(&self.computer));
        let _slot = tokio::select! {
            () = sleep_until(wake) => return,
            () = query.wake.notified() => return,
            slot = computer.idle_slot(), if stale.is_some() || backfill.is_some() => slot,
        };
        let outcome = if let Some((id, windows)) = backfill {
            let outcome = computer.repeat(&query, windows.clone(), self.due()).await;
            // Nothing is left to do before the oldest point, or after the runs that have ended.
            let end = windows.end.max(computer.first_point(&query));
            let end = if end >= self.due() { i64::MAX } else { end };
            if outcome.is_ok() {
                lock(&query.progress).backfilled = Some((id, end));
            } else {
                sleep(RETRY.0).await;
            }
            outcome
        } else if let Some(windows) = stale {
            lock(&query.backlog).stale.remove(&windows);
            let outcome = computer.repeat(&query, windows.clone(), self.due()).await;
            if !self.settle(&outcome).await {
                query.mark_stale(windows);
            }
            outcome
        } else {
            return;
        };
        self.record(&outcome);
    }

    /// Returns whether an outcome is final. After a failure that may pass, it records that, and pauses.
    async fn settle(&self, outcome: &Result<(), Error>) -> bool {
        if !outcome.as_ref().is_err_and(Error::retryable) {
            return true;
        }
        self.record(outcome);
        sleep(RETRY.0).await;
        false
    }

    fn record(&self, outcome: &Result<(), Error>) {
        let first_failed =
            self.failed.as_slice().first().map(|it| self.query.schedule.next_due(it.start));
        let mut progress = lock(&self.query.progress);
        progress.due = first_failed.map_or(self.due(), |due| due.min(self.due()));
        match outcome {
            Err(error) => {
                metrics::counter!("quorate_gateway_continuous_runs_failed_total").increment(1);
                if progress.error.replace(brief(error)).is_none() {
                    let [(_, database), (_, name)] = &self.query.labels;
                    tracing::warn!(
                        database,
                        name,
                        error = brief(error),
                        "a continuous query fails"
                    );
                }
            }
            Ok(()) if self.failed.is_empty() => progress.error = None,
            Ok(()) => {}
        }
    }
}
