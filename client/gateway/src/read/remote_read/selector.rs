//! Finds and reads the series that match one selector of a Prometheus remote read, such as
//! `up{job="a"}`.
//!
//! The cluster map says which fields have a matching metric name. One read then fetches the rows of
//! those fields from the series with matching labels, in all their measurements. If the rows do not
//! fit into memory, the nodes' index lists the series, and each metric is read in its turn. The
//! index knows neither the fields nor the times of a series. So if a reader wants only labels, the
//! gateway still reads rows, to confirm that each series has a value in the time range.
//!
//! Invariant: a stream that ends without an error has every matching sample that was stored at the
//! consistency level before the read began, with the series in order of their labels.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{Query, read::Rows};
use quorate_influxql::{
    Budget, Error, Held, SeriesFilter,
    source::{self, Items, Source},
};
use quorate_protocol::{
    map::{Measurement, Schema},
    point::key::{measurement_of, unescape_measurement, unescape_tag},
    select::{Condition, Grid, Listed},
};

use super::{
    common_bounds::CommonBounds,
    labels::SortKey,
    matcher::CompiledMatcher,
    message::{PromSample, ReadHints, ReadQuery},
    naming::{self, BUCKET_LABEL, FieldMetric, NAME_LABEL, ReaderGeneration, SharedLabels},
    order::{LabelOrderSorter, SeriesListing},
    overlaps::{self, STORED_AS, SameNamedSeries, TagSpellings},
    prefetch::{MeasurementRows, PrefetchedRows},
    totals::DeltaEvaluation,
};
use crate::{
    encoding::escape,
    store::WriteDestination,
    write::{lines::now, prometheus::NS_PER_MS},
};

/// The most bytes of the conditions that go to the nodes. Further matchers are applied by a
/// [`SeriesFilter`].
const CONDITION_BYTES: usize = 32 << 10;
/// The most bytes that the names of a set of measurements may take in a request.
const MEASUREMENT_SET_BYTES: usize = 16 << 10;
/// The most bytes that the list of field names may take in a request. If the list is
/// longer, all fields are read. Each field counts as the length of its name plus `FIELD_OVERHEAD`.
const FIELDS_BYTES: usize = 12 << 10;
const FIELD_OVERHEAD: usize = 8;
/// If a matcher lists at most this many metric names, the list is used to skip whole measurements.
/// A longer list is only searched for the name of each metric.
const MAX_NAMES_FOR_SKIPPING: usize = 16;
/// The memory that a read counts for each candidate measurement. `METRIC_BYTES` is the same for
/// each metric, without its name.
const MEASUREMENT_BYTES: usize = 256;
pub(super) const METRIC_BYTES: usize = 2 * size_of::<FieldMetric>() + 32;

/// The metrics with a matching name, by measurement.
pub(super) type CandidateMetrics = BTreeMap<Bytes, Vec<FieldMetric>>;

/// The inputs from which the filter for a measurement's series is built: the indexes in
/// `SeriesSelector::matchers` of the matchers that test tags, and the stored tag keys that those
/// matchers may refer to. Measurements with equal inputs share one filter.
type FilterInputs = (Vec<usize>, BTreeSet<Vec<u8>>);

/// A query and a source that together filter series by their tags. The query names no measurement
/// yet, and has the conditions that the nodes apply. The source applies the matchers that are too
/// large to send to the nodes.
type FilteredQuery = Arc<(Query, Arc<dyn Source>)>;

/// The filtered query of each measurement. The key is `None` if all are read together.
#[derive(Default)]
pub(super) struct ScopeQueries(HashMap<Option<Bytes>, FilteredQuery>);

impl ScopeQueries {
    /// The query and the source for these fields of one measurement.
    pub(super) fn of(
        &self,
        measurement: &Bytes,
        fields: Vec<Bytes>,
    ) -> Option<(Query, &dyn Source)> {
        let measurement = Some(measurement.clone());
        let (query, source) = &**self.0.get(&measurement).or(self.0.get(&None))?;
        Some((Query { measurement, fields, ..query.clone() }, &**source))
    }
}

/// One query of a remote read request: its label matchers and its time range.
#[derive(Debug)]
pub(super) struct SeriesSelector {
    /// The database, the policy, the level and the time range.
    query: Query,
    matchers: Vec<CompiledMatcher>,
    reader: ReaderGeneration,
    /// Whether the reader wants only the labels of the series, and no samples.
    only_labels: bool,
    evaluation: DeltaEvaluation,
}

