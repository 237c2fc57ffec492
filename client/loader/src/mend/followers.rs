//! Finds the continuous queries and subscriptions that a mend affects, and the backfills that
//! correct their results.
//!
//! Invariants: a backfill selects only the result series to which a changed series contributes. It
//! includes no window whose points have begun to expire, because it would replace a complete
//! result.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use quorate_client::{Bytes, Query as Read};
use quorate_influxql::continuous::{Place, Query, Selection};
use quorate_protocol::{
    boxed,
    point::key::{SeriesName, series_key},
    ranges::Ranges,
    select::Listed,
};

use super::{
    Mend, Result,
    journal::Part,
    points::{Points, Timed, hull, measurement_name, span},
    selectors::select,
};

/// The most time ranges in the backfills of one query. Beyond that, they include the narrowest gaps between the affected windows.
const MOST_RANGES: usize = 10;
/// Up to this many values of a track count one by one, so that scattered ones, such as spikes, affect only their own windows.
const SCATTERED: usize = 1_000;

/// The names of the continuous queries and subscriptions that a mend concerns.
#[derive(Debug, Default)]
pub struct Followers {
    /// The queries that read the source or the target.
    pub readers: Vec<String>,
    /// The queries that write the source or the target.
    pub writers: Vec<String>,
    /// The subscriptions of the source's or the target's policy.
    pub subscriptions: Vec<String>,
}

/// Some results of a continuous query that must be computed again.
#[derive(Clone, Debug)]
pub struct Backfill {
    pub database: String,
    pub name: String,
    pub windows: Range<i64>,
    pub selection: Selection,
}

/// A continuous query of the cluster.
pub(super) struct Defined {
    pub(super) name: String,
    pub(super) text: String,
    pub(super) query: Query,
}

impl Defined {
    /// The key of a stored result with only the tags that the query has kept from its source.
    pub(super) fn project(&self, series: &[u8]) -> Bytes {
        let mut name = SeriesName::parse(series);
        name.tags.retain(|(key, _)| self.query.keeps_tag(key));
        series_key(&name.measurement, &name.tags).unwrap_or_else(|_| series.to_vec()).into()
    }
}

/// Puts each query after those that feed it, unless they form a circle.
pub(super) fn in_feeding_order<T>(mut open: Vec<T>, query: fn(&T) -> &Query) -> Vec<T> {
    let mut ordered = Vec::new();
    while !open.is_empty() {
        let is_ready = |own: &T| !open.iter().any(|other| query(other).feeds(query(own)));
        let next = open.iter().position(is_ready).unwrap_or(0);
        ordered.push(open.remove(next));
    }
    ordered
}

/// Ranges that include the times of these values.
pub(super) fn spans(values: &[Timed]) -> impl Iterator<Item = Range<i64>> {
    values.chunks(if values.len() <= SCATTERED { 1 } else { usize::MAX }).map(span)
}

/// Some series of one policy, each with the times at which it is concerned.
#[derive(Clone, Default)]
pub(super) struct Footprint {
    pub(super) series: BTreeMap<Bytes, Ranges>,
}

impl Footprint {
    pub(super) fn add(&mut self, series: Bytes, times: impl Iterator<Item = Range<i64>>) {
        let ranges = self.series.entry(series).or_default();
        ranges.extend(times);
        ranges.coarsen(MOST_RANGES);
    }

    pub(super) fn add_points(&mut self, points: &Points) {
        for (track, values) in &points.tracks {
            self.add(track.series.clone(), spans(values));
        }
    }

    /// Adds the results of a query that can depend on a field of `source`, which lies in `place`.
    pub(super) fn add_results(
        &mut self,
        query: &Query,
        source: &Self,
        place: &Place,
        field: Option<&str>,
    ) {
        for (series, times) in &source.series {
            if let Some(result) = query.result_key(place, series, field) {
                let times = times.as_slice().iter();
                self.add(result.into(), times.map(|times| query.schedule.affected(times.clone())));
            }
        }
    }

