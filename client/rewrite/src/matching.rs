//! Decides before a change which results of continuous queries will be computed again after it.
//!
//! > A result that matched its points before the command is computed again after it. Any other
//! > result stays, and is listed.
//!
//! The unit is a query's window, so that no value counts under both its old and its new name.
//!
//! These cases do not follow from the rule at once:
//!
//! - A window stays if its source gives a result that is not stored, or if its query fails or reads
//!   its own results.
//! - A `max` or `mean` may match although its source has lost points. It is then computed from the
//!   remaining points.
//! - A total that includes a moved series is affected from the first moved value to the last,
//!   because the deletion records cover those times.
//! - A window whose source has results that stay is computed again, and named as possibly wrong. If
//!   that would add a result, which would have only a part of the window, it stays.
//! - If a new result does not fit the type of its field, the run only saves it, so that no field
//!   has two units. The conversion of that field computes it again, or takes the saved result where
//!   the points are gone.
//!
//! Invariant: the plans of all queries are made, and are durable, before the first change.

use std::{collections::BTreeSet, sync::Arc};

use quorate_client::Bytes;
use quorate_influxql::continuous::{Place, Query};
use quorate_protocol::shell;
use serde::{Deserialize, Serialize};

use super::{
    Error, MINUTE, Mend, Preview, Result,
    compare::{ResultComparison, ResultFilter, ResultPair, WindowResults},
    followers::ClusterQuery,
    impact::{ChangedField, QueryImpact, QueryImpacts, WindowsBySeries},
    job::RewriteProcedure,
    journal::SavedFile,
    kept::{KeptByReason, KeptResultReason, KeptResults, OwnSelectors, QueryReport, doubtful},
    points::{PointSet, SeriesField},
    side::StorageLocation,
    state::RewriteStage,
    windows::WindowSet,
};

/// For how long after its window a gateway counts a late point, by default.
pub(super) const LATE_POINT_RANGE: i64 = 24 * 60 * MINUTE;

/// Whether a run is applied or undone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunDirection {
    Apply,
    Undo,
}

/// What happens to the affected results of one query.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct QueryPlan {
    /// The id of the query.
    pub(super) query: u64,
    pub(super) target: Place,
    /// The cluster's time when the results were compared.
    pub(super) compared_at: i64,
    pub(super) impact: QueryImpact,
    /// The windows that are computed again.
    pub(super) matched: WindowSet,
    /// The windows that need no remark, because the job's selectors change their results.
    pub(super) unlisted: WindowSet,
    /// The fields that the source gave. A stored value of another field is never removed, because
    /// its name only resembles that of a result.
    pub(super) fields: BTreeSet<Bytes>,
    /// The start of the first window whose source had not begun to expire.
    pub(super) unexpired_from: i64,
    /// The results without points, in a plan of 0.1.10.
    pub(super) older: KeptResults,
    /// The results that are listed whatever a comparison with their points shows.
    #[serde(default)]
    pub(super) listed: KeptByReason,
}

impl QueryPlan {
    /// Whether this result is computed again.
    pub(super) fn computes(&self, series: &Bytes, field: &Bytes, time: i64) -> bool {
        self.matched.contains(time)
            && self.fields.contains(field)
            && self.impact.results.has(series, time)
    }

    /// Returns the reason why a window stays, whatever its results are.
    pub(super) fn obstacle(&self, defined: &ClusterQuery, start: i64) -> Option<KeptResultReason> {
        if defined.reads_itself {
            Some(KeptResultReason::ReadsItself)
        } else if self.impact.moved_out.contains(start) {
            Some(KeptResultReason::MovedOut)
        } else {
            (start < self.unexpired_from).then_some(KeptResultReason::Expiring)
        }
    }
}

/// The start of the first window that a scheduled run has yet to finish.
pub(super) fn open_from(query: &Query, now: i64) -> i64 {
    query.schedule.open_before(query.schedule.next_due(now))
}

