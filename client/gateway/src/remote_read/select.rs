//! Finds and reads the series of one selector.
//!
//! The cluster map says which fields have a matching name, the index of the nodes says which series have matching labels,
//! and then each metric that has such series is read.
//!
//! Invariant: a stream that ends without an error has every matching sample that was stored at the consistency level
//! before the read began, with the series in order of their labels.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use quorate_client::{
    Query,
    read::{Rows, SeriesName},
};
use quorate_influxql::{
    Budget, Error,
    source::{self, Items, Source},
};
use quorate_protocol::{
    map::{Database, Measurement},
    point::key::{measurement_of, unescape_measurement, unescape_tag},
    select::{Condition, Listed},
};

use super::{
    matcher::Matcher,
    message::{ReadQuery, Series},
    naming::{self, Metric, NAME_LABEL, Origin, Reader},
    order::{Listing, Sorter},
};
use crate::{escape, prometheus::NS_PER_MS, refusal::Refusal, store::Destination};

/// The metrics with a matching name, by measurement.
type Candidates = BTreeMap<Bytes, Vec<Metric>>;

/// One query of a request.
#[derive(Debug)]
pub(super) struct Selector {
    /// The database, the policy, the level and the time range.
    query: Query,
    matchers: Vec<Matcher>,
    reader: Reader,
}

impl Selector {
    pub(super) fn new(
        asked: ReadQuery,
        from: &Destination,
        reader: Reader,
    ) -> Result<Self, Refusal> {
        let mut query = Query::all(&from.database);
        query.policy.clone_from(&from.policy);
        query.level = from.level;
        query.from = asked.start.saturating_mul(NS_PER_MS);
        query.to = asked.end.saturating_add(1).saturating_mul(NS_PER_MS);
        let matchers = asked.matchers.into_iter().map(|matcher| Matcher::new(matcher, reader));
        Ok(Self { query, matchers: matchers.collect::<Result<_, _>>()?, reader })
    }

    /// The matching series that have samples.
    pub(super) fn read(self, source: Arc<dyn Source>, budget: Budget) -> Items<Series> {
        let series = |reading| {
            stream::try_unfold(reading, |mut reading: Reading| async move {
                Ok(reading.next().await?.map(|series| (series, reading)))
            })
        };
        self.begin(source, budget).map_ok(series).try_flatten_stream().boxed()
    }

    async fn begin(mut self, source: Arc<dyn Source>, budget: Budget) -> Result<Reading, Error> {
        source.confirm(self.query.level).await?;
        let map = source.map();
        let database = source::database(&map, Some(&self.query.database))?;
        let policy = source::policy(database, self.query.policy.as_deref())?;
        self.query.policy = Some(policy.name.clone());
        let candidates = self.candidates(database, &budget).await;
        // A selector such as `{job="a"}` lists the database once, instead of each of its thousands of measurements.
        let is_broad = candidates.len() > 1.max(database.measurements.len() / 2);
        let scopes: Vec<Option<Bytes>> =
            if is_broad { vec![None] } else { candidates.keys().cloned().map(Some).collect() };
        let (mut listing, mut queries) = (Listing::new(budget.clone()), HashMap::new());
        for scope in scopes {
            let query = self.narrowed(&*source, scope.clone(), &candidates).await?;
            let mut keys = source.list(query.clone(), Listed::Series);
            while let Some(key) = keys.try_next().await? {
                self.add_matching(&key, &candidates, &mut listing)?;
                budget.pause().await;
            }
            queries.insert(scope, query);
        }
        Ok(Reading { source, queries, sorter: listing.finish(), rows: None, budget })
    }

    async fn candidates(&self, database: &Database, budget: &Budget) -> Candidates {
        let mut candidates = Candidates::new();
        if self.query.from >= self.query.to {
            return candidates;
        }
        // Most reads ask for no name that could be ambiguous, and need not look at the names of the whole database.
        let ambiguous: LazyLock<HashSet<String>, _> =
            LazyLock::new(|| naming::ambiguous_names(database, self.reader));
        for measurement in &database.measurements {
            let metrics = self.metrics_of(measurement, |name| ambiguous.contains(name));
            if !metrics.is_empty() {
                candidates.insert(measurement.name.clone(), metrics);
            }
            budget.pause().await;
        }
        candidates
    }

