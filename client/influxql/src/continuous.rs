//! Computes the windows of continuous queries, and decides which results may be written. A gateway
//! decides when they run.
//!
//! A query reads points from its *source* (`FROM`), and writes results to its *target* (`INTO`). A
//! *run* is one execution of the query. The *write rule* protects stored results: an open window is
//! computed as in InfluxDB, but the result of a finished window changes only if the same query
//! wrote it and its source is still complete.
//!
//! - `rule` applies the write rule to one result.
//! - `lineage` finds the source data of a result.
//! - `history` and `losses` track which data that source has lost.
//! - `stored` reads the values that the target already has.
//! - `boundaries` recognises those that were stored under other rules of a time zone.
//! - `collisions` says whether one row of a run may replace another.
//! - `pass` executes runs under the write rule.
//! - `mode` says whether those runs serve a gateway, a backfill, an audit or an import.
//! - `stride` chooses the runs of a backfill.
//! - `selection` limits the results that a backfill writes.
//! - `audit` reports computed results without writing them.
//! - `saving` builds the commands that save results before they are overwritten.
//!
//! Invariant: this file and `rule`, `lineage`, `history` and `stride` do no I/O.

mod audit;
mod boundaries;
mod collisions;
mod history;
mod lineage;
mod losses;
mod mode;
mod overwrite;
mod pass;
mod rule;
mod saving;
mod selection;
mod stored;
mod stride;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use quorate_protocol::{
    hash::series_hash,
    hlc::MAX_CLOCK_SKEW_NS,
    id::Version,
    map::{ClusterMap, Database, DeleteReason, Policy},
    point::{
        Value,
        key::{SeriesName, series_key},
    },
};

pub(crate) use self::collisions::strict_statement;
use self::lineage::{LineageOrigin, QueryLineage};
#[doc(hidden)]
pub use self::{
    audit::{AuditStep, Finding},
    boundaries::OldResult,
    collisions::shown_statement,
    losses::PRUNED_TAG,
    saving::Saving,
};
pub use self::{
    overwrite::Overwrite,
    pass::{Computer, Executor, Outcome, Times},
    rule::{Purpose, REASONS, left_alone},
    selection::Selection,
    stride::{Step, Stride},
};
use crate::{
    Need, Owner, Schedule,
    admin::ContinuousQuery,
    ast::{Expr, Input, Matcher, Select},
    error::Error,
    source,
    syntax::duration::short,
};

/// The width of a query's *mark*: the low bits of a result's version, which identify the query that
/// wrote it. They span a millisecond. A value from another writer matches them by chance once in a
/// million times.
const MARK_BITS: u32 = 20;

/// The reason why a query with `holt_winters` is not recomputed for late points. Each late point
/// would need a new fit for every run that has read its window.
const FORECAST_REASON: &str = "it makes forecasts";

/// The names of a database and a policy.
pub type Place = (String, String);

/// A parsed continuous query: its schedule, its source and its target.
#[derive(Debug)]
pub struct Query {
    /// When the query runs.
    pub schedule: Schedule,
    database: String,
    lineage: QueryLineage,
    target: Place,
    /// The measurement of the results, or `None` for `:MEASUREMENT`.
    measurement: Option<String>,
    /// The low bits that the versions of all its results have. See [`MARK_BITS`].
    mark: u64,
    /// Why the query cannot be computed twice, regardless of other queries. It is `None` if it can.
    unrepeatable: Option<&'static str>,
    /// Whether the boundaries of its windows depend on the rules of a time zone.
    follows_zone: bool,
    /// Whether one of its functions can give a series several rows with one time.
    repeats_times: bool,
    /// Whether a run fails if two of its rows collide.
    is_strict: bool,
    /// The user with whose rights the query runs, and the rights that the query needs.
    owner: Option<(Owner, Vec<Need>)>,
}

