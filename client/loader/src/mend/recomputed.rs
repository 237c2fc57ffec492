//! Finds the selected results that a continuous query has computed after an earlier run scaled its source, and the way around them.
//!
//! Invariant: a result counts as recomputed if its source may include a scaled value, and it may have been written since that
//! scaling began. Either answer may be a false yes, but is never a false no.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_client::{Bytes, Query};
use quorate_influxql::continuous::Place;
use quorate_protocol::{message::TagMatch, point::key::SeriesName};

use super::{
    Advice, Job, MINUTE, Mend, Rerun, Result, SECOND,
    followers::{Defined, Footprint},
    points::{Points, span},
    preview::Trouble,
    runs::SavedRun,
    scaled::Suspects,
    side::{KEY_BYTES, Side},
};

/// A field of a measurement in a database and policy.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Column {
    pub(super) place: Place,
    pub(super) measurement: String,
    pub(super) field: String,
}

impl Column {
    pub(super) fn policy(&self) -> &str {
        let (_, policy) = &self.place;
        policy
    }

    /// Whether a job names this database, measurement and field.
    pub(super) fn is_selected_by(&self, job: &Job) -> bool {
        let (database, _) = &self.place;
        *database == job.database
            && job.measurement.as_ref() == Some(&self.measurement)
            && job.field.as_ref() == Some(&self.field)
    }
}

/// The results that a query may have computed from the values of a scaling.
pub(super) struct Derived {
    defined: Arc<Defined>,
    policy: String,
    results: Footprint,
    /// The lowest version that such a result has, unless it lies at `pending` or later.
    since: u64,
    /// The start of the windows whose runs may have been under way when the scaling began.
    pending: i64,
}

/// What the survey has met in one policy.
#[derive(Default)]
struct Met {
    /// The times of the first selected value, and of the first one that may be scaled.
    first: Option<i64>,
    first_suspect: Option<i64>,
    /// The selected values that a query computes from scaled ones, by the position of its [`Derived`].
    derived: BTreeMap<usize, Footprint>,
}

/// The results in the job's field that may come from scaled values.
#[derive(Default)]
pub(super) struct Results {
    pub(super) derived: Vec<Derived>,
    met: BTreeMap<String, Met>,
}

impl Mend<'_> {
    /// Follows the values of a scaling through chains of queries, to the results in the job's field.
    pub(super) fn derive(
        &self,
        run: &SavedRun,
        mut footprints: BTreeMap<Column, Footprint>,
        queries: &[Arc<Defined>],
    ) -> Vec<Derived> {
        let job = self.job();
        let map = self.client.map();
        let mut derived = Vec::new();
        // The senders of a scaling that has reached the present have been corrected since, or will be.
        let is_open = run.state.job.times.end >= run.state.moment();
        for defined in queries {
            let query = &defined.query;
            let (database, policy) = query.target();
            let schema = map.schema_named(database, Some(policy)).unwrap_or_default();
            let mut results = BTreeMap::<Column, Footprint>::new();
            for (source, footprint) in &footprints {
                let measurement = query.result_measurement(&source.measurement);
                for field in schema
                    .measurement(measurement.as_bytes())
                    .iter()
                    .flat_map(|known| &known.fields)
                {
                    let field = String::from_utf8_lossy(&field.name).into_owned();
                    if query.derives(&source.place, &source.measurement, &source.field, &field) {
                        let column = Column {
                            place: query.target().clone(),
                            measurement: measurement.to_owned(),
                            field,
                        };
                        let own = results.entry(column).or_default();
                        own.add_results(query, footprint, &source.place, Some(&source.field));
                    }
                }
            }
            for (column, mut results) in results {
                let is_selected = column.is_selected_by(job);
                let known = footprints.entry(column).or_default();
                for (series, times) in &mut results.series {
                    known.add(series.clone(), times.as_slice().iter().cloned());
                    if let Some(last) =
                        times.as_slice().last().map(|last| last.end).filter(|_| is_open)
                    {
                        times.add(last..i64::MAX);
                    }
                }
                if is_selected {
                    // A run of 0.1.7 does not say when it began, so every result in its windows counts.
                    let since =
                        run.state.began.map_or(0, |began| (began - SECOND).max(0).cast_unsigned());
                    let pending = query.schedule.pending_after(run.state.moment() - MINUTE);
                    derived.push(Derived {
                        defined: Arc::clone(defined),
                        policy: policy.clone(),
                        results,
                        since,
                        pending,
                    });
                }
            }
        }
        derived
    }

    /// The commands that take the place of a scaling which has met recomputed results: the same one for the times before those,
    /// and the backfills for the rest.
    pub(super) async fn way_around(&self, results: &Results) -> Result<Advice> {
        let times = &self.job().times;
        let mut advice = Advice::default();
        let mut rests = BTreeMap::<(&str, &str), (&Defined, Footprint)>::new();
        for (policy, met) in &results.met {
            let end = met.first_suspect.unwrap_or(times.end);
            if met.first.is_some_and(|first| first < end) {
                let rerun = Rerun {
                    policy: policy.clone(),
                    times: times.start..end,
                    tags: Vec::new(),
                    skips_scaled: false,
                };
                // Results come first, because scaling their source makes the query compute more of them.
                let position = if met.derived.is_empty() { advice.reruns.len() } else { 0 };
                advice.reruns.insert(position, rerun);
            }
            for (index, selected) in &met.derived {
                let defined = &*results.derived[*index].defined;
                let schedule = &defined.query.schedule;
                let name = (defined.query.database(), defined.name.as_str());
                let (_, rest) =
                    rests.entry(name).or_insert_with(|| (defined, Footprint::default()));
                for (series, times) in &selected.series {
                    let Some(last) = times.as_slice().last().filter(|last| last.end > end) else {
                        continue;
                    };
                    let windows = schedule.window(end).start..schedule.window(last.end - 1).end;
                    rest.add(series.clone(), std::iter::once(windows));
                }
            }
        }
        for (defined, rest) in rests.into_values() {
            advice.backfills.extend(self.backfills_of(defined, &rest).await?);
        }
        Ok(advice)
    }
}

