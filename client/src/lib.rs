//! The Rust client of Quorate, a replicated store for time series.
//!
//! The client sends each point directly to the nodes that own it, and returns when enough of them
//! have it on disk. It speaks QUIC, so it must reach the UDP port of every node. Behind a NAT,
//! [translate](ClientBuilder::translate) their addresses.
//!
//! ```no_run
//! use std::time::SystemTime;
//!
//! use quorate_client::{Batch, Client, FromRow, Query, ToPoint};
//!
//! #[derive(ToPoint, FromRow)]
//! struct Cpu {
//!     #[point(tag)]
//!     host: String,
//!     usage: f64,
//!     #[point(time)]
//!     at: SystemTime,
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder()
//!     .seed("n1.example:7100")
//!     .certificates("/etc/quorate/certs") // made by `quorate certs client`
//!     .connect()
//!     .await?;
//! client.admin().create_database("metrics").await?;
//!
//! let mut batch = Batch::new();
//! batch.push(&Cpu { host: "web1".into(), usage: 12.5, at: SystemTime::now() }.to_point()?);
//! client.write("metrics", &batch, client.options()).await?; // durable on a quorum
//!
//! let mut rows = client.query_as::<Cpu>(Query::all("metrics")).await?;
//! while let Some(cpu) = rows.next().await {
//!     let cpu = cpu?;
//!     println!("{}: {}", cpu.host, cpu.usage);
//! }
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! | To | use | and see |
//! |---|---|---|
//! | write batches or line protocol | [`Client::write`], [`Client::write_lines`] | [`mod@write`] |
//! | write single points from many tasks | [`Client::writer`] | [`writer`] |
//! | keep points on disk during an outage | [`Client::spooled_writer`] | [`spool`] |
//! | read rows or aggregates | [`Client::query_as`], [`Client::aggregate_every`] | [`read`] |
//! | query with InfluxQL, into your own structs | `client.influxql(..)` | the crate `quorate-influxql` |
//! | list series, tag keys or tag values | [`Client::series`], [`Client::list`] | [`read`] |
//! | follow new writes | [`Client::subscribe`] | [`subscribe`] |
//! | delete points, or drop a field | [`Admin::delete`](admin::Admin::delete), [`Client::preview_delete`] | [`admin`] |
//! | manage databases, grants and tokens | [`Client::admin`] | [`admin`] |
//!
//! # Features
//!
//! - `derive` (default): `#[derive(ToPoint)]` and `#[derive(FromRow)]`.
//! - `authority` (default): creating certificates, in [`certs`].
//! - `blocking`: `blocking::Client`, for programs without an async runtime.
//! - `recorder`: `recorder::Recorder`, which writes the metrics of the `metrics` crate into a
//!   database.

// On docs.rs, rustdoc adds a badge to each item that needs a feature. A stable rustdoc cannot, so
// the comments say it too.
#![cfg_attr(docsrs, feature(doc_cfg))]

// Modules depend one way, in the order that `layers.rs` lists.

pub mod admin;
#[cfg(feature = "blocking")]
pub mod blocking;
mod certainty;
mod client;
mod concurrent;
pub mod config;
mod core;
pub mod error;
mod history;
#[cfg(feature = "internal-http")]
#[doc(hidden)]
pub mod http;
#[cfg(test)]
mod layers;
mod lookup;
#[doc(hidden)]
pub mod metric_help;
pub mod read;
mod receipt;
#[cfg(feature = "recorder")]
pub mod recorder;
mod shard_versions;
#[doc(hidden)]
pub mod spans;
pub mod spool;
pub mod subscribe;
mod to_point;
pub mod write;
pub mod writer;

#[cfg(feature = "derive")]
pub use quorate_derive::{FromRow, ToPoint};
#[doc(inline)]
pub use quorate_protocol::{batch::Batch, consistency::Level, point::Point};
// The items of other crates that appear in signatures, so that an application needs no dependency
// of its own for them.
/// The version of `metrics` to which the client reports. A recorder that was built for another
/// version gets none of the client's metrics.
#[doc(no_inline)]
pub use metrics;
#[doc(no_inline)]
pub use {
    bytes::Bytes,
    futures_core::Stream,
    quorate_certs::{self as certs, Credentials},
    rustls,
};
#[doc(hidden)]
pub use {
    quorate_protocol as protocol,
    quorate_transport::{self as transport, env::Env},
};

#[doc(inline)]
pub use crate::{
    client::{Client, ClientBuilder},
    config::WriteOptions,
    error::{Advice, Error},
    read::{FromRow, Query},
    to_point::ToPoint,
    writer::Writer,
};

// The code that the derive macros generate names this crate.
#[cfg(test)]
extern crate self as quorate_client;

/// Compiles the examples of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
