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
// - `nearest` finds the newest or oldest rows of each series without reading the whole history,
//   and `newest` the newest rows of all series. Both consist of smaller reads.
// - `run` holds the deadline and the tracing span of a read.

mod aggregate;
mod deletion_checks;
mod from_row;
mod gather;
mod names;
mod nearest;
mod newest;
mod options;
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

use quorate_protocol::select::{Output, Selection};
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
#[doc(hidden)]
pub use self::{
    options::ReadOptions,
    run::{Deadline, WAIT_FOR_CONNECTION, WAIT_FOR_MAJORITY, Wait},
    serialize::PlainValue,
};
use self::{owners::budget::PageBudget, prepare::prepared, query::compile, run::TimeLimit};
pub(crate) use self::{preview::preview_delete, reduce::reduce};
use crate::{core::ClientCore, error::Error};

/// The range of sensible memory limits for this query, in bytes.
pub(crate) fn useful_bytes(core: &ClientCore, query: &Query) -> RangeInclusive<usize> {
    PageBudget::useful_memory_range(
        plan::replicas(&core.topology.map(), query),
        core.config.query_bytes,
    )
}

/// Reads rows.
pub(crate) async fn query(
    core: &Arc<ClientCore>,
    query: &Query,
    options: &ReadOptions,
    time: &TimeLimit,
) -> Result<RowStream, Error> {
    query.check_scan()?;
    let evaluator = options.compile(query, query.output())?;
    let start = |preparation| match query.limit.filter(|_| query.newest_first) {
        Some(rows) => newest::start(core, query, rows, options, preparation),
        None => nearest::series::start(core, query, &evaluator, options, preparation),
    };
    prepared(core, query, "rows", time, options.bytes, start).await
}

pub(crate) async fn query_versions(
    core: &Arc<ClientCore>,
    query: &Query,
    time: &TimeLimit,
) -> Result<RowStream, Error> {
    query.check()?;
    if !query.is_scan() {
        let detail =
            "a read with versions can only filter by measurement, tags, fields and time range";
        return Err(Error::refused(quorate_protocol::code::Code::Invalid, detail));
    }
    let start = |preparation| rows::with_versions(core, query, preparation);
    prepared(core, query, "rows", time, None, start).await
}

pub(crate) async fn aggregate(
    core: &Arc<ClientCore>,
    query: &Query,
    grid: Grid,
    options: &ReadOptions,
    time: &TimeLimit,
) -> Result<WindowStream, Error> {
    query.check_without_rows()?;
    let bytes = options.bytes;
    let evaluator = options.compile(query, Output::Windows(grid))?;
    let start = |preparation| aggregate::start(core, query, &evaluator, bytes, preparation);
    prepared(core, query, "windows", time, bytes, start).await
}

pub(crate) async fn list(
    core: &Arc<ClientCore>,
    query: &Query,
    listed: &Listed,
    options: &ReadOptions,
    time: &TimeLimit,
) -> Result<NameStream, Error> {
    query.check_without_rows()?;
    let Selection { measurement, condition, .. } = query.selection(query.output());
    let all_rows = Selection { measurement, condition, ..Selection::default() };
    compile(all_rows, query::encoded_bytes(listed))?;

    let start = |preparation| names::start(core, query, listed, options, preparation);
    prepared(core, query, "names", time, options.bytes, start).await
}