impl Query {
    /// Reads a stored `CREATE CONTINUOUS QUERY`.
    ///
    /// # Errors
    /// The text is no continuous query that could run.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let (owner, statement) = Owner::split(text);
        let query = ContinuousQuery::parse(text)?;
        let parsed = Self::of(&query, series_hash(statement.as_bytes()))?;
        let owner = owner.map(|owner| (owner, query.needs()));
        Ok(Self { owner, is_strict: collisions::is_strict(statement), ..parsed })
    }

    /// Analyses a query. `hash` is the hash of its text, from which its mark is taken.
    pub(crate) fn of(query: &ContinuousQuery, hash: u64) -> Result<Self, Error> {
        let select = &query.select;
        let schedule = Schedule::of(query)?;
        let target =
            select.into.clone().ok_or_else(|| Error::statement("a continuous query needs INTO"))?;
        let unrepeatable = if schedule.is_aligned_to_now() {
            Some("its GROUP BY time() uses now() as the offset")
        } else if calls(select, &["top", "bottom", "distinct"]) || calls_sample(select) {
            Some("it chooses its own rows")
        } else {
            schedule.has_forecasts().then_some(FORECAST_REASON)
        };
        let follows_zone = select.zone.is_some() && boundaries::can_shift(&schedule);

        Ok(Self {
            schedule,
            database: query.database.clone(),
            lineage: QueryLineage::of(select),
            target: (target.database.unwrap_or_default(), target.policy.unwrap_or_default()),
            measurement: target.measurement,
            // Set the lowest bits, because a clock that counts whole microseconds never produces a
            // version that ends in them.
            mark: (hash % (1 << MARK_BITS)) | 0b111,
            unrepeatable,
            follows_zone,
            repeats_times: collisions::repeats_times(select),
            is_strict: false,
            owner: None,
        })
    }

    /// Returns the database on which the query was created.
    #[must_use]
    pub fn database(&self) -> &str {
        &self.database
    }

    /// Returns the policies that the query reads.
    pub fn sources(&self) -> impl Iterator<Item = &Place> {
        self.lineage.origins.iter().map(|origin| &origin.place).collect::<BTreeSet<_>>().into_iter()
    }

    /// Returns the policy that the query writes.
    #[must_use]
    pub const fn target(&self) -> &Place {
        &self.target
    }

    /// Whether `other` may read the results of this query.
    #[must_use]
    pub fn feeds(&self, other: &Self) -> bool {
        let overlaps = |own: &Matcher, read: &Matcher| match (own, read) {
            (Matcher::Name(name), other) | (other, Matcher::Name(name)) => other.matches(name),
            _ => true,
        };
        let is_written = |read: &LineageOrigin| match &self.measurement {
            Some(name) => read.name.matches(name),
            None => self.lineage.origins.iter().any(|own| overlaps(&own.name, &read.name)),
        };
        other.lineage.origins.iter().any(|read| read.place == self.target && is_written(read))
            && self.lineage.may_write_what(&other.lineage)
    }

    /// Whether the query may read a measurement, or one field of it, in the database and policy
    /// `place`.
    #[doc(hidden)]
    #[must_use]
    pub fn reads(&self, place: (&str, &str), measurement: &str, field: Option<&str>) -> bool {
        self.lineage.origins.iter().any(|origin| {
            (&*origin.place.0, &*origin.place.1) == place
                && origin.name.matches(measurement)
                && field.is_none_or(|field| origin.may_use(field))
        })
    }

    /// Whether the query may write a measurement, or one field of it, in the database and policy
    /// `place`.
    #[must_use]
    pub fn writes(&self, place: &Place, measurement: &str, field: Option<&str>) -> bool {
        let has_name = match &self.measurement {
            Some(own) => own == measurement,
            None => self.lineage.origins.iter().any(|origin| origin.name.matches(measurement)),
        };
        self.target == *place && has_name && field.is_none_or(|field| self.lineage.may_write(field))
    }

    /// Whether the query's results may have a field with this name.
    #[doc(hidden)]
    #[must_use]
    pub fn may_write_field(&self, field: &str) -> bool {
        self.lineage.may_write(field)
    }

    /// Returns the measurement of the results that the query computes from the measurement
    /// `source`.
    #[must_use]
    pub fn result_measurement<'a>(&'a self, source: &'a str) -> &'a str {
        self.measurement.as_deref().unwrap_or(source)
    }

    /// Whether two series with equal results also have that result together. That holds for a
    /// maximum, and not for a sum.
    #[doc(hidden)]
    #[must_use]
    pub fn is_idempotent(&self) -> bool {
        self.lineage.is_idempotent()
    }

    /// Whether a field of a measurement may be an input of the result field `result`.
    #[must_use]
    pub fn derives(&self, place: &Place, measurement: &str, field: &str, result: &str) -> bool {
        self.lineage.may_write(result)
            && self.lineage.origins.iter().any(|origin| {
                origin.place == *place
                    && origin.name.matches(measurement)
                    && self.lineage.is_input(origin, field.as_bytes(), result.as_bytes())
            })
    }

    /// Whether the query could give this value without any point, as with `fill(0)` or `count`.
    #[doc(hidden)]
    #[must_use]
    pub fn may_be_filler(&self, value: &Value) -> bool {
        value.as_f64().is_some_and(|number| number == 0.0 || Some(number) == self.lineage.filler)
    }

    /// Whether each result has this tag with the same value as its source series.
    #[must_use]
    pub fn keeps_tag(&self, key: &[u8]) -> bool {
        self.lineage.origins.iter().all(|origin| origin.keeps_tag(key))
    }

    /// Returns the key of the result series that a source series may contribute to, with the tags
    /// that the query keeps. A `field` of `None` stands for all fields.
    #[must_use]
    pub fn result_key(&self, place: &Place, series: &[u8], field: Option<&str>) -> Option<Vec<u8>> {
        let name = SeriesName::parse(series);
        let measurement = String::from_utf8_lossy(&name.measurement);
        let is_read = self.lineage.origins.iter().any(|origin| {
            origin.place == *place
                && origin.name.matches(&measurement)
                && field.is_none_or(|field| origin.may_use(field))
                && origin.admits(&|key| name.tag(key))
        });
        if !is_read {
            return None;
        }
        let mut tags = name.tags.clone();
        tags.retain(|(key, _)| self.keeps_tag(key));
        let result = self.measurement.as_ref().map_or(&name.measurement[..], String::as_bytes);
        series_key(result, &tags).ok()
    }

    /// The start of the first window of which no point has expired.
    #[doc(hidden)]
    #[must_use]
    pub fn first_unexpired(&self, map: &ClusterMap, now: i64) -> i64 {
        // An edge is a time before which a source policy may have lost points to expiry.
        let edges = self.sources().filter_map(|place| find(map, place)).flat_map(|(_, policy)| {
            // Also count the shard groups that have expired, because the retention may have been
            // shorter earlier.
            let gone =
                policy.deleted.iter().filter(|tombstone| tombstone.reason == DeleteReason::Expired);
            gone.map(|tombstone| tombstone.end)
                .chain((policy.duration > 0).then(|| now.saturating_sub_unsigned(policy.duration)))
        });
        edges.max().map_or(i64::MIN, |edge| {
            self.schedule.affected(single_time_range(edge.saturating_sub(1))).end
        })
    }

    /// Returns a warning if the source's points expire before their last run reads them, or if a
    /// column can never have results.
    #[must_use]
    pub fn warning(&self, map: &ClusterMap) -> Option<String> {
        if let Some(why) = self.schedule.empty_column_reason() {
            return Some(format!("a column gets no results, because {why}"));
        }
        self.why_partial(map)
    }

    /// Whether points with this retention, in ns, expire before their last run reads them.
    fn outlasts(&self, retention_ns: u64) -> bool {
        retention_ns > 0
            && Duration::from_nanos(retention_ns) < self.schedule.max_wait_for_final_run()
    }

    /// Names a source that keeps its points too briefly, if there is one, and says what to do.
    fn why_partial(&self, map: &ClusterMap) -> Option<String> {
        let mut sources = self.sources().filter_map(|place| find(map, place));
        let (_, policy) = sources.find(|(_, policy)| self.outlasts(policy.duration))?;
        Some(format!(
            "the source policy {:?} keeps points for {}, but the query needs them for {}, or its \
             results are partial. Lengthen the policy with ALTER RETENTION POLICY, or read the \
             results of a query with shorter windows",
            policy.name,
            short(Duration::from_nanos(policy.duration)),
            short(self.schedule.max_wait_for_final_run()),
        ))
    }

    /// The start of the first window that begins within the shard groups of all sources. An earlier
    /// window may have lost a group to expiry.
    fn first_stored_window(&self, map: &ClusterMap) -> i64 {
        let oldest = self.sources().filter_map(|place| find(map, place)?.1.groups.first());
        let start = oldest.map(|group| group.start).max();
        start.map_or(i64::MIN, |start| self.schedule.window(start.saturating_sub(1)).end)
    }

    /// The start of the first window for which the source has a shard group, or `from` if that is
    /// later. Groups that concern only windows before `from` do not count.
    #[must_use]
    pub fn first_window(&self, map: &ClusterMap, from: i64) -> i64 {
        let read = self.schedule.source_range(single_time_range(from), true).start;
        let starts = self.sources().filter_map(|place| {
            Some(find(map, place)?.1.groups.iter().find(|group| group.end > read)?.start)
        });
        starts
            .min()
            .map_or(i64::MAX, |start| self.schedule.affected(single_time_range(start)).start)
            .max(from)
    }

    /// Whether a value with this version is a result of a query with this text.
    #[must_use]
    pub const fn has_marked(&self, version: Version) -> bool {
        version.0 % (1 << MARK_BITS) == self.mark
    }

    /// Returns the lowest version that has this query's mark and is at least `lowest`.
    #[doc(hidden)]
    #[must_use]
    pub fn version_from(&self, lowest: u64) -> Version {
        Version(lowest.saturating_add(self.mark.wrapping_sub(lowest) % (1 << MARK_BITS)))
    }
}

