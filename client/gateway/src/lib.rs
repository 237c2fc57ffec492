//! An HTTP gateway for a Quorate cluster, so that existing senders can write to it unchanged, and
//! existing dashboards can read: InfluxDB's write APIs and InfluxQL, Prometheus remote write and
//! remote read, and OTLP metrics.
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
//! gateway.close().await; // finishes the requests in progress, and closes the client
//! # Ok(())
//! # }
//! ```
//!
//! A gateway is an ordinary client application: it has no private interface to a node.
//! `quorate gateway` runs one, and `quorate node --gateway` runs one in the process of a node.
//!
//! Reading order: `server` accepts connections, and routes each request to an endpoint in `write`,
//! `read` or `monitoring`. `listeners` receives UDP, Graphite and collectd, and `jobs` runs
//! continuous queries and subscriptions. Endpoints get a `request` and the gateway's `shared`
//! state. `store` writes batches to the cluster, `access` checks callers, and `http` has the
//! building blocks of requests and responses. These modules depend on each other in one direction,
//! in the order that `layers.rs` lists.
//!
//! Invariants: the gateway reports success only when the consistency level is reached. A temporary
//! failure is 503, and a permanent failure is 4xx. A sender's secrets never reach a log, a span or
//! a metric.

mod access;
mod address;
mod config;
mod encoding;
mod error;
#[doc(hidden)]
pub mod fuzzing;
mod http;
mod jobs;
#[cfg(test)]
mod layers;
mod listeners;
mod monitoring;
mod read;
mod request;
mod server;
mod shared;
mod sockets;
mod store;
mod write;

#[doc(hidden)]
pub use access::is_foreign_page;
pub use address::{AddressError, ListenAddress};
pub use config::GatewayConfig;
pub use error::{GatewayError, TlsError};
pub use quorate_influxql::Limits;
pub use server::Gateway;
