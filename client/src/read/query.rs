//! Describes a query, builds it step by step, and validates it before anything is sent.
//!
//! Invariant: a node never refuses a query as malformed if [`Query::check`] has accepted it.

use std::{
    ops::{Bound, RangeBounds},
    time::SystemTime,
};

use bytes::Bytes;
use quorate_protocol::{
    consistency::Level,
    encoding,
    id::NodeId,
    message::TagMatch,
    pattern,
    point::time::unix_ns,
    select::{Condition, Evaluator, Grid, Output, Pick, Selection, Selector},
};
use serde::Serialize;

use crate::{
    error::{MAX_QUERY_BYTES, QueryError},
    lookup,
};

/// The maximum overhead of encoding one name or value, in bytes.
const OVERHEAD_BYTES: usize = 8;

/// Selects the rows to read. [`Query::builder`] creates a query.
#[derive(Clone, Debug)]
pub struct Query {
    /// Name of the database.
    pub database: String,
    /// Name of the retention policy; `None` for the default policy.
    pub policy: Option<String>,
    /// Unescaped name of the measurement; `None` for all measurements.
    pub measurement: Option<Bytes>,
    /// Conditions on tags, all of which must hold.
    pub tags: Vec<TagMatch>,
    /// Unescaped names of fields; empty for all.
    pub fields: Vec<Bytes>,
    /// The start of the time range, in ns, inclusive.
    pub from: i64,
    /// The end of the time range, in ns, exclusive. `i64::MAX` means no end.
    pub to: i64,
    /// How many owners of each shard must answer; `any` means `one`.
    pub level: Level,
    /// Read from this node's disk alone, and only the shards it owns. It must be a member of the
    /// cluster.
    pub node: Option<NodeId>,
    /// The maximum number of rows, or of windows if the query is aggregated. It keeps the first in
    /// order of series key and time, or with `newest_first` the newest rows of all series.
    pub limit: Option<usize>,
    /// A condition on tags and fields that a row must meet as well.
    pub condition: Option<Condition>,
    /// Whether each series is read from its end, so that limits keep its newest rows.
    pub newest_first: bool,
    /// The maximum number of rows of each series, or of windows if the query is aggregated.
    pub limit_per_series: Option<usize>,
    /// Keeps only the rows that hold the smallest, largest, first or last value of a field in a
    /// window. Limits count only these rows.
    pub pick: Option<Pick>,
}

impl Query {
    /// Creates a query for all data in a database's default policy, at level quorum.
    #[must_use]
    pub fn all(database: impl Into<String>) -> Self {
        Self {
            database: database.into(),
            policy: None,
            measurement: None,
            tags: Vec::new(),
            fields: Vec::new(),
            from: i64::MIN,
            to: i64::MAX,
            level: Level::Quorum,
            node: None,
            limit: None,
            condition: None,
            newest_first: false,
            limit_per_series: None,
            pick: None,
        }
    }

    /// Starts a query. Without further conditions, it reads all of a database's default policy at
    /// level quorum.
    ///
    /// ```
    /// use quorate_client::{Level, Query};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let query = Query::builder("metrics")
    ///     .measurement("cpu")
    ///     .tag("host", "web1")
    ///     .tag_in("region", ["eu", "us"])
    ///     .tag_matches("rack", "^r[0-9]+$")
    ///     .field("usage")
    ///     .range(1_700_000_000_000_000_000..)
    ///     .limit(1_000)
    ///     .level(Level::Quorum)
    ///     .build()?;
    /// assert_eq!(query.limit, Some(1_000));
    /// assert!(Query::builder("metrics").tag_matches("host", "web(").build().is_err());
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder(database: impl Into<String>) -> QueryBuilder {
        QueryBuilder { query: Self::all(database) }
    }

    /// Checks whether the query is valid.
    ///
    /// # Errors
    /// A [`QueryError`] that says what is wrong with the query.
    pub fn check(&self) -> Result<(), QueryError> {
        self.check_scan()?;
        compile(self.selection(self.output()), 0).map(drop)
    }

    /// The part of the query that each shard evaluates, with `output` as the form of the answer.
    #[doc(hidden)]
    #[must_use]
    pub fn selection(&self, output: Output) -> Selection {
        let tags = self.tags.iter().cloned().map(Condition::from);
        Selection {
            measurement: self.measurement.clone(),
            series: Vec::new(),
            condition: tags.fold(self.condition.clone().unwrap_or_default(), Condition::and),
            fields: self.fields.clone(),
            from: self.from,
            to: self.to,
            output,
            grouping: None,
        }
    }