impl SeriesSelector {
    pub(super) fn new(
        asked: &ReadQuery,
        matchers: Vec<CompiledMatcher>,
        from: &WriteDestination,
        reader: ReaderGeneration,
    ) -> Self {
        let mut query = Query::all(&from.database);
        query.policy.clone_from(&from.policy);
        query.level = from.level;
        let none = ReadHints::default();
        let hints = asked.hints.as_ref().unwrap_or(&none);
        // A hint of 0 is absent. The request's times are inclusive and in ms, but the query's end
        // is exclusive and in ns.
        let start = if hints.start == 0 { asked.start } else { asked.start.max(hints.start) };
        let end = if hints.end == 0 { asked.end } else { asked.end.min(hints.end) };
        query.from = start.saturating_mul(NS_PER_MS);
        query.to = end.saturating_add(1).saturating_mul(NS_PER_MS);
        let evaluation = DeltaEvaluation::new(start..=end, now() / NS_PER_MS, hints);
        Self { query, matchers, reader, only_labels: hints.function == b"series", evaluation }
    }

    /// Lists the matching series. If `after` is given, only the series that sort after that key are
    /// listed.
    pub(super) async fn read(
        &self,
        source: Arc<dyn Source>,
        budget: Budget,
        after: Option<SortKey>,
    ) -> Result<SelectorRead, Error> {
        source.confirm(self.query.level).await?;

        let map = source.map();
        let mut query = self.query.clone();
        let mut held = budget.hold();
        let database = source::database(&map, Some(&query.database))?;
        let policy = source::policy(database, query.policy.as_deref())?;
        let schema = map.schema(database, policy.id);
        query.policy = Some(policy.name.clone());
        let mut candidates = self.candidates(schema, &budget, &mut held).await?;

        // A selector such as `{job="a"}` reads the database once, instead of each of its thousands
        // of measurements.
        let has_all = candidates.len() == schema.measurements.len();
        let set = measurement_set(&candidates).filter(|_| !has_all);
        let is_broad = set.is_some() || candidates.len() > 1.max(schema.measurements.len() / 2);
        let scopes: Vec<Option<Bytes>> =
            if is_broad { vec![None] } else { candidates.keys().cloned().map(Some).collect() };

        let mut queries = ScopeQueries::default();
        let mut known = HashMap::<FilterInputs, FilteredQuery>::new();
        for scope in &scopes {
            let whole = Query { measurement: scope.clone(), ..query.clone() };
            let tags = self.tags(&*source, whole, &candidates).await?;
            if !known.contains_key(&tags) {
                let narrowed =
                    self.with_tag_condition(query.clone(), &tags, &source, &budget, &mut held)?;
                known.insert(tags.clone(), narrowed);
            }
            queries.0.insert(scope.clone(), Arc::clone(&known[&tags]));
        }

        let mut listing =
            SeriesListing::new(budget.clone(), self.only_labels, self.evaluation.clone());
        let mut prefetched = PrefetchedRows::new(&budget);
        let mut common_bounds = CommonBounds::default();
        let mut same_named = SameNamedSeries::new(&budget);
        let mut to_compare = overlaps::same_named(&candidates);

        // Only the list shows whether a label has several spellings, or a histogram has both kinds
        // of buckets. In those rare cases, the series are compared and then listed again.
        for is_last_pass in [false, true] {
            for (measurement, metrics) in to_compare {
                let whole = Query { measurement: Some(measurement.clone()), ..query.clone() };
                let tags = self.tags(&*source, whole.clone(), &candidates).await?;
                let narrowed =
                    self.with_tag_condition(whole, &tags, &source, &budget, &mut held)?;
                let (query, source) = &*narrowed;
                let fields = field_names(metrics.iter().map(|metric| &metric.field).collect());
                let query = Query { fields, ..query.clone() };
                same_named.read(&**source, query, &metrics, self.reader).await?;
            }

            let mut spellings = TagSpellings::default();
            for scope in &scopes {
                let (query, source) = &*queries.0[scope];
                let condition = query.condition.iter().chain(&set).cloned().reduce(Condition::and);
                let listed = Query { measurement: scope.clone(), condition, ..query.clone() };
                let mut found = MatchingSeriesLister {
                    selector: self,
                    candidates: &candidates,
                    common_bounds: &common_bounds,
                    same_named: &same_named,
                    spellings: &mut spellings,
                    after: after.as_ref(),
                    listing: &mut listing,
                    budget: &budget,
                };
                if self.only_labels {
                    found.add_confirmed(&**source, listed).await?;
                } else if !found.add_fetched(&**source, listed.clone(), &mut prefetched).await? {
                    found.add_indexed(&**source, listed).await?;
                }
            }

            if is_last_pass {
                break;
            }
            if !self.only_labels {
                common_bounds =
                    CommonBounds::choose(self, &queries, &prefetched, &mut candidates, &mut held)
                        .await?;
            }
            if spellings.mixed.is_empty() && common_bounds.is_empty() {
                break;
            }

            listing.clear();
            prefetched = PrefetchedRows::new(&budget);
            to_compare = candidates
                .iter()
                .filter(|(measurement, _)| spellings.mixed.contains(*measurement))
                .map(|(measurement, metrics)| {
                    let numbers = metrics.iter().filter(|metric| !metric.semantics.is_bits);
                    (measurement, numbers.collect())
                })
                .collect();
        }

        let sorter = listing.finish();
        Ok(SelectorRead {
            queries,
            common_bounds,
            sorter,
            prefetched,
            scan: None,
            budget,
            _held: held,
        })
    }

