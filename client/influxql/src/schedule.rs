//! Computes when a continuous query runs, and which time range each run covers.
//!
//! The schedule is that of InfluxDB's `RESAMPLE`. A *run* is one execution of the query. A run is
//! *due* at each multiple of `EVERY`, and covers the windows within `FOR` before that time. A
//! result can depend on the run's range, as with `fill(linear)`, so missed runs are caught up one
//! by one. Several runs are *joined* (coalesced into one) only if that changes no result, for
//! example when the query's windows are independent of each other.
//!
//! Invariants: the runs that this module returns write the same final results as executing every
//! scheduled run in order. The module does no I/O and reads no clock. Times are in ns since the
//! Unix epoch, and lengths are in ns.

mod look_back;
mod reach;

use std::{ops::Range, time::Duration};

use self::look_back::SubqueryChain;
pub(crate) use self::look_back::{LookBackCut, RunJoinRules};
use crate::{
    admin::ContinuousQuery,
    ast::{Expr, Fill, Input, Operator, Order, Page, Select, Statement},
    error::Error,
    plan::{self, MonthWindows},
    syntax::{additions::CallClauses, duration::short, shorten},
    zone::Tz,
};

/// The longest time range of a run that replaces several scheduled runs: one hour. The limit keeps
/// its memory use close to that of a single run.
const MAX_JOINED_RUN_NS: i64 = 3_600_000_000_000;
/// The most windows in a run that replaces several scheduled runs, which also limits its memory
/// use.
const MAX_JOINED_RUN_WINDOWS: i64 = 1_000;
/// How long a late point may wait for the next scheduled run to recompute its window, in ns. If
/// that run is further away, the window is recomputed separately.
const MAX_LATE_POINT_WAIT_NS: i64 = 60_000_000_000;

/// The schedule of one continuous query.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The length of a `GROUP BY time()` window in ns. For calendar months, this is the shortest
    /// possible length.
    window_length: i64,
    /// The offset argument of `GROUP BY time()`, in ns.
    offset: i64,
    /// Set if the windows are calendar months or years.
    months: Option<MonthWindows>,
    /// Whether the query has `RESAMPLE EVERY`.
    has_every: bool,
    /// Whether the query has a `RESAMPLE` clause, with `EVERY`, `FOR` or both.
    has_resample: bool,
    /// The time zone from the query's `tz()` clause.
    zone: Option<Tz>,
    /// The interval between runs in ns. It defaults to the window length.
    resample_every: i64,
    /// The length of time that each run covers, in ns. It defaults to the window length or the
    /// interval between runs, whichever is longer.
    resample_for: i64,
    /// How far before its time range a run may read for transformations such as `derivative()`, in
    /// ns.
    transform_lookback: i64,
    /// How much further back `fill(previous, 30d)` may search for a value to fill the first windows
    /// of a run, in ns.
    fill_lookback: i64,
    /// How far past its time range a run may write `holt_winters()` forecasts, in ns.
    forecast_horizon: i64,
    /// `fill(previous, 30d)` looks back up to 30 days for a previous value. This field says how a
    /// run can shorten that look-back without changing a result. `None` if the query has no such
    /// look-back, or if shortening it is unsafe.
    lookback_cut: Option<LookBackCut>,
    /// The conditions under which several runs of a query with `fill(previous, 30d)` may be joined
    /// into one. `None` if the query has no such look-back, or if joining is unsafe.
    join_rules: Option<RunJoinRules>,
    /// Whether a window's result is the same in any run that covers it. If so, runs may be joined
    /// and split freely.
    has_independent_windows: bool,
    /// Whether a window's result may depend on points in other windows of the same run, as with
    /// `fill(linear)`.
    reads_neighbours: bool,
    /// Whether the query or a subquery uses `now()` as the window offset, as in
    /// `GROUP BY time(1h, now())`.
    is_aligned_to_now: bool,
    /// The query's `SELECT` statement, without its `WHERE` clause.
    select: Select,
    /// The conjuncts of the `WHERE` clause that do not test time. Each run adds its own time range
    /// to them.
    conditions: Vec<Expr>,
}

