//! A node of Quorate as a library. The command `quorate node` runs one, and serves `/metrics` and `/health`
//! beside it.
//!
//! Reading order: [`start`] starts a node. [`server`] and [`session`] accept requests, and `service` answers
//! them. `tasks` has the regular work, `members` keeps the cluster together, `drain` delivers hints,
//! `anti_entropy` finds out where copies differ, and `repair` makes them equal.
//! [`journal`], [`shard`], [`handoff`] and [`meta`] store the data, on top of
//! [`segment`] and [`disk`].

mod anti_entropy;
mod clock;
pub mod config;
mod core;
mod data;
mod directory;
mod drain;
pub mod endpoint;
mod feed;
pub mod handoff;
mod health;
pub mod journal;
pub mod limits;
mod lmdb;
mod losses;
mod members;
pub mod meta;
pub mod poison;
mod repair;
pub mod server;
mod service;
pub mod session;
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

pub use quorate_segment::{self as segment, disk, executor};

pub use crate::{
    config::NodeConfig,
    members::adopt::{Writer, WriterError, Writers},
    start::{Node, NodeEnv, StartError, StartMode},
};
