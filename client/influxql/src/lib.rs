//! InfluxQL for a Quorate cluster. [`InfluxQl`] adds a method to the client that runs a query and
//! returns your own structs:
//!
//! ```no_run
//! use std::time::SystemTime;
//!
//! use quorate_client::{Client, Error, FromRow};
//! use quorate_influxql::InfluxQl;
//!
//! #[derive(FromRow)]
//! struct Room {
//!     #[point(tag)]
//!     sensor: String,
//!     mean: Option<f64>, // `None` in an empty window
//!     #[point(time)]
//!     window: SystemTime,
//! }
//!
//! # async fn example(client: Client) -> Result<(), Error> {
//! let text = "SELECT mean(temperature) FROM room WHERE floor = $floor AND time > now() - 1h GROUP BY time(5m), sensor";
//! let rooms: Vec<Room> = client.influxql("metrics", text).bind("floor", "2").fetch_all().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Query::fetch`] streams a large answer. The feature `blocking` adds the same method to the
//! blocking client.
//!
//! # For servers
//!
//! [`parse`] reads a query into statements, and an [`Engine`] runs each of them. The answer is a
//! stream of [`Chunk`]s, which [`format`](mod@format) writes as InfluxDB's JSON or CSV. Dropping
//! the stream ends the work, on the nodes too.
//!
//! ```no_run
//! use futures_util::TryStreamExt;
//! use quorate_influxql::{Bound, Context, Engine, Limits, parse};
//!
//! # async fn example(client: quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let engine = Engine::new(client, Limits::default());
//! let context = Context { database: Some("metrics".into()), ..Context::default() };
//! let text = "SELECT mean(usage) FROM cpu WHERE host = $host AND time > now() - 1h GROUP BY time(1m)";
//! for statement in parse(text, &Bound::default().bind("host", "web1"))? {
//!     let mut answer = engine.run(&statement, &context);
//!     while let Some(chunk) = answer.try_next().await? {
//!         println!("{:?}: {} rows", chunk.series.name, chunk.len());
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The engine may do whatever its client may. A server that runs statements for other users first
//! checks [`Statement::needs`]. [`Limits`] bound the time and the memory of each query, and of all
//! together. [`Engine::over`] runs statements on another [`source`].
//!
//! [`parse_commands`] and [`Engine::execute`] also take the statements about the cluster, such as
//! `CREATE USER` and `CREATE CONTINUOUS QUERY`. A gateway runs continuous queries by their
//! [`Schedule`].

#![cfg_attr(docsrs, feature(doc_cfg))]

mod administer;
#[doc(hidden)]
pub mod annotations;
mod column;
#[doc(hidden)]
pub mod continuous;
#[doc(hidden)]
pub mod dates;
mod delete;
mod engine;
mod error;
mod execute;
pub mod format;
mod into;
mod limits;
mod loss;
mod manage;
mod memory;
mod messages;
#[doc(hidden)]
pub mod mixed_types;
mod operator;
mod owner;
mod plan;
mod query;
mod result;
mod rights;
mod running;
mod schedule;
mod serialize;
mod series_filter;
mod show;
pub mod source;
mod syntax;
mod written;
mod zone;

// The items of other crates that appear in signatures, so that an application needs no dependency
// of its own for them.
#[doc(no_inline)]
pub use {
    bytes::Bytes,
    futures_util::{Stream, stream::BoxStream},
    quorate_client as client,
    regex::Regex,
};

#[doc(hidden)]
pub use self::plan::field_condition::field_condition;
#[cfg(feature = "blocking")]
pub use self::query::blocking;
#[doc(hidden)]
pub use self::{
    administer::Statistic,
    limits::{Governor, Scheduler},
    loss::Loss,
    owner::Owner,
    running::RunningQuery,
    syntax::{Name, keywords},
};
pub use self::{
    column::Column,
    engine::{Context, Engine},
    error::{Error, Limit},
    limits::{Budget, Held, Limits},
    memory::Memory,
    query::{InfluxQl, Query, RowStream},
    result::{Chunk, Chunks, LaterSeries, Series},
    rights::{Need, Role},
    schedule::{Run, Schedule},
    series_filter::SeriesFilter,
    syntax::{
        Bound, Parameter, ParseError, Pattern,
        admin::{self, Command},
        ast::{self, Statement},
        parse, parse_commands,
    },
    written::Written,
    zone::Tz,
};
#[doc(hidden)]
pub use self::{
    manage::two_copies_warning,
    messages::Messages,
    syntax::{parse_with_minutes, retentions_in_minutes},
    written::WriteCounter,
};

#[cfg(test)]
mod tests;