/// One execution of a continuous query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// The time at which the run is due, which is also its value of `now()`. A run that replaces
    /// several scheduled runs has the due time of the last one, or a later time.
    pub due: i64,
    /// The time range of the windows that the run computes. It may be empty.
    pub times: Range<i64>,
}

/// Describes how to find the start or the end of a run's time range from the run's due time.
struct RangeEdge {
    /// The offset from the due time, in ns. The edge lies on a boundary of the window that contains
    /// `due + shift`.
    shift: i64,
    /// Whether the edge is the end of the window at `due + shift` instead of its start. Calendar
    /// months need this, because they differ in length.
    is_window_end: bool,
}

impl Schedule {
    /// Derives the schedule from the definition of a continuous query.
    ///
    /// # Errors
    /// Fails if the query has no `GROUP BY time()`, or if its `RESAMPLE FOR` is shorter than a
    /// window or than `EVERY`.
    pub fn of(query: &ContinuousQuery) -> Result<Self, Error> {
        let Some((window_length, offset)) = plan::windows_of(&query.select)? else {
            return Err(Error::statement(
                "a continuous query needs an aggregate and GROUP BY time(...), or it never writes",
            ));
        };
        check_additions(&query.select)?;

        let months = query.select.calendar.map(MonthWindows::new).transpose()?;
        let window_length = months.map_or(window_length, MonthWindows::shortest);
        let to_nanos = |duration: Duration| i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
        let every = query.every.map_or(window_length, to_nanos);
        let min_span = window_length.max(every);
        let mut select = query.select.clone();
        let span = query.span.map_or(min_span, to_nanos);
        if span < min_span {
            let [min_span, span] =
                [min_span, span].map(|nanos| short(Duration::from_nanos(nanos.unsigned_abs())));
            return Err(Error::statement(format!(
                "FOR duration must be >= GROUP BY time duration: must be a minimum of {min_span}, got {span}"
            )));
        }

        let transform_lookback = reach::look_back_nanos(&select)?;
        let forecast_horizon = reach::ahead(&select)?;
        let is_aligned_to_now = reach::follows_now(&select);
        let fill_lookback = reach::fill_reach(&select);

        let has_subquery = select.from.iter().any(|input| matches!(input, Input::Subquery(_)));
        let reads_neighbours = has_subquery
            || forecast_horizon > 0
            || matches!(select.fill, Fill::Previous | Fill::Linear);
        let is_simple_select = !is_aligned_to_now
            && !has_subquery
            && (select.rows, select.series) == (Page::default(), Page::default());
        let has_independent_windows = is_simple_select
            && (transform_lookback, forecast_horizon) == (0, 0)
            && matches!(select.fill, Fill::Null | Fill::None);

        let conditions = plan::without_times(&select)?;
        select.condition = (!conditions.is_empty()).then(|| Expr::And(conditions.clone()));
        let (lookback_cut, join_rules) =
            SubqueryChain::of(&select).map_or((None, None), |chain| (chain.cut(), chain.joining()));
        select.condition = None;

        Ok(Self {
            window_length,
            offset,
            months,
            has_every: query.every.is_some(),
            has_resample: query.every.or(query.span).is_some(),
            zone: select.zone,
            resample_every: every,
            resample_for: span,
            transform_lookback,
            fill_lookback,
            forecast_horizon,
            lookback_cut,
            join_rules,
            has_independent_windows,
            reads_neighbours,
            is_aligned_to_now,
            select,
            conditions,
        })
    }

    /// Divides time into intervals of `length` ns, using the query's offset and time zone, and
    /// returns the interval that contains `time`.
    fn fixed_interval_at(&self, length: i64, time: i64) -> Range<i64> {
        let (start, end) = plan::grid(length, self.offset, self.zone, time..time).bounds(time);
        start..end
    }

    /// Returns the `GROUP BY time()` window that contains `time`.
    #[must_use]
    pub fn window(&self, time: i64) -> Range<i64> {
        match self.months {
            Some(months) => months.window(self.zone, time),
            None => self.fixed_interval_at(self.window_length, time),
        }
    }

