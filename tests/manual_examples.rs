//! The pages of the manual that contain Rust, so that `cargo test` compiles their examples as
//! doctests.
//!
//! Invariant: every such page is listed here. A test in `command/manual.rs` fails if one is
//! missing.

#![cfg(doctest)]

#[doc = include_str!("../README.md")]
struct Readme;

#[doc = include_str!("../certs/README.md")]
struct CertsReadme;

#[doc = include_str!("../client/README.md")]
struct ClientReadme;

#[doc = include_str!("../docs/using/client.md")]
struct Client;

#[doc = include_str!("../docs/using/client-blocking.md")]
struct ClientBlocking;

#[doc = include_str!("../docs/using/client-errors.md")]
struct ClientErrors;

#[doc = include_str!("../docs/using/client-influxql.md")]
struct ClientInfluxql;

#[doc = include_str!("../docs/reference/client-metrics.md")]
struct ClientMetrics;

#[doc = include_str!("../docs/using/client-reading.md")]
struct ClientReading;

#[doc = include_str!("../docs/using/client-recorder.md")]
struct ClientRecorder;

#[doc = include_str!("../docs/using/client-testing.md")]
struct ClientTesting;

#[doc = include_str!("../docs/using/client-types.md")]
struct ClientTypes;

#[doc = include_str!("../docs/using/client-writers.md")]
struct ClientWriters;

#[doc = include_str!("../docs/using/client-writing.md")]
struct ClientWriting;

#[doc = include_str!("../docs/operating/deleting.md")]
struct Deleting;

#[doc = include_str!("../docs/operating/usage.md")]
struct Usage;