/// The dependencies of one continuous query on the other queries of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Relations {
    /// The indices of the queries whose results this query may read.
    pub upstream: Vec<usize>,
    /// Whether the query reads its own results, directly or through other queries.
    pub reads_itself: bool,
    /// Why the query cannot be computed twice, if it cannot. It is then not recomputed for late
    /// points.
    pub unrepeatable: Option<&'static str>,
}

impl Relations {
    /// The relations of each of these queries.
    #[must_use]
    pub fn of(queries: &[&Query]) -> Vec<Self> {
        let mut writers = BTreeMap::<&Place, Vec<usize>>::new();
        for (at, query) in queries.iter().enumerate() {
            writers.entry(&query.target).or_default().push(at);
        }
        let upstream: Vec<_> = queries
            .iter()
            .map(|query| {
                let near = query.sources().filter_map(|place| writers.get(place)).flatten();
                near.copied().filter(|at| queries[*at].feeds(query)).collect::<Vec<_>>()
            })
            .collect();
        let relations = |(at, query): (usize, &&Query)| {
            // Search upstream, depth first. The query is on a cycle if the search reaches it again.
            let mut reached = BTreeSet::new();
            let mut open = vec![at];
            while let Some(next) = open.pop().filter(|_| !reached.contains(&at)) {
                open.extend(upstream[next].iter().filter(|feeder| reached.insert(**feeder)));
            }
            let reads_itself = reached.contains(&at);
            let unrepeatable =
                query.unrepeatable.or(reads_itself.then_some("it reads its own results"));
            Self { upstream: upstream[at].clone(), reads_itself, unrepeatable }
        };
        queries.iter().enumerate().map(relations).collect()
    }
}

