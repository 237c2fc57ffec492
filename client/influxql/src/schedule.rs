//! Computes when a continuous query runs, and over which times.
//!
//! The schedule is that of InfluxDB's `RESAMPLE`. A run is *due* at each multiple of `EVERY`, and
//! covers the windows within `FOR` before it. A result can depend on that range, as with
//! `fill(linear)`, so missed runs are caught up one by one. They are coalesced into one run only if
//! the query's windows are independent of each other.
//!
//! Invariant: the runs that this module returns leave the same results as all scheduled runs would,
//! in their order. The module is pure. Times are in ns since the Unix epoch.

mod look_back;
mod reach;

use std::{ops::Range, time::Duration};

use chrono_tz::Tz;

use self::look_back::Chain;
pub(crate) use self::look_back::{Cut, Joining};
use crate::{
    admin::ContinuousQuery,
    ast::{Expr, Fill, Input, Operator, Order, Page, Select, Statement},
    error::Error,
    plan::{self, Months},
    syntax::duration::short,
};

/// Joined runs cover at most this time and this many windows, so that they take little more memory than one run does.
const MAX_JOINED_RUN: (i64, i64) = (3_600_000_000_000, 1_000);
/// A late point may wait this long for a scheduled run that covers its window.
const MAX_LATE_POINT_WAIT: i64 = 60_000_000_000;

/// The schedule of one continuous query.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The length of a window. Of months, it is the shortest length.
    window: i64,
    offset: i64,
    /// Set if the windows are calendar months or years.
    months: Option<Months>,
    /// Whether `RESAMPLE` gives an `EVERY`, and whether it gives anything.
    has_every: bool,
    is_resampled: bool,
    zone: Option<Tz>,
    every: i64,
    span: i64,
    /// How long before its range a run may read, as a derivative does.
    reach: i64,
    /// How long before that `fill(previous, 30d)` may read, for the gaps at the beginning of a run.
    fill_reach: i64,
    /// How long after its range a run may write forecasts.
    ahead: i64,
    /// How that look-back may be cut, and when runs that have it may be joined.
    cut: Option<Cut>,
    joining: Option<Joining>,
    /// Whether each window has the same result in any run, so that runs may be joined and divided.
    is_separable: bool,
    /// Whether a result may rest on the points of other windows of its run.
    reads_neighbours: bool,
    /// Whether the windows have `now()` as their offset.
    follows_now: bool,
    /// The statement, and the parts of its condition that are not about time.
    select: Select,
    conditions: Vec<Expr>,
}

/// One execution of a continuous query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// When it is due, which is its value of `now()`. It stands for some runs before it too.
    pub due: i64,
    /// The times of its windows. There may be none.
    pub times: Range<i64>,
}

impl Schedule {
    /// # Errors
    /// The query has no windows, or its `FOR` is too short.
    pub fn of(query: &ContinuousQuery) -> Result<Self, Error> {
        let Some((window, offset)) = plan::windows_of(&query.select)? else {
            return Err(Error::statement(
                "a continuous query needs an aggregate and GROUP BY time(...), or it never writes",
            ));
        };
        let months = query.select.calendar.map(Months::new).transpose()?;
        let window = months.map_or(window, Months::shortest);
        let ns = |duration: Duration| i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
        let every = query.every.map_or(window, ns);
        let least = window.max(every);
        let mut select = query.select.clone();
        let span = query.span.map_or(least, ns);
        if span < least {
            let [least, span] =
                [least, span].map(|nanos| short(Duration::from_nanos(nanos.unsigned_abs())));
            return Err(Error::statement(format!(
                "FOR duration must be >= GROUP BY time duration: must be a minimum of {least}, got {span}"
            )));
        }
        let reach = reach::behind(&select)?;
        let ahead = reach::ahead(&select)?;
        let follows_now = reach::follows_now(&select);
        let fill_reach = reach::fill_reach(&select);
        let has_subquery = select.from.iter().any(|input| matches!(input, Input::Subquery(_)));
        let reads_neighbours =
            has_subquery || ahead > 0 || matches!(select.fill, Fill::Previous | Fill::Linear);
        let is_plain = !follows_now
            && !has_subquery
            && (select.rows, select.series) == (Page::default(), Page::default());
        let is_separable =
            is_plain && (reach, ahead) == (0, 0) && matches!(select.fill, Fill::Null | Fill::None);
        let conditions = plan::without_times(&select)?;
        select.condition = (!conditions.is_empty()).then(|| Expr::And(conditions.clone()));
        let (cut, joining) =
            Chain::of(&select).map_or((None, None), |chain| (chain.cut(), chain.joining()));
        select.condition = None;
        Ok(Self {
            window,
            offset,
            months,
            has_every: query.every.is_some(),
            is_resampled: query.every.or(query.span).is_some(),
            zone: select.zone,
            every,
            span,
            reach,
            fill_reach,
            ahead,
            cut,
            joining,
            is_separable,
            reads_neighbours,
            follows_now,
            select,
            conditions,
        })
    }

