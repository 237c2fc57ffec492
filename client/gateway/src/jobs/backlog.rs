//! Tracks the time windows that one continuous query still has to compute, and converts them to and
//! from the records that the cluster stores.
//!
//! A *run* is one scheduled execution of the query. A *candidate* is a finished window that may
//! have received a late point. A *turn* is the lease under which one gateway runs all queries.
//!
//! Invariant: a window leaves the records only after it was computed. While it is being computed,
//! it is still a candidate. If the computation fails, the window joins the failed windows, and the
//! query shows as failing until no failed window is left.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex},
};

use quorate_client::admin::ClusterMap;
use quorate_influxql::{
    Error,
    continuous::{Computer, Executor, Outcome, Query, left_alone},
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    definition::{Backfill, ContinuousQuery, LeftAlone, Progress, QueryState, SkipReason, Tally},
    hlc::MAX_CLOCK_SKEW_NS,
    ranges::Ranges,
};
use tokio::sync::{Notify, watch};

use super::{query::NextDueSender, saturating_i64, truncated_error};
use crate::http::advice::explain_job;

/// The most measurements whose failed windows are tracked separately.
const MAX_FAILED_MEASUREMENTS: usize = 16;
/// How long a gateway may need to get the turn, in ns.
const MAX_TAKEOVER_NS: i64 = 60_000_000_000;
/// The start of 2020, in ns. A clock that shows an earlier time has been reset.
const MIN_CREDIBLE_TIME_NS: i64 = 1_577_836_800_000_000_000;