    /// Returns the length of the longest window in ns, ignoring daylight saving changes.
    fn max_window_length(&self) -> i64 {
        self.months.map_or(self.window_length, MonthWindows::longest)
    }

    /// Returns the interval from the last due time at or before `time` to the next due time.
    fn run_interval_at(&self, time: i64) -> Range<i64> {
        if self.has_every {
            self.fixed_interval_at(self.resample_every, time)
        } else {
            self.window(time)
        }
    }

    /// Returns the due time of the first run after `time`.
    #[must_use]
    pub fn next_due(&self, time: i64) -> i64 {
        self.run_interval_at(time).end
    }

    /// Returns the due time of the last run at or before `time`.
    #[must_use]
    pub fn last_due(&self, time: i64) -> i64 {
        self.run_interval_at(time).start
    }

    /// Returns the rules that locate the start and the end of a run's time range, in that order.
    const fn range_edges(&self) -> [RangeEdge; 2] {
        let runs_within_window = self.resample_every < self.window_length;
        if self.months.is_some() {
            let start = RangeEdge { shift: -self.resample_for - 1, is_window_end: true };
            let end = if runs_within_window {
                RangeEdge { shift: -1, is_window_end: true }
            } else {
                RangeEdge { shift: 0, is_window_end: false }
            };
            return [start, end];
        }
        let start_shift = self.window_length - self.resample_for - 1;
        let end_shift =
            if runs_within_window { self.window_length - self.resample_every } else { 0 };
        [
            RangeEdge { shift: start_shift, is_window_end: false },
            RangeEdge { shift: end_shift, is_window_end: false },
        ]
    }

    /// Returns the time range of the run that is due at `due`.
    ///
    /// The range always includes the window that was still open at the previous run. That window
    /// may have started more than `FOR` ago, for example on a day of 25 hours.
    #[must_use]
    pub fn times(&self, due: i64) -> Range<i64> {
        let [start, end] = self.range_edges().map(|RangeEdge { shift, is_window_end }| {
            let window = self.window(due.saturating_add(shift));
            if is_window_end { window.end } else { window.start }
        });
        start.min(self.open_before(due))..end
    }

    /// Returns the start of the window that was still open at the last run before `due`. All
    /// earlier windows had ended by then.
    #[doc(hidden)]
    #[must_use]
    pub fn open_before(&self, due: i64) -> i64 {
        self.window(self.last_due(due.saturating_sub(1))).start
    }

    /// Returns the start of the oldest window that the next run after `time` will compute.
    #[doc(hidden)]
    #[must_use]
    pub fn pending_after(&self, time: i64) -> i64 {
        self.times(self.next_due(time)).start
    }

    /// Returns the cutoff for points that arrive at `time`: a point with an earlier timestamp is
    /// late. Its window was already computed, and no scheduled run will recompute it within a
    /// minute.
    #[must_use]
    pub fn finished_at(&self, time: i64) -> i64 {
        match self.next_due(time) {
            next if next.saturating_sub(time) <= MAX_LATE_POINT_WAIT_NS => self.times(next).start,
            _ => self.window(self.last_due(time)).start,
        }
    }

    /// Returns the value of `now()` during the execution of `run`.
    pub(crate) fn now_for_run(&self, run: &Run) -> i64 {
        // With `GROUP BY time(1h, now())`, the window boundaries depend on `now()`. The first run
        // is due when the query is created, which can be any time. Round down to a regular due
        // time, so that this run has the same boundaries as later ones.
        if self.is_aligned_to_now { self.last_due(run.due) } else { run.due }
    }

    pub(crate) const fn is_aligned_to_now(&self) -> bool {
        self.is_aligned_to_now
    }

    pub(crate) const fn has_independent_windows(&self) -> bool {
        self.has_independent_windows
    }

    pub(crate) const fn has_forecasts(&self) -> bool {
        self.forecast_horizon > 0
    }