    fn bounds(&self, length: i64, time: i64) -> Range<i64> {
        let (start, end) = plan::grid(length, self.offset, self.zone, time..time).bounds(time);
        start..end
    }

    /// The window that holds a time.
    #[must_use]
    pub fn window(&self, time: i64) -> Range<i64> {
        match self.months {
            Some(months) => months.window(self.zone, time),
            None => self.bounds(self.window, time),
        }
    }

    /// The length of the longest window, apart from changes of the clock.
    fn longest(&self) -> i64 {
        self.months.map_or(self.window, Months::longest)
    }

    /// The times from the last run at or before a time to the next run.
    fn between_runs(&self, time: i64) -> Range<i64> {
        if self.has_every { self.bounds(self.every, time) } else { self.window(time) }
    }

    /// When the first run after this time is due.
    #[must_use]
    pub fn next_due(&self, time: i64) -> i64 {
        self.between_runs(time).end
    }

    /// When the last run at or before this time is due.
    #[must_use]
    pub fn last_due(&self, time: i64) -> i64 {
        self.between_runs(time).start
    }

    /// What is added to the time of a run to find the window at which its times begin, and the one at which they end. They do so
    /// at the start of that window, or at its end if the flag is set, because no fixed length leads from a month to the next.
    const fn shifts(&self) -> [(i64, bool); 2] {
        let is_early = self.every < self.window;
        if self.months.is_some() {
            return [(-self.span - 1, true), if is_early { (-1, true) } else { (0, false) }];
        }
        [
            (self.window - self.span - 1, false),
            (if is_early { self.window - self.every } else { 0 }, false),
        ]
    }

    /// The times of the run that is due at this time. They reach back at least to the window that was open at the run before,
    /// which may lie more than `FOR` ago, as on a day of 25 hours.
    #[must_use]
    pub fn times(&self, due: i64) -> Range<i64> {
        let [start, end] = self.shifts().map(|(shift, is_at_end)| {
            let window = self.window(due.saturating_add(shift));
            if is_at_end { window.end } else { window.start }
        });
        start.min(self.open_before(due))..end
    }

    /// The start of the window that was open at the run before this one. All earlier windows are finished.
    #[doc(hidden)]
    #[must_use]
    pub fn open_before(&self, due: i64) -> i64 {
        self.window(self.last_due(due.saturating_sub(1))).start
    }

    /// The start of the first window that a run after this time still covers.
    #[doc(hidden)]
    #[must_use]
    pub fn pending_after(&self, time: i64) -> i64 {
        self.times(self.next_due(time)).start
    }

    /// The end of the windows that miss a point which arrives at this time, and that no run covers within a minute.
    #[must_use]
    pub fn finished_at(&self, time: i64) -> i64 {
        match self.next_due(time) {
            next if next.saturating_sub(time) <= MAX_LATE_POINT_WAIT => self.times(next).start,
            _ => self.window(self.last_due(time)).start,
        }
    }

    /// The value of `now()` in a run.
    pub(crate) fn now_of(&self, run: &Run) -> i64 {
        // The first run is due at the creation of its query, which must not move its windows.
        if self.follows_now { self.last_due(run.due) } else { run.due }
    }

    pub(crate) const fn follows_now(&self) -> bool {
        self.follows_now
    }

    pub(crate) const fn is_separable(&self) -> bool {
        self.is_separable
    }

    pub(crate) const fn forecasts(&self) -> bool {
        self.ahead > 0
    }

    /// Whether it has `fill(previous, 30d)`, also in a subquery.
    pub(crate) const fn looks_back(&self) -> bool {
        self.fill_reach > 0
    }

    pub(crate) const fn cut(&self) -> Option<Cut> {
        self.cut
    }

    pub(crate) const fn joining(&self) -> Option<Joining> {
        self.joining
    }

    /// Why no run can give any result, and what to do.
    pub(crate) fn why_no_results(&self) -> Option<String> {
        if reach::forecasts_in_vain(&self.select) {
            return Some("holt_winters gives no rows with ORDER BY time DESC; remove that".into());
        }
        self.why_too_short(i64::min).and_then(|_| self.why_no_column())
    }

    /// Why no run can give a result in one of the columns, and what to do.
    pub(crate) fn why_no_column(&self) -> Option<String> {
        self.why_too_short(i64::max)
    }

    fn why_too_short(&self, pick: fn(i64, i64) -> i64) -> Option<String> {
        let length = self.longest();
        let lacking = reach::too_short(&self.select, length, self.offset, pick).ok()?;
        let needed = (lacking / length).saturating_add(1).saturating_mul(length);
        (self.neighbour_reach().saturating_add(length) <= lacking).then(|| {
            format!(
                "a function needs more windows than one run computes; write RESAMPLE FOR {} or longer before BEGIN",
                short(Duration::from_nanos(needed.unsigned_abs()))
            )
        })
    }