    /// The form in which each shard answers [`Client::query`](crate::Client::query).
    #[doc(hidden)]
    #[must_use]
    pub fn output(&self) -> Output {
        match self.pick.clone() {
            // Pass the names of the fields, so that a node knows when it has found all first or
            // last values.
            Some(pick) if pick.fields.is_empty() => {
                Output::Picked(Pick { fields: self.fields.clone(), ..pick })
            }
            Some(pick) => Output::Picked(pick),
            None => {
                let limit = self.limit.into_iter().chain(self.limit_per_series).min();
                Output::Rows { newest_first: self.newest_first, limit: limit.unwrap_or(0) as u64 }
            }
        }
    }

    /// Whether the query keeps only the first or only the last rows of each series. Such a query
    /// costs little however many shards it covers, so a caller should not divide it by time.
    #[doc(hidden)]
    #[must_use]
    pub fn reads_one_end(&self) -> bool {
        match &self.pick {
            Some(pick) => {
                pick.grid.every() == 0 && matches!(pick.selector, Selector::First | Selector::Last)
            }
            None => self.limit_per_series.is_some(),
        }
    }

    /// Whether the op `Scan` can answer the query, because the nodes have nothing to compute.
    pub(super) const fn is_scan(&self) -> bool {
        self.condition.is_none()
            && !self.newest_first
            && self.limit_per_series.is_none()
            && self.pick.is_none()
    }

    /// Validates a query that returns windows or names.
    pub(super) fn check_without_rows(&self) -> Result<(), QueryError> {
        match self {
            Self { newest_first: true, .. } => Err(QueryError::OnlyForRows("newest_first")),
            Self { pick: Some(_), .. } => Err(QueryError::OnlyForRows("pick")),
            _ => self.check_scan(),
        }
    }

    /// Checks the names, tags, times and limits.
    pub(super) fn check_scan(&self) -> Result<(), QueryError> {
        if self.database.is_empty() {
            return Err(QueryError::EmptyName("database"));
        }
        if self.measurement.as_ref().is_some_and(Bytes::is_empty) {
            return Err(QueryError::EmptyName("measurement"));
        }
        if self.fields.iter().any(Bytes::is_empty) {
            return Err(QueryError::EmptyName("field"));
        }
        self.tags.iter().try_for_each(check_tag)?;
        if self.from >= self.to && self.to != i64::MAX {
            return Err(QueryError::EmptyRange { from: self.from, to: self.to });
        }
        if self.limit == Some(0) || self.limit_per_series == Some(0) {
            return Err(QueryError::ZeroLimit);
        }
        let bytes = self.bytes();
        if bytes > MAX_QUERY_BYTES { Err(QueryError::TooLarge { bytes }) } else { Ok(()) }
    }

    /// The bytes that names, values and patterns take in a request.
    fn bytes(&self) -> usize {
        let of =
            |names: &[Bytes]| names.iter().map(|name| name.len() + OVERHEAD_BYTES).sum::<usize>();
        let tags = self.tags.iter().map(|tag| {
            tag.key.len()
                + tag.pattern.as_ref().map_or(0, String::len)
                + of(&tag.values)
                + OVERHEAD_BYTES
        });
        let measurement = self.measurement.as_ref().map_or(0, Bytes::len);
        measurement + of(&self.fields) + tags.sum::<usize>()
    }
}

/// Compiles a selection, the part of a query that each shard evaluates. Fails if the selection does
/// not fit into a request together with `more` further bytes.
pub(super) fn compile(selection: Selection, more: usize) -> Result<Evaluator, QueryError> {
    let evaluator = Evaluator::new(selection)?;
    let bytes = encoded_bytes(evaluator.selection()).saturating_add(more);
    if bytes > MAX_QUERY_BYTES { Err(QueryError::TooLarge { bytes }) } else { Ok(evaluator) }
}

/// The encoded size of a part of a request, in bytes.
pub(super) fn encoded_bytes(part: &impl Serialize) -> usize {
    encoding::to_vec(part).map_or(MAX_QUERY_BYTES, |bytes| bytes.len())
}

fn check_tag(tag: &TagMatch) -> Result<(), QueryError> {
    let key = || String::from_utf8_lossy(&tag.key).into_owned();
    match &tag.pattern {
        _ if tag.key.is_empty() => Err(QueryError::EmptyName("tag")),
        None if tag.values.is_empty() => Err(QueryError::NoValues { key: key() }),
        None => Ok(()),
        Some(_) if !tag.values.is_empty() => Err(QueryError::ValuesAndPattern { key: key() }),
        Some(text) => match pattern::compile(text) {
            Ok(_) => Ok(()),
            Err(reason) => Err(QueryError::Pattern { key: key(), reason }),
        },
    }
}

/// Builds a query; [`Query::builder`] creates the builder. Names and values are unescaped.
#[derive(Clone, Debug)]
#[must_use = "a query builder does nothing until the query is run"]
pub struct QueryBuilder {
    query: Query,
}