    /// Whether the tags of a histogram's series match. The nodes may pass more series than that.
    pub(super) fn accepts_histogram(&self, key: &[u8], measurement: &[u8]) -> bool {
        let labels = SharedLabels::of(key, measurement, self.reader).values;
        self.matchers.iter().all(|matcher| {
            [NAME_LABEL, BUCKET_LABEL, STORED_AS].contains(&&*matcher.name)
                || matcher.accepts_series(&labels)
        })
    }

    /// Whether the selector picks buckets by their bound, and this one is among them.
    pub(super) fn asks_for_bound(&self, field: &[u8]) -> bool {
        let mut on_bound =
            self.matchers.iter().filter(|matcher| matcher.name == BUCKET_LABEL).peekable();
        on_bound.peek().is_some()
            && on_bound.all(|matcher| matcher.accepts(&String::from_utf8_lossy(field)))
    }

    /// Finds the metrics of the policy whose names match the selector. It needs only the cluster
    /// map.
    async fn candidates(
        &self,
        schema: Schema<'_>,
        budget: &Budget,
        held: &mut Held,
    ) -> Result<CandidateMetrics, Error> {
        let mut candidates = CandidateMetrics::new();
        let mut ambiguous = None;
        if self.query.from >= self.query.to {
            return Ok(candidates);
        }

        let mut rest = schema.measurements;
        while let Some(measurement) = rest.first() {
            budget.pause().await;
            let unasked = self.count_unasked(rest);
            rest = &rest[unasked.max(1)..];
            if unasked > 0 {
                continue;
            }

            // A metric name is ambiguous if different fields would get it. Finding those names
            // means looking at the whole database, so that is done only if the read asks for a name
            // that could be ambiguous. Most reads do not.
            let (mut metrics, is_in_doubt) = {
                let is_in_doubt = Cell::new(false);
                let metrics = self.metrics_of(measurement, |_| {
                    is_in_doubt.set(true);
                    false
                });
                (metrics, is_in_doubt.get())
            };
            if is_in_doubt {
                let names = match ambiguous.take() {
                    Some(names) => names,
                    None => naming::ambiguous_names(schema, self.reader, budget, held).await?,
                };
                metrics = self.metrics_of(measurement, |name| names.contains(name));
                ambiguous = Some(names);
            }

            if !metrics.is_empty() {
                let bytes: usize =
                    metrics.iter().map(|metric| METRIC_BYTES + metric.name.len()).sum();
                held.reserve(held.bytes() + MEASUREMENT_BYTES + bytes).await?;
                candidates.insert(measurement.name.clone(), metrics);
            }
        }
        Ok(candidates)
    }

    /// Counts the measurements at the start of this sorted slice that the read can skip. A
    /// measurement can be skipped if a matcher lists the wanted metric names, and the measurement
    /// cannot have a metric with any of those names.
    fn count_unasked(&self, measurements: &[Arc<Measurement>]) -> usize {
        let on_name = self.matchers.iter().filter(|matcher| matcher.name == NAME_LABEL);
        let lists = on_name
            .filter_map(CompiledMatcher::values)
            .filter(|names| names.len() <= MAX_NAMES_FOR_SKIPPING);
        lists.map(|names| naming::count_without(measurements, names)).max().unwrap_or(0)
    }

