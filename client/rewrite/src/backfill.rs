//! `quorate cq backfill --overwrite` as a run: it saves the results that it replaces, can be
//! undone, and corrects the queries that read them.
//!
//! Invariants: a result is pruned only if its window is finished, has no expired points, and was
//! just computed without a failure. The query itself must have written it, and there must be
//! [evidence](super::evidence) that its points were deleted. A result on an old boundary of the
//! query's time zone is deleted only if its source is complete, and before its successor is
//! written, so a window never has both.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use quorate_influxql::continuous::{Outcome, Overwrite, Selection};
use quorate_protocol::{boxed, id::Version, message::TagMatch};
use serde::{Deserialize, Serialize};

use super::{
    Advice, Error, Mend, Result,
    compare::{ComparedWindows, ResultComparison, ResultFilter, StoredResult, WindowResults},
    correction::RestoredWindows,
    evidence::DeletionEvidence,
    followers::ClusterQuery,
    impact::QueryImpacts,
    journal::ResultValues,
    kept::{KeptByReason, KeptResultReason, QueryReport},
    matching::{RunDirection, open_from},
    overlap,
    points::{SeriesField, measurement_name},
    side::StorageLocation,
    state::RewriteStage,
    stop,
    windows::WindowSet,
};

/// The results that a backfill overwrites, within the times of its job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Backfill {
    /// The id of the query.
    pub query: u64,
    /// The selected measurements, as in a [`Selection`].
    pub measurements: Vec<String>,
    /// The conditions on the tags of the selected series.
    pub tags: Vec<TagMatch>,
    /// The selected fields.
    pub fields: Vec<String>,
    /// Whether it also deletes the results whose points were all deleted.
    pub prunes: bool,
}

impl Backfill {
    fn selection(&self) -> Selection {
        let Self { measurements, tags, fields, .. } = self.clone();
        Selection { measurements, tags, fields }
    }
}

/// What a backfill has done, or would do.
#[derive(Debug, Default)]
pub struct Overwritten {
    /// The results that are written.
    pub outcome: Outcome,
    /// The number of deleted results.
    pub pruned: u64,
    /// The results without points that `--prune` keeps, because the query has not written them.
    pub foreign: u64,
    /// Those that it keeps because nothing shows that their points were deleted.
    pub unexplained: u64,
    /// The windows that are left out, because their source has results of another query that still
    /// lie on old boundaries of its time zone.
    pub misaligned: Option<Range<i64>>,
    /// The effects on other results.
    pub advice: Advice,
}

impl Overwritten {
    /// Whether no result is added, replaced or deleted.
    pub const fn changes_nothing(&self) -> bool {
        self.outcome.tally.added + self.outcome.tally.replaced + self.pruned == 0
    }
}

/// Goes through the results that a backfill replaces, adds or prunes.
struct BackfillPass<'a> {
    defined: &'a ClusterQuery,
    comparison: ResultComparison<'a>,
    /// The windows that may lose a result because they have no points.
    removable: Range<i64>,
    /// For `--prune`, the deletions in their source.
    pruning: Option<DeletionEvidence<'a>>,
    /// The number of results that take the place of one on an old boundary.
    moved: u64,
    summary: Overwritten,
    kept: KeptByReason,
}