impl QueryBuilder {
    /// Reads this retention policy instead of the default one.
    pub fn policy(mut self, name: impl Into<String>) -> Self {
        self.query.policy = Some(name.into());
        self
    }

    /// Reads only this measurement.
    pub fn measurement(mut self, name: impl AsRef<[u8]>) -> Self {
        self.query.measurement = Some(Bytes::copy_from_slice(name.as_ref()));
        self
    }

    /// Reads only series with this tag value. An empty value selects the series without the tag.
    /// All conditions on tags must hold.
    pub fn tag(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.tag_in(key, [value])
    }

    /// Reads only series whose tag has one of these values.
    pub fn tag_in<V: AsRef<[u8]>>(
        mut self,
        key: impl AsRef<[u8]>,
        values: impl IntoIterator<Item = V>,
    ) -> Self {
        let values = values.into_iter().map(|value| Bytes::copy_from_slice(value.as_ref()));
        let key = Bytes::copy_from_slice(key.as_ref());
        let values = values.collect();
        self.query.tags.push(TagMatch { key, values, pattern: None });
        self
    }

    /// Reads only series whose tag value matches this regular expression, anywhere unless it is
    /// anchored. The syntax is that of the `regex` crate, and a pattern has at most 4,096 bytes.
    pub fn tag_matches(mut self, key: impl AsRef<[u8]>, pattern: impl Into<String>) -> Self {
        let key = Bytes::copy_from_slice(key.as_ref());
        let pattern = Some(pattern.into());
        self.query.tags.push(TagMatch { key, values: Vec::new(), pattern });
        self
    }

    /// Reads only rows that meet this condition on tags and fields. If you call it again, all
    /// conditions must hold.
    ///
    /// ```
    /// use quorate_client::{
    ///     Query,
    ///     read::{Comparison, Condition},
    /// };
    ///
    /// let busy = Condition::field("usage", Comparison::Greater, 90.0);
    /// let query = Query::builder("metrics").condition(busy.and(!Condition::tag("region", "eu")));
    /// assert!(query.build().is_ok());
    /// ```
    pub fn condition(mut self, condition: Condition) -> Self {
        self.query.condition = Some(self.query.condition.unwrap_or_default().and(condition));
        self
    }

    /// Adds a field to read. Without any such call, all fields are read. Rows that have none of the
    /// selected fields are left out.
    pub fn field(self, name: impl AsRef<[u8]>) -> Self {
        self.fields([name])
    }

    /// Adds several fields, as [`Self::field`] does.
    pub fn fields<F: AsRef<[u8]>>(mut self, names: impl IntoIterator<Item = F>) -> Self {
        let names = names.into_iter().map(|name| Bytes::copy_from_slice(name.as_ref()));
        self.query.fields.extend(names);
        self
    }

    /// Reads only these times, in ns since the Unix epoch: `from..to`, `from..`, `..=last`.
    pub fn range(mut self, times: impl RangeBounds<i64>) -> Self {
        (self.query.from, self.query.to) = lookup::half_open(times);
        self
    }

    /// Like [`Self::range`], for `SystemTime` and for types of other crates that convert into it.
    ///
    /// ```
    /// use std::time::{Duration, SystemTime};
    ///
    /// use quorate_client::Query;
    ///
    /// let hour_ago = SystemTime::now() - Duration::from_hours(1);
    /// assert!(Query::builder("metrics").between(hour_ago..).build().is_ok());
    /// ```
    pub fn between<T: Clone + Into<SystemTime>>(self, times: impl RangeBounds<T>) -> Self {
        let ns = |bound: Bound<&T>| bound.map(|time| unix_ns(time.clone()));
        self.range((ns(times.start_bound()), ns(times.end_bound())))
    }

    /// Reads at most this many rows, in order of series key and time. With [`Self::newest_first`],
    /// they are the newest rows of all selected series, and of rows with the same time those with
    /// the smaller keys. For an aggregate, the limit counts windows.
    pub const fn limit(mut self, rows: usize) -> Self {
        self.query.limit = Some(rows);
        self
    }

    /// Reads at most this many rows of each series. For an aggregate, the limit counts windows.
    pub const fn limit_per_series(mut self, rows: usize) -> Self {
        self.query.limit_per_series = Some(rows);
        self
    }

    /// Reads each series from its end, so that limits keep its newest rows. Series still ascend by
    /// key.
    pub const fn newest_first(mut self) -> Self {
        self.query.newest_first = true;
        self
    }

    /// Reads only the rows that hold the smallest, largest, first or last value of a field in a
    /// window.
    pub fn pick(mut self, pick: Pick) -> Self {
        self.query.pick = Some(pick);
        self
    }