impl Results {
    /// Adds the recomputed results of a piece to its suspects, and notes the times of all those.
    pub(super) async fn mark(
        &mut self,
        source: Side<'_>,
        points: &Points,
        suspects: &mut Suspects,
    ) -> Result<()> {
        if self.derived.iter().any(|derived| derived.policy == source.policy) {
            self.find(source, points, suspects).await?;
        }
        let met = self.met.entry(source.policy.to_owned()).or_default();
        let all = suspects.verdicts.values().flatten();
        let suspect_times = all.filter(|(_, verdict)| verdict.is_some()).map(|(time, _)| *time);
        met.first_suspect = suspect_times.chain(met.first_suspect).min();
        met.first = met.first.into_iter().chain([points.times().start]).min();
        Ok(())
    }

    /// Marks the results that were written since a scaling of their source. Their versions are read after their values, so a
    /// result that the query replaces in between counts too.
    async fn find(
        &mut self,
        source: Side<'_>,
        points: &Points,
        suspects: &mut Suspects,
    ) -> Result<()> {
        let versions = read_versions(source, points).await?;
        let met = self.met.entry(source.policy.to_owned()).or_default();
        for (index, derived) in
            self.derived.iter().enumerate().filter(|(_, derived)| derived.policy == source.policy)
        {
            for (track, values) in &points.tracks {
                let result = derived.defined.project(&track.series);
                let Some(windows) = derived.results.series.get(&result) else { continue };
                met.derived.entry(index).or_default().add(result, std::iter::once(span(values)));
                let verdicts = suspects.verdicts.entry(track.clone()).or_default();
                for time in values.iter().map(|timed| timed.time) {
                    let version = versions.get(&track.series).and_then(|all| all.get(&time));
                    let is_later =
                        time >= derived.pending || version.is_none_or(|own| *own >= derived.since);
                    let is_old_again = verdicts.get(&time) == Some(&None);
                    if is_later && !is_old_again && windows.overlaps(&(time..time + 1)) {
                        verdicts.insert(time, Some(Trouble::Recomputed));
                    }
                }
            }
        }
        Ok(())
    }
}

/// The versions of these values, by series and time.
async fn read_versions(
    source: Side<'_>,
    points: &Points,
) -> Result<BTreeMap<Bytes, BTreeMap<i64, u64>>> {
    let series = points.series();
    let mut versions: BTreeMap<Bytes, BTreeMap<i64, u64>> =
        series.iter().map(|key| (key.clone(), BTreeMap::new())).collect();
    let Some(first) = series.first() else { return Ok(versions) };
    let tags = narrowest_tag(&series).into_iter().collect();
    let query = Query { tags, ..source.query(first, &points.times()) };
    let mut stream = source.client.query_versions(query).await?;
    while let Some((key, rows)) = stream.next().await.transpose()? {
        let Some(own) = versions.get_mut(&key) else { continue };
        for (time, version) in rows.times.iter().zip(&rows.versions) {
            let highest = own.entry(*time).or_default();
            *highest = version.0.max(*highest);
        }
    }
    Ok(versions)
}

/// A condition that all of these series meet, and few others. A read of versions cannot name its series.
fn narrowest_tag(series: &[Bytes]) -> Option<TagMatch> {
    let names: Vec<SeriesName> = series.iter().map(|key| SeriesName::parse(key)).collect();
    let conditions = names.first()?.tags.iter().map(|(key, _)| {
        let values: BTreeSet<&[u8]> =
            names.iter().map(|name| name.tag(key).unwrap_or_default()).collect();
        let values = values.into_iter().map(Bytes::copy_from_slice).collect();
        TagMatch { key: Bytes::copy_from_slice(key), values, pattern: None }
    });
    let fits =
        |tag: &TagMatch| tag.values.iter().map(|value| value.len() + 2).sum::<usize>() <= KEY_BYTES;
    conditions.filter(fits).max_by_key(|tag| tag.values.len())
}
