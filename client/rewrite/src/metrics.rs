//! Keeps the metrics of Prometheus and OTLP consistent when their values move.
//!
//! Such values have *companions* in other fields. An *annotation* is in the same row as its values,
//! and gives their temporality or their start time. A *marker* is a row of its own, which ends a
//! series or stands for a sample that is not finite.
//!
//! Invariants: the target gets the companions of every value that moves. The source keeps the
//! companions of every value that stays. A job that cannot ensure both is stopped by an obstacle.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::{Bytes, Query};
use quorate_influxql::annotations::{
    DELTA, NAME_TAG, SAMPLE, SAMPLE_BITS, STALE, START, is_additive, is_otlp_number,
};
use quorate_protocol::{
    point::key::SeriesName,
    select::{Comparison, Condition},
};

use super::{
    Error, Job, Mend, Preview, Result,
    points::{PointSet, SeriesField, covering_range},
    survey::{PieceValues, SurveyedSeries},
};

fn is_annotation(field: &[u8]) -> bool {
    field == DELTA.field.as_bytes() || field == START.as_bytes()
}

fn is_marker(field: &[u8]) -> bool {
    field == STALE.field.as_bytes() || field == SAMPLE_BITS.as_bytes()
}

fn is_companion(field: &[u8]) -> bool {
    is_annotation(field) || is_marker(field)
}

/// Whether a series has come from Prometheus, and still has its name.
fn has_own_name(series: &[u8]) -> bool {
    let name = SeriesName::parse(series);
    name.tag(NAME_TAG.as_bytes()) == Some(&name.measurement[..])
}

fn has_name_tag(series: &[u8]) -> bool {
    SeriesName::parse(series).tag(NAME_TAG.as_bytes()).is_some()
}

impl Job {
    /// Whether the selected field of a series keeps its samples that are not finite in
    /// [`SAMPLE_BITS`].
    fn owns_bits(&self, series: &[u8]) -> bool {
        match self.field.as_deref() {
            None => true,
            Some(SAMPLE) => has_name_tag(series),
            Some(field) => is_otlp_number(field.as_bytes()),
        }
    }

    /// Whether the job selects a field that can have samples in [`SAMPLE_BITS`].
    fn selects_samples(&self) -> bool {
        self.field.as_ref().is_some_and(|field| field == SAMPLE || is_otlp_number(field.as_bytes()))
    }

    /// Whether companions move with the selected values. A job that selects a companion field moves
    /// only that field.
    fn keeps_metrics_whole(&self) -> bool {
        let selects_companion = self.field.as_ref().is_some_and(|own| is_companion(own.as_bytes()));
        self.knows_metrics && self.moves_values() && !selects_companion
    }

    /// Whether this field is a companion that moves unchanged with the selected values. A job for
    /// whole points treats a marker like any other point.
    pub(super) fn moves_companion(&self, field: &[u8]) -> bool {
        (is_annotation(field) || (self.field.is_some() && is_marker(field)))
            && self.keeps_metrics_whole()
    }

    /// Whether the values of a series go to another series or policy.
    fn leaves_series(&self, policy: &str, series: &Bytes) -> bool {
        self.target_policy(policy) != policy
            || self.target_series(series).is_ok_and(|target| target != *series)
    }
}

/// What the schema says about the companions in one policy.
#[derive(Default)]
pub(super) struct CompanionSchema {
    /// Whether a job for one field must read the other fields too.
    pub(super) reads_whole_rows: bool,
    /// Whether the measurement has other value fields, to which OTLP's markers also apply.
    has_other_values: bool,
}

/// The times at which each series has a value that is not a companion.
struct ValueTimesBySeries {
    times: BTreeMap<Bytes, BTreeSet<i64>>,
}

impl ValueTimesBySeries {
    fn of(points: &PointSet) -> Self {
        let mut times = BTreeMap::<Bytes, BTreeSet<i64>>::new();
        for (track, values) in points.tracks.iter().filter(|(track, _)| !is_companion(&track.field))
        {
            let own = times.entry(track.series.clone()).or_default();
            own.extend(values.iter().map(|timed| timed.time));
        }
        Self { times }
    }

