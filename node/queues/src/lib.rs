//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The queues of a Quorate node. Programs use `quorate-node` instead of this crate.
//!
//! | module | job |
//! |---|---|
//! | `journal` | makes each write durable before it is acknowledged |
//! | `handoff` | keeps hints for other nodes |
//! | `marks` | records the time ranges that have to be repaired |
//! | `handoff_error`, `poison` | report failures to the node |
//!
//! Invariant: the modules depend on each other in one direction, and `layers.rs` has the order.
//! They are hidden, because they are public only for the other crates of the node.

#[doc(hidden)]
pub mod handoff;
mod handoff_error;
#[doc(hidden)]
pub mod journal;
#[cfg(test)]
mod layers;
#[doc(hidden)]
pub mod marks;
#[doc(hidden)]
pub mod poison;

use quorate_node_disk::losses;
use quorate_segment::{self as segment, disk, executor};
