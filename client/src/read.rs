//! Reading: queries, rows and aggregates.
//!
//! [`Query::builder`] selects the rows. There are three ways to receive them, and each is a
//! [`Stream`](futures_core::Stream) that also has an inherent `next` method:
//!
//! | call | item |
//! |---|---|
//! | [`Client::query_as`] | one row, as your own [`FromRow`] type or as a [`Row`] |
//! | [`Client::query`] | the [`Rows`] of one series, in columns; this is the fastest way |
//! | [`Client::aggregate_every`] | the [`SeriesWindows`] of one series: count, sum, minimum and so on for each window |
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
//! Results come in order of series key, and then of time. A stream that ends without an error is complete. The memory
//! of a query is bounded however large its result is, and dropping the stream stops the query.
//!
//! [`Client::query_as`]: crate::Client::query_as
//! [`Client::query`]: crate::Client::query
//! [`Client::aggregate_every`]: crate::Client::aggregate_every

// Reading order: `prepare` brings the map up to date, `scan` reads one owner, `rows` merges the owners of a shard, and
// `series` merges the shards. `aggregate` and `typed` build on these.

mod aggregate;
mod from_row;
mod prepare;
mod query;
mod row;
mod rows;
mod scan;
mod series;
mod tags;
mod typed;
mod value;

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::aggregate::Windows;
#[doc(inline)]
pub use quorate_protocol::{
    aggregate::{FieldWindows, Function, Partial},
    batch::Column,
    point::{ValueRef, key::SeriesName, time::system_time},
    rows::Rows,
    schema::FieldType,
};

pub use self::{
    aggregate::{SeriesWindows, WindowStream},
    from_row::FromRow,
    query::{Query, QueryBuilder},
    row::{Row, RowIter},
    rows::RowStream,
    tags::Tags,
    typed::TypedStream,
    value::FromValue,
};
use crate::{core::Core, error::Error};

pub(crate) async fn query(core: &Arc<Core>, query: &Query) -> Result<RowStream, Error> {
    let unconfirmed = prepare::prepare(core, query).await?;
    rows::start(core, query, None, unconfirmed)
}

pub(crate) async fn query_as<T: FromRow>(
    core: &Arc<Core>,
    mut selected: Query,
) -> Result<TypedStream<T>, Error> {
    let measurement = T::MEASUREMENT.map(|name| Bytes::from_static(name.as_bytes()));
    selected.measurement = selected.measurement.or(measurement);
    query(core, &selected).await.map(TypedStream::new)
}

pub(crate) async fn aggregate(
    core: &Arc<Core>,
    query: &Query,
    every: u64,
) -> Result<WindowStream, Error> {
    let unconfirmed = prepare::prepare(core, query).await?;
    aggregate::start(core, query, Windows::new(every), unconfirmed)
}