    /// The series by their ranges, cut to `limits`.
    fn by_range(&self, limits: &Range<i64>) -> Vec<(Range<i64>, BTreeSet<&Bytes>)> {
        let mut exact = BTreeMap::<(i64, i64), BTreeSet<&Bytes>>::new();
        for (series, times) in &self.series {
            for times in times.within(limits.clone()) {
                exact.entry((times.start, times.end)).or_default().insert(series);
            }
        }
        if exact.len() <= MOST_RANGES {
            return exact.into_iter().map(|((start, end), series)| (start..end, series)).collect();
        }
        let mut joined = Ranges::default();
        joined.extend(exact.keys().map(|&(start, end)| start..end));
        joined.coarsen(MOST_RANGES);
        let within = |range: &Range<i64>| {
            let inside = self.series.iter().filter(|(_, times)| times.overlaps(range));
            (range.clone(), inside.map(|(series, _)| series).collect())
        };
        joined.as_slice().iter().map(within).collect()
    }
}

/// One side of some saved values.
struct Touched<'a> {
    place: Place,
    measurement: &'a str,
    field: Option<&'a str>,
}

impl Touched<'_> {
    fn is_read_by(&self, query: &Query) -> bool {
        let (database, policy) = &self.place;
        query.reads((database, policy), self.measurement, self.field)
    }
}