    /// Whether the query or one of its subqueries uses `fill(previous, <duration>)`.
    pub(crate) const fn has_fill_lookback(&self) -> bool {
        self.fill_lookback > 0
    }

    pub(crate) const fn lookback_cut(&self) -> Option<LookBackCut> {
        self.lookback_cut
    }

    pub(crate) const fn join_rules(&self) -> Option<RunJoinRules> {
        self.join_rules
    }

    /// If no run of the query can ever produce a result, returns a message with the reason and the
    /// fix.
    pub(crate) fn no_results_reason(&self) -> Option<String> {
        if reach::forecasts_in_vain(&self.select) {
            return Some(
                "holt_winters gives no rows with ORDER BY time DESC; remove the ORDER BY \
                clause"
                    .into(),
            );
        }
        self.short_range_reason(i64::min).and_then(|_| self.empty_column_reason())
    }

    /// If at least one column can never get a result, returns a message with the reason and the
    /// fix.
    pub(crate) fn empty_column_reason(&self) -> Option<String> {
        self.short_range_reason(i64::max)
    }

    /// Returns a message if a run covers fewer windows than the query's functions need, as can
    /// happen with `moving_average()`. With `i64::min` as `combine_columns`, there is a message
    /// only if this affects all result columns. With `i64::max`, one affected column is enough.
    fn short_range_reason(&self, combine_columns: fn(i64, i64) -> i64) -> Option<String> {
        let length = self.max_window_length();
        let longest_too_short =
            reach::too_short(&self.select, length, self.offset, combine_columns).ok()?;
        let needed = (longest_too_short / length).saturating_add(1).saturating_mul(length);
        (self.max_neighbour_distance().saturating_add(length) <= longest_too_short).then(|| {
            format!(
                "a function needs more windows than one run computes; write RESAMPLE FOR {} or longer before BEGIN",
                short(Duration::from_nanos(needed.unsigned_abs()))
            )
        })
    }

    /// Whether a run may overwrite a window that an earlier run has written.
    pub(crate) const fn overlaps_earlier_runs(&self) -> bool {
        if self.has_forecasts() {
            return true;
        }
        if self.months.is_some() {
            return self.has_resample;
        }
        self.resample_every % self.window_length != 0 || self.resample_for > self.resample_every
    }

    /// Returns the longest time between a point's timestamp and the first run after its window has
    /// ended.
    pub(crate) fn max_wait_for_final_run(&self) -> Duration {
        Duration::from_nanos(self.resample_every.max(self.max_window_length()).unsigned_abs())
    }

    /// Returns the time range of the source points from which `windows` are computed.
    ///
    /// If `with_neighbours` is set, the range also includes points that affect the windows only
    /// through `fill()`, a subquery or a forecast.
    pub(crate) fn source_range(&self, windows: Range<i64>, with_neighbours: bool) -> Range<i64> {
        let neighbour_distance = if with_neighbours && self.reads_neighbours {
            self.max_neighbour_distance()
        } else {
            0
        };
        let fill_and_forecast = if with_neighbours {
            self.fill_lookback.saturating_add(self.forecast_horizon)
        } else {
            0
        };
        let total_lookback = self.transform_lookback.saturating_add(fill_and_forecast);
        let start = windows.start.saturating_sub(neighbour_distance).saturating_sub(total_lookback);
        start..windows.end.saturating_add(neighbour_distance)
    }

    /// Returns how far outside its time range a run may read for transformations such as
    /// `derivative()`, in ns.
    pub(crate) fn transform_margin(&self) -> i64 {
        // `transform_lookback` is exact only if all windows have the same length and are aligned
        // with the run. A time zone or a subquery can break that, so the margin is doubled then.
        let is_exact = self.zone.is_none()
            && self.select.from.iter().all(|input| matches!(input, Input::Measurement(_)));
        self.transform_lookback.saturating_mul(if is_exact { 1 } else { 2 })
    }

