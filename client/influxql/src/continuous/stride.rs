//! Divides a backfill, which computes the past windows of a continuous query, into steps. Its cost
//! then depends on the number of source points and not on the length of its time range.
//!
//! A *probe* lists the timestamps of the points ahead, and gives up if there are more than a few.
//! Runs that would read none of these points are skipped, and the others are joined where that
//! changes no result. After a probe that finds few points, the next one looks further ahead. Where
//! the points are dense, the steps are those of [`Schedule::step_from`]. Short steps over few
//! points are *gathered* into one step, whose runs share their reads and writes.
//!
//! Invariants: the steps write the same final results as all scheduled runs would. A step is longer
//! than the schedule's usual step only if it reads at most [`FEW_POINTS`]. The module does no I/O.

use std::{collections::BTreeSet, ops::Range};

use crate::{Run, Schedule};

/// The most points that a probe lists. A point with several values or a long text counts as
/// several.
pub(super) const FEW_POINTS: usize = 10_000;
/// The factor by which the range of the next probe grows or shrinks.
const PROBE_GROWTH: i64 = 4;
/// The maximum number of steps between two probes, while the probes keep finding too many points.
const MAX_PROBE_BACKOFF: u32 = 32;
/// A step gathers no further substeps once it has this many runs, because the query's scheduled
/// runs wait for it.
const GATHERED_RUNS: usize = 256;

/// Some windows, and the runs that may write into them.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Step {
    /// The windows. The next step begins at their end.
    pub windows: Range<i64>,
    pub(super) runs: Vec<Run>,
    /// The substeps of a gathered step. Such a step has no runs of its own.
    pub(super) substeps: Vec<Self>,
}

impl Step {
    pub(super) const fn new(windows: Range<i64>, runs: Vec<Run>) -> Self {
        Self { windows, runs, substeps: Vec::new() }
    }

    /// Returns the step that computes `windows` with all their runs up to `until`.
    pub(super) fn of(schedule: &Schedule, windows: Range<i64>, until: i64) -> Self {
        Self::new(windows.clone(), schedule.runs_into(windows, until).collect())
    }

    /// Whether no run writes into the windows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.substeps.is_empty()
    }

    /// Returns this step, restricted to `windows`.
    #[must_use]
    pub fn within(&self, schedule: &Schedule, windows: Range<i64>) -> Self {
        let writes = |run: &&Run| {
            let written = schedule.written_by(run);
            written.start < windows.end && windows.start < written.end
        };
        let substeps = self.substeps.iter().filter(|substep| {
            substep.windows.start < windows.end && windows.start < substep.windows.end
        });
        Self {
            runs: self.runs.iter().filter(writes).cloned().collect(),
            substeps: substeps.cloned().collect(),
            windows,
        }
    }
}

/// The next action of a backfill.
pub(super) enum BackfillAction {
    Step(Step),
    /// Probe the source: list the times of the points that the runs within this range read.
    Probe(Range<i64>),
}

/// The result of a probe.
#[derive(Default)]
pub(super) struct ProbeResult {
    /// For each value, a hash of its series and its field, and its time.
    pub(super) values: BTreeSet<(u64, i64)>,
    /// Whether the query may leave some of the values out, by a condition on fields.
    pub(super) tests_fields: bool,
    /// Whether the source has losses that one long run could not isolate as precisely as the
    /// scheduled runs do.
    pub(super) has_losses: bool,
}

/// The timestamps, known from a probe, of the points that are read by the runs ending by `end`.
#[derive(Debug)]
struct KnownPoints {
    end: i64,
    points: BTreeSet<i64>,
    /// The points whose value `fill(previous, 30d)` may still be repeating when they leave the
    /// look-back. A joined run must end before that happens.
    carried_forward: BTreeSet<i64>,
    /// The number of distinct pairs of series and field.
    columns: usize,
    /// Whether a joined run with a look-back may have points in its windows.
    crosses_points: bool,
}

