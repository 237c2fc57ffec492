//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The transport that clients and nodes use to call a node: QUIC connections with mutual TLS.
//!
//! Reading order: [`connection`] is one connection, a [`lane`] multiplexes requests on one of its
//! streams, and the [`pool`] keeps a connection to every node.
//!
//! Below them, [`mod@env`] provides the clock, randomness and sockets, `direct` keeps the streams
//! within one process in memory, and `congestion` decides how many bytes are in flight. [`backoff`]
//! delays retries, [`rate_limit`] limits the rate of work, [`certificates`] reloads a certificate
//! directory, and [`config`] has the settings. Above them, [`image`] transfers the file of a shard.
//!
//! For special networks, [`patience`] scales timeouts to a slow link, [`quiet`] saves packets on a
//! metered link, [`translation`] maps addresses behind a NAT, and `local_node` reaches a node on
//! the same host.
//!
//! Applications use `quorate-client`, which re-exports the settings of connections.

pub mod backoff;
pub mod certificates;
pub mod config;
mod congestion;
pub mod connection;
#[doc(hidden)]
pub mod direct;
pub mod env;
pub mod image;
pub mod lane;
#[doc(hidden)]
pub mod local_node;
pub mod patience;
mod pauses;
pub mod pool;
pub mod quiet;
pub mod rate_limit;
mod rest;
pub mod translation;
pub mod usage;