    /// Returns how far a run may read before its time range and after it, in ns.
    pub(crate) fn read_margins(&self) -> (i64, i64) {
        let margin = self.transform_margin();
        let after = if self.select.order == Some(Order::Descending) { margin } else { 0 };
        (margin.saturating_add(self.fill_lookback), after)
    }

    /// Returns the time range that `run` may write: its own windows, followed by any forecasts.
    #[doc(hidden)]
    #[must_use]
    pub fn written_by(&self, run: &Run) -> Range<i64> {
        let ahead = if run.times.is_empty() { 0 } else { self.forecast_horizon };
        run.times.start..run.times.end.saturating_add(ahead)
    }

    /// `fill(previous, 30d)` carries the value of a point forward into later, empty windows. For a
    /// point at time `point`, this returns the end of the last window that the value can fill.
    /// Every run that computes one of those windows looks back far enough to see the point.
    pub(crate) fn fill_carries_until(&self, point: i64) -> i64 {
        self.window(point.saturating_add(self.fill_lookback)).end
    }

    /// `fill(previous, 30d)` carries the value of a point forward for at most 30 days. This returns
    /// whether a newer point at time `later` takes over from the point at time `point` before those
    /// 30 days are over. If so, no result changes when the older point drops out of the runs'
    /// look-back.
    pub(crate) fn is_superseded(&self, point: i64, later: i64) -> bool {
        self.window(later).end.saturating_add(self.transform_margin())
            <= point.saturating_add(self.fill_lookback)
    }

    /// For a query with `fill(previous, 30d)`, finds how far a single run can replace several
    /// scheduled runs. The run begins at `windows.start`, and this returns the end of its last
    /// window.
    ///
    /// The run produces at most `max_results` results per series, and replaces only runs that are
    /// due by `until`. Returns `windows.start` if runs cannot be joined.
    pub(crate) fn joined_run_end(&self, windows: Range<i64>, max_results: i64, until: i64) -> i64 {
        let Some(RunJoinRules { warm_up, shortest_window_nanos, .. }) = self.join_rules else {
            return windows.start;
        };
        let max_length =
            shortest_window_nanos.saturating_mul(max_results.min(MAX_JOINED_RUN_WINDOWS));
        let end = self.window(windows.start.saturating_add(max_length).min(windows.end)).start;
        if warm_up == 0 {
            return end;
        }
        // `moving_average()` gives no result for the first windows of a run. So some windows may
        // stay empty in every scheduled run, while one long run would fill them. Stop at the first
        // such window. The extra half window allows for daylight saving changes.
        let warm_up_length =
            warm_up.saturating_mul(self.max_window_length()).saturating_add(self.window_length / 2);
        let mut covered_until = windows.start;
        for Run { times, .. } in self.runs_into(windows.start..end, until) {
            if self.window(times.start.saturating_add(warm_up_length)).start > covered_until {
                break;
            }
            covered_until = times.end;
        }
        covered_until.min(end)
    }

    /// Returns a single run that computes `windows`, in place of several scheduled runs. Windows
    /// that no run due by `until` would reach are left out. Returns `None` if no window remains.
    pub(crate) fn joined_run(&self, windows: Range<i64>, until: i64) -> Option<Run> {
        let times = windows.start..windows.end.min(self.times(self.last_due(until)).end);
        (!times.is_empty()).then_some(Run { due: until, times })
    }

    /// Returns how far a run's time range may extend beyond any one of its windows, in ns. A run
    /// covers `FOR`, rounded up to whole windows.
    pub(crate) fn max_neighbour_distance(&self) -> i64 {
        // With `EVERY`, runs need not fall on the first of a month, so a run may also have to
        // finish the previous month.
        let extra_window = i64::from(self.months.is_some() && self.has_every);
        ((self.resample_for - 1) / self.window_length + extra_window)
            .saturating_mul(self.max_window_length())
    }

    /// A backfill computes past windows in steps. This returns the time range of the first step of
    /// a backfill over `times`, widened to whole windows.
    #[must_use]
    pub fn step_from(&self, times: Range<i64>) -> Range<i64> {
        let start = self.window(times.start).start;
        start..self.window(start.saturating_add(self.step()).min(times.end).saturating_sub(1)).end
    }

