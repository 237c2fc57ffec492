//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The parts of the command `quorate` that must be fast: its allocator, its log and metrics, the
//! output of rows, and the loads of `quorate bench` and `quorate demo`.
//!
//! A release build optimises this crate, but not the command.
//!
//! Invariant: an entry point that works for each point, row or request is neither generic nor
//! `async`, because such a function is compiled in the crate that calls it. It returns a boxed
//! future instead.

#[doc(hidden)]
pub mod allocator;
#[doc(hidden)]
pub mod bench;
#[doc(hidden)]
pub mod demo;
#[doc(hidden)]
pub mod fail;
#[doc(hidden)]
pub mod fields;
#[doc(hidden)]
pub mod fleet;
#[doc(hidden)]
pub mod hints;
mod journald;
#[doc(hidden)]
pub mod legacy;
mod log_queue;
#[doc(hidden)]
pub mod logging;
#[doc(hidden)]
pub mod output;
#[doc(hidden)]
pub mod piece;
#[doc(hidden)]
pub mod query;
#[doc(hidden)]
pub mod runtime;
#[doc(hidden)]
pub mod style;
#[doc(hidden)]
pub mod table;
#[doc(hidden)]
pub mod time;
#[doc(hidden)]
pub mod transient;