impl KnownPoints {
    fn new(schedule: &Schedule, end: i64, found: &ProbeResult) -> Self {
        let ProbeResult { values, tests_fields, has_losses } = found;
        let joining = schedule.join_rules();
        let lasts = |&&(column, time): &&(u64, i64)| {
            joining.is_some_and(|joining| {
                let later =
                    values.range((column, schedule.window(time).end)..=(column, i64::MAX)).next();
                !joining.repeats_latest
                    || *tests_fields
                    || later.is_none_or(|later| !schedule.is_superseded(time, later.1))
            })
        };
        Self {
            end,
            points: values.iter().map(|&(_, time)| time).collect(),
            carried_forward: values.iter().filter(lasts).map(|&(_, time)| time).collect(),
            columns: values.iter().map(|&(column, _)| column).collect::<BTreeSet<_>>().len(),
            crosses_points: !has_losses && joining.is_some_and(|joining| joining.crosses_points),
        }
    }

    /// Returns how far into `windows` a single joined run can replace the scheduled runs. The
    /// joined run begins at `start`, like the first scheduled run.
    fn joined_until(
        &self,
        schedule: &Schedule,
        start: i64,
        windows: Range<i64>,
        until: i64,
    ) -> i64 {
        let leaving =
            self.carried_forward.range(start.saturating_sub(schedule.read_margins().0)..).next();
        let mut end =
            leaving.map_or(i64::MAX, |point| schedule.fill_carries_until(*point)).min(self.end);
        if !self.crosses_points {
            let next =
                self.points.range(start.saturating_sub(schedule.transform_margin())..).next();
            end = end
                .min(next.unwrap_or(&self.end).saturating_sub(schedule.max_neighbour_distance()));
        }
        let most = (FEW_POINTS / self.columns.max(1)) as i64;
        schedule.joined_run_end(windows.start..windows.end.min(end), most, until)
    }
}

/// Chooses the steps of one backfill from what its probes have found out about the source.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Stride {
    /// How far the next probe looks, in ns.
    length: i64,
    /// The outcome of the last probe.
    known_points: Option<KnownPoints>,
    /// How many more steps are taken before the next probe.
    steps_until_probe: u32,
    /// The full length of the current back-off, in steps.
    backoff: u32,
}

impl Stride {
    /// Returns the first step through `times` with the runs up to `until`, or the probe that is
    /// needed to choose it.
    pub(super) fn next(
        &mut self,
        schedule: &Schedule,
        times: Range<i64>,
        until: i64,
    ) -> BackfillAction {
        let usual = schedule.step_from(times.clone());
        let start = usual.start;
        let end = schedule.window(times.end.saturating_sub(1)).end;
        let step = |end, runs| BackfillAction::Step(Step::new(start..end, runs));
        let first_run = |time| schedule.runs_into(time..i64::MAX, until).next();
        let Some(first) = first_run(start) else { return step(end, Vec::new()) };

        // No probe covers `start`. Probe now, unless probes are backing off or one step remains.
        let Some(known_points) =
            self.known_points.take().filter(|known_points| known_points.end > start)
        else {
            if self.steps_until_probe > 0 || usual.end >= end {
                self.steps_until_probe = self.steps_until_probe.saturating_sub(1);
                return BackfillAction::Step(Step::of(schedule, usual, until));
            }

            let whole = end.saturating_sub(start);
            self.length = self.length.min(whole).max(schedule.step().saturating_mul(PROBE_GROWTH));
            // The runs that write the last windows extend beyond them, so probe one step further.
            let more = if schedule.has_independent_windows() { 0 } else { schedule.step() };
            let last = start.saturating_add(self.length).min(end).saturating_add(more) - 1;
            return BackfillAction::Probe(first.times.start..schedule.window(last).end);
        };

        let (before, after) = schedule.read_margins();
        let oldest = first.times.start.saturating_sub(before);
        let seen = known_points.end;
        let point = known_points.points.range(oldest..).next().copied();

        // One run from the first known point to the last covers the whole probed range.
        if schedule.has_independent_windows() {
            let ends = point.zip(known_points.points.last());
            let windows =
                ends.map(|(one, other)| schedule.window(one).start..schedule.window(*other).end);
            return step(
                seen,
                Vec::from_iter(windows.and_then(|windows| schedule.joined_run(windows, until))),
            );
        }

        // Find the first run that reads a point. If none is known, assume one right at the end of
        // the probed range.
        let reader = first_run(schedule.window(point.unwrap_or(seen).saturating_sub(after)).start);
        let from = reader.map_or(end, |run| run.times.start.clamp(start, end));

        // The range before that run has no points, and becomes a step without runs.
        if from > start || from == end {
            self.known_points = point.map(|_| known_points);
            return step(from, Vec::new());
        }

        // Use one joined run if it gets further than the usual step.
        let last = known_points.joined_until(schedule, first.times.start, start..end, until);
        self.known_points = point.map(|_| known_points);
        if last > usual.end {
            return step(last, Vec::from_iter(schedule.joined_run(first.times.start..last, until)));
        }
        BackfillAction::Step(Step::of(schedule, usual, until))
    }

