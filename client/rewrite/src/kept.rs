//! Names the results of a continuous query that a command leaves as they are.
//!
//! Invariant: a result that may be wrong after the command is named. The command's own selectors
//! leave a result right, unless it collides with another. They do not rewrite a result whose window
//! `--from` or `--to` cuts.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use quorate_client::{Bytes, Query as Read};
use quorate_influxql::continuous::{Place, Query, Selection};
use quorate_protocol::{
    schema::FieldType,
    select::{Condition, Grid, Matcher},
};
use serde::{Deserialize, Serialize};

use super::{
    Error, Mend, OnConflict, Result,
    compare::{ResultFilter, StoredResult},
    evidence::tests_only_kept_tags,
    followers::ClusterQuery,
    impact::{ChangedField, QueryImpact, WindowsBySeries},
    matching::QueryPlan,
    points::{SeriesField, covering_range, measurement_name},
    senders::EARLIEST_ROUNDED_WRITE,
    side::StorageLocation,
};

/// Why a result is not computed again. Saved plans store the variants by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum KeptResultReason {
    Unmatched,
    Expiring,
    Older,
    MovedOut,
    Partial,
    ReadsItself,
    OtherType,
    Failed(String),
    Emptied,
    /// The result may be computed again, but from results that stay.
    Dependent,
    /// `--from` or `--to` cuts the window.
    Cut,
    /// The same, but the result still has its points, and the command changes neither.
    CutUnchanged,
    /// Another result meets this one at its new name.
    Collided,
    /// Another writer's result lies on an old boundary of the time zone, and its window is empty.
    OldBoundary,
}

impl KeptResultReason {
    fn description(&self) -> String {
        let text = match self {
            Self::Unmatched => "a result of the window did not match its points",
            Self::Expiring => "the points of the window have begun to expire",
            Self::Older => {
                "the results are older than their source points, or those points no longer exist"
            }
            Self::MovedOut => "points have moved to a place that the query does not read",
            Self::Partial => "only a part of the window has the new name",
            Self::ReadsItself => "the query reads its own results",
            Self::OtherType => {
                "the field's current type cannot hold the new results, which are stored when the \
                 field is converted"
            }
            Self::Failed(why) => return format!("the query fails: {why}"),
            Self::Emptied => {
                "the window now has other results, and the old results have no source points"
            }
            Self::Dependent => {
                "they are computed from results of another query that were not computed again"
            }
            Self::Cut => "--from or --to cuts the window, which is not computed again",
            Self::CutUnchanged => {
                "the command changes no point of the window, which --from or --to cuts"
            }
            Self::Collided => {
                "two results collide in a window that is not computed again, and --on-conflict \
                 overwrite keeps one of the two results and does not add them"
            }
            Self::OldBoundary => {
                "the window has no points, and its result from other rules of the time zone was \
                 not written by this query"
            }
        };
        text.to_owned()
    }
}

/// Some stored results of one query.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct KeptResults {
    pub(super) results: WindowsBySeries,
    fields: BTreeSet<String>,
    pub(super) count: u64,
}

impl KeptResults {
    pub(super) fn add(&mut self, query: &Query, track: &SeriesField, time: i64) {
        self.results.add(&track.series, [query.schedule.window(time)]);
        self.fields.insert(String::from_utf8_lossy(&track.field).into_owned());
        self.count += 1;
    }
}

pub(super) type KeptByReason = BTreeMap<KeptResultReason, KeptResults>;

/// The results that may be wrong, and so cast doubt on those that are computed from them.
pub(super) fn doubtful(kept: &KeptByReason) -> impl Iterator<Item = &WindowsBySeries> {
    let doubtful = kept.iter().filter(|(reason, _)| **reason != KeptResultReason::CutUnchanged);
    doubtful.map(|(_, own)| &own.results)
}