/// The results that stay in the queries that were handled so far.
#[derive(Default)]
pub(super) struct KeptUpstreamResults(Vec<(Arc<ClusterQuery>, KeptByReason)>);

impl KeptUpstreamResults {
    pub(super) fn push(&mut self, defined: &Arc<ClusterQuery>, kept: KeptByReason) {
        self.0.push((Arc::clone(defined), kept));
    }

    /// Returns the results of `query` that can depend on those results.
    pub(super) fn dependent(&self, query: &Query) -> WindowsBySeries {
        let mut dependent = WindowsBySeries::default();
        for (feeder, kept) in self.0.iter().filter(|(feeder, _)| feeder.query.feeds(query)) {
            for results in doubtful(kept) {
                dependent.add_dependent(query, feeder.query.target(), results);
            }
        }
        dependent
    }
}

impl Mend<'_> {
    /// Plans the corrections of all queries, unless an earlier process has done that. Returns what
    /// they will do.
    pub(super) async fn plan_results(
        &mut self,
        direction: RunDirection,
        QueryImpacts(mut open): QueryImpacts,
    ) -> Result<Vec<QueryReport>> {
        let mut reports = Vec::new();
        if let Some(plans) = self.saved_plans(direction)? {
            self.plans = Some(plans.into());
            return Ok(reports);
        }

        let of_run = match direction {
            RunDirection::Apply => None,
            RunDirection::Undo => self.journal.files.plans(RunDirection::Apply)?,
        };
        let backfilled = self.job().backfill.as_ref().map(|backfill| backfill.query);
        let uses_selectors = direction == RunDirection::Apply && backfilled.is_none();
        let mut plans = Vec::new();
        let mut comparisons = Vec::new();
        open.reverse();
        while let Some((defined, mut impact)) = open.pop() {
            let query = &defined.query;
            if uses_selectors && impact.inputs.is_empty() {
                impact.inputs = self.emptied_sources(query)?;
            }

            let is_affected = !impact.inputs.is_empty() || !impact.collisions.is_empty();
            let may_cut = uses_selectors
                && self.job().times != (i64::MIN..i64::MAX)
                && (self.writes_results_of(query) || !self.state.cut_results.is_empty());
            if !(is_affected || may_cut) || backfilled == Some(defined.id) {
                continue;
            }

            let of_run = of_run.iter().flatten().find(|plan| plan.query == defined.id);
            let mut plan = self.initial_plan(&defined, impact).await?;
            let mut kept = KeptByReason::new();
            let computed = self.find_matched(&defined, &mut plan, of_run, &mut kept).await?;
            if uses_selectors {
                plan.listed = self.unreached_results(&defined, &plan).await?;
            }

            for (follower, impact) in open.iter_mut().filter(|(own, _)| query.feeds(&own.query)) {
                self.pass_on(query, &plan, &follower.query, impact);
            }
            comparisons.push((defined, kept, computed));
            plans.push(plan);
        }

        for (index, (defined, ..)) in comparisons.iter().enumerate() {
            let conflicts = self.conflicting_results(&defined.query, &plans[index], &plans)?;
            if conflicts.count > 0 {
                plans[index].listed.insert(KeptResultReason::Collided, conflicts);
            }
        }
        let plans: Arc<[QueryPlan]> = plans.into();
        self.plans = Some(Arc::clone(&plans));

        let mut upstream = KeptUpstreamResults::default();
        for (plan, (defined, mut kept, computed)) in plans.iter().zip(comparisons) {
            kept.extend(plan.listed.clone());
            self.add_dependent(&defined, plan, &upstream.dependent(&defined.query), &mut kept)
                .await?;
            reports.push(QueryReport { computed, ..QueryReport::new(&defined, &kept) });
            upstream.push(&defined, kept);
        }
        Ok(reports)
    }

    /// The plans of an earlier process. A run of 0.1.9 has none.
    fn saved_plans(&self, direction: RunDirection) -> Result<Option<Vec<QueryPlan>>> {
        match (direction, self.state.stage) {
            (RunDirection::Apply, RewriteStage::Applying)
            | (RunDirection::Undo, RewriteStage::Undoing) => self.journal.files.plans(direction),
            _ => Ok(None),
        }
    }

    /// Returns the impacts of the values in the run's files.
    pub(super) async fn saved_impacts(&self, direction: RunDirection) -> Result<QueryImpacts> {
        let mut impacts = QueryImpacts::new(self.queries().await?);
        if impacts.0.is_empty() || self.saved_plans(direction)?.is_some() {
            return Ok(impacts);
        }

        // The state of an interrupted undo of 0.1.7 does not record how many pieces it began with.
        let undone_since = (direction == RunDirection::Undo).then(|| self.state.ordering_time());
        let pieces = match undone_since.and(self.state.began) {
            Some(_) => self.state.begun_pieces(),
            None => &self.state.pieces,
        };
        for piece in pieces {
            let before = self.journal.files.load_file(piece, SavedFile::Before)?;
            impacts.add_selected(self.job(), &piece.policy, &before.points, undone_since)?;
        }

        for piece in self.state.results.iter().filter(|piece| self.is_backfilled(piece.query)) {
            let values = self.journal.files.load_results(piece)?;
            impacts.add_changed(&piece.place, &values.old);
            impacts.add_changed(&piece.place, &values.new);
        }
        Ok(impacts)
    }

    async fn initial_plan(
        &self,
        defined: &ClusterQuery,
        mut impact: QueryImpact,
    ) -> Result<QueryPlan> {
        let query = &defined.query;
        let now = self.cluster_time().await?;

        // The target accepts no write before its horizon, and drops those results soon.
        let (database, policy) = query.target();
        let horizon = StorageLocation { client: self.client, database, policy, field: None }
            .earliest_accepted_time();
        let writable = std::iter::once(horizon..i64::MAX).collect();
        impact.results = impact.results.within(&writable);

        Ok(QueryPlan {
            query: defined.id,
            target: query.target().clone(),
            compared_at: now,
            impact,
            unexpired_from: query.first_unexpired(&*self.map().await?, now),
            ..QueryPlan::default()
        })
    }

    /// Compares the affected results with their points, and fills in the windows of `plan`. Returns
    /// the number of results that will be computed again. An undo passes the plan of its run.
    async fn find_matched(
        &self,
        defined: &ClusterQuery,
        plan: &mut QueryPlan,
        of_run: Option<&QueryPlan>,
        kept: &mut KeptByReason,
    ) -> Result<u64> {
        let query = &defined.query;
        let selectors = self.own_selectors(query)?;
        let affected = plan.impact.results.windows();
        let filter = ResultFilter::affected(defined, &plan.impact, &plan.impact.results);
        let mut comparison =
            ResultComparison::new(self.client, filter, affected.iter().collect(), true).await?;

        let mut count = 0;
        let mut staying = plan.impact.moved_out.clone();
        staying.add(i64::MIN..if defined.reads_itself { i64::MAX } else { plan.unexpired_from });
        let mut unlisted = WindowSet::default();
        if let Some(of_run) = of_run {
            // What the run has left as it was is right again after the undo.
            unlisted.extend(of_run.unlisted.iter());
            unlisted.add(i64::MIN..of_run.unexpired_from);
        }

        // The windows with a stored value in a field that the source has not given so far.
        let mut strange = WindowsBySeries::default();
        let mut fields = of_run.map(|of_run| of_run.fields.clone()).unwrap_or_default();
        while let Some(chunk) = comparison.next(&|_| self.step("computing")).await? {
            let failure = chunk.outcome.failures.into_values().next().map(KeptResultReason::Failed);
            if failure.is_some() {
                staying.add(chunk.times);
            }
            let pairs = chunk.windows.values().flatten();
            let computed = pairs.filter(|(_, pair)| pair.computed.is_some());
            fields.extend(computed.map(|((track, _), _)| track.field.clone()));

            for (start, mut results) in chunk.windows {
                let window = query.schedule.window(start);
                results.retain(|(track, _), _| {
                    let is_known = failure.is_some() || fields.contains(&track.field);
                    if !is_known {
                        strange.add(&track.field, [window.clone()]);
                    }
                    is_known
                });

                let stored = || results.iter().filter(|(_, pair)| pair.stored.is_some());
                let is_selected = stored().next().is_some()
                    && stored().all(|((track, time), _)| selectors.select(track, *time));
                if is_selected {
                    unlisted.add(window.clone());
                }

                let reason = plan.obstacle(defined, start).or_else(|| failure.clone());
                let is_matched = self.is_matched(defined, plan, of_run, start, &results)
                    && !self.is_left_to_selectors(defined, plan, &selectors, &results);
                if reason.is_none() && is_matched {
                    count += stored().count() as u64;
                    continue;
                }

                staying.add(window);
                if !unlisted.contains(start) {
                    let kept =
                        kept.entry(reason.unwrap_or(KeptResultReason::Unmatched)).or_default();
                    let old = results.iter().filter(|(_, pair)| pair.has_only_old_result());
                    for ((track, time), _) in stored().chain(old) {
                        kept.add(query, track, *time);
                    }
                }
            }
        }

        for field in &fields {
            staying.extend(strange.0.get(field).into_iter().flat_map(WindowSet::iter));
        }
        plan.matched = affected.iter().flat_map(|times| staying.gaps(times)).collect();
        plan.unlisted = unlisted;
        plan.fields = fields;
        Ok(count)
    }

    /// Whether the results of a window count as matching their points.
    fn is_matched(
        &self,
        defined: &ClusterQuery,
        plan: &QueryPlan,
        of_run: Option<&QueryPlan>,
        start: i64,
        results: &WindowResults,
    ) -> bool {
        let query = &defined.query;
        let mut stored = results.values().filter_map(|pair| pair.stored.as_ref());
        match of_run {
            // An unfinished run may have changed the points, and not yet their results.
            Some(of_run)
                if of_run.matched.contains(start) && self.state.stage == RewriteStage::Applying =>
            {
                return true;
            }
            Some(of_run) if of_run.matched.contains(start) => {}
            // A correction by hand may have begun to match through the run. It still stays.
            Some(of_run) if of_run.impact.results.0.values().any(|own| own.contains(start)) => {
                let since = of_run.compared_at.unsigned_abs();
                let mut versions = stored.clone().map(|stored| stored.version);
                if !versions.any(|version| query.has_marked(version) && version.0 > since) {
                    return false;
                }
            }
            _ => {}
        }

        // The next scheduled run would overwrite an open window anyway.
        if start >= open_from(query, plan.compared_at) {
            return true;
        }

        // A result that lacks a recent late point is about to be corrected by its gateway.
        let is_recent = query.schedule.window(start).end > plan.compared_at - LATE_POINT_RANGE;
        let awaits_gateway = is_recent && stored.next().is_some();
        let matches = |pair: &ResultPair| {
            pair.matches(defined) || (awaits_gateway && pair.follows_late_points)
        };
        results.values().all(matches)
    }

    /// Whether the job's selectors take a result of a window to a name that the query does not
    /// give it, or convert it. A computed result would then be a second one, or hinder the undo.
    fn is_left_to_selectors(
        &self,
        defined: &ClusterQuery,
        plan: &QueryPlan,
        selectors: &OwnSelectors,
        results: &WindowResults,
    ) -> bool {
        let job = self.job();
        let leaves_query = |track: &SeriesField, time| match job.procedure() {
            RewriteProcedure::Overwrite => false,
            RewriteProcedure::Retype(_) => true,
            RewriteProcedure::Relocate => !job.target(track).is_ok_and(|target| {
                plan.impact.results.has(&target.series, time)
                    && plan.impact.concerns(&defined.query, &target.field)
            }),
        };
        selectors.select_any()
            && results.iter().any(|((track, time), pair)| {
                pair.stored.is_some()
                    && selectors.select(track, *time)
                    && leaves_query(track, *time)
            })
    }

    /// Adds the results that `plan` computes again to the impact on a query that reads them.
    fn pass_on(
        &self,
        feeder: &Query,
        plan: &QueryPlan,
        follower: &Query,
        impact: &mut QueryImpact,
    ) {
        let place = feeder.target();
        let (database, policy) = place;

        // After a move, the results may have fields that the source has not given before.
        let known = plan.fields.iter().map(|name| Some(String::from_utf8_lossy(name).into_owned()));
        let fields: Vec<Option<String>> = if self.job().leaves_field() || plan.fields.is_empty() {
            vec![None]
        } else {
            known.collect()
        };

        let mut is_read = false;
        for input in &plan.impact.inputs {
            let measurement = feeder.result_measurement(&input.measurement);
            for field in &fields {
                if follower.reads((database, policy), measurement, field.as_deref()) {
                    is_read = true;
                    impact.inputs.insert(ChangedField {
                        place: place.clone(),
                        measurement: measurement.to_owned(),
                        field: field.clone(),
                    });
                }
            }
        }
        if is_read {
            let changed = plan.impact.results.within(&plan.matched);
            impact.results.add_dependent(follower, place, &changed);
        }
    }

    /// Returns the values that are no results which the command will compute again. A query may
    /// replace such a result at any time, which is no reason to stop.
    pub(super) fn without_planned(
        &self,
        location: StorageLocation<'_>,
        points: &PointSet,
    ) -> PointSet {
        let plans = self.plans.iter().flat_map(|plans| plans.iter());
        let place = (location.database.to_owned(), location.policy.to_owned());
        let plans: Vec<&QueryPlan> = plans.filter(|plan| plan.target == place).collect();
        points.filter(&|track, time| {
            !plans.iter().any(|plan| plan.computes(&track.series, &track.field, time))
        })
    }

    /// Adds an obstacle if the job's condition on values matches results of a query whose source
    /// the job covers too. A limit for points means nothing for their sums.
    pub(super) fn check_condition_spares_results(
        &self,
        queries: &QueryImpacts,
        preview: &mut Preview,
    ) -> Result<()> {
        let job = self.job();
        let Some((filter, measurement)) = job.filter.as_ref().zip(job.measurement.as_ref()) else {
            return Ok(());
        };
        let policies = self.policies()?;
        let tested = filter.fields();

        // Each query that reads covered values, directly or through others, with their policy.
        let mut fed = Vec::<(&Query, &String)>::new();
        for (defined, _) in &queries.0 {
            let query = &defined.query;
            let inherited = fed.iter().find(|(feeder, _)| feeder.feeds(query));
            let source = inherited.map(|(_, policy)| *policy).or_else(|| {
                let field = job.field.as_deref();
                policies.iter().find(|own| query.reads((&job.database, own), measurement, field))
            });
            let Some(source) = source else { continue };
            fed.push((query, source));

            let (_, target) = query.target();
            let is_written = |field: &[u8]| {
                let field = String::from_utf8_lossy(field);
                query.writes(&self.place(target), measurement, Some(&field))
            };
            let matches_results = self.counts().iter().any(|counts| counts.policy == *target)
                && tested.iter().any(|field| is_written(field))
                && job.field.as_ref().is_none_or(|field| is_written(field.as_bytes()));
            if !matches_results || (source == target && job.field.is_some()) {
                continue;
            }

            let way = if source == target {
                "name the field to change with --field".to_owned()
            } else {
                let points = shell::option("--rp", source);
                let results = shell::option("--rp", target);
                format!("add {points} for the points, or {results} for the results")
            };
            let name = &defined.name;
            preview.add_obstacle(
                "results",
                Error::new(format!(
                    "--where also matches results of the continuous query {name:?} in policy \
                     {target:?}, and a threshold for raw points may be wrong for aggregates"
                ))
                .help(way),
            );
        }
        Ok(())
    }
}