    fn metrics_of(
        &self,
        measurement: &Measurement,
        is_ambiguous: impl Fn(&str) -> bool,
    ) -> Vec<Metric> {
        let on_name = || self.matchers.iter().filter(|matcher| matcher.name == NAME_LABEL);
        let may_have = |name: &String| naming::may_have(&measurement.name, name);
        if on_name().filter_map(Matcher::values).any(|names| !names.iter().any(may_have)) {
            return Vec::new();
        }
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

    /// The query for a measurement, or for all of them, with the conditions that the nodes can apply.
    async fn narrowed(
        &self,
        source: &dyn Source,
        measurement: Option<Bytes>,
        candidates: &Candidates,
    ) -> Result<Query, Error> {
        let on_tags = self.matchers_on_tags(measurement.as_ref(), candidates);
        let mut query = self.query.clone();
        query.measurement = measurement;
        let mut keys = BTreeSet::new();
        if on_tags.iter().any(|matcher| matcher.may_be_renamed()) {
            let mut listed = source.list(query.clone(), Listed::TagKeys);
            while let Some(entry) = listed.try_next().await? {
                let key =
                    unescape_tag(entry.get(measurement_of(&entry).len() + 1..).unwrap_or_default());
                if key == escape::MARKER || on_tags.iter().any(|matcher| matcher.concerns(&key)) {
                    keys.insert(key);
                }
            }
        }
        let conditions = on_tags.iter().filter_map(|matcher| matcher.condition(&keys));
        query.condition = conditions.reduce(Condition::and);
        // Conditions only save work, so a list of values that is too long for the nodes is applied here alone.
        if query.check().is_err() {
            query.condition = None;
        }
        Ok(query)
    }

    /// The matchers for labels that come only from tags, and not from the name of a field.
    fn matchers_on_tags(&self, scope: Option<&Bytes>, candidates: &Candidates) -> Vec<&Matcher> {
        let measurements: Vec<&Vec<Metric>> = match scope {
            Some(measurement) => candidates.get(measurement).into_iter().collect(),
            None => candidates.values().collect(),
        };
        let parts = measurements.into_iter().flatten().filter_map(|metric| metric.part.as_ref());
        let others: BTreeSet<&str> = parts.map(|part| &*part.name).chain([NAME_LABEL]).collect();
        self.matchers.iter().filter(|matcher| !others.contains(&*matcher.name)).collect()
    }

    /// Adds those metrics of a stored series whose labels match.
    fn add_matching(
        &self,
        key: &[u8],
        all: &Candidates,
        listing: &mut Listing,
    ) -> Result<(), Error> {
        let measurement = unescape_measurement(measurement_of(key));
        let Some((measurement, metrics)) = all.get_key_value(&measurement[..]) else {
            return Ok(());
        };
        let series = SeriesName::parse(key);
        let origin = Origin::of(&series);
        let shared = naming::shared_labels(series, self.reader);
        for metric in metrics.iter().filter(|metric| metric.origin == origin) {
            let labels = metric.labels(shared.clone());
            if self.matchers.iter().all(|matcher| matcher.accepts_series(&labels)) {
                listing.add(labels, measurement, key, metric)?;
            }
        }
        Ok(())
    }
}

/// A read whose series have been listed.
struct Reading {
    source: Arc<dyn Source>,
    /// The query that listed each measurement, or under `None` all of them.
    queries: HashMap<Option<Bytes>, Query>,
    sorter: Sorter,
    /// The rows of the present scan, once it has begun.
    rows: Option<Items<(Bytes, Rows)>>,
    budget: Budget,
}

impl Reading {
    async fn next(&mut self) -> Result<Option<Series>, Error> {
        loop {
            if let Some(series) = self.sorter.pop()? {
                return Ok(Some(series));
            }
            let Some(mut rows) = self.rows.take().or_else(|| self.begin_scan()) else {
                return Ok(None);
            };
            match rows.try_next().await? {
                Some((key, piece)) => {
                    self.sorter.push(&key, &piece)?;
                    self.rows = Some(rows);
                }
                None => self.sorter.end_scan(),
            }
            self.budget.pause().await;
        }
    }

    fn begin_scan(&self) -> Option<Items<(Bytes, Rows)>> {
        let (measurement, fields) = self.sorter.scan()?;
        let measurement = Some(measurement);
        let mut query = self.queries.get(&measurement).or(self.queries.get(&None))?.clone();
        (query.measurement, query.fields) = (measurement, fields);
        Some(self.source.rows(query))
    }
}