/// The state that the task of a query shares with the runner and with the task that finds late
/// points.
pub(super) struct ContinuousQueryJob {
    pub(super) id: u64,
    pub(super) executor: Arc<Executor>,
    /// The start of the first window that this query must compute, and the time at which its first
    /// run is due.
    pub(super) from: i64,
    pub(super) first_due: i64,
    /// Runs that are due until this time may have been executed before this turn.
    pub(super) resumed_until: i64,
    /// Runs that are due until this time were missed, and must be caught up.
    pub(super) missed_until: i64,
    /// The due time of the first unfinished run. The channel closes when the task ends.
    pub(super) done: watch::Receiver<i64>,
    pub(super) backlog: Mutex<WindowBacklog>,
    /// Wakes the task of the query when the backlog has new work.
    pub(super) wake: Notify,
    /// The corrected start of the first window, if the start in the query's definition came from a
    /// clock that was ahead.
    corrected_from: Option<i64>,
    /// The stored due time, if the clock has been reset. It is preserved, so that the query resumes
    /// there once the clock is correct.
    kept_due: Option<i64>,
    /// The labels of the query's metrics: its database and its name.
    pub(super) labels: [(&'static str, String); 2],
}

/// The work of a query apart from its scheduled runs. All ranges are timestamps in ns.
#[derive(Default)]
pub(super) struct WindowBacklog {
    /// The windows that may have got late points.
    pub(super) candidates: Ranges,
    /// The candidates that are the most likely to have late points.
    pub(super) urgent: Ranges,
    /// The candidates that are being computed.
    pub(super) working: Range<i64>,
    /// The windows of failed runs and the last error, by measurement. The empty name stands for all
    /// measurements.
    pub(super) failed: BTreeMap<String, (Ranges, String)>,
    /// The last error, if it was temporary.
    temporary_error: Option<String>,
    /// The range of past windows that a user has asked to compute.
    pub(super) backfill: Option<Backfill>,
    /// The id of a backfill, the time up to which it is done, and its counts.
    pub(super) backfilled: Option<(u64, i64, Tally)>,
    /// Counts the results that were not written, although they differ from the stored results.
    left_alone: LeftAlone,
}

/// The times that tell a new job which of its runs an earlier gateway may have executed, and which
/// runs were missed, in ns.
pub(super) struct TurnTimes {
    /// The end of the previous turn. Runs that were due until then may have been executed.
    pub(super) previous_end: i64,
    /// The start of this gateway's turn.
    pub(super) began: i64,
    /// The cluster's current time.
    pub(super) now: i64,
}

impl ContinuousQueryJob {
    /// Creates a job that continues from the stored records of its query. Also returns the sender
    /// with which the job's task publishes its progress.
    pub(super) fn new(
        computer: &Arc<Computer>,
        query: Query,
        definition: &ContinuousQuery,
        progress: Option<&Progress>,
        state: Option<&QueryState>,
        times: TurnTimes,
    ) -> (Arc<Self>, NextDueSender) {
        let TurnTimes { previous_end, began, now } = times;
        // The clock of the program that has created the query may have been ahead.
        let created = saturating_i64(definition.at_ns).min(now);
        let is_ahead = definition.due
            > query.schedule.next_due(created.saturating_add(saturating_i64(MAX_CLOCK_SKEW_NS)));
        // If the cluster's clock was ahead too, it was corrected up to a minute before this gateway
        // got the turn.
        let first = if created < now { created } else { now.saturating_sub(MAX_TAKEOVER_NS) };
        let corrected = is_ahead.then(|| query.schedule.times(first).start);
        let stored_from = state.and_then(|state| state.corrected_from);
        let corrected = stored_from.into_iter().chain(corrected).min();

        let first_due = corrected.map_or(definition.due, |from| query.schedule.next_due(from));
        let due = progress.map_or(first_due, |progress| progress.due.max(first_due));
        // While the clock shows an impossibly early time, the records keep the stored due time.
        let kept_due = Some(progress.map_or(definition.due, |progress| progress.due));
        let kept_due =
            kept_due.filter(|due| now < MIN_CREDIBLE_TIME_NS && *due >= MIN_CREDIBLE_TIME_NS);

        // Only the first run of a new query is due off the schedule. A restored or imported query
        // has run before.
        let is_new = query.schedule.last_due(definition.due) < definition.due
            && definition.due.abs_diff(created) <= MAX_CLOCK_SKEW_NS;

        // A gateway with other rules for the time zone may have stored these times. The window that
        // ends just before such a due time would never be computed, nor would the first window.
        let is_first_run = is_new && due == first_due;
        let due =
            if is_first_run { due } else { query.realigned(due, query.schedule.last_due(due)) };
        let from = corrected.map_or(definition.from, |from| from.min(definition.from));
        let from = query.realigned(from, query.schedule.window(from).start);

        let (sender, done) = watch::channel(due);
        let labels = [("database", query.database().to_owned()), ("name", definition.name.clone())];
        let history = state.map(|state| state.history.clone());
        let state = state.cloned().unwrap_or_default();
        let progress = progress.cloned().unwrap_or_default();
        let left_alone = progress.left_alone();
        let error = progress
            .error
            .unwrap_or_else(|| "a run of a continuous query failed and will be retried".to_owned());
        let tally = |id| if state.backfill.0 == id { state.backfill.1 } else { Tally::default() };

        let backlog = WindowBacklog {
            backfill: definition.backfill,
            backfilled: progress.backfilled.map(|(id, done)| (id, done, tally(id))),
            left_alone,
            candidates: state.candidates,
            failed: state
                .failed
                .into_iter()
                .map(|(name, windows)| (name, (windows, error.clone())))
                .collect(),
            ..WindowBacklog::default()
        };

        let job = Self {
            id: definition.id,
            executor: Executor::new(
                Arc::clone(computer),
                (query, definition),
                history,
                (due.min(now).saturating_sub(1), previous_end),
            ),
            from,
            first_due,
            resumed_until: if is_new { previous_end } else { previous_end.max(created) },
            missed_until: began,
            done,
            backlog: Mutex::new(backlog),
            wake: Notify::new(),
            corrected_from: if kept_due.is_some() { stored_from } else { corrected },
            kept_due,
            labels,
        };
        (Arc::new(job), sender)
    }

    /// Marks the finished windows that contain late points. The points have timestamps in `times`,
    /// and arrived no later than `arrival`.
    pub(super) fn mark_late(&self, times: Range<i64>, arrival: i64) {
        let schedule = &self.executor.query.schedule;
        let finished = schedule.finished_at(arrival);
        let times = times.start..times.end.min(finished);
        if times.is_empty() || !self.executor.is_repeatable() {
            return;
        }

        let windows = |times| {
            let all = schedule.affected(times);
            all.start.max(self.from)..all.end.min(finished)
        };
        let mut backlog = self.backlog.locked();
        // The arrival log guarantees points at both ends of a range, but not between them.
        let step = schedule.step();
        backlog.urgent.add(windows(times.start..times.start + 1));
        backlog.urgent.add(windows(times.end.saturating_sub(step).max(times.start)..times.end));
        backlog.candidates.add(windows(times));
        self.wake.notify_one();
    }

    pub(super) fn ask_for_backfill(&self, backfill: Option<Backfill>) {
        if std::mem::replace(&mut self.backlog.locked().backfill, backfill) != backfill {
            self.wake.notify_one();
        }
    }

    /// Records the outcome of computing some windows, for one measurement or for all. Returns
    /// whether the outcome is final. If it is not, the caller computes the windows again.
    pub(super) fn settle(
        &self,
        windows: &Range<i64>,
        only: Option<&str>,
        outcome: &Result<Outcome, Error>,
    ) -> bool {
        let mut backlog = self.backlog.locked();
        let was_failing = backlog.error().is_some();
        let temporary_error = outcome.as_ref().err().filter(|error| error.may_pass());
        backlog.temporary_error =
            temporary_error.map(|error| truncated_error(&explain_job(error, error.advice())));
        let is_final = backlog.temporary_error.is_none();

        // Forget the old failure of these windows. If they have failed again, they are added back
        // below.
        if is_final && let Some((failed, _)) = only.and_then(|name| backlog.failed.get_mut(name)) {
            failed.remove(windows);
        }

        let counts =
            outcome.iter().flat_map(|outcome| left_alone(&outcome.tally)).zip(SkipReason::ALL);
        for (count, reason) in counts.filter(|(count, _)| *count > 0) {
            backlog.left_alone.count += count;
            backlog.left_alone.last_reason = Some(reason);
        }

        let failures = match outcome {
            Ok(outcome) => outcome.failures.clone(),
            Err(error) if is_final => {
                [(only.unwrap_or_default().to_owned(), explain_job(error, error.advice()))].into()
            }
            Err(_) => BTreeMap::new(),
        };
        if !is_final || !failures.is_empty() {
            metrics::counter!("quorate_gateway_continuous_runs_failed_total").increment(1);
        }

        for (name, error) in failures {
            let has_capacity = backlog.failed.len() < MAX_FAILED_MEASUREMENTS
                || backlog.failed.contains_key(&name);
            let known =
                backlog.failed.entry(if has_capacity { name } else { String::new() }).or_default();
            known.0.add(windows.clone());
            known.1 = error;
        }
        backlog.failed.retain(|_, (windows, _)| !windows.is_empty());

        if let Some(error) = backlog.error().filter(|_| !was_failing) {
            let [(_, database), (_, name)] = &self.labels;
            tracing::warn!(database, name, error, "a continuous query fails");
        }
        is_final
    }

    /// Builds the job's records, and updates its metrics.
    pub(super) fn records(&self, map: &ClusterMap, now: i64) -> (Progress, QueryState) {
        // Read the due time before the backlog. A run records its failures before it advances the
        // due time, so the records never pass a failure that they do not contain.
        let due = self.kept_due.unwrap_or_else(|| *self.done.borrow());
        let history = self.executor.history(map);
        let backlog = self.backlog.locked();

        let failed: Vec<_> = backlog
            .failed
            .iter()
            .map(|(name, (windows, _))| (name.clone(), windows.clone()))
            .collect();

        let mut progress = Progress {
            id: self.id,
            due,
            backfilled: backlog.backfilled.map(|(id, done, _)| (id, done)),
            error: backlog.error(),
            ..Progress::default()
        };
        progress.set_left_alone(backlog.left_alone);
        self.update_metrics(now.saturating_sub(progress.due).max(0), progress.error.is_some());

        let mut candidates = backlog.candidates.clone();
        candidates.add(backlog.working.clone());
        let state = QueryState {
            id: self.id,
            corrected_from: self.corrected_from,
            history,
            candidates,
            failed,
            backfill: backlog.backfilled.map(|(id, _, tally)| (id, tally)).unwrap_or_default(),
        };
        (progress, state)
    }

    fn update_metrics(&self, lag_ns: i64, is_failing: bool) {
        metrics::gauge!("quorate_gateway_continuous_query_lag_seconds", &self.labels)
            .set(lag_ns as f64 / 1e9);
        metrics::gauge!("quorate_gateway_continuous_query_failing", &self.labels)
            .set(f64::from(u8::from(is_failing)));
    }
}

impl Drop for ContinuousQueryJob {
    fn drop(&mut self) {
        // Setting a gauge to NaN removes its line from `/metrics`.
        metrics::gauge!("quorate_gateway_continuous_query_lag_seconds", &self.labels).set(f64::NAN);
        metrics::gauge!("quorate_gateway_continuous_query_failing", &self.labels).set(f64::NAN);
    }
}

impl WindowBacklog {
    /// The error to show for the query. A temporary error takes precedence over the errors of
    /// failed windows.
    fn error(&self) -> Option<String> {
        let lasting = self.failed.values().next().map(|(_, error)| match self.failed.len() {
            1 => truncated_error(error),
            _ => truncated_error(&format_args!(
                "the query fails for several measurements, including {error}"
            )),
        });
        self.temporary_error.clone().or(lasting)
    }
}