impl BackfillPass<'_> {
    /// Returns the old and the new results of the next windows.
    async fn next(&mut self, progress: &(dyn Fn(i64) + Sync)) -> Result<Option<ResultValues>> {
        let Some(ComparedWindows { times, windows, outcome }) =
            self.comparison.next(progress).await?
        else {
            return Ok(None);
        };
        if let Some(why) = outcome.failures.values().next().filter(|_| self.pruning.is_some()) {
            stop!(
                "--prune requires that all selected results are computed, but some computations \
                 failed: {why}"
            );
        }
        let mut values = ResultValues::default();
        if outcome.failures.is_empty() {
            self.remove_emptied(&windows, &overlap(&times, &self.removable), &mut values);
        }
        self.summary.outcome.tally += outcome.tally;
        self.summary.outcome.failures.extend(outcome.failures);

        let query = &self.defined.query;
        for (start, results) in windows {
            let adds = results.values().any(|pair| {
                pair.stored.is_none() && pair.is_overwritten && !pair.has_only_old_result()
            });

            // A query that chooses its rows may have points for a result at another time.
            let with_points = results.iter().filter(|(_, pair)| pair.computed.is_some());
            let with_points: Vec<_> = with_points.map(|((track, _), _)| track.clone()).collect();

            for ((track, time), pair) in results {
                if pair.removes_old_results {
                    let moved = u64::from(pair.has_only_old_result());
                    self.moved += moved;
                    self.summary.pruned += pair.old_results.len() as u64 - moved;
                    for old in pair.old_results {
                        values.add(&track, old.time, Some(old.value), None);
                    }
                }

                if pair.is_overwritten {
                    values.add(&track, time, pair.stored.map(|stored| stored.value), pair.computed);
                    continue;
                }
                let is_empty = with_points.binary_search(&track).is_err()
                    && self.defined.project(&track.series) == track.series;
                let Some(stored) = pair.stored.filter(|_| is_empty) else { continue };

                match self.pruning.as_mut().filter(|_| self.removable.contains(&start)) {
                    Some(_) if !query.has_marked(stored.version) => self.summary.foreign += 1,
                    Some(evidence) => {
                        if evidence.shows_deletion(&track, time, stored.version) {
                            self.summary.pruned += 1;
                            values.add(&track, time, Some(stored.value), None);
                            continue;
                        }
                        self.summary.unexplained += 1;
                    }
                    None => {}
                }

                // The added results may have the same points under a new name.
                if adds && !query.may_be_filler(&stored.value) {
                    self.kept
                        .entry(KeptResultReason::Emptied)
                        .or_default()
                        .add(query, &track, time);
                }
            }
        }
        Ok(Some(values))
    }

    /// Removes the old results within `times` whose points now all belong to an adjacent window,
    /// and would otherwise count twice.
    fn remove_emptied(
        &mut self,
        windows: &BTreeMap<i64, WindowResults>,
        times: &Range<i64>,
        values: &mut ResultValues,
    ) {
        let query = &self.defined.query;
        let pairs = windows.values().flatten();
        for ((track, _), pair) in
            pairs.filter(|(_, pair)| pair.is_overwritten || pair.stored.is_some())
        {
            for old in &pair.overlapping {
                let start = query.result_window(old.time).start;
                let own = windows.get(&start).and_then(|all| all.get(&(track.clone(), start)));
                if !times.contains(&start) || own.is_some_and(|own| own.computed.is_some()) {
                    continue;
                }

                // The source may never have had the points of an imported result.
                if query.has_marked(old.version) {
                    self.summary.pruned += 1;
                    values.add(track, old.time, Some(old.value.clone()), None);
                } else {
                    let kept = self.kept.entry(KeptResultReason::OldBoundary).or_default();
                    kept.add(query, track, start);
                }
            }
        }
    }
}

impl<'a> Mend<'a> {
    /// Whether this run is a backfill of the query with this id.
    pub(super) fn is_backfilled(&self, query: u64) -> bool {
        self.job().backfill.as_ref().is_some_and(|backfill| backfill.query == query)
    }

    /// Counts what the backfill would do, and plans the corrections of the queries that read its
    /// results. It changes nothing.
    #[boxed]
    pub async fn survey_backfill(&mut self) -> Result<Overwritten> {
        let (backfill, defined) = self.backfill().await?;
        let mut impacts = QueryImpacts::new(self.queries().await?);
        let mut pass = self.backfill_pass(&backfill, &defined).await?;
        while let Some(values) = pass.next(&|time| self.report_time("counting", time)).await? {
            impacts.add_changed(defined.query.target(), &values.old);
            impacts.add_changed(defined.query.target(), &values.new);
        }

        let mut summary = pass.summary;
        summary.advice.results = self.plan_results(RunDirection::Apply, impacts).await?;
        Ok(summary)
    }

    /// Runs the backfill, after [`Self::survey_backfill`]. The call may be cancelled at any moment.
    #[boxed]
    pub async fn apply_backfill(&mut self) -> Result<Overwritten> {
        let began = self.cluster_time().await?;
        self.state.began.get_or_insert(began);
        self.journal.create_files(&self.state)?;
        self.start(RunDirection::Apply)?;

        self.overwrite_results().await.map_err(|why| {
            why.with_progress("the replaced results are saved").help(format!(
                "repeat the same command to continue, or undo it with '{}'",
                self.undo_command()
            ))
        })
    }

    async fn overwrite_results(&mut self) -> Result<Overwritten> {
        let (backfill, defined) = self.backfill().await?;
        let mut pass = self.backfill_pass(&backfill, &defined).await?;
        while let Some(values) = pass.next(&|time| self.report_time("saving", time)).await? {
            self.save_results(&defined, &values, Some(Version::default()))?;
            self.remove_results(defined.query.target(), values.removed()).await?;
        }

        let known = self.client.admin().definitions().await?;
        let Some(stored) = known.queries().find(|stored| stored.id == defined.id) else {
            stop!("the continuous query was dropped during this command");
        };
        let selection = backfill.selection();
        let progress = self.progress;
        let mut outcome = Outcome::default();
        for times in without(self.job().times.clone(), &pass.summary.misaligned) {
            let work = Overwrite::selected(self.client, &known, stored, times, &selection).await;
            let work = work.map_err(Error::new)?;
            let done = work.run(true, |percent| progress("computing", percent, 100)).await;
            let done = done.map_err(Error::new)?;
            outcome.tally += done.tally;
            outcome.failures.extend(done.failures);
        }

        // The computation has found no value where an old result was just deleted.
        let moved = pass.moved.min(outcome.tally.added);
        outcome.tally.added -= moved;
        outcome.tally.replaced += moved;

        let mut advice = self.correct_results(RunDirection::Apply, &RestoredWindows::new()).await?;
        advice.results.insert(0, QueryReport::new(&defined, &pass.kept));
        self.finish(RewriteStage::Finished).await?;
        Ok(Overwritten { outcome, advice, ..pass.summary })
    }

