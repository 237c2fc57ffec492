//! Finds the continuous queries and subscriptions that a mend affects. It also summarises the
//! series and times of the mend's values as a [`SeriesFootprint`].
//!
//! A *mend* is a `quorate rewrite` or `quorate delete --where`. A *track* is one field of one
//! series, and a *place* is a database with a retention policy.
//!
//! Invariant: a footprint may hold more times than its values have, but never fewer.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use quorate_client::{Bytes, admin::Definitions};
use quorate_influxql::continuous::{Place, Query, Relations};
use quorate_protocol::{
    boxed,
    point::key::{SeriesName, series_key},
    ranges::Ranges,
};

use super::{
    Mend, Result,
    journal::SavedFile,
    points::{PointSet, TimedValue, span},
};

/// The maximum number of time ranges of a series in a footprint. Beyond that, the ranges with the
/// narrowest gaps between them are merged.
pub(super) const MAX_RANGES: usize = 10;
/// If a track has at most this many values, each gets its own time range. So scattered values, such
/// as spikes, affect only their own windows.
const MAX_SCATTERED_VALUES: usize = 1_000;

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

/// A continuous query of the cluster.
pub(super) struct ClusterQuery {
    /// Zero for a query that the cluster no longer has.
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) text: String,
    pub(super) query: Query,
    /// When the query was created or restored.
    pub(super) created_at: i64,
    /// Whether it always writes one row for each series and window.
    pub(super) is_repeatable: bool,
    /// Whether it reads its own results, directly or through other queries.
    pub(super) reads_itself: bool,
}

impl ClusterQuery {
    /// Parses a query that the cluster may no longer have.
    pub(super) fn parse(text: &str) -> Option<Self> {
        Some(Self {
            id: 0,
            name: String::new(),
            text: text.to_owned(),
            query: Query::parse(text).ok()?,
            created_at: 0,
            is_repeatable: true,
            reads_itself: false,
        })
    }

    /// Returns the key of a stored result, reduced to the tags that the query keeps from its
    /// source.
    pub(super) fn project(&self, series: &[u8]) -> Bytes {
        let mut name = SeriesName::parse(series);
        name.tags.retain(|(key, _)| self.query.keeps_tag(key));
        series_key(&name.measurement, &name.tags).unwrap_or_else(|_| series.to_vec()).into()
    }
}

/// Parses the continuous queries of a cluster, and returns each after the queries that feed it.
fn parse_queries(known: &Definitions) -> Vec<Arc<ClusterQuery>> {
    let parsed = known.queries().filter_map(|definition| {
        Some(ClusterQuery {
            id: definition.id,
            name: definition.name.clone(),
            created_at: definition.at_ns.cast_signed(),
            ..ClusterQuery::parse(&definition.text)?
        })
    });
    let parsed: Vec<ClusterQuery> = parsed.collect();

    let queries: Vec<&Query> = parsed.iter().map(|defined| &defined.query).collect();
    let relations = Relations::of(&queries);
    let related = parsed.into_iter().zip(relations).map(|(defined, relations)| {
        let is_repeatable = relations.unrepeatable.is_none();
        Arc::new(ClusterQuery { is_repeatable, reads_itself: relations.reads_itself, ..defined })
    });
    in_feeding_order(related.collect(), |defined| &defined.query)
}

/// Sorts queries topologically: each comes after the queries that feed it, unless they form a
/// cycle.
pub(super) fn in_feeding_order<T>(mut open: Vec<T>, query: fn(&T) -> &Query) -> Vec<T> {
    let mut ordered = Vec::new();
    while !open.is_empty() {
        let is_ready = |own: &T| !open.iter().any(|other| query(other).feeds(query(own)));

        // In a cycle no query is ready, so the first one is taken.
        let next = open.iter().position(is_ready).unwrap_or(0);
        ordered.push(open.remove(next));
    }
    ordered
}

/// Ranges that include the times of these values.
pub(super) fn spans(values: &[TimedValue]) -> impl Iterator<Item = Range<i64>> {
    values.chunks(if values.len() <= MAX_SCATTERED_VALUES { 1 } else { usize::MAX }).map(span)
}

/// A set of series of one policy, each with the time ranges in which it is affected.
#[derive(Clone, Default)]
pub(super) struct SeriesFootprint {
    pub(super) series: BTreeMap<Bytes, Ranges>,
}

impl SeriesFootprint {
    pub(super) fn add(&mut self, series: Bytes, times: impl Iterator<Item = Range<i64>>) {
        let ranges = self.series.entry(series).or_default();
        ranges.extend(times);
        ranges.coarsen(MAX_RANGES);
    }

    pub(super) fn add_points(&mut self, points: &PointSet) {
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
}

/// The location of some saved values, under either their old or their new names.
pub(super) struct ValueLocation<'a> {
    pub(super) place: Place,
    pub(super) measurement: &'a str,
    pub(super) field: Option<&'a str>,
}

impl ValueLocation<'_> {
    fn is_read_by(&self, query: &Query) -> bool {
        let (database, policy) = &self.place;
        query.reads((database, policy), self.measurement, self.field)
    }
}

impl Mend<'_> {
    /// Lists the continuous queries and subscriptions that the saved values concern.
    #[boxed]
    pub async fn followers(&self) -> Result<Followers> {
        let touched = self.touched_measurements();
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

    pub(super) async fn queries(&self) -> Result<Vec<Arc<ClusterQuery>>> {
        Ok(parse_queries(&self.client.admin().definitions().await?))
    }

    /// Returns the old and the new location of each measurement with saved values.
    pub(super) fn touched_measurements(&self) -> Vec<ValueLocation<'_>> {
        let job = self.job();
        let mut all = Vec::new();
        for counts in self.counts() {
            all.push(ValueLocation {
                place: self.place(&counts.policy),
                measurement: &counts.measurement,
                field: job.field.as_deref(),
            });
            all.push(ValueLocation {
                place: self.place(job.target_policy(&counts.policy)),
                measurement: job.target_measurement(&counts.measurement),
                field: job.target_field(),
            });
        }
        all
    }

    /// Returns the series and times that the saved values had before the change, by policy.
    pub(super) fn footprints(&self) -> Result<BTreeMap<&str, SeriesFootprint>> {
        let mut all = BTreeMap::<&str, SeriesFootprint>::new();
        // The state of an interrupted undo of 0.1.7 does not record how many pieces the undo began
        // with.
        let pieces = match self.state.began {
            Some(_) => self.state.begun_pieces(),
            None => &self.state.pieces,
        };
        for piece in pieces {
            let before = self.journal.files.load_file(piece, SavedFile::Before)?;
            all.entry(&piece.policy).or_default().add_points(&before.points);
        }
        Ok(all)
    }
}
