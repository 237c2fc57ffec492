//! An HTTP gateway for a Quorate cluster, so that existing senders can write to it unchanged, and existing dashboards
//! can read: InfluxDB's write APIs and InfluxQL, Prometheus remote write and remote read, and OTLP metrics.
//!
//! ```no_run
//! use quorate_client::Client;
//! use quorate_gateway::{Gateway, GatewayConfig};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().seed("n1.example:7100").certificates("/etc/quorate/certs").connect().await?;
//! let gateway = Gateway::start(client, "127.0.0.1:8086".parse()?, GatewayConfig::default()).await?;
//! println!("listening on {}", gateway.addr());
//! tokio::signal::ctrl_c().await?;
//! gateway.close().await; // answers what it has, and closes the client
//! # Ok(())
//! # }
//! ```
//!
//! A gateway is an application like any other: it has no private way into a node. `quorate gateway` runs one, and
//! `quorate node --gateway` runs one in the process of a node.
//!
//! Reading order: `server` accepts connections, `tls` protects them, `connection` serves them, `timeouts` limits how slow
//! they may be, and `reject` answers those that are not served. `address` resolves names, and `memory` divides the gateway's memory.
//! `exchange` takes a request from its headers to its answer: `route`
//! picks the endpoint, `access` checks the caller, `body` reads the body, and `memory_budget` bounds the memory. Endpoints
//! get a `request` and the gateway's `shared` state. They are `lines`, `prometheus`, `otlp`, `statements`, `remote_read`,
//! `page`, `overview`, `usage` and `health`. `destination` finds the database and the policy, `protobuf` reads protobuf,
//! and `escape` turns labels into tags. `batching` cuts a request into batches, `pipeline` keeps several batches in flight,
//! and `store` writes each batch to the cluster. `content` streams large answers, `query_metrics` counts queries, `senders`
//! counts points, `audit` logs changes, and `refusal` has all error answers. `jobs` runs continuous queries and
//! subscriptions, `listeners` takes UDP, Graphite and collectd, and `statistics` has the counters of `/debug/vars`.
//!
//! Invariants: the gateway reports success only when the consistency level is reached. A temporary failure is 503, and
//! a permanent failure is 4xx. A sender's secrets never reach a log, a span or a metric.

mod access;
mod active_series;
mod address;
mod answer;
mod audit;
mod batching;
mod body;
mod config;
mod connection;
mod content;
mod destination;
mod escape;
mod exchange;
#[doc(hidden)]
pub mod fuzzing;
mod health;
mod jobs;
mod known_series;
mod lines;
mod listeners;
mod memory;
mod memory_budget;
mod otlp;
mod overview;
mod page;
mod parameters;
mod pipeline;
mod prometheus;
mod protobuf;
mod query_metrics;
mod refusal;
mod reject;
mod remote_read;
mod request;
mod route;
mod senders;
mod series_cache_memory;
mod server;
mod shared;
mod spare_batches;
mod statements;
mod statistics;
mod store;
mod timeouts;
mod tls;
mod usage;

pub use address::ListenAddress;
pub use config::{GATEWAY_SOURCE, GatewayConfig};
pub use quorate_influxql::{LIMITS_SOURCE, Limits};
pub use server::{Gateway, GatewayError};
pub use tls::TlsError;