    /// Appends further steps before `end` to the step that [`Self::next`] has just returned, as
    /// long as their points are known to be few and their results are few too.
    pub(super) fn gather(
        &mut self,
        schedule: &Schedule,
        first: Step,
        end: i64,
        until: i64,
    ) -> Step {
        let mut windows = first.windows.clone();
        let mut substeps = vec![first];
        let length = schedule.window(windows.start);
        let length = length.end.abs_diff(length.start).max(1);

        let mut runs = 0;
        let mut rows = 0_u64;

        while let Some((known_points, last)) = self.known_points.as_ref().zip(substeps.last()) {
            runs += last.runs.len();
            let written = last.runs.iter().map(|run| schedule.written_by(run));
            rows +=
                written.map(|times| times.end.abs_diff(times.start).div_ceil(length)).sum::<u64>();
            let is_full = runs >= GATHERED_RUNS
                || rows.saturating_mul(2 * known_points.columns as u64) > FEW_POINTS as u64;
            if is_full || windows.end >= end.min(known_points.end) {
                break;
            }

            let BackfillAction::Step(step) = self.next(schedule, windows.end..end, until) else {
                break;
            };
            windows.end = step.windows.end;
            substeps.push(step);
        }

        if substeps.len() == 1 {
            return substeps.swap_remove(0);
        }
        substeps.retain(|substep| !substep.is_empty());
        Step { windows, runs: Vec::new(), substeps }
    }

    /// Records the result of a probe up to `end`. `found` is `None` if the probe gave up.
    pub(super) fn learn(&mut self, schedule: &Schedule, end: i64, found: Option<ProbeResult>) {
        let Some(found) = found else {
            // The probe found too many points. Try a shorter range, and back off exponentially if
            // the range was already the shortest.
            if self.length <= schedule.step().saturating_mul(PROBE_GROWTH) {
                self.backoff = (2 * self.backoff).clamp(1, MAX_PROBE_BACKOFF);
                self.steps_until_probe = self.backoff;
            }
            self.length /= PROBE_GROWTH;
            return;
        };
        if found.values.len() <= FEW_POINTS / PROBE_GROWTH as usize {
            self.length = self.length.saturating_mul(PROBE_GROWTH);
        }
        self.known_points = Some(KnownPoints::new(schedule, end, &found));
        self.backoff = 0;
    }
}