    /// The metrics of a measurement whose names match the selector. A metric whose classic name is
    /// ambiguous gets its spelled-out name instead.
    fn metrics_of(
        &self,
        measurement: &Measurement,
        is_ambiguous: impl Fn(&str) -> bool,
    ) -> Vec<FieldMetric> {
        let on_name = || self.matchers.iter().filter(|matcher| matcher.name == NAME_LABEL);
        let is_asked = |name: &str| on_name().all(|matcher| matcher.accepts(name));
        let named = naming::metrics(measurement, self.reader).filter_map(|mut metric| {
            if let Some(spelled) = metric.spelled.take()
                && (is_asked(&metric.name) || is_asked(&spelled))
                && is_ambiguous(&metric.name)
            {
                metric.name = spelled;
            }
            is_asked(&metric.name).then_some(metric)
        });
        named.collect()
    }

    /// Finds the matchers that test tags, and the stored tag keys that they may refer to. This
    /// covers the query's measurement, or all measurements if the query names none.
    async fn tags(
        &self,
        source: &dyn Source,
        query: Query,
        candidates: &CandidateMetrics,
    ) -> Result<FilterInputs, Error> {
        let positions = self.matchers_on_tags(query.measurement.as_ref(), candidates);
        let on_tags: Vec<&CompiledMatcher> =
            positions.iter().map(|at| &self.matchers[*at]).collect();
        let mut keys = BTreeSet::new();
        if on_tags.iter().any(|matcher| matcher.may_be_renamed()) {
            let mut listed = source.list(query, Listed::TagKeys);
            while let Some(entry) = listed.try_next().await? {
                let key =
                    unescape_tag(entry.get(measurement_of(&entry).len() + 1..).unwrap_or_default());
                if key == escape::MARKER || on_tags.iter().any(|matcher| matcher.concerns(&key)) {
                    keys.insert(key);
                }
            }
        }
        Ok((positions, keys))
    }

    /// Turns the matchers on tags into a condition of `query`, which the nodes apply. Matchers that
    /// are too large to send become a filter around `source`.
    fn with_tag_condition(
        &self,
        mut query: Query,
        tags: &FilterInputs,
        source: &Arc<dyn Source>,
        budget: &Budget,
        held: &mut Held,
    ) -> Result<FilteredQuery, Error> {
        let (positions, keys) = tags;
        let mut left = CONDITION_BYTES;
        let mut conditions = Vec::new();
        let mut large = Vec::new();
        for matcher in positions.iter().map(|at| &self.matchers[*at]) {
            match matcher.request_bytes().filter(|bytes| *bytes <= left) {
                Some(bytes) => {
                    left -= bytes;
                    conditions.extend(matcher.condition(keys));
                }
                None => large.push(matcher.clone()),
            }
        }

        // In a condition, a short value takes several times its length in memory, and each read has
        // a copy of the condition.
        held.set(held.bytes() + 8 * (CONDITION_BYTES - left))?;
        query.condition = conditions.into_iter().reduce(Condition::and);
        // The condition only saves work, because the gateway checks all matchers again. So it can
        // be left out if the nodes would refuse it.
        if query.check().is_err() {
            query.condition = None;
        }

        if large.is_empty() {
            return Ok(Arc::new((query, Arc::clone(source))));
        }

        let among = large.iter().find_map(|matcher| matcher.stored_values(keys));
        let reader = self.reader;
        let mut filter = SeriesFilter::new(move |key| {
            let measurement = unescape_measurement(measurement_of(key));
            let labels = SharedLabels::of(key, &measurement, reader).values;
            large.iter().all(|matcher| matcher.accepts_series(&labels))
        });
        if let Some((key, values)) = among {
            filter = filter.among(key, values);
        }
        Ok(Arc::new((query, filter.over(Arc::clone(source), budget.clone()))))
    }

    /// The indexes in `self.matchers` of the matchers whose labels come only from tags, and not
    /// from the name of a field.
    fn matchers_on_tags(&self, scope: Option<&Bytes>, candidates: &CandidateMetrics) -> Vec<usize> {
        let parts = metrics_in(candidates, scope).filter_map(|metric| metric.bound_label.as_ref());
        let others: BTreeSet<&str> =
            parts.map(|bound_label| &*bound_label.name).chain([NAME_LABEL, STORED_AS]).collect();
        (0..self.matchers.len()).filter(|at| !others.contains(&*self.matchers[*at].name)).collect()
    }
}

