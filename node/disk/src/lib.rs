//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The base of a Quorate node's stores, with all unsafe code of the node. Programs use
//! `quorate-node` instead of this crate.
//!
//! | module | job |
//! |---|---|
//! | `lmdb` | opens, grows and audits the files of shards and metadata |
//! | `disk_watch` | times the calls to the disk |
//! | `losses` | collects the data that the stores find damaged or missing |
//! | `ticks` | lets tasks that poll wake together |
//! | `platform` | holds the calls that only Linux has, and their substitutes |
//!
//! Invariant: the modules depend on each other in one direction, and `layers.rs` has the order.
//! They are hidden, because they are public only for the other crates of the node.

#[doc(hidden)]
pub mod disk_watch;
#[cfg(test)]
mod layers;
#[doc(hidden)]
pub mod lmdb;
#[doc(hidden)]
pub mod losses;
#[doc(hidden)]
pub mod platform;
#[doc(hidden)]
pub mod ticks;

use quorate_segment::{disk, executor};