    fn has(&self, series: &Bytes, time: i64) -> bool {
        self.times.get(series).is_some_and(|times| times.contains(&time))
    }
}

fn has_field(points: &PointSet, test: impl Fn(&[u8]) -> bool) -> bool {
    points.tracks.keys().any(|track| test(&track.field))
}

/// The annotations among `points` whose rows have values in `values`.
pub(super) fn annotations_of(job: &Job, points: &PointSet, values: &PointSet) -> PointSet {
    if !job.keeps_metrics_whole() || !has_field(points, is_annotation) {
        return PointSet::default();
    }
    let rows = ValueTimesBySeries::of(values);
    points.filter(&|track, time| is_annotation(&track.field) && rows.has(&track.series, time))
}

/// Removes the annotations from the selected whole points, because an annotation must stay if a
/// value of its row is skipped.
pub(super) fn set_annotations_aside(job: &Job, found: &mut PieceValues) {
    let annotations = annotations_of(job, &found.selected, &found.selected);
    found.selected.subtract(&annotations);
    found.others.absorb(annotations);
}

/// Adds an obstacle if a delta would share a row with a value that is not a delta. One annotation
/// applies to the whole row.
pub(super) fn check_temporality(
    job: &Job,
    policy: &str,
    found: &PieceValues,
    preview: &mut Preview,
) -> Result<()> {
    let is_delta = |field: &[u8]| field == DELTA.field.as_bytes();
    let has_deltas = has_field(&found.others, is_delta) || has_field(&found.taken, is_delta);
    if !job.keeps_metrics_whole() || !has_deltas {
        return Ok(());
    }

    // Compare the annotations of source and target at the times at which both have a value.
    let taken = ValueTimesBySeries::of(&found.taken);
    let annotation =
        |series: &Bytes| SeriesField { series: series.clone(), field: DELTA.field.into() };
    for (series, times) in &ValueTimesBySeries::of(&found.selected).times {
        let target = job.target_series(series)?;
        let mut own = found.others.cursor(&annotation(series));
        let mut theirs = found.taken.cursor(&annotation(&target));
        let mut shared = times.iter().filter(|time| taken.has(&target, **time));
        if job.leaves_series(policy, series) && shared.any(|time| own.at(*time) != theirs.at(*time))
        {
            let why = Error::new(format!(
                "{:?} and its target have points with the same timestamps, but only one of the two \
                 series holds OTLP deltas",
                String::from_utf8_lossy(series)
            ))
            .help("leave those times out");
            preview.add_obstacle("temporality", why);
        }
    }
    Ok(())
}

impl CompanionSchema {
    /// The companions that the target needs for the selected values.
    pub(super) fn companions(&self, job: &Job, policy: &str, found: &PieceValues) -> PointSet {
        let mut all = annotations_of(job, &found.others, &found.selected);
        if self.reads_whole_rows {
            for (track, values) in &found.others.tracks {
                let is_own_sample = track.field == SAMPLE_BITS && job.owns_bits(&track.series);
                if is_own_sample || track.field == STALE.field {
                    all.add(track.clone(), values.clone());
                }
            }
        }
        all.tracks.retain(|track, _| job.leaves_series(policy, &track.series));
        all
    }

    /// Returns the moved companions that no value in `staying` needs.
    pub(super) fn no_longer_needed(
        &self,
        job: &Job,
        moved: &PointSet,
        staying: &PointSet,
    ) -> PointSet {
        if moved.is_empty() || !job.keeps_metrics_whole() {
            return PointSet::default();
        }
        let rows = ValueTimesBySeries::of(staying);
        moved.filter(&|track, time| {
            if track.field == STALE.field {
                !self.has_other_values && !rows.times.contains_key(&track.series)
            } else {
                track.field == SAMPLE_BITS || !rows.has(&track.series, time)
            }
        })
    }
}

