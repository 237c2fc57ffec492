//! Finds the selected results that a continuous query has computed after an earlier run scaled its
//! source.
//!
//! Such a result is in the new unit already, so `quorate rewrite --scale` would scale it twice. A
//! *scaling* is that earlier run, and a *move* is a later run that has renamed values. A *suspect*
//! is a selected value that may be scaled already. A *footprint* is a set of series with time
//! ranges.
//!
//! Invariant: a result counts as recomputed if its source may include a scaled value, and if it may
//! have been written between the start of that scaling and its undo. Both tests may give false
//! positives, but never false negatives. A move gives all results new versions, so moved results
//! count as unclear.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use quorate_client::{Bytes, Query};
use quorate_influxql::continuous::Place;
use quorate_protocol::{id::Version, message::TagMatch, point::key::SeriesName};

use super::{
    Job, MINUTE, Mend, Result, SECOND,
    feeders::FeedingQuery,
    followers::{ClusterQuery, SeriesFootprint},
    points::PointSet,
    preview::ValueProblem,
    scaled::{EarlierScaling, SuspectValues},
    side::{KEY_BYTES, StorageLocation},
    state::{RewriteStage, RewriteState},
};

/// A field of a measurement in a database and policy.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QualifiedField {
    pub(super) place: Place,
    pub(super) measurement: String,
    pub(super) field: String,
}

impl QualifiedField {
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
pub(super) struct DerivedResults {
    defined: Arc<ClusterQuery>,
    policy: String,
    results: SeriesFootprint,
    /// The range of versions that marks a result as recomputed. A result at `pending` or later
    /// counts with any version.
    versions: Range<u64>,
    /// The start of the windows whose runs may have been under way when the scaling began.
    pending_windows_start: i64,
    /// The problem that the preview reports for these results.
    problem: ValueProblem,
    /// The lowest version of a result that is skipped without a flag if it has the query's mark.
    corrected_from: Option<u64>,
}

impl DerivedResults {
    fn new(
        state: &RewriteState,
        feeder: &FeedingQuery,
        column: &QualifiedField,
        results: &SeriesFootprint,
        again: u32,
    ) -> Self {
        let defined = Arc::clone(&feeder.defined);
        let mut projected = SeriesFootprint::default();
        for (series, times) in &results.series {
            projected.add(defined.project(series), times.as_slice().iter().cloned());
        }
        // A run of 0.1.7 does not record when it began, so every result in its windows counts.
        let since = state.began.map_or(0, |began| (began - SECOND).max(0).cast_unsigned());
        let (until, pending) = match state.stage {
            RewriteStage::Undone => {
                (state.undo_began.unwrap_or(state.at).max(0).cast_unsigned(), i64::MAX)
            }
            _ => (u64::MAX, defined.query.schedule.pending_after(state.ordering_time() - MINUTE)),
        };

        // `--again=N` scales results once more, unless their points have had that scaling too.
        let is_in_effect =
            feeder.is_present && state.stage != RewriteStage::Undone && state.again >= again;
        Self {
            defined,
            policy: column.policy().to_owned(),
            results: projected,
            versions: since..until,
            pending_windows_start: pending,
            problem: ValueProblem::Recomputed,
            corrected_from: state.began.filter(|_| is_in_effect).map(i64::cast_unsigned),
        }
    }
}

/// The results in the job's field that may come from scaled values.
#[derive(Default)]
pub(super) struct SuspectResults {
    pub(super) derived: Vec<DerivedResults>,
}

impl Mend<'_> {
    /// Follows the values of a scaling through chains of queries, to the results in the job's
    /// field.
    pub(super) fn derive(
        &self,
        scaling: &EarlierScaling,
        mut footprints: BTreeMap<QualifiedField, SeriesFootprint>,
        feeders: &[FeedingQuery],
    ) -> Vec<DerivedResults> {
        let job = self.job();
        let state = &scaling.run.state;
        let mut derived = Vec::new();
        // If a scaling has reached the present, its senders have been corrected since or will be.
        // All later results then count as scaled too.
        let is_open =
            state.job.times.end >= state.ordering_time() && state.stage != RewriteStage::Undone;

        for feeder in feeders {
            for (column, mut results) in self.results_of(scaling, feeder, &footprints) {
                let known = footprints.entry(column.clone()).or_default();
                for (series, times) in &mut results.series {
                    known.add(series.clone(), times.as_slice().iter().cloned());
                    if let Some(last) =
                        times.as_slice().last().map(|last| last.end).filter(|_| is_open)
                    {
                        times.add(last..i64::MAX);
                    }
                }
                if column.is_selected_by(job) {
                    derived.push(DerivedResults::new(
                        state,
                        feeder,
                        &column,
                        &results,
                        self.state.again,
                    ));
                }

                // After an undo, the results of a move have been computed again.
                if state.stage == RewriteStage::Undone {
                    continue;
                }
                for (column, moved) in moved_results(scaling, &column, &results) {
                    if column.is_selected_by(job) {
                        derived.push(DerivedResults {
                            problem: ValueProblem::Unclear,
                            corrected_from: None,
                            ..DerivedResults::new(state, feeder, &column, &moved, self.state.again)
                        });
                    }
                }
            }
        }
        derived
    }

