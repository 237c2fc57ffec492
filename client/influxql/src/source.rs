//! The interface through which statements access data: the cluster map, and the reads and writes of
//! the client library.
//!
//! Invariant: a source answers as [`Client`](quorate_client::Client) does. Series ascend by key,
//! the pieces of a series are consecutive, and a stream that ends without an error is complete.

mod cluster;

use std::{future::ready, ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream::BoxStream};
use quorate_client::{
    Batch, Level, Query,
    read::{Reduced, Rows, SeriesWindows},
};
use quorate_protocol::{
    map::{ClusterMap, Database, DeleteReason, Group, Policy},
    select::{Grid, Grouping, Listed},
};

pub(crate) use self::cluster::ClusterSource;
use crate::error::Error;

/// InfluxDB's name for the first policy of a database, which dashboards often spell out.
pub(crate) const AUTOGEN: &str = "autogen";

/// The answer to a read. The read begins when the stream is first polled, and ends when it is
/// dropped.
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream
/// stops the read.
pub type Items<T> = BoxStream<'static, Result<T, Error>>;

/// What a source computes from the values of a query.
#[derive(Clone, Debug, PartialEq)]
pub enum Pushdown {
    /// The rows, in pieces. Each is a [`Reduced::Rows`].
    Rows,
    /// The partial aggregates for each series, field and window. Each is a [`Reduced::Windows`].
    Windows(Grid),
    /// The aggregates by group and window, as [`reduce`](quorate_client::Client::reduce) gives
    /// them. A source may answer for [`Self::grid_by_series`] instead.
    Groups(Grouping),
}

impl Pushdown {
    /// The grid for a source that answers series by series, or `None` if it must give rows.
    #[must_use]
    pub fn grid_by_series(&self, query: &Query) -> Option<Grid> {
        match self {
            Self::Rows => None,
            Self::Windows(grid) => Some(grid.clone()),
            Self::Groups(_) if query.pick.is_some() => None,
            Self::Groups(grouping) => grouping.grid_by_series().cloned(),
        }
    }

    /// The same read without aggregates of several series.
    #[must_use]
    pub fn by_series(&self, query: &Query) -> Self {
        self.grid_by_series(query).map_or(Self::Rows, Self::Windows)
    }
}

/// The data that statements read and write. [`Client`](quorate_client::Client) is the source for a
/// cluster.
pub trait Source: Send + Sync + 'static {
    /// The databases, policies, measurements and fields that are known now. After a read at some
    /// level, the map is as current as [`Self::confirm`] would have made it.
    fn map(&self) -> Arc<ClusterMap>;

    /// Brings the map up to date, as far as a read at this level needs it.
    fn confirm(&self, level: Level) -> BoxFuture<'_, Result<(), Error>>;

    /// The values of a query. Each item comes with a key before which all series are complete.
    /// Unless the read is for groups, that is the key of the item's own series.
    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)>;

    /// Names from the index of the series that a query selects, ascending and each once.
    fn list(&self, query: Query, listed: Listed) -> Items<Bytes>;

    /// Returns the same source with read buffers of about `bytes`, and the maximum memory that
    /// those buffers take for this query. Returns `None` if reads have no significant buffers.
    fn within(&self, _query: &Query, _bytes: usize) -> Option<(Arc<dyn Source>, usize)> {
        None
    }

    /// Returns the same source, whose lists have only the names after these bytes.
    fn listing_after(&self, _name: Bytes) -> Option<Arc<dyn Source>> {
        None
    }

    /// Stores points. It is an error if some are too old for the policy.
    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>>;

    /// The time before which `fill(previous, 30d)` must not look. A call that then has no value for
    /// its first window gives no rows.
    #[doc(hidden)]
    fn look_back_floor(&self) -> Option<i64> {
        None
    }

    /// Whether `INTO` reads this measurement. By default it reads all that the statement names.
    fn copies(&self, _measurement: &[u8]) -> bool {
        true
    }

    /// Reports that `INTO` cannot compute one measurement. Returning `Ok` lets the statement
    /// continue with the others.
    ///
    /// # Errors
    /// By default the failure itself, which ends the statement.
    fn skip_failed(&self, _measurement: &[u8], error: Error) -> Result<(), Error> {
        Err(error)
    }
}

impl dyn Source {
    /// The rows of a query, each piece with its series key.
    pub fn rows(&self, query: Query) -> Items<(Bytes, Rows)> {
        let rows = |(_, item)| match item {
            Reduced::Rows(key, rows) => ready(Ok(Some((key, rows)))),
            _ => ready(Ok(None)),
        };
        self.read(query, Pushdown::Rows).try_filter_map(rows).boxed()
    }

    /// The partial aggregates of a query, for each series, field and window.
    pub fn windows(&self, query: Query, grid: Grid) -> Items<SeriesWindows> {
        let windows = |(_, item)| match item {
            Reduced::Windows(series) => ready(Ok(Some(series))),
            _ => ready(Ok(None)),
        };
        self.read(query, Pushdown::Windows(grid)).try_filter_map(windows).boxed()
    }
}