    /// Whether a run may write a window that an earlier one has written.
    pub(crate) const fn overlaps_earlier_runs(&self) -> bool {
        if self.forecasts() {
            return true;
        }
        if self.months.is_some() {
            return self.is_resampled;
        }
        self.every % self.window != 0 || self.span > self.every
    }

    /// The longest time from a point to the run that finishes its window.
    pub(crate) fn longest_wait(&self) -> Duration {
        Duration::from_nanos(self.every.max(self.longest()).unsigned_abs())
    }

    /// The times whose points go into these windows. With `neighbours`, also those that only fill the gaps in them, and
    /// those from which they are forecast.
    pub(crate) fn read_by(&self, windows: Range<i64>, neighbours: bool) -> Range<i64> {
        let around = if neighbours && self.reads_neighbours { self.neighbour_reach() } else { 0 };
        let far = if neighbours { self.fill_reach.saturating_add(self.ahead) } else { 0 };
        let reach = self.reach.saturating_add(far);
        let start = windows.start.saturating_sub(around).saturating_sub(reach);
        start..windows.end.saturating_add(around)
    }

    /// How far the transformations of a run may read beyond its times.
    pub(crate) fn widening(&self) -> i64 {
        // Only such windows all have the length with which the reach was computed, and begin where the run does.
        let is_exact = self.zone.is_none()
            && self.select.from.iter().all(|input| matches!(input, Input::Measurement(_)));
        self.reach.saturating_mul(if is_exact { 1 } else { 2 })
    }

    /// How long before and after its times a run may read.
    pub(crate) fn margins(&self) -> (i64, i64) {
        let reach = self.widening();
        let after = if self.select.order == Some(Order::Descending) { reach } else { 0 };
        (reach.saturating_add(self.fill_reach), after)
    }

    /// The times of a run, and those of its forecasts.
    #[doc(hidden)]
    #[must_use]
    pub fn written_by(&self, run: &Run) -> Range<i64> {
        let ahead = if run.times.is_empty() { 0 } else { self.ahead };
        run.times.start..run.times.end.saturating_add(ahead)
    }

    /// The end of the windows whose runs all look back as far as a point.
    pub(crate) fn carried_until(&self, point: i64) -> i64 {
        self.window(point.saturating_add(self.fill_reach)).end
    }

    /// Whether all runs that no longer look back to a point find the window of a later one before their own windows.
    pub(crate) fn is_superseded(&self, point: i64, later: i64) -> bool {
        self.window(later).end.saturating_add(self.widening())
            <= point.saturating_add(self.fill_reach)
    }

    /// The end of the first of these windows that one run with a look-back can compute, if a series may have `most` results.
    pub(crate) fn joined_until(&self, windows: Range<i64>, most: i64, until: i64) -> i64 {
        let Some(Joining { warm_up, finest, .. }) = self.joining else { return windows.start };
        let longest = finest.saturating_mul(most.min(MAX_JOINED_RUN.1));
        let end = self.window(windows.start.saturating_add(longest).min(windows.end)).start;
        if warm_up == 0 {
            return end;
        }
        // A window that lies too early in each of its runs gets no moving average. Half a window allows for changes of the clock.
        let early = warm_up.saturating_mul(self.longest()).saturating_add(self.window / 2);
        let mut covered = windows.start;
        for Run { times, .. } in self.runs_into(windows.start..end, until) {
            if self.window(times.start.saturating_add(early)).start > covered {
                break;
            }
            covered = times.end;
        }
        covered.min(end)
    }

    /// One run for all of these windows that the runs up to `until` have reached.
    pub(crate) fn joined(&self, windows: Range<i64>, until: i64) -> Option<Run> {
        let times = windows.start..windows.end.min(self.times(self.last_due(until)).end);
        (!times.is_empty()).then_some(Run { due: until, times })
    }

    /// How far a run may reach beyond any of its windows. It covers its span, rounded up to whole windows.
    pub(crate) fn neighbour_reach(&self) -> i64 {
        // A run within a month also finishes the month before, unless the runs fall on the starts of months.
        let more = i64::from(self.months.is_some() && self.has_every);
        ((self.span - 1) / self.window + more).saturating_mul(self.longest())
    }

    /// The whole windows of the first step through these times.
    #[must_use]
    pub fn step_from(&self, times: Range<i64>) -> Range<i64> {
        let start = self.window(times.start).start;
        start..self.window(start.saturating_add(self.step()).min(times.end).saturating_sub(1)).end
    }

