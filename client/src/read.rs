//! Reading: queries, rows, aggregates and lists of names.
//!
//! [`Query::builder`] selects the rows. There are five ways to receive them, and each is a
//! [`Stream`](futures_core::Stream) that also has an inherent `next` method:
//!
//! | call | item |
//! |---|---|
//! | [`Client::query_as`] | one row, as your own [`FromRow`] type or as a [`Row`] |
//! | [`Client::query`] | the [`Rows`] of one series, in columns; this is the fastest way |
//! | [`Client::aggregate_every`] | the [`SeriesWindows`] of one series: count, sum, minimum and so on for each window |
//! | [`Client::reduce`] | a [`Reduced`] share of such aggregates, for whole groups of series at once |
//! | [`Client::series`], [`Client::list`] | a series key, measurement, tag key or tag value, from the index |
//!
//! ```no_run
//! use futures_util::TryStreamExt;
//! use quorate_client::{Query, read::Row};
//!
//! # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
//! let query = Query::builder("metrics").measurement("cpu").tag("region", "eu").limit(100).build()?;
//! let rows: Vec<Row> = client.query_as(query).await?.try_collect().await?;
//! for row in rows {
//!     println!("{:?} at {}: {}", row.tag("host"), row.time(), row.get::<f64>("usage")?);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Results come in order of series key, and then of time. A stream that ends without an error is
//! complete. The memory of a query is bounded however large its result is, and dropping the stream
//! stops the query. [`Client::with_read_timeout`](crate::Client::with_read_timeout) limits its
//! time.
//!
//! The nodes filter and aggregate the rows themselves, at every consistency level. The client
//! fetches the stored rows of a series only if the owners' results for that series differ.
//!
//! [`Client::query_as`]: crate::Client::query_as
//! [`Client::query`]: crate::Client::query
//! [`Client::aggregate_every`]: crate::Client::aggregate_every
//! [`Client::reduce`]: crate::Client::reduce
//! [`Client::series`]: crate::Client::series
//! [`Client::list`]: crate::Client::list

// The modules, in a good order for reading:
//
// - `prepare` brings the map up to date, and `plan` finds the shards of a query.
// - `owners` sends one request to several owners of a shard, and pairs their answers by series.
// - `scan` fetches the owners' stored rows and merges them. `pushdown` has the owners evaluate the
//   query instead.
// - `series` merges the results of all shards, and `outlet` passes the merged series to the
//   application.
// - `rows`, `aggregate`, `reduce` and `names` have the streams that the application reads.
// - `gather` and `outline` save requests when there are many shards.
// - `sweep` replaces the merge of `series` when there is not enough memory to read all shards at
//   once.
// - `run` holds the deadline and the tracing span of a read.

mod aggregate;
mod deletion_checks;
mod from_row;
mod gather;
mod names;
mod outlet;
mod outline;
mod owners;
mod plan;
mod prepare;
mod preview;
mod pushdown;
mod query;
mod reduce;
mod row;
mod rows;
pub(crate) mod run;
mod scan;
mod serialize;
mod series;
mod stored;
mod sweep;
mod tags;
mod typed;
mod value;

use std::{ops::RangeInclusive, sync::Arc};

use bytes::Bytes;
use quorate_protocol::select::{Evaluator, Output, Selection};
#[doc(inline)]
pub use quorate_protocol::{
    aggregate::{FieldWindows, Function, Partial},
    batch::Column,
    point::{ValueRef, key::SeriesName, time::system_time},
    rows::Rows,
    schema::FieldType,
    select::{Comparison, Condition, FieldCells, Grid, Grouping, Listed, Pick, Selector, Table},
};

#[doc(hidden)]
pub use self::stored::StoredRows;
pub use self::{
    aggregate::{SeriesWindows, WindowStream},
    from_row::FromRow,
    names::NameStream,
    preview::Affected,
    query::{Query, QueryBuilder},
    reduce::{Reduced, ReducedStream},
    row::{Row, RowIter},
    rows::RowStream,
    tags::Tags,
    typed::TypedStream,
    value::FromValue,
};
use self::{owners::budget::PageBudget, prepare::prepared, query::compile, run::TimeLimit};
pub(crate) use self::{preview::preview_delete, reduce::reduce};
#[doc(hidden)]
pub use self::{
    run::{Deadline, Wait},
    serialize::PlainValue,
};
use crate::{
    core::ClientCore,
    error::{Error, QueryError},
};