impl Mend<'_> {
    /// Adds the obstacles that the metrics among the selected series cause, and extends `selected`
    /// to cover their markers.
    pub(super) async fn survey_metrics(
        &self,
        policy: &str,
        selected: &mut Vec<SurveyedSeries>,
        preview: &mut Preview,
    ) -> Result<CompanionSchema> {
        let job = self.job();
        if job.change.is_none() {
            return Ok(CompanionSchema::default());
        }

        let keys: BTreeSet<Bytes> = selected.iter().map(|series| series.key.clone()).collect();
        self.check_samples(policy, &keys, preview).await?;
        if !job.keeps_metrics_whole() {
            return Ok(CompanionSchema::default());
        }

        // `samples` gets the series with samples that are not finite, and `ends` those with
        // staleness markers.
        let mut samples = Vec::new();
        if job.field.is_none() || job.selects_samples() {
            samples = self.series_with(policy, SAMPLE_BITS, None).await?;
            samples.retain(|series| job.owns_bits(&series.key));
        }
        let mut ends = self.series_with(policy, STALE.field, None).await?;
        ends.retain(|series| keys.contains(&series.key) && job.leaves_series(policy, &series.key));

        let marked = samples.iter().map(|series| &series.key).filter(|key| keys.contains(*key));
        for key in marked {
            check_marked_samples(job, key, preview);
        }
        samples.retain(|series| job.leaves_series(policy, &series.key));
        self.check_deltas(policy, &keys, preview).await?;

        // A job for one field has not counted the markers, so their series and times are added. A
        // series that has only markers moves too, unless the field is renamed.
        let mut markers = samples.into_iter().chain(ends);
        if job.filter.is_some() {
            if let Some(series) = markers.find(|series| keys.contains(&series.key)) {
                let why = Error::new(format!(
                    "{:?} has staleness markers or samples that are not finite, which --where \
                     cannot select",
                    String::from_utf8_lossy(&series.key)
                ))
                .help("select by tags and times");
                preview.add_obstacle("markers and --where", why);
            }
        } else if job.field.is_some() && job.target_field() == job.field.as_deref() {
            include(selected, markers);
        } else if job.field.is_some() {
            include(selected, markers.filter(|series| keys.contains(&series.key)));
        }
        Ok(self.metrics(policy))
    }

    /// Looks up the companions of the job's source and target measurement in the schema.
    fn metrics(&self, policy: &str) -> CompanionSchema {
        let job = self.job();
        let Some((measurement, field)) = job.measurement.as_ref().zip(job.field.as_ref()) else {
            return CompanionSchema::default();
        };
        let map = self.client.map();
        let fields = |policy: &str, measurement: &str| -> Vec<Bytes> {
            let schema = map.schema_named(&job.database, Some(policy));
            let found = schema.and_then(|schema| schema.measurement(measurement.as_bytes()));
            found.iter().flat_map(|found| &found.fields).map(|field| field.name.clone()).collect()
        };
        let source = fields(policy, measurement);
        let target = fields(job.target_policy(policy), job.target_measurement(measurement));
        CompanionSchema {
            reads_whole_rows: source.iter().chain(&target).any(|name| is_companion(name)),
            has_other_values: source.iter().any(|name| name != field && !is_companion(name)),
        }
    }

    /// Lists the series that meet the job's conditions on tags, and have values of `field` within
    /// the job's time range.
    async fn series_with(
        &self,
        policy: &str,
        field: &'static str,
        filter: Option<Condition>,
    ) -> Result<Vec<SurveyedSeries>> {
        let job = self.job();
        let map = self.client.map();
        let schema = map.schema_named(&job.database, Some(policy)).unwrap_or_default();
        let is_known = schema.measurements.iter().any(|measurement| {
            job.measurement.as_ref().is_none_or(|name| measurement.name == *name)
                && measurement.field(field.as_bytes()).is_some()
        });
        if !is_known {
            return Ok(Vec::new());
        }
        let query = job.unfiltered_query(policy);
        let condition = query.condition.clone().into_iter().chain(filter).reduce(Condition::and);
        self.series(Query { fields: vec![field.into()], condition, ..query }).await
    }

    /// Adds obstacles if the change would break the name of a Prometheus metric, or its samples
    /// that are not finite.
    async fn check_samples(
        &self,
        policy: &str,
        keys: &BTreeSet<Bytes>,
        preview: &mut Preview,
    ) -> Result<()> {
        let job = self.job();
        let Some(change) = &job.change else { return Ok(()) };

        let named = keys.iter().filter(|key| has_own_name(key));
        if matches!(change.tags.get(NAME_TAG), Some(Some(_)))
            && named.clone().any(|key| job.target_series(key).is_ok_and(|new| !has_own_name(&new)))
        {
            preview.add_obstacle(
                "name",
                Error::new("the name of a Prometheus metric is its measurement").help(format!(
                    "rename the metric with --to-measurement, which also sets {NAME_TAG}"
                )),
            );
        }

        let converts = change.scale.is_some() || change.kind.is_some();
        if converts && job.field.as_deref() == Some(SAMPLE_BITS) && named.clone().next().is_some() {
            preview.add_obstacle(
                "bits",
                Error::new(format!(
                    "{SAMPLE_BITS} holds the bits of Prometheus's samples that are not finite, \
                     which cannot be scaled or converted"
                ))
                .help(format!("select --field {SAMPLE}")),
            );
        }

        if job.selects_samples() && job.scale().is_some_and(|by| by.is_negative()) {
            let is = |sample: f64| {
                Condition::field(SAMPLE_BITS, Comparison::Equal, sample.to_bits().cast_signed())
            };
            let is_infinite = is(f64::INFINITY).or(is(f64::NEG_INFINITY));
            let infinite = self.series_with(policy, SAMPLE_BITS, Some(is_infinite)).await?;
            if let Some(series) = infinite.iter().find(|series| job.owns_bits(&series.key)) {
                preview.add_obstacle(
                    "infinite",
                    Error::new(format!(
                        "{:?} has infinite samples, which a negative factor would leave with the \
                         wrong sign",
                        String::from_utf8_lossy(&series.key)
                    ))
                    .help("leave the series out with --not-tag"),
                );
            }
        }
        Ok(())
    }

    /// Adds an obstacle if a new field name would change whether remote read accumulates the values
    /// of a delta.
    async fn check_deltas(
        &self,
        policy: &str,
        keys: &BTreeSet<Bytes>,
        preview: &mut Preview,
    ) -> Result<()> {
        let job = self.job();
        if job.field.as_deref().map(is_additive) == job.target_field().map(is_additive) {
            return Ok(());
        }
        let deltas = self.series_with(policy, DELTA.field, None).await?;
        if let Some(series) = deltas.iter().find(|series| keys.contains(&series.key)) {
            preview.add_obstacle(
                "delta",
                Error::new(format!(
                    "series {:?} holds OTLP delta values, which are accumulated only in fields \
                     named gauge, count or sum, and in histogram buckets",
                    String::from_utf8_lossy(&series.key)
                ))
                .help("leave out --to-field"),
            );
        }
        Ok(())
    }
}

