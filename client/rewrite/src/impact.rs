//! Derives which results of a continuous query a change of stored values can affect.
//!
//! A *result* is the value that a query stores for one series, field and window. A *place* is a
//! database with a retention policy.
//!
//! Invariant: an impact includes every result to which a changed value contributes, under its old
//! or its new names. The module is pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use quorate_client::Bytes;
use quorate_influxql::continuous::{Place, Query, Selection};
use quorate_protocol::point::key::SeriesName;
use serde::{Deserialize, Serialize};

use super::{
    Job, Result,
    followers::ClusterQuery,
    pairs,
    points::{PointSet, SeriesField, TimedValue, measurement_name},
    recomputed::narrowest_tag,
    windows::WindowSet,
};

/// Some series of results, each with an exact set of windows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct WindowsBySeries(#[serde(with = "pairs")] pub(super) BTreeMap<Bytes, WindowSet>);

impl WindowsBySeries {
    pub(super) fn add(&mut self, series: &Bytes, windows: impl IntoIterator<Item = Range<i64>>) {
        for window in windows {
            self.0.entry(series.clone()).or_default().add(window);
        }
    }

    pub(super) fn has(&self, series: &Bytes, time: i64) -> bool {
        self.0.get(series).is_some_and(|windows| windows.contains(time))
    }

    /// The windows of all series together.
    pub(super) fn windows(&self) -> WindowSet {
        self.0.values().flat_map(WindowSet::iter).collect()
    }

    pub(super) fn within(&self, windows: &WindowSet) -> Self {
        let mut inside = Self::default();
        for (series, own) in &self.0 {
            inside.add(series, own.iter().flat_map(|times| windows.within(times)));
        }
        inside
    }

    /// Adds the results of `query` that can depend on these results in `place`.
    pub(super) fn add_dependent(&mut self, query: &Query, place: &Place, source: &Self) {
        for (series, windows) in &source.0 {
            if let Some(result) = query.result_key(place, series, None) {
                let affected = windows.iter().map(|times| query.schedule.affected(times));
                self.add(&result.into(), affected);
            }
        }
    }

    /// Returns a selection that includes all of these series, and few others.
    pub(super) fn selection(&self) -> Selection {
        let series: Vec<Bytes> = self.0.keys().cloned().collect();
        let names: BTreeSet<String> = series.iter().map(|key| measurement_name(key)).collect();
        Selection {
            measurements: names.into_iter().collect(),
            tags: narrowest_tag(&series).into_iter().collect(),
            fields: Vec::new(),
        }
    }
}

fn may_write(query: &Query, place: &Place, track: &SeriesField) -> bool {
    let field = String::from_utf8_lossy(&track.field);
    query.writes(place, &measurement_name(&track.series), Some(&field))
}

/// A field of a query's source whose values change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ChangedField {
    pub(super) place: Place,
    pub(super) measurement: String,
    /// `None` stands for all fields.
    pub(super) field: Option<String>,
}

/// The effect that a change of a query's source has on the results of that query.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct QueryImpact {
    /// The results to which the values contribute, before or after the change.
    pub(super) results: WindowsBySeries,
    pub(super) inputs: BTreeSet<ChangedField>,
    /// The windows from which values move to a place that the query does not read.
    pub(super) moved_out: WindowSet,
    /// The values that would move to the place of a result, by their old names.
    #[serde(skip)]
    pub(super) collisions: BTreeMap<SeriesField, Vec<i64>>,
}

impl QueryImpact {
    /// Whether the changed values may contribute to the result field of this name.
    pub(super) fn concerns(&self, query: &Query, result: &[u8]) -> bool {
        let result = String::from_utf8_lossy(result);
        self.inputs.iter().any(|ChangedField { place, measurement, field }| match field {
            Some(field) => query.derives(place, measurement, field, &result),
            None => query.may_write_field(&result),
        })
    }

    /// Adds the values of a track. Returns whether the query reads them.
    fn add(
        &mut self,
        query: &Query,
        place: &Place,
        track: &SeriesField,
        values: &[TimedValue],
    ) -> bool {
        let field = String::from_utf8_lossy(&track.field).into_owned();
        let Some(result) = query.result_key(place, &track.series, Some(&field)) else {
            return false;
        };

        self.results.add(&result.into(), affected_windows(query, values));
        self.inputs.insert(ChangedField {
            place: place.clone(),
            measurement: measurement_name(&track.series),
            field: Some(field),
        });
        true
    }