/// Adds the series that match a selector to its listing.
struct MatchingSeriesLister<'a> {
    selector: &'a SeriesSelector,
    candidates: &'a CandidateMetrics,
    common_bounds: &'a CommonBounds,
    same_named: &'a SameNamedSeries,
    spellings: &'a mut TagSpellings,
    /// The last series that the reader already has.
    after: Option<&'a SortKey>,
    listing: &'a mut SeriesListing,
    budget: &'a Budget,
}

impl<'a> MatchingSeriesLister<'a> {
    /// Reads the rows of all candidate metrics into `prefetched`, and adds the metrics of each
    /// series that has any. Returns false, and adds nothing, if the rows do not fit.
    async fn add_fetched(
        &mut self,
        source: &dyn Source,
        query: Query,
        prefetched: &mut PrefetchedRows,
    ) -> Result<bool, Error> {
        let mut names = BTreeSet::new();
        for metric in metrics_in(self.candidates, query.measurement.as_ref()) {
            names.insert(metric.field.clone());
            names.extend(metric.semantics.companions());
        }
        let fields = field_names(names.iter().collect());
        let rows = self.common_bounds.rows(source, Query { fields, ..query }, self.budget);
        let Some(measurements) = prefetched.fetch(rows).await? else { return Ok(false) };

        for pieces in measurements {
            for series in pieces.chunk_by(|(one, _), (next, _)| one == next) {
                let (key, _) = &series[0];
                self.add(key, |_| true).await?;
            }
        }
        Ok(true)
    }

    /// Adds all candidate metrics for each series that the nodes' index lists. Metrics without
    /// samples drop out later, when they are read.
    async fn add_indexed(&mut self, source: &dyn Source, query: Query) -> Result<(), Error> {
        let mut keys = source.list(query, Listed::Series);
        while let Some(key) = keys.try_next().await? {
            self.add(&key, |_| true).await?;
        }
        Ok(())
    }

    /// Adds the metrics that have a value in the time range. The first row of a series usually has
    /// all its fields. For the fields that a first row lacks, a second read counts the values,
    /// which nodes can do from the summaries of their blocks.
    async fn add_confirmed(&mut self, source: &dyn Source, query: Query) -> Result<(), Error> {
        let metrics = metrics_in(self.candidates, query.measurement.as_ref());
        let fields = field_names(metrics.map(|metric| &metric.field).collect());
        let mut first = source.rows(Query { fields, limit_per_series: Some(1), ..query.clone() });
        let mut in_doubt = BTreeMap::<&Bytes, BTreeSet<&Bytes>>::new();
        while let Some((key, rows)) = first.try_next().await? {
            let has =
                |field: &[u8]| rows.column_named(field).is_some_and(|column| column.present.any());
            if let Some((measurement, lacking)) = self.add(&key, has).await? {
                in_doubt.entry(measurement).or_default().extend(lacking);
            }
        }
        drop(first);

        for (measurement, fields) in in_doubt {
            let measurement = Some(measurement.clone());
            let fields = field_names(fields);
            let mut counted =
                source.windows(Query { measurement, fields, ..query.clone() }, Grid::WHOLE);
            while let Some(series) = counted.try_next().await? {
                let has = |field: &[u8]| {
                    series
                        .fields
                        .iter()
                        .any(|counted| counted.name == field && !counted.windows.is_empty())
                };
                self.add(&series.key, has).await?;
            }
        }
        Ok(())
    }