    async fn backfill(&self) -> Result<(Backfill, Arc<ClusterQuery>)> {
        let Some(backfill) = self.job().backfill.clone() else {
            stop!("the saved run is not a backfill")
        };
        let mut queries = self.queries().await?.into_iter();
        let Some(defined) = queries.find(|defined| defined.id == backfill.query) else {
            stop!("the continuous query was dropped during this command");
        };
        Ok((backfill, defined))
    }

    async fn backfill_pass<'p>(
        &self,
        backfill: &Backfill,
        defined: &'p ClusterQuery,
    ) -> Result<BackfillPass<'p>>
    where
        'a: 'p,
    {
        let query = &defined.query;
        let now = self.cluster_time().await?;
        let times = overlap(&self.job().times, &(i64::MIN..now));
        let window = |time| query.schedule.window(time);
        let windows = window(times.start).start..window(times.end.saturating_sub(1)).end;

        let (database, policy) = query.target();
        let horizon = StorageLocation { client: self.client, database, policy, field: None }
            .earliest_accepted_time();
        let unexpired = query.first_unexpired(&self.client.map(), now).max(horizon);
        let removable = overlap(&times, &(unexpired..open_from(query, now)));

        let mut pruning = None;
        if backfill.prunes {
            pruning =
                Some(DeletionEvidence::collect(self.client, query, &windows, &self.others).await?);
        }

        let filter = ResultFilter::selected(defined, backfill.selection());
        let misaligned = self.misaligned_windows(defined, &windows).await?;
        let spans = if times.is_empty() { Vec::new() } else { without(windows, &misaligned) };
        let mut comparison = ResultComparison::new(self.client, filter, spans, false).await?;
        comparison.includes_empty_windows = backfill.prunes;
        let summary = Overwritten { misaligned, ..Overwritten::default() };
        let kept = KeptByReason::new();
        Ok(BackfillPass { defined, comparison, removable, pruning, moved: 0, summary, kept })
    }

    /// Finds the range of `windows` that would be computed wrongly, because a result of another
    /// query lies on an old boundary, and so in another window than its points. A day's total at
    /// 23:00 of the day before would count for that day, or for the previous month.
    async fn misaligned_windows(
        &self,
        defined: &ClusterQuery,
        windows: &Range<i64>,
    ) -> Result<Option<Range<i64>>> {
        let query = &defined.query;
        let mut all: Option<Range<i64>> = None;
        for feeder in self.queries().await? {
            let (database, policy) = feeder.query.target();
            let is_read = query.sources().any(|source| source == feeder.query.target());
            if feeder.id == defined.id || !is_read || !feeder.query.may_have_old_results() {
                continue;
            }

            let mut visit = |track: &SeriesField, time: i64, _: StoredResult| {
                let start = feeder.query.realigned(time, feeder.query.result_window(time).start);
                if start == time {
                    return;
                }
                let first = query.schedule.window(start.min(time));
                let last = query.schedule.window(start.max(time));
                let measurement = measurement_name(&track.series);
                let field = String::from_utf8_lossy(&track.field);
                if first != last && query.reads((database, policy), &measurement, Some(&field)) {
                    let known = all.take().unwrap_or(first.clone());
                    all = Some(known.start.min(first.start)..known.end.max(last.end));
                }
            };
            let times = feeder.query.with_adjacent_windows(windows);
            let mut filter = ResultFilter::at_any_time(&feeder);
            filter.read_stored(self.client, &times, &mut visit).await?;
        }
        Ok(all.map(|all| overlap(&all, windows)).filter(|all| !all.is_empty()))
    }

    /// Reports the percentage of the job's times that lies before `time`.
    fn report_time(&self, step: &'static str, time: i64) {
        let Range { start, end } = self.job().times;
        let done = u128::from(time.clamp(start, end).abs_diff(start));
        (self.progress)(step, (100 * done / u128::from(end.abs_diff(start)).max(1)) as u64, 100);
    }
}

/// The parts of `times` outside `gap`.
fn without(times: Range<i64>, gap: &Option<Range<i64>>) -> Vec<Range<i64>> {
    gap.iter().cloned().collect::<WindowSet>().gaps(times)
}