/// What a command does to the results of one continuous query.
#[derive(Clone, Debug)]
pub struct QueryReport {
    /// The database of the query.
    pub database: String,
    /// The name of the query.
    pub name: String,
    /// The policy of the results.
    pub policy: String,
    /// The number of results that are computed again.
    pub computed: u64,
    /// The number of results that are removed, because they have no points left.
    pub removed: u64,
    /// The results that may be wrong, by reason.
    pub remarks: Vec<Remark>,
}

/// The results of one query that may be wrong for one reason.
#[derive(Clone, Debug)]
pub struct Remark {
    /// The number of results.
    pub count: u64,
    /// The series that have such results.
    pub series: Vec<String>,
    /// The fields that have such results.
    pub fields: Vec<String>,
    /// The times of their windows.
    pub windows: Vec<Range<i64>>,
    /// The reason, as text for the user.
    pub why: String,
    /// Whether the command has left them as they were.
    pub stays: bool,
}

impl QueryReport {
    pub(super) fn new(defined: &ClusterQuery, kept: &KeptByReason) -> Self {
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        let named = kept.iter().filter(|(_, kept)| kept.count > 0);
        let remarks = named.map(|(reason, kept)| Remark {
            count: kept.count,
            series: kept.results.0.keys().map(text).collect(),
            fields: kept.fields.iter().cloned().collect(),
            windows: kept.results.windows().iter().collect(),
            why: reason.description(),
            stays: !matches!(
                reason,
                KeptResultReason::Dependent | KeptResultReason::Cut | KeptResultReason::Collided
            ),
        });

        let (_, policy) = defined.query.target();
        Self {
            database: defined.query.database().to_owned(),
            name: defined.name.clone(),
            policy: policy.clone(),
            computed: 0,
            removed: 0,
            remarks: remarks.collect(),
        }
    }
}

/// A field of results that must be converted to another type. Its query cannot store anything until
/// then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    /// The database and the policy of the results.
    pub place: Place,
    /// The measurement of the results.
    pub measurement: String,
    /// The name of the field.
    pub field: String,
    /// The type that the field needs.
    pub kind: FieldType,
}

/// Tests whether the selectors of a job change a result themselves.
pub(super) struct OwnSelectors {
    /// The measurements in the query's target in which the job has saved values, or has left cut
    /// results.
    measurements: BTreeSet<String>,
    field: Option<String>,
    tags: Matcher,
    times: Range<i64>,
    /// See [`Job::cut_result_time`](super::Job::cut_result_time).
    cut_time: Option<i64>,
}

impl OwnSelectors {
    pub(super) fn select(&self, track: &SeriesField, time: i64) -> bool {
        self.times.contains(&time) && self.cut_time != Some(time) && self.select_track(track)
    }

    /// Whether they select this series and field at some time.
    fn select_track(&self, track: &SeriesField) -> bool {
        self.field.as_ref().is_none_or(|field| track.field == *field)
            && self.measurements.contains(&measurement_name(&track.series))
            && self.tags.decide(&track.series) == Some(true)
    }

    pub(super) fn select_any(&self) -> bool {
        !self.measurements.is_empty()
    }
}

