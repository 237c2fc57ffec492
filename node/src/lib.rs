//! A node of Quorate as a library. The command `quorate node` runs one, and serves `/metrics` and
//! `/health` beside it.
//!
//! [`Node`] starts a node from a [`NodeConfig`], and stops it. With the feature `testing`, the
//! module of that name runs a whole cluster inside a test.
//!
//! # Signals
//!
//! The first node of a process installs a handler for `SIGBUS`, with which it survives a sector
//! that the disk cannot read. It passes every other `SIGBUS` to the previous handler, and is never
//! removed. So install a handler of your own before you start a node. One that you install later
//! must call the one that it replaces, or a bad sector ends the process.

// The hidden modules are public for the command, the tests and the benchmarks. All modules depend
// on each other in one direction, from top to bottom; `layers.rs` has the full order.
//
// - `start` starts a node. `server` and `session` accept requests, and `service` answers them.
// - `anti_entropy` finds out where copies differ, and `repair` makes them equal. `hint_delivery`
//   delivers hints, and `members` keeps the cluster together. `planner` decides which shards move.
// - `replica` is the way of all data into the shards, and `context` is the node's view of its
//   cluster.
// - `meta`, `shard`, `journal` and `handoff` store the data. They come from the crates
//   `quorate-node-meta`, `quorate-node-shard` and `quorate-node-queues`, which all build on
//   `quorate-node-disk`.

mod anti_entropy;
mod arrivals;
mod clock;
pub mod config;
mod context;
mod data;
#[doc(hidden)]
pub mod endpoint;
mod feed;
mod hint_delivery;
#[cfg(test)]
mod layers;
mod leaving;
#[doc(hidden)]
pub mod limits;
mod members;
mod notice;
mod peer;
mod planner;
#[doc(hidden)]
pub mod platform;
mod proposals;
mod repair;
mod replica;
mod routing;
#[doc(hidden)]
pub mod server;
mod service;
#[doc(hidden)]
pub mod session;
mod sink;
#[doc(hidden)]
pub mod start;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
#[doc(hidden)]
pub mod tools;

use quorate_node_disk::{disk_watch, losses};
use quorate_node_meta as meta;
use quorate_node_queues::{handoff, journal, marks};
use quorate_node_shard as shard;
use quorate_segment::{self as segment, disk, executor};

#[doc(hidden)]
pub use crate::members::rewrite_lost_shards::{Writer, WriterError, Writers};
#[doc(inline)]
pub use crate::{
    config::NodeConfig,
    start::{Node, NodeEnv, StartError, StartMode},
};