impl Mend<'_> {
    #[boxed]
    pub async fn followers(&self) -> Result<Followers> {
        let touched = self.touched();
        let mut followers = Followers::default();
        for defined in self.queries().await? {
            let query = &defined.query;
            if touched.iter().any(|side| side.is_read_by(query)) {
                followers.readers.push(defined.name.clone());
            }
            if touched.iter().any(|side| query.writes(&side.place, side.measurement, side.field)) {
                followers.writers.push(defined.name.clone());
            }
        }
        let known = self.client.admin().definitions().await?;
        let map = self.client.map();
        let database = map.database_named(&self.job().database);
        for subscription in known.subscriptions() {
            if let Some(policy) = database.and_then(|database| database.policy(subscription.policy))
                && touched.iter().any(|side| side.place == self.place(&policy.name))
            {
                followers.subscriptions.push(subscription.name.clone());
            }
        }
        Ok(followers)
    }

    pub(super) fn place(&self, policy: &str) -> Place {
        (self.job().database.clone(), policy.to_owned())
    }

    /// The continuous queries of the cluster, in the order in which they feed each other.
    pub(super) async fn queries(&self) -> Result<Vec<Arc<Defined>>> {
        let known = self.client.admin().definitions().await?;
        let parsed = known.queries().filter_map(|definition| {
            let query = Query::parse(&definition.text).ok()?;
            let text = definition.text.clone();
            Some(Arc::new(Defined { name: definition.name.clone(), text, query }))
        });
        Ok(in_feeding_order(parsed.collect(), |defined| &defined.query))
    }

    fn touched(&self) -> Vec<Touched<'_>> {
        let job = self.job();
        let mut all = Vec::new();
        for counts in self.counts() {
            all.push(Touched {
                place: self.place(&counts.policy),
                measurement: &counts.measurement,
                field: job.field.as_deref(),
            });
            all.push(Touched {
                place: self.place(job.target_policy(&counts.policy)),
                measurement: job.target_measurement(&counts.measurement),
                field: job.target_field(),
            });
        }
        all
    }

    /// The old places of the saved values, by policy.
    pub(super) fn footprints(&self) -> Result<BTreeMap<&str, Footprint>> {
        let mut all = BTreeMap::<&str, Footprint>::new();
        // An interrupted undo of 0.1.7 has forgotten how many pieces it began with.
        let pieces = match self.state.began {
            Some(_) => self.state.begun_pieces(),
            None => &self.state.pieces,
        };
        for piece in pieces {
            let before = self.journal.files.load_part(piece, Part::Before)?;
            all.entry(&piece.policy).or_default().add_points(&before.points);
        }
        Ok(all)
    }

    /// The backfills for the results that depend on the saved values, under their old and their new names.
    pub(super) async fn backfills(&self) -> Result<Vec<Backfill>> {
        let job = self.job();
        let touched = self.touched();
        let mut readers = self.queries().await?;
        readers.retain(|defined| touched.iter().any(|side| side.is_read_by(&defined.query)));
        let mut backfills = Vec::new();
        if readers.is_empty() {
            return Ok(backfills);
        }
        let mut results: Vec<Footprint> = readers.iter().map(|_| Footprint::default()).collect();
        for (policy, source) in self.footprints()? {
            let mut target = Footprint::default();
            for (series, times) in &source.series {
                target.add(job.target_series(series)?, times.as_slice().iter().cloned());
            }
            let target_place = self.place(job.target_policy(policy));
            for (defined, results) in readers.iter().zip(&mut results) {
                results.add_results(
                    &defined.query,
                    &source,
                    &self.place(policy),
                    job.field.as_deref(),
                );
                results.add_results(&defined.query, &target, &target_place, job.target_field());
            }
        }
        for (defined, results) in readers.iter().zip(&results) {
            backfills.extend(self.backfills_of(defined, results).await?);
        }
        Ok(backfills)
    }

    /// The backfills for exactly these series of a query's results.
    pub(super) async fn backfills_of(
        &self,
        defined: &Defined,
        results: &Footprint,
    ) -> Result<Vec<Backfill>> {
        let query = &defined.query;
        let now = self.client.admin().definitions().await?.now_ns.cast_signed();
        let ranges = results.by_range(&(query.first_unexpired(&self.client.map(), now)..i64::MAX));
        let Some(times) = ranges.iter().map(|(times, _)| times.clone()).reduce(hull) else {
            return Ok(Vec::new());
        };
        let mut by_measurement = BTreeMap::<String, BTreeMap<Bytes, SeriesName>>::new();
        let affected = results.series.keys().cloned();
        for series in affected.chain(self.other_results(defined, results, &times).await?) {
            let name = SeriesName::parse(&series);
            by_measurement.entry(measurement_name(&series)).or_default().insert(series, name);
        }
        let mut backfills = Vec::<Backfill>::new();
        for (windows, affected) in ranges {
            for (measurement, all) in &by_measurement {
                let those = |is_affected: bool| -> Vec<&SeriesName> {
                    let chosen =
                        all.iter().filter(|(key, _)| affected.contains(key) == is_affected);
                    chosen.map(|(_, name)| name).collect()
                };
                let wanted = those(true);
                if wanted.is_empty() {
                    continue;
                }
                for tags in select(&wanted, &those(false)) {
                    let is_alike = |known: &&mut Backfill| {
                        known.windows == windows && known.selection.tags == tags
                    };
                    match backfills.iter_mut().find(is_alike) {
                        Some(known) => known.selection.measurements.push(measurement.clone()),
                        None => backfills.push(Backfill {
                            database: query.database().to_owned(),
                            name: defined.name.clone(),
                            windows: windows.clone(),
                            selection: Selection { measurements: vec![measurement.clone()], tags },
                        }),
                    }
                }
            }
        }
        Ok(backfills)
    }

    /// The series that a backfill could write in the measurements of `results`: those of the target, and those that the
    /// source would give.
    async fn other_results(
        &self,
        defined: &Defined,
        results: &Footprint,
        times: &Range<i64>,
    ) -> Result<BTreeSet<Bytes>> {
        let query = &defined.query;
        let names: BTreeSet<String> =
            results.series.keys().map(|key| measurement_name(key)).collect();
        let mut all = BTreeSet::new();
        let is_result = |name: &str| names.contains(name);
        for series in self.list_series(query.target(), &is_result, times).await? {
            all.insert(defined.project(&series));
        }
        let sources: Vec<&Place> = query.sources().collect();
        for place in sources {
            let (database, policy) = place;
            let is_source = |name: &str| {
                query.reads((database, policy), name, None)
                    && names.contains(query.result_measurement(name))
            };
            for series in self.list_series(place, &is_source, times).await? {
                all.extend(query.result_key(place, &series, None).map(Bytes::from));
            }
        }
        Ok(all)
    }

    /// The series of some measurements in the shards of these times.
    async fn list_series(
        &self,
        place: &Place,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
        times: &Range<i64>,
    ) -> Result<Vec<Bytes>> {
        let (database, policy) = place;
        let map = self.client.map();
        let schema = map.schema_named(database, Some(policy)).unwrap_or_default();
        let mut all = Vec::new();
        for measurement in schema.measurements {
            if !is_wanted(&String::from_utf8_lossy(&measurement.name)) {
                continue;
            }
            let read = Read {
                policy: Some(policy.clone()),
                measurement: Some(measurement.name.clone()),
                from: times.start,
                to: times.end,
                ..Read::all(database)
            };
            let mut keys = self.client.list(read, Listed::Series).await?;
            while let Some(key) = keys.next().await.transpose()? {
                all.push(Bytes::copy_from_slice(&key));
            }
        }
        Ok(all)
    }
}
