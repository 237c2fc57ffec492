//! A node of Quorate as a library. The command `quorate node` runs one, and serves `/metrics` and `/health` beside it.
//!
//! [`Node`] starts a node from a [`NodeConfig`], and stops it. With the feature `testing`, the module of that name runs a whole
//! cluster inside a test.

// The hidden modules are public for the command, the tests and the benchmarks. All modules depend on each other in one
// direction, from top to bottom; `layers.rs` has the full order.
//
// - `start` starts a node. `server` and `session` accept requests, and `service` answers them.
// - `anti_entropy` finds out where copies differ, and `repair` makes them equal. `hint_delivery` delivers hints, and
//   `members` keeps the cluster together. `planner` decides which shards move.
// - `replica` is the way of all data into the shards, and `context` is the node's view of its cluster.
// - `meta`, `shard`, `journal` and `handoff` store the data, on top of `segment` and `disk`.

mod anti_entropy;
mod arrivals;
mod clock;
pub mod config;
mod context;
mod data;
mod disk_watch;
#[doc(hidden)]
pub mod endpoint;
mod feed;
#[doc(hidden)]
pub mod handoff;
mod handoff_error;
mod hint_delivery;
#[doc(hidden)]
pub mod journal;
#[cfg(test)]
mod layers;
mod leaving;
#[doc(hidden)]
pub mod limits;
mod lmdb;
mod losses;
mod marks;
mod members;
#[doc(hidden)]
pub mod meta;
mod notice;
mod peer;
mod planner;
#[doc(hidden)]
pub mod poison;
mod repair;
mod replica;
mod routing;
#[doc(hidden)]
pub mod server;
mod service;
#[doc(hidden)]
pub mod session;
#[doc(hidden)]
pub mod shard;
mod sink;
#[cfg(test)]
#[path = "../../tests/harness/small_disk.rs"]
#[allow(unreachable_pub, reason = "it is public where it comes from")]
mod small_disk;
#[cfg(test)]
#[path = "../../protocol/tests/spec/mod.rs"]
mod spec;
pub mod start;
mod tasks;
#[cfg(feature = "testing")]
pub mod testing;
#[doc(hidden)]
pub mod tools;

#[doc(hidden)]
pub use quorate_segment::{self as segment, disk, executor};

#[doc(hidden)]
pub use crate::disk_watch::DiskFault;
pub use crate::{
    config::NodeConfig,
    members::rewrite_lost_shards::{Writer, WriterError, Writers},
    start::{Node, NodeEnv, StartError, StartMode},
};