#[cfg(test)]
mod engine_tests;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection::btree_set, prelude::*};

    use super::*;
    use crate::admin::ContinuousQuery;

    const HOUR: i64 = 3_600_000_000_000;

    fn schedule(resample: &str, call: &str, fill: &str) -> Schedule {
        let text = format!(
            "CREATE CONTINUOUS QUERY c ON d {resample} BEGIN SELECT {call} INTO n FROM m GROUP BY time(1h) fill({fill}) END"
        );
        Schedule::of(&ContinuousQuery::parse(&text).unwrap()).unwrap()
    }

    /// The steps of a backfill over ascending points, and the number of its probes. A probe gives
    /// up above `most` points.
    fn walk(
        schedule: &Schedule,
        times: Range<i64>,
        points: &[i64],
        most: usize,
    ) -> (Vec<Step>, usize) {
        let mut stride = Stride::default();
        let mut steps = Vec::<Step>::new();
        let mut probes = 0;

        loop {
            let done = steps.last().map_or(times.start, |step| step.windows.end);
            if done >= times.end {
                return (steps, probes);
            }
            match stride.next(schedule, done..times.end, times.end) {
                BackfillAction::Step(step) => {
                    assert!(step.windows.start == done && step.windows.end > done, "{step:?}");
                    let is_padded = step.runs.first().is_some_and(|run| run.times.start > done);
                    assert!(schedule.has_independent_windows() || !is_padded, "{step:?}");
                    steps.push(step);
                }
                BackfillAction::Probe(asked) => {
                    let values = read(schedule, &asked, points).into_iter().map(|time| (0, time));
                    let found = ProbeResult { values: values.collect(), ..ProbeResult::default() };
                    stride.learn(
                        schedule,
                        asked.end,
                        Some(found).filter(|found| found.values.len() <= most),
                    );
                    probes += 1;
                }
            }
        }
    }

    fn read(schedule: &Schedule, times: &Range<i64>, points: &[i64]) -> Vec<i64> {
        let read = times.start - schedule.read_margins().0..times.end;
        points.iter().copied().filter(|time| read.contains(time)).collect()
    }

    /// For each window, the points that the last run which may write it has read for it.
    fn traces(schedule: &Schedule, steps: &[Step], points: &[i64]) -> BTreeMap<i64, Vec<i64>> {
        let mut traces = BTreeMap::new();
        for Step { windows, runs, .. } in steps {
            for run in runs {
                let starts = schedule.written_by(run).step_by(HOUR as usize);
                for start in starts.filter(|start| windows.contains(start)) {
                    let own = if schedule.has_independent_windows() {
                        start..start + HOUR
                    } else {
                        run.times.clone()
                    };
                    let found = read(schedule, &own, points);
                    if !found.is_empty() {
                        traces.insert(start, found);
                    }
                }
            }
        }
        traces
    }

    proptest! {
        #[test]
        fn the_steps_leave_what_all_runs_leave(
            resample in prop::sample::select(vec!["", "RESAMPLE FOR 3h", "RESAMPLE EVERY 30m", "RESAMPLE EVERY 2h FOR 5h"]),
            call in prop::sample::select(vec!["sum(v)", "difference(sum(v))", "holt_winters(sum(v), 2, 0)"]),
            fill in prop::sample::select(vec!["none", "0", "linear", "previous"]),
            quarters in btree_set(-40..500_i64, 0..12),
            most in 0..14_usize,
        ) {
            let schedule = schedule(resample, call, fill);
            let times = 0..120 * HOUR;
            let points: Vec<_> = quarters.iter().map(|quarter| quarter * HOUR / 4).collect();
            let hours = (0..120).map(|hour| Step::of(&schedule, hour * HOUR..(hour + 1) * HOUR, times.end));
            let expected = traces(&schedule, &hours.collect::<Vec<_>>(), &points);
            let (steps, _) = walk(&schedule, times, &points, most);
            prop_assert_eq!(traces(&schedule, &steps, &points), expected);
        }
    }

    #[test]
    fn runs_and_probes_follow_the_points() {
        let points: Vec<_> = (0..200).map(|day| day * 24 * HOUR).collect();
        for (fill, most) in [("none", 10), ("0", 200), ("previous, 30d", 12)] {
            let schedule = schedule("", "sum(v)", fill);
            let (steps, probes) = walk(&schedule, 0..4_800 * HOUR, &points, FEW_POINTS);
            let runs: usize = steps.iter().map(|step| step.runs.len()).sum();
            assert!(runs <= most && probes <= 12, "{fill}: {runs} runs and {probes} probes");
        }
    }

    #[test]
    fn dense_points_are_read_in_the_usual_steps_and_seldom_probed() {
        let schedule = schedule("", "sum(v)", "none");
        let points: Vec<_> = (3_000..4_000).map(|hour| hour * HOUR).collect();
        let (steps, probes) = walk(&schedule, 0..4_000 * HOUR, &points, 0);
        let mut runs = steps.iter().flat_map(|step| &step.runs);
        assert!(runs.all(|run| run.times.end - run.times.start == HOUR));
        assert!(steps.len() < 1_050 && probes < 100, "{} steps and {probes} probes", steps.len());
    }
}
