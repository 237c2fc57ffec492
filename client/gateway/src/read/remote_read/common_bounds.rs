//! Chooses common bounds for a histogram that has both exponential and explicit senders.
//!
//! PromQL adds up buckets by their bound, so the sum at a bound lacks every sender that does not
//! have it. If a selector finds both kinds, all its series get the explicit bounds, and the
//! exponential ones around buckets that have values. `interpolation` computes the missing counts.
//!
//! Invariants: the points that the selector reads decide, and not the fields that a measurement has
//! ever had. A read that finds only one kind returns the buckets as they are stored. The
//! exponential bounds at most double the samples of a read.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use quorate_client::{
    Query,
    read::{Partial, Rows, SeriesWindows},
};
use quorate_influxql::{
    Budget, Error, Held,
    source::{Items, Source},
};
use quorate_protocol::select::Grid;

use super::{
    interpolation::{BoundsByMeasurement, BucketInterpolator, CommonBound, parse_bound},
    message::PromLabel,
    naming::{BUCKET_LABEL, FieldMetric, INFINITE_BOUND, SeriesOrigin},
    prefetch::PrefetchedRows,
    selector::{CandidateMetrics, METRIC_BYTES, ScopeQueries, SeriesSelector},
};
use crate::write::otlp::exponential::MARKER_FIELDS;

/// The common bounds of a selector's mixed histograms.
#[derive(Default)]
pub(super) struct CommonBounds(Arc<BoundsByMeasurement>);

impl CommonBounds {
    /// Finds the mixed histograms among the candidates, and replaces their buckets.
    pub(super) async fn choose(
        selector: &SeriesSelector,
        queries: &ScopeQueries,
        prefetched: &PrefetchedRows,
        candidates: &mut CandidateMetrics,
        held: &mut Held,
    ) -> Result<Self, Error> {
        let markers = candidates.values().flatten().filter(|metric| is_marker(&metric.field));
        let names: BTreeSet<String> = markers.map(|metric| metric.name.clone()).collect();

        let mut by_measurement = BTreeMap::new();
        for name in names {
            let is_bucket = |metric: &FieldMetric| {
                metric.name == name
                    && metric.origin == SeriesOrigin::Other
                    && !metric.semantics.is_bits
                    && metric.bound_label.as_ref().is_some_and(|label| label.name == BUCKET_LABEL)
            };
            let is_last =
                |metric: &FieldMetric| metric.field == INFINITE_BOUND && is_bucket(metric);
            let histograms: BTreeMap<_, _> = candidates
                .iter()
                .filter_map(|(measurement, metrics)| {
                    let last = metrics.iter().find(|metric| is_last(metric))?;
                    Some((measurement.clone(), last.semantics))
                })
                .collect();

            // Three fields tell the kinds apart, and a small read has them in memory already.
            let measurements: Vec<_> = histograms.keys().collect();
            if measurements.iter().all(|measurement| is_only_exponential(prefetched, measurement)) {
                continue;
            }
            let few = MARKER_FIELDS.into_iter().chain([INFINITE_BOUND]).map(Bytes::from).collect();
            let kinds = BucketSurvey::read(selector, queries, &measurements, few).await?;
            if !(kinds.has_explicit && kinds.has_exponential) {
                continue;
            }
            let survey = BucketSurvey::read(selector, queries, &measurements, Vec::new()).await?;
            let bounds = survey.into_bounds();

            for (measurement, semantics) in histograms {
                let Some(metrics) = candidates.get_mut(&measurement) else { continue };
                held.reserve(held.bytes() + bounds.len() * (METRIC_BYTES + name.len())).await?;
                metrics.retain(|metric| !is_bucket(metric));
                metrics.extend(bounds.iter().map(|bound| FieldMetric {
                    origin: SeriesOrigin::Other,
                    field: bound.field.clone(),
                    semantics,
                    name: name.clone(),
                    spelled: None,
                    bound_label: Some(PromLabel {
                        name: BUCKET_LABEL.to_owned(),
                        value: String::from_utf8_lossy(&bound.field).into_owned(),
                    }),
                }));
                by_measurement.insert(measurement, Arc::clone(&bounds));
            }
        }
        Ok(Self(Arc::new(by_measurement)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads rows, in which mixed histograms have a field for each of their common bounds.
    pub(super) fn rows(
        &self,
        source: &dyn Source,
        query: Query,
        budget: &Budget,
    ) -> Items<(Bytes, Rows)> {
        let is_read =
            |bound: &CommonBound| query.fields.is_empty() || query.fields.contains(&bound.field);
        let has_common_bounds = self.0.iter().any(|(measurement, bounds)| {
            query.measurement.as_ref().is_none_or(|scope| scope == measurement)
                && bounds.iter().any(is_read)
        });
        if !has_common_bounds {
            return source.rows(query);
        }

        let mut interpolator = BucketInterpolator::new(Arc::clone(&self.0), budget.hold());
        let pieces = source.rows(Query { fields: Vec::new(), ..query });
        let fill = move |piece: Result<(Bytes, Rows), Error>| {
            let (key, mut rows) = piece?;
            interpolator.fill(&key, &mut rows)?;
            Ok((key, rows))
        };
        pieces.map(fill).boxed()
    }
}

fn is_marker(field: &[u8]) -> bool {
    MARKER_FIELDS.iter().any(|marker| marker.as_bytes() == field)
}

/// Whether the rows in memory prove that the read finds no explicit point in a measurement.
fn is_only_exponential(prefetched: &PrefetchedRows, measurement: &[u8]) -> bool {
    let is_exponential = |(_, rows): &(Bytes, Rows)| {
        let count =
            |field: &str| rows.column_named(field).map_or(0, |column| column.present.count());
        MARKER_FIELDS.into_iter().any(|marker| count(marker) >= count(INFINITE_BOUND))
    };
    prefetched.of(measurement).is_some_and(|pieces| pieces.iter().all(is_exponential))
}

/// The buckets that the series of one histogram have in the range of a read. The sets have the
/// names of fields.
#[derive(Default)]
struct BucketSurvey {
    has_explicit: bool,
    has_exponential: bool,
    /// The number of points, and that of the counts in all their buckets.
    points: u64,
    counts: u64,
    /// The explicit bounds, zero, and the bounds that the selector asks for.
    required: BTreeSet<Bytes>,
    /// The bounds around the exponential buckets that have values.
    filled: BTreeSet<Bytes>,
    /// The highest finite bounds of the explicit series that have values above them.
    exceeded: BTreeSet<Bytes>,
}

/// One bucket of one series, over the range of the read.
struct SurveyedBucket<'a> {
    bound: f64,
    field: &'a [u8],
    counts: &'a Partial,
}

impl SurveyedBucket<'_> {
    /// Copies the name, because the original would keep its whole answer in memory.
    fn add_to(&self, fields: &mut BTreeSet<Bytes>) {
        if !fields.contains(self.field) {
            fields.insert(Bytes::copy_from_slice(self.field));
        }
    }
}

impl BucketSurvey {
    /// Reads the aggregates of these fields, or of all, which nodes have in the summaries of their
    /// blocks.
    async fn read(
        selector: &SeriesSelector,
        queries: &ScopeQueries,
        measurements: &[&Bytes],
        fields: Vec<Bytes>,
    ) -> Result<Self, Error> {
        let mut survey = Self::default();
        for measurement in measurements {
            let Some((query, source)) = queries.of(measurement, fields.clone()) else { continue };
            let mut all = source.windows(query, Grid::WHOLE);
            while let Some(series) = all.try_next().await? {
                if selector.accepts_histogram(&series.key, measurement) {
                    survey.add(&series, selector);
                }
            }
        }
        Ok(survey)
    }