/// The range of sensible memory limits for this query, in bytes.
pub(crate) fn useful_bytes(core: &ClientCore, query: &Query) -> RangeInclusive<usize> {
    PageBudget::useful_memory_range(
        plan::replicas(&core.topology.map(), query),
        core.config.query_bytes,
    )
}

/// Restricts the reads of a client handle to certain series, or to the names after a given one.
#[derive(Clone, Default)]
pub(crate) struct KeyRestriction {
    /// The series whose rows and windows are read; empty for all.
    pub(crate) series: Vec<Bytes>,
    /// If set, a list of names (such as measurements or tag values) has only the names that sort
    /// after this one.
    pub(crate) names_after: Option<Bytes>,
}

impl KeyRestriction {
    fn compile(&self, query: &Query, output: Output) -> Result<Evaluator, QueryError> {
        compile(Selection { series: self.series.clone(), ..query.selection(output) }, 0)
    }
}

/// Reads rows. In this function and the following ones, `bytes` limits the total memory of the
/// read. If it is `None`, the client's settings apply.
pub(crate) async fn query(
    core: &Arc<ClientCore>,
    query: &Query,
    bytes: Option<usize>,
    keys: &KeyRestriction,
    time: &TimeLimit,
) -> Result<RowStream, Error> {
    let evaluator = match query.check_rows()? {
        _ if !keys.series.is_empty() => Some(keys.compile(query, query.output())?),
        // The read has a memory limit, so have the nodes evaluate it, because they then cut long
        // series into pieces. A plain scan would deliver each series of a shard whole, however
        // large it is.
        None if bytes.is_some() => Some(compile(query.selection(query.output()), 0)?),
        evaluator => evaluator,
    };
    let start = |preparation| rows::start(core, query, evaluator.as_ref(), bytes, preparation);
    prepared(core, query, "rows", time, bytes, start).await
}

pub(crate) async fn query_versions(
    core: &Arc<ClientCore>,
    query: &Query,
    time: &TimeLimit,
) -> Result<RowStream, Error> {
    if query.check_rows()?.is_some() {
        let detail =
            "a read with versions can only filter by measurement, tags, fields and time range";
        return Err(Error::refused(quorate_protocol::code::Code::Invalid, detail));
    }
    let start =
        |preparation| rows::scanned(core, query, scan::ShardScanReader::versioned, preparation);
    prepared(core, query, "rows", time, None, start).await
}

pub(crate) async fn aggregate(
    core: &Arc<ClientCore>,
    query: &Query,
    grid: Grid,
    bytes: Option<usize>,
    keys: &KeyRestriction,
    time: &TimeLimit,
) -> Result<WindowStream, Error> {
    query.check_without_rows()?;
    let evaluator = keys.compile(query, Output::Windows(grid))?;
    let start = |preparation| aggregate::start(core, query, &evaluator, bytes, preparation);
    prepared(core, query, "windows", time, bytes, start).await
}

pub(crate) async fn list(
    core: &Arc<ClientCore>,
    query: &Query,
    listed: &Listed,
    bytes: Option<usize>,
    keys: &KeyRestriction,
    time: &TimeLimit,
) -> Result<NameStream, Error> {
    query.check_without_rows()?;
    // Ignore the query's times and fields, because the shards' series indexes cannot filter by
    // them.
    let Selection { measurement, condition, .. } = query.selection(query.output());
    let all_rows = Selection { measurement, condition, ..Selection::default() };
    let evaluator = compile(all_rows, query::encoded_bytes(listed))?;
    let after = keys.names_after.as_ref();
    let start =
        |preparation| names::start(core, query, &evaluator, listed, after, bytes, preparation);
    prepared(core, query, "names", time, bytes, start).await
}
