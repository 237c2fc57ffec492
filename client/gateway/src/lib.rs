//! HTTP for a Quorate cluster, so that what people already run writes into it unchanged: InfluxDB's write API of both
//! versions, Prometheus remote write and OTLP metrics.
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
//! Reading order: `server` accepts connections, `tls` protects them, `pace` bounds how slow they may be, and `dismissal`
//! answers those that are not served; `exchange` brings a request from its head to its answer, with `access` for who may,
//! `body` for what it sent, `room` for its memory, and `route` for which endpoint answers. `lines`, `prometheus`, `otlp` and
//! `statements` are the endpoints, and `health` those that only say how the gateway is. `destination` finds where points go,
//! `wire` reads protobuf, and `escape` makes tags of any labels. `intake` cuts a request into batches, `pipeline` keeps several
//! of them on their way, and `store` brings each into the cluster.
//! `refusal` is every answer that is no success.
//!
//! Invariants: success is told only when the level is reached. What may succeed later is 503, what never will is 4xx.
//! Nothing that a sender keeps secret reaches a log, a span or a metric.

mod access;
mod answer;
mod body;
mod config;
mod destination;
mod dismissal;
mod escape;
mod exchange;
mod health;
mod intake;
mod lines;
mod otlp;
mod pace;
mod parameters;
mod pipeline;
mod prometheus;
mod refusal;
mod room;
mod route;
mod server;
mod statements;
mod store;
mod tls;
mod wire;

pub use config::{GATEWAY_SOURCE, GatewayConfig};
pub use server::{Gateway, GatewayError};
pub use tls::TlsError;