    /// Reads only the rows that hold the newest value of a field of their series. This is fastest
    /// if the query names its fields.
    pub fn last_values(self) -> Self {
        self.pick(Pick { selector: Selector::Last, fields: Vec::new(), grid: Grid::WHOLE })
    }

    /// Sets how many owners of each shard must answer. Default quorum.
    pub const fn level(mut self, level: Level) -> Self {
        self.query.level = level;
        self
    }

    /// Reads only the data on this node's own disk.
    pub const fn node(mut self, node: NodeId) -> Self {
        self.query.node = Some(node);
        self
    }

    /// Returns the query.
    ///
    /// # Errors
    /// A [`QueryError`] that says what is wrong with the query. Nothing is sent.
    pub fn build(self) -> Result<Query, QueryError> {
        self.query.check()?;
        Ok(self.query)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_protocol::point::time::system_time;

    use super::*;

    #[test]
    fn ranges_of_times_are_those_of_their_nanoseconds() {
        let ends = |query: QueryBuilder| query.build().map(|query| (query.from, query.to));
        let one = system_time(1_000);
        let two = system_time(2_000);
        let query = || Query::builder("db");
        assert_eq!(ends(query().between(one..two)), Ok((1_000, 2_000)));
        assert_eq!(ends(query().between(one..=two)), Ok((1_000, 2_001)));
        assert_eq!(ends(query().between(..two)), Ok((i64::MIN, 2_000)));
        assert_eq!(
            ends(query().between(two..one)),
            Err(QueryError::EmptyRange { from: 2_000, to: 1_000 })
        );
        let never = two + Duration::from_secs(400 * 365 * 86_400);
        assert_eq!(ends(query().between(one..never)), Ok((1_000, i64::MAX)));
    }

    #[test]
    fn the_builder_sets_every_part_of_the_query() {
        let query = Query::builder("db").policy("week").measurement("cpu").tag("host", "a");
        let query = query.tag_in("region", ["eu", "us"]).tag_matches("rack", "^r").field("f");
        let query = query.fields(["g", "h"]).range(5..=9).limit(3).level(Level::One);
        let query = query.node(NodeId(2)).build().unwrap();
        assert_eq!((query.from, query.to, query.limit), (5, 10, Some(3)));
        assert_eq!((query.policy.as_deref(), query.node), (Some("week"), Some(NodeId(2))));
        assert_eq!((query.level, query.fields.len()), (Level::One, 3));
        assert_eq!(query.tags[0].values, [Bytes::from("a")]);
        assert_eq!(query.tags[1].values, [Bytes::from("eu"), Bytes::from("us")]);
        assert_eq!(query.tags[2].pattern.as_deref(), Some("^r"));
        let ends = |query: QueryBuilder| query.build().map(|query| (query.from, query.to));
        assert_eq!(ends(Query::builder("db").range(..)), Ok((i64::MIN, i64::MAX)));
        assert_eq!(ends(Query::builder("db").range(..=i64::MAX)), Ok((i64::MIN, i64::MAX)));
    }

    #[test]
    fn an_invalid_query_is_refused_with_the_reason() {
        use QueryError::{EmptyName, EmptyRange, NoValues, TooLarge, ZeroLimit};
        let new = || Query::builder("db");
        let none: [&str; 0] = [];
        let key = || "k".to_owned();
        for (builder, error) in [
            (Query::builder(""), EmptyName("database")),
            (new().measurement(""), EmptyName("measurement")),
            (new().field(""), EmptyName("field")),
            (new().tag("", "a"), EmptyName("tag")),
            (new().tag_in("k", none), NoValues { key: key() }),
            (new().range(7..7), EmptyRange { from: 7, to: 7 }),
            (new().limit(0), ZeroLimit),
            (new().limit_per_series(0), ZeroLimit),
            (new().fields(["f".repeat(70_000)]), TooLarge { bytes: 70_008 }),
        ] {
            assert_eq!(builder.build().unwrap_err(), error);
        }
        let pattern = new().tag_matches("k", "(").build().unwrap_err();
        let text = "the condition on tag \"k\": \"(\" is no regular expression: unclosed group";
        assert_eq!(pattern.to_string(), text);
        let pattern = new().condition(!Condition::tag_matches("k", "(")).build();
        assert!(matches!(pattern, Err(QueryError::Selection(_))), "{pattern:?}");
        let long = new().condition(Condition::tag("k", "v".repeat(70_000))).build();
        assert!(matches!(long, Err(TooLarge { .. })));
        let last = new().last_values().build().unwrap();
        assert_eq!(last.check_without_rows(), Err(QueryError::OnlyForRows("pick")));
    }
}