impl Mend<'_> {
    pub(super) fn own_selectors(&self, query: &Query) -> Result<OwnSelectors> {
        // A condition on values is not meant for results, and stops a command that it lets match.
        let mut selectors = self.unfiltered_selectors(query)?;
        if self.job().filter.is_some() {
            selectors.measurements.clear();
        }
        Ok(selectors)
    }

    /// Like [`Self::own_selectors`], but as if every value met the job's condition on values.
    fn unfiltered_selectors(&self, query: &Query) -> Result<OwnSelectors> {
        let job = self.job();
        let tags = Matcher::new(&Condition::All(job.tags.clone()));

        let all = self.counts().iter().chain(&self.state.cut_results);
        let in_target = all.filter(|counts| self.place(&counts.policy) == *query.target());
        Ok(OwnSelectors {
            measurements: in_target.map(|counts| counts.measurement.clone()).collect(),
            field: job.field.clone(),
            tags: tags.map_err(Error::new)?,
            times: job.times.clone(),
            cut_time: job.cut_result_time(query),
        })
    }

    /// Whether the job leaves all results of a query right, because it changes only types, or tags
    /// that the query ignores.
    fn is_irrelevant_to(&self, defined: &ClusterQuery) -> bool {
        let job = self.job();
        let is_ignored = |key: &String| {
            !defined.query.keeps_tag(key.as_bytes()) && !defined.text.contains(key.as_str())
        };
        job.change.as_ref().is_some_and(|change| {
            change.scale.is_none() && !job.leaves_field() && change.tags.keys().all(is_ignored)
        })
    }

    /// Returns the sources that the job selects, for a query of which it changes no point. Their
    /// points may have expired, while the job changes other values, such as some of the results.
    pub(super) fn emptied_sources(&self, query: &Query) -> Result<BTreeSet<ChangedField>> {
        let job = self.job();
        let mut sources = BTreeSet::new();
        if job.filter.is_some() || self.is_empty() {
            return Ok(sources);
        }

        let map = self.client.map();
        for policy in self.policies()? {
            // A wildcard would read any field, also one that only the results have.
            if job.field.is_some() && self.field_in(&map, &policy).is_none() {
                continue;
            }

            let schema = map.schema_named(&job.database, Some(&policy)).unwrap_or_default();
            let all = schema.measurements.iter();
            let measurements = match &job.measurement {
                Some(named) => vec![named.clone()],
                None => all.map(|own| String::from_utf8_lossy(&own.name).into_owned()).collect(),
            };
            for measurement in measurements {
                if query.reads((&job.database, &policy), &measurement, job.field.as_deref()) {
                    let place = self.place(&policy);
                    sources.insert(ChangedField { place, measurement, field: job.field.clone() });
                }
            }
        }
        Ok(sources)
    }

    /// Finds the stored results that the job would have affected if their points still existed, and
    /// those whose window `--from` or `--to` cuts, unless `plan` computes them again.
    pub(super) async fn unreached_results(
        &self,
        defined: &ClusterQuery,
        plan: &QueryPlan,
    ) -> Result<KeptByReason> {
        let job = self.job();
        let query = &defined.query;
        let impact = &plan.impact;
        let selectors = self.unfiltered_selectors(query)?;
        let is_relevant = !impact.inputs.is_empty() && !self.is_irrelevant_to(defined);
        let mut kept = KeptByReason::new();
        if !is_relevant && !selectors.select_any() {
            return Ok(kept);
        }

        // A result has the time at which its window begins, which may be before `--from`, or that
        // of a selected point, which may be after `--to`.
        let (database, policy) = query.target();
        let horizon = StorageLocation { client: self.client, database, policy, field: None }
            .earliest_accepted_time();
        let first = query.schedule.window(job.times.start).start;
        let last = query.schedule.window(job.times.end.min(self.now()).saturating_sub(1));
        let times = first.max(horizon)..last.end;

        let kept_tags = job.tags.iter().filter(|tag| tests_only_kept_tags(tag, query));
        let kept_tags: Vec<Condition> = kept_tags.cloned().collect();
        let spans = self.spans_of_points(query, impact, &kept_tags, first).await?;

        // If the job changes all points of a series of results, its other windows have none.
        let is_direct = |input: &ChangedField| {
            let mut all = self.counts().iter();
            all.any(|own| {
                self.place(&own.policy) == input.place && own.measurement == input.measurement
            })
        };
        let changes_all_points = job.filter.is_none()
            && kept_tags.len() == job.tags.len()
            && self.state.spared == 0
            && self.state.decisions.as_ref().is_some_and(BTreeMap::is_empty)
            && impact.inputs.iter().all(is_direct);
        let settled_until = self.now() + EARLIEST_ROUNDED_WRITE;

        let tag_matches = kept_tags.iter().flat_map(Condition::implied_tags).collect();
        let tags = Matcher::new(&Condition::All(kept_tags)).map_err(Error::new)?;
        let mut visit = |track: &SeriesField, time, stored: StoredResult| {
            let series = defined.project(&track.series);
            let window = query.schedule.window(time);
            let is_cut = window.start < job.times.start || job.times.end < window.end;
            let is_in_gap = changes_all_points
                && !is_cut
                && window.end < settled_until.min(job.times.end)
                && impact.results.0.contains_key(&series);
            let is_outside = spans.get(&series).is_none_or(|span| !span.contains(&time));
            let has_no_points = (is_outside || is_in_gap) && !query.may_be_filler(&stored.value);
            let lacks_points = has_no_points || time < plan.unexpired_from;

            let is_selected = selectors.select(track, time);
            let is_changed = is_selected || impact.results.has(&series, time);
            let reason = match (is_cut, is_changed, lacks_points) {
                (true, false, false) => KeptResultReason::CutUnchanged,
                (true, ..) => KeptResultReason::Cut,
                (false, false, true) => KeptResultReason::Older,
                (false, ..) => return,
            };

            let is_derived = is_relevant
                && tags.decide(&series) == Some(true)
                && impact.concerns(query, &track.field);
            let is_concerned = is_derived || selectors.select_track(track);
            if is_concerned && !plan.computes(&series, &track.field, time) {
                let kept = kept.entry(reason).or_default();
                kept.add(query, track, time);

                // Later queries read a selected result under its new name.
                if is_selected && let Ok(moved) = job.target_series(&track.series) {
                    kept.results.add(&moved, [window]);
                }
            }
        };

        let names = impact.inputs.iter().map(|input| query.result_measurement(&input.measurement));
        let measurements = names.map(str::to_owned).chain(selectors.measurements.clone()).collect();
        let fields = job.field.iter().filter(|_| !is_relevant).cloned().collect();
        let selection = Selection { measurements, tags: tag_matches, fields };
        let mut filter = ResultFilter::selected(defined, selection);
        filter.read_stored(self.client, &times, &mut visit).await?;
        Ok(kept)
    }

    /// Counts the results that were computed again under a name that the job moves away, as in a
    /// window that `--to` cuts. They are right there, and no values that the job has left.
    pub(super) async fn recomputed_in_source(&self) -> Result<u64> {
        let job = self.job();
        let mut found = BTreeSet::new();
        for defined in self.queries().await? {
            let mut plans = self.plans.iter().flat_map(|plans| plans.iter());
            let Some(plan) = plans.find(|plan| plan.query == defined.id) else { continue };
            if !self.policies()?.iter().any(|policy| self.place(policy) == plan.target) {
                continue;
            }

            // A result that was skipped for a collision or a cut is not among the saved values.
            let mut selectors = self.own_selectors(&defined.query)?;
            selectors.cut_time = None;
            let skipped = plan.impact.collisions.keys();
            selectors.measurements.extend(skipped.map(|track| measurement_name(&track.series)));

            let mut visit = |track: &SeriesField, time, _| {
                if selectors.select(track, time)
                    && plan.computes(&track.series, &track.field, time)
                    && job.target(track).is_ok_and(|target| target != *track)
                {
                    found.insert((track.clone(), time));
                }
            };
            let mut filter = ResultFilter::affected(&defined, &plan.impact, &plan.impact.results);
            filter.read_stored(self.client, &job.times, &mut visit).await?;
        }
        Ok(found.len() as u64)
    }

    /// For each series of results, returns the windows from its first source point to its last one,
    /// between `from` and the end of the job's times.
    async fn spans_of_points(
        &self,
        query: &Query,
        impact: &QueryImpact,
        tags: &[Condition],
        from: i64,
    ) -> Result<BTreeMap<Bytes, Range<i64>>> {
        let times = &self.job().times;
        let map = self.client.map();
        let mut spans = BTreeMap::<Bytes, Range<i64>>::new();
        for ChangedField { place, measurement, field } in &impact.inputs {
            let (database, policy) = place;
            let schema = map.schema_named(database, Some(policy)).unwrap_or_default();
            if schema.measurement(measurement.as_bytes()).is_none() {
                continue;
            }

            // The last window may have its points only after the times of the job.
            let is_bounded = times.end < self.now();
            let read = Read {
                policy: Some(policy.clone()),
                measurement: Some(measurement.clone().into()),
                fields: field.iter().cloned().map(Bytes::from).collect(),
                condition: tags.iter().cloned().reduce(Condition::and),
                from,
                to: if is_bounded { query.schedule.window(times.end).end } else { i64::MAX },
                ..Read::all(database)
            };
            let mut stream = self.client.aggregate_by(read, Grid::WHOLE).await?;
            while let Some(found) = stream.next().await.transpose()? {
                let Some(result) = query.result_key(place, &found.key, None) else { continue };
                let windows = found.fields.iter().flat_map(|field| &field.windows);
                let all = windows.map(|(_, window)| window.first.0..window.last.0 + 1);
                if let Some(span) =
                    all.reduce(covering_range).map(|times| query.schedule.affected(times))
                {
                    let known = spans.entry(result.into()).or_insert_with(|| span.clone());
                    *known = covering_range(known.clone(), span);
                }
            }
        }
        Ok(spans)
    }

    /// Returns the collisions among the results of `plan` that are conflicts, because no plan
    /// computes both results again. Names do not always tell which query has written a result.
    pub(super) fn conflicting_results(
        &self,
        query: &Query,
        plan: &QueryPlan,
        plans: &[QueryPlan],
    ) -> Result<KeptResults> {
        let is_computed = |track: &SeriesField, time| {
            plans.iter().any(|own| {
                own.target == plan.target && own.computes(&track.series, &track.field, time)
            })
        };

        let mut conflicts = KeptResults::default();
        for (source, times) in &plan.impact.collisions {
            let target = self.job().target(source)?;
            for &time in times {
                if !is_computed(source, time) || !is_computed(&target, time) {
                    conflicts.add(query, &target, time);
                    conflicts.results.add(&source.series, [query.schedule.window(time)]);
                }
            }
        }
        Ok(conflicts)
    }

    pub(super) fn has_conflicting_results(&self) -> bool {
        let mut plans = self.plans.iter().flat_map(|plans| plans.iter());
        plans.any(|plan| plan.listed.contains_key(&KeptResultReason::Collided))
    }

    /// Adds the stored results to `kept` that are computed from results which stay, unless they are
    /// named already.
    pub(super) async fn add_dependent(
        &self,
        defined: &ClusterQuery,
        plan: &QueryPlan,
        dependent: &WindowsBySeries,
        kept: &mut KeptByReason,
    ) -> Result<()> {
        // An overwritten result is missing even from a total that ignores its tags.
        let overwrites = self.choices.on_conflict == Some(OnConflict::Overwrite)
            && self.has_conflicting_results();
        let is_relevant = overwrites || !self.is_irrelevant_to(defined);
        let Some(times) = dependent.windows().iter().reduce(covering_range) else { return Ok(()) };

        let query = &defined.query;
        let selectors = self.own_selectors(query)?;
        let mut found = KeptResults::default();
        let mut visit = |track: &SeriesField, time, _| {
            let is_named = doubtful(kept).any(|named| named.has(&track.series, time));

            // A computation replaces the value that the selectors have given a result.
            let is_affected = plan.computes(&track.series, &track.field, time)
                || (is_relevant && !selectors.select(track, time));
            if is_affected && !is_named {
                found.add(query, track, time);
            }
        };
        let mut filter = ResultFilter::affected(defined, &plan.impact, dependent);
        filter.read_stored(self.client, &times, &mut visit).await?;

        kept.insert(KeptResultReason::Dependent, found);
        Ok(())
    }
}