    /// Adds the totals that include a moving series, at all times of its deletion records. Those
    /// cover the gaps between its values, where older results would no longer follow late points.
    fn add_totals(&mut self, query: &Query, place: &Place, track: &SeriesField, times: Range<i64>) {
        let is_total =
            SeriesName::parse(&track.series).tags.iter().any(|(key, _)| !query.keeps_tag(key));
        if let Some(result) = query.result_key(place, &track.series, None).filter(|_| is_total) {
            self.results.add(&result.into(), [query.schedule.affected(times)]);
        }
    }
}

/// Returns the windows whose results can depend on these ascending values.
fn affected_windows(query: &Query, mut values: &[TimedValue]) -> Vec<Range<i64>> {
    let mut windows = Vec::new();
    while let [first, rest @ ..] = values {
        let window = query.schedule.window(first.time);
        values = &rest[rest.partition_point(|timed| timed.time < window.end)..];
        windows.push(query.schedule.affected(window));
    }
    windows
}

/// All continuous queries, each after those that feed it, with the impact of the values that a
/// command changes itself.
#[derive(Default)]
pub(super) struct QueryImpacts(pub(super) Vec<(Arc<ClusterQuery>, QueryImpact)>);

impl QueryImpacts {
    pub(super) fn new(queries: Vec<Arc<ClusterQuery>>) -> Self {
        Self(queries.into_iter().map(|defined| (defined, QueryImpact::default())).collect())
    }

    /// Whether a track in `place` may hold totals, or results that are computed from other results.
    pub(super) fn has_totals(&self, place: &Place, track: &SeriesField) -> bool {
        let queries = || self.0.iter().map(|(defined, _)| &defined.query);
        let is_fed = |query| queries().any(|feeder| feeder.feeds(query));
        queries()
            .filter(|query| may_write(query, place, track))
            .any(|query| !query.is_idempotent() || is_fed(query))
    }

    /// Returns those of some values in `place` that are results whose window `--to` cuts.
    pub(super) fn cut_results(&self, job: &Job, place: &Place, points: &PointSet) -> PointSet {
        let queries = self.0.iter().map(|(defined, _)| &defined.query);
        let cuts = queries.filter_map(|query| Some((query, job.cut_result_time(query)?)));
        let cuts: Vec<(&Query, i64)> = cuts.collect();
        points.filter(&|track, time| {
            cuts.iter().any(|(query, cut)| time == *cut && may_write(query, place, track))
        })
    }

    /// Returns the impacts on the queries that may write a track in `place`.
    pub(super) fn of_writers(
        &mut self,
        place: &Place,
        track: &SeriesField,
    ) -> Vec<&mut QueryImpact> {
        let writers =
            self.0.iter_mut().filter(|(defined, _)| may_write(&defined.query, place, track));
        writers.map(|(_, impact)| impact).collect()
    }

    /// Adds values that are written or deleted in `place`.
    pub(super) fn add_changed(&mut self, place: &Place, points: &PointSet) {
        for (defined, impact) in &mut self.0 {
            for (track, values) in &points.tracks {
                impact.add(&defined.query, place, track, values);
            }
        }
    }

    /// Adds the old values that a job has selected in a policy. For an undo, `undone_since` is the
    /// time at which the run began.
    pub(super) fn add_selected(
        &mut self,
        job: &Job,
        policy: &str,
        before: &PointSet,
        undone_since: Option<i64>,
    ) -> Result<()> {
        let source = (job.database.clone(), policy.to_owned());
        if !job.moves_values() {
            self.add_changed(&source, before);
            return Ok(());
        }

        let target = (job.database.clone(), job.target_policy(policy).to_owned());
        let times = before.times();
        for (track, values) in &before.tracks {
            let moved = job.target(track)?;
            let mut leaving = Vec::new();
            let mut enters_a_query = false;
            for (defined, impact) in &mut self.0 {
                let reads_old = impact.add(&defined.query, &source, track, values);
                let reads_new = impact.add(&defined.query, &target, &moved, values);
                let (read_before, reads_after) = match undone_since {
                    None => (reads_old, reads_new),
                    Some(_) => (reads_new, reads_old),
                };
                if read_before && job.filter.is_none() {
                    let (place, old) =
                        if undone_since.is_some() { (&target, &moved) } else { (&source, track) };
                    impact.add_totals(&defined.query, place, old, times.clone());
                }
                enters_a_query |= reads_after && !read_before;

                // An undo takes values back out of the results to which its run has added them.
                let was_added = undone_since.is_some_and(|began| defined.created_at < began);
                if read_before && !reads_after && !was_added {
                    leaving.push((defined, impact));
                }
            }

            // New tags may take values from the condition of one query to that of another. If the
            // first query kept its results, both would count the values.
            if job.leaves_field() || !enters_a_query {
                for (defined, impact) in leaving {
                    impact.moved_out.extend(affected_windows(&defined.query, values));
                }
            }
        }
        Ok(())
    }
}