    /// Returns how long after the start of a window its first result is written.
    #[must_use]
    pub(crate) fn first_result_after(&self) -> Duration {
        let every = if self.has_every { self.resample_every } else { i64::MAX };
        Duration::from_nanos(every.min(self.max_window_length()).unsigned_abs())
    }

    /// Returns the length of time that one step of a backfill covers, in ns.
    #[must_use]
    pub fn step(&self) -> i64 {
        if self.has_independent_windows {
            self.window_length
                .saturating_mul(MAX_JOINED_RUN_WINDOWS)
                .min(MAX_JOINED_RUN_NS)
                .max(self.window_length)
        } else {
            self.resample_for
        }
    }

    /// Returns a run that replaces the scheduled run at `due`, and as many of the following runs up
    /// to `until` as can be joined with it.
    #[must_use]
    pub fn run(&self, due: i64, until: i64) -> Run {
        // Consecutive runs with the same time range overwrite each other, so only the last one
        // matters. Find the due time at which either edge of the range next moves.
        let [start_moves_at, end_moves_at] =
            self.range_edges().map(|RangeEdge { shift, .. }| {
                self.window(due.saturating_add(shift)).end.saturating_sub(shift)
            });
        let mut last = start_moves_at.min(end_moves_at).saturating_sub(1);
        if self.has_independent_windows {
            last = last.max(due.saturating_add(self.step() - self.window_length));
        }
        let last = self.last_due(last.min(until)).max(due);
        Run { due: last, times: self.times(due).start..self.times(last).end }
    }

    /// Returns the runs that are due by `until` and write into `windows`, oldest first. The caller
    /// must discard any results that these runs produce outside `windows`.
    pub(crate) fn runs_into(&self, windows: Range<i64>, until: i64) -> impl Iterator<Item = Run> {
        let mut due = self.last_due(windows.start.saturating_sub(self.forecast_horizon));
        let mut from = windows.start;
        let end = windows.end.min(self.times(self.last_due(until)).end);
        std::iter::from_fn(move || {
            if self.has_independent_windows {
                let times = from..self
                    .window(from.saturating_add(self.step()))
                    .start
                    .max(self.window(from).end)
                    .min(end);
                from = times.end;
                return (!times.is_empty()).then_some(Run { due: until, times });
            }
            while due <= until && self.times(due).start < windows.end {
                let run = self.run(due, until);
                due = self.next_due(run.due);
                if self.written_by(&run).end > windows.start && !run.times.is_empty() {
                    return Some(run);
                }
            }
            None
        })
    }

    /// Returns the time range of the windows whose results can depend on points in `times`.
    #[must_use]
    pub fn affected(&self, times: Range<i64>) -> Range<i64> {
        let neighbour_distance =
            if self.has_independent_windows { 0 } else { self.max_neighbour_distance() };
        let total_lookback = self
            .transform_lookback
            .saturating_add(self.fill_lookback)
            .saturating_add(self.forecast_horizon);
        let last = times
            .end
            .saturating_sub(1)
            .saturating_add(neighbour_distance)
            .saturating_add(total_lookback);
        self.window(times.start.saturating_sub(neighbour_distance)).start..self.window(last).end
    }

    /// Returns the statement for a run over `times`. That range replaces any time condition in the
    /// query's own `WHERE` clause.
    #[must_use]
    pub fn statement(&self, times: &Range<i64>) -> Statement {
        Statement::Select(Box::new(self.select_for_range(times)))
    }

