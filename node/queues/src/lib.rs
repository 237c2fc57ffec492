//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The queues of a Quorate node, and the base of its other stores. Programs use `quorate-node`
//! instead of this crate.
//!
//! | module | job |
//! |---|---|
//! | `journal` | makes each write durable before it is acknowledged |
//! | `handoff` | keeps hints for other nodes |
//! | `marks` | records the time ranges that have to be repaired |
//! | `lmdb` | opens, grows and audits the files of shards and metadata |
//! | `disk_watch` | times the calls to the disk |
//! | `ticks` | lets tasks that poll wake together |
//! | `platform` | holds the calls that only Linux has, and their substitutes |
//! | `handoff_error`, `losses`, `poison` | report failures to the node |
//!
//! Invariant: the modules depend on each other in one direction, and `layers.rs` has the order.
//! They are hidden, because they are public only for the other crates of the node.

#[doc(hidden)]
pub mod disk_watch;
#[doc(hidden)]
pub mod handoff;
mod handoff_error;
#[doc(hidden)]
pub mod journal;
#[cfg(test)]
mod layers;
#[doc(hidden)]
pub mod lmdb;
#[doc(hidden)]
pub mod losses;
#[doc(hidden)]
pub mod marks;
#[doc(hidden)]
pub mod platform;
#[doc(hidden)]
pub mod poison;
#[cfg(test)]
#[path = "../../../tests/harness/small_disk.rs"]
#[allow(unreachable_pub, reason = "it is public where it comes from")]
mod small_disk;
#[cfg(test)]
#[path = "../../../protocol/tests/spec/mod.rs"]
mod spec;
#[doc(hidden)]
pub mod ticks;

use quorate_segment::{self as segment, disk, executor};