    fn add(&mut self, series: &SeriesWindows, selector: &SeriesSelector) {
        let buckets = series.fields.iter().filter_map(|field| {
            let (_, counts) = field.windows.first()?;
            Some(SurveyedBucket { bound: parse_bound(&field.name)?, field: &field.name, counts })
        });
        let mut buckets: Vec<_> = buckets.collect();
        buckets.sort_by(|one, other| one.bound.total_cmp(&other.bound));
        let Some(last) = buckets.last().filter(|last| last.bound == f64::INFINITY) else { return };

        // A series has points of both kinds if its sender has changed its setting.
        let markers = buckets.iter().filter(|bucket| is_marker(bucket.field));
        let exponential_points = markers.map(|bucket| bucket.counts.count).max().unwrap_or(0);
        let has_explicit = last.counts.count > exponential_points;
        self.has_explicit |= has_explicit;
        self.has_exponential |= exponential_points > 0;
        self.points += last.counts.count;
        self.counts += buckets.iter().map(|bucket| bucket.counts.count).sum::<u64>();

        let is_explicit = |bucket: &&SurveyedBucket<'_>| {
            has_explicit && bucket.counts.count != exponential_points
        };
        for bucket in &buckets {
            if is_explicit(&bucket) || bucket.bound == 0.0 || selector.asks_for_bound(bucket.field)
            {
                bucket.add_to(&mut self.required);
            }
        }
        if let Some(highest) = buckets.iter().filter(is_explicit).nth_back(1)
            && highest.counts.sum != last.counts.sum
        {
            highest.add_to(&mut self.exceeded);
        }

        // The counts are cumulative, so a bucket has values if they differ from those below it.
        if buckets[0].counts.max.as_f64() != Some(0.0) {
            buckets[0].add_to(&mut self.filled);
        }
        for (lower, upper) in buckets.iter().zip(&buckets[1..]) {
            if lower.counts.sum != upper.counts.sum {
                lower.add_to(&mut self.filled);
                upper.add_to(&mut self.filled);
            }
        }
    }

    /// The common bounds in ascending order.
    fn into_bounds(self) -> Arc<[CommonBound]> {
        // Beside many explicit senders, only every n-th exponential bound is affordable.
        let affordable = (2 * self.counts / self.points.max(1)) as usize;
        let spare = affordable.saturating_sub(self.required.len()).max(1);
        let optional = sorted(self.filled.difference(&self.required));
        let step = optional.len().div_ceil(spare).max(1);
        let chosen = optional.iter().rev().step_by(step).map(|bound| &bound.field);
        let bounds = sorted(self.required.iter().chain(chosen));

        // PromQL reports a quantile above all finite bounds as the highest of them. If other series
        // add higher bounds, one right above it keeps that answer for an explicit series.
        let highest = bounds.iter().map(|bound| bound.value).rfind(|value| value.is_finite());
        let exceeded = sorted(self.exceeded.iter());
        let covered = exceeded.iter().filter(|bound| Some(bound.value) < highest);
        let above: Vec<Bytes> =
            covered.map(|bound| bound.value.next_up().to_string().into()).collect();
        sorted(bounds.iter().map(|bound| &bound.field).chain(&above)).into()
    }
}

/// The bounds of these fields in ascending order, each once.
fn sorted<'a>(fields: impl Iterator<Item = &'a Bytes>) -> Vec<CommonBound> {
    let parse =
        |field: &Bytes| Some(CommonBound { value: parse_bound(field)?, field: field.clone() });
    let mut bounds: Vec<_> = fields.filter_map(parse).collect();
    bounds.sort_by(|one, other| one.value.total_cmp(&other.value));
    bounds.dedup_by_key(|bound| bound.value);
    bounds
}