/// Adds an obstacle if the markers of a series would mean something else in its target.
fn check_marked_samples(job: &Job, key: &Bytes, preview: &mut Preview) {
    let loses_name =
        has_own_name(key) && job.target_series(key).is_ok_and(|new| !has_name_tag(&new));
    if loses_name || job.target_field() != job.field.as_deref() {
        preview.add_obstacle(
            "markers",
            Error::new(format!(
                "{:?} has staleness markers or samples that are not finite, which are returned to \
                 Prometheus only for the field {SAMPLE} of a series with {NAME_TAG}, and for OTLP's \
                 gauge and counter",
                String::from_utf8_lossy(key)
            ))
            .help("rename a metric with --to-measurement"),
        );
    }
}

/// Extends the counts and time ranges of the selected series by their markers, and adds the series
/// that have only markers.
fn include(selected: &mut Vec<SurveyedSeries>, markers: impl Iterator<Item = SurveyedSeries>) {
    let mut markers = markers.peekable();
    if markers.peek().is_none() {
        return;
    }
    let mut all = BTreeMap::<Bytes, SurveyedSeries>::new();
    for series in selected.drain(..).chain(markers) {
        if let Some(known) = all.get_mut(&series.key) {
            known.values += series.values;
            known.times = covering_range(known.times.clone(), series.times);
        } else {
            all.insert(series.key.clone(), series);
        }
    }
    selected.extend(all.into_values());
}