    /// Adds the metrics of the stored series `key` to the listing, if their labels match and `has`
    /// accepts their field. If `has` accepts no field of some metric, this returns the measurement
    /// and the fields of all metrics that are missing in that way.
    async fn add(
        &mut self,
        key: &[u8],
        has: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<(&'a Bytes, Vec<&'a Bytes>)>, Error> {
        self.budget.pause().await;
        let measurement = unescape_measurement(measurement_of(key));
        let Some((measurement, metrics)) = self.candidates.get_key_value(&measurement[..]) else {
            return Ok(None);
        };

        let shared = SharedLabels::of(key, measurement, self.selector.reader);
        self.spellings.note(measurement, &shared);

        let (present, mut lacking): (Vec<&FieldMetric>, Vec<&FieldMetric>) = metrics
            .iter()
            .filter(|metric| metric.origin == shared.origin)
            .partition(|metric| has(&metric.field));

        if !lacking.is_empty() {
            // Several fields can feed one metric, as `value` and `value_bits` do.
            let shown: BTreeSet<_> =
                present.iter().map(|metric| (&metric.name, &metric.bound_label)).collect();
            lacking.retain(|metric| !shown.contains(&(&metric.name, &metric.bound_label)));
        }

        for metric in present {
            let mut labels = metric.labels(shared.values.borrowed());
            if self.same_named.overlap(&labels) {
                let mut apart = shared.values.borrowed();
                apart.add(STORED_AS, shared.stored_as(metric, measurement));
                labels = metric.labels(apart);
            }

            if self.selector.matchers.iter().all(|matcher| matcher.accepts_series(&labels)) {
                let labels = SortKey::of(&labels);
                if self.after.is_none_or(|after| labels > *after) {
                    self.listing.add(labels, measurement, key, metric).await?;
                }
            }
            self.budget.pause().await;
        }

        Ok((!lacking.is_empty())
            .then(|| (measurement, lacking.into_iter().map(|metric| &metric.field).collect())))
    }
}

/// The candidate metrics of the measurement `scope`, or of all measurements if `scope` is `None`.
fn metrics_in<'a>(
    candidates: &'a CandidateMetrics,
    scope: Option<&Bytes>,
) -> impl Iterator<Item = &'a FieldMetric> + use<'a> {
    let measurements: Vec<&Vec<FieldMetric>> = match scope {
        Some(measurement) => candidates.get(measurement).into_iter().collect(),
        None => candidates.values().collect(),
    };
    measurements.into_iter().flatten()
}

/// The condition that selects the measurements of the candidates, if they are several and fit into
/// a request.
fn measurement_set(candidates: &CandidateMetrics) -> Option<Condition> {
    let bytes: usize = candidates.keys().map(|name| name.len() + 2).sum();
    let is_useful = candidates.len() > 1 && bytes <= MEASUREMENT_SET_BYTES;
    is_useful.then(|| Condition::MeasurementIn(candidates.keys().cloned().collect()))
}

/// The list of field names for a query. If the names do not fit into a request, the list is empty,
/// which reads all fields.
fn field_names(fields: BTreeSet<&Bytes>) -> Vec<Bytes> {
    let bytes: usize = fields.iter().map(|field| field.len() + FIELD_OVERHEAD).sum();
    if bytes <= FIELDS_BYTES { fields.into_iter().cloned().collect() } else { Vec::new() }
}

/// The read of one selector after its matching series have been listed. It fetches their samples,
/// and returns the series in order.
pub(super) struct SelectorRead {
    queries: ScopeQueries,
    common_bounds: CommonBounds,
    sorter: LabelOrderSorter,
    prefetched: PrefetchedRows,
    /// The rows of the present scan, once it has begun.
    scan: Option<ScanRows>,
    budget: Budget,
    _held: Held,
}

/// Where the rows of a scan come from.
enum ScanRows {
    Cluster(Items<(Bytes, Rows)>),
    /// The rows of the scan's measurement, and the position of the next piece.
    Prefetched(MeasurementRows, usize),
}

impl SelectorRead {
    /// The next series of the answer. Its samples count as memory of the query until the next call.
    pub(super) async fn next(&mut self) -> Result<Option<(SortKey, Vec<PromSample>)>, Error> {
        loop {
            self.budget.pause().await;
            if let Some(series) = self.sorter.pop().await? {
                return Ok(Some(series));
            }
            let Some(mut scan) = self.scan.take().or_else(|| self.begin_scan()) else {
                return Ok(None);
            };

            let arrived;
            let piece = match &mut scan {
                ScanRows::Cluster(rows) => {
                    arrived = rows.try_next().await?;
                    arrived.as_ref()
                }
                ScanRows::Prefetched(pieces, next) => {
                    *next += 1;
                    pieces.get(*next - 1)
                }
            };
            match piece {
                Some((key, rows)) => {
                    self.sorter.push(key, rows).await?;
                    self.scan = Some(scan);
                }
                None => self.sorter.end_scan(),
            }
        }
    }

    fn begin_scan(&self) -> Option<ScanRows> {
        let (measurement, fields) = self.sorter.scan()?;
        if let Some(pieces) = self.prefetched.of(&measurement) {
            return Some(ScanRows::Prefetched(pieces, 0));
        }

        let (query, source) = self.queries.of(&measurement, fields)?;
        Some(ScanRows::Cluster(self.common_bounds.rows(source, query, &self.budget)))
    }
}