/// Implements the listed methods of [`Source`] for a wrapper, by forwarding each call to the source
/// that `$inner` returns. A wrapper must list each method explicitly, because forwarding most of
/// them would let a read bypass it.
macro_rules! forward {
    ($inner:expr => $($method:ident),+) => { $(forward!(@$method $inner);)+ };
    (@map $inner:expr) => { forward!($inner, map() -> Arc<quorate_client::admin::ClusterMap>); };
    (@confirm $inner:expr) => { forward!($inner, confirm(level: quorate_client::Level) -> source::CompletionFuture<'_>); };
    (@read $inner:expr) => { forward!($inner, read(query: quorate_client::Query, pushdown: source::Pushdown) -> Items<(Bytes, quorate_client::read::Reduced)>); };
    (@list $inner:expr) => { forward!($inner, list(query: quorate_client::Query, listed: Listed) -> Items<Bytes>); };
    (@within $inner:expr) => { forward!($inner, within(query: &quorate_client::Query, bytes: usize) -> Option<(Arc<dyn Source>, usize)>); };
    (@listing_after $inner:expr) => { forward!($inner, listing_after(name: Bytes) -> Option<Arc<dyn Source>>); };
    (@look_back_floor $inner:expr) => { forward!($inner, look_back_floor() -> Option<i64>); };
    (@copies $inner:expr) => { forward!($inner, copies(measurement: &[u8]) -> bool); };
    (@skip_failed $inner:expr) => { forward!($inner, skip_failed(measurement: &[u8], error: Error) -> Result<(), Error>); };
    (@write $inner:expr) => {
        forward!($inner, write<'a>(database: &'a str, policy: &'a str, level: quorate_client::Level, batch: &'a quorate_client::Batch)
            -> source::CompletionFuture<'a>);
    };
    ($inner:expr, $method:ident $(<$life:lifetime>)? ($($name:ident: $kind:ty),*) -> $result:ty) => {
        fn $method $(<$life>)? (&$($life)? self, $($name: $kind),*) -> $result {
            let inner: fn(&Self) -> &dyn Source = $inner;
            inner(self).$method($($name),*)
        }
    };
}
pub(crate) use forward;

/// The outcome of a call that returns nothing.
pub(crate) type CompletionFuture<'a> = BoxFuture<'a, Result<(), Error>>;

/// The shard groups that overlap the times of a query, in order.
pub(crate) fn shard_groups<'m>(map: &'m ClusterMap, query: &Query) -> &'m [Arc<Group>] {
    let found = database(map, Some(&query.database))
        .and_then(|database| policy(database, query.policy.as_deref()));
    let groups = found.map_or(&[][..], |policy| &policy.groups);
    let groups = &groups[..groups.partition_point(|group| group.start < query.to)];
    &groups[groups.partition_point(|group| group.end <= query.from)..]
}

/// The time ranges of a policy's shard groups that were deleted with their points between the maps
/// `before` and `now`.
pub(crate) fn lost_groups(
    before: &ClusterMap,
    now: &ClusterMap,
    database_name: &str,
    policy_name: Option<&str>,
) -> Vec<Range<i64>> {
    let found = database(before, Some(database_name)).and_then(|found| policy(found, policy_name));
    let Some(old) = found.ok().filter(|_| before.index != now.index) else { return Vec::new() };
    let Some(new) = now.policies().find(|policy| policy.id == old.id) else { return Vec::new() };

    let is_lost = |group: &&Arc<Group>| {
        let mut tombstones = new.deleted.iter().filter(|tombstone| tombstone.group == group.id);
        new.group_at(group.start).is_none_or(|live| live.id != group.id)
            && tombstones.all(|tombstone| tombstone.reason != DeleteReason::Emptied)
    };
    old.groups.iter().filter(is_lost).map(|group| group.start..group.end).collect()
}

/// A piece of rows as an item of [`Source::read`].
pub(crate) fn rows_item((key, rows): (Bytes, Rows)) -> (Bytes, Reduced) {
    (key.clone(), Reduced::Rows(key, rows))
}

/// The windows of a series as an item of [`Source::read`].
pub(crate) fn windows_item(series: SeriesWindows) -> (Bytes, Reduced) {
    (series.key.clone(), Reduced::Windows(series))
}

/// Finds the database that a statement names.
///
/// # Errors
/// No database is named, or it does not exist.
pub fn database<'m>(map: &'m ClusterMap, name: Option<&str>) -> Result<&'m Database, Error> {
    let name = name.filter(|name| !name.is_empty()).ok_or(Error::NoDatabase)?;
    map.database_named(name).ok_or_else(|| Error::DatabaseNotFound(name.to_owned()))
}

/// Finds the policy that a statement names, or the default one. `autogen` means the default policy
/// unless a policy has that name.
///
/// # Errors
/// The policy does not exist.
pub fn policy<'m>(database: &'m Database, name: Option<&str>) -> Result<&'m Policy, Error> {
    let name = name.filter(|name| !name.is_empty());
    let default = || database.policy_named(None).filter(|_| name == Some(AUTOGEN));
    let found = database.policy_named(name).or_else(default);
    found.ok_or_else(|| Error::PolicyNotFound(name.unwrap_or("the default policy").to_owned()))
}