    /// Returns the statement for a run over `times` that must not read points before `floor`, which
    /// is the start of a window.
    ///
    /// The statement's look-back ends at `floor`, and windows that need earlier points are left
    /// out. Returns `None` if no window remains, or if the run would not read before `floor`
    /// anyway.
    pub(crate) fn statement_with_floor(&self, times: &Range<i64>, floor: i64) -> Option<Statement> {
        if self.lookback_cut == Some(LookBackCut::BeforeRun) {
            let lookback_range = self.transform_margin()..=self.read_margins().0;
            return lookback_range
                .contains(&times.start.saturating_sub(floor))
                .then(|| self.statement(times));
        }
        let first_computable =
            self.window(floor.saturating_add(self.transform_lookback).saturating_sub(1)).end;
        let times = times.start.max(first_computable)..times.end;
        // The look-back is counted from the start of the range, so it includes the earlier windows
        // that a transformation reads.
        let lookback = times.start.saturating_sub(floor);
        if times.is_empty() || lookback > self.fill_lookback {
            return None;
        }
        let fill_lookback = (lookback > 0).then(|| Duration::from_nanos(lookback.unsigned_abs()));
        Some(Statement::Select(Box::new(Select { fill_lookback, ..self.select_for_range(&times) })))
    }

    /// Returns `Some(floor)` if the query engine must itself keep a run from reading points before
    /// the time `floor`. That is necessary if [`Self::statement_with_floor`] cannot express the
    /// limit in this query's statement.
    pub(crate) fn floor_for_engine(&self, floor: i64) -> Option<i64> {
        (self.lookback_cut == Some(LookBackCut::BeforeRun)).then_some(floor)
    }

    /// Returns a statement that reads every point that any run within `times` could read.
    pub(crate) fn widest_statement(&self, times: &Range<i64>) -> Result<Statement, Error> {
        let mut widest = self.select_for_range(times);
        let mut unvisited = vec![&mut widest];
        while let Some(select) = unvisited.pop() {
            select.series = Page::default();
            for input in &mut select.from {
                if let Input::Subquery(inner) = input {
                    // Drop the subquery's time conditions, because they may use `now()`, which
                    // differs from run to run.
                    let parts = plan::without_times(inner)?;
                    inner.condition = (!parts.is_empty()).then_some(Expr::And(parts));
                    unvisited.push(inner);
                }
            }
        }
        Ok(Statement::Select(Box::new(widest)))
    }

    /// Returns the query's `SELECT` with its `WHERE` clause restricted to `times`.
    fn select_for_range(&self, times: &Range<i64>) -> Select {
        let time = || Expr::Name { name: "time".to_owned(), cast: None };
        let bounds = [(Operator::AtLeast, times.start), (Operator::Less, times.end)];
        let bounds = bounds.map(|(op, at)| Expr::binary(op, time(), Expr::Integer(at)));
        let condition = Some(Expr::And(self.conditions.iter().cloned().chain(bounds).collect()));
        Select { condition, is_continuous: true, ..self.select.clone() }
    }
}

/// Refuses Quorate's extensions of InfluxQL whose results depend on other measurements, times or
/// series than their own. Late points and losses are not tracked through those.
fn check_additions(select: &Select) -> Result<(), Error> {
    let reads_elsewhere = |expr: &Expr| {
        CallClauses::of(expr).is_some_and(|own| {
            own.measurement.is_some()
                || own.offset.is_some()
                || own.fill.is_some()
                || !own.ignored.is_empty()
        })
    };
    if let Some(call) = select.find(&reads_elsewhere) {
        return Err(Error::Statement(shorten(format_args!(
            "a continuous query cannot have FROM, OFFSET, IGNORING or fill() in a call, as in \
             {call}. Store each aggregate with a query of its own, and combine them when you \
             read, as in SELECT sum(kwh) * last(eur FROM price IGNORING room \
             fill(previous, 3650d)) FROM meter WHERE time > now() - 1d GROUP BY time(1h), room"
        ))));
    }

    if is_ranked(select) {
        return Err(Error::statement(
            "a continuous query cannot have ORDER BY a value; store all series, and order them when you read, as in \
             ORDER BY mean(used) DESC SLIMIT 5",
        ));
    }
    Ok(())
}

/// Whether a statement or one of its subqueries orders its series by a value.
fn is_ranked(select: &Select) -> bool {
    select.ranking.is_some()
        || select
            .from
            .iter()
            .any(|input| matches!(input, Input::Subquery(inner) if is_ranked(inner)))
}

#[cfg(test)]
mod tests;