/// The database and the policy with these names.
#[must_use]
pub fn find<'m>(map: &'m ClusterMap, place: &Place) -> Option<(&'m Database, &'m Policy)> {
    let database = map.database_named(&place.0)?;
    Some((database, source::policy(database, Some(&place.1)).ok()?))
}

/// Returns the range that contains only `time`.
const fn single_time_range(time: i64) -> Range<i64> {
    time..time.saturating_add(1)
}

/// Whether a time or a version is further ahead of `now` than clock skew explains, so that it must
/// stem from a different clock setting.
fn is_ahead(time: i64, now: i64) -> bool {
    time > now.saturating_add(signed(MAX_CLOCK_SKEW_NS))
}

fn signed(ns: u64) -> i64 {
    i64::try_from(ns).unwrap_or(i64::MAX)
}

/// Whether a statement has one of these functions as a whole column, so that the function decides
/// the rows.
fn calls(select: &Select, names: &[&str]) -> bool {
    let is_one =
        |expr: &Expr| matches!(expr, Expr::Call { name, .. } if names.contains(&name.as_str()));
    select.fields.iter().any(|field| is_one(&field.expr))
}

/// Whether a statement or one of its subqueries calls `sample()`.
fn calls_sample(select: &Select) -> bool {
    let is_sample = |expr: &Expr| matches!(expr, Expr::Call { name, .. } if name == "sample");
    select.fields.iter().any(|field| field.expr.find(&is_sample).is_some())
        || select
            .from
            .iter()
            .any(|input| matches!(input, Input::Subquery(inner) if calls_sample(inner)))
}

#[cfg(test)]
mod tests;
