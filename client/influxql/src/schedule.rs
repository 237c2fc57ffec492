//! Computes when a continuous query runs, and over which times.
//!
//! The schedule is that of InfluxDB's `RESAMPLE`. A run is *due* at each multiple of `EVERY`, and
//! covers the windows within `FOR` before it. A result can depend on that range, as with
//! `fill(linear)`, so missed runs are caught up one by one. They are coalesced into one run only if
//! the query's windows are independent of each other.
//!
//! Invariant: the runs that this module returns leave the same results as all scheduled runs would,
//! in their order. The module is pure. Times are in ns since the Unix epoch.

use std::{ops::Range, time::Duration};

use chrono_tz::Tz;

use crate::{
    admin::ContinuousQuery,
    ast::{Expr, Fill, Input, Operator, Page, Select, Statement},
    error::Error,
    operator::Math,
    plan::{self, Months},
    syntax::duration::short,
};

/// The functions whose result in a window depends only on the points of that window.
const WINDOW_LOCAL_FUNCTIONS: [&str; 15] = [
    "count",
    "sum",
    "mean",
    "median",
    "mode",
    "spread",
    "stddev",
    "min",
    "max",
    "first",
    "last",
    "percentile",
    "top",
    "bottom",
    "distinct",
];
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
        let (least, mut select) = (window.max(every), query.select.clone());
        let span = query.span.map_or(least, ns);
        if span < least {
            let [least, span] =
                [least, span].map(|it| short(Duration::from_nanos(it.unsigned_abs())));
            return Err(Error::statement(format!(
                "FOR duration must be >= GROUP BY time duration: must be a minimum of {least}, got {span}"
            )));
        }
        let (windows, longest) = lookback(&select)?;
        let follows_now = follows_now(&select);
        let has_subquery = select.from.iter().any(|input| matches!(input, Input::Subquery(_)));
        let reads_neighbours = has_subquery || matches!(select.fill, Fill::Previous | Fill::Linear);
        let is_separable = windows == 0
            && !follows_now
            && matches!(select.fill, Fill::Null | Fill::None)
            && (select.rows, select.series) == (Page::default(), Page::default())
            && !has_subquery;
        let (conditions, reach) = (plan::without_times(&select)?, windows.saturating_mul(longest));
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
            fill_reach: fill_reach(&select),
            is_separable,
            reads_neighbours,
            follows_now,
            select,
            conditions,
        })
    }

    fn bounds(&self, length: i64, time: i64) -> Range<i64> {
        let (start, end) = plan::grid((length, self.offset), self.zone, time..time).bounds(time);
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

    /// Whether a run may cover a window that an earlier one has written.
    pub(crate) const fn overlaps_earlier_runs(&self) -> bool {
        if self.months.is_some() {
            return self.is_resampled;
        }
        self.every % self.window != 0 || self.span > self.every
    }

    /// The longest time from a point to the run that finishes its window.
    pub(crate) fn longest_wait(&self) -> Duration {
        Duration::from_nanos(self.every.max(self.longest()).unsigned_abs())
    }

    /// The times whose points go into these windows. With `neighbours`, also those that only fill the gaps in them.
    pub(crate) fn read_by(&self, windows: Range<i64>, neighbours: bool) -> Range<i64> {
        let around = if neighbours && self.reads_neighbours { self.neighbour_reach() } else { 0 };
        let reach = self.reach.saturating_add(if neighbours { self.fill_reach } else { 0 });
        let start = windows.start.saturating_sub(around).saturating_sub(reach);
        start..windows.end.saturating_add(around)
    }

    /// How far a run may reach beyond any of its windows. It covers its span, rounded up to whole windows.
    fn neighbour_reach(&self) -> i64 {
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
        let (mut due, mut from) = (self.last_due(windows.start), windows.start);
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
                if run.times.end > windows.start && !run.times.is_empty() {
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
        let reach = self.reach.saturating_add(self.fill_reach);
        let last = times.end.saturating_sub(1).saturating_add(around).saturating_add(reach);
        self.window(times.start.saturating_sub(around)).start..self.window(last).end
    }

    /// The statement of a run. Its times take the place of any condition on time.
    #[must_use]
    pub fn statement(&self, times: &Range<i64>) -> Statement {
        let time = || Expr::Name { name: "time".to_owned(), cast: None };
        let bounds = [(Operator::AtLeast, times.start), (Operator::Less, times.end)];
        let bounds = bounds.map(|(op, at)| Expr::binary(op, time(), Expr::Integer(at)));
        let condition = Some(Expr::And(self.conditions.iter().cloned().chain(bounds).collect()));
        Statement::Select(Box::new(Select { condition, ..self.select.clone() }))
    }
}

/// Whether a statement or one of its subqueries has `now()` as the offset of its windows.
fn follows_now(select: &Select) -> bool {
    let is_now = |expr: &Expr| matches!(expr, Expr::Call { name, .. } if name == "now");
    select.group_by.iter().any(|dimension| dimension.find(&is_now).is_some())
        || select.from.iter().any(|input| matches!(input, Input::Subquery(it) if follows_now(it)))
}

/// How long before its range a statement and its subqueries may look for a value to fill with.
fn fill_reach(select: &Select) -> i64 {
    let inner = select.from.iter().map(|input| match input {
        Input::Subquery(inner) => fill_reach(inner),
        Input::Measurement(_) => 0,
    });
    select.fill_reach().unwrap_or(0).saturating_add(inner.max().unwrap_or(0))
}

/// How many earlier windows the calls of a statement and its subqueries may read, and the longest of those windows.
fn lookback(select: &Select) -> Result<(i64, i64), Error> {
    fn windows(expr: &Expr) -> i64 {
        let own = match expr {
            Expr::Call { name, arguments }
                if !WINDOW_LOCAL_FUNCTIONS.contains(&name.as_str())
                    && Math::named(name).is_none() =>
            {
                match arguments.last() {
                    Some(Expr::Integer(count)) => (*count).max(1),
                    _ => 1,
                }
            }
            _ => 0,
        };
        expr.children().map(windows).fold(own, i64::saturating_add)
    }
    let count = select.fields.iter().map(|field| windows(&field.expr)).max().unwrap_or(0);
    let mut all = (count, plan::windows_of(select)?.map_or(0, |(length, _)| length));
    for input in &select.from {
        if let Input::Subquery(inner) = input {
            let (count, length) = lookback(inner)?;
            all = (all.0.saturating_add(count), all.1.max(length));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::{Bound, Command, admin::Admin, parse_commands};

    const SECOND: i64 = 1_000_000_000;
    const HOUR: i64 = 3_600 * SECOND;

    fn schedule(resample: &str, rest: &str) -> Result<Schedule, Error> {
        let text = format!(
            "CREATE CONTINUOUS QUERY c ON d {resample} BEGIN SELECT mean(v) INTO n FROM m {rest} END"
        );
        let Command::Admin(Admin::CreateQuery(query)) =
            parse_commands(&text, &Bound::default()).unwrap().remove(0)
        else {
            panic!("{text}")
        };
        Schedule::of(&query)
    }

    #[test]
    fn runs_cover_what_they_cover_in_influxdb() {
        let minutes = |resample, rest, due: i64| {
            let times = schedule(resample, rest).unwrap().times(due * 60 * SECOND);
            times.start / (60 * SECOND)..times.end / (60 * SECOND)
        };
        assert_eq!(minutes("", "GROUP BY time(1h)", 480), 420..480);
        assert_eq!(minutes("", "GROUP BY time(1h, 15m)", 495), 435..495);
        assert_eq!(minutes("RESAMPLE EVERY 30m", "GROUP BY time(1h)", 510), 480..540);
        assert_eq!(minutes("RESAMPLE EVERY 30m", "GROUP BY time(1h)", 540), 480..540);
        assert_eq!(minutes("RESAMPLE FOR 1h", "GROUP BY time(30m)", 480), 420..480);
        assert_eq!(minutes("RESAMPLE EVERY 1h FOR 90m", "GROUP BY time(30m)", 540), 450..540);
        assert!(
            minutes("", "GROUP BY time(1h)", 490).is_empty(),
            "a new query waits for the end of its window"
        );
    }

    #[test]
    fn a_day_with_a_change_of_the_clock_is_one_run() {
        let schedule = schedule("", "GROUP BY time(1d) tz('Europe/Berlin')").unwrap();
        // Noon of 31 March 2024, and of 27 October 2024.
        for (noon, hours) in [(1_711_879_200, 23), (1_730_026_800, 25)] {
            let due = schedule.next_due(noon * SECOND);
            assert_eq!(schedule.times(due), due - hours * HOUR..due);
        }
    }

    #[test]
    fn a_daily_run_covers_all_hours_of_a_long_day() {
        let schedule =
            schedule("RESAMPLE EVERY 1d", "GROUP BY time(1h) tz('Europe/Berlin')").unwrap();
        let due = schedule.next_due(1_730_026_800 * SECOND);
        assert_eq!(schedule.times(due), due - 25 * HOUR..due);
    }

    #[test]
    fn runs_cover_whole_months() {
        let at = |text: &str| {
            let time = chrono::DateTime::parse_from_rfc3339(&format!("2024-{text}:00:00+09:00"));
            time.unwrap().timestamp_nanos_opt().unwrap()
        };
        for (resample, windows, now, due, start, end) in [
            ("", "1mo", "02-10T00", "03-01T00", "02-01T00", "03-01T00"),
            ("", "1mo", "03-01T00", "04-01T00", "03-01T00", "04-01T00"),
            ("", "3mo, 14d", "04-14T00", "04-15T00", "01-15T00", "04-15T00"),
            ("RESAMPLE FOR 62d", "1mo", "08-31T00", "09-01T00", "07-01T00", "09-01T00"),
            ("RESAMPLE EVERY 1h", "1mo", "03-31T22", "03-31T23", "03-01T00", "04-01T00"),
            ("RESAMPLE EVERY 1h", "1mo", "03-31T23", "04-01T00", "03-01T00", "04-01T00"),
            ("RESAMPLE EVERY 1h", "1mo", "04-01T00", "04-01T01", "04-01T00", "05-01T00"),
            ("RESAMPLE EVERY 1w", "1mo", "04-01T00", "04-04T00", "03-01T00", "05-01T00"),
        ] {
            let rest = format!("GROUP BY time({windows}) tz('Asia/Tokyo')");
            let (schedule, due) = (schedule(resample, &rest).unwrap(), at(due));
            assert_eq!(schedule.next_due(at(now)), due, "{resample} {now}");
            assert_eq!(schedule.run(due, due).times, at(start)..at(end), "{resample} {now}");
        }
        for fill in ["none", "previous"] {
            let rest = format!("GROUP BY time(1mo) fill({fill}) tz('Asia/Tokyo')");
            let schedule = schedule("", &rest).unwrap();
            let months = [at("01-01T00"), at("02-01T00"), at("03-01T00"), at("04-01T00")];
            assert_eq!(schedule.affected(months[2] - 1..months[2]), months[1]..months[2]);
            let runs = schedule.runs_into(months[0]..i64::MAX, at("04-20T00"));
            let expected = months.windows(2).map(|two| two[0]..two[1]);
            assert_eq!(Vec::from_iter(runs.map(|run| run.times)), Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_late_point_affects_the_windows_that_look_back_to_it() {
        let schedule = schedule("", "GROUP BY time(1h) fill(previous, 3h)").unwrap();
        assert_eq!(schedule.affected(HOUR..HOUR + 1), HOUR..5 * HOUR);
        assert_eq!(schedule.read_by(4 * HOUR..5 * HOUR, true), HOUR..5 * HOUR);
    }

    #[test]
    fn the_missed_runs_of_one_long_window_are_one_run() {
        let schedule = schedule("RESAMPLE EVERY 10s", "GROUP BY time(1d)").unwrap();
        let expected = Run { due: 9 * HOUR, times: 0..24 * HOUR };
        assert_eq!(schedule.run(10 * SECOND, 9 * HOUR + SECOND), expected);
    }

    #[test]
    fn a_query_that_could_not_run_is_refused() {
        let why = |resample, rest| schedule(resample, rest).unwrap_err().to_string();
        assert!(why("", "").contains("GROUP BY time"));
        assert!(why("RESAMPLE FOR 30m", "GROUP BY time(1h)").ends_with("minimum of 1h, got 30m"));
        assert!(
            why("RESAMPLE EVERY 2h FOR 1h", "GROUP BY time(1h)").ends_with("minimum of 2h, got 1h")
        );
    }

    #[test]
    fn the_times_of_a_run_replace_those_of_the_condition() {
        let schedule =
            schedule("", "WHERE time < now() - 1w AND host = 'a' GROUP BY time(1h)").unwrap();
        let expected = "SELECT mean(v) INTO n FROM m WHERE host = 'a' AND time >= 1 AND time < 2 GROUP BY time(1h)";
        assert_eq!(schedule.statement(&(1..2)).to_string(), expected);
    }

    /// For each window, what the last run that wrote it has read, as far as that can change its result.
    fn traces(schedule: &Schedule, runs: impl Iterator<Item = Run>) -> BTreeMap<i64, Range<i64>> {
        let mut traces = BTreeMap::new();
        for Run { times, .. } in runs {
            for start in times.clone().step_by(schedule.window as usize) {
                traces.insert(
                    start,
                    if schedule.is_separable { schedule.window(start) } else { times.clone() },
                );
            }
        }
        traces
    }

    proptest! {
        #[test]
        fn runs_that_are_made_up_or_repeated_leave_what_the_scheduled_ones_leave(
            (window, every, more, offset) in (1..8_i64, 1..8_i64, 0..9_i64, 0..3_i64),
            fill in prop::sample::select(vec!["none", "linear"]),
            (first, length, late) in (100..120_i64, 0..60_i64, 100..180_i64),
        ) {
            let resample = format!("RESAMPLE EVERY {every}s FOR {}s", window.max(every) + more);
            let schedule = schedule(&resample, &format!("GROUP BY time({window}s, {offset}s) fill({fill})")).unwrap();
            let (first, until) = (schedule.next_due(first * SECOND), (first + length) * SECOND);
            let dues = |first| (first..=until).step_by((every * SECOND) as usize);
            let on_time = |first| dues(first).map(|due| Run { due, times: schedule.times(due) });
            let next = |run: &Run| Some(schedule.next_due(run.due)).filter(|due| *due <= until).map(|due| schedule.run(due, until));
            let made_up = std::iter::successors((first <= until).then(|| schedule.run(first, until)), next);
            prop_assert_eq!(traces(&schedule, made_up), traces(&schedule, on_time(first)));

            let runs = Vec::from_iter(on_time(first));
            prop_assert!(runs.windows(2).all(|two| two[1].times.start <= two[0].times.end), "a gap");

            let windows = schedule.affected(late * SECOND..late * SECOND + 1);
            let mut expected = traces(&schedule, on_time(schedule.last_due(0)));
            for (start, read) in &expected {
                prop_assert!(!read.contains(&(late * SECOND)) || windows.contains(start));
            }
            expected.retain(|start, _| windows.contains(start));
            let mut repeated = traces(&schedule, schedule.runs_into(windows.clone(), until));
            repeated.retain(|start, _| windows.contains(start));
            prop_assert_eq!(repeated, expected);
        }
    }
}