    /// How long after a window's start its first result is written.
    #[must_use]
    pub fn first_result_after(&self) -> Duration {
        let every = if self.has_every { self.every } else { i64::MAX };
        Duration::from_nanos(every.min(self.longest()).unsigned_abs())
    }

    /// The times that one step of a backfill covers.
    #[must_use]
    pub fn step(&self) -> i64 {
        if self.is_separable {
            self.window.saturating_mul(MAX_JOINED_RUN.1).min(MAX_JOINED_RUN.0).max(self.window)
        } else {
            self.span
        }
    }

    /// The run that takes the place of the one at `due`, and of as many later ones up to `until` as it can.
    #[must_use]
    pub fn run(&self, due: i64, until: i64) -> Run {
        // Of runs with the same times, only the last one leaves a trace.
        let changes = self
            .shifts()
            .map(|(shift, _)| self.window(due.saturating_add(shift)).end.saturating_sub(shift));
        let mut last = changes[0].min(changes[1]).saturating_sub(1);
        if self.is_separable {
            last = last.max(due.saturating_add(self.step() - self.window));
        }
        let last = self.last_due(last.min(until)).max(due);
        Run { due: last, times: self.times(due).start..self.times(last).end }
    }

    /// The runs up to `until` that write into these windows, in their order. Their results outside must be left out.
    pub fn runs_into(&self, windows: Range<i64>, until: i64) -> impl Iterator<Item = Run> {
        let mut due = self.last_due(windows.start.saturating_sub(self.ahead));
        let mut from = windows.start;
        let end = windows.end.min(self.times(self.last_due(until)).end);
        std::iter::from_fn(move || {
            if self.is_separable {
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

    /// The windows whose results can depend on the points at these times.
    #[must_use]
    pub fn affected(&self, times: Range<i64>) -> Range<i64> {
        let around = if self.is_separable { 0 } else { self.neighbour_reach() };
        let reach = self.reach.saturating_add(self.fill_reach).saturating_add(self.ahead);
        let last = times.end.saturating_sub(1).saturating_add(around).saturating_add(reach);
        self.window(times.start.saturating_sub(around)).start..self.window(last).end
    }

    /// The statement of a run. Its times take the place of any condition on time.
    #[must_use]
    pub fn statement(&self, times: &Range<i64>) -> Statement {
        Statement::Select(Box::new(self.select_in(times)))
    }

    /// The statement for those windows of a run that can do without the points before `floor`, with a look-back that ends there.
    /// `floor` is the start of a window. Returns `None` if there are no such windows, or if the run reads nothing before it.
    pub(crate) fn statement_from(&self, times: &Range<i64>, floor: i64) -> Option<Statement> {
        if self.cut == Some(Cut::BeforeRun) {
            let looked = self.widening()..=self.margins().0;
            return looked
                .contains(&times.start.saturating_sub(floor))
                .then(|| self.statement(times));
        }
        let first = self.window(floor.saturating_add(self.reach).saturating_sub(1)).end;
        let times = times.start.max(first)..times.end;
        // The windows that a transformation reads before the range are a part of the look-back.
        let lookback = times.start.saturating_sub(floor);
        if times.is_empty() || lookback > self.fill_reach {
            return None;
        }
        let fill_lookback = (lookback > 0).then(|| Duration::from_nanos(lookback.unsigned_abs()));
        Some(Statement::Select(Box::new(Select { fill_lookback, ..self.select_in(&times) })))
    }

    /// The floor, if [`Self::statement_from`] leaves it to the engine to end the look-back there.
    pub(crate) fn floor_for_engine(&self, floor: i64) -> Option<i64> {
        (self.cut == Some(Cut::BeforeRun)).then_some(floor)
    }

    /// A statement that reads all points that any run within these times reads.
    pub(crate) fn widest_statement(&self, times: &Range<i64>) -> Result<Statement, Error> {
        let mut widest = self.select_in(times);
        let mut open = vec![&mut widest];
        while let Some(select) = open.pop() {
            select.series = Page::default();
            for input in &mut select.from {
                if let Input::Subquery(inner) = input {
                    // A condition on time may follow `now()`, which differs from run to run.
                    let parts = plan::without_times(inner)?;
                    inner.condition = (!parts.is_empty()).then_some(Expr::And(parts));
                    open.push(inner);
                }
            }
        }
        Ok(Statement::Select(Box::new(widest)))
    }

    fn select_in(&self, times: &Range<i64>) -> Select {
        let time = || Expr::Name { name: "time".to_owned(), cast: None };
        let bounds = [(Operator::AtLeast, times.start), (Operator::Less, times.end)];
        let bounds = bounds.map(|(op, at)| Expr::binary(op, time(), Expr::Integer(at)));
        let condition = Some(Expr::And(self.conditions.iter().cloned().chain(bounds).collect()));
        Select { condition, ..self.select.clone() }
    }
}

#[cfg(test)]
mod tests;