    /// Returns the results that one query computes from the values in `footprints`.
    fn results_of(
        &self,
        scaling: &EarlierScaling,
        feeder: &FeedingQuery,
        footprints: &BTreeMap<QualifiedField, SeriesFootprint>,
    ) -> BTreeMap<QualifiedField, SeriesFootprint> {
        let query = &feeder.defined.query;
        let place = feeder.target();
        let (database, policy) = &place;
        let map = self.client.map();
        let schema = map.schema_named(database, Some(policy)).unwrap_or_default();

        // A move may have taken a field out of the schema.
        let jobs = scaling.moves.iter().map(|later| &later.run.state.job).chain([self.job()]);
        let named: BTreeSet<String> = jobs.filter_map(|job| job.field.clone()).collect();

        let mut results = BTreeMap::<QualifiedField, SeriesFootprint>::new();
        for (source, footprint) in footprints {
            let written = feeder.as_written(&source.place);
            let measurement = query.result_measurement(&source.measurement);
            let known = schema.measurement(measurement.as_bytes());
            let mut fields = named.clone();
            for field in known.iter().flat_map(|known| &known.fields) {
                fields.insert(String::from_utf8_lossy(&field.name).into_owned());
            }

            for field in fields {
                if query.derives(&written, &source.measurement, &source.field, &field) {
                    let measurement = measurement.to_owned();
                    let column = QualifiedField { place: place.clone(), measurement, field };
                    let own = results.entry(column).or_default();
                    own.add_results(query, footprint, &written, Some(&source.field));
                }
            }
        }
        results
    }
}

/// Returns every column, with its series and times, to which later runs have moved some of these
/// results.
fn moved_results(
    scaling: &EarlierScaling,
    column: &QualifiedField,
    results: &SeriesFootprint,
) -> BTreeMap<QualifiedField, SeriesFootprint> {
    let (database, _) = &column.place;
    let mut all = BTreeMap::<QualifiedField, SeriesFootprint>::new();
    for later in &scaling.moves {
        // The scaled database may be a restored copy, whose moves were made under another name.
        let is_here = *database == later.run.state.job.database || *database == scaling.database;
        if !is_here || later.run.state.stage == RewriteStage::Undone {
            continue;
        }
        let places = all.iter().chain([(column, results)]);
        let moved: Vec<(QualifiedField, SeriesFootprint)> =
            places.filter_map(|(column, results)| later.follow_results(column, results)).collect();
        for (column, results) in moved {
            let known = all.entry(column).or_default();
            for (series, times) in results.series {
                known.add(series, times.as_slice().iter().cloned());
            }
        }
    }
    all
}

impl SuspectResults {
    /// Marks the results that were written since a scaling of their source. Their versions are read
    /// after their values, so a result that the query replaces in between counts too.
    pub(super) async fn mark(
        &self,
        source: StorageLocation<'_>,
        points: &PointSet,
        suspects: &mut SuspectValues,
    ) -> Result<()> {
        let in_policy = || self.derived.iter().filter(|derived| derived.policy == source.policy);
        if in_policy().next().is_none() {
            return Ok(());
        }

        let versions = read_versions(source, points).await?;
        for derived in in_policy() {
            for (track, values) in &points.tracks {
                let result = derived.defined.project(&track.series);
                let Some(windows) = derived.results.series.get(&result) else { continue };
                let verdicts = suspects.verdicts.entry(track.clone()).or_default();

                for time in values.iter().map(|timed| timed.time) {
                    let version = versions.get(&track.series).and_then(|all| all.get(&time));
                    let is_later = time >= derived.pending_windows_start
                        || version.is_none_or(|own| derived.versions.contains(own));

                    let is_corrected =
                        version.zip(derived.corrected_from).is_some_and(|(own, first)| {
                            *own >= first && derived.defined.query.has_marked(Version(*own))
                        });

                    // Whether an earlier verdict on this value stands.
                    let is_judged = match verdicts.get(&time) {
                        // `None` says that the value equals the saved old value of a run again.
                        Some(None | Some(ValueProblem::Corrected)) => true,
                        Some(Some(_)) => derived.problem == ValueProblem::Unclear,
                        None => false,
                    };
                    if !windows.overlaps(&(time..time + 1)) {
                        continue;
                    }
                    if is_corrected {
                        verdicts.insert(time, Some(ValueProblem::Corrected));
                    } else if is_later && !is_judged {
                        verdicts.insert(time, Some(derived.problem));
                    }
                }
            }
        }
        Ok(())
    }
}

/// The versions of these values, by series and time.
async fn read_versions(
    source: StorageLocation<'_>,
    points: &PointSet,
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

/// Returns a condition on one tag that all of these series meet, and few others. It is needed
/// because a read of versions cannot list its series.
pub(super) fn narrowest_tag(series: &[Bytes]) -> Option<TagMatch> {
    let names: Vec<SeriesName> = series.iter().map(|key| SeriesName::parse(key)).collect();
    let conditions = names.first()?.tags.iter().map(|(key, _)| {
        let values: BTreeSet<&[u8]> =
            names.iter().map(|name| name.tag(key).unwrap_or_default()).collect();
        let values = values.into_iter().map(Bytes::copy_from_slice).collect();
        TagMatch { key: Bytes::copy_from_slice(key), values, pattern: None }
    });

    // Of the tags that fit into a request, the one with the most values is taken as the most
    // selective.
    let fits =
        |tag: &TagMatch| tag.values.iter().map(|value| value.len() + 2).sum::<usize>() <= KEY_BYTES;
    conditions.filter(fits).max_by_key(|tag| tag.values.len())
}
